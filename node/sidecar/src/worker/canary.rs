//! Decides about a worker that is in doubt (K-HLT-4). `--canary` is a command that makes one small inference, to tell a broken worker
//! from a slow one, or from one that gets bad requests.
//!
//! It runs only during a doubt, so an idle model is never woken. A pass is reported with the next pongs, and ends the doubt at all
//! nodes.

use super::shell::{Job, Runner as _, Shell};
use crate::control::doubts::Cause;
use crate::incarnation::WorkerIncarnation;
use futures::future::OptionFuture;
use pontoon_net::clock;
use std::time::Duration;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

/// The pause after a canary that has failed.
const REPEAT_AFTER: Duration = Duration::from_secs(5);

/// How often the reports of the nodes are checked. They arrive once a second.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the cause once the worker is dead; never if the sidecar has neither a canary nor a command.
pub(crate) async fn run(incarnation: &WorkerIncarnation) -> String {
    let settings = &incarnation.settings;
    let causes: &[Cause] = match &settings.canary {
        Some(_) => &[Cause::Stall, Cause::Failures, Cause::HealthCheck],
        // Clients can cause stalls and failures, so only a canary can confirm those.
        None if !settings.command.is_empty() => &[Cause::HealthCheck],
        None => return std::future::pending().await,
    };
    let current_cause = || {
        let doubts = incarnation.doubts();
        let mut causes = causes.iter().copied();
        causes.find(|cause| doubts.has(*cause, incarnation.age()))
    };
    loop {
        let Some(cause) = current_cause() else {
            sleep(CHECK_INTERVAL).await;
            continue;
        };
        let began = incarnation.age();
        let is_dead = async {
            let mut counted = Duration::ZERO;
            while current_cause().is_some() && !incarnation.doubts().has_output_since(began) {
                if counted >= settings.dead_after {
                    return true;
                }
                sleep(CHECK_INTERVAL).await;
                if !is_protected(incarnation, cause) {
                    counted += CHECK_INTERVAL;
                }
            }
            false
        };
        let cause = cause.text();
        let canary = settings.canary.as_deref().map(|command| {
            tracing::warn!("{cause}: running the canary");
            repeat(command, Duration::MAX)
        });
        tokio::select! {
            biased;
            Some(()) = OptionFuture::from(canary) => {
                tracing::info!("the canary has passed");
                incarnation.doubts().pass(incarnation.age());
            }
            is_dead = is_dead => if is_dead {
                return format!("{cause}, and the worker has not recovered within {:?}", settings.dead_after);
            },
        }
    }
}

/// Whether a restart could destroy work that the doubt does not concern, so that this time doesn't count.
fn is_protected(incarnation: &WorkerIncarnation, began_with: Cause) -> bool {
    match (&incarnation.settings.canary, began_with) {
        (None, _) => incarnation.has_work(),
        (Some(_), Cause::Stall) => false,
        (Some(_), Cause::Failures | Cause::HealthCheck) => incarnation.websockets.carry_data(),
    }
}

/// Runs one canary after the other until one passes. Each is killed after `within`.
pub(crate) async fn repeat(command: &str, within: Duration) {
    loop {
        let began = clock::now();
        let job = Job {
            command,
            variables: Vec::new(),
            output: None,
            cancel: &CancellationToken::new(),
        };
        let cause = match timeout(within, Shell.run(job)).await {
            Ok(Ok(())) => return,
            Ok(Err(cause)) => cause,
            Err(_) => "timed out".to_owned(),
        };
        tracing::warn!(cause, took = ?began.elapsed(), "the canary has failed");
        sleep(REPEAT_AFTER).await;
    }
}
