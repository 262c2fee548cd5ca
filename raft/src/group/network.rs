//! The network interface of a Raft group.
//!
//! [`Transport`] is implemented by gRPC between nodes, and by simulated networks in tests. Its messages are the protobuf types
//! of `pontoon.peer.v1`, so implementations never see openraft's types.

use futures::FutureExt as _;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use std::time::Duration;

/// Maximum bytes of entries in one message, unless a single entry is longer. An entry holds at most 512 KiB of commands, so no
/// message comes near gRPC's limit of 4 MiB.
pub const MESSAGE_MAX: usize = 768 * 1024;

/// Sends Raft traffic, forwarded proposals, reads and heartbeats to other nodes.
///
/// Every method times out after `within`. Nothing is retried here: after an error, the message may or may not have arrived.
pub trait Transport: Send + Sync + 'static {
    /// Requests a vote or a pre-vote.
    fn vote(
        &self,
        to: NodeId,
        request: pb::VoteRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::VoteReply, Unreachable>>;

    /// Opens a pipelined append stream; replies come in the order of the requests. `within` limits only the opening. The first
    /// request carries the envelope.
    fn append(
        &self,
        to: NodeId,
        requests: BoxStream<'static, pb::AppendRequest>,
        within: Duration,
    ) -> BoxFuture<
        'static,
        Result<BoxStream<'static, Result<pb::AppendReply, Unreachable>>, Unreachable>,
    >;

    /// Sends a whole snapshot.
    fn install_snapshot(
        &self,
        to: NodeId,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::SnapshotReply, Unreachable>>;

    /// Transfers leadership.
    fn transfer_leader(
        &self,
        to: NodeId,
        request: pb::TransferLeaderRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::TransferLeaderReply, Unreachable>>;

    /// Forwards commands to the leader. `within` limits the dial; the response may take the request's `wait_ms` if that is longer.
    fn propose(
        &self,
        to: NodeId,
        request: pb::ProposeRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::ProposeReply, Unreachable>>;

    /// Asks the leader for a read index.
    fn read_index(
        &self,
        to: NodeId,
        request: pb::ReadIndexRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::ReadIndexReply, Unreachable>>;

    /// Sends this node's heartbeat to the leader.
    fn beat(
        &self,
        to: NodeId,
        request: pb::BeatRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::BeatReply, Unreachable>>;

    /// Resolves when a node's machine refuses connections, which means that its process has exited. Not every network reports
    /// that.
    fn refused(&self, _node: NodeId) -> BoxFuture<'static, ()> {
        futures::future::pending().boxed()
    }
}

/// A request got no response: the peer is down, partitioned or slow, or it rejected the request.
#[derive(Clone, Debug, thiserror::Error)]
#[error("node {node} did not respond: {cause}")]
pub struct Unreachable {
    /// The peer.
    pub node: NodeId,
    /// The transport's error.
    pub cause: String,
    /// Whether the message definitely never left this node, so that a retry elsewhere is always safe.
    pub unsent: bool,
    /// The peer's reason, if it has received the message and rejected it for its own state.
    pub rejection: Option<String>,
}
