//! Transfers the leadership of a group to another voter, at an operator's request.

use super::access::Caller;
use super::{Context, GROUP_WAIT};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{GroupId, NodeId};
use pontoon_proto::peer::node_state::Stage;
use pontoon_raft::catalog::command::Node;
use std::time::Duration;
use tonic::{Response, Status};

/// The interval at which this node checks whether the transfer is complete.
const PAUSE: Duration = Duration::from_millis(50);

impl Context {
    pub(super) async fn transfer_leader(
        &self,
        caller: Caller,
        request: pb::TransferLeaderRequest,
    ) -> Result<Response<pb::Group>, Status> {
        let id = self.group_named(&request.group)?;
        let to = self.node_named(&request.to)?;
        let name = &request.group;
        let shown = self.show_group(name).await?;
        if !shown.voters.contains(&to.name) {
            return Err(Status::failed_precondition(format!(
                "node {} is not a voter of group {name}: choose one of {}",
                to.name,
                shown.voters.join(", ")
            )));
        }
        self.check_stays(id, &to)?;
        if request.dry_run || shown.leader == to.name {
            return Ok(Response::new(shown));
        }
        let Some(leader) = self.leader(id) else {
            return Err(Status::unavailable(format!(
                "group {name} has no leader now: an election takes a second; retry"
            )));
        };
        let asked = if leader == self.peers.at().node {
            self.cluster.hand_over(id, to.at.node).await
        } else {
            let peers = &self.peers;
            peers.hand_over(leader, id, to.at.node, GROUP_WAIT).await
        };
        asked.map_err(|why| {
            Status::unavailable(format!("{}, which leads group {name}: {why}", shown.leader))
        })?;
        let deadline = clock::now() + GROUP_WAIT;
        while self.leader(id) != Some(to.at.node) {
            if clock::now() > deadline {
                return Err(Status::unavailable(format!(
                    "the leadership transfer to node {} in group {name} is not complete: its log \
                     may be behind; see `pontoon group list`, and retry",
                    to.name
                )));
            }
            tokio::time::sleep(PAUSE).await;
        }
        let what = format!("let node {} lead group {name}", to.name);
        self.record(what, name, &caller).await;
        Ok(Response::new(self.show_group(name).await?))
    }

    fn group_named(&self, name: &str) -> Result<GroupId, Status> {
        match name {
            "catalog" => Ok(GroupId::Catalog),
            region => Ok(GroupId::Region(self.region_named(region)?.number)),
        }
    }

    async fn show_group(&self, name: &str) -> Result<pb::Group, Status> {
        let groups = self.list_groups(false).await?.groups;
        let found = groups.into_iter().find(|group| group.name == name);
        found
            .ok_or_else(|| Status::unavailable(format!("this node does not have group {name} yet")))
    }

    fn leader(&self, group: GroupId) -> Option<NodeId> {
        match group {
            GroupId::Catalog => self.cluster.catalog().leader(),
            GroupId::Region(region) => self.cluster.region(region)?.leader(),
        }
    }

    /// Rejects a node that would not stay leader: one that is draining, or one outside the directory's region while the
    /// autopilot is on.
    fn check_stays(&self, group: GroupId, to: &Node) -> Result<(), Status> {
        let stage = self.state_of(to.at.node).map(|state| state.stage());
        if matches!(stage, Some(Stage::Draining | Stage::Drained)) {
            return Err(Status::failed_precondition(format!(
                "node {0} is draining, and hands over its leaderships: run `pontoon node undrain \
                 {0}` first",
                to.name
            )));
        }
        let catalog = self.catalog();
        let away = matches!(group, GroupId::Region(home) if home != to.region);
        if away && catalog.settings().autopilot {
            return Err(Status::failed_precondition(format!(
                "node {} is in another region, and the autopilot would move the leader back: run \
                 `pontoon cluster autopilot pause` first",
                to.name
            )));
        }
        Ok(())
    }
}
