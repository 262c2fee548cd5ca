//! Finds the processes behind a local worker's port through `/proc`, and watches for their exit.
//!
//! A forking server, such as gunicorn or uvicorn with workers, has several processes on one port, each with its own
//! memory. So all connections of a session must be accepted by the same process, and the session ends when that process
//! exits, although the port stays open. A process's sockets are visible only to the same user on the same machine or in
//! the same container.

use super::listener;
use pontoon_net::sock_diag;
use pontoon_net::socket::TcpStream;
use pontoon_proto::key;
use rustix::process::{Pid, PidfdFlags, pidfd_open};
use std::collections::BTreeSet;
use std::fs;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The visible processes that have one of these sockets open, sorted. `known` are the previous owners: all of `/proc`
/// is scanned only if none of them or their children is left.
pub(crate) fn owners(sockets: &BTreeSet<u64>, known: &[u32]) -> Vec<u32> {
    if pontoon_net::host::is_simulated() {
        return Vec::new();
    }
    let family = known
        .iter()
        .copied()
        .chain(known.iter().flat_map(|pid| children(*pid)));
    let mut owners: Vec<u32> = family.filter(|pid| has_socket(*pid, sockets)).collect();
    if owners.is_empty() {
        let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
        let pids = entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        owners = pids.filter(|pid| has_socket(*pid, sockets)).collect();
    }
    owners.sort_unstable();
    owners.dedup();
    owners
}

/// The server's processes that accept connections. A parent leaves that to its children. Its grandchildren have merely
/// inherited the socket, and accept nothing.
pub(crate) fn acceptors(owners: &[u32]) -> Vec<u32> {
    let started: Vec<(u32, u32)> = owners
        .iter()
        .flat_map(|pid| children(*pid).into_iter().map(|child| (*pid, child)))
        .filter(|(_, child)| owners.contains(child))
        .collect();
    let is_first = |pid: u32| started.iter().all(|(_, child)| *child != pid);
    let by_first = started.iter().filter(|(parent, _)| is_first(*parent));
    let mut accepting: Vec<u32> = by_first.map(|(_, child)| *child).collect();
    accepting.sort_unstable();
    match accepting.is_empty() {
        true => owners.to_vec(),
        false => accepting,
    }
}

/// Identifies the only process behind these listening sockets, across machines and reboots: a hash of the boot id, the PID
/// namespace, the PID, its start time and the sockets. `None` if there are several, or if it can't be seen.
pub(crate) fn identity(sockets: &BTreeSet<u64>, owners: &[u32]) -> Option<[u8; 32]> {
    // A simulated listener is never reused, and ends with its process.
    if pontoon_net::host::is_simulated() {
        return Some(key::hash(&format!("{sockets:?}")));
    }
    let [pid] = owners else { return None };
    let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The start time is field 22 of proc_pid_stat(5). Field 2 is a name in parentheses, which may contain anything.
    let started = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    let namespace = namespace.display();
    Some(key::hash(&format!(
        "{boot} {namespace} {pid} {started} {sockets:?}"
    )))
}

/// The live children of a process.
pub(crate) fn children(pid: u32) -> Vec<u32> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"));
    let tasks = tasks.into_iter().flatten().flatten();
    let texts = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let pids = texts.flat_map(|text| {
        let pids = text.split_whitespace().filter_map(|pid| pid.parse().ok());
        pids.collect::<Vec<u32>>()
    });
    pids.collect()
}

/// Whether a process has one of these sockets open.
fn has_socket(pid: u32, sockets: &BTreeSet<u64>) -> bool {
    let files = fs::read_dir(format!("/proc/{pid}/fd"));
    files.into_iter().flatten().flatten().any(|file| {
        let target = fs::read_link(file.path()).unwrap_or_default();
        let inode = target.to_str().and_then(|target| {
            let inode = target.strip_prefix("socket:[")?.strip_suffix(']')?;
            inode.parse().ok()
        });
        inode.is_some_and(|inode| sockets.contains(&inode))
    })
}

/// Which of these processes has accepted a connection of ours; `None` while none has.
pub(crate) fn accepted_by(stream: &TcpStream, among: &[u32]) -> Option<u32> {
    let (ours, theirs) = (stream.local_addr().ok()?, stream.peer_addr().ok()?);
    let inode = sock_diag::connected(theirs, ours)
        .unwrap_or_else(|_| listener::tables().find_map(|table| other_end(&table, ours, theirs)));
    let sockets = BTreeSet::from([inode?]);
    among.iter().copied().find(|pid| has_socket(*pid, &sockets))
}

/// The inode of the socket at the other end of a local connection; `None` if it is not accepted yet (inode 0). Compares
/// addresses too, because another worker may have a connection with the same two ports.
fn other_end(table: &str, ours: SocketAddr, theirs: SocketAddr) -> Option<u64> {
    let ends = [theirs, ours].map(|end| (end.ip().to_canonical(), end.port()));
    let end = |field: &str| listener::address(field).map(|end| (end.ip(), end.port()));
    let inode = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = [end(fields.get(1)?)?, end(fields.get(2)?)?] == ends;
        is_it.then(|| fields.get(9)?.parse().ok()).flatten()
    };
    let found = table.lines().skip(1).find_map(inode);
    found.filter(|inode| *inode != 0)
}

/// Watches processes through pidfds, so that an exit is detected immediately.
#[derive(Default)]
pub(crate) struct Exits(Vec<AsyncFd<OwnedFd>>);

impl Exits {
    /// Watches these processes.
    #[expect(
        deprecated,
        reason = "what replaces `with_interest` is unsafe code, and an `OwnedFd` stays what it is"
    )]
    pub(crate) fn of(pids: &[u32]) -> Exits {
        let open = |pid: &u32| {
            let pid = Pid::from_raw(i32::try_from(*pid).ok()?)?;
            let fd = pidfd_open(pid, PidfdFlags::NONBLOCK).ok()?;
            AsyncFd::with_interest(fd, Interest::READABLE).ok()
        };
        Exits(pids.iter().filter_map(open).collect())
    }

    /// Returns when a process has exited; never if none is watched.
    pub(crate) async fn next(&self) {
        if self.0.is_empty() {
            return std::future::pending().await;
        }
        let exits = self.0.iter().map(|fd| Box::pin(fd.readable()));
        let _first = futures::future::select_all(exits).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::socket;
    use std::time::Duration;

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
    async fn c_rsm_7_connection_is_attributed_to_the_process_that_accepted_it() {
        let listener = socket::listen("test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let me = std::process::id();
        let sockets = listener::inodes(&address).unwrap();
        let owners = settled(&sockets, &[]).await;
        assert_eq!(owners, [me]);
        assert_eq!(settled(&sockets, &owners).await, [me]);
        assert_eq!(acceptors(&owners), [me]);
        let stream = socket::dial(&address, Duration::from_secs(1))
            .await
            .unwrap();
        assert_eq!(accepted_by(&stream, &owners), None);
        let _accepted = listener.accept().await.unwrap();
        assert_eq!(accepted_by(&stream, &owners), Some(me));
        assert_eq!(accepted_by(&stream, &[]), None);
    }

    #[test]
    fn c_rsm_7_connections_with_equal_ports_differ_by_address() {
        let line = |ip: &str, inode: u64| {
            format!(
                "0: {ip}:1F41 0100007F:9999 01 00000000:00000000 00:00000000 00000000 0 0 {inode} 1\n"
            )
        };
        let table = format!("heading\n{}{}", line("0200007F", 7), line("0100007F", 8));
        let ours = "127.0.0.1:39321".parse().unwrap();
        for (theirs, inode) in [("127.0.0.1:8001", 8), ("127.0.0.2:8001", 7)] {
            assert_eq!(
                other_end(&table, ours, theirs.parse().unwrap()),
                Some(inode)
            );
        }
    }

    #[tokio::test]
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
