//! Runs the operator's shell commands: `--canary`, `--restore` and `--save`. Each has a [`supervisor`], so it leaves no process behind.

use super::{COMMAND_VARIABLE, supervisor};
use crate::credentials::SECRET_VARIABLES;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use pontoon_proto::connect::TEXT_MAX;
use std::ffi::OsString;
use std::process::Stdio;
use tokio::io::AsyncReadExt as _;
use tokio::process::{Child, Command};
use tokio_util::sync::CancellationToken;

/// One run of a command.
pub struct Job<'a> {
    /// The operator's text.
    pub command: &'a str,
    /// Its additional environment.
    pub variables: Vec<(&'static str, OsString)>,
    /// Receives what it prints. Without it, its errors go to the sidecar's log.
    pub output: Option<&'a Output>,
    /// Kills it. Unlike dropping its future, that waits until its processes have exited.
    pub cancel: &'a CancellationToken,
}

/// Runs commands. A simulated host has no processes, so it has another implementation than [`Shell`].
pub trait Runner: std::fmt::Debug + Send + Sync {
    /// Runs a command. The error says how it has failed.
    fn run<'a>(&'a self, job: Job<'a>) -> BoxFuture<'a, Result<(), String>>;
}

/// The end of a command's output.
#[derive(Debug, Default)]
pub struct Output(Mutex<Vec<u8>>);

impl Output {
    /// Appends to it.
    pub fn push(&self, data: &[u8]) {
        let mut kept = self.0.lock();
        kept.extend_from_slice(data);
        let excess = kept.len().saturating_sub(TEXT_MAX);
        kept.drain(..excess);
    }

    /// Its text, as one line.
    pub(crate) fn line(&self) -> String {
        let text = String::from_utf8_lossy(&self.0.lock()).into_owned();
        // A word may have lost its start.
        let is_cut = text.len() >= TEXT_MAX && text.trim().contains(' ');
        Vec::from_iter(text.split_whitespace().skip(is_cut.into())).join(" ")
    }
}

/// Runs commands with `/bin/sh`, without the sidecar's secrets.
#[derive(Debug)]
pub(crate) struct Shell;

/// The supervisor of a command. Dropping it kills the command's processes.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        supervisor::abort(&self.0);
    }
}

impl Runner for Shell {
    fn run<'a>(&'a self, job: Job<'a>) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            // The supervisor's own standard error is the log.
            let script = format!(
                "exec {}; {}",
                job.output.map_or(">/dev/null", |_| "2>&1"),
                job.command
            );
            let words = ["/bin/sh", "-c", &script].map(Into::into);
            let failed = |error| format!("cannot start it: {error}");
            let mut process = Command::from(supervisor::command(&words).map_err(failed)?);
            for name in SECRET_VARIABLES {
                process.env_remove(name);
            }
            process.env(COMMAND_VARIABLE, "1").envs(job.variables);
            let child = process.stdin(Stdio::null()).stdout(Stdio::piped()).spawn();
            let mut running = Running(child.map_err(failed)?);
            let mut pipe = running.0.stdout.take().ok_or("it has no output")?;
            let read = async {
                let mut buffer = vec![0; 4096];
                while let Ok(length @ 1..) = pipe.read(&mut buffer).await {
                    job.output.inspect(|output| output.push(&buffer[..length]));
                }
            };
            if job.cancel.run_until_cancelled(read).await.is_none() {
                supervisor::abort(&running.0);
            }
            let status = running.0.wait().await.map_err(|error| error.to_string())?;
            status
                .success()
                .then_some(())
                .ok_or_else(|| status.to_string())
        })
    }
}
