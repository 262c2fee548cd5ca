//! Drains and undrains nodes at an operator's request. Any node accepts the request, and forwards it to the target.

use super::access::Caller;
use super::{Context, GROUP_WAIT};
use pontoon_proto::admin as pb;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::NodeState;
use pontoon_proto::peer::node_state::Stage;
use pontoon_raft::catalog::command::{Command, Node, NodeStatus, Reply};
use std::time::Duration;
use tonic::{Response, Status};

/// The deadline of a drain whose request names none.
const DEADLINE: Duration = Duration::from_secs(30);

/// The longest deadline.
const DEADLINE_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The timeout for the request to the target node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Context {
    pub(super) async fn drain_node(
        &self,
        caller: Caller,
        request: pb::DrainNodeRequest,
    ) -> Result<Response<pb::Node>, Status> {
        let node = self.node_named(&request.name)?;
        let within = match request.within_ms {
            0 => DEADLINE,
            ms => Duration::from_millis(ms),
        };
        if within > DEADLINE_MAX {
            return Err(Status::invalid_argument(
                "the deadline is too long: the maximum is 24 hours",
            ));
        }
        if !request.force && !self.others_are_ready(node.at.node) {
            return Err(Status::failed_precondition(format!(
                "no other node is ready, so no node would accept calls without {}: start another \
                 one first, or force the drain",
                node.name
            )));
        }
        if request.dry_run {
            return Ok(self.node_reply(&node, None));
        }
        let state = self.set_drain(&node, Some(within)).await?;
        let what = format!("drain node {} within {within:?}", node.name);
        self.record(what, &node.name, &caller).await;
        Ok(self.node_reply(&node, Some(state)))
    }

    pub(super) async fn undrain_node(
        &self,
        caller: Caller,
        request: pb::UndrainNodeRequest,
    ) -> Result<Response<pb::Node>, Status> {
        let node = self.node_named(&request.name)?;
        let state = self.set_drain(&node, None).await?;
        self.record(format!("undrain node {}", node.name), &node.name, &caller)
            .await;
        Ok(self.node_reply(&node, Some(state)))
    }

    /// Whether any other node is ready, as far as this node knows. Concurrent commands at two nodes can still drain the last
    /// two, because a node learns of the other's drain only with the next ping.
    fn others_are_ready(&self, except: NodeId) -> bool {
        let catalog = self.catalog();
        let others = catalog.nodes().filter(|node| node.at.node != except);
        let mut members = others.filter(|node| node.status == NodeStatus::Member);
        members.any(|node| self.state_of(node.at.node).is_some_and(|state| state.ready))
    }

    /// The state of a node. `None` if it is unreachable.
    pub(super) fn state_of(&self, node: NodeId) -> Option<NodeState> {
        if node == self.peers.at().node {
            Some((self.switch.state)())
        } else {
            self.peers.state(node)
        }
    }

    /// Drains a node with this deadline, or undrains it for `None`.
    async fn set_drain(&self, node: &Node, to: Option<Duration>) -> Result<NodeState, Status> {
        let id = node.at.node;
        if id == self.peers.at().node {
            (self.switch.drain)(to).map_err(Status::failed_precondition)?;
            return Ok((self.switch.state)());
        }
        self.peers
            .drain(id, to, RESPONSE_TIMEOUT)
            .await
            .map_err(|error| match error.rejection {
                Some(why) => Status::failed_precondition(why),
                None => Status::unavailable(format!(
                    "node {} is not responding ({}): retry, or use its own admin address",
                    node.name, error.cause
                )),
            })
    }

    /// Adds a command that has already been executed to the audit trail. This is best effort: a node can be drained while the
    /// catalog has no quorum, and then only this node's log has the entry.
    pub(super) async fn record(&self, what: String, target: &str, caller: &Caller) {
        tracing::info!(actor = caller.actor, what, "an operator's command");
        let command = Command::Record {
            what,
            actor: caller.actor.clone(),
        };
        let command = self.catalog().with_origin(command, caller.origin(target));
        let written = self.cluster.catalog().propose(command, GROUP_WAIT).await;
        match written.map(|written| written.reply) {
            Ok(Reply::Done) => {}
            Ok(reply) => tracing::warn!(%reply, "the command is missing from the audit log"),
            Err(error) => tracing::warn!(%error, "the command is missing from the audit log"),
        }
    }

    fn node_reply(&self, node: &Node, state: Option<NodeState>) -> Response<pb::Node> {
        let mut view = self.show_node(&self.catalog(), node);
        if let Some(state) = state {
            fill_state(&mut view, &state);
        }
        Response::new(view)
    }
}

/// Adds a node's state to its record.
pub(super) fn fill_state(view: &mut pb::Node, state: &NodeState) {
    view.stage = match state.stage() {
        Stage::Unspecified => "unknown",
        Stage::Serving => "serving",
        Stage::Draining => "draining",
        Stage::Drained if state.cut => "drained (cut)",
        Stage::Drained => "drained",
    }
    .into();
    view.ready = state.ready;
    view.serves_dns = state
        .settings
        .contains_key(pontoon_schema::node_config::DNS_ZONE);
    view.calls = state.calls;
    view.connections = state.connections;
    view.sessions = state.sessions;
    view.tunnels = state.tunnels;
    view.relays = state.relays;
    view.groups_led = state.groups_led;
    view.sidecars = state.sidecars;
    view.sidecars_only_here = state.sidecars_only_here;
    view.drain_left_ms = state.drain_left_ms;
    view.build.clone_from(&state.build);
    view.trouble.clone_from(&state.trouble);
    view.has_lost_disk = state.has_lost_disk;
    view.has_full_disk = state.has_full_disk;
    view.users.clone_from(&state.users);
    let process = |one: &pontoon_proto::peer::Process| pb::NodeProcess {
        pid: one.pid,
        role: one.role.clone(),
        build: one.build.clone(),
        connections: one.connections,
        calls: one.calls,
        users: one.users.clone(),
        left_ms: one.left_ms,
    };
    view.processes = state.processes.iter().map(process).collect();
}
