//! Measures a control stream's round trip from its pings, and computes its idle timeout. Time is an argument.

use crate::timeouts;
use pontoon_proto::connect::ROUND_TRIP_MAX;
use pontoon_raft::directory::contact::grace_after_close;
use std::collections::VecDeque;
use std::time::Duration;

/// The round trip is the median of this many samples, so the few late pongs after a short outage don't count.
const SAMPLES: usize = 5;

/// The smallest change of a round trip that is worth a log entry, if it is also a quarter of the recorded one.
const CHANGE_MIN: Duration = Duration::from_millis(5);

/// Measures one control stream. `now` is the time since it began.
#[derive(Debug)]
pub(super) struct Heartbeat {
    /// The median of the samples, or an estimate before the first pong.
    round_trip: Duration,
    samples: VecDeque<Duration>,
}

impl Heartbeat {
    pub(super) fn new(initial: Duration) -> Self {
        Self {
            round_trip: initial,
            samples: VecDeque::new(),
        }
    }

    /// The nonce of a ping is the time at which it is sent.
    pub(super) fn nonce(now: Duration) -> u64 {
        now.as_micros() as u64
    }

    pub(super) fn pong(&mut self, nonce: u64, now: Duration) {
        if self.samples.len() == SAMPLES {
            self.samples.pop_front();
        }
        self.samples
            .push_back(now.saturating_sub(Duration::from_micros(nonce)));

        let mut sorted = Vec::from_iter(self.samples.iter().copied());
        sorted.sort_unstable();
        self.round_trip = sorted[sorted.len() / 2];
    }

    pub(super) fn round_trip(&self) -> Duration {
        self.round_trip.min(ROUND_TRIP_MAX)
    }

    /// How long the stream may receive nothing before it is closed. This leaves the directory enough time to declare the worker
    /// lost at the end of `grace`.
    pub(super) fn timeout(&self, grace: Duration) -> Duration {
        let fixed = timeouts::PING_INTERVAL + timeouts::PING;
        (fixed + 4 * self.round_trip()).min(grace - grace_after_close(grace))
    }
}

/// Whether a recorded round trip should be replaced by a measured one.
pub(super) fn has_changed(recorded: Duration, measured: Duration) -> bool {
    recorded.abs_diff(measured) >= CHANGE_MIN.max(recorded / 4)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    fn measured(samples: &[u64]) -> Heartbeat {
        let mut heartbeat = Heartbeat::new(ms(300));
        for sample in samples {
            heartbeat.pong(Heartbeat::nonce(ms(70)), ms(70 + sample));
        }
        heartbeat
    }

    #[test]
    fn round_trip_follows_lasting_changes_and_ignores_outliers() {
        for (samples, expected) in [
            (&[][..], 300),
            (&[40], 40),
            (&[40, 40, 40, 3_000, 2_000], 40),
            (&[40, 40, 40, 40, 40, 1_000, 1_000, 1_000], 1_000),
            (&[60_000], 4_000),
        ] {
            assert_eq!(measured(samples).round_trip(), ms(expected), "{samples:?}");
        }
    }

    /// Proves K-ATT-7b.
    #[test]
    fn c_rsm_5_timeout_grows_with_the_round_trip_within_the_grace_period() {
        let slow = measured(&[1_100]);
        assert_eq!(slow.timeout(ms(60_000)), ms(9_400));
        assert_eq!(slow.timeout(ms(9_000)), ms(6_000));
    }
}
