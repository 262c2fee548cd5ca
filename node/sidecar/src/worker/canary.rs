//! `--canary`: a command that makes one small inference, to tell a hung worker from a slow one (K-HLT-4).
//!
//! It runs only while nodes report a stall, so an idle model is never woken. A pass is reported with the next pongs, and clears the
//! stall at all nodes.

use super::{CANARY_VARIABLE, supervisor};
use crate::credentials::SECRET_VARIABLES;
use crate::incarnation::WorkerIncarnation;
use pontoon_net::clock;
use std::process::Stdio;
use std::time::Duration;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

/// The pause after a canary that has failed.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

/// How often the reports of the nodes are checked. They arrive once a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Runs canaries during stalls. Returns the cause once the worker is dead; never without `--canary`.
pub(crate) async fn run(incarnation: &WorkerIncarnation) -> String {
    let Some(command) = &incarnation.settings.canary else {
        return std::future::pending().await;
    };
    let dead_after = incarnation.settings.dead_after;
    loop {
        while !incarnation.stalls().is_stalled(incarnation.age()) {
            sleep(CHECK_INTERVAL).await;
        }
        tracing::warn!("calls have stalled: running the canary");
        let began = incarnation.age();
        let is_dead = async {
            while incarnation.stalls().is_stalled(incarnation.age()) {
                if incarnation.stalls().silence(began, incarnation.age()) >= dead_after {
                    return true;
                }
                sleep(CHECK_INTERVAL).await;
            }
            false
        };
        tokio::select! {
            biased;
            () = repeat(command, Duration::MAX) => {
                tracing::info!("the canary has passed");
                incarnation.stalls().pass(incarnation.age());
            }
            is_dead = is_dead => if is_dead {
                return format!("calls have stalled, and no canary has passed within {dead_after:?}");
            },
        }
    }
}

/// Runs one canary after the other until one passes. Each is killed after `within`.
pub(crate) async fn repeat(command: &str, within: Duration) {
    loop {
        let began = clock::now();
        let cause = match timeout(within, once(command)).await {
            Ok(Ok(())) => return,
            Ok(Err(cause)) => cause,
            Err(_) => "timed out".to_owned(),
        };
        tracing::warn!(cause, took = ?began.elapsed(), "the canary has failed");
        sleep(REPEAT_AFTER).await;
    }
}

/// The supervisor of a canary. Dropping it kills the canary's processes.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        supervisor::abort(&self.0);
    }
}

async fn once(command: &str) -> Result<(), String> {
    let words = ["/bin/sh", "-c", command].map(Into::into);
    let failed = |error| format!("cannot start it: {error}");
    let mut process = Command::from(supervisor::command(&words).map_err(failed)?);
    for name in SECRET_VARIABLES {
        process.env_remove(name);
    }
    process.env(CANARY_VARIABLE, "1");
    let child = process.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
    let mut running = Running(child.map_err(failed)?);
    let status = running.0.wait().await.map_err(|error| error.to_string())?;
    status
        .success()
        .then_some(())
        .ok_or_else(|| status.to_string())
}
