//! Emulates latency, loss and partitions between sites in user space, with a TCP proxy that delays the bytes of every
//! connection.
//!
//! Kernels without `netem` can't delay packets, and a container is rarely allowed to change its network. So each node
//! advertises an address of the emulator instead of its own. [`owner`] finds out which process has dialed it, and
//! [`emulator`] forwards the connection's bytes with the delays of that link.
//!
//! It emulates what an application sees of TCP. A lost segment arrives late, and so does everything behind it: loss
//! adds a retransmission timeout, and reordering, which TCP hides, is only seen as jitter. A partitioned direction
//! holds its bytes, as retransmission does, and releases them when it heals; no handshake succeeds meanwhile, though
//! the dialer's own kernel already reports a connection. A half-open connection loses all its packets permanently, so
//! only a timeout ends it.

pub mod emulator;
mod owner;
pub mod seed;

use seed::Seed;
use serde::Deserialize;
use std::collections::BTreeMap;
use std::time::Duration;

/// The minimal retransmission timeout of Linux's TCP (`TCP_RTO_MIN`).
const RETRANSMIT: Duration = Duration::from_millis(200);

/// An end of a link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Site {
    /// A node, by its index.
    Node(usize),
    /// A sidecar, by the index of its worker.
    Sidecar(usize),
    /// The clients of a region.
    Clients(usize),
}

/// One direction of the link between two sites.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct Link {
    /// Delay from one end to the other, in milliseconds.
    pub delay_ms: u64,
    /// Maximum of an additional random delay, in milliseconds.
    pub jitter_ms: u64,
    /// Share of chunks that are late by a retransmission, 0 to 1.
    pub loss: f64,
    /// Bandwidth in kilobits per second; 0 is unlimited.
    pub kbit: u64,
    /// The direction is partitioned: nothing passes.
    #[serde(skip)]
    pub cut: bool,
}

impl Link {
    /// The latency of a chunk, without its transmission time.
    pub fn latency(&self, seed: &mut Seed) -> Duration {
        let jitter = self.jitter_ms as f64 * seed.fraction();
        let delay = Duration::from_millis(self.delay_ms);
        let mut latency = delay + Duration::from_secs_f64(jitter / 1_000.0);
        if self.loss > 0.0 && seed.fraction() < self.loss {
            // A retransmission leaves after the timeout, which is never below the round trip.
            latency += RETRANSMIT.max(delay * 2);
        }
        latency
    }

    /// The time in which this many bytes occupy the link.
    pub fn transmission_time(&self, bytes: usize) -> Duration {
        match self.kbit {
            0 => Duration::ZERO,
            kbit => Duration::from_secs_f64(bytes as f64 * 8.0 / (kbit as f64 * 1_000.0)),
        }
    }
}

/// The links between all sites at one moment.
#[derive(Clone, Debug, Default)]
pub struct Links {
    regions: BTreeMap<Site, usize>,
    /// The links between regions.
    between: BTreeMap<(usize, usize), Link>,
    /// Links that a fault has changed.
    changed: BTreeMap<(Site, Site), Link>,
}

impl Links {
    /// Sets the region of a site.
    pub fn set_region(&mut self, site: Site, region: usize) {
        self.regions.insert(site, region);
    }

    /// The sites of a region, or of all.
    pub fn sites(&self, region: Option<usize>) -> Vec<Site> {
        let of = self.regions.iter();
        let of = of.filter(|(_, at)| region.is_none_or(|region| region == **at));
        of.map(|(site, _)| *site).collect()
    }

    /// Sets the link from one region to another.
    pub fn set_between(&mut self, from: usize, to: usize, link: Link) {
        self.between.insert((from, to), link);
    }

    /// Sets the round trip between two regions, half of it each way.
    pub fn set_round_trip(&mut self, one: usize, other: usize, round_trip: Duration) {
        let link = Link {
            delay_ms: round_trip.as_millis() as u64 / 2,
            ..Link::default()
        };
        self.set_between(one, other, link);
        self.set_between(other, one, link);
    }

    /// The link from one site to another.
    pub fn of(&self, from: Site, to: Site) -> Link {
        if let Some(link) = self.changed.get(&(from, to)) {
            return *link;
        }
        let region = |site| self.regions.get(&site).copied().unwrap_or_default();
        let between = self.between.get(&(region(from), region(to)));
        between.copied().unwrap_or_default()
    }

    /// Changes the link from one site to another, and no other link of their regions.
    pub fn change(&mut self, from: Site, to: Site, change: impl FnOnce(&mut Link)) {
        let mut link = self.of(from, to);
        change(&mut link);
        self.changed.insert((from, to), link);
    }

    /// Whether a fault has changed the link from one site to another.
    pub fn is_changed(&self, from: Site, to: Site) -> bool {
        self.changed.contains_key(&(from, to))
    }

    /// Undoes all changes of the link from one site to another.
    pub fn heal(&mut self, from: Site, to: Site) {
        self.changed.remove(&(from, to));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_defaults_to_its_regions_and_heals_back() {
        let one = Site::Node(0);
        let other = Site::Sidecar(3);
        let mut links = Links::default();
        links.set_region(one, 0);
        links.set_region(other, 1);
        links.set_round_trip(0, 1, Duration::from_millis(80));
        assert_eq!(links.of(one, other).delay_ms, 40);
        links.change(one, other, |link| link.cut = true);
        assert!(links.of(one, other).cut && !links.of(other, one).cut);
        assert_eq!(links.of(one, other).delay_ms, 40);
        links.heal(one, other);
        assert!(!links.of(one, other).cut);
    }

    #[test]
    fn loss_adds_latency_and_bandwidth_adds_transmission_time() {
        let mut seed = Seed::new(1);
        let lossy = Link {
            delay_ms: 30,
            loss: 0.25,
            ..Link::default()
        };
        let late = (0..4_000).filter(|_| lossy.latency(&mut seed) >= RETRANSMIT);
        let late = late.count();
        assert!((900..1_100).contains(&late), "{late}");
        let narrow = Link {
            kbit: 800,
            ..Link::default()
        };
        assert_eq!(narrow.transmission_time(1_000), Duration::from_millis(10));
    }
}
