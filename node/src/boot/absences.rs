//! Notices when another region has a ready node again, so that this node closes the connections that DNS sent here meanwhile
//! (C-LSN-7).

use super::dns::{BROWSER_CACHE, report};
use super::facts;
use super::parts::Parts;
use pontoon_net::clock;
use pontoon_net::drain::Draining;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::id::RegionId;
use pontoon_proxy::Absences;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

const INTERVAL: Duration = Duration::from_secs(1);

/// The number of consecutive checks without a ready node that begin an absence. A single one is probably a lost ping.
const MISSES_MIN: u32 = 2;

/// How much earlier than this node a client or another DNS server may notice an absence.
const NOTICED_EARLIER: Duration = Duration::from_secs(5);

/// How long an external DNS service may take to name a region again: its health checks, and the lifetime of its records.
const EXTERNAL_DNS: Duration = Duration::from_secs(120);

/// The state of one other region.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Presence {
    #[default]
    Ready,
    Absent {
        since: Instant,
    },
    /// DNS may still lead its clients here.
    Returning {
        since: Instant,
        until: Instant,
    },
}

impl Presence {
    /// Returns the start of an absence once DNS has had `notice` to follow its end.
    fn step(&mut self, is_ready: bool, notice: Duration, now: Instant) -> Option<Instant> {
        let (next, ended) = match (*self, is_ready) {
            (Self::Ready, true) => (Self::Ready, None),
            (Self::Ready, false) => (Self::Absent { since: now }, None),
            (Self::Absent { since } | Self::Returning { since, .. }, false) => {
                (Self::Absent { since }, None)
            }
            (Self::Absent { since }, true) => (
                Self::Returning {
                    since,
                    until: now + notice,
                },
                None,
            ),
            (Self::Returning { since, until }, true) if now >= until => (Self::Ready, Some(since)),
            (returning @ Self::Returning { .. }, true) => (returning, None),
        };
        *self = next;
        ended
    }
}

/// The checks of one other region.
#[derive(Debug, Default)]
struct Watched {
    misses: u32,
    presence: Presence,
    /// The end of its last absence, until browsers have forgotten that.
    returned: Option<Instant>,
}

impl Watched {
    /// As [`Presence::step`], but ignores single misses.
    fn check(&mut self, is_ready: bool, notice: Duration, now: Instant) -> Option<Instant> {
        self.misses = if is_ready {
            0
        } else {
            self.misses.saturating_add(1)
        };
        self.presence.step(self.misses < MISSES_MIN, notice, now)
    }
}

/// Starts watching the other regions.
pub(super) fn watch(parts: &Parts, draining: Draining) -> Arc<Absences> {
    let absences = Arc::<Absences>::default();
    let cluster = parts.cluster.clone();
    let peers = parts.peers.clone();
    let config = parts.config.clone();
    let notice = config
        .dns_service
        .as_ref()
        .map_or(EXTERNAL_DNS, |_| config.drain_notice());
    let is_ready = facts::ready(parts, draining);
    let ended = Arc::clone(&absences);
    let dns = parts.dns.clone();
    tasks::spawn(Kind::Critical, "absent regions", async move {
        let mut regions = BTreeMap::<RegionId, Watched>::new();
        let mut ticks = wakes::ticks(INTERVAL);
        loop {
            ticks.tick().await;
            let now = clock::now();
            let catalog = cluster.catalog().state();
            let own = catalog.region_by_name(&config.region).map(|own| own.number);
            for region in catalog
                .regions()
                .filter(|region| region.name != config.region)
            {
                let mut nodes = catalog
                    .members()
                    .filter(|node| node.region == region.number);
                let has_ready = nodes
                    .any(|node| report(&peers, node.at.node).is_some_and(|report| report.ready));
                let watched = regions.entry(region.number).or_default();
                // A starting node knows nothing of its peers yet, and DNS sends it no clients.
                if watched.presence == Presence::Ready && !has_ready && !is_ready() {
                    continue;
                }
                if let Some(since) = watched.check(has_ready, notice, now) {
                    tracing::info!(
                        region = region.name,
                        "a region is ready again; closing the client connections from its absence"
                    );
                    let dns = dns.clone();
                    // DNS would lead a client of this region here again.
                    let is_foreign = move |client| {
                        dns.as_ref()
                            .and_then(|dns| dns.locate(client))
                            .is_none_or(|home| Some(home) != own)
                    };
                    ended.add(
                        since.checked_sub(NOTICED_EARLIER).unwrap_or(since),
                        Box::new(is_foreign),
                    );
                    watched.returned = Some(now);
                }
                // Browsers have reconnected to the address in their caches.
                let returned = watched.returned.take_if(|at| now >= *at + BROWSER_CACHE);
                if let Some((since, dns)) = returned
                    .zip(dns.clone())
                    .filter(|_| watched.presence == Presence::Ready)
                {
                    let number = region.number;
                    ended.add(
                        since,
                        Box::new(move |client| dns.locate(client) == Some(number)),
                    );
                }
            }
        }
    });
    absences
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn c_lsn_7_absence_ends_once_the_region_has_been_ready_for_the_notice() {
        let began = clock::now();
        let at = |second: usize| began + Duration::from_secs(second as u64);
        // One character per second; the notice is 3 s.
        for (history, expected) in [
            ("+-++++++", None),
            ("+--++++", Some((2, 6))),
            ("+--+-++", Some((2, 6))),
            ("+--+--++++", Some((2, 9))),
            ("+-------", None),
        ] {
            let mut watched = Watched::default();
            let ended = history.chars().enumerate().find_map(|(second, state)| {
                Some((
                    watched.check(state == '+', Duration::from_secs(3), at(second))?,
                    second,
                ))
            });
            assert_eq!(
                ended,
                expected.map(|(since, second)| (at(since), second)),
                "{history}"
            );
        }
    }
}
