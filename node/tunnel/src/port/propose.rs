//! Proposes commands to a region's directory in the background, once or with retries.

use super::directories::Directories;
use crate::timeouts;
use pontoon_net::{clock, random, tasks};
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::RegionId;
use pontoon_raft::directory::command::Command;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

/// How long an important proposal is retried. After that, reconciliation or the loss of the worker or node has the same effect.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// Proposes once: the caller checks again later.
pub(super) fn once(directories: &Arc<dyn Directories>, region: RegionId, command: Command) {
    let directories = Arc::clone(directories);
    tasks::spawn(tasks::Kind::Worker, "suggest", async move {
        let proposed = directories.propose(region, command, timeouts::SIDECAR_GROUP);
        let _checked_later = proposed.await;
    });
}

/// Proposes until there is a response, however long that takes.
pub(super) fn until_applied(
    directories: &Arc<dyn Directories>,
    region: RegionId,
    command: Command,
) {
    let directories = Arc::clone(directories);
    tasks::spawn(tasks::Kind::Worker, "insist", async move {
        let mut backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(1));
        let propose = || directories.propose(region, command.clone(), timeouts::SIDECAR_GROUP);
        while propose().await.is_err() && !directories.is_removed(region) {
            sleep(backoff.next_delay()).await;
        }
    });
}

/// Proposes after `delay` until there is a response, within [`RETRY_FOR`].
pub(super) fn with_retries(
    directories: &Arc<dyn Directories>,
    region: RegionId,
    command: Command,
    delay: Duration,
) {
    let directories = Arc::clone(directories);
    tasks::spawn(tasks::Kind::Worker, "insist", async move {
        if !delay.is_zero() {
            sleep(delay).await;
        }
        let deadline = clock::now() + RETRY_FOR;
        let propose = || directories.propose(region, command.clone(), timeouts::SIDECAR_GROUP);
        while propose().await.is_err() {
            if clock::now() >= deadline {
                tracing::warn!("a proposal to a worker's home group got no response");
                tracing::debug!(?command, "dropped a proposal");
                return;
            }
            sleep(Duration::from_millis(100).mul_f64(1.0 + random::fraction())).await;
        }
    });
}
