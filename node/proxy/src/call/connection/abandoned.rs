//! Counts the calls that a client has abandoned. Opening and resetting a stream is almost free for a client, but costs the node a
//! whole call (CVE-2023-44487).

use crate::call::limits::Limits;
use tokio::time::Instant;

/// The abandoned calls, minus the completed ones, in the current period of [`Limits::RESETS_WITHIN`].
pub(super) struct AbandonedCalls {
    count: u32,
    since: Instant,
}

impl AbandonedCalls {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            count: 0,
            since: now,
        }
    }

    pub(super) fn count(&self) -> u32 {
        self.count
    }

    /// Records the end of a call.
    pub(super) fn record(&mut self, is_abandoned: bool, now: Instant) {
        if now >= self.since + Limits::RESETS_WITHIN {
            *self = Self::new(now);
        }
        self.count = if is_abandoned {
            self.count + 1
        } else {
            self.count.saturating_sub(1)
        };
    }
}
