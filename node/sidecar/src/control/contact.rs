//! The state that all control streams of a worker share: which of them are live, and what nodes have reported. Pure: `now` is
//! the time since any fixed moment.
//!
//! It also distinguishes a dead node from a dead uplink. A node that sends nothing while others do is dead, or
//! partitioned from all of them. If no node sends anything, the uplink is probably down, and the grace period applies.

use crate::timeouts;
use pontoon_proto::connect::{GRACE_DEFAULT, ROUND_TRIP_MAX};
use pontoon_proto::worker::OnlyWorker;
use std::collections::BTreeMap;
use std::time::Duration;

/// The shared state of a worker's control streams.
#[derive(Debug)]
pub(crate) struct Contact {
    /// The streams that have sent their hello and have not ended, by number.
    streams: BTreeMap<u64, StreamState>,
    last_stream: u64,
    round_trip: Duration,
    grace: Duration,
    /// The first and the last message of any node since the last gap.
    first_message: Duration,
    last_message: Duration,
    last_ping: Option<Duration>,
    /// A node has reported that a successor of this sidecar could take over.
    pub(crate) restartable: bool,
    /// The number of sessions with a client connection, if the last ping had it.
    pub(crate) connected_sessions: Option<u32>,
    /// Set if the version had no other ready worker at the last ping.
    pub(crate) only_worker: Option<OnlyWorker>,
    /// The version has no sessions.
    pub(crate) is_stateless: bool,
}

#[derive(Debug, Default)]
struct StreamState {
    is_suspect: bool,
    round_trip: Duration,
}

impl Default for Contact {
    fn default() -> Self {
        Self {
            streams: BTreeMap::new(),
            last_stream: 0,
            round_trip: Duration::ZERO,
            grace: GRACE_DEFAULT,
            first_message: Duration::ZERO,
            last_message: Duration::ZERO,
            last_ping: None,
            restartable: false,
            connected_sessions: None,
            only_worker: None,
            is_stateless: false,
        }
    }
}

impl Contact {
    /// Records a ping of any node. Returns the pause that it ends, if there was one (O-WHY-2).
    pub(crate) fn record_ping(&mut self, now: Duration) -> Option<Duration> {
        // Each node pings once a second.
        const PAUSE_MIN: Duration = Duration::from_millis(2_500);
        Some(now.saturating_sub(self.last_ping.replace(now)?)).filter(|gap| *gap >= PAUSE_MIN)
    }

    /// Allocates a number for a new stream. Also returns the other streams, which it must not replace.
    pub(crate) fn open(&mut self) -> (u64, Vec<u64>) {
        let live = self.streams.iter().filter(|(_, stream)| !stream.is_suspect);
        let live = live.map(|(number, _)| *number).collect();
        self.last_stream += 1;
        self.streams
            .insert(self.last_stream, StreamState::default());
        (self.last_stream, live)
    }

    pub(crate) fn close(&mut self, stream: u64) {
        self.streams.remove(&stream);
    }

    pub(crate) fn set_suspect(&mut self, stream: u64, is_suspect: bool) {
        self.streams
            .entry(stream)
            .and_modify(|stream| stream.is_suspect = is_suspect);
    }

    /// Records the round-trip time of a stream, capped at `ROUND_TRIP_MAX`, and returns the capped value.
    pub(crate) fn set_round_trip(&mut self, stream: u64, round_trip: Duration) -> Duration {
        let round_trip = round_trip.min(ROUND_TRIP_MAX);
        self.streams
            .entry(stream)
            .and_modify(|stream| stream.round_trip = round_trip);
        let all = self.streams.values().map(|stream| stream.round_trip);
        self.round_trip = all.max().unwrap_or(round_trip);
        round_trip
    }

    /// Records the grace period of a welcome or a ping.
    pub(crate) fn set_grace_ms(&mut self, grace_ms: u64) {
        self.grace = Duration::from_millis(grace_ms);
    }

    /// The longest round trip of the control streams. It keeps its value during an outage.
    pub(crate) fn round_trip(&self) -> Duration {
        self.round_trip
    }

    /// How long the worker keeps its streams while it is unreachable.
    pub(crate) fn grace(&self) -> Duration {
        self.grace
    }

    /// Records a message from any node.
    pub(crate) fn record_message(&mut self, now: Duration) {
        if now.saturating_sub(self.last_message) > timeouts::CONTACT_GAP {
            self.first_message = now;
        }
        self.last_message = now;
    }

    /// For how long after `start` messages have arrived without a gap.
    pub(crate) fn lasted_since(&self, start: Duration) -> Duration {
        self.last_message
            .saturating_sub(self.first_message.max(start))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outage_does_not_count_against_a_silent_node() {
        let mut contact = Contact::default();
        let secs = Duration::from_secs;
        for at in [10, 12, 14] {
            contact.record_message(secs(at));
        }
        assert_eq!(contact.lasted_since(secs(11)), secs(3));
        for at in [60, 62] {
            contact.record_message(secs(at));
        }
        assert_eq!(contact.lasted_since(secs(11)), secs(2));
    }
}
