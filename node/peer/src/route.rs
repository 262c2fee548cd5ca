//! Chooses the path of all connections to one peer: direct, or a [detour](super::detour) through a third node.
//!
//! ```text
//!            a probe through an intermediate succeeds, and then a direct one fails
//!   Direct ─────────────────────────────────────────────────────────────────────────▶ Via
//!          ◀─────────────────────────────────────────────────────────────────────────
//!            direct probes have succeeded for 45 s, or they succeed and no detour does
//! ```
//!
//! A probe is a large ping on a new connection, so it changes the state of no link, and fails on a path that drops large packets. A
//! node names the peers that it can't reach in its pings, and the responses report which nodes can. A healthy cluster sends no probes.

use super::link::{Dialer, Link, Path, PeerAddress};
use super::{Class, Peers, peer_client};
use futures::FutureExt as _;
use parking_lot::Mutex;
use pontoon_net::{clock, tasks};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::task::AbortOnDropHandle;

/// The minimum time between two probes of one kind.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);

/// The timeout of a probe's ping.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// Fills a packet of any common size, jumbo frames included.
const PROBE_PADDING: &[u8] = &[0; 10 * 1024];

/// How long the direct path must work before it replaces a working detour. A link that flaps faster is not used.
const STABLE_AFTER: Duration = Duration::from_secs(45);

/// A detour that is in use.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Detour {
    /// The intermediate node.
    pub via: NodeId,
    /// The error of the direct connection when the detour began.
    pub cause: Arc<str>,
}

/// The path to one peer, with its links.
pub(super) struct Route {
    dialer: Dialer,
    shared: Arc<Shared>,
    links: BTreeMap<Class, Arc<Link>>,
    _task: AbortOnDropHandle<()>,
}

struct Shared {
    path: watch::Sender<Path>,
    /// See [`Detour::cause`].
    cause: Mutex<Arc<str>>,
    /// Notified after each round of pings, unless the direct path works.
    check: Notify,
}

impl Route {
    pub(super) fn new(dialer: Dialer) -> Self {
        let shared = Arc::new(Shared {
            path: watch::Sender::new(Path::Direct),
            cause: Mutex::default(),
            check: Notify::new(),
        });
        let router = Router {
            dialer: dialer.clone(),
            shared: shared.clone(),
            failed: BTreeSet::new(),
            next_probe: clock::now(),
        };
        let task = tasks::spawn(tasks::Kind::Worker, "peer route", router.run().map(drop));
        Self {
            dialer,
            shared,
            links: BTreeMap::new(),
            _task: AbortOnDropHandle::new(task),
        }
    }

    pub(super) fn peer(&self) -> &Arc<PeerAddress> {
        &self.dialer.peer
    }

    /// The link of a class, which starts dialing at its first use.
    pub(super) fn link(&mut self, class: Class) -> Arc<Link> {
        let open = || {
            let dialer = Dialer {
                class,
                ..self.dialer.clone()
            };
            Link::open(dialer, self.shared.path.subscribe())
        };
        self.links.entry(class).or_insert_with(open).clone()
    }

    fn path(&self) -> Path {
        *self.shared.path.borrow()
    }
}

impl Peers {
    /// The detour to a node, if there is one and the node responds.
    pub fn detour(&self, node: NodeId) -> Option<Detour> {
        self.rtt(node)?;
        let routes = self.routes();
        let route = routes.get(&node)?;
        let Path::Via(via) = route.path() else {
            return None;
        };
        let cause = route.shared.cause.lock().clone();
        Some(Detour { via, cause })
    }

    /// The round trip to a node, if all connections to it are direct and work.
    pub(super) fn direct_rtt(&self, node: NodeId) -> Option<Duration> {
        let rtt = self.0.pings.least(node).or_else(|| self.rtt(node))?;
        (!self.is_unreached(node)).then_some(rtt)
    }

    /// The nodes that have a detour, or may need one.
    pub(super) fn unreached(&self) -> Vec<NodeId> {
        let mut nodes = self.known();
        nodes.retain(|node| self.is_unreached(*node));
        nodes
    }

    /// Has the routes to those nodes act on the latest pings.
    pub(super) fn check_routes(&self) {
        for node in self.unreached() {
            self.routes()
                .get(&node)
                .inspect(|route| route.shared.check.notify_one());
        }
    }

    fn is_unreached(&self, node: NodeId) -> bool {
        self.path_fails(node)
            || self
                .routes()
                .get(&node)
                .is_some_and(|route| route.path() != Path::Direct)
    }

    /// Whether the last ping to a node has failed, or the last dial of one of its links.
    fn path_fails(&self, node: NodeId) -> bool {
        let has_link_down = |route: &Route| route.links.values().any(|link| link.is_down());
        self.0.pings.has_missed(node) || self.routes().get(&node).is_some_and(has_link_down)
    }

    /// The nodes that offer a detour to `to`.
    fn intermediates(&self, to: NodeId) -> Vec<Intermediate> {
        let offer = |node| {
            Some(Intermediate {
                round_trip: self.0.pings.offer(node, to)? + self.direct_rtt(node)?,
                is_leaving: self.is_leaving(node),
                node,
            })
        };
        self.known().into_iter().filter_map(offer).collect()
    }

    fn is_leaving(&self, node: NodeId) -> bool {
        self.state(node)
            .is_some_and(|state| state.stopping || state.stage() != pb::node_state::Stage::Serving)
    }
}

/// A node that offers a detour.
#[derive(Clone, Copy, Debug)]
struct Intermediate {
    node: NodeId,
    /// The round trip of the whole detour.
    round_trip: Duration,
    /// It drains, and will probably exit.
    is_leaving: bool,
}

/// Chooses the intermediate with the shortest path. The current one keeps its place unless it has failed or is leaving.
fn choose(offers: &[Intermediate], current: Path, failed: &BTreeSet<NodeId>) -> Option<NodeId> {
    let rank = |offer: &&Intermediate| {
        let is_new = current != Path::Via(offer.node);
        (
            failed.contains(&offer.node),
            offer.is_leaving,
            is_new,
            offer.round_trip,
        )
    };
    Some(offers.iter().min_by_key(rank)?.node)
}

/// The task that changes a route's path.
struct Router {
    dialer: Dialer,
    shared: Arc<Shared>,
    /// The intermediates whose probes have failed since all were last tried.
    failed: BTreeSet<NodeId>,
    next_probe: Instant,
}

impl Router {
    /// Runs until the [`Peers`] are dropped.
    async fn run(mut self) -> Option<()> {
        let peer = self.dialer.peer.clone();
        loop {
            self.shared.check.notified().await;
            if !self.peers()?.path_fails(self.dialer.node) {
                continue;
            }
            let Some((via, round_trip)) = self.probe_detour().await else {
                continue;
            };
            // The peer may just have started, and the links not have dialed again yet.
            let Err(cause) = probe(&self.dialer, Path::Direct).await else {
                continue;
            };
            tracing::warn!(
                node = peer.name,
                "cannot reach a peer directly; using a detour: {cause}"
            );
            *self.shared.cause.lock() = cause;
            self.switch(Path::Via(via), Some(round_trip));

            let dialer = self.dialer.clone();
            let is_direct_up = AtomicBool::new(false);
            let round_trip = tokio::select! {
                biased;
                round_trip = direct_is_stable(&dialer, &is_direct_up) => Some(round_trip),
                _ = self.maintain_detour(&is_direct_up) => None,
            };
            tracing::info!(node = peer.name, "direct connection to a peer restored");
            self.switch(Path::Direct, round_trip);
        }
    }

    /// Replaces an intermediate that fails or leaves. Returns once no detour works, and the direct path does.
    async fn maintain_detour(&mut self, is_direct_up: &AtomicBool) -> Option<()> {
        let node = self.dialer.node;
        loop {
            self.shared.check.notified().await;
            let current = *self.shared.path.borrow();
            let fails = self.peers()?.path_fails(node);
            let best = choose(&self.offers()?, current, &self.failed);
            if !fails && best.is_none_or(|via| current == Path::Via(via)) {
                continue;
            }
            if let Some((via, round_trip)) = self.probe_detour().await {
                self.switch(Path::Via(via), Some(round_trip));
            } else if fails
                && self.have_all_failed(&self.offers()?)
                && is_direct_up.load(Ordering::Relaxed)
            {
                return Some(());
            }
        }
    }

    fn offers(&self) -> Option<Vec<Intermediate>> {
        Some(self.peers()?.intermediates(self.dialer.node))
    }

    fn have_all_failed(&self, offers: &[Intermediate]) -> bool {
        offers.iter().all(|offer| self.failed.contains(&offer.node))
    }

    /// Probes the best intermediate, and returns it with the detour's round trip if it works.
    async fn probe_detour(&mut self) -> Option<(NodeId, Duration)> {
        sleep_until(self.next_probe).await;
        let offers = self.offers()?;
        if self.have_all_failed(&offers) {
            self.failed.clear();
        }
        let via = choose(&offers, *self.shared.path.borrow(), &self.failed)?;
        self.next_probe = clock::now() + PROBE_INTERVAL;
        match probe(&self.dialer, Path::Via(via)).await {
            Ok(round_trip) => {
                self.failed.clear();
                Some((via, round_trip))
            }
            Err(cause) => {
                tracing::debug!(node = self.dialer.peer.name, %cause, "a detour does not work");
                self.failed.insert(via);
                None
            }
        }
    }

    /// Moves the links to a path. If it is the current one, those that are down dial again.
    fn switch(&self, path: Path, round_trip: Option<Duration>) {
        if self.shared.path.send_replace(path) != path
            && let Some((peers, round_trip)) = self.peers().zip(round_trip)
        {
            peers.0.pings.reset_rtt(self.dialer.node, round_trip);
        }
    }

    fn peers(&self) -> Option<Peers> {
        self.dialer.peers.upgrade().map(Peers)
    }
}

/// Probes the direct path until it has worked for [`STABLE_AFTER`], and returns its round trip. `is_up` gets each result.
async fn direct_is_stable(dialer: &Dialer, is_up: &AtomicBool) -> Duration {
    let mut up_since = None;
    loop {
        sleep(PROBE_INTERVAL).await;
        let probed = probe(dialer, Path::Direct).await;
        is_up.store(probed.is_ok(), Ordering::Relaxed);
        match probed {
            Ok(round_trip) if up_since.get_or_insert_with(clock::now).elapsed() >= STABLE_AFTER => {
                return round_trip;
            }
            Ok(_) => {}
            Err(_) => up_since = None,
        }
    }
}

/// Pings the peer on a new connection, and returns the round trip.
async fn probe(dialer: &Dialer, path: Path) -> Result<Duration, Arc<str>> {
    let (channel, _) = dialer.connect(path).await.map_err(|error| error.cause)?;
    let request = pb::PingRequest {
        envelope: dialer.peers.upgrade().map(|peers| Peers(peers).envelope()),
        padding: PROBE_PADDING.into(),
        ..pb::PingRequest::default()
    };
    let address = &dialer.peer.address;
    let sent = clock::now();
    match clock::within(PING_TIMEOUT, peer_client(channel).ping(request)).await {
        Some(Ok(reply)) if reply.get_ref().node == u64::from(dialer.node.0) => Ok(sent.elapsed()),
        Some(Ok(_)) => Err(format!("a different node responds at {address}").into()),
        Some(Err(status)) => Err(format!("{address}: {}", status.message()).into()),
        None => Err(format!("{address} accepts connections, but does not respond to a large ping: it may hang, or the path may have too small an MTU").into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shortest_detour_is_chosen_and_kept_until_it_fails_or_leaves() {
        for (current, failed, leaving, expected) in [
            (Path::Direct, 0, 0, 2),
            (Path::Direct, 2, 0, 3),
            (Path::Direct, 0, 2, 3),
            (Path::Via(NodeId(1)), 0, 0, 1),
            (Path::Via(NodeId(1)), 1, 0, 2),
            (Path::Via(NodeId(1)), 2, 1, 3),
        ] {
            let offers = [(1, 90), (2, 30), (3, 60)].map(|(node, ms)| Intermediate {
                node: NodeId(node),
                round_trip: Duration::from_millis(ms),
                is_leaving: node == leaving,
            });
            assert_eq!(
                choose(&offers, current, &[NodeId(failed)].into()),
                Some(NodeId(expected))
            );
        }
    }
}
