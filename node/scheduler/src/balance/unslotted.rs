//! Finds a worker and a stream for cheap calls that bypass the slots, such as the model list of an LLM server whose slots are
//! all in use (C-API-4).
//!
//! Each gets a tunnel of its own instead of a credit. The sidecar limits the number of these tunnels, for all nodes together.

use super::choice::Requirements;
use super::version::{Version, number};
use pontoon_net::clock;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::fault::Fault;
use pontoon_tunnel::{StatelessWorker, Tunnel, TunnelError, WorkerStream};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::sleep;

/// The tunnel of one call. Dropping it closes the tunnel.
pub(super) type Unslotted = (Tunnel, OwnedSemaphorePermit);

impl Version {
    /// Waits for a stream to any worker. The caller applies the timeout.
    pub(super) async fn unslotted(
        &self,
        need: Requirements,
    ) -> Result<(Unslotted, WorkerStream), Fault> {
        let _waiting = self
            .unslotted_waiting
            .try_acquire()
            .map_err(|_| Fault::RateExceeded)?;
        let mut backoff = Backoff::new(Duration::from_millis(5), Duration::from_millis(250));
        loop {
            *self.used.lock() = Some(clock::now());
            match self.any_worker(&need) {
                Some(worker) => match worker.unslotted_stream(need.kind).await {
                    Ok(found) => return Ok(found),
                    Err(TunnelError::Full) => return Err(Fault::RateExceeded),
                    Err(TunnelError::Http1Only) => return Err(Fault::WorkerSpeaksHttp1),
                    // Another worker may be reachable.
                    Err(_) => {}
                },
                None if need.except.is_some() => return Err(Fault::NoWorkerInTime),
                None => {}
            }
            sleep(backoff.next_delay()).await;
        }
    }

    /// One of the nearest workers that take calls and have a credit stream, over which tunnels are requested.
    fn any_worker(&self, need: &Requirements) -> Option<Arc<StatelessWorker>> {
        let links = self.links();
        let is_connected = |id| {
            links
                .get(&id)
                .is_some_and(|linked| linked.link.credit_stream() != 0)
        };
        let worker = self
            .lock()
            .any_worker(need, is_connected, number(), clock::now())?;
        Some(Arc::clone(&links.get(&worker)?.link))
    }
}
