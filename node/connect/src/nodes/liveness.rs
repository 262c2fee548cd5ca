//! Decides when an unresponsive node gets no new calls, and when its calls in flight are aborted (C-LOC-2). It reads no clock.

use std::time::Duration;
use tokio::time::Instant;

/// The time without a received byte, besides three round trips, after which new calls need another connection.
const SUSPECT_AFTER: Duration = Duration::from_millis(1_500);

/// The shortest silence after which calls are aborted. It applies if another connection has shown that the network works.
const LOST_AFTER_MIN: Duration = Duration::from_secs(30);

/// The longest one. A node keeps a session's streams through a gap of 2 minutes (C-LSN-4d), and TCP's next retransmission may come
/// 2 minutes after that.
pub(super) const LOST_AFTER_MAX: Duration = Duration::from_secs(300);

/// The signs of life of one node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Liveness {
    /// When any connection to it last received data.
    pub(super) last_read: Instant,
    pub(super) round_trip: Duration,
    /// When another connection has replaced it, which shows that this machine's network works.
    pub(super) replaced: Option<Instant>,
}

impl Liveness {
    pub(super) fn is_suspect(&self, now: Instant) -> bool {
        now - self.last_read >= SUSPECT_AFTER + 3 * self.round_trip
    }

    pub(super) fn is_lost(&self, now: Instant) -> bool {
        let gap = self
            .replaced
            .and_then(|at| at.checked_duration_since(self.last_read));
        // TCP doubles its timeouts, so it may stay silent for as long again after a gap.
        let limit = gap.map_or(LOST_AFTER_MAX, |gap| {
            LOST_AFTER_MAX.min(LOST_AFTER_MIN + 2 * gap)
        });
        now - self.last_read >= limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-LOC-2b.
    #[test]
    fn c_loc_2_node_is_lost_sooner_if_another_one_responds() {
        let start = pontoon_net::clock::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (last_read, replaced, lost) in [
            (0, None, 300),
            (0, Some(2), 34),
            (0, Some(40), 110),
            (0, Some(120), 270),
            (0, Some(200), 300),
            (10, Some(2), 310),
        ] {
            let liveness = Liveness {
                last_read: at(last_read),
                round_trip: Duration::ZERO,
                replaced: replaced.map(at),
            };
            assert!(
                !liveness.is_lost(at(lost - 1)) && liveness.is_lost(at(lost)),
                "{liveness:?}"
            );
        }
    }
}
