//! The admin requests that remove a node or a region permanently, and report what depends on it.

use super::Context;
use super::access::Caller;
use super::read::region_name;
use crate::region_policy::Regions;
use pontoon_proto::admin as pb;
use pontoon_proto::id::GroupId;
use pontoon_proto::peer::node_state::Stage;
use pontoon_raft::catalog::command::{Command, Node, Region};
use pontoon_raft::tolerance;
use tonic::{Response, Status};

/// The maximum number of workers or sessions that a note names.
const NAMED_MAX: usize = 10;

impl Context {
    pub(super) async fn remove_node(
        &self,
        caller: Caller,
        request: pb::RemoveNodeRequest,
    ) -> Result<Response<pb::Node>, Status> {
        let node = self.node_named(&request.name)?;
        let id = node.at.node;
        let command = Command::RemoveNode {
            node: id,
            actor: caller.actor.clone(),
        };
        let outlook = self.outlook(&node);
        if request.careful {
            self.check_command(command.clone())?;
            self.check_removal(&node, &outlook)?;
        }
        let written = self.write_or_check(&caller, command, &request.name, request.dry_run);
        let written = written.await?;
        let catalog = self.catalog();
        let node = catalog.node(id).unwrap_or(&node).clone();
        Ok(written.with(pb::Node {
            outlook,
            ..self.show_node(&catalog, &node)
        }))
    }

    fn outlook(&self, node: &Node) -> Vec<pb::Outlook> {
        let catalog = self.catalog();
        let name = |group| match group {
            GroupId::Catalog => "catalog".to_owned(),
            GroupId::Region(region) => region_name(&catalog, region),
        };
        let all = tolerance::without(node.at.node, &catalog).into_iter();
        let all = all.map(|outlook| pb::Outlook {
            group: name(outlook.group),
            before: outlook.before as u32,
            after: outlook.after as u32,
        });
        all.collect()
    }

    /// Rejects a removal that would disconnect clients, or leave a group without fault tolerance.
    fn check_removal(&self, node: &Node, outlook: &[pb::Outlook]) -> Result<(), Status> {
        let name = &node.name;
        let state = self.state_of(node.at.node).unwrap_or_default();
        if state.stage() == Stage::Serving {
            return Err(Status::failed_precondition(format!(
                "{name} is serving: drain it first with `pontoon node drain {name} --wait`, or force the removal"
            )));
        }
        let last = outlook.iter().filter(|outlook| outlook.after == 0);
        let last: Vec<&str> = last.map(|outlook| outlook.group.as_str()).collect();
        if last.is_empty() {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "without {name}, one more node failure would stop {}: start another node first, or force the removal",
            last.join(", ")
        )))
    }

    pub(super) async fn remove_region(
        &self,
        caller: Caller,
        request: pb::RemoveRegionRequest,
    ) -> Result<Response<pb::Region>, Status> {
        let region = self.region_named(&request.region)?;
        let command = Command::RemoveRegion {
            region: region.number,
            actor: caller.actor.clone(),
        };
        let (mut notes, is_serving) = self.directory_notes(&region);
        notes.extend(self.version_notes(&region));
        if request.careful && is_serving {
            self.check_command(command)?;
            return Err(Status::failed_precondition(format!(
                "region {} has workers that are serving: restart their sidecars with another --region, or force the removal; {}",
                region.name,
                notes.join("; ")
            )));
        }
        let changed = self.change_region(&caller, command, &region, request.dry_run);
        Ok(changed.await?.map(|region| pb::Region { notes, ..region }))
    }

    /// Names the workers and sessions that end with a region, and returns whether one of the workers is serving.
    fn directory_notes(&self, region: &Region) -> (Vec<String>, bool) {
        let Some(directory) = self
            .cluster
            .region(region.number)
            .map(|group| group.state())
        else {
            return (Vec::new(), false);
        };
        let workers = directory.workers().map(|worker| match &*worker.name {
            "" => worker.id.to_string(),
            name => name.to_owned(),
        });
        let sessions = directory.sessions().map(|session| session.id);
        let notes = [
            listed(workers).map(|list| format!("these workers stop serving: {list}")),
            listed(sessions).map(|list| format!("these sessions end: {list}")),
        ];
        // A directory without a quorum still lists attachments at lost nodes.
        let mut attachments = directory
            .workers()
            .flat_map(|worker| directory.attached(worker));
        let is_serving = attachments.any(|at| self.peers.answers(at.node));
        (notes.into_iter().flatten().collect(), is_serving)
    }

    /// Names the versions that are restricted to a region. They refer to its number, which a rebuilt region doesn't get.
    fn version_notes(&self, region: &Region) -> Vec<String> {
        let catalog = self.catalog();
        let notes = catalog.versions().filter_map(|version| {
            let Regions::Only(mut names) = Regions::of(&catalog, version) else {
                return None;
            };
            names.retain(|name| catalog.region_by_name(name).is_some());
            let function = catalog.qualified_name(version.function);
            names.contains(&region.name).then(|| {
                format!(
                    "a version of function {function} loses region {}: if you rebuild it, run `pontoon version set {} --regions {}`",
                    region.name,
                    version.id,
                    names.join(",")
                )
            })
        });
        notes.collect()
    }
}

/// The first items, and the number of the others. `None` if there are no items.
fn listed(mut items: impl Iterator<Item = impl ToString>) -> Option<String> {
    let named: Vec<String> = items
        .by_ref()
        .take(NAMED_MAX)
        .map(|item| item.to_string())
        .collect();
    match (named.len(), items.count()) {
        (0, _) => None,
        (_, 0) => Some(named.join(", ")),
        (_, more) => Some(format!("{} and {more} more", named.join(", "))),
    }
}
