//! Assigns a worker to one stateless call: admits the call against its limits, waits for a slot, and opens a stream.

use super::Balancer;
use super::pool::Counts;
use super::queue::QueuedCall;
use super::unslotted::Unslotted;
use super::version::{Slot, Version};
use crate::admission::{Admission, CallRequest};
use crate::peer::{Counted, CountedCall};
use crate::tunnel::{TunnelError, WorkerStream};
use crate::upstream::Reuse;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::catalog::command as catalog;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::timeout_at;

/// Admits stateless calls. Tests of `call` have an implementation without a cluster.
pub trait Balance: Send + Sync + 'static {
    /// Chooses the version of a call, and charges the call to its limits.
    ///
    /// # Errors
    ///
    /// `LimitReached` if a limit of the tenant or of all versions is exhausted.
    fn admit(&self, request: &CallRequest) -> Result<Assignment, Fault>;

    /// The reason why a call or a new session has timed out in its queue (C-QUE-3).
    fn explain(&self, request: &CallRequest) -> &'static str;

    /// The workers of a version that take calls, the nearest first.
    fn workers(&self, version: VersionId) -> Vec<WorkerId>;
}

/// An admitted stateless call. Until it is dropped, it counts once against its limits, however many workers it tries.
pub struct Assignment {
    balancer: Balancer,
    version: Arc<Version>,
    /// The worker at which the call has failed.
    failed_at: Option<WorkerId>,
    slot: Option<Slot>,
    unslotted: Option<Box<Unslotted>>,
    _admission: Admission,
    /// Counts the call as in flight, once it has had a slot.
    counted: Option<CountedCall>,
}

impl Balance for Balancer {
    fn admit(&self, request: &CallRequest) -> Result<Assignment, Fault> {
        let mut admission = self.0.limiter.admission(request.tenant);
        let drawn = admission.draw_version(request)?;
        let request = drawn.as_ref().unwrap_or(request);
        loop {
            // Limits count the calls that take a slot.
            let version = if request.unslotted {
                self.least_busy(&request.versions)
            } else {
                self.least_busy(&admission.allowed(request)?.versions)
            };
            let version = version.ok_or(Fault::FunctionNotFound)?;
            if request.unslotted || admission.charge(version) {
                return Ok(Assignment {
                    balancer: self.clone(),
                    version: self.use_version(version),
                    failed_at: None,
                    slot: None,
                    unslotted: None,
                    _admission: admission,
                    counted: None,
                });
            }
        }
    }

    fn explain(&self, request: &CallRequest) -> &'static str {
        self.timeout_reason(request)
    }

    fn workers(&self, version: VersionId) -> Vec<WorkerId> {
        self.use_version(version).lock().open_workers()
    }
}

impl Balancer {
    fn least_busy(&self, among: &[Arc<catalog::Version>]) -> Option<VersionId> {
        if let [only] = among {
            return Some(only.id);
        }
        let busy = |version: &&Arc<catalog::Version>| {
            let counts = self.use_version(version.id).lock().counts();
            let load = u64::from(counts.active) * 1_000 / u64::from(counts.slots.max(1));
            (counts.slots == 0, counts.waiting, load)
        };
        among.iter().min_by_key(busy).map(|version| version.id)
    }
}

impl Assignment {
    pub(crate) fn version(&self) -> VersionId {
        self.version.id
    }

    /// Whether a failure is retried on another worker (C-ANY-8).
    pub(crate) fn may_fail_over(&self) -> bool {
        !self.has_failed_over() && self.version.retries.load(Ordering::Relaxed)
    }

    pub(crate) fn has_failed_over(&self) -> bool {
        self.failed_at.is_some()
    }

    /// The call has failed at its current worker, so its next stream leads to another one.
    pub(crate) fn fail_over(&mut self) {
        let unslotted = self
            .unslotted
            .as_ref()
            .map(|tunnel| tunnel.0.state.destination().worker());
        self.failed_at = self.slot.as_ref().map(Slot::worker).or(unslotted);
    }

    /// Frees the call's previous slot, and returns a stream to a worker with a free one. Calls with the same `affinity` are routed
    /// to the same worker while it has a free slot.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `TooManyWait` if the wait would certainly exceed the deadline, and `RateExceeded` if
    /// a queue is full.
    pub(crate) async fn stream(
        &mut self,
        request: &CallRequest,
        affinity: Option<u64>,
    ) -> Result<WorkerStream, Fault> {
        if request.unslotted {
            self.unslotted = None;
            let found = timeout_at(
                request.deadline,
                Box::pin(self.version.unslotted(self.need(request, affinity))),
            )
            .await;
            let (tunnel, stream) = found.unwrap_or(Err(Fault::NoWorkerInTime))?;
            self.unslotted = Some(Box::new(tunnel));
            return Ok(stream);
        }
        loop {
            // A call has few attempts, so only its first may be sent before its tunnel is confirmed.
            let reuse = self
                .slot
                .take()
                .map_or(Reuse::Pipelined, |_| Reuse::Confirmed);
            // The scope keeps the slot out of the future's state.
            let stream = {
                let free = self.version.take(&self.need(request, affinity));
                let slot = match free {
                    Some(slot) => slot,
                    None => {
                        Box::pin(self.version.wait(
                            self.need(request, affinity),
                            request.deadline,
                            || self.count_wait(request),
                        ))
                        .await?
                    }
                };
                self.count(request, slot.worker());
                self.slot.insert(slot).stream(request.kind, reuse)
            };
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

    fn need(&self, request: &CallRequest, affinity: Option<u64>) -> QueuedCall {
        let user = (request.tenant, request.owner);
        let kind = request.kind;
        QueuedCall {
            user,
            kind,
            affinity,
            except: self.failed_at,
            eligible: request.eligible.clone(),
        }
    }

    /// Logs a call that waits, and counts it until the result is dropped.
    fn count_wait(&self, request: &CallRequest) -> Option<CountedCall> {
        let shared = &self.balancer.0;
        let version = self.version.id;
        let function = request.function;
        let tenant = request.tenant;
        let metrics = &shared.upstream.port.metrics;
        metrics.session_waits(function, version, tenant, clock::now());
        if shared.wait_log.is_due(&version) {
            let Counts {
                waiting,
                active,
                slots,
            } = self.version.lock().counts();
            tracing::info!(%function, %version, waiting, active, slots, "calls are waiting for a free worker");
        }
        let counts_itself = self.version.lock().shares.limit.is_none();
        counts_itself.then(|| {
            shared
                .limiter
                .usage
                .count([Some(Counted::Waiting(version)), None, None])
        })
    }

    fn count(&mut self, request: &CallRequest, worker: WorkerId) {
        if let Some(counted) = &mut self.counted {
            return counted.moves_to(worker);
        }
        let shared = &self.balancer.0;
        let version = self.version.id;
        let now = clock::now();
        let function = request.function;
        let tenant = request.tenant;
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
