//! Detects that a link is limited by its bandwidth, so that another call would wait behind its data.
//!
//! A receiver can't see the sender's queue, only that a frame arrives slowly. Between two frames it sees nothing, and after a
//! lost packet that may last for seconds. So it also remembers slow frames.

use std::time::Duration;
use tokio::time::Instant;

/// A link that takes longer than this for one frame is limited by its bandwidth.
const SLOW_AFTER: Duration = Duration::from_millis(5);

/// A slow frame is remembered for this multiple of its duration, so a scheduling delay on a fast link is soon forgotten.
const MEMORY_FACTOR: u32 = 20;

/// The limit of that time. It covers several retransmission timeouts at a round trip of 1 s.
const MEMORY_MAX: Duration = Duration::from_secs(30);

/// The evidence that data waits for a link, weakest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Backlog {
    /// No recent frame was slow.
    None,
    /// A frame was slow, but its transfer may have ended.
    Recent,
    /// A slow transfer is in flight.
    Current,
}

#[derive(Default)]
pub(super) struct BacklogDetector {
    in_transit_since: Option<Instant>,
    recent_until: Option<Instant>,
}

impl BacklogDetector {
    /// Records whether a frame is partly read or written. Links with only small frames don't read the clock.
    pub(super) fn observe(
        &mut self,
        is_in_transit: bool,
        now: impl FnOnce() -> Instant,
    ) -> Backlog {
        if !is_in_transit && self.in_transit_since.or(self.recent_until).is_none() {
            return Backlog::None;
        }
        let now = now();
        let since = self.in_transit_since.unwrap_or(now);
        self.in_transit_since = is_in_transit.then_some(since);
        let took = now - since;
        if took >= SLOW_AFTER {
            let until = now + (took * MEMORY_FACTOR).min(MEMORY_MAX);
            self.recent_until = self.recent_until.max(Some(until));
            if is_in_transit {
                return Backlog::Current;
            }
        }
        self.recent_until.take_if(|until| *until <= now);
        self.recent_until.map_or(Backlog::None, |_| Backlog::Recent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::clock;
    use proptest::collection::vec;
    use proptest::prelude::*;

    proptest! {
        /// Each frame arrives in several reads, with pauses as on a full uplink.
        #[test]
        fn slow_download_has_a_backlog_after_every_read(frames in vec(vec(300..5_000u64, 2..9), 2..20)) {
            let mut detector = BacklogDetector::default();
            let mut now = clock::now();
            for (frame, pauses) in frames.iter().enumerate() {
                for (read, pause) in pauses.iter().enumerate() {
                    now += Duration::from_millis(*pause);
                    let backlog = detector.observe(read + 1 < pauses.len(), || now);
                    prop_assert_eq!(backlog == Backlog::None, (frame, read) == (0, 0));
                }
            }
            prop_assert_eq!(detector.observe(false, || now + MEMORY_MAX), Backlog::None);
        }
    }

    #[test]
    fn short_delay_on_a_fast_link_is_soon_forgotten() {
        let mut detector = BacklogDetector::default();
        let start = clock::now();
        for (ms, is_in_transit, expected) in [
            (0, true, Backlog::None),
            (4, false, Backlog::None),
            (10, true, Backlog::None),
            (15, true, Backlog::Current),
            (16, false, Backlog::Recent),
            (136, false, Backlog::None),
        ] {
            let backlog = detector.observe(is_in_transit, || start + Duration::from_millis(ms));
            assert_eq!(backlog, expected, "at {ms} ms");
        }
    }
}
