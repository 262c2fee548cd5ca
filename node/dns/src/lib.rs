//! An authoritative DNS server for the cluster's zone. It directs clients to the nearest ready nodes.
//!
//! ```text
//! snapshot ──▶ liveness ──▶ view ──▶ answer ◀── query ◀── udp, tcp
//! ```
//!
//! [`zone`] defines the names, [`liveness`] tracks which nodes are ready, [`view`] orders regions by distance,
//! [`answer`] implements the protocol, and [`rate`] limits each source. [`prefixes`] maps client addresses to
//! regions, and [`geo`] to locations. [`status`] reports to operators, and [`probe`] tests the servers of other nodes.
//! This file keeps the view current, and resolves the host names that nodes advertise for `liveness`. Queries
//! read the view without a lock.
//!
//! The server is off unless `[dns_service]` has a listen address; see `docs/guides/dns.md`. Not supported: DNSSEC, zone
//! transfers, updates, cookies (RFC 7873), DNS over TLS or HTTPS.

mod answer;
mod counters;
mod geo;
mod liveness;
mod location;
mod prefixes;
pub mod probe;
mod query;
mod rate;
mod settings;
mod status;
mod tcp;
#[cfg(test)]
mod tests;
mod udp;
mod view;
mod zone;

pub use counters::Counters;
pub use liveness::{Member, Report, Snapshot};
pub use location::Location;
pub use prefixes::{PREFIXES_MAX, Prefix, Prefixes};
pub use settings::{DnsService, GeoFile, Zone};
pub use view::{Isolation, Region, Service};

use answer::Transport;
use arc_swap::{ArcSwap, ArcSwapOption};
use futures::future::join_all;
use geo::file::{Loaded, Watcher};
use liveness::{Hosts, Liveness};
use pontoon_net::socket::{TcpListener, UdpSocket};
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, discovery, random};
use pontoon_proto::id::RegionId;
use pontoon_raft::wakes;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use view::View;

/// How often the view is rebuilt, and so the longest delay until responses reflect a change.
const VIEW_EVERY: Duration = Duration::from_millis(250);

/// How often advertised names are resolved. Discovery caches results for their TTL, so most lookups send no query.
const RESOLVE_EVERY: Duration = Duration::from_secs(1);

/// Maximum number of advertised names that are resolved. The lookups run concurrently.
const HOSTS_MAX: usize = 256;

/// The server's sockets, both bound to the same address.
#[derive(Debug)]
pub struct Sockets {
    /// The UDP socket.
    pub udp: UdpSocket,
    /// The TCP listener.
    pub tcp: TcpListener,
}

/// Returns a snapshot of the cluster without blocking.
pub type Observe = Arc<dyn Fn() -> Snapshot + Send + Sync>;

/// The DNS server of a node.
#[derive(Clone)]
pub struct Server(Arc<Shared>);

/// The state shared by the server's tasks.
struct Shared {
    settings: DnsService,
    /// `None` until enough of the cluster is known.
    view: ArcSwapOption<View>,
    hosts: ArcSwap<Hosts>,
    wanted: ArcSwap<BTreeSet<Arc<str>>>,
    geo: Arc<ArcSwap<Loaded>>,
    counters: Arc<Counters>,
    started: Instant,
}

impl Server {
    /// Creates a server that is not started yet.
    pub fn new(settings: DnsService) -> Self {
        Self(Arc::new(Shared {
            settings,
            view: ArcSwapOption::empty(),
            hosts: ArcSwap::default(),
            wanted: ArcSwap::default(),
            geo: Arc::default(),
            counters: Arc::default(),
            started: clock::now(),
        }))
    }

    /// The region to which DNS leads a client while all regions are ready, if its address decides that.
    pub fn locate(&self, client: IpAddr) -> Option<RegionId> {
        let view = self.0.view.load();
        let view = view.as_deref()?;
        view.home(
            view.origin(&self.0.settings.zone.prefixes, Prefix::of(client, u8::MAX))
                .0,
        )
    }

    /// Starts its tasks, and returns its counters. A simulated node has no `sockets`.
    pub fn start(&self, observe: Observe) -> Arc<Counters> {
        let shared = &self.0;
        if let Some(file) = &shared.settings.geo_file {
            let follow = Watcher::new(file.clone()).follow(shared.geo.clone());
            tasks::spawn(Kind::Worker, "city database", follow);
        }
        let liveness = Liveness::new(shared.settings.listen.ip().is_loopback());
        let view = keep_view(shared.clone(), liveness, observe);
        tasks::spawn(Kind::Critical, "DNS view", view);
        let hosts = resolve_hosts(shared.clone());
        tasks::spawn(Kind::Critical, "DNS host names", hosts);
        shared.counters.clone()
    }

    /// Responds to the queries on these sockets.
    pub fn listen(&self, sockets: Sockets) {
        tasks::spawn(
            Kind::Critical,
            "DNS by UDP",
            udp::serve(Arc::new(sockets.udp), self.0.clone()),
        );
        tasks::spawn(
            Kind::Critical,
            "DNS by TCP",
            tcp::serve(sockets.tcp, self.0.clone()),
        );
    }

    /// Whether it knows enough of the cluster to respond.
    pub fn has_view(&self) -> bool {
        self.0.view.load().is_some()
    }
}

impl Shared {
    fn now(&self) -> Duration {
        self.started.elapsed()
    }

    /// Returns the response to a message, or `None` if it is dropped.
    fn answer(&self, bytes: &[u8], from: SocketAddr, transport: Transport) -> Option<Vec<u8>> {
        let view = self.view.load();
        // With a counter, a client that alternates between A and AAAA could always get the same order.
        let rotation = u32::from_le_bytes(random::bytes()) as usize;
        let view = view.as_deref();
        match answer::answer(
            &self.settings.zone,
            view,
            bytes,
            from.ip(),
            transport,
            rotation,
        ) {
            Ok(reply) => {
                let question = reply.question.as_ref();
                self.counters
                    .answered(reply.outcome, question, from, self.now());
                Some(reply.bytes)
            }
            Err(dropped) => {
                self.counters.dropped(dropped);
                None
            }
        }
    }
}

/// Keeps the view current, and logs each unusable advertised address once.
async fn keep_view(shared: Arc<Shared>, mut liveness: Liveness, observe: Observe) {
    let mut said = BTreeSet::new();
    loop {
        let snapshot = observe();
        let (wanted, unusable) =
            liveness.advertised(&snapshot, |host| shared.settings.zone.contains(host));
        let hosts = shared.hosts.load();
        let mut names = wanted.iter().take(HOSTS_MAX);
        let looked_up = names.all(|host| hosts.contains_key(&**host));
        let mut view = liveness.view(shared.now(), &snapshot, &hosts, looked_up);
        if let Some((view, database)) = view.as_mut().zip(shared.geo.load().database.clone()) {
            view.locate_regions(database);
        }
        let known = shared.view.load().is_some();
        if view.is_some() && !known {
            tracing::info!(zone = %shared.settings.zone.name, "serving DNS queries");
        }
        shared.view.store(view.map(Arc::new));
        for one in unusable.difference(&said) {
            let liveness::Unusable {
                node,
                service,
                advertised,
                why,
            } = one;
            tracing::warn!(
                node,
                service,
                advertised,
                "omitting an advertised address from DNS responses: {why}"
            );
        }
        said = unusable;
        if **shared.wanted.load() != wanted {
            shared.wanted.store(Arc::new(wanted));
        }
        wakes::pause(VIEW_EVERY).await;
    }
}

/// Periodically resolves the names that nodes advertise, and logs when a lookup starts to fail.
async fn resolve_hosts(shared: Arc<Shared>) {
    let mut failed: BTreeSet<Arc<str>> = BTreeSet::new();
    loop {
        let wanted = shared.wanted.load_full();
        let found = wanted.iter().take(HOSTS_MAX).map(async |host| {
            // The port is irrelevant.
            let found = discovery::resolve(&format!("{host}:1")).await;
            (host.clone(), found)
        });
        let mut hosts = Hosts::new();
        for (host, found) in join_all(found).await {
            let addresses = match found {
                Ok(sockets) => {
                    failed.remove(&host);
                    let addresses: BTreeSet<_> = sockets.iter().map(SocketAddr::ip).collect();
                    Some(addresses.into_iter().collect())
                }
                Err(error) => {
                    if failed.insert(host.clone()) {
                        tracing::warn!(%error, %host, "omitting an advertised name from DNS responses: it can't be resolved");
                    }
                    None
                }
            };
            hosts.insert(host.to_string(), addresses);
        }
        failed.retain(|host| wanted.contains(host));
        if **shared.hosts.load() != hosts {
            shared.hosts.store(Arc::new(hosts));
        }
        wakes::pause(RESOLVE_EVERY).await;
    }
}
