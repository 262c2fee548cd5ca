//! Admission control: enforces the rate and concurrency limits on new sessions and stateless calls (C-ERR-8). [`route`] chooses
//! their version and regions.
//!
//! Operators set limits on concurrency and rate in the catalog, per tenant and per version. Each node checks its own opens before
//! it proposes them. It counts sessions in its replicas of all directories, and drains a bucket immediately for its own opens and
//! for those of other nodes as it applies them. So a decision misses only what other nodes admitted within the replication delay;
//! `docs/guides/limits.md` has the arithmetic. Resumes are not limited.
//!
//! [`ledger`] decides; this file reads the clock, the catalog and the replicas.

mod ledger;
mod request;
pub(crate) mod route;
mod wait_limits;

pub use request::{CallRequest, Eligible};
pub use wait_limits::WaitLimits;

use ledger::{Ledger, LimitCheck, Rejection};
use parking_lot::{Mutex, MutexGuard};
use pontoon_health::{Budget, CallCounts, Counted};
use pontoon_net::{clock, random, tasks};
use pontoon_proto::fault::{Fault, retry_after};
use pontoon_proto::id::{TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Limited, Version};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Effect;
use pontoon_raft::directory::session::Session;
use pontoon_raft::group::Group;
use pontoon_raft::wakes;
use pontoon_tunnel::Metrics;
use route::Candidate;
use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

/// The maximum number of calls of other nodes that drain a bucket per second.
const BEGUN_MAX: u64 = 100_000;

/// Enforces the limits at this node.
pub struct Limiter {
    pub(crate) cluster: Cluster,
    /// The stateless calls of all nodes.
    pub usage: CallCounts,
    metrics: Arc<Metrics>,
    began: Instant,
    /// Held for a few map operations, and only for tenants and versions that have a limit.
    ledger: Mutex<Ledger>,
}

impl Limiter {
    /// Starts counting the stateless calls of other nodes.
    pub fn start(cluster: Cluster, usage: CallCounts, metrics: Arc<Metrics>) -> Arc<Self> {
        let limiter = Arc::new(Self {
            cluster,
            usage,
            metrics,
            began: clock::now(),
            ledger: Mutex::default(),
        });
        let calls = Arc::clone(&limiter).follow_calls();
        tasks::spawn(tasks::Kind::Critical, "call limits", calls);
        limiter
    }

    /// Begins to check one open against its limits.
    pub(crate) fn admission(self: &Arc<Self>, request: &CallRequest) -> Admission {
        let mut admission = self.begin(request.tenant, request.is_admitted);
        admission.budget = request.budget.clone().filter(|_| !request.unslotted);
        admission
    }

    fn begin(self: &Arc<Self>, tenant: TenantId, is_exempt: bool) -> Admission {
        Admission {
            limiter: Arc::clone(self),
            tenant,
            version: None,
            pending: Vec::new(),
            is_pending: false,
            is_exempt,
            budget: None,
        }
    }

    /// Counts a stateless call of a retired process against the limits, including those that are not replicated yet.
    pub(crate) fn carry(self: &Arc<Self>, tenant: TenantId, version: VersionId) -> Admission {
        let mut admission = self.begin(tenant, true);
        admission.pending = vec![Limited::Tenant(tenant), Limited::Version(version)];
        admission.set_pending(true);
        admission
    }

    /// Whether a version's own limits would admit one more session now.
    pub(crate) fn has_capacity(&self, version: VersionId) -> bool {
        let catalog = self.cluster.catalog().state();
        let gate = self.gate(&catalog, Limited::Version(version));
        gate.is_none_or(|gate| self.lock().check(&gate, self.now()).is_ok())
    }

    /// Counts and returns the rejection for a full queue.
    pub(crate) fn reject_full_queue(&self) -> Fault {
        self.metrics.opens_refused.add("queue");
        Fault::RateExceeded
    }

    /// Drains buckets by the opens of other nodes in one region. Opens that are missed, after a lag of thousands of effects or in a
    /// snapshot, make this node too generous once, by their number.
    pub async fn watch(self: Arc<Self>, group: Group<Directory>) {
        let mut effects = group.effects();
        loop {
            match effects.recv().await {
                Ok(Effect::Opened {
                    tenant,
                    version,
                    at,
                    ..
                }) if at.node != self.cluster.at().node => self.opened_elsewhere(tenant, version),
                Ok(_) | Err(RecvError::Lagged(_)) => {}
                // The group has stopped, so the process is exiting.
                Err(RecvError::Closed) => return std::future::pending().await,
            }
        }
    }

    fn opened_elsewhere(&self, tenant: TenantId, version: VersionId) {
        let catalog = self.cluster.catalog().state();
        for of in [Limited::Tenant(tenant), Limited::Version(version)] {
            if let Some(rate) = catalog.limit(of).rate {
                self.lock().take(of, rate, self.now());
            }
        }
    }

    /// Drains buckets by the stateless calls that other nodes have begun. Never returns.
    async fn follow_calls(self: Arc<Self>) {
        let mut tick = wakes::ticks(Duration::from_secs(1));
        loop {
            tick.tick().await;
            let begun = self.usage.begun_elsewhere();
            if begun.is_empty() {
                continue;
            }
            let catalog = self.cluster.catalog().state();
            for (of, begun) in begun {
                let of = match of {
                    Counted::Tenant(id) => Limited::Tenant(id),
                    Counted::Version(id) => Limited::Version(id),
                    Counted::Waiting(_)
                    | Counted::WaitingForModel(_)
                    | Counted::Worker(_)
                    | Counted::User(_) => continue,
                };
                if let Some(rate) = catalog.limit(of).rate {
                    let mut ledger = self.lock();
                    for _ in 0..begun.min(BEGUN_MAX) {
                        ledger.take(of, rate, self.now());
                    }
                }
            }
        }
    }

    fn gate(&self, catalog: &Catalog, of: Limited) -> Option<LimitCheck> {
        let limit = catalog.limit(of);
        if limit.sessions.is_none() && limit.rate.is_none() {
            return None;
        }
        let live = match limit.sessions {
            Some(_) => self.cluster.count_sessions(of) + self.usage.elsewhere(of.into()),
            None => 0,
        };
        Some(LimitCheck { of, limit, live })
    }

    fn now(&self) -> Duration {
        self.began.elapsed()
    }

    fn lock(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }
}

/// [`route::candidates`] for a node in the region named `own`, each with its group.
pub(crate) fn candidates(
    cluster: &Cluster,
    own: &str,
    versions: &[Arc<Version>],
) -> Vec<(Candidate, Group<Directory>)> {
    let groups: BTreeMap<_, _> = cluster.regions().into_iter().collect();
    let catalog = cluster.catalog().state();
    let own = catalog.region_by_name(own).map(|region| region.number);
    let regions: Vec<_> = groups.keys().copied().collect();
    let with_group = |candidate: Candidate| {
        groups
            .get(&candidate.region)
            .map(|group| (candidate, group.clone()))
    };
    let candidates = route::candidates(&catalog, own, &regions, versions).into_iter();
    candidates.filter_map(with_group).collect()
}

/// The number of a caller's sessions that count against a version's per-user limit. `counted` gets each with its directory.
pub(crate) fn sessions_of_user(
    cluster: &Cluster,
    request: &CallRequest,
    version: VersionId,
    counted: impl Fn(&Directory, &Session) -> bool,
) -> u32 {
    let held = cluster.regions().into_iter().map(|(_, group)| {
        let state = group.state();
        state.slots_of_user(version, request.tenant, request.owner, |session| {
            counted(&state, session)
        })
    });
    held.sum()
}

/// The check of one open or stateless call against its limits. It is charged once to its tenant, and once to each version that
/// it is tried on. It counts as pending until it is [`Self::replicated`] or dropped.
pub(crate) struct Admission {
    limiter: Arc<Limiter>,
    tenant: TenantId,
    /// The version that was charged last. If there is one, the tenant was charged too.
    version: Option<VersionId>,
    /// The limits that it counts against.
    pending: Vec<Limited>,
    /// False while the replicas show the session, which then count it.
    is_pending: bool,
    /// See [`CallRequest::is_admitted`].
    is_exempt: bool,
    budget: Option<Arc<Budget>>,
}

impl Admission {
    /// Narrows a stateless call to one version, drawn by its function's weights. `None` if weights don't apply.
    pub(crate) fn draw_version(&self, request: &CallRequest) -> Result<Option<CallRequest>, Fault> {
        let catalog = self.limiter.cluster.catalog().state();
        if !request.is_weighted(&catalog) {
            return Ok(None);
        }
        // A version at its limit is not drawn.
        let weighted = request.with_weight(&catalog)?;
        let allowed = self.allowed(&weighted)?;
        let random = u64::from_le_bytes(random::bytes());
        let version = route::draw(&catalog, request.function, &allowed.versions, random);
        Ok(version.map(|version| request.with_versions(Arc::new([version]))))
    }

    /// The request without the versions whose limits are exhausted.
    ///
    /// # Errors
    ///
    /// C-ERR-8 if the tenant's or the user's limit is exhausted or no version is left, and C-ERR-25 if all need tokens that the user lacks.
    pub(crate) fn allowed<'a>(
        &self,
        request: &'a CallRequest,
    ) -> Result<Cow<'a, CallRequest>, Fault> {
        if self.is_exempt {
            return Ok(Cow::Borrowed(request));
        }
        let catalog = self.limiter.cluster.catalog().state();
        let now = self.limiter.now();
        if self.version.is_none()
            && let Some(gate) = self.limiter.gate(&catalog, Limited::Tenant(self.tenant))
        {
            let checked = self.limiter.lock().check(&gate, now);
            checked.map_err(|rejection| self.reject(rejection))?;
        }
        let mut lacks_tokens = Ok(());
        if let Some(budget) = self.budget.as_ref().filter(|_| self.version.is_none()) {
            lacks_tokens = budget.check_tokens();
            if request
                .versions
                .iter()
                .all(|version| catalog.is_openai(version.id))
            {
                lacks_tokens
                    .inspect_err(|_| self.limiter.metrics.opens_refused.add("user_tokens"))?;
            }
            budget
                .check_rate()
                .inspect_err(|_| self.limiter.metrics.opens_refused.add("user_rate"))?;
        }
        let mut soonest: Option<Rejection> = None;
        let mut left = Vec::with_capacity(request.versions.len());
        for version in request
            .versions
            .iter()
            .filter(|version| lacks_tokens.is_ok() || !catalog.is_openai(version.id))
        {
            let charged = self.version == Some(version.id);
            let of = Limited::Version(version.id);
            let gate = self.limiter.gate(&catalog, of).filter(|_| !charged);
            match gate.map_or(Ok(()), |gate| self.limiter.lock().check(&gate, now)) {
                Ok(()) => left.push(version.clone()),
                Err(rejection) => {
                    let sooner = soonest.is_none_or(|known| rejection.wait < known.wait);
                    soonest = if sooner { Some(rejection) } else { soonest };
                }
            }
        }
        match soonest {
            None if lacks_tokens.is_ok() => Ok(Cow::Borrowed(request)),
            Some(rejection) if left.is_empty() => Err(self.reject(rejection)),
            _ => Ok(Cow::Owned(request.with_versions(left.into()))),
        }
    }

    /// Charges the open to its tenant and to this version. False if a concurrent open has exhausted a limit.
    pub(crate) fn charge(&mut self, version: VersionId) -> bool {
        if self.version == Some(version) {
            self.set_pending(true);
            return true;
        }
        let catalog = self.limiter.cluster.catalog().state();
        if let Some(budget) = self
            .budget
            .as_ref()
            .filter(|_| self.version.is_none() && !self.is_exempt)
            && (catalog.is_openai(version) && budget.check_tokens().is_err()
                || budget.take_call().is_err())
        {
            return false;
        }
        let tenant = Limited::Tenant(self.tenant);
        let first = self.version.is_none().then_some(tenant);
        let wanted = first.into_iter().chain([Limited::Version(version)]);
        let gates: Vec<LimitCheck> = wanted
            .filter_map(|of| self.limiter.gate(&catalog, of))
            .collect();
        if !gates.is_empty() {
            let now = self.limiter.now();
            let mut ledger = self.limiter.lock();
            if !self.is_exempt && ledger.admit(&gates, now).is_err() {
                return false;
            }
            // Under the same lock, so that two opens never take one place.
            for gate in &gates {
                ledger.add_pending(gate.of);
            }
            ledger.sweep(|of| catalog.limit(of).rate, now);
        }
        self.set_pending(false);
        self.pending.retain(|of| *of == tenant);
        self.set_pending(true);
        self.pending.extend(gates.iter().map(|gate| gate.of));
        self.version = Some(version);
        true
    }

    /// Checks the tokens again, for a call that has waited for this version.
    pub(crate) fn check_tokens(&self, version: VersionId) -> Result<(), Fault> {
        let renew = |budget: &Arc<Budget>| {
            let catalog = self.limiter.cluster.catalog().state();
            budget
                .renewed(&catalog)
                .filter(|_| catalog.is_openai(version))
        };
        let checked = self
            .budget
            .as_ref()
            .and_then(renew)
            .map_or(Ok(()), |budget| budget.check_tokens());
        checked.inspect_err(|_| self.limiter.metrics.opens_refused.add("user_tokens"))
    }

    /// This node's replica shows the session.
    pub(crate) fn replicated(&mut self) {
        self.set_pending(false);
    }

    fn set_pending(&mut self, is_pending: bool) {
        if self.is_pending == is_pending {
            return;
        }
        self.is_pending = is_pending;
        if self.pending.is_empty() {
            return;
        }
        let mut ledger = self.limiter.lock();
        for of in &self.pending {
            if is_pending {
                ledger.add_pending(*of)
            } else {
                ledger.remove_pending(*of)
            }
        }
    }

    fn reject(&self, rejection: Rejection) -> Fault {
        self.limiter.metrics.opens_refused.add(rejection.by);
        Fault::LimitReached {
            retry_after: retry_after(rejection.wait),
        }
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        self.set_pending(false);
    }
}
