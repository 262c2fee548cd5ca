//! The worker as a child process: `pontoon sidecar ... -- COMMAND`.
//!
//! The exit of the child is noticed at once, and the next child counts as another worker. When the sidecar dies, the
//! kernel kills the child: an orphan would keep its port, and a later sidecar would send sessions to it.

use super::Stop;
use super::credentials::{KEY_VARIABLE, TOKEN_VARIABLE};
use pontoon_net::clock;
use pontoon_proto::backoff::Backoff;
use rustix::process::{Pid, Signal, kill_process_group, set_parent_process_death_signal};
use std::ffi::OsString;
use std::io;
use std::os::unix::process::CommandExt as _;
use std::process::ExitStatus;
use std::time::Duration;
use tokio::process::{Child as Process, Command};
use tokio::time::{Instant, sleep, timeout};

/// How long a child may take to exit after SIGTERM.
const GRACE: Duration = Duration::from_secs(10);

/// The delays before a child that has exited by itself is restarted.
const RESTART: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// A child that has run for this time did not fail at its start: the next delay is the shortest again.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// The exit codes for a command that can't be run, and for one that does not exist, as of a shell.
const NO_COMMAND: [i32; 2] = [126, 127];

/// The worker, where the sidecar runs it.
pub(super) struct Child {
    command: Vec<OsString>,
    running: Option<Process>,
    /// Its process group, which also has the processes that it started.
    group: Option<Pid>,
    started: Instant,
    /// Whether the last child exited by itself.
    failed: bool,
    backoff: Backoff,
}

impl Child {
    /// A child that does not run yet. With an empty command it never will.
    pub(super) fn new(command: &[OsString]) -> Self {
        Self {
            command: command.to_vec(),
            running: None,
            group: None,
            started: clock::now(),
            failed: false,
            backoff: RESTART,
        }
    }

    /// Starts the worker, unless it runs or there is no command; after a delay if the last one exited by itself.
    ///
    /// # Errors
    ///
    /// When no process can be started.
    pub(super) async fn start(&mut self) -> Result<(), Stop> {
        if self.command.is_empty() || self.running.is_some() {
            return Ok(());
        }
        if self.failed {
            self.delay_restart().await;
        }
        // The program that runs now, also when an upgrade has replaced its file.
        let started = Command::new("/proc/self/exe")
            .arg("leashed")
            .arg(std::process::id().to_string())
            .arg("--")
            .args(&self.command)
            // The worker must not have the key, with which it could attach others.
            .env_remove(KEY_VARIABLE)
            .env_remove(TOKEN_VARIABLE)
            // Signals from the terminal must only reach the sidecar, which stops the worker last.
            .process_group(0)
            .kill_on_drop(true)
            .spawn();
        let child = started.map_err(|error| Stop {
            code: 71,
            text: format!("cannot start the worker: {error}"),
        })?;
        tracing::info!(pid = child.id(), "the worker was started");
        self.group = group(&child);
        self.running = Some(child);
        self.failed = false;
        self.started = clock::now();
        Ok(())
    }

    /// Waits until the worker exits by itself; returns how. Never returns while none runs.
    ///
    /// # Errors
    ///
    /// When its command can't be run, so that another start would be of no use.
    pub(super) async fn exited(&mut self) -> Result<String, Stop> {
        let Some(child) = &mut self.running else {
            return std::future::pending().await;
        };
        let status = child.wait().await;
        self.running = None;
        // Processes that it has started may still use its port.
        let _or_gone = self
            .group
            .take()
            .map(|group| kill_process_group(group, Signal::KILL));
        self.failed = true;
        match status {
            Ok(status) if status.code().is_some_and(|code| NO_COMMAND.contains(&code)) => {
                let name = self.command.first().cloned().unwrap_or_default();
                Err(Stop {
                    code: 64,
                    text: format!("cannot run the worker's command {name:?}; see the error above"),
                })
            }
            Ok(status) => Ok(describe(status)),
            Err(error) => Ok(format!("cannot wait for the worker: {error}")),
        }
    }

    async fn delay_restart(&mut self) {
        if self.started.elapsed() >= STABLE_AFTER {
            self.backoff.reset();
        }
        sleep(self.backoff.next_delay()).await;
    }

    /// Stops the worker's process group: SIGTERM, then SIGKILL.
    pub(super) async fn stop(&mut self) {
        let Some(mut child) = self.running.take() else {
            return;
        };
        let group = self.group.take();
        let send = |signal| group.map(|group| kill_process_group(group, signal));
        let _or_gone = send(Signal::TERM);
        if timeout(GRACE, child.wait()).await.is_err() {
            tracing::warn!(
                "the worker did not exit within {} s of SIGTERM; killing it",
                GRACE.as_secs()
            );
        }
        // Also for processes of its group that outlive it.
        let _or_gone = send(Signal::KILL);
        let _or_gone = child.wait().await;
    }
}

fn group(child: &Process) -> Option<Pid> {
    let id = i32::try_from(child.id()?).ok()?;
    Pid::from_raw(id)
}

fn describe(status: ExitStatus) -> String {
    format!("the worker has exited: {status}")
}

/// Replaces this process with a command that the kernel kills when the parent dies: `pontoon leashed`, with which the
/// sidecar starts its worker. `parent` is the expected parent.
///
/// Returns only on failure, with an exit code and the cause: the command can't be run, or the parent has exited.
pub fn exec_with_parent(parent: u32, command: &[OsString]) -> (u8, String) {
    let Some((program, arguments)) = command.split_first() else {
        return (64, "no command was given".to_owned());
    };
    if let Err(error) = set_parent_process_death_signal(Some(Signal::KILL)) {
        return (
            71,
            format!("cannot set the worker's parent-death signal: {error}"),
        );
    }
    // The parent may have died before the call above.
    let present = rustix::process::getppid().map(Pid::as_raw_nonzero);
    if present.and_then(|pid| u32::try_from(pid.get()).ok()) != Some(parent) {
        return (71, "the sidecar has exited".to_owned());
    }
    let error = std::process::Command::new(program).args(arguments).exec();
    let code = match error.kind() {
        io::ErrorKind::NotFound => 127,
        _ => 126,
    };
    (code, format!("cannot run {program:?}: {error}"))
}
