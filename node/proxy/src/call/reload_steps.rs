//! The steps of a reload that connections and calls wait for.

use parking_lot::Mutex;
use pontoon_net::metrics::Gauge;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The interval at which the requests that have waited during a reload are forwarded, so that they keep their order.
const FORWARD_INTERVAL: Duration = Duration::from_millis(2);

/// The longest time that forwarding all of them may take.
const FORWARD_WITHIN: Duration = Duration::from_millis(500);

/// This process's part in a reload.
pub struct ReloadSteps {
    /// Cancelled once a successor serves the requests of retired processes, and then once it serves those of new connections.
    pub(crate) admits_forwarded: CancellationToken,
    pub(crate) admits_clients: CancellationToken,
    /// Cancelled when a reload begins to pause this process.
    pub(crate) paused: CancellationToken,
    /// The arrival times of the requests that have waited since then, in order once `committed` is cancelled.
    pub(crate) waiting: Mutex<Vec<Instant>>,
    /// Cancelled once the successor is active.
    pub(crate) committed: CancellationToken,
    /// Cancelled once this retired process must make room for another (O-RLD-4).
    pub(crate) leaving: CancellationToken,
    /// The connections on which older processes forward requests to this one.
    pub(crate) forwarders: Arc<Gauge>,
}

impl ReloadSteps {
    /// Those of a node's first process, which serves immediately.
    pub fn first() -> Self {
        let steps = Self::successor();
        steps.admits_forwarded.cancel();
        steps.admits_clients.cancel();
        steps
    }

    /// Those of a successor, which serves after [`Self::admit`].
    pub fn successor() -> Self {
        Self {
            admits_forwarded: CancellationToken::new(),
            admits_clients: CancellationToken::new(),
            paused: CancellationToken::new(),
            waiting: Mutex::default(),
            committed: CancellationToken::new(),
            leaving: CancellationToken::new(),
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

    #[tokio::test(start_paused = true)]
    async fn waiting_requests_are_forwarded_in_order_of_arrival_and_before_new_clients() {
        let steps = ReloadSteps::successor();
        let began = clock::now();
        let order = Mutex::new(Vec::new());
        let request = async |arrival: u64| {
            steps.await_turn(began + Duration::from_secs(arrival)).await;
            order.lock().push(arrival);
        };
        let successor = async {
            tokio::time::sleep(Duration::from_secs(10)).await;
            assert!(order.lock().is_empty());
            steps.commit();
            steps.admit(5).await;
            order.lock().push(99);
        };
        tokio::join!(join_all([3, 1, 4, 0, 2].map(request)), successor);
        assert_eq!(*order.lock(), [0, 1, 2, 3, 4, 99]);
    }
}
