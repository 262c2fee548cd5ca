//! Fallbacks for the Linux-specific functions (sockets, processes, files, resource usage) on other Unix systems, such as macOS.
//!
//! They see no sockets or processes, so a sidecar checks a local worker as it checks a remote one. A worker is stopped by its
//! process group. Socket options that only tune a connection succeed without effect.

use rustix::process::{
    Pid, Rlimit, Signal, WaitOptions, getpid, kill_process, kill_process_group,
    test_kill_process_group, waitpid,
};
use socket2::SockRef;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::net::{IpAddr, SocketAddr};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::time::Duration;
use std::{io, iter, thread};
use tokio::time::{sleep, timeout};

/// How often a process checks that its parent is alive.
const PARENT_POLL: Duration = Duration::from_millis(100);

/// How often a killed process group is checked for remaining members.
const GROUP_POLL: Duration = Duration::from_millis(2);

/// `OPEN_MAX` of macOS, whose setrlimit(2) may reject a higher soft limit although the hard one is unlimited.
const OPEN_MAX: u64 = 10_240;

/// No sockets are visible.
pub fn listeners(_port: u16) -> BTreeSet<(IpAddr, u64)> {
    BTreeSet::new()
}

/// No sockets are visible.
pub fn dialing_socket(_from: SocketAddr, _to: SocketAddr) -> Option<u64> {
    None
}

/// No sockets are visible.
pub fn accepted_socket(_ours: SocketAddr, _theirs: SocketAddr) -> Option<u64> {
    None
}

/// No sockets are visible.
pub fn sockets_of(_pid: u32) -> impl Iterator<Item = u64> {
    iter::empty()
}

/// No sockets are visible.
pub fn socket_user(_inode: u64) -> Option<u32> {
    None
}

/// No processes are visible.
pub fn command_line(_pid: u32) -> Vec<u8> {
    Vec::new()
}

/// No processes are visible.
pub fn process_user(_pid: u32) -> Option<u32> {
    None
}

/// No processes are visible.
pub fn pids() -> impl Iterator<Item = u32> {
    iter::empty()
}

/// No processes are visible.
pub fn children(_pid: u32) -> Vec<u32> {
    Vec::new()
}

/// No processes are visible.
pub fn process_identity(_pid: u32) -> Option<String> {
    None
}

/// No processes are visible.
pub fn watch_exit(_pid: u32) -> Option<OwnedFd> {
    None
}

/// The path of this executable, or else its name for a lookup in `PATH`. After an upgrade, that is the new release.
pub fn own_executable() -> PathBuf {
    std::env::current_exe().unwrap_or_else(|_| "pontoon".into())
}

/// Has no effect: other processes of this user can read this one's environment.
pub fn protect_memory() -> io::Result<()> {
    Ok(())
}

/// Always unknown.
pub fn ignores_hangup() -> Option<bool> {
    None
}

/// Has no effect: a descendant that leaves its process group is lost.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(())
}

/// Has `signal` sent to this process when `parent` exits. A thread polls for that, so `exec` cancels it.
pub fn signal_on_parent_exit(parent: u32, signal: Signal) -> io::Result<()> {
    let poll = move || {
        while parent_id() == parent {
            thread::sleep(PARENT_POLL);
        }
        let _always_permitted = kill_process(getpid(), signal);
    };
    let thread = thread::Builder::new().name("pontoon-parent".into());
    thread.spawn(poll).map(drop)
}

/// Kills the process group of a child, and waits at most `within` until it is empty, so that its ports are free.
pub async fn kill_group(leader: Pid, within: Duration) {
    let _or_gone = kill_process_group(leader, Signal::KILL);
    let emptied = async {
        while test_kill_process_group(leader).is_ok() {
            // The leader is a member until it is reaped.
            let _or_reaped = waitpid(Some(leader), WaitOptions::NOHANG);
            sleep(GROUP_POLL).await;
        }
    };
    let _or_stuck = timeout(within, emptied).await;
}

/// Sets TCP_MAXSEG if the system allows it. Before the handshake, BSD kernels only accept values below their default.
pub fn set_max_segment(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    let _or_rejected = SockRef::from(socket).set_tcp_mss(bytes);
    Ok(())
}

/// Has no effect: the server sees a probe as a connection that is reset.
pub fn delay_acks(_socket: &impl AsFd) -> io::Result<()> {
    Ok(())
}

/// Always fails with `Unsupported`.
pub fn select_bbr(_socket: &impl AsFd) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// Has no effect: only the send buffer limits unsent data.
pub fn limit_unsent(_socket: &impl AsFd, _bytes: u32) -> io::Result<()> {
    Ok(())
}

/// Has no effect: only keepalive and the retransmission timeout detect a dead peer.
pub fn set_user_timeout(_socket: &impl AsFd, _timeout: Duration) -> io::Result<()> {
    Ok(())
}

/// Always fails with `Unsupported`.
pub fn drop_packets(_socket: &impl AsFd) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

/// There is no direct I/O: the caller syncs its writes.
pub fn open_direct(_path: &Path, _file: &File, _block: usize) -> Option<File> {
    None
}

/// The highest soft limit on open files that is safe to set, and at least the current one; `None` for no limit.
pub fn open_files_max(limit: Rlimit) -> Option<u64> {
    let allowed = limit.maximum.unwrap_or(OPEN_MAX);
    Some(limit.current?.max(allowed))
}

/// Not measured.
pub fn resident_bytes() -> Option<f64> {
    None
}

/// Not measured.
pub fn cpu_seconds() -> Option<f64> {
    None
}

/// The number of descriptors that this process has open.
pub fn open_files() -> Option<f64> {
    Some(fs::read_dir("/dev/fd").ok()?.count() as f64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{BufRead as _, BufReader, Read as _};
    use std::net::{TcpListener, TcpStream};
    use std::os::unix::process::CommandExt as _;
    use std::process::{Command, Stdio};

    #[tokio::test]
    async fn k_end_2_worker_and_its_jobs_are_killed_by_process_group() {
        let script = "trap '' TERM; (echo started; sleep 20; echo survived) & wait";
        let mut worker = Command::new("/bin/sh")
            .args(["-c", script])
            .process_group(0)
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(worker.stdout.take().unwrap()).lines();
        assert_eq!(output.next().unwrap().unwrap(), "started");
        let leader = Pid::from_child(&worker);
        kill_group(leader, Duration::from_secs(5)).await;
        assert!(worker.try_wait().is_err(), "the leader was not reaped");
        assert!(output.next().is_none());
    }

    #[test]
    fn k_end_2_process_is_signalled_when_its_parent_is_killed() {
        if let Ok(parent) = std::env::var("PONTOON_TEST_PARENT") {
            signal_on_parent_exit(parent.parse().unwrap(), Signal::KILL).unwrap();
            thread::sleep(2 * PARENT_POLL);
            eprintln!("alive");
            thread::sleep(Duration::from_secs(20));
            return eprintln!("survived");
        }
        let name =
            "platform::portable::tests::k_end_2_process_is_signalled_when_its_parent_is_killed";
        let script = r#"PONTOON_TEST_PARENT=$$ "$0" --exact "$1" --nocapture & wait"#;
        let mut parent = Command::new("/bin/sh")
            .args(["-c", script])
            .arg(own_executable())
            .arg(name)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut output = BufReader::new(parent.stderr.take().unwrap());
        let mut text = String::new();
        output.read_line(&mut text).unwrap();
        parent.kill().unwrap();
        parent.wait().unwrap();
        output.read_to_string(&mut text).unwrap();
        assert_eq!(text, "alive\n");
    }

    #[test]
    fn missing_socket_options_do_not_fail_a_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let stream = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        // No kernel accepts this size.
        set_max_segment(&stream, 1).unwrap();
        delay_acks(&stream).unwrap();
        limit_unsent(&stream, 1024).unwrap();
        set_user_timeout(&stream, Duration::from_secs(1)).unwrap();
        assert_eq!(
            select_bbr(&stream).unwrap_err().kind(),
            io::ErrorKind::Unsupported
        );
        assert!(open_files().unwrap() >= 2.0);
    }

    #[test]
    fn c_lsn_3_open_file_limit_is_raised_to_a_finite_value_and_never_lowered() {
        for (current, maximum, raised) in [
            (Some(256), None, Some(OPEN_MAX)),
            (Some(256), Some(4_096), Some(4_096)),
            (Some(65_536), None, Some(65_536)),
            (None, None, None),
        ] {
            assert_eq!(open_files_max(Rlimit { current, maximum }), raised);
        }
    }
}
