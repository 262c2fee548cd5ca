//! One stateless call, from its admission to its worker's slot.

use super::Balancer;
use super::Slot;
use super::pool::Counts;
use super::unslotted::Unslotted;
use crate::admission::{Admission, CallRequest};
use crate::peer::{Counted, CountedCall};
use crate::tunnel::{TunnelError, WorkerStream};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{VersionId, WorkerId};
use tokio::time::timeout_at;

/// Admits stateless calls. Tests of `call` have an implementation without a cluster.
pub trait Balance: Send + Sync + 'static {
    /// Chooses the version of a call, and charges the call to its limits.
    ///
    /// # Errors
    ///
    /// `LimitReached` if a limit of the tenant or of all versions is exhausted.
    fn admit(&self, request: &CallRequest) -> Result<Assignment, Fault>;
}

/// An admitted stateless call. It counts against its limits, once however many workers it tries, until this is dropped.
pub struct Assignment {
    balancer: Balancer,
    pub(crate) version: VersionId,
    slot: Option<Slot>,
    unslotted: Option<Box<Unslotted>>,
    _admission: Admission,
    /// From the first slot on.
    counted: Option<CountedCall>,
}

impl Balance for Balancer {
    fn admit(&self, request: &CallRequest) -> Result<Assignment, Fault> {
        let mut admission = self.0.limiter.admission(request.tenant);
        let drawn = admission.draw_version(request)?;
        let request = drawn.as_ref().unwrap_or(request);
        loop {
            // Limits count the calls that take a slot.
            let version = match request.unslotted {
                true => self.least_busy(&request.versions),
                false => self.least_busy(&admission.allowed(request)?.versions),
            };
            let version = version.ok_or(Fault::FunctionNotFound)?;
            if request.unslotted || admission.charge(version) {
                return Ok(Assignment {
                    balancer: self.clone(),
                    version,
                    slot: None,
                    unslotted: None,
                    _admission: admission,
                    counted: None,
                });
            }
        }
    }
}

impl Assignment {
    /// Frees the call's previous slot, and returns a stream to a worker with a free one. Calls with the same `affinity` are routed
    /// to the same worker while it has a free slot.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `TooManyWait` if that is sure to come first, and `RateExceeded` if a queue is full.
    pub(crate) async fn stream(
        &mut self,
        request: &CallRequest,
        affinity: Option<u64>,
    ) -> Result<WorkerStream, Fault> {
        if request.unslotted {
            self.unslotted = None;
            let found = timeout_at(
                request.deadline,
                Box::pin(self.balancer.unslotted(self.version)),
            )
            .await;
            let (tunnel, stream) = found.unwrap_or(Err(Fault::NoWorkerInTime))?;
            self.unslotted = Some(Box::new(tunnel));
            return Ok(stream);
        }
        loop {
            self.slot = None;
            let slot = match self.balancer.take(self.version, request.kind, affinity) {
                Some(slot) => slot,
                None => self.wait(request).await?,
            };
            self.count(request, slot.worker());
            let stream = self.slot.insert(slot).stream(request.kind);
            match timeout_at(request.deadline, stream).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(TunnelError::SpeaksHttp1)) => return Err(Fault::WorkerSpeaksHttp1),
                Ok(Err(TunnelError::Full)) => return Err(Fault::RateExceeded),
                // Another worker may be reachable.
                Ok(Err(_)) => {}
                Err(_elapsed) => return Err(Fault::NoWorkerInTime),
            }
        }
    }

    /// Whether the worker has certainly seen nothing of the call, after its tunnel broke.
    pub(crate) async fn is_undelivered(&self) -> bool {
        match &self.slot {
            Some(slot) => slot.is_undelivered().await,
            None => true,
        }
    }

    async fn wait(&self, request: &CallRequest) -> Result<Slot, Fault> {
        let (shared, version) = (&self.balancer.0, self.version);
        let waiting = [Some(Counted::Waiting(version)), None, None];
        let _until_served = shared.limiter.usage.count(waiting);
        let (function, tenant) = (request.function, request.tenant);
        let metrics = &shared.upstream.port.metrics;
        metrics.session_waits(function, version, tenant, clock::now());
        if shared.wait_log.is_due(&version) {
            let Counts {
                waiting,
                active,
                slots,
            } = self.balancer.counts(version);
            tracing::info!(%function, %version, waiting, active, slots, "calls are waiting for a free worker");
        }
        self.balancer
            .wait(version, tenant, request.kind, request.deadline)
            .await
    }

    fn count(&mut self, request: &CallRequest, worker: WorkerId) {
        if let Some(counted) = &mut self.counted {
            return counted.moves_to(worker);
        }
        let (shared, version, now) = (&self.balancer.0, self.version, clock::now());
        let (function, tenant) = (request.function, request.tenant);
        let metrics = &shared.upstream.port.metrics;
        metrics.session_opened(function, version, tenant, now, now - request.began);
        let by = [
            Counted::Tenant(tenant),
            Counted::Version(version),
            Counted::Worker(worker),
        ];
        self.counted = Some(shared.limiter.usage.count(by.map(Some)));
    }
}
