//! The worker as a child process: `pontoon sidecar ... -- COMMAND`.
//!
//! The exit of the child is noticed immediately, and the next child counts as another worker. It runs below a [`supervisor`],
//! which exits only after all of the worker's descendants.

use super::first_start::{FirstStart, SERVICE_VARIABLE};
use super::run_directory::RunDirectory;
use super::{port, supervisor};
use crate::Stop;
use crate::credentials::SECRET_VARIABLES;
use crate::options::Settings;
use futures::future::OptionFuture;
use parking_lot::Mutex;
use pontoon_net::{clock, platform};
use pontoon_proto::backoff::Backoff;
use std::ffi::OsString;
use std::io;
use std::process::ExitStatus;
use std::sync::Arc;
use std::time::Duration;
use tokio::process::{Child as Process, Command};
use tokio::time::{Instant, sleep};

/// The delays before a child that has exited by itself is restarted.
const RESTART: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// A child that has run for this time did not fail at its start: the next delay is the shortest again.
const STABLE_AFTER: Duration = Duration::from_secs(10);

/// A shell's exit codes for a command that can't be run, and for one that does not exist.
const NO_COMMAND: [i32; 2] = [126, 127];

/// The worker's process, if the sidecar runs it.
pub(crate) struct Child {
    command: Vec<OsString>,
    /// The supervisor.
    running: Option<Process>,
    /// Children that the sidecar already had, as after `server & exec pontoon sidecar`.
    unrelated: Vec<u32>,
    /// A supervisor was killed, so this process has inherited the worker's descendants.
    has_orphans: bool,
    started: Instant,
    /// Whether the last child exited by itself.
    failed: bool,
    backoff: Backoff,
    first_start: Option<FirstStart>,
    directory: CurrentDirectory,
}

/// The directory of the current run, with `--recycle`. A session that is restored into it takes it, and deletes it after its save.
pub(crate) type CurrentDirectory = Arc<Mutex<Option<RunDirectory>>>;

fn is_unwritable(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::ReadOnlyFilesystem | io::ErrorKind::PermissionDenied
    )
}

impl Child {
    /// A child that does not run yet. With an empty command it never will.
    pub(crate) fn new(command: &[OsString], directory: CurrentDirectory) -> Self {
        Self {
            command: command.to_vec(),
            running: None,
            unrelated: Vec::new(),
            has_orphans: false,
            started: clock::now(),
            failed: false,
            backoff: RESTART,
            first_start: None,
            directory,
        }
    }

    /// Starts the worker, unless it runs or there is no command; after a delay if the last one exited by itself.
    ///
    /// # Errors
    ///
    /// If no process can be started, or its port stays taken.
    pub(crate) async fn start(&mut self, settings: &Settings) -> Result<(), Stop> {
        if self.command.is_empty() || self.running.is_some() {
            return Ok(());
        }
        if self.failed {
            self.delay_restart().await;
        }
        self.clean_up().await;
        port::wait_until_free(settings).await?;
        self.unrelated = platform::children(std::process::id());
        let failed = |error| Stop {
            code: 71,
            text: format!("cannot start the worker: {error}"),
        };
        let mut command = Command::from(supervisor::command(&self.command).map_err(failed)?);
        // The worker must not have the key, with which it could attach others.
        for name in SECRET_VARIABLES {
            command.env_remove(name);
        }
        command.env_remove(SERVICE_VARIABLE);
        match settings.recycle.then(|| RunDirectory::create(settings)) {
            Some(Ok(directory)) => {
                command
                    .env("TMPDIR", directory.temporary())
                    .envs([directory.lock_variable()]);
                *self.directory.lock() = Some(directory);
            }
            // As in a read-only container, where the worker can't leave files there either.
            Some(Err(error)) if settings.saves.is_none() && is_unwritable(&error) => {}
            Some(Err(error)) => {
                let text = format!(
                    "cannot create the worker's TMPDIR: {error}; set TMPDIR, or STATE_DIRECTORY with --save, to a writable directory"
                );
                return Err(Stop { code: 71, text });
            }
            None => {}
        }
        self.first_start = None;
        if !self.failed
            && let Some((watch, output)) = FirstStart::watch()
            && let Ok(errors) = output.try_clone()
        {
            command.stdout(output).stderr(errors);
            self.first_start = Some(watch);
        }
        let started = platform::adopt_orphans().and_then(|()| command.spawn());
        self.running = Some(started.map_err(failed)?);
        self.failed = false;
        self.started = clock::now();
        Ok(())
    }

    /// Waits until the worker exits by itself; returns how. Never returns while none runs.
    ///
    /// # Errors
    ///
    /// If its command can't be run, so that a restart would be pointless.
    pub(crate) async fn exited(&mut self) -> Result<String, Stop> {
        let Some(child) = &mut self.running else {
            return std::future::pending().await;
        };
        let status = child.wait().await;
        self.running = None;
        self.has_orphans = was_killed(&status);
        self.failed = true;
        if let Some((watch, status)) = self.first_start.take().zip(status.as_ref().ok()) {
            watch.report_exit(&describe(*status));
        }
        match status {
            Ok(status) if status.code().is_some_and(|code| NO_COMMAND.contains(&code)) => {
                let name = self.command.first().cloned().unwrap_or_default();
                // A service is restarted after 69, because its program may be on a disk that is mounted late.
                let is_service = std::env::var_os(SERVICE_VARIABLE).is_some();
                Err(Stop {
                    code: if is_service { 69 } else { 64 },
                    text: format!("cannot run the worker's command {name:?}; see the error above"),
                })
            }
            Ok(status) => Ok(describe(status)),
            Err(error) => Ok(format!("cannot wait for the worker: {error}")),
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.running.is_some()
    }

    async fn delay_restart(&mut self) {
        if self.started.elapsed() >= STABLE_AFTER {
            self.backoff.reset();
        }
        sleep(self.backoff.next_delay()).await;
    }

    /// Stops the worker with SIGTERM, and kills its descendants.
    pub(crate) async fn stop(&mut self) {
        if let Some(mut child) = self.running.take() {
            supervisor::stop(&mut child).await;
            self.has_orphans = was_killed(&child.wait().await);
        }
        self.clean_up().await;
    }

    /// Kills the descendants of a supervisor that was killed, and deletes the last run's files. A worker can kill its supervisor,
    /// because it runs as the same user.
    async fn clean_up(&mut self) {
        if self.has_orphans {
            supervisor::kill_descendants(&self.unrelated).await;
            self.has_orphans = false;
        }
        let directory = self.directory.lock().take();
        OptionFuture::from(directory.map(RunDirectory::delete)).await;
    }
}

fn was_killed(status: &io::Result<ExitStatus>) -> bool {
    !status.as_ref().is_ok_and(|status| status.code().is_some())
}

fn describe(status: ExitStatus) -> String {
    format!("the worker has exited: {status}")
}
