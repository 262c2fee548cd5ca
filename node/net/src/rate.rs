//! A token bucket for rate limits, in integer arithmetic.
//!
//! [`Bucket::try_take`] takes a token if there is one. [`Bucket::take`] takes one unconditionally, to account for an
//! event that has already happened, for example on another node. The bucket then goes into debt, which keeps the
//! long-term rate.
//!
//! Pure: callers pass the time as a duration since any fixed moment.

use std::time::Duration;

/// One token. A rate is in tokens per 1,000 seconds and time in nanoseconds, so that rate times time is a whole number
/// of parts: nothing is lost to rounding.
const TOKEN: i128 = 1_000_000_000_000;

/// How fast a bucket fills, and how much it holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Rate {
    /// Tokens per 1,000 seconds.
    pub per_1000s: u64,
    /// Number of tokens in a full bucket.
    pub burst: u64,
}

impl Rate {
    /// A rate of `tokens` per second, with a burst of one second.
    pub fn per_second(tokens: u32) -> Self {
        let burst = u64::from(tokens);
        let per_1000s = burst * 1000;
        Self { per_1000s, burst }
    }

    /// The level of a full bucket.
    fn top(self) -> i128 {
        i128::from(self.burst) * TOKEN
    }
}

/// A token bucket. Its rate is passed to each call, so that a change applies immediately.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bucket {
    /// The level in fractions of a token; negative if the bucket is in debt.
    level: i128,
    /// The time of the last refill.
    at: Duration,
}

impl Bucket {
    /// A full bucket, as after a long pause.
    pub fn full(rate: Rate, now: Duration) -> Self {
        let level = rate.top();
        Self { level, at: now }
    }

    /// Adds the tokens that have accrued until `now`. An earlier `now` than the last one changes nothing.
    pub fn refill(&mut self, rate: Rate, now: Duration) {
        let passed = now.saturating_sub(self.at).as_nanos();
        let gained = i128::from(rate.per_1000s).saturating_mul(passed as i128);
        self.level = self.level.saturating_add(gained).min(rate.top());
        self.at = self.at.max(now);
    }

    /// Takes a token if there is one.
    pub fn try_take(&mut self, rate: Rate, now: Duration) -> bool {
        self.refill(rate, now);
        let there = self.level >= TOKEN;
        if there {
            self.take();
        }
        there
    }

    /// Takes a token whether or not there is one.
    pub fn take(&mut self) {
        self.level = self.level.saturating_sub(TOKEN);
    }

    /// Takes several tokens, with a debt of at most one burst.
    pub fn take_many(&mut self, tokens: u64, rate: Rate) {
        self.level = (self.level - i128::from(tokens) * TOKEN).max(-rate.top());
    }

    /// The number of whole tokens at the last refill.
    pub fn tokens(&self) -> u64 {
        u64::try_from(self.level / TOKEN).unwrap_or(0)
    }

    /// Time until there is a token, counted from the last refill; zero when there is one.
    pub fn wait(&self, rate: Rate) -> Duration {
        self.wait_for(1, rate)
    }

    /// The same for this many tokens.
    pub fn wait_for(&self, tokens: u64, rate: Rate) -> Duration {
        let missing = (i128::from(tokens) * TOKEN - self.level).max(0);
        let per_nano = i128::from(rate.per_1000s.max(1));
        let nanos = (missing + per_nano - 1) / per_nano;
        Duration::from_nanos(u64::try_from(nanos).unwrap_or(u64::MAX))
    }

    /// Whether the bucket was full at the last refill, so that it can be dropped without losing state.
    pub fn is_full(&self, rate: Rate) -> bool {
        self.level >= rate.top()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn rate(per_1000s: u64, burst: u64) -> Rate {
        Rate { per_1000s, burst }
    }

    #[test]
    fn burst_is_immediate_then_tokens_follow_the_rate() {
        let rate = rate(2_000, 3);
        let mut bucket = Bucket::full(rate, SECOND);
        for _ in 0..3 {
            assert!(bucket.try_take(rate, SECOND));
        }
        assert!(!bucket.try_take(rate, SECOND));
        assert_eq!(bucket.wait(rate), SECOND / 2);
        let early = SECOND + SECOND / 2 - Duration::from_nanos(1);
        assert!(!bucket.try_take(rate, early));
        assert!(bucket.try_take(rate, SECOND + SECOND / 2));
        assert!(!bucket.try_take(rate, SECOND + SECOND / 2));
    }

    #[test]
    fn forced_takes_put_the_bucket_in_debt() {
        let rate = Rate::per_second(1);
        let mut bucket = Bucket::full(rate, Duration::ZERO);
        for _ in 0..3 {
            bucket.take();
        }
        assert_eq!(bucket.wait(rate), 3 * SECOND);
        bucket.refill(rate, 2 * SECOND);
        assert_eq!(bucket.wait(rate), SECOND);
    }

    #[test]
    fn rate_and_burst_changes_apply_immediately() {
        let slow = rate(1, 1);
        let mut bucket = Bucket::full(slow, Duration::ZERO);
        bucket.take();
        assert_eq!(bucket.wait(slow), 1000 * SECOND);
        assert_eq!(bucket.wait(rate(1_000_000, 1)), SECOND / 1000);
        let mut bucket = Bucket::full(rate(1, 100), Duration::ZERO);
        bucket.refill(slow, Duration::ZERO);
        assert!(bucket.is_full(slow));
        bucket.take();
        assert!(!bucket.wait(slow).is_zero());
    }

    proptest! {
        #[test]
        fn tokens_never_exceed_burst_plus_rate(
            per_1000s in 1..5_000_000u64,
            burst in 1..50u64,
            steps in prop::collection::vec((0..3_000_000_000u64, any::<bool>()), 1..200),
        ) {
            let rate = rate(per_1000s, burst);
            let mut now = Duration::ZERO;
            let mut bucket = Bucket::full(rate, now);
            let mut taken: Vec<Duration> = Vec::new();
            for (nanos, pause) in steps {
                if pause {
                    now += Duration::from_nanos(nanos);
                }
                if bucket.try_take(rate, now) {
                    taken.push(now);
                }
            }
            // Checks every interval between two taken tokens.
            for (first, from) in taken.iter().enumerate() {
                for (count, to) in taken[first..].iter().enumerate() {
                    let gained = i128::from(per_1000s) * (*to - *from).as_nanos() as i128;
                    let most = i128::from(burst) * TOKEN + gained;
                    prop_assert!((count as i128 + 1) * TOKEN <= most);
                }
            }
        }

        #[test]
        fn reported_wait_is_exact(
            per_1000s in 1..5_000_000u64,
            owed in 1..20u64,
        ) {
            let rate = rate(per_1000s, 1);
            let mut bucket = Bucket::full(rate, Duration::ZERO);
            for _ in 0..owed {
                bucket.take();
            }
            let wait = bucket.wait(rate);
            let mut early = bucket.clone();
            prop_assert!(!early.try_take(rate, wait - Duration::from_nanos(1)));
            prop_assert!(bucket.try_take(rate, wait));
        }
    }
}
