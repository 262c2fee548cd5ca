//! Admin requests that configure or recover regions, and that pause or resume the autopilot.

use super::access::Caller;
use super::{Context, GROUP_WAIT, view};
use pontoon_proto::admin as pb;
use pontoon_proto::id::NodeId;
use pontoon_raft::catalog::command::{Command, Node, Region};
use pontoon_raft::member::Survive;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tonic::{Response, Status};

/// The timeout for a node to report the applied indexes of its replicas.
const SEED_WAIT: Duration = Duration::from_secs(2);

/// One node's replica of a region's directory.
struct Replica {
    applied: u64,
    has_quorum: bool,
}

impl Context {
    pub(super) async fn set_survive(
        &self,
        caller: Caller,
        request: pb::SetSurviveRequest,
    ) -> Result<Response<pb::Region>, Status> {
        let region = self.region_named(&request.region)?;
        let survive = match request.survive.as_str() {
            "region" => Survive::Region,
            "zone" => Survive::Zone,
            _ => {
                return Err(Status::invalid_argument(
                    "survive must be `region` or `zone`",
                ));
            }
        };
        let command = Command::SetSurvive {
            region: region.number,
            survive,
            actor: caller.actor.clone(),
        };
        self.change_region(&caller, command, &region, request.dry_run)
            .await
    }

    pub(super) async fn recover_region(
        &self,
        caller: Caller,
        request: pb::RecoverRegionRequest,
    ) -> Result<Response<pb::Region>, Status> {
        let region = self.region_named(&request.region)?;
        let seed = self.node_named(&request.seed)?;
        if !request.accept_loss {
            return Err(Status::invalid_argument(
                "entries missing from the seed's replica are permanently lost: set accept_loss to confirm",
            ));
        }
        // This node's last heartbeat may be old, or the node may be new. Only a quorum read is conclusive.
        let works = match self.cluster.region(region.number) {
            Some(group) => group.read(GROUP_WAIT).await.is_ok(),
            None => false,
        };
        if works {
            return Err(Status::failed_precondition(format!(
                "the group of region {} has a leader and a quorum: there is nothing to recover",
                region.name
            )));
        }
        let notes = self.check_replicas(&region, &seed).await?;
        let command = Command::RecoverRegion {
            region: region.number,
            generation: self.catalog().next_generation(&region),
            seed: seed.at.node,
            actor: caller.actor.clone(),
        };
        let changed = self.change_region(&caller, command, &region, request.dry_run);
        Ok(changed.await?.map(|region| pb::Region { notes, ..region }))
    }

    /// Checks that no other node has a quorum. The seed, whose replica replaces all others, must respond, and must not be empty
    /// while another has data. Returns a warning for each replica that is ahead of it.
    async fn check_replicas(&self, region: &Region, seed: &Node) -> Result<Vec<String>, Status> {
        let catalog = self.catalog();
        let number = u32::from(region.number.0);
        let of = |applied: &BTreeMap<u32, u64>| applied.get(&number).copied().unwrap_or(0);
        let replica_at = |node| async move {
            let (reply, _) = self.peers.hello(node, SEED_WAIT).await.ok()?;
            Some(Replica {
                applied: of(&reply.regions_applied),
                has_quorum: reply
                    .state
                    .is_some_and(|state| state.connected_groups.contains(&number)),
            })
        };
        let own = Replica {
            applied: of(&pontoon_peer::regions_applied(&self.cluster)),
            has_quorum: false,
        };
        let replicas = self.with_other_nodes(own, replica_at).await.into_iter();
        let replicas: Vec<(Replica, &str)> = replicas
            .filter_map(|(node, replica)| Some((replica?, &*catalog.node(node)?.name)))
            .collect();
        if let Some((_, name)) = replicas.iter().find(|(replica, _)| replica.has_quorum) {
            return Err(Status::failed_precondition(format!(
                "node {name} has a quorum in the group of region {}, so a recovery would end live sessions: see `pontoon cluster health`",
                region.name
            )));
        }
        let Some((at_seed, _)) = replicas.iter().find(|(_, name)| *name == seed.name) else {
            return Err(Status::failed_precondition(format!(
                "node {} is not responding, and its replica would replace all others: start it, or name another seed",
                seed.name
            )));
        };
        let has = at_seed.applied;
        let applied = replicas
            .iter()
            .map(|(replica, name)| (replica.applied, name));
        let ahead = applied.filter(|(applied, _)| *applied > has);
        if let Some((most, name)) = ahead.clone().max().filter(|_| has == 0) {
            return Err(Status::failed_precondition(format!(
                "node {} has no data of region {}, and {name} has it up to entry {most}: name a seed that has data",
                seed.name, region.name
            )));
        }
        let warning = |(applied, name)| {
            format!(
                "node {name} has {} more entries than the seed {}, which a recovery from that seed discards",
                applied - has,
                seed.name
            )
        };
        Ok(ahead.map(warning).collect())
    }

    pub(super) async fn set_autopilot(
        &self,
        caller: Caller,
        request: pb::SetAutopilotRequest,
    ) -> Result<Response<pb::Cluster>, Status> {
        let command = Command::SetAutopilot {
            on: request.on,
            actor: caller.actor.clone(),
        };
        let written = self.write_or_check(&caller, command, "autopilot", request.dry_run);
        let written = written.await?;
        Ok(written.with(self.show_cluster()))
    }

    pub(super) async fn change_region(
        &self,
        caller: &Caller,
        command: Command,
        region: &Arc<Region>,
        dry_run: bool,
    ) -> Result<Response<pb::Region>, Status> {
        let written = self.write_or_check(caller, command, &region.name, dry_run);
        let written = written.await?;
        let catalog = self.catalog();
        let region = catalog.region(region.number).unwrap_or(region);
        Ok(written.with(view::region(&catalog, region)))
    }

    pub(super) fn node_named(&self, name: &str) -> Result<Arc<Node>, Status> {
        let catalog = self.catalog();
        let by_number = || catalog.node(NodeId(name.parse().ok()?));
        let node = catalog.node_by_name(name).or_else(by_number).cloned();
        node.ok_or_else(|| {
            Status::not_found(format!(
                "there is no node {name:?}: see `pontoon node list`"
            ))
        })
    }

    pub(super) fn region_named(&self, name: &str) -> Result<Arc<Region>, Status> {
        let region = self.catalog().region_by_name(name).cloned();
        region.ok_or_else(|| {
            Status::not_found(format!(
                "there is no region {name:?}: see `pontoon region list`"
            ))
        })
    }
}
