//! Throttles connections that send many unauthenticated or immediately cancelled calls.
//!
//! Such a wasted call costs the client a dozen bytes and the node a whole call, and no tenant is accountable for it.
//! Each one adds to the connection's debt. Each authenticated call pays off ten, so one bad client behind a gateway
//! doesn't slow down the others. Beyond a debt of [`FREE`], the connection is read in small pieces, paced to [`RATE`]
//! wasted calls per second. Other clients' calls then wait behind a few of them, never hundreds (S-9).

use crate::call::wasted_calls::WastedCalls;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Number of wasted calls allowed before throttling starts.
const FREE: u32 = 100;

/// Number of further wasted calls allowed per second.
const RATE: u32 = 100;

/// The longest pause. One read can incur more debt, but a client that has since obtained a valid key must not wait
/// long.
const REST_MAX: Duration = Duration::from_secs(1);

/// The debt limit. A client that stops wasting calls is unthrottled within ten seconds.
const DEBT_MAX: u32 = 1_000;

/// The read size for a throttled connection: about 80 of the shortest calls.
pub(super) const PIECE: usize = 1024;

/// The minimum pause after such a read, in which its calls get authenticated. h2 reads until the socket is empty, and
/// only then starts the calls.
pub(super) const PIECE_REST: Duration = Duration::from_millis(2);

/// This many bytes of CONTINUATION frames count as one wasted call. Headers are limited to 64 KiB, so an authenticated
/// call pays for its own.
const FRAGMENT: u32 = 8 << 10;

/// Decides how fast a connection is read.
#[derive(Debug)]
pub(crate) struct Throttle {
    wasted_calls: Arc<WastedCalls>,
    /// The time up to which elapsed time has paid off debt. `None` without debt.
    paid: Option<Instant>,
    /// CONTINUATION bytes that have not been charged yet.
    fragments: u32,
}

impl Throttle {
    pub(crate) fn new(wasted_calls: Arc<WastedCalls>) -> Self {
        Self {
            wasted_calls,
            paid: None,
            fragments: 0,
        }
    }

    /// Charges for a header block fragment.
    pub(super) fn fragment(&mut self, bytes: u32) {
        self.fragments += bytes;
        if self.fragments >= FRAGMENT {
            let calls = self.fragments / FRAGMENT;
            self.wasted_calls.add(calls);
            self.fragments %= FRAGMENT;
        }
    }

    /// The pause before the next read.
    pub(crate) fn rest(&mut self, now: impl Fn() -> Instant) -> Duration {
        if self.wasted_calls.owed() == 0 {
            self.paid = None;
            return Duration::ZERO;
        }
        let paid = self.paid.get_or_insert_with(&now);
        let passed = now().saturating_duration_since(*paid);
        let calls = (passed.as_secs_f64() * f64::from(RATE)) as u32;
        *paid += Duration::from_secs(1) / RATE * calls;
        self.wasted_calls.cap(DEBT_MAX);
        let over = self.wasted_calls.pay(calls).saturating_sub(FREE);
        (Duration::from_secs(1) / RATE * over).min(REST_MAX)
    }

    /// Whether the connection has to be read in pieces.
    pub(super) fn is_slow(&self) -> bool {
        self.wasted_calls.owed() >= FREE / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::clock;

    /// The number of wasted calls that a client gets through in ten seconds, if each read has `vain` wasted and `good`
    /// authenticated ones.
    fn in_ten_seconds(vain: u32, good: u32) -> u32 {
        let began = clock::now();
        let mut now = began;
        let mut count = 0;
        let wasted_calls = Arc::new(WastedCalls::default());
        let mut throttle = Throttle::new(wasted_calls.clone());
        while now < began + Duration::from_secs(10) {
            now += throttle.rest(|| now) + Duration::from_millis(10);
            (0..vain).for_each(|_| wasted_calls.grows());
            (0..good).for_each(|_| wasted_calls.shrinks());
            count += vain;
        }
        count
    }

    /// Proves C-LSN-3c.
    #[test]
    fn s_9_wasted_calls_are_rate_limited() {
        for each in [2, 10, 80] {
            let count = in_ten_seconds(each, 0);
            assert!((1_000..=1_200).contains(&count), "{each}: {count}");
        }
    }

    /// Proves C-LSN-3c.
    #[test]
    fn s_9_few_or_offset_wasted_calls_are_not_throttled() {
        assert_eq!(in_ten_seconds(1, 0), 1_000);
        assert_eq!(in_ten_seconds(50, 5), 50_000);
    }

    #[test]
    fn s_9_authenticated_calls_with_large_headers_are_not_throttled() {
        let wasted_calls = Arc::new(WastedCalls::default());
        let mut throttle = Throttle::new(wasted_calls.clone());
        for _ in 0..1_000 {
            (0..3).for_each(|_| throttle.fragment(16 << 10));
            wasted_calls.shrinks();
            assert_eq!(throttle.rest(clock::now), Duration::ZERO);
        }
    }

    #[test]
    fn s_9_debt_expires_within_ten_seconds() {
        let wasted_calls = Arc::new(WastedCalls::default());
        let mut throttle = Throttle::new(wasted_calls.clone());
        let began = clock::now();
        (0..10_000).for_each(|_| throttle.fragment(16 << 10));
        assert_eq!(throttle.rest(|| began), REST_MAX);
        let later = began + Duration::from_secs(10);
        assert_eq!(throttle.rest(|| later), Duration::ZERO);
        assert!(!throttle.is_slow());
    }
}
