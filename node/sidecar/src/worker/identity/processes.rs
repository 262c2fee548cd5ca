//! Looks up the processes behind a local worker's port. [`owners`](crate::worker::owners) follows them over time.
//!
//! A process's sockets are visible only to the same user on the same machine or in the same container, and only on Linux.

use super::Sockets;
use pontoon_net::platform::{self, ExitWatch, children, parent};
use pontoon_net::socket::{TcpStream, simulated};
use pontoon_proto::backoff::Backoff;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

/// The delays between checks for the process that has accepted a connection.
const ACCEPT_POLL: Backoff = Backoff::new(Duration::from_millis(1), Duration::from_millis(20));

/// The visible processes that have one of these sockets open, sorted, without those of a reverse proxy.
pub(crate) fn owners(sockets: &Sockets, known: &[u32]) -> Vec<u32> {
    let mut owners = holders(sockets, known);
    if simulated::network().is_none() {
        owners.retain(|pid| !is_reverse_proxy(&platform::command_line(*pid)));
    }
    owners
}

/// The visible processes that have one of these sockets open, sorted. All processes are scanned only if none of the `known` ones
/// or their children has one.
pub(crate) fn holders(sockets: &Sockets, known: &[u32]) -> Vec<u32> {
    if let Some(network) = simulated::network() {
        return Vec::from_iter(sockets.iter().filter_map(|one| network.process_of(*one)));
    }
    let holds = |pid: &u32| has_socket(*pid, sockets);
    let mut holders = BTreeSet::from_iter(with_children(known).into_iter().filter(holds));
    if holders.is_empty() {
        holders.extend(platform::pids().filter(holds));
    }
    Vec::from_iter(holders)
}

/// Whether this is the command line of nginx or Apache. They replace their processes at will, and leave the state to a server behind them.
fn is_reverse_proxy(command_line: &[u8]) -> bool {
    let program = command_line.split(|byte| b"\0 ".contains(byte)).next();
    let name = program.and_then(|path| path.rsplit(|byte| *byte == b'/').next());
    matches!(name, Some(b"nginx:" | b"apache2" | b"httpd"))
}

/// These processes and their children.
pub(crate) fn with_children(known: &[u32]) -> BTreeSet<u32> {
    let children = known.iter().flat_map(|pid| children(*pid));
    known.iter().copied().chain(children).collect()
}

/// Those of `among` whose parent is `pid`.
pub(crate) fn children_among(pid: u32, among: &[u32]) -> Vec<u32> {
    let is_child = |child: &u32| parent(*child) == Some(pid);
    among.iter().copied().filter(is_child).collect()
}

/// Those of `owners` that have no child among them.
pub(crate) fn leaves(owners: &[u32]) -> Vec<u32> {
    let parents = BTreeSet::from_iter(owners.iter().filter_map(|pid| parent(*pid)));
    let is_leaf = |pid: &u32| !parents.contains(pid);
    owners.iter().copied().filter(is_leaf).collect()
}

/// Those of `sockets` that a process has open.
pub(crate) fn sockets_among(pid: u32, sockets: &Sockets) -> Sockets {
    let all = platform::sockets_of(pid);
    all.filter(|inode| sockets.contains(inode)).collect()
}

/// Whether two of these processes have different listeners at one address of a port (`SO_REUSEPORT`).
pub(crate) fn listen_separately(by_address: &[Sockets], owners: &[u32]) -> bool {
    by_address.iter().any(|sockets| {
        let held = owners.iter().map(|pid| sockets_among(*pid, sockets));
        BTreeSet::from_iter(held.filter(|held| !held.is_empty())).len() > 1
    })
}

/// The visible processes at the address of a port that has the most. Docker has one for each IP version, but only one of those gets a connection.
pub(crate) fn at_one_address(by_address: &[Sockets]) -> Vec<u32> {
    let all = by_address.iter().map(|sockets| owners(sockets, &[]));
    all.max_by_key(Vec::len).unwrap_or_default()
}

/// A text that no other process has, on any machine or after a reboot.
pub(crate) fn identity(pid: u32) -> Option<String> {
    if pontoon_net::host::is_simulated() {
        return Some(pid.to_string());
    }
    platform::process_identity(pid)
}

/// A text that differs for each machine and boot. Simulated listeners are unique without it.
pub(super) fn boot_id() -> Option<String> {
    if pontoon_net::host::is_simulated() {
        return Some(String::new());
    }
    platform::boot_id()
}

/// Whether a process has one of these sockets open.
pub(crate) fn has_socket(pid: u32, sockets: &Sockets) -> bool {
    platform::sockets_of(pid).any(|inode| sockets.contains(&inode))
}

/// Waits until a process has accepted a connection of ours, and returns the socket at its end. `None` if the connection closes
/// first, or is not TCP.
pub(crate) async fn accepted_socket(stream: Option<&TcpStream>) -> Option<u64> {
    let stream = stream?;
    let mut backoff = ACCEPT_POLL;
    loop {
        let ours = stream.local_addr().ok()?;
        if let Some(socket) = platform::accepted_socket(ours, stream.peer_addr().ok()?) {
            return Some(socket);
        }
        sleep(backoff.next_delay()).await;
    }
}

/// The first of these processes that has a socket open.
pub(crate) fn holder(socket: u64, among: impl IntoIterator<Item = u32>) -> Option<u32> {
    let sockets = Sockets::from([socket]);
    among.into_iter().find(|pid| has_socket(*pid, &sockets))
}

/// Returns when a process has exited; never if the system can't watch it.
pub(crate) async fn exited(pid: u32) {
    match ExitWatch::new(pid) {
        Some(watch) => watch.exited().await,
        None if identity(pid).is_none() => {}
        None => std::future::pending().await,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::identity::listener;
    use futures::FutureExt as _;
    use pontoon_net::socket;

    /// The owners, once no process is starting: children of other tests have copies of all sockets until `exec`.
    async fn settled(sockets: &BTreeSet<u64>, known: &[u32]) -> Vec<u32> {
        let mut found = owners(sockets, known);
        for _ in 0..5_000 {
            if found.len() > 1 {
                tokio::time::sleep(Duration::from_millis(1)).await;
                found = owners(sockets, known);
            }
        }
        found
    }

    #[tokio::test]
    #[cfg_attr(
        any(feature = "portable", not(target_os = "linux")),
        ignore = "needs Linux"
    )]
    async fn c_rsm_7_connection_is_attributed_to_the_process_that_accepted_it() {
        let listener = socket::listen("test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let me = std::process::id();
        let sockets = listener::inodes(&address).unwrap();
        let owners = settled(&sockets, &[]).await;
        assert_eq!(owners, [me]);
        assert_eq!(settled(&sockets, &owners).await, [me]);
        let connection = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        assert_eq!(accepted_socket(Some(&connection)).now_or_never(), None);
        let _accepted = listener.accept().await.unwrap();
        let socket = accepted_socket(Some(&connection)).await.unwrap();
        assert_eq!(holder(socket, owners), Some(me));
        assert_eq!(holder(socket, []), None);
    }

    #[test]
    fn c_rsm_7f_reverse_proxies_are_recognized_by_their_program() {
        for (command_line, expected) in [
            ("nginx: worker process\0\0", true),
            ("/usr/sbin/apache2\0-k\0start\0", true),
            ("httpd\0-DFOREGROUND\0", true),
            ("/usr/bin/python3\0/srv/httpd\0", false),
            ("/srv/apache2/bin/gunicorn\0", false),
            ("", false),
        ] {
            let found = is_reverse_proxy(command_line.as_bytes());
            assert_eq!(found, expected, "{command_line:?}");
        }
    }

    #[tokio::test]
    #[cfg_attr(
        any(feature = "portable", not(target_os = "linux")),
        ignore = "needs Linux"
    )]
    async fn c_rsm_7_process_exit_is_detected_immediately() {
        let mut child = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let family = [std::process::id(), child.id()];
        assert_eq!(leaves(&family), [child.id()]);
        assert_eq!(children_among(family[0], &family), [child.id()]);
        let mut exit = Box::pin(exited(child.id()));
        assert_eq!(exit.as_mut().now_or_never(), None);
        child.kill().unwrap();
        let within = Duration::from_secs(5);
        tokio::time::timeout(within, exit).await.unwrap();
        child.wait().unwrap();
        assert_eq!(exited(child.id()).now_or_never(), Some(()));
    }
}
