//! Counts the calls that were cancelled after a stall, and finds those that findings ignore (O-WRN-7).
//!
//! A long poll ends that way on a sound worker. So such a call is excused once its worker has produced output for its model.

use super::history::is_recent;
use crate::workers::Recovery;
use tokio::time::Instant;

/// The maximum number of groups. Further calls are not excused.
const GROUPS_MAX: usize = 256;

#[derive(Debug, Default)]
pub(super) struct CancelledStalls(Vec<Group>);

/// The calls of one minute and one worker, without output between them.
#[derive(Debug)]
struct Group {
    minute: u64,
    recovery: Recovery,
    calls: u64,
    last: Instant,
}

impl CancelledStalls {
    /// Returns whether there was room for the call.
    pub(super) fn record(&mut self, minute: u64, recovery: &Recovery, now: Instant) -> bool {
        self.0.retain(|group| is_recent(group.minute, minute));
        let is_same = |group: &&mut Group| group.minute == minute && group.recovery.is(recovery);
        if let Some(group) = self.0.iter_mut().find(is_same) {
            group.calls += 1;
            group.last = now;
        } else if self.0.len() < GROUPS_MAX {
            self.0.push(Group {
                minute,
                recovery: recovery.clone(),
                calls: 1,
                last: now,
            });
        } else {
            return false;
        }
        true
    }

    /// The number of recent calls whose worker has produced output since.
    pub(super) fn excused(&self, minute: u64) -> u64 {
        let recent = self.0.iter().filter(|one| is_recent(one.minute, minute));
        let excused = recent.filter(|group| group.recovery.has_happened());
        excused.map(|group| group.calls).sum()
    }

    /// The end of the latest call whose worker is still silent.
    pub(super) fn last_unexcused(&self) -> Option<Instant> {
        let unexcused = self.0.iter().filter(|one| !one.recovery.has_happened());
        unexcused.map(|group| group.last).max()
    }
}
