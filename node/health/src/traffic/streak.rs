//! `Streak` has the failures of a function or model since its last success (O-STA-1c). Pure: times are arguments.

use std::time::Duration;
use tokio::time::Instant;

/// How long a failure counts.
pub(super) const WINDOW: Duration = Duration::from_secs(300);

/// A streak is long once it has this many failures, which are spread over [`LONG_FROM`].
pub(super) const FAILURES_MIN: usize = 3;
const LONG_FROM: Duration = Duration::from_secs(60);

/// Three failures are kept for each such period, so about 45 in the window.
const THINNED_TO: Duration = Duration::from_secs(20);

/// The maximum number of failures that are read from another node.
pub(super) const KEPT_MAX: usize = 64;

#[derive(Clone, Debug, Default)]
pub(super) struct Streak {
    pub(super) succeeded: Option<Instant>,
    /// One node's are in order, and end with its latest.
    pub(super) failures: Vec<Instant>,
}

impl Streak {
    pub(super) fn succeed(&mut self, now: Instant) {
        self.succeeded = Some(now);
        self.failures.clear();
    }

    pub(super) fn fail(&mut self, now: Instant) {
        self.failures.retain(|at| now < *at + WINDOW);
        match &mut self.failures[..] {
            [.., third, _, last] if now < *third + THINNED_TO => *last = now,
            _ => self.failures.push(now),
        }
    }

    /// Adds the calls of another node. A success there ends the failures here too.
    pub(super) fn merge(&mut self, other: &Self) {
        self.succeeded = self.succeeded.max(other.succeeded);
        self.failures.extend(&other.failures);
        self.failures.retain(|at| Some(*at) >= self.succeeded);
    }

    pub(super) fn is_long(&self, now: Instant) -> bool {
        let recent = self.failures.iter().filter(|at| now < **at + WINDOW);
        let span = recent.clone().min().zip(recent.clone().max());
        recent.count() >= FAILURES_MIN
            && span.is_some_and(|(first, last)| *last - *first >= LONG_FROM)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::clock;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn o_sta_1_streak_is_three_failures_over_a_minute_without_a_success_at_any_node(
            calls in prop::collection::vec((1..50_u64, 0..2_usize, prop::bool::weighted(0.8)), 0..12),
        ) {
            let mut nodes = [Streak::default(), Streak::default()];
            let mut failed = Vec::new();
            let mut now = clock::now();
            for (pause, node, has_failed) in calls {
                now += THINNED_TO / 2 + Duration::from_secs(pause);
                if has_failed {
                    nodes[node].fail(now);
                    failed.push(now);
                } else {
                    nodes[node].succeed(now);
                    failed.clear();
                }
                failed.retain(|at| now - *at < WINDOW);
                let mut all = nodes[0].clone();
                all.merge(&nodes[1]);
                prop_assert_eq!(all.is_long(now), failed.len() >= 3 && now - failed[0] >= LONG_FROM);
            }
        }
    }

    #[test]
    fn frequent_failures_are_thinned_and_keep_their_span() {
        let mut streak = Streak::default();
        let start = clock::now();
        for tenths in 0..10_000 {
            let now = start + Duration::from_millis(100) * tenths;
            streak.fail(now);
            assert_eq!(streak.is_long(now), now - start >= LONG_FROM);
            assert!(streak.failures.len() <= KEPT_MAX);
        }
    }
}
