//! The sort key that decides which session without a client is preempted first when a new session needs its slot.

use crate::machine::Clock;
use std::time::Duration;

/// How long a slot is protected after a clean close, in entries before `LEFT_FORMAT`. A client that intends to continue has
/// reconnected by then.
pub(super) const PREEMPT_AFTER: Duration = Duration::from_secs(5);

/// The sort key of a preemptible session: the lowest is preempted first.
///
/// Sessions that were never resumed come first, then resumed ones, then those that were held before `LEFT_FORMAT`. Within each
/// class, the one that was left longest ago comes first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Precedence(pub(super) u64);

impl Precedence {
    const RETURNED: u64 = 1 << 62;
    const HELD: u64 = 1 << 63;
    const CLASS: u64 = Self::RETURNED | Self::HELD;

    /// The key of a session whose slot may be taken now.
    pub(super) fn takeable(returned: bool, since: Clock) -> Self {
        let class = if returned { Self::RETURNED } else { 0 };
        Self(since.0 & !Self::CLASS | class)
    }

    /// The key of a session that has been held since a clean close at `since`.
    pub(super) fn held(since: Clock) -> Self {
        Self(since.0 & !Self::CLASS | Self::HELD)
    }

    pub(super) fn is_takeable(self) -> bool {
        self.0 & Self::HELD == 0
    }

    /// The key's class, without its time.
    pub(super) fn class(self) -> u64 {
        self.0 & Self::CLASS
    }

    /// The first instant at which its slot may be taken.
    pub(super) fn free_from(self) -> Clock {
        if self.is_takeable() {
            return Clock(0);
        }
        // Strictly after `PREEMPT_AFTER`.
        Clock(self.0 & !Self::CLASS).after(PREEMPT_AFTER + Duration::from_millis(1))
    }
}
