//! Opens, resumes and ends sessions for this node's clients, and reports their connections to the directories.
//!
//! [`open`] creates a session and [`resume`] joins an existing one; both yield a client connection's [`JoinedSession`].
//! [`local`] counts those connections, and [`enter`] and [`leave`] report the first and the last to the directory. [`watch`]
//! applies the directories' effects, [`end`] ends a session on request, [`endings`] waits for that, and [`explain`] reports what
//! became of one. [`retry`] decides how long an unresponsive group is waited for, and [`outage`] continues without its quorum.
//! [`dormant`] handles a session whose worker's grace period has expired, and [`proxy`] one whose node has lost the quorum.

mod ages;
mod dormant;
mod end;
mod endings;
mod enter;
mod explain;
mod joined;
mod leave;
mod local;
mod open;
mod outage;
mod proxy;
mod resume;
mod retry;
mod service;
mod watch;

pub(crate) use joined::JoinedSession;
pub use service::{Mobility, Relation, SessionHandle, SessionService, SpeculativeStream};

use crate::admission::{CallRequest, Limiter};
use endings::Endings;
use leave::Leaves;
use local::LocalSessions;
use outage::UnreportedJoins;
use pontoon_health::DailyUsage;
use pontoon_net::log::RepeatFilter;
use pontoon_net::{clock, tasks};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RegionId, RequestId, VersionId};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EndReason;
use pontoon_raft::group::Group;
use pontoon_tunnel::{Upstream, WorkerPort, WorkerRef};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::task::TaskTracker;
use watch::{LastSeen, Waiters};

/// How often the log reports that calls of a version wait.
const WAIT_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The sessions in which this node takes part.
#[derive(Clone)]
pub struct Sessions(Arc<Inner>);

struct Inner {
    cluster: Cluster,
    upstream: Arc<Upstream>,
    limiter: Arc<Limiter>,
    /// Gets the slot time of each session that ends.
    usage: DailyUsage,
    /// This node's region, by name. Opens are tried there first.
    region: String,
    locals: LocalSessions,
    leaves: Leaves,
    unreported_joins: UnreportedJoins,
    /// For how long after the last confirmed heartbeat sidecars may confirm sessions.
    without_quorum: Duration,
    waiters: Waiters,
    endings: Endings,
    http1_workers: open::Http1Workers,
    local_queues: open::LocalQueues,
    turnover: open::Turnover,
    /// When the last free slot of each version in each region was taken.
    used_up: LastSeen<(RegionId, VersionId)>,
    /// When a call of each session last waited for its unreachable worker.
    outages: LastSeen<RequestId>,
    /// The failed opens that were recorded, by a hash of their user, fault and name.
    failures: LastSeen<u64>,
    /// Lets one of the opens that wait in a directory propose a new ranking, or pass that of another node.
    rankings: RepeatFilter<(RegionId, VersionId)>,
    /// Lets one of them leave the queue for a trial.
    trials: RepeatFilter<(RegionId, VersionId)>,
    /// Rate-limits the log lines about waiting calls.
    wait_log: RepeatFilter<(RegionId, VersionId)>,
    started: Instant,
    /// The cancellations of opens that are being proposed.
    cancels: TaskTracker,
}

impl Sessions {
    /// Starts watching the directories. If one loses its quorum, sessions can be resumed for `without_quorum`.
    pub fn start(
        upstream: Arc<Upstream>,
        limiter: Arc<Limiter>,
        usage: DailyUsage,
        region: &str,
        without_quorum: Duration,
    ) -> Sessions {
        let sessions = Sessions(Arc::new(Inner {
            cluster: limiter.cluster.clone(),
            upstream,
            limiter,
            usage,
            region: region.into(),
            locals: LocalSessions::default(),
            leaves: Leaves::default(),
            unreported_joins: UnreportedJoins::default(),
            without_quorum,
            waiters: Waiters::default(),
            endings: Endings::default(),
            http1_workers: open::Http1Workers::default(),
            local_queues: open::LocalQueues::default(),
            turnover: open::Turnover::default(),
            used_up: LastSeen::default(),
            outages: LastSeen::default(),
            failures: LastSeen::default(),
            rankings: RepeatFilter::every(Duration::from_millis(100)),
            trials: RepeatFilter::every(Duration::from_secs(5)),
            wait_log: RepeatFilter::every(WAIT_LOG_INTERVAL),
            started: clock::now(),
            cancels: TaskTracker::new(),
        }));
        sessions.watch_directories();
        tasks::spawn(
            tasks::Kind::Critical,
            "session proxy",
            sessions.clone().run_proxy(),
        );
        tasks::spawn(
            tasks::Kind::Critical,
            "name claims",
            sessions.clone().sweep_claims(),
        );
        sessions
    }

    /// The number of sessions that have a client connection at this node.
    pub fn count(&self) -> usize {
        self.0.locals.count()
    }

    /// Whether the directories know of every open that this node has cancelled, and of every session that it has left.
    pub fn is_settled(&self) -> bool {
        self.0.cancels.is_empty() && self.0.leaves.is_empty()
    }

    fn port(&self) -> &WorkerPort {
        &self.0.upstream.port
    }

    /// The home group of a session. An unknown region is looked up by a linearizable read: it may be new (H-7).
    async fn home(&self, id: RequestId, deadline: Instant) -> Result<Group<Directory>, Fault> {
        let region = id.region().ok_or(Fault::SessionNotFound)?;
        if let Some(group) = self.0.cluster.region(region) {
            return Ok(group);
        }
        let catalog = self.0.cluster.catalog();
        let mut known = catalog.state();
        if known.region(region).is_none() {
            known = self.read_latest(catalog, deadline).await?;
        }
        match known.region(region) {
            Some(known) if !known.is_removed => self.wait_for_group(region, deadline).await,
            // The region never existed or was removed, and numbers are not reused.
            _ => Err(Fault::SessionNotFound),
        }
    }
}

impl SessionService for Sessions {
    type Handle = JoinedSession;

    async fn open(
        &self,
        request: &CallRequest,
        speculative: oneshot::Sender<SpeculativeStream>,
    ) -> Result<JoinedSession, Fault> {
        self.open_joined(request, speculative).await
    }

    async fn absorb(&self, request: &CallRequest) -> Result<RequestId, Fault> {
        self.open_held(request).await
    }

    async fn resume(&self, id: RequestId, request: &CallRequest) -> Result<JoinedSession, Fault> {
        let joined = self.join(id, request).await?;
        let resumes = &self.port().metrics.session_resumes;
        resumes.observe(request.began.elapsed());
        Ok(joined)
    }

    async fn release(&self, id: RequestId, request: &CallRequest) -> Result<(), Fault> {
        let group = self.home(id, request.deadline).await?;
        match Relation::of(
            &*self.read_for(&group, id, request.deadline).await?,
            id,
            request,
        ) {
            Relation::Usable => {}
            _ => return Err(Fault::SessionNotFound),
        }
        self.require(id, request).await?;
        self.end(id, EndReason::Released).await
    }

    fn is_restoring(&self, id: RequestId) -> bool {
        let group = id.region().and_then(|region| self.0.cluster.region(region));
        group.is_some_and(|group| {
            group
                .state()
                .session(id)
                .is_some_and(|one| one.serial > 0 && !one.is_restored)
        })
    }

    fn awaits_save(&self, request: &CallRequest) -> bool {
        self.name_awaits_save(request)
    }

    fn is_dormant(&self, id: RequestId) -> bool {
        self.dormant_in(id).is_some()
    }

    async fn require(&self, id: RequestId, request: &CallRequest) -> Result<(), Fault> {
        // A name is free again after its worker's loss, also for callers that may not use its session.
        let may_end = || request.name.is_some() || self.relation(id, request) == Relation::Usable;
        match self.dormant_in(id).filter(|_| may_end()) {
            Some(group) => self.revive_or_end(&group, id, request.deadline).await,
            None => Ok(()),
        }
    }

    async fn await_revival(&self, id: RequestId, until: Instant) {
        if let Some(group) = self.dormant_in(id) {
            dormant::await_change(&group, id, until).await;
        }
    }

    async fn ended(&self, id: RequestId) {
        self.await_end(id).await;
    }

    async fn confirm_end(&self, id: RequestId, request: &CallRequest) {
        if !self.relation(id, request).is_denied() {
            self.await_final_end(id, request.deadline).await;
        }
    }

    fn shared(&self, request: &CallRequest) -> Option<RequestId> {
        let (id, is_bound) = self.find_shared(request)?;
        is_bound.then_some(id)
    }

    async fn named(&self, request: &CallRequest) -> Result<Option<RequestId>, Fault> {
        let catalog = self
            .read_latest(self.0.cluster.catalog(), request.deadline)
            .await?;
        let local = || self.find_shared(request).map(|(id, _)| id);
        let (Some(name), Some(lock)) = (&request.name, catalog.name_region(request.function))
        else {
            return Ok(local());
        };
        let group = self.wait_for_group(lock.region, request.deadline).await?;
        let state = self.read_latest(&group, request.deadline).await?;
        let own = state.named(name, request.owner).map(|session| session.id);
        let claimed = || state.claim(name, request.owner).map(|claim| claim.id);
        Ok(own.or_else(claimed).or_else(local))
    }

    fn relation(&self, id: RequestId, request: &CallRequest) -> Relation {
        let group = id.region().and_then(|region| self.0.cluster.region(region));
        group.map_or(Relation::Unknown, |group| {
            Relation::of(&group.state(), id, request)
        })
    }

    fn outage_grace(&self, id: RequestId, since: Instant) -> Option<Duration> {
        let state = self.0.cluster.region(id.region()?)?.state();
        let session = state.session(id)?;
        let had_outage = state.is_unreachable(session.binding()?.worker)
            || self.0.outages.within(id, since.elapsed());
        had_outage.then(|| self.0.cluster.catalog().state().grace(session.version))
    }

    fn mobility(&self, id: RequestId) -> Mobility {
        let find = || {
            let region = id.region()?;
            let group = self.0.cluster.region(region)?;
            let worker = pontoon_tunnel::binding(&group.state(), id)?.worker;
            Some((WorkerRef { worker, region }, group.connected()))
        };
        match find() {
            None => Mobility::Ended,
            Some((worker, false)) if self.port().is_cut_off_with(worker) => Mobility::OnlyHere,
            Some(_) => Mobility::Anywhere,
        }
    }

    fn delays_stop(&self, id: RequestId) -> bool {
        let group = id.region().and_then(|region| self.0.cluster.region(region));
        group.is_some_and(|group| {
            let state = group.state();
            pontoon_tunnel::binding(&state, id)
                .is_some_and(|binding| state.is_stopping(binding.worker))
        })
    }

    fn rejected(&self, id: RequestId, client: IpAddr, fault: Fault) {
        self.port().history.refused(id, client, fault);
    }
}
