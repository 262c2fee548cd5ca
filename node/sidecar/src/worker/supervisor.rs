//! `pontoon supervise`: the process between a sidecar and its worker, which ends all of the worker's descendants (K-END-2).
//!
//! A job can leave the worker's process group and session, as with `setsid` or tmux, but not its ancestry: as a subreaper
//! (prctl(2)), this process inherits every orphan. It outlives a sidecar that is killed. Other systems than Linux have no
//! subreapers, so there it ends only the worker's process group.

use super::{COMMAND_VARIABLE, LOCK_VARIABLE};
use pontoon_net::{clock, platform};
use rustix::io::Errno;
use rustix::process::{
    Pid, Signal, WaitOptions, getppid, kill_process, kill_process_group, test_kill_process_group,
    wait, waitpid,
};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::time::Duration;
use tokio::process::Child;
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{sleep, sleep_until, timeout};

/// How long the processes of a worker's group may take to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(10);

/// How long killed processes may take to exit. Freeing a GPU's memory takes seconds.
const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a supervisor may take to stop, before it is killed. Its own timeouts are shorter, unless a worker has suspended it.
const STOP_TIMEOUT: Duration = GRACE
    .saturating_add(KILL_TIMEOUT)
    .saturating_add(Duration::from_secs(1));

/// Makes a supervisor stop its worker with SIGTERM. Not SIGTERM itself, which a batch system sends to all processes of a job.
const STOP: Signal = Signal::ALARM;

/// How much later than a worker its supervisor may get such a signal.
const SIGNAL_LAG: Duration = Duration::from_millis(100);

/// Makes a supervisor kill its worker and exit. Not SIGHUP, which operators send to every `pontoon` process to reload certificates.
const ABORT: Signal = Signal::USR2;

const GROUP_POLL: Duration = Duration::from_millis(20);

const KILL_POLL: Duration = Duration::from_millis(2);

/// The command of a supervisor that runs `command`.
pub(crate) fn command(command: &[OsString]) -> io::Result<Command> {
    Ok(own_command("supervise", command))
}

/// Has a supervisor stop its worker with SIGTERM, and kills it if it doesn't exit in time.
pub(crate) async fn stop(supervisor: &mut Child) {
    send(supervisor, STOP);
    if timeout(STOP_TIMEOUT, supervisor.wait()).await.is_err() {
        let _or_gone = supervisor.start_kill();
    }
}

/// Has a supervisor kill its worker and exit.
pub(crate) fn abort(supervisor: &Child) {
    send(supervisor, ABORT);
}

fn send(supervisor: &Child, signal: Signal) {
    let pid = supervisor.id().and_then(|id| Pid::from_raw(id as i32));
    let _or_gone = pid.map(|pid| kill_process(pid, signal));
}

/// Builds a command that runs a hidden subcommand of this executable.
fn own_command(name: &str, command: &[OsString]) -> Command {
    let mut own = Command::new(platform::own_executable());
    own.arg0("pontoon")
        .args([name, &std::process::id().to_string(), "--"])
        .args(command);
    // Signals from the terminal must only reach the sidecar, which stops the worker last.
    own.process_group(0);
    own
}

/// Runs a worker until it exits, [`STOP`] stops it, or `parent` exits, and then kills its descendants. Returns the worker's exit
/// code, as a shell would.
///
/// # Errors
///
/// If the worker could not be started.
pub async fn supervise(parent: u32, command: &[OsString]) -> io::Result<u8> {
    let _ignored = [
        signal(SignalKind::hangup())?,
        signal(SignalKind::interrupt())?,
    ];
    let mut terminated = signal(SignalKind::terminate())?;
    let [exits, stop, orphaned] = [
        SignalKind::child(),
        SignalKind::from_raw(STOP.as_raw()),
        SignalKind::from_raw(ABORT.as_raw()),
    ]
    .map(signal);
    let mut exits = exits?;
    let mut stop = stop?;
    let mut orphaned = orphaned?;
    platform::protect_memory()?;
    platform::adopt_orphans()?;
    follow_parent(parent, ABORT)?;
    pontoon_net::log::start_from_environment().map_err(io::Error::other)?;
    let directory = std::env::var_os(LOCK_VARIABLE).and_then(|path| std::fs::File::open(path).ok());
    let _or_unsupported = directory.as_ref().map(std::fs::File::try_lock_shared);
    let worker = Pid::from_child(
        &own_command("leashed", command)
            .env_remove(LOCK_VARIABLE)
            .spawn()?,
    );
    if std::env::var_os(COMMAND_VARIABLE).is_none() {
        tracing::info!(target: "pontoon_sidecar::worker::child", pid = worker.as_raw_pid(), "the worker was started");
    }

    let mut deadline = None;
    let mut exit_code = None;
    let mut is_job_ending = false;
    let has_children = || !platform::children(std::process::id()).is_empty();
    let code = loop {
        if let Some(code) = reap(worker) {
            exit_code = Some(code);
            // A job's SIGTERM ends a start script immediately, while its server finishes calls.
            is_job_ending =
                has_children() && clock::within(SIGNAL_LAG, terminated.recv()).await.is_some();
        }
        // SIGTERM ends a start script immediately, too, but its server has the same time to exit as any worker.
        let is_stopping =
            exit_code.is_some() && deadline.is_some() && test_kill_process_group(worker).is_ok();
        if let Some(code) =
            exit_code.filter(|_| !is_stopping && (!is_job_ending || !has_children()))
        {
            break code;
        }
        tokio::select! {
            _ = exits.recv() => {}
            // Not all members of the group are children of this process.
            () = sleep(GROUP_POLL), if is_stopping => {}
            _ = stop.recv(), if deadline.is_none() => {
                deadline = Some(clock::now() + GRACE);
                let _or_gone = kill_process_group(worker, Signal::TERM);
            }
            () = sleep_until(deadline.unwrap_or_else(clock::now)), if deadline.is_some() => {
                tracing::warn!(target: "pontoon_sidecar::worker::child", "the worker did not exit within {} s of SIGTERM; killing it", GRACE.as_secs());
                break 128 + Signal::KILL.as_raw();
            }
            // An orphan would keep its port, and a later sidecar would send sessions to it.
            _ = orphaned.recv() => break 128 + Signal::KILL.as_raw(),
        }
    };
    platform::kill_group(worker, KILL_TIMEOUT).await;
    kill_descendants(&[]).await;
    Ok(code as u8)
}

/// Reaps the children that have exited. Returns the exit code of `worker` if it is one of them.
fn reap(worker: Pid) -> Option<i32> {
    let exited = std::iter::from_fn(|| wait(WaitOptions::NOHANG).ok().flatten());
    let (_, status) = exited.filter(|(pid, _)| *pid == worker).last()?;
    status
        .exit_status()
        .or_else(|| Some(128 + status.terminating_signal()?))
}

/// Kills the children of this subreaper other than `spared`, and theirs as it inherits them, until none is left.
pub(crate) async fn kill_descendants(spared: &[u32]) {
    let deadline = clock::now() + KILL_TIMEOUT;
    let mut spared = spared.to_vec();
    loop {
        let mut children = platform::children(std::process::id());
        children.retain(|child| !spared.contains(child));
        if children.is_empty() {
            return;
        }
        if clock::now() >= deadline {
            return tracing::error!(
                ?children,
                "processes of the worker have not exited after SIGKILL"
            );
        }
        for child in children {
            match kill_child(child) {
                Ok(()) => {}
                Err(error) => {
                    tracing::error!(pid = child, %error, "cannot kill a process of the worker");
                    spared.push(child);
                }
            }
        }
        sleep(KILL_POLL).await;
    }
}

/// Reaps a child or kills it. Until it is reaped, no other process can get its id.
fn kill_child(child: u32) -> Result<(), Errno> {
    let pid = Pid::from_raw(child as i32).ok_or(Errno::SRCH)?;
    match waitpid(Some(pid), WaitOptions::NOHANG)? {
        Some(_) => Ok(()),
        None => kill_process(pid, Signal::KILL),
    }
}

/// Has `signal` sent to this process when the parent exits.
fn follow_parent(parent: u32, signal: Signal) -> io::Result<()> {
    platform::signal_on_parent_exit(parent, signal)?;
    // The parent may have exited before that call.
    let is_parent = getppid().is_some_and(|pid| u32::try_from(pid.as_raw_pid()) == Ok(parent));
    is_parent
        .then_some(())
        .ok_or_else(|| io::Error::other("the sidecar has exited"))
}

/// `pontoon leashed`: replaces this process with a command that Linux kills if `parent`, its supervisor, is killed.
///
/// Returns only on failure, with an exit code and the cause: the command can't be run, or the parent has exited.
pub fn exec_with_parent(parent: u32, command: &[OsString]) -> (u8, String) {
    let Some((program, arguments)) = command.split_first() else {
        return (64, "no command was given".to_owned());
    };
    if let Err(error) = follow_parent(parent, Signal::KILL) {
        return (71, format!("cannot start the worker: {error}"));
    }
    let error = Command::new(program).args(arguments).exec();
    let code = match error.kind() {
        io::ErrorKind::NotFound => 127,
        _ => 126,
    };
    (code, format!("cannot run {program:?}: {error}"))
}
