//! Detects a dead link between a sidecar and a node with pings, and measures its round trip. Does no I/O: `now` is the time
//! since any fixed moment.

use super::frame::RoundTrip;
use std::time::Duration;

/// The silence after a ping, beyond two round trips, at which the other links of the same path should check themselves.
const OVERDUE: Duration = Duration::from_millis(500);

/// The silence after a ping, beyond four round trips, at which a link is replaced.
const SUSPECT: Duration = Duration::from_millis(1500);

/// Longer samples are ignored: they measure an outage, and would delay the detection of the next one.
const SAMPLE_MAX: Duration = Duration::from_secs(3);

/// The result of a check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LivenessStatus {
    /// Nothing to do.
    Alive,
    /// Send a ping.
    Ping,
    /// The response to a ping is late.
    Overdue,
    /// The link is probably dead.
    Suspect,
}

/// The liveness of one link. Any received byte counts, so a ping may wait behind a long transfer.
#[derive(Debug)]
pub struct Liveness {
    round_trip: RoundTrip,
    /// The last two samples, oldest first. The estimate follows their median with the next, so that one outage does not inflate it.
    samples: [Duration; 2],
    /// When bytes last arrived.
    received: Duration,
    pings: u64,
    /// When the ping in flight was sent.
    pinged: Option<Duration>,
}

impl Liveness {
    /// A link that was dialed at time zero, with a first estimate of its round trip.
    pub fn new(round_trip: Duration) -> Self {
        let round_trip = round_trip.min(SAMPLE_MAX);
        Self {
            round_trip: RoundTrip::of_sample(round_trip),
            samples: [Duration::ZERO, round_trip],
            received: Duration::ZERO,
            pings: 0,
            pinged: None,
        }
    }

    /// The current estimate.
    pub fn round_trip(&self) -> RoundTrip {
        self.round_trip
    }

    /// Adopts an estimate from the peer or from another link.
    pub fn set_round_trip(&mut self, RoundTrip { min, smoothed }: RoundTrip) {
        self.round_trip = RoundTrip {
            min: min.min(SAMPLE_MAX),
            smoothed: smoothed.min(SAMPLE_MAX),
        };
        // The next sample can confirm this estimate or lower it.
        self.samples = [Duration::ZERO, self.round_trip.upper_estimate()];
    }

    /// Records that bytes have arrived.
    pub fn received(&mut self, now: Duration) {
        self.received = now;
    }

    /// The time since bytes last arrived.
    pub fn silence(&self, now: Duration) -> Duration {
        now.saturating_sub(self.received)
    }

    /// The number for a ping that is sent now; `None` while another one is in flight.
    pub fn ping(&mut self, now: Duration) -> Option<u64> {
        self.pinged.is_none().then(|| {
            self.pinged = Some(now);
            self.pings += 1;
            self.pings
        })
    }

    /// Handles a pong.
    pub fn pong(&mut self, now: Duration, number: u64) {
        let sent = self.pinged.take_if(|_| number == self.pings);
        let sample = sent.map(|sent| now.saturating_sub(sent));
        if let Some(sample) = sample.filter(|sample| *sample <= SAMPLE_MAX) {
            let [older, newer] = self.samples;
            self.samples = [newer, sample];
            let median = sample.clamp(older.min(newer), older.max(newer));
            self.round_trip = RoundTrip {
                min: sample.min(self.round_trip.min),
                // It rises only halfway, because a lossy link has many slow samples.
                smoothed: median.min((self.round_trip.smoothed + median) / 2),
            };
        }
    }

    /// Forgets the ping in flight. An idle link is read too rarely for a measurement.
    pub fn cancel_ping(&mut self) {
        self.pinged = None;
    }

    /// How long the ping in flight has been followed by silence.
    pub fn waited(&self, now: Duration) -> Option<Duration> {
        Some(now.saturating_sub(self.pinged?.max(self.received)))
    }

    /// Checks a link that may be silent for `max_silence` before a ping. Also returns the time until the verdict can change.
    pub fn check(&self, now: Duration, max_silence: Duration) -> (LivenessStatus, Duration) {
        let silence = self.silence(now);
        let round_trip = self.round_trip.smoothed;
        let overdue = OVERDUE + 2 * round_trip;
        let suspect = SUSPECT + 4 * round_trip;
        match self.waited(now) {
            None if silence < max_silence => (LivenessStatus::Alive, max_silence - silence),
            None => (LivenessStatus::Ping, overdue),
            Some(waited) if waited < overdue => (LivenessStatus::Alive, overdue - waited),
            Some(waited) if waited < suspect => (LivenessStatus::Overdue, suspect - waited),
            Some(_) => (LivenessStatus::Suspect, max_silence),
        }
    }
}
