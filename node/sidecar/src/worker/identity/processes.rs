//! Finds the processes behind a local worker's port, and watches for their exit.
//!
//! A forking server, such as gunicorn or uvicorn with workers, has several processes on one port, each with its own
//! memory. So all connections of a session must be accepted by the same process, and the session ends when that process
//! exits, although the port stays open. A process's sockets are visible only to the same user on the same machine or in
//! the same container, and only on Linux.

use pontoon_net::platform::{self, ExitWatch, children};
use pontoon_net::socket::{TcpStream, simulated};
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::sleep;

/// The number of times that a new worker's processes are recounted, and the delay before each recount.
const FORK_RECOUNTS: u32 = 4;
const FORK_RECOUNT_DELAY: Duration = Duration::from_millis(50);

/// Follows the processes that have one worker's listening sockets.
#[derive(Default)]
pub(crate) struct Owners {
    pids: Vec<u32>,
    /// Whether there was only one at the first response. If so, that process accepts connections itself.
    is_single: Option<bool>,
    /// The process that was alone at the first count.
    first: Option<u32>,
    exits: Exits,
    /// No exit has been reported since they last changed.
    is_watching: bool,
}

impl Owners {
    /// Counts them again, because a forking server may start more at any time. Invisible ones are sought only if `is_first`.
    ///
    /// Until the worker `has_responded`, it may still fork: uWSGI listens before it loads its application.
    pub(crate) async fn update(
        &mut self,
        sockets: Option<&BTreeSet<u64>>,
        is_first: bool,
        has_responded: bool,
    ) {
        let mut pids = match sockets {
            Some(sockets) if is_first || !self.pids.is_empty() => owners(sockets, &self.pids),
            _ => Vec::new(),
        };
        let has_responded = has_responded || pontoon_net::host::is_simulated();
        let is_due = self.is_single.is_none() && (has_responded || self.pids.is_empty());
        if let Some(sockets) = sockets.filter(|_| is_due && !pids.is_empty()) {
            // A server that forks per connection is back to one process soon after the check's connection closes.
            for _ in 0..FORK_RECOUNTS {
                if pids.len() > 1 {
                    sleep(FORK_RECOUNT_DELAY).await;
                    pids = owners(sockets, &pids);
                }
            }
            if let ([], [only]) = (&self.pids[..], &pids[..]) {
                self.first = Some(*only);
            }
            self.is_single = (has_responded || pids.len() > 1).then_some(pids.len() == 1);
        } else if self.is_single() && pids.iter().any(|pid| self.pids.contains(pid)) {
            // Ignores later children, which have merely inherited the socket.
            pids.retain(|pid| self.pids.contains(pid));
        }
        if pids != self.pids {
            if !pontoon_net::host::is_simulated() {
                self.exits = Exits::of(&pids);
            }
            self.is_watching = true;
            self.pids = pids;
        }
    }

    pub(super) fn all(&self) -> &[u32] {
        &self.pids
    }

    /// Those that presumably accept connections. If one was alone at first, its children may be mere helpers, whose exit is no restart.
    pub(super) fn acceptors(&self) -> Vec<u32> {
        let first = self.first.filter(|first| self.pids.contains(first));
        first.map_or_else(|| acceptors(&self.pids), |first| vec![first])
    }

    #[cfg(test)]
    pub(super) fn of(pids: &[u32]) -> Self {
        Self {
            pids: pids.to_vec(),
            ..Self::default()
        }
    }

    /// Whether the worker had only one process at its first response.
    pub(crate) fn is_single(&self) -> bool {
        self.is_single == Some(true)
    }

    /// Returns when one of them has exited, once for each update that has changed them. Cancel safe.
    pub(crate) async fn exited(&mut self) {
        match (simulated::network(), self.pids.first()) {
            (Some(network), Some(pid)) if self.is_watching => network.exited(*pid).await,
            _ => self.exits.next().await,
        }
        self.is_watching = false;
        self.exits = Exits::default();
    }
}

/// The visible processes that have one of these sockets open, sorted, without those of a reverse proxy. `known` are the previous owners: all processes
/// are scanned only if none of them or their children is left.
pub(crate) fn owners(sockets: &BTreeSet<u64>, known: &[u32]) -> Vec<u32> {
    if let Some(network) = simulated::network() {
        return Vec::from_iter(sockets.iter().filter_map(|one| network.process_of(*one)));
    }
    let family = known.iter().copied().chain(other_children(known));
    let mut owners: Vec<u32> = family.filter(|pid| has_socket(*pid, sockets)).collect();
    if owners.is_empty() {
        owners = platform::pids()
            .filter(|pid| has_socket(*pid, sockets))
            .collect();
    }
    owners.retain(|pid| !is_reverse_proxy(&platform::command_line(*pid)));
    owners.sort_unstable();
    owners.dedup();
    owners
}

/// Whether this is the command line of nginx or Apache. They replace their processes at will, and leave the state to a server behind them.
fn is_reverse_proxy(command_line: &[u8]) -> bool {
    let program = command_line.split(|byte| b"\0 ".contains(byte)).next();
    let name = program.and_then(|path| path.rsplit(|byte| *byte == b'/').next());
    matches!(name, Some(b"nginx:" | b"apache2" | b"httpd"))
}

/// The server's processes that accept connections. A parent usually leaves that to its children. Its grandchildren have merely
/// inherited the socket, and accept nothing.
pub(crate) fn acceptors(owners: &[u32]) -> Vec<u32> {
    if owners.len() < 2 {
        return owners.to_vec();
    }
    let started: Vec<(u32, u32)> = owners
        .iter()
        .flat_map(|pid| children(*pid).into_iter().map(|child| (*pid, child)))
        .filter(|(_, child)| owners.contains(child))
        .collect();
    let is_first = |pid: u32| started.iter().all(|(_, child)| *child != pid);
    let by_first = started.iter().filter(|(parent, _)| is_first(*parent));
    let mut accepting: Vec<u32> = by_first.map(|(_, child)| *child).collect();
    accepting.sort_unstable();
    if accepting.is_empty() {
        owners.to_vec()
    } else {
        accepting
    }
}

/// The children of these processes, without those that are among them.
pub(crate) fn other_children(known: &[u32]) -> Vec<u32> {
    let all = known.iter().flat_map(|pid| children(*pid));
    all.filter(|child| !known.contains(child)).collect()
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
pub(crate) fn has_socket(pid: u32, sockets: &BTreeSet<u64>) -> bool {
    platform::sockets_of(pid).any(|inode| sockets.contains(&inode))
}

/// The socket at the other end of a connection of ours; `None` while no process has accepted it.
pub(crate) fn accepted_socket(stream: &TcpStream) -> Option<u64> {
    platform::accepted_socket(stream.local_addr().ok()?, stream.peer_addr().ok()?)
}

/// Whether a connection of ours is known to wait for a process to accept it.
pub(crate) fn is_queued(stream: &TcpStream) -> bool {
    let ends = stream.local_addr().ok().zip(stream.peer_addr().ok());
    ends.is_some_and(|(ours, theirs)| platform::is_queued(ours, theirs))
}

/// Which of these processes has accepted a connection of ours; `None` while none has.
pub(crate) fn accepted_by(stream: &TcpStream, among: &[u32]) -> Option<u32> {
    let sockets = BTreeSet::from([accepted_socket(stream)?]);
    among.iter().copied().find(|pid| has_socket(*pid, &sockets))
}

/// Watches processes, so that an exit is detected immediately.
#[derive(Default)]
struct Exits(Vec<ExitWatch>);

impl Exits {
    /// Watches these processes.
    fn of(pids: &[u32]) -> Exits {
        Exits(pids.iter().copied().filter_map(ExitWatch::new).collect())
    }

    /// Returns when a process has exited; never if none is watched.
    async fn next(&self) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let exits = self.0.iter().map(|watch| Box::pin(watch.exited()));
        let _first = futures::future::select_all(exits).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::worker::identity::listener;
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
        assert_eq!(acceptors(&owners), [me]);
        let stream = socket::TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        assert_eq!(accepted_by(&stream, &owners), None);
        let _accepted = listener.accept().await.unwrap();
        assert_eq!(accepted_by(&stream, &owners), Some(me));
        assert_eq!(accepted_by(&stream, &[]), None);
    }

    #[test]
    fn c_rsm_7e_reverse_proxies_are_recognized_by_their_program() {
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
        let exits = Exits::of(&[child.id()]);
        assert_eq!(acceptors(&[std::process::id(), child.id()]), [child.id()]);
        child.kill().unwrap();
        tokio::time::timeout(Duration::from_secs(5), exits.next())
            .await
            .unwrap();
        child.wait().unwrap();
    }
}
