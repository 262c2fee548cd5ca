//! The Unix sockets in the data directory, on which the admin API and a reload need no token (O-ADM-1).

use futures::Stream;
use pontoon_net::socket::{UnixListener, UnixStream};
use rustix::process::{getegid, geteuid};
use std::fs::{self, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::time::Duration;
use tonic::transport::server::UdsConnectInfo;
use tonic::{Request, Status};

/// The delay after a failed `accept`, most likely for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A listening Unix socket for the node's operators.
pub struct Socket(UnixListener);

impl Socket {
    /// Replaces the socket of an earlier process, so the caller must have locked the data directory. A failure is only logged.
    pub fn bind(path: &Path) -> Option<Self> {
        if pontoon_net::host::is_simulated() {
            return None;
        }
        let _or_absent = fs::remove_file(path);
        let listener = UnixListener::bind(path).and_then(|listener| {
            fs::set_permissions(path, Permissions::from_mode(0o600)).map(|()| listener)
        });
        let warn = |error: &io::Error| tracing::warn!(%error, path = %path.display(), "cannot bind a socket; commands on this machine need a token, and a reload is impossible");
        listener.inspect_err(warn).ok().map(Self)
    }

    /// Continues with the socket of the process that this one replaces.
    ///
    /// # Errors
    /// If the runtime rejects it.
    pub fn inherit(socket: OwnedFd) -> io::Result<Self> {
        UnixListener::from_std(socket.into()).map(Self)
    }

    async fn accept(&self) -> io::Result<UnixStream> {
        let accepted = self.0.accept().await;
        if accepted.is_err() {
            tokio::time::sleep(ACCEPT_PAUSE).await;
        }
        accepted.map(|(stream, _)| stream)
    }

    /// The next connection of root or the node's user. Others are closed.
    pub async fn accept_trusted(&self) -> UnixStream {
        loop {
            if let Ok(stream) = self.accept().await
                && stream
                    .peer_cred()
                    .is_ok_and(|peer| is_trusted((peer.uid(), peer.gid()), own_user()))
            {
                return stream;
            }
        }
    }

    pub(super) fn incoming(self) -> impl Stream<Item = io::Result<UnixStream>> {
        futures::stream::unfold(self, async |socket| Some((socket.accept().await, socket)))
    }
}

impl AsFd for Socket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn own_user() -> (u32, u32) {
    (geteuid().as_raw(), getegid().as_raw())
}

/// The user id of a caller on the socket, or its rejection; `None` for a request on the admin port.
pub(super) fn local_user<T>(request: &Request<T>) -> Option<Result<u32, Status>> {
    let peer = request.extensions().get::<UdsConnectInfo>()?.peer_cred;

    let peer = peer
        .map(|peer| (peer.uid(), peer.gid()))
        .filter(|peer| is_trusted(*peer, own_user()));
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
