//! Assigns a worker to one stateless call: admits the call against its limits, waits for a slot, and opens a stream.

use super::Balancer;
use super::choice::{Preference, Requirements};
use super::pool::Counts;
use super::unslotted::Unslotted;
use super::version::{Slot, Version};
use crate::admission::{Admission, CallRequest, Eligible, WaitLimits};
use pontoon_health::{Counted, CountedCall};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::catalog::command::VersionState;
use pontoon_tunnel::{Reuse, TunnelError, WorkerRef, WorkerStream};
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::{Instant, sleep, timeout_at};

/// How often a waiting call checks the other versions that it may run on.
const OTHER_VERSIONS_INTERVAL: Duration = Duration::from_millis(500);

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

    /// Whether a worker of the request's versions takes calls, and has not failed.
    fn has_ready_worker(&self, request: &CallRequest) -> bool;

    /// The workers of a version that take calls, the nearest first.
    fn workers(&self, version: VersionId) -> Vec<WorkerId>;

    /// The workers of a version with this id, name or host, including those that take no calls.
    fn workers_named(&self, version: VersionId, name: &str) -> Vec<WorkerId>;

    /// A worker's id, name and host.
    fn describe_worker(&self, id: WorkerId) -> String;

    /// False if a version has at most one worker. Cheaper than [`Balance::workers`].
    fn has_several_workers(&self, version: VersionId) -> bool;

    /// Whether a worker of a version with `--models` has not reported its list yet, as while it loads its model.
    fn awaits_models(&self, _version: VersionId) -> bool {
        false
    }

    /// Asks a worker's sidecar to read its list of models again, without waiting for that.
    fn refresh_models(&self, _worker: WorkerId) {}
}

/// An admitted stateless call. Until it is dropped, it counts once against its limits, however many workers it tries.
pub struct Assignment {
    balancer: Balancer,
    version: Arc<Version>,
    /// The workers that the call prefers.
    pub preference: Preference,
    /// The worker at which the call has failed.
    failed_at: Option<WorkerId>,
    slot: Option<Slot>,
    unslotted: Option<Box<Unslotted>>,
    admission: Admission,
    /// The other versions that it may move to before its first attempt.
    others: Vec<VersionId>,
    deadline: Instant,
    wait_limits: WaitLimits,
    /// Counts the call as in flight, once it has had a slot.
    counted: Option<CountedCall>,
}

impl Balance for Balancer {
    fn admit(&self, request: &CallRequest) -> Result<Assignment, Fault> {
        let mut admission = self.0.limiter.admission(request);
        let drawn = admission.draw_version(request)?;
        let request = drawn.as_ref().unwrap_or(request);
        loop {
            // Limits count the calls that take a slot.
            let version = if request.unslotted {
                self.least_busy(request)
            } else {
                self.least_busy(admission.allowed(request)?.as_ref())
            };
            let version = version.ok_or(Fault::FunctionNotFound)?;
            if request.unslotted || admission.charge(version) {
                return Ok(Assignment {
                    balancer: self.clone(),
                    version: self.use_version(version),
                    preference: Preference::default(),
                    failed_at: None,
                    slot: None,
                    unslotted: None,
                    admission,
                    others: request
                        .versions
                        .iter()
                        .map(|one| one.id)
                        .filter(|id| *id != version)
                        .collect(),
                    deadline: request.deadline,
                    wait_limits: request.wait_limits,
                    counted: None,
                });
            }
        }
    }

    fn explain(&self, request: &CallRequest) -> &'static str {
        self.timeout_reason(request)
    }

    fn has_ready_worker(&self, request: &CallRequest) -> bool {
        request
            .versions
            .iter()
            .any(|version| self.works(request, version.id))
    }

    fn workers(&self, version: VersionId) -> Vec<WorkerId> {
        self.use_version(version).lock().open_workers()
    }

    fn workers_named(&self, version: VersionId, name: &str) -> Vec<WorkerId> {
        super::workers::named(&self.0.limiter.cluster, &self.0.peers, version, name)
    }

    fn describe_worker(&self, id: WorkerId) -> String {
        let mut directories = self.0.limiter.cluster.local_directories().into_iter();
        let home = directories.find(|state| state.worker(id).is_some());
        home.map_or_else(|| id.to_string(), |state| state.describe_worker(id))
    }

    fn has_several_workers(&self, version: VersionId) -> bool {
        self.use_version(version).lock().has_several_workers()
    }

    fn awaits_models(&self, version: VersionId) -> bool {
        self.use_version(version).lock().awaits_models()
    }

    fn refresh_models(&self, worker: WorkerId) {
        let mut directories = self.0.limiter.cluster.local_directories().into_iter();
        if self.0.model_refreshes.is_due(&worker)
            && let Some(home) = directories.find(|state| state.worker(worker).is_some())
        {
            let region = home.region();
            self.0
                .upstream
                .port
                .request_models(WorkerRef { worker, region });
        }
    }
}

impl Balancer {
    fn least_busy(&self, request: &CallRequest) -> Option<VersionId> {
        if let [only] = &request.versions[..] {
            return Some(only.id);
        }
        let need = need(request);
        let busy = |id: &VersionId| {
            let version = self.use_version(*id);
            let pool = version.lock();
            let choice = pool.choice(&need, clock::now());
            let counts = pool.counts();
            let load = u64::from(counts.active) * 1_000 / u64::from(counts.slots.max(1));
            let has_worker = !choice.candidates().is_empty();
            (!has_worker, !choice.has_free_slot(), counts.waiting, load)
        };
        request
            .versions
            .iter()
            .map(|version| version.id)
            .min_by_key(busy)
    }

    /// The versions that list a call's model by now, such as a new one whose first worker has just attached.
    fn versions_with_model(&self, request: &CallRequest) -> Vec<VersionId> {
        let catalog = self.0.limiter.cluster.local_catalog();
        let Some(model) =
            follows_model(request).filter(|_| catalog.weights(request.function).is_empty())
        else {
            return Vec::new();
        };
        let active = catalog
            .versions_of(request.function)
            .filter(|one| one.state == VersionState::Active);
        let lists = |id: &VersionId| {
            catalog
                .models(*id)
                .is_some_and(|models| models.find(model).is_some())
        };
        active.map(|one| one.id).filter(lists).collect()
    }

    /// Waits until one of some versions has a free slot for a call that has waited `since` then, and no queue for it.
    async fn await_free(
        &self,
        versions: impl Fn() -> Vec<VersionId>,
        need: &Requirements,
        since: Instant,
    ) -> Arc<Version> {
        loop {
            sleep(OTHER_VERSIONS_INTERVAL).await;
            let is_free = |version: &Arc<Version>| {
                let pool = version.lock();
                let choice = pool.choice(need, clock::now());
                !pool.has_waiting()
                    && (choice.has_free_slot() || choice.has_free_spare(need, since.elapsed()))
            };
            let allowed = versions()
                .into_iter()
                .filter(|id| self.0.limiter.has_capacity(*id));
            if let Some(version) = allowed.map(|id| self.use_version(id)).find(is_free) {
                return version;
            }
        }
    }
}

/// The model by which a call was routed, unless it or its credential names the versions.
fn follows_model(request: &CallRequest) -> Option<&str> {
    match &request.eligible {
        Eligible::WithModel(model) if !request.named && request.may_run_any => Some(model),
        _ => None,
    }
}

/// The need of a first attempt without a preference.
pub(super) fn need(request: &CallRequest) -> Requirements {
    Requirements {
        eligible: request.eligible.clone(),
        model: request.model.clone(),
        ..Requirements::any(request.kind)
    }
}

impl Assignment {
    fn need(&self, request: &CallRequest) -> Requirements {
        Requirements {
            preference: self.preference,
            except: self.failed_at,
            ..need(request)
        }
    }

    /// For a turn of a conversation, whether its worker is the one that was remembered for it.
    pub fn has_remembered_worker(&self) -> Option<bool> {
        self.slot.as_ref()?.is_remembered()
    }

    /// The call's version.
    pub fn version(&self) -> VersionId {
        self.version.id
    }

    /// Whether a failure is retried on another worker (C-ANY-8).
    pub fn may_fail_over(&self) -> bool {
        !self.has_failed_over() && self.version.retries.load(Ordering::Relaxed)
    }

    /// Whether an attempt has failed, so that the call was given another worker.
    pub fn has_failed_over(&self) -> bool {
        self.failed_at.is_some()
    }

    /// The call has failed at its current worker, so its next stream leads to another one.
    pub fn fail_over(&mut self) {
        let unslotted = self
            .unslotted
            .as_ref()
            .map(|tunnel| tunnel.0.state.destination().worker());
        self.failed_at = self.slot.as_ref().map(Slot::worker).or(unslotted);
        // The first attempt may have taken longer than the call's wait.
        self.deadline = clock::now() + self.wait_limits.wait;
        self.wait_limits.queue_deadline = self.deadline;
    }

    /// Frees the call's previous slot, and returns a stream to a worker with a free one.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `RateExceeded` if a queue is full, and `NoTokensLeft` before a first attempt.
    pub async fn stream(&mut self, request: &CallRequest) -> Result<WorkerStream, Fault> {
        if request.unslotted {
            self.unslotted = None;
            let found = timeout_at(
                self.deadline,
                Box::pin(self.version.unslotted(self.need(request))),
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
                let free = self
                    .version
                    .take((request.tenant, request.owner), &self.need(request));
                let slot = match free {
                    Some(slot) => slot,
                    None => Box::pin(self.wait(request)).await?,
                };
                if self.counted.is_none() {
                    self.admission.check_tokens(self.version.id)?;
                }
                self.count(request, slot.worker());
                self.slot.insert(slot).stream(request.kind, reuse)
            };
            match timeout_at(self.deadline, stream).await {
                Ok(Ok(stream)) => return Ok(stream),
                Ok(Err(TunnelError::Http1Only)) => return Err(Fault::WorkerSpeaksHttp1),
                Ok(Err(TunnelError::Full)) => return Err(Fault::RateExceeded),
                // Another worker may be reachable.
                Ok(Err(_)) => {}
                Err(_elapsed) => return Err(Fault::NoWorkerInTime),
            }
        }
    }

    /// Whether the worker has certainly seen nothing of the call, after its tunnel broke.
    pub fn is_undelivered(&self) -> bool {
        self.slot.as_ref().is_none_or(Slot::is_undelivered)
    }

    /// Waits for a slot. Before its first attempt, the call moves to another version that has a free one.
    async fn wait(&mut self, request: &CallRequest) -> Result<Slot, Fault> {
        let since = clock::now();
        let mut need = Requirements {
            spare_delay_max: self
                .wait_limits
                .queue_deadline
                .saturating_duration_since(since)
                / 2,
            ..self.need(request)
        };
        let patience = self.wait_limits;
        let may_move =
            self.counted.is_none() && (!self.others.is_empty() || follows_model(request).is_some());
        // It moves to each version once, so a limit that binds there doesn't make it alternate.
        let mut tried = vec![self.version.id];
        loop {
            let others = || {
                let mut all = self.balancer.versions_with_model(request);
                all.extend(&self.others);
                all.retain(|id| !tried.contains(id));
                all
            };
            let mut deadline = self.deadline;
            let next_check = |is_busy, now| patience.next_check(&mut deadline, || is_busy, now);
            let user = (request.tenant, request.owner);
            let moved = tokio::select! {
                biased;
                slot = self.version.wait(user, need.clone(), next_check, || self.count_wait(request)) => ControlFlow::Break(slot),
                other = self.balancer.await_free(others, &need, since), if may_move => ControlFlow::Continue(other),
            };
            self.deadline = deadline;
            let other = match moved {
                ControlFlow::Break(slot) => return slot,
                ControlFlow::Continue(other) => other,
            };
            tried.push(other.id);
            if self.admission.charge(other.id) {
                if other
                    .lock()
                    .choice(&need, clock::now())
                    .has_free_spare(&need, since.elapsed())
                {
                    need.spare_delay_max = Duration::ZERO;
                }
                self.version = other;
            }
        }
    }

    /// Logs a call that waits, and counts it until the result is dropped.
    fn count_wait(&self, request: &CallRequest) -> CountedCall {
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
        let model = request
            .model
            .as_deref()
            .map(|model| Counted::waiting_for(version, model));
        shared.limiter.usage.count([
            counts_itself.then_some(Counted::Waiting(version)),
            model,
            None,
        ])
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
