//! Keeps a function's call and failure counts per minute over the last hour. Pure: the minute is an argument.

use pontoon_net::metrics::{BUCKETS, bucket};
use pontoon_proto::peer as pb;
use std::collections::VecDeque;
use std::time::Duration;

/// The number of minutes that are kept.
pub const MINUTES: u64 = 60;

/// The number of complete minutes that count as recent, besides the current one.
const RECENT_MINUTES: u64 = 5;

/// Whether the minute with this `number` is recent in the current `minute`.
pub(super) fn is_recent(number: u64, minute: u64) -> bool {
    number + RECENT_MINUTES >= minute
}

/// Has only minutes with calls, oldest first. Each takes 96 bytes.
#[derive(Debug, Default)]
pub(super) struct History(VecDeque<Minute>);

#[derive(Debug, Default)]
struct Minute {
    /// Minutes since 1970, so that the histories of all nodes line up.
    number: u64,
    calls: u32,
    failed: u32,
    doubtful: u32,
    first_byte: [u32; BUCKETS.len() + 1],
}

/// The calls of the last five to six minutes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Recent {
    /// All that have ended.
    pub(super) calls: u64,
    /// Those that have failed.
    pub(super) failed: u64,
    /// Those of the failures that may be their client's fault.
    pub(super) doubtful: u64,
}

/// The way in which a call counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Count {
    NotFailed,
    Failed,
    /// It has failed, possibly by its client's fault.
    Doubtful,
}

impl History {
    pub(super) fn record(&mut self, minute: u64, count: Count, first_byte: Option<Duration>) {
        if self.0.back().is_none_or(|last| last.number != minute) {
            self.expire(minute);
            if self.0.back().is_none_or(|last| last.number != minute) {
                self.0.push_back(Minute {
                    number: minute,
                    ..Minute::default()
                });
            }
        }
        if let Some(last) = self.0.back_mut() {
            last.calls = last.calls.saturating_add(1);
            last.failed = last
                .failed
                .saturating_add(u32::from(count != Count::NotFailed));
            last.doubtful = last
                .doubtful
                .saturating_add(u32::from(count == Count::Doubtful));
            if let Some(count) = first_byte.map(|time| &mut last.first_byte[bucket(time)]) {
                *count = count.saturating_add(1);
            }
        }
    }

    /// Removes old minutes, and future ones after the wall clock was set back. Returns whether any are left.
    pub(super) fn expire(&mut self, minute: u64) -> bool {
        self.0
            .retain(|one| one.number <= minute && minute - one.number < MINUTES);
        !self.0.is_empty()
    }

    pub(super) fn recent(&self, minute: u64) -> Recent {
        let minutes = self
            .0
            .iter()
            .rev()
            .take_while(|one| is_recent(one.number, minute));
        minutes.fold(Recent::default(), |sum, one| Recent {
            calls: sum.calls + u64::from(one.calls),
            failed: sum.failed + u64::from(one.failed),
            doubtful: sum.doubtful + u64::from(one.doubtful),
        })
    }

    pub(super) fn to_proto(&self) -> pb::TrafficHistory {
        let minutes = self.0.iter().map(|one| pb::TrafficMinute {
            minute: one.number,
            calls: one.calls,
            failed: one.failed,
            first_byte: one.first_byte.to_vec(),
        });
        pb::TrafficHistory {
            minutes: minutes.collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_recent_for_five_minutes_and_kept_for_an_hour() {
        let mut history = History::default();
        history.record(100, Count::Doubtful, None);
        history.record(103, Count::NotFailed, Some(Duration::from_millis(3)));
        assert_eq!(
            history.recent(105),
            Recent {
                calls: 2,
                failed: 1,
                doubtful: 1
            }
        );
        assert_eq!(
            history.recent(106),
            Recent {
                calls: 1,
                failed: 0,
                doubtful: 0
            }
        );
        assert!(history.expire(162));
        assert_eq!(history.to_proto().minutes[0].first_byte[..3], [0, 1, 0]);
        assert!(!history.expire(163));
    }

    #[test]
    fn a_clock_that_is_set_back_leaves_one_entry_per_minute() {
        let mut history = History::default();
        for minute in [100, 101, 100] {
            history.record(minute, Count::NotFailed, None);
        }
        let minutes = history.to_proto().minutes;
        assert_eq!((minutes.len(), minutes[0].calls), (1, 2));
    }
}
