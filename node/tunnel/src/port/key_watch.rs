//! Drains workers whose key is revoked or expired, and makes their sidecars present their current key (K-ATT-4).
//!
//! The directory records each worker's key, so every node can start the drain ([`sweep`]), including nodes that the sidecar
//! avoids. A sidecar reads its key file only when it connects, so nodes close its control streams one at a time ([`KeyWatch`]).

use super::directories::Directories;
use super::hello::AcceptedHello;
use super::propose;
use pontoon_net::clock;
use pontoon_proto::id::{KeyId, NodeId, RegionId};
use pontoon_raft::directory::command::{Command, DrainReason};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The time between the closing of two control streams of one sidecar. A reconnect takes less than a second.
const STAGGER: Duration = Duration::from_secs(2);

/// How long a stream that was opened with an invalid key stays open, until the sidecar is made to read its key again.
const RETRY_AFTER: Duration = Duration::from_secs(4);

/// How long the other nodes leave it to the first one to make the sidecar read its key again.
const FALLBACK_AFTER: Duration = Duration::from_secs(9);

/// Proposes the drain of each worker of a region whose key is no longer valid.
pub(super) fn sweep(directories: &Arc<dyn Directories>, region: RegionId) {
    let Some(replica) = directories
        .replica(region)
        .filter(|_| directories.has_quorum(region))
    else {
        return;
    };
    let serving = replica
        .workers()
        .filter(|worker| !worker.draining.contains(&DrainReason::Key));
    for worker in serving.map(|worker| worker.id) {
        if let Some(key) = replica.worker_key(worker)
            && directories.is_key_valid(key) == Some(false)
        {
            tracing::warn!(%worker, %key, "the worker's key is revoked or expired: it drains until its sidecar has a valid key");
            propose::once(
                directories,
                region,
                Command::SetWorkerKey {
                    worker,
                    key,
                    valid: false,
                },
            );
        }
    }
}

/// The key of a control stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StreamKey {
    Valid,
    /// It was valid when the stream was opened.
    Lapsed,
    /// The stream was opened with it although it was invalid.
    Invalid,
}

/// The worker's key in the directory, compared with that of a control stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Recorded {
    Nothing,
    Same,
    OtherValid,
    OtherInvalid,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Keep,
    /// Make the stream's key the worker's key.
    Record,
    /// Close the stream if the step is still the same after this delay.
    Close(Duration),
}

/// `rank` is this node's position among those that the sidecar is attached to.
fn plan(own: StreamKey, recorded: Recorded, rank: u32) -> Step {
    match (own, recorded) {
        (_, Recorded::Nothing) | (StreamKey::Valid, Recorded::OtherInvalid) => Step::Record,
        (StreamKey::Valid, _) => Step::Keep,
        // One stream is enough to find a new key, unless the first node is stuck and has missed the revocation.
        (StreamKey::Lapsed, Recorded::Same) if rank > 0 => {
            Step::Close(FALLBACK_AFTER + STAGGER * rank)
        }
        (StreamKey::Invalid, Recorded::Same) if rank > 0 => Step::Keep,
        (StreamKey::Lapsed, Recorded::Same) => Step::Close(Duration::ZERO),
        (StreamKey::Invalid, Recorded::Same) => Step::Close(RETRY_AFTER),
        (_, Recorded::OtherValid | Recorded::OtherInvalid) => Step::Close(STAGGER * rank),
    }
}

/// Watches the key of one control stream.
pub(super) struct KeyWatch {
    key: KeyId,
    opened_valid: bool,
    /// The last step, and since when it applies.
    step: (Step, Instant),
}

impl KeyWatch {
    pub(super) fn new(key: KeyId, opened_valid: bool) -> Self {
        Self {
            key,
            opened_valid,
            step: (Step::Keep, clock::now()),
        }
    }

    /// Compares the key with the catalog and the directory. Returns true if the stream must close now.
    pub(super) fn check(
        &mut self,
        directories: &Arc<dyn Directories>,
        here: NodeId,
        hello: &AcceptedHello,
    ) -> bool {
        let worker = hello.worker;
        let region = hello.region;
        if directories.is_cut_off(self.key) {
            return true;
        }
        let Some((own, recorded, rank)) = self.facts(&**directories, here, hello) else {
            return false;
        };
        let step = plan(own, recorded, rank);
        if step != self.step.0 {
            self.step = (step, clock::now());
        }
        match step {
            Step::Keep => false,
            Step::Record => {
                let key = self.key;
                let valid = own == StreamKey::Valid;
                propose::once(
                    directories,
                    region,
                    Command::SetWorkerKey { worker, key, valid },
                );
                false
            }
            Step::Close(after) => self.step.1.elapsed() >= after,
        }
    }

    /// `None` if nothing can be decided, or if the sidecar could not attach again.
    fn facts(
        &self,
        directories: &dyn Directories,
        here: NodeId,
        hello: &AcceptedHello,
    ) -> Option<(StreamKey, Recorded, u32)> {
        let worker = hello.worker;
        let region = hello.region;
        let replica = directories
            .replica(region)
            .filter(|_| directories.has_quorum(region))?;
        let own = match (directories.is_key_valid(self.key)?, self.opened_valid) {
            (true, _) => StreamKey::Valid,
            (false, true) => StreamKey::Lapsed,
            (false, false) => StreamKey::Invalid,
        };
        let recorded = match replica.worker_key(worker) {
            None => Recorded::Nothing,
            Some(key) if key == self.key => Recorded::Same,
            Some(key) if directories.is_key_valid(key)? => Recorded::OtherValid,
            Some(_) => Recorded::OtherInvalid,
        };

        let rank = replica
            .attached(replica.worker(worker)?)
            .position(|at| at.node == here)?;
        Some((own, recorded, rank as u32))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_att_4_streams_with_an_invalid_key_close_one_at_a_time() {
        let steps = |own, recorded| [0, 1, 2].map(|rank| plan(own, recorded, rank));
        let keep = Step::Keep;
        let close = Step::Close;
        assert_eq!(
            steps(StreamKey::Lapsed, Recorded::Same),
            [0, 11, 13].map(|seconds| close(Duration::from_secs(seconds)))
        );
        assert_eq!(
            steps(StreamKey::Invalid, Recorded::Same),
            [close(RETRY_AFTER), keep, keep]
        );
        assert_eq!(
            steps(StreamKey::Lapsed, Recorded::OtherValid),
            [close(Duration::ZERO), close(STAGGER), close(2 * STAGGER)]
        );
    }

    #[test]
    fn k_att_4_a_valid_key_replaces_only_a_missing_or_invalid_one() {
        assert_eq!(plan(StreamKey::Valid, Recorded::Nothing, 1), Step::Record);
        assert_eq!(
            plan(StreamKey::Valid, Recorded::OtherInvalid, 1),
            Step::Record
        );
        assert_eq!(plan(StreamKey::Valid, Recorded::OtherValid, 0), Step::Keep);
        assert_eq!(plan(StreamKey::Valid, Recorded::Same, 0), Step::Keep);
    }
}
