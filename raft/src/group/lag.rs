//! Detects a replica that stays behind a leader which it can reach, for example because the leader can't dial it.
//!
//! The logic is pure. Its input is the leader's applied index, which comes with each confirmed heartbeat.

use std::time::Duration;

/// A replica is stuck if it still lacks an entry that its leader had applied this long ago. Replication normally takes a round
/// trip, and a failover 2 s.
const STUCK_AFTER: Duration = Duration::from_secs(10);

/// The progress of one replica relative to its leader.
#[derive(Debug, Default)]
pub(super) struct Lag {
    /// An index that the leader had applied and this replica had not, and for how long that has been known.
    missing: Option<(u64, Duration)>,
}

impl Lag {
    /// Records a confirmed heartbeat. `elapsed` is the time since the previous one, or zero if the connection was lost in
    /// between.
    pub(super) fn observe(&mut self, leader_applied: u64, applied: u64, elapsed: Duration) {
        self.missing = match self.missing {
            Some((index, since)) if applied < index => Some((index, since + elapsed)),
            _ => (applied < leader_applied).then_some((leader_applied, Duration::ZERO)),
        };
    }

    pub(super) fn is_stuck(&self) -> bool {
        self.missing.is_some_and(|(_, since)| since >= STUCK_AFTER)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// The first second at which a replica counts as stuck, given the leader's and its own index at each second.
    fn stuck_at(indexes: impl Fn(u64) -> (u64, u64)) -> Option<u64> {
        let mut lag = Lag::default();
        (0..60).find(|second| {
            let (leader, own) = indexes(*second);
            lag.observe(leader, own, SECOND);
            lag.is_stuck()
        })
    }

    #[test]
    fn a_replica_is_stuck_10_s_after_the_first_entry_that_it_misses() {
        assert_eq!(stuck_at(|second| (7 + u64::from(second >= 5), 7)), Some(15));
        assert_eq!(stuck_at(|second| (1_000, second)), Some(10));
    }

    #[test]
    fn a_replica_that_trails_a_busy_leader_or_has_an_older_leader_is_not_stuck() {
        assert_eq!(stuck_at(|second| (100 * (second + 3), 100 * second)), None);
        assert_eq!(stuck_at(|_| (0, 7)), None);
    }

    #[test]
    fn a_replica_that_catches_up_is_no_longer_stuck() {
        let mut lag = Lag::default();
        lag.observe(8, 7, SECOND);
        lag.observe(8, 7, STUCK_AFTER);
        assert!(lag.is_stuck());
        lag.observe(9, 8, SECOND);
        assert!(!lag.is_stuck());
    }
}
