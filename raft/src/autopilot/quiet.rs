//! Hysteresis for a group's Raft timeouts: delays its return to `lan` timing after it had to switch to `wan`.
//!
//! Each switch restarts every member of the group. On a busy machine, round trips jump above the limit and back within seconds.

use crate::member::Pace;
use pontoon_host::clock::Instant;
use std::time::Duration;

/// How long the round trips must fit `lan` before the group returns to it.
const QUIET_FOR: Duration = Duration::from_secs(600);

/// Tracks one group's timing on one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct LanHysteresis {
    pace: Option<Pace>,
    /// The start of the quiet period. `None` unless this process has seen the switch to `wan`: a new group needs no wait.
    since: Option<Instant>,
}

impl LanHysteresis {
    /// Records the group's timing, and whether this node leads it and has measured round trips that fit `lan`. Returns whether the
    /// group may use `lan`.
    pub(super) fn observe(&mut self, now: Instant, pace: Pace, fits_lan: bool) -> bool {
        let has_switched = self.pace.replace(pace) == Some(Pace::Lan);
        self.since = match (pace, self.since) {
            (Pace::Lan, _) => None,
            (Pace::Wan, Some(since)) if fits_lan => Some(since),
            (Pace::Wan, since) => (has_switched || since.is_some()).then_some(now),
        };
        self.since.is_none_or(|since| now - since >= QUIET_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_host::clock;

    #[test]
    fn lan_returns_after_ten_quiet_minutes() {
        let mut quiet = LanHysteresis::default();
        let start = clock::now();
        for (second, pace, fits_lan, is_allowed) in [
            (0, Pace::Wan, true, true),
            (10, Pace::Lan, false, true),
            (20, Pace::Wan, true, false),
            (500, Pace::Wan, false, false),
            (1_099, Pace::Wan, true, false),
            (1_100, Pace::Wan, true, true),
        ] {
            let now = start + Duration::from_secs(second);
            assert_eq!(quiet.observe(now, pace, fits_lan), is_allowed, "{second}");
        }
    }
}
