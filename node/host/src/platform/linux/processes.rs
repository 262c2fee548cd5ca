//! Inspects processes through `/proc`, and controls them with prctl(2) and pidfds.

use rustix::process::{
    DumpableBehavior, Pid, PidfdFlags, Signal, getpid, kill_process_group, pidfd_open,
    set_child_subreaper, set_dumpable_behavior, set_parent_process_death_signal,
};
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::time::Duration;
use std::{fs, io};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;

/// The ids of all visible processes.
pub fn pids() -> impl Iterator<Item = u32> {
    let entries = fs::read_dir("/proc").into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// The live children of a process.
pub fn children(pid: u32) -> Vec<u32> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task"));
    let tasks = tasks.into_iter().flatten().flatten();
    let texts = tasks.filter_map(|task| fs::read_to_string(task.path().join("children")).ok());
    let pids = texts.flat_map(|text| {
        let pids = text.split_whitespace().filter_map(|pid| pid.parse().ok());
        pids.collect::<Vec<u32>>()
    });
    pids.collect()
}

/// The inodes of the sockets that a process has open. Needs no privileges for processes of the same user.
pub fn sockets_of(pid: u32) -> impl Iterator<Item = u64> {
    let files = fs::read_dir(format!("/proc/{pid}/fd"));
    files.into_iter().flatten().flatten().filter_map(|file| {
        let target = fs::read_link(file.path()).ok()?;
        let inode = target
            .to_str()?
            .strip_prefix("socket:[")?
            .strip_suffix(']')?;
        inode.parse().ok()
    })
}

/// The command line of a process, with a zero byte after each word; empty if it is not visible.
pub fn command_line(pid: u32) -> Vec<u8> {
    fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default()
}

/// The real user of a process.
pub fn process_user(pid: u32) -> Option<u32> {
    status_number(pid, "Uid:")
}

/// The parent of a process; 0 if that is outside this PID namespace.
pub fn parent(pid: u32) -> Option<u32> {
    status_number(pid, "PPid:")
}

/// The first number of a field in proc_pid_status(5).
fn status_number(pid: u32, field: &str) -> Option<u32> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let numbers = status.lines().find_map(|line| line.strip_prefix(field))?;
    numbers.split_whitespace().next()?.parse().ok()
}

/// The user who may list a process's open files. That is root if the process has changed its user.
pub fn inspecting_user(pid: u32) -> Option<u32> {
    Some(fs::metadata(format!("/proc/{pid}/fd")).ok()?.uid())
}

/// Identifies a process across machines and reboots: the boot id, the PID namespace, the PID and its start time.
pub fn process_identity(pid: u32) -> Option<String> {
    let boot = boot_id()?;
    let namespace = fs::read_link("/proc/self/ns/pid").ok()?;
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    // The start time is field 22 of proc_pid_stat(5). Field 2 is a name in parentheses, which may contain anything.
    let started = stat.rsplit_once(')')?.1.split_whitespace().nth(19)?;
    let namespace = namespace.display();
    Some(format!("{boot} {namespace} {pid} {started}"))
}

/// A text that differs for each machine and each of its boots. Containers share it with their host.
pub fn boot_id() -> Option<String> {
    fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()
}

/// Detects the exit of a process immediately.
pub struct ExitWatch(AsyncFd<OwnedFd>);

impl ExitWatch {
    /// `None` if there is no such process.
    #[expect(
        deprecated,
        reason = "the replacement of `with_interest` is unsafe, and an `OwnedFd` needs no such promise"
    )]
    pub fn new(pid: u32) -> Option<Self> {
        let pid = Pid::from_raw(i32::try_from(pid).ok()?)?;
        let descriptor = pidfd_open(pid, PidfdFlags::NONBLOCK).ok()?;
        AsyncFd::with_interest(descriptor, Interest::READABLE)
            .ok()
            .map(Self)
    }

    /// Waits for the exit.
    pub async fn exited(&self) {
        let _ready = self.0.readable().await;
    }
}

/// The path of this executable, even if an upgrade has replaced its file.
pub fn own_executable() -> PathBuf {
    "/proc/self/exe".into()
}

/// Keeps other processes of this user from reading this one's environment and memory. It also disables core dumps.
pub fn protect_memory() -> io::Result<()> {
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Whether this process ignores SIGHUP, as under `nohup`; `None` if that is unknown.
pub fn ignores_hangup() -> Option<bool> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let mask = status
        .lines()
        .find_map(|line| line.strip_prefix("SigIgn:"))?;
    // The lowest bit is signal 1.
    Some(mask.chars().next_back()?.to_digit(16)? & 1 == 1)
}

/// Makes this process the parent of its orphaned descendants.
pub fn adopt_orphans() -> io::Result<()> {
    Ok(set_child_subreaper(Some(getpid()))?)
}

/// Has `signal` sent to this process when its parent exits, even after `exec`. The caller checks afterwards that `parent`
/// is still alive.
pub fn signal_on_parent_exit(_parent: u32, signal: Signal) -> io::Result<()> {
    Ok(set_parent_process_death_signal(Some(signal))?)
}

/// Kills the process group of a child. Doesn't wait, because the caller inherits the members and reaps them as [`children`].
pub async fn kill_group(leader: Pid, _within: Duration) {
    let _or_gone = kill_process_group(leader, Signal::KILL);
}
