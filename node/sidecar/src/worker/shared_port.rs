//! Tells the operator what it means for sessions that several processes share the worker's port (K-USR-2).

use super::detected::Detected;
use super::grpc_health;
use super::identity::{Identity, processes};
use super::target::Target;
use pontoon_proto::connect::WorkerProtocol;

/// The problem that [`hides_grpc_processes`] detects.
pub(crate) const HIDDEN: &str = "the gRPC server has several listeners, and their processes are not visible, so a session's calls may reach different ones";

/// Its remedy.
pub(crate) const HIDDEN_ADVICE: &str = "run the sidecar as the server's user or as root, with --user for --install, or publish a server without state with --stateless";

/// One line about the visible processes that share a port, if there are several. `keeps_sessions` is true if each session stays in one.
pub(crate) fn describe(port: &Target, keeps_sessions: bool) -> Option<String> {
    let count = processes::leaves(&processes::at_one_address(&port.sockets_by_address())).len();
    let consequence = if keeps_sessions {
        "and each session stays in one of them"
    } else {
        "and any of them may get a session's call; for state in memory, give each its own port and sidecar"
    };
    (count > 1).then(|| format!("several processes share {port}, {consequence}"))
}

/// Whether the worker is a gRPC server that has several listeners at one address, and whose processes are invisible. If those are
/// several, no session can be kept in one (C-RSM-7e).
pub(crate) async fn hides_grpc_processes(worker: &Detected) -> bool {
    let Identity::Listeners(sockets) = &worker.identity else {
        return false;
    };
    let port = &worker.target;
    worker.protocol() == WorkerProtocol::Http2
        && sockets.len() > 1
        && port.sockets_by_address().iter().any(|at| at.len() > 1)
        && processes::holders(sockets, &[]).is_empty()
        && grpc_health::is_grpc(port).await
}
