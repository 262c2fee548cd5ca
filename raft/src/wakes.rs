//! Common moments at which an idle process wakes, for loops that only look around: a wake costs more than what most of them do.

use pontoon_host::clock::{self, Instant};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

/// Milliseconds between two moments at which an idle process wakes. Tokio keeps timers in slots of 64 ms: it wakes when the slot
/// of one begins, and again when that one is due. At a multiple of 64 ms, both are one wake.
const APART: u64 = 128;

/// The first of the moments.
static FIRST: OnceLock<Instant> = OnceLock::new();

/// Makes this the first common moment. Called just before tokio's runtime starts, whose timers count from there.
pub fn begin() {
    FIRST.get_or_init(clock::now);
}

/// The first common moment once this time is over; in a simulated process, the moment in which it is.
pub fn next(after: Duration) -> Instant {
    let at = clock::now() + after;
    if pontoon_host::is_simulated() {
        return at;
    }
    let since = at.saturating_duration_since(*FIRST.get_or_init(clock::now));
    at + until_next(since, APART)
}

/// How long it is from this time until the next multiple of so many milliseconds.
fn until_next(since: Duration, apart: u64) -> Duration {
    let apart = u128::from(apart) * 1_000_000;
    let after = since.as_nanos() % apart;
    Duration::from_nanos(((apart - after) % apart) as u64)
}

/// Waits for this long, and then until the next common moment.
pub async fn pause(span: Duration) {
    tokio::time::sleep_until(next(span)).await;
}

/// Ticks at common moments, at least this far apart, for a loop that has other things to wait for. The first one comes at once.
pub fn ticks(every: Duration) -> Interval {
    let every = every + until_next(every, APART);
    let mut ticks = tokio::time::interval_at(next(Duration::ZERO), every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Sets a flag, and wakes those who watch it only if it changes.
pub(crate) fn set(flag: &watch::Sender<bool>, value: bool) {
    flag.send_if_modified(|now| std::mem::replace(now, value) != value);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loops_wake_together_and_none_early() {
        let at = Duration::from_micros;
        for (since, wait) in [
            (0, 0),
            (1, 49_999),
            (49_999, 1),
            (50_000, 0),
            (1_234_567, 15_433),
        ] {
            assert_eq!(until_next(at(since), 50), at(wait), "{since}");
        }
    }

    #[tokio::test]
    async fn ticks_stay_at_common_moments() {
        let ticks = ticks(Duration::from_millis(100));
        assert_eq!(ticks.period(), Duration::from_millis(128));
    }
}
