//! The admin API's Unix socket in the data directory, which needs no token (O-ADM-1).

use futures::Stream;
use pontoon_net::socket::{UnixListener, UnixStream};
use pontoon_schema::node_config::ADMIN_SOCKET;
use rustix::process::{getegid, geteuid};
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Status};

/// The delay after a failed `accept`, most likely for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// The listening socket. Dropping it removes its file.
pub struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Socket {
    /// Replaces the socket of an earlier process, so the caller must have locked the data directory. A failure is only logged.
    pub fn bind(data_dir: &Path) -> Option<Self> {
        if pontoon_net::host::is_simulated() {
            return None;
        }
        let path = data_dir.join(ADMIN_SOCKET);
        let _or_absent = fs::remove_file(&path);
        let listener = UnixListener::bind(&path)
            .and_then(|listener| fs::set_permissions(&path, Permissions::from_mode(0o600)).map(|()| listener))
            .inspect_err(|error| {
                tracing::warn!(%error, path = %path.display(), "cannot bind the admin socket; commands on this machine need a token");
            });
        Some(Self {
            listener: listener.ok()?,
            path,
        })
    }

    pub(super) fn incoming(self) -> impl Stream<Item = io::Result<UnixStream>> {
        futures::stream::unfold(self, async |socket| {
            let accepted = socket.listener.accept().await;
            if accepted.is_err() {
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
            Some((accepted.map(|(stream, _)| stream), socket))
        })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _or_absent = fs::remove_file(&self.path);
    }
}

/// The user id of a caller on the socket, or its rejection; `None` for a request on the admin port.
pub(super) fn local_user<T>(request: &Request<T>) -> Option<Result<u32, Status>> {
    let peer = request.extensions().get::<UdsConnectInfo>()?.peer_cred;
    let own = (geteuid().as_raw(), getegid().as_raw());
    let peer = peer
        .map(|peer| (peer.uid(), peer.gid()))
        .filter(|peer| is_trusted(*peer, own));
    let rejected = || {
        Status::permission_denied(
            "only root and the node's user may use its socket: run this command with sudo",
        )
    };
    Some(peer.map(|(uid, _)| uid).ok_or_else(rejected))
}

/// The packaged sidecar and its worker have the node's user, but another group.
fn is_trusted(peer: (u32, u32), own: (u32, u32)) -> bool {
    peer.0 == 0 || peer == own
}
