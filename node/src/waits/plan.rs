//! Schedules the webhook messages that report calls waiting for a worker: on each change of a version's queue length,
//! periodically while the queue is non-empty, and after failed deliveries.

use crate::ops::overview::VersionFacts;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::VersionId;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How often an unchanged count is resent, in case the receiver has lost it.
const AGAIN: Duration = Duration::from_secs(10);

/// The delays after failures.
const RETRY: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(30));

/// Maximum number of attempts to report that a queue is empty.
const LAST_TRIES: u32 = 10;

/// The notification state of each version whose queue is non-empty, or was when it was last reported.
#[derive(Debug, Default)]
pub(super) struct Plan(BTreeMap<VersionId, Notification>);

#[derive(Debug)]
struct Notification {
    facts: VersionFacts,
    /// Whether a message is in flight.
    sending: bool,
    /// When the last message was delivered or failed.
    at: Instant,
    failures: u32,
}

impl Notification {
    fn is_due(&self, waiting: u64, now: Instant) -> bool {
        let since = now.saturating_duration_since(self.at);
        match self.failures {
            _ if self.sending => false,
            0 => self.facts.waiting != waiting || since >= AGAIN,
            failures => since >= RETRY.delay(failures - 1),
        }
    }
}

impl Plan {
    /// Returns at most `room` versions that are due for a message, and marks them as in flight.
    pub(super) fn due(
        &mut self,
        versions: &[VersionFacts],
        now: Instant,
        room: usize,
    ) -> Vec<VersionFacts> {
        // A version without workers disappears from `versions` as soon as its queue is empty.
        let told = self.0.values().map(|told| told.facts);
        let gone = told.filter(|told| versions.iter().all(|known| known.version != told.version));
        let gone: Vec<_> = gone
            .map(|told| VersionFacts {
                waiting: 0,
                waited: Duration::ZERO,
                slots_free: 0,
                ..told
            })
            .collect();
        let mut due = Vec::new();
        for facts in versions.iter().chain(&gone) {
            let told = self.0.get(&facts.version);
            let is_due = match told {
                None => facts.waiting > 0,
                Some(told) => told.is_due(facts.waiting, now),
            };
            if is_due && due.len() < room {
                let failures = told.map_or(0, |told| told.failures);
                let told = Notification {
                    facts: *facts,
                    sending: true,
                    at: now,
                    failures,
                };
                self.0.insert(facts.version, told);
                due.push(*facts);
            }
        }
        due
    }

    /// Whether the previous message for this version was delivered, so that a failure now is the first.
    pub(super) fn is_first_failure(&self, version: VersionId) -> bool {
        self.0.get(&version).is_none_or(|told| told.failures == 0)
    }

    /// Records whether a message was delivered.
    pub(super) fn sent(&mut self, version: VersionId, arrived: bool, now: Instant) {
        let Some(told) = self.0.get_mut(&version) else {
            return;
        };
        told.sending = false;
        told.at = now;
        told.failures = if arrived { 0 } else { told.failures + 1 };
        let nobody_waits = told.facts.waiting == 0;
        if nobody_waits && (arrived || told.failures >= LAST_TRIES) {
            self.0.remove(&version);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::clock;
    use pontoon_proto::id::FunctionId;

    fn facts(waiting: u64) -> [VersionFacts; 1] {
        [VersionFacts {
            function: FunctionId::from_random([1; 16]),
            version: VersionId::from_random([2; 16]),
            waiting,
            waited: Duration::ZERO,
            slots_free: 0,
        }]
    }

    #[test]
    fn each_change_is_sent_and_an_empty_queue_once() {
        let mut plan = Plan::default();
        let start = clock::now();
        let version = facts(0)[0].version;
        let told = |plan: &mut Plan, second: u64, waiting: u64| {
            let now = start + Duration::from_secs(second);
            let known = facts(waiting);
            let known = if waiting == 0 { &[][..] } else { &known };
            let due = plan.due(known, now, 1);
            due.iter()
                .for_each(|facts| plan.sent(facts.version, true, now));
            due.len()
        };
        let looks = [
            (0, 0),
            (1, 2),
            (2, 2),
            (3, 3),
            (12, 3),
            (13, 3),
            (14, 0),
            (15, 0),
        ];
        let heard = looks.map(|(second, waiting)| told(&mut plan, second, waiting));
        assert_eq!(heard, [0, 1, 0, 1, 0, 1, 1, 0]);
        assert!(plan.is_first_failure(version));
    }

    #[test]
    fn failed_messages_back_off_and_the_final_one_has_limited_retries() {
        let mut plan = Plan::default();
        let start = clock::now();
        let mut failed = Vec::new();
        for second in 0..400 {
            let now = start + Duration::from_secs(second);
            let waiting = u64::from(second == 0);
            for facts in plan.due(&facts(waiting), now, 1) {
                plan.sent(facts.version, false, now);
                failed.push(second);
            }
        }
        assert_eq!(failed, [0, 1, 3, 7, 15, 31, 61, 91, 121, 151]);
    }

    #[test]
    fn messages_in_flight_are_limited_per_version_and_in_total() {
        let mut plan = Plan::default();
        let now = clock::now();
        assert!(plan.due(&facts(1), now, 0).is_empty());
        assert_eq!(plan.due(&facts(1), now, 1).len(), 1);
        assert!(plan.due(&facts(2), now + AGAIN, 1).is_empty());
    }
}
