//! Aligns the timers of polling loops to shared wake-up times. In an idle process, waking up costs more than most loops' work.

use pontoon_host::clock::{self, Instant};
use std::sync::OnceLock;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::{Interval, MissedTickBehavior};

/// Milliseconds between shared wake-ups. Tokio keeps timers in slots of 64 ms, and wakes both when a timer's slot begins and
/// when the timer is due. At a multiple of 64 ms, the two coincide.
const APART: u64 = 128;

/// The origin of the shared wake-up times.
static FIRST: OnceLock<Instant> = OnceLock::new();

/// Sets the origin of the wake-up times. Call just before tokio's runtime starts, since its timers count from then.
pub fn begin() {
    FIRST.get_or_init(clock::now);
}

/// The first shared wake-up that is at least `after` from now. A simulated process gets exactly `after`.
pub fn next(after: Duration) -> Instant {
    let at = clock::now() + after;
    if pontoon_host::is_simulated() {
        return at;
    }
    let since = at.saturating_duration_since(*FIRST.get_or_init(clock::now));
    at + until_next(since, APART)
}

/// The time from `since` to the next multiple of `apart` milliseconds.
fn until_next(since: Duration, apart: u64) -> Duration {
    let apart = u128::from(apart) * 1_000_000;
    let after = since.as_nanos() % apart;
    Duration::from_nanos(((apart - after) % apart) as u64)
}

/// Waits for `span`, and then until the next shared wake-up.
pub async fn pause(span: Duration) {
    tokio::time::sleep_until(next(span)).await;
}

/// An interval that ticks at shared wake-ups, at least `every` apart, for loops that also wait for other events. The first tick
/// is at the next wake-up.
pub fn ticks(every: Duration) -> Interval {
    let every = every + until_next(every, APART);
    let mut ticks = tokio::time::interval_at(next(Duration::ZERO), every);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}

/// Sets a flag, and notifies its watchers only if it changes.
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
    async fn tick_period_is_rounded_up_to_shared_wakeups() {
        let ticks = ticks(Duration::from_millis(100));
        assert_eq!(ticks.period(), Duration::from_millis(128));
    }
}
