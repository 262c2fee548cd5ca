//! The admin request that removes a node permanently, and reports how that changes each group's fault tolerance.

use super::Context;
use super::access::Caller;
use super::read::region_name;
use pontoon_proto::admin as pb;
use pontoon_proto::id::GroupId;
use pontoon_proto::peer::node_state::Stage;
use pontoon_raft::catalog::command::{Command, Node};
use pontoon_raft::outlook;
use tonic::{Response, Status};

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
        let all = outlook::without(node.at.node, &catalog).into_iter();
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
}
