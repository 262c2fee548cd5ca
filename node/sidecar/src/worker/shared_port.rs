//! Reports what it means for sessions that several processes share the worker's port (K-USR-2).

use super::detected::Detected;
use super::identity::{Identity, Layout, processes};
use super::target::Target;
use super::{grpc_health, protocol};
use pontoon_proto::connect::WorkerProtocol;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// The problem that [`hides_grpc_processes`] detects.
pub(crate) const HIDDEN: &str = "the gRPC server has several listeners, and their processes are not visible, so a session's calls may reach different ones";

/// Its remedy.
pub(crate) const HIDDEN_ADVICE: &str = "run the sidecar as the server's user or as root, with --user for --install, or publish a server without state with --stateless; a server of one process, or a proxy, is not affected";

/// The way in which processes share a port, as far as their sockets don't show that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Sharing {
    /// Only processes without children accept connections.
    #[default]
    Usual,
    /// A parent and its only child both accept connections, as in uWSGI without a master.
    WithParent,
    /// Each session stays in one process.
    Separate,
}

impl Sharing {
    pub(crate) async fn of(worker: &Detected) -> Self {
        let owners = worker.identity.owners();
        match worker.identity.layout() {
            Layout::Separate => Self::Separate,
            Layout::Parent(_) | Layout::OnlyChild(_) if owners.len() == 2 => {
                match protocol::find_acceptors(&worker.target, worker.protocol(), owners).await {
                    Ok(acceptors) if acceptors.iter().eq(BTreeSet::from_iter(owners)) => {
                        Self::WithParent
                    }
                    _ => Self::Usual,
                }
            }
            _ => Self::Usual,
        }
    }
}

/// One line about the visible processes that share a port, if there are several.
pub(crate) fn describe(port: &Target, sharing: Sharing) -> Option<String> {
    let count = processes::leaves(&processes::at_one_address(&port.sockets_by_address())).len();
    let consequence = if sharing == Sharing::Separate {
        "and each session stays in one of them"
    } else {
        "and any of them may get a session's call; for state in memory, give each its own port and sidecar"
    };
    (count > 1 || sharing == Sharing::WithParent)
        .then(|| format!("several processes share {port}, {consequence}"))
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
