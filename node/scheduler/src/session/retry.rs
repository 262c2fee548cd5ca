//! Retries proposals and reads while a Raft group (the catalog or a directory) does not respond, and decides when to stop.
//!
//! An election is over in a moment, so it should not fail a call; a partitioned node should report that soon. Both look the same at
//! first, so the group's [`Quorum`] decides.

use super::Sessions;
use crate::admission::CallRequest;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RegionId, RequestId};
use pontoon_raft::directory::Directory;
use pontoon_raft::group::{Group, Quorum};
use pontoon_raft::machine::Machine;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum timeout of an attempt, even during an outage: the group may just have recovered.
const LAST_TRY: Duration = Duration::from_secs(1);

/// The pause between two attempts.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// The timeout of the next attempt.
fn attempt_timeout(silence: Duration, left: Duration) -> Duration {
    Quorum::DOWN_AFTER
        .saturating_sub(silence)
        .min(left)
        .max(LAST_TRY)
}

/// Whether a request without a response is worth retrying before this deadline.
fn may_retry<M: Machine>(group: &Group<M>, deadline: Instant) -> bool {
    group.quorum() < Quorum::Down && clock::now() < deadline
}

impl Sessions {
    /// Whether a directory may become available soon. A node that has just started has no replica running yet.
    pub(super) fn may_recover(&self, request: &CallRequest) -> bool {
        let regions = self.0.cluster.regions();
        let soon = |(_, group): &(_, Group<_>)| may_retry(group, request.deadline);
        self.0.started.elapsed() < Quorum::DOWN_AFTER || regions.iter().any(soon)
    }

    /// Waits until the local replica of a region's group has started. A starting node accepts calls before it has read all its
    /// logs.
    ///
    /// # Errors
    ///
    /// `DirectoryUnavailable` if it doesn't start within the outage timeout or by the deadline.
    pub(super) async fn wait_for_group(
        &self,
        region: RegionId,
        deadline: Instant,
    ) -> Result<Group<Directory>, Fault> {
        let until = deadline.min(clock::now() + Quorum::DOWN_AFTER);
        loop {
            if let Some(group) = self.0.cluster.region(region) {
                return Ok(group);
            }
            if clock::now() >= until {
                return Err(Fault::DirectoryUnavailable);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// A linearizable read of a group's state.
    ///
    /// # Errors
    ///
    /// `DirectoryUnavailable` if the group has been unreachable for longer than an election takes, or at the deadline.
    pub(super) async fn read_latest<M: Machine>(
        &self,
        group: &Group<M>,
        deadline: Instant,
    ) -> Result<Arc<M>, Fault> {
        self.retry(group, deadline, |within| async move {
            group.read(within).await.ok()
        })
        .await
    }

    /// The latest state of a session's directory, which may deny that the session exists. Fails like [`Self::read_latest`].
    ///
    /// After `region recover`, the previous generation can still have a quorum, and knows none of the new sessions (H-23). So
    /// the catalog must confirm the generation, unless it is out of reach: a region works without it.
    pub(super) async fn read_for(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        deadline: Instant,
    ) -> Result<Arc<Directory>, Fault> {
        let generation = group.generation();
        let state = self.read_latest(group, deadline).await?;
        if state.session(id).is_some() || state.ended(id).is_some() {
            return Ok(state);
        }
        let catalog = self.0.cluster.catalog();
        let known = match self.read_latest(catalog, deadline).await {
            Ok(latest) => latest,
            Err(fault) if catalog.connected() => return Err(fault),
            Err(_) => catalog.state(),
        };
        let region = id.region().and_then(|region| known.region(region));
        if region.is_some_and(|region| region.generation > generation) {
            Err(Fault::DirectoryUnavailable)
        } else {
            Ok(state)
        }
    }

    /// Repeats a request until the group responds, for as long as it may just be electing a leader. `request` gets the timeout of
    /// one attempt. Fails like [`Self::read_latest`].
    pub(super) async fn retry<M: Machine, T, F: Future<Output = Option<T>>>(
        &self,
        group: &Group<M>,
        deadline: Instant,
        mut request: impl FnMut(Duration) -> F,
    ) -> Result<T, Fault> {
        loop {
            let left = deadline.saturating_duration_since(clock::now());
            if let Some(response) = request(attempt_timeout(group.silence(), left)).await {
                return Ok(response);
            }
            if !may_retry(group, deadline) {
                return Err(Fault::DirectoryUnavailable);
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_err_11_timeout_outlasts_an_election_and_is_short_in_a_partition() {
        let seconds = Duration::from_secs;
        let minute = seconds(60);
        // A quorum responded recently, but the leader may have died since.
        assert!(attempt_timeout(seconds(1), minute) >= seconds(6));
        // The rest of the outage timeout, limited by the call's deadline.
        assert_eq!(attempt_timeout(seconds(4), minute), seconds(3));
        assert_eq!(attempt_timeout(seconds(1), seconds(2)), seconds(2));
        // After a long partition, or at the call's deadline, one short attempt remains.
        assert_eq!(attempt_timeout(minute, minute), LAST_TRY);
        assert_eq!(attempt_timeout(seconds(1), Duration::ZERO), LAST_TRY);
    }
}
