//! Tells a slow disk from one that hangs, for the responses to heartbeats.

use super::peer::STALLED;
use super::types::{LogId, Vote};
use parking_lot::Mutex;
use pontoon_host::clock::Instant;

/// The last durable write: the leader that sent it, and the last entry that is known to match that leader's log.
pub(super) type Flushed = (Vote, Option<LogId>);

/// The progress of the log while heartbeats wait. A follower whose disk hangs must not count for a quorum.
#[derive(Debug, Default)]
pub(crate) struct SlowSync(Mutex<Option<(Flushed, Instant)>>);

impl SlowSync {
    /// Records that a heartbeat waits for a sync. Returns whether the log has been at `flushed` for [`STALLED`].
    pub(super) fn is_stalled(&self, flushed: Flushed, now: Instant) -> bool {
        let mut waiting = self.0.lock();
        waiting.take_if(|(before, _)| *before != flushed);
        let (_, since) = waiting.get_or_insert((flushed, now));
        now.saturating_duration_since(*since) >= STALLED
    }

    pub(super) fn clear(&self) {
        *self.0.lock() = None;
    }
}

#[cfg(test)]
mod tests {
    use super::super::types::{LeaderId, log_id};
    use super::*;
    use openraft::vote::RaftLeaderId as _;
    use pontoon_host::clock;

    #[test]
    fn sync_is_stalled_only_without_progress() {
        let (sync, start) = (SlowSync::default(), clock::now());
        let vote = Vote {
            leader_id: LeaderId::new(2, 1),
            committed: true,
        };
        let at = |index| (vote, Some(log_id(2, 1, index)));
        assert!(!sync.is_stalled(at(1), start));
        assert!(sync.is_stalled(at(1), start + STALLED));
        assert!(!sync.is_stalled(at(2), start + STALLED));
        sync.clear();
        assert!(!sync.is_stalled(at(2), start + 2 * STALLED));
    }
}
