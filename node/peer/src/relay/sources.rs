//! Rate-limits source addresses whose relayed tickets are rejected, because each costs an RPC between two nodes.
//!
//! Pure: times are durations since any fixed instant. Valid tickets are not counted, so a well-behaved source is never
//! throttled, however many tunnels it opens.

use pontoon_net::rate::{Bucket, Rate};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

/// A burst of 1000 rejections per source, and 100 more per second. A load balancer is a single source for all sidecars behind
/// it, and a node's restart invalidates all its tickets in flight.
const RATE: Rate = Rate {
    per_1000s: 100_000,
    burst: 1000,
};

/// The maximum number of tracked sources, at about 64 bytes each. Further sources are not throttled.
const SOURCES_MAX: usize = 4096;

/// A token bucket of rejections for each source.
#[derive(Debug, Default)]
pub struct Sources(BTreeMap<IpAddr, Bucket>);

impl Sources {
    /// Whether another ticket from this source may be relayed.
    pub fn may(&mut self, now: Duration, source: IpAddr) -> bool {
        self.0.get_mut(&source).is_none_or(|bucket| {
            bucket.refill(RATE, now);
            bucket.wait(RATE).is_zero()
        })
    }

    /// Records that another node has rejected a ticket from this source.
    pub fn refused(&mut self, now: Duration, source: IpAddr) {
        if self.0.len() >= SOURCES_MAX && !self.0.contains_key(&source) {
            self.0.retain(|_, bucket| {
                bucket.refill(RATE, now);
                !bucket.is_full(RATE)
            });
            if self.0.len() >= SOURCES_MAX {
                return;
            }
        }
        let bucket = self
            .0
            .entry(source)
            .or_insert_with(|| Bucket::full(RATE, now));
        bucket.refill(RATE, now);
        bucket.take();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    #[test]
    fn only_the_source_of_bad_tickets_is_throttled() {
        let bad = [1, 1, 1, 1].into();
        let good = [2, 2, 2, 2].into();
        let mut sources = Sources::default();
        let mut judged = 0;
        while sources.may(Duration::ZERO, bad) {
            sources.refused(Duration::ZERO, bad);
            judged += 1;
        }
        assert_eq!(judged, RATE.burst);
        assert!(sources.may(Duration::ZERO, good));
        assert!(sources.may(Duration::from_millis(10), bad));
    }

    #[test]
    fn tracked_sources_are_limited() {
        let mut sources = Sources::default();
        for n in 0..SOURCES_MAX as u32 + 10 {
            sources.refused(Duration::ZERO, Ipv4Addr::from(n).into());
        }
        assert_eq!(sources.0.len(), SOURCES_MAX);
        sources.refused(Duration::from_secs(1), Ipv4Addr::from(u32::MAX).into());
        assert_eq!(sources.0.len(), 1);
    }
}
