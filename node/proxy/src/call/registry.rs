//! The client connections of this process by number, and the steps of a reload that their calls wait for.

use super::connection::Connection;
use parking_lot::Mutex;
use pontoon_net::channel::Outbox;
use pontoon_net::metrics::Gauge;
use pontoon_proto::reload as pb;
use pontoon_scheduler::SessionHandle;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval at which the requests that have waited during a reload are forwarded, so that they keep their order.
const FORWARD_INTERVAL: Duration = Duration::from_millis(2);

/// The longest time that forwarding all of them may take.
const FORWARD_WITHIN: Duration = Duration::from_millis(500);

/// The client connections of this process.
pub struct Registry<M: SessionHandle> {
    pub(crate) connections: Mutex<Connections<M>>,
    /// The number of the next connection. It continues across reloads.
    pub(crate) next_number: AtomicU64,
    /// Cancelled once a successor serves the requests of retired processes, and then once it serves those of new connections.
    pub(crate) admits_forwarded: CancellationToken,
    pub(crate) admits_clients: CancellationToken,
    /// Cancelled when a reload begins to pause this process.
    pub(crate) paused: CancellationToken,
    /// The arrival times of the requests that have waited since then, in order once `committed` is cancelled.
    pub(crate) waiting: Mutex<Vec<Instant>>,
    /// Cancelled once the successor is active.
    pub(crate) committed: CancellationToken,
    /// The connections on which older processes forward requests to this one.
    pub(crate) forwarders: Arc<Gauge>,
}

pub(crate) struct Connections<M: SessionHandle> {
    /// Those whose sockets this process has.
    pub(crate) own: BTreeMap<u64, Arc<Connection<M>>>,
    /// Those of retired processes.
    pub(crate) adopted: BTreeMap<u64, Arc<Connection<M>>>,
    /// Set once this process is retired.
    pub(crate) reports: Option<Outbox<pb::Report>>,
}

impl<M: SessionHandle> Registry<M> {
    /// The registry of a node's first process, which serves immediately.
    pub fn first() -> Self {
        let registry = Self::successor(1);
        registry.admits_forwarded.cancel();
        registry.admits_clients.cancel();
        registry
    }

    /// That of a successor, whose connections have numbers from `next_number` on.
    pub fn successor(next_number: u64) -> Self {
        Self {
            connections: Mutex::new(Connections {
                own: BTreeMap::new(),
                adopted: BTreeMap::new(),
                reports: None,
            }),
            next_number: next_number.into(),
            admits_forwarded: CancellationToken::new(),
            admits_clients: CancellationToken::new(),
            paused: CancellationToken::new(),
            waiting: Mutex::default(),
            committed: CancellationToken::new(),
            forwarders: Arc::default(),
        }
    }

    /// Lets a successor serve: first the requests that have `waited` in the old process, and then all others.
    pub async fn admit(&self, waited: u64) {
        self.admits_forwarded.cancel();
        tokio::time::sleep(forward_time(waited as usize)).await;
        self.admits_clients.cancel();
    }

    /// Waits until the successor is active, and it is the turn of the request that has arrived at this time.
    pub(super) async fn await_turn(&self, arrived_at: Instant) {
        {
            let mut waiting = self.waiting.lock();
            if self.committed.is_cancelled() {
                return;
            }
            waiting.push(arrived_at);
        }
        self.committed.cancelled().await;
        let delay = {
            let waiting = self.waiting.lock();
            let earlier = waiting.partition_point(|other| *other < arrived_at);
            forward_time(waiting.len()).mul_f64(earlier as f64 / waiting.len() as f64)
        };
        tokio::time::sleep(delay).await;
    }

    /// Releases the requests that wait for the successor.
    pub(crate) fn commit(&self) {
        let mut waiting = self.waiting.lock();
        waiting.sort_unstable();
        self.committed.cancel();
    }
}

fn forward_time(requests: usize) -> Duration {
    FORWARD_INTERVAL
        .saturating_mul(requests.try_into().unwrap_or(u32::MAX))
        .min(FORWARD_WITHIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::future::join_all;
    use pontoon_net::clock;
    use pontoon_scheduler::{SessionService, Sessions};

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_are_forwarded_in_order_of_arrival_and_before_new_clients() {
        let registry = Registry::<<Sessions as SessionService>::Handle>::successor(1);
        let began = clock::now();
        let order = Mutex::new(Vec::new());
        let request = async |arrival: u64| {
            registry
                .await_turn(began + Duration::from_secs(arrival))
                .await;
            order.lock().push(arrival);
        };
        let successor = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            assert!(order.lock().is_empty());
            registry.commit();
            registry.admit(5).await;
            order.lock().push(99);
        };
        tokio::join!(join_all([3, 1, 4, 0, 2].map(request)), successor);
        assert_eq!(*order.lock(), [0, 1, 2, 3, 4, 99]);
    }
}
