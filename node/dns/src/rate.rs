//! Response rate limiting for DNS over UDP, against reflection attacks.
//!
//! Queries with a spoofed source would make this node flood a victim. So each prefix, an IPv4 /24 or an IPv6 /56, has a
//! token bucket. Over the limit, every second query gets a truncated response that is no longer than the query, and the
//! others are dropped. A real client then retries over TCP, and a victim sees no amplification.
//!
//! Does no I/O. Time is passed in as a duration since any fixed instant.

use pontoon_net::rate::{Bucket, Rate};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::net::IpAddr;
use std::time::Duration;

/// Maximum number of tracked prefixes: about 64 bytes each, 1 MB in total. Further prefixes share one bucket, so a
/// flood from many sources denies UDP responses to new sources, but uses no more memory.
const PREFIXES_MAX: usize = 16_384;

/// How often refilled buckets are evicted while the table is full. A sweep takes a millisecond.
const SWEEP: Duration = Duration::from_secs(1);

/// The limiter's decision for one query.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum RateDecision {
    Respond,
    Truncate,
    Drop,
}

/// The state of one prefix.
#[derive(Clone, Debug)]
struct Source {
    bucket: Bucket,
    /// Whether the last query over the limit got a truncated response. If so, the next one is dropped.
    truncated: bool,
}

/// The buckets of all sources.
#[derive(Debug)]
pub(super) struct Limiter {
    rate: Rate,
    sources: BTreeMap<u64, Source>,
    others: Source,
    swept: Duration,
}

impl Limiter {
    pub(super) fn new(per_second: u32) -> Self {
        let rate = Rate::per_second(per_second);
        Self {
            rate,
            sources: BTreeMap::new(),
            others: Source::new(rate, Duration::ZERO),
            swept: Duration::ZERO,
        }
    }

    /// Takes one token from the bucket of `source`.
    pub(super) fn check(&mut self, now: Duration, source: IpAddr) -> RateDecision {
        let prefix = prefix(source);
        let rate = self.rate;
        if self.sources.len() >= PREFIXES_MAX
            && !self.sources.contains_key(&prefix)
            && now >= self.swept + SWEEP
        {
            self.swept = now;
            self.sources.retain(|_, source| {
                source.bucket.refill(rate, now);
                !source.bucket.is_full(rate)
            });
        }
        let room = self.sources.len() < PREFIXES_MAX;
        let source = match self.sources.entry(prefix) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) if room => new.insert(Source::new(rate, now)),
            Entry::Vacant(_) => &mut self.others,
        };
        if source.bucket.try_take(rate, now) {
            return RateDecision::Respond;
        }
        source.truncated = !source.truncated;
        if source.truncated {
            RateDecision::Truncate
        } else {
            RateDecision::Drop
        }
    }
}

impl Source {
    fn new(rate: Rate, now: Duration) -> Self {
        Self {
            bucket: Bucket::full(rate, now),
            truncated: false,
        }
    }
}

/// The source's prefix as a number. The highest bit distinguishes the address families.
pub(super) fn prefix(source: IpAddr) -> u64 {
    match source.to_canonical() {
        IpAddr::V4(four) => 1 << 63 | u64::from(four.to_bits() >> 8),
        IpAddr::V6(six) => (six.to_bits() >> 72) as u64,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::Ipv4Addr;

    const S: Duration = Duration::from_secs(1);

    fn many(limiter: &mut Limiter, now: Duration, source: &str, times: u32) -> [u32; 3] {
        let mut counts = [0; 3];
        for _ in 0..times {
            let verdict = limiter.check(now, source.parse().unwrap());
            counts[verdict as usize] += 1;
        }
        counts
    }

    #[test]
    fn prefixes_are_limited_independently() {
        let mut limiter = Limiter::new(10);
        assert_eq!(many(&mut limiter, S, "192.0.2.1", 30), [10, 10, 10]);
        assert_eq!(many(&mut limiter, S, "192.0.2.200", 4), [0, 2, 2]);
        assert_eq!(many(&mut limiter, S, "::ffff:192.0.2.9", 2), [0, 1, 1]);
        assert_eq!(many(&mut limiter, S, "192.0.3.1", 5), [5, 0, 0]);
        assert_eq!(many(&mut limiter, S, "2001:db8:0:1::1", 11), [10, 1, 0]);
        assert_eq!(many(&mut limiter, S, "2001:db8:0:2::1", 1), [0, 0, 1]);
        assert_eq!(many(&mut limiter, S, "2001:db8:0:100::1", 1), [1, 0, 0]);
        let later = S + S / 2;
        assert_eq!(many(&mut limiter, later, "192.0.2.1", 6), [5, 1, 0]);
        assert_eq!(many(&mut limiter, 99 * S, "192.0.2.1", 11)[0], 10);
    }

    #[test]
    fn new_prefixes_share_a_bucket_when_the_table_is_full() {
        let mut limiter = Limiter::new(2);
        for number in 0..PREFIXES_MAX as u32 {
            limiter.check(S, Ipv4Addr::from(number << 8).into());
        }
        assert_eq!(limiter.sources.len(), PREFIXES_MAX);
        let unknown = ["250.0.0.1", "250.0.1.1", "250.0.2.1"];
        let verdicts = unknown.map(|one| limiter.check(S, one.parse().unwrap()));
        assert_eq!(
            verdicts,
            [
                RateDecision::Respond,
                RateDecision::Respond,
                RateDecision::Truncate
            ]
        );
        assert_eq!(
            many(&mut limiter, S, "0.0.1.1", 1),
            [1, 0, 0],
            "it is known"
        );
        assert_eq!(many(&mut limiter, 3 * S, "250.0.3.1", 1), [1, 0, 0]);
        assert_eq!(limiter.sources.len(), 1, "the others were full again");
    }
}
