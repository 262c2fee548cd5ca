//! The node's pool of idle links: connections from sidecars whose tunnel has ended, or that were dialed in advance. Keeps them
//! alive, refills the pool, and closes the surplus. `upstream::connect` opens tunnels on them.

use super::WorkerPort;
use super::dial_queue::DialFor;
use super::nodes::Nodes;
use crate::tunnel::Overrides;
use crate::tunnel::{CallKind, Transport, WorkerRef};
use parking_lot::Mutex;
use pontoon_net::link::Link;
use pontoon_net::metrics::GaugeGuard;
use pontoon_net::{clock, descriptors, tasks};
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::{NodeId, WorkerId};
use pontoon_proto::worker::OpenTunnel;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::task::{Context, Waker};
use std::time::Duration;
use tokio::time::{Instant, sleep};

/// The maximum number of idle links of a node; each sweep closes the oldest beyond it. Each costs a socket at both ends.
const TOTAL_MAX: usize = 4096;

/// The same for one worker. A page may load a few hundred assets concurrently, and each needs a link to an HTTP/1.1 worker.
const PER_WORKER_MAX: usize = 256;

/// How long a link beyond the sidecar's minimum stays idle. Its keepalives in that time cost about as much as a new handshake.
const SURPLUS_FOR: Duration = Duration::from_secs(300);

/// The same for a relayed link. It occupies a relay, and the next dial may find a direct route.
const RELAYED_SURPLUS_FOR: Duration = Duration::from_secs(10);

/// The maximum number of links that a worker's slots justify. A larger burst dials.
const BY_SLOTS_MAX: usize = 8;

/// The delay before a link is replaced. The dial would slow down the call that took it, and another link may become idle.
const REFILL_DELAY: Duration = Duration::from_millis(2);

/// The number of idle links that a sidecar wants at each node where it is attached.
#[derive(Clone, Copy)]
pub(super) enum Minimum {
    Fixed(u32),
    /// One for each slot, within the limits of the worker and the node.
    BySlots,
}

/// A link, with the properties that its CONNECT reported.
pub(crate) struct WorkerLink {
    pub link: Link,
    pub protocol: Option<WorkerProtocol>,
    pub overrides: Overrides,
    pub relay: Option<NodeId>,
}

impl WorkerLink {
    /// `round_trip` is an estimate until the sidecar reports one.
    pub(crate) fn new(transport: Transport, round_trip: Duration) -> Self {
        Self {
            link: Link::accepted(transport.stream, round_trip),
            protocol: transport.protocol,
            overrides: transport.overrides,
            relay: transport.relay,
        }
    }

    /// Handles the keepalives of an idle link. False if it has ended, or its relay is avoided.
    fn is_usable(&mut self, nodes: &dyn Nodes) -> bool {
        let cx = &mut Context::from_waker(Waker::noop());
        self.link.poll_next(cx).is_pending() && !self.relay.is_some_and(|node| nodes.avoids(node))
    }
}

/// The idle links of this node, by worker.
pub(super) struct IdleLinks {
    pools: Mutex<BTreeMap<WorkerId, Pool>>,
    total_max: usize,
    /// The number of links that may be dialed in advance until the next sweep. They displace only surplus links.
    room: AtomicUsize,
}

impl Default for IdleLinks {
    fn default() -> Self {
        let total_max = descriptors::idle_links_max(TOTAL_MAX);
        Self {
            pools: Mutex::default(),
            total_max,
            room: AtomicUsize::new(total_max),
        }
    }
}

#[derive(Default)]
struct Pool {
    /// The newest is last.
    idle: Vec<Idle>,
    /// The number that a sidecar which is attached here wants to have ready.
    minimum: usize,
    dialing: usize,
}

struct Idle {
    link: WorkerLink,
    since: Instant,
    _counted: GaugeGuard,
}

impl WorkerPort {
    /// An idle link that supports the call: the newest of this core, or else the newest.
    pub(crate) fn take_link(self: &Arc<Self>, to: WorkerRef, kind: CallKind) -> Option<WorkerLink> {
        let replica = self.directories.replica(to.region);
        if replica
            .and_then(|replica| replica.worker_key(to.worker))
            .is_some_and(|key| self.is_cut_off(to.worker, key))
        {
            return None;
        }
        let mut pools = self.links.pools.lock();
        let pool = pools.get_mut(&to.worker)?;
        let protocol = pool.idle.last()?.link.protocol;
        if kind == CallKind::Grpc && protocol == Some(WorkerProtocol::Http1) {
            return None;
        }
        let mut taken = None;
        while taken.is_none() && !pool.idle.is_empty() {
            let local = pool.idle.iter().rposition(|idle| idle.link.link.is_local());
            let mut link = pool.idle.remove(local.unwrap_or(pool.idle.len() - 1)).link;
            taken = link.is_usable(&*self.nodes).then_some(link);
        }
        self.refill(to, pool);
        taken
    }

    /// Keeps a link for the worker's next tunnel, or closes it at the worker's limit.
    pub(crate) fn release_link(&self, worker: WorkerId, link: WorkerLink) {
        let mut pools = self.links.pools.lock();
        let idle = &mut pools.entry(worker).or_default().idle;
        if idle.len() < PER_WORKER_MAX && !self.is_retired() {
            idle.push(Idle {
                link,
                since: clock::now(),
                _counted: self.metrics.spares_idle.enter(),
            });
        }
    }

    /// Closes a worker's idle links, whose path has probably failed.
    pub(crate) fn close_links(&self, worker: WorkerId) {
        if let Some(pool) = self.links.pools.lock().get_mut(&worker) {
            pool.idle.clear();
        }
    }

    /// Closes all idle links.
    pub(crate) fn close_all_links(&self) {
        for pool in self.links.pools.lock().values_mut() {
            pool.minimum = 0;
            pool.idle.clear();
        }
    }

    /// Keeps `minimum` links ready for as long as the worker's sidecar is attached here. A failed dial is retried by the next
    /// call.
    pub(super) fn keep_links(self: &Arc<Self>, to: WorkerRef, minimum: Minimum, slots: u32) {
        let mut pools = self.links.pools.lock();
        // Half of the limit is left for links between two tunnels.
        let share = (self.links.total_max / 2 / pools.len().max(1)).max(1);
        let pool = pools.entry(to.worker).or_default();
        pool.minimum = match minimum {
            Minimum::Fixed(count) => count as usize,
            Minimum::BySlots => (slots as usize).min(BY_SLOTS_MAX).min(share),
        };
        self.refill(to, pool);
    }

    /// Sends keepalives, and closes links that are dead or no longer needed. Call it once a second.
    pub(crate) fn sweep_links(&self) {
        let keeps_surplus = !self.dial_queue.lacks_descriptors();
        let mut pools = self.links.pools.lock();
        pools.retain(|worker, pool| {
            if pool.minimum > 0 && !self.sidecars.is_attached(*worker) {
                pool.minimum = 0;
                pool.idle.clear();
            }
            let mut newer = pool.idle.len();
            let minimum = pool.minimum;
            pool.idle.retain(|idle| {
                newer -= 1;
                let kept_for = idle.link.relay.map_or(SURPLUS_FOR, |_| RELAYED_SURPLUS_FOR);
                newer < minimum || (keeps_surplus && idle.since.elapsed() < kept_for)
            });
            pool.idle.retain_mut(|Idle { link, .. }| {
                link.link.keep_alive().is_ok() && link.is_usable(&*self.nodes)
            });
            pool.idle.len() + pool.minimum + pool.dialing > 0
        });
        close_oldest(&mut pools, self.links.total_max);
        let wanted = pools.values().map(|pool| pool.minimum.min(pool.idle.len()));
        self.links
            .room
            .store(self.links.total_max.saturating_sub(wanted.sum()), Relaxed);
    }

    fn refill(self: &Arc<Self>, to: WorkerRef, pool: &mut Pool) {
        while pool.idle.len() + pool.dialing < pool.minimum && self.links.room.load(Relaxed) > 0 {
            pool.dialing += 1;
            let port = Arc::clone(self);
            tasks::spawn(tasks::Kind::Worker, "link-dial", async move {
                sleep(REFILL_DELAY).await;
                port.dial_link(to).await;
                if let Some(pool) = port.links.pools.lock().get_mut(&to.worker) {
                    pool.dialing -= 1;
                }
            });
        }
    }

    async fn dial_link(&self, to: WorkerRef) {
        let worker = to.worker;
        let permit = self.dial_permit(to, DialFor::IdleLink).await;
        let is_short = |pool: &Pool| pool.idle.len() < pool.minimum;
        let is_needed = self.links.pools.lock().get(&worker).is_some_and(is_short)
            && self
                .links
                .room
                .try_update(Relaxed, Relaxed, |room| room.checked_sub(1))
                .is_ok();
        let order = OpenTunnel {
            idle_link: true,
            prefers_http2: Some(false),
            ..OpenTunnel::default()
        };
        if is_needed
            && let Ok(transport) = permit
                .run(Box::pin(self.request_local_dial(worker, order)))
                .await
        {
            self.release_link(worker, WorkerLink::new(transport, Duration::ZERO));
        }
    }
}

/// Closes the links beyond `total_max`, the oldest first. Those within their worker's minimum come last.
fn close_oldest(pools: &mut BTreeMap<WorkerId, Pool>, total_max: usize) {
    let total: usize = pools.values().map(|pool| pool.idle.len()).sum();
    if total <= total_max {
        return;
    }
    let mut order = Vec::with_capacity(total);
    for (worker, pool) in &*pools {
        let newest_first = pool.idle.iter().rev().enumerate();
        order.extend(newest_first.map(|(newer, idle)| (newer < pool.minimum, idle.since, *worker)));
    }
    order.sort_unstable();
    for (.., worker) in &order[..total - total_max] {
        pools.get_mut(worker).map(|pool| pool.idle.remove(0));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::metrics::Gauge;

    #[test]
    fn k_con_10d_oldest_surplus_links_are_closed_at_the_limit() {
        let start = clock::now();
        let idle = |seconds| {
            let stream = Box::new(tokio::io::duplex(1).0);
            Idle {
                link: WorkerLink::new(
                    Transport::new(stream, None, Overrides::default()),
                    Duration::ZERO,
                ),
                since: start + Duration::from_secs(seconds),
                _counted: Arc::<Gauge>::default().enter(),
            }
        };
        let pool = |(number, minimum, times): (u8, usize, [u64; 3])| {
            let idle = times.map(idle).into();
            (
                WorkerId::from_random([number; 16]),
                Pool {
                    idle,
                    minimum,
                    dialing: 0,
                },
            )
        };
        let mut pools =
            BTreeMap::from([(1, 2, [0, 1, 2]), (2, 0, [3, 5, 7]), (3, 1, [4, 6, 8])].map(pool));
        for (total_max, left) in [(6, &[1, 2, 5, 7, 6, 8][..]), (3, &[1, 2, 8]), (2, &[2, 8])] {
            close_oldest(&mut pools, total_max);
            let links = pools.values().flat_map(|pool| &pool.idle);
            assert_eq!(
                Vec::from_iter(links.map(|idle| (idle.since - start).as_secs())),
                left
            );
        }
    }
}
