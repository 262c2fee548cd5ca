//! The worker port's interface to other nodes. [`Peers`] implements the trait; unit tests connect nodes in memory.

use crate::timeouts;
use futures::future::BoxFuture;
use pontoon_peer::Peers;
use pontoon_peer::relay::Frames;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::node_state::Stage;
use pontoon_proto::peer::{PassReply, PassRequest, RelayFrame, RelayOpen, RelayReach};
use pontoon_raft::group::network::Unreachable;
use std::time::Duration;
use tokio::sync::mpsc;

/// Requests to other nodes, and their state.
pub trait Nodes: Send + Sync + 'static {
    /// Passes a message to a sidecar that is attached to `to`.
    fn pass(
        &self,
        to: NodeId,
        request: PassRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PassReply, Unreachable>>;

    /// Relays a CONNECT to the node that issued its ticket.
    fn relay(
        &self,
        to: NodeId,
        open: RelayOpen,
        frames: mpsc::Receiver<RelayFrame>,
    ) -> BoxFuture<'static, Result<Frames, Unreachable>>;

    /// Requests a tunnel from a node near the worker.
    fn reach(&self, to: NodeId, request: RelayReach, frames: mpsc::Receiver<RelayFrame>) -> Frames;

    /// Whether a node has responded to its last ping.
    fn responds(&self, node: NodeId) -> bool;

    /// The round trip to a node; `None` while it does not respond.
    fn distance(&self, node: NodeId) -> Option<Duration>;

    /// Whether new calls should not pass through a node, because it drains, stops, reloads or is slow to respond.
    fn avoids(&self, node: NodeId) -> bool;
}

impl Nodes for Peers {
    fn pass(
        &self,
        to: NodeId,
        request: PassRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PassReply, Unreachable>> {
        Peers::pass(self, to, request, timeout)
    }

    fn relay(
        &self,
        to: NodeId,
        open: RelayOpen,
        frames: mpsc::Receiver<RelayFrame>,
    ) -> BoxFuture<'static, Result<Frames, Unreachable>> {
        Peers::relay(self, to, open, frames, pontoon_peer::relay::RELAY_OPEN)
    }

    fn reach(&self, to: NodeId, request: RelayReach, frames: mpsc::Receiver<RelayFrame>) -> Frames {
        Peers::reach(self, to, request, frames)
    }

    fn responds(&self, node: NodeId) -> bool {
        self.answers(node)
    }

    fn distance(&self, node: NodeId) -> Option<Duration> {
        Peers::distance(self, node)
    }

    fn avoids(&self, node: NodeId) -> bool {
        // A stopping node without a successor doesn't drain, but it still waits for its relays.
        let is_draining = self.state(node).is_some_and(|state| {
            state.stopping
                || state.reloading
                || matches!(state.stage(), Stage::Draining | Stage::Drained)
        });
        is_draining || self.silence(node) >= timeouts::RELAY_AVOIDED
    }
}
