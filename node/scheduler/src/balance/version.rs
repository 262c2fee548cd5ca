//! Gives the stateless calls of one version their slots at this node. Wraps the version's [`Pool`] with a lock, the clock and
//! the connections to its workers. A call waits here for a [`Slot`], opens its stream with it, and frees it on drop.

use super::choice::Requirements;
use super::pool::Pool;
use super::queue::{Place, User};
use super::rank::mix;
use super::shares::RemoteUsage;
use super::worker::Credit;
use super::worker::LeaseId;
use parking_lot::{Mutex, MutexGuard};
use pontoon_health::{CallCounts, Counted, CountedCall, VersionHealth, user_key};
use pontoon_net::host::Local;
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_tunnel::{CallKind, Reuse, StatelessWorker, Tunnel, TunnelError, WorkerStream};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

/// How long a worker gets no calls after a tunnel to it could not be opened.
const UNREACHED_FOR: Duration = Duration::from_secs(2);

/// How long a worker gets no calls after a tunnel broke during a call. When a process dies, its connections close one by one.
const BROKEN_FOR: Duration = Duration::from_millis(50);

/// The maximum number of calls without a slot that wait for one version at a node.
const UNSLOTTED_WAITING_MAX: usize = 1_000;

/// The calls of one version.
pub(super) struct Version {
    pub(super) id: VersionId,
    pub(super) usage: CallCounts,
    pool: Mutex<Pool<oneshot::Sender<Slot>>>,
    /// Locked before `pool`, if both are.
    links: Mutex<BTreeMap<WorkerId, Linked>>,
    /// The time of the last call; `None` while the version is idle.
    pub(super) used: Mutex<Option<Instant>>,
    /// Its workers that are attached to this node. They stay linked while the version is idle.
    pub(super) attached: Mutex<BTreeSet<WorkerId>>,
    /// Notifies the version's task that `used` or `attached` has changed.
    pub(super) woken: Notify,
    /// The version has `--retry`.
    pub(super) retries: AtomicBool,
    pub(super) unslotted_waiting: Semaphore,
}

/// A link, and the task that keeps its credit stream.
pub(super) struct Linked {
    pub(super) link: Arc<StatelessWorker>,
    pub(super) lease: LeaseId,
    pub(super) task: JoinHandle<()>,
}

impl Drop for Linked {
    fn drop(&mut self) {
        self.task.abort();
        self.link.close();
    }
}

impl Version {
    pub(super) fn new(id: VersionId, usage: CallCounts, health: Arc<VersionHealth>) -> Self {
        Self {
            id,
            usage,
            pool: Mutex::new(Pool::new(health)),
            links: Mutex::default(),
            used: Mutex::default(),
            attached: Mutex::default(),
            woken: Notify::new(),
            retries: AtomicBool::new(false),
            unslotted_waiting: Semaphore::new(UNSLOTTED_WAITING_MAX),
        }
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Pool<oneshot::Sender<Slot>>> {
        self.pool.lock()
    }

    pub(super) fn links(&self) -> MutexGuard<'_, BTreeMap<WorkerId, Linked>> {
        self.links.lock()
    }

    /// A slot for a call, if it need not wait.
    pub(super) fn take(self: &Arc<Self>, user: User, need: &Requirements) -> Option<Slot> {
        let now = clock::now();
        let mut pool = self.lock();
        if pool.shares.limit.is_some() {
            pool.shares.set_elsewhere(user, &self.elsewhere(user), now);
        }
        let credit = pool.take(user, need, number(), now)?;
        drop(pool);
        self.slot(credit)
    }

    /// Waits in the queue for a slot. If none is free immediately, it calls `waits`, and holds the result while it waits.
    /// `next_check` is [`crate::admission::WaitLimits::next_check`], given whether the call's workers are busy.
    ///
    /// # Errors
    ///
    /// `NoWorkerInTime` at the deadline, `RateExceeded` if the call is evicted from a full queue, and those of
    /// [`Pool::wait`].
    pub(super) async fn wait<G>(
        self: &Arc<Self>,
        user: User,
        need: Requirements,
        mut next_check: impl FnMut(bool, Instant) -> Option<Instant>,
        waits: impl FnOnce() -> G,
    ) -> Result<Slot, Fault> {
        let since = clock::now();
        let (sender, mut slot) = oneshot::channel();
        let place = self
            .lock()
            .wait(user, need.clone(), number(), since, sender)?;
        let _until_served = Waiting {
            version: self,
            place,
        };
        self.serve(false);
        if let Ok(slot) = slot.try_recv() {
            return Ok(slot);
        }
        let _guard = waits();
        while !slot.is_terminated() {
            let now = clock::now();
            let (change, is_busy) = {
                let pool = self.lock();
                let choice = pool.choice(&need, now);
                // A call that only waits for the credit of a free slot is not queued.
                let is_queued = !choice.has_free_slot() || pool.shares.room(user) == 0;
                (
                    choice.next_change(&need, since),
                    is_queued && choice.is_busy(),
                )
            };
            let check = next_check(is_busy, now).ok_or(Fault::NoWorkerInTime)?;
            let change = change.filter(|change| *change < check);
            match timeout_at(change.unwrap_or(check), &mut slot).await {
                Ok(Ok(slot)) => return Ok(slot),
                Ok(Err(_dropped)) => break,
                Err(_elapsed) if change.is_some() => self.serve(false),
                Err(_elapsed) => {}
            }
        }
        Err(Fault::RateExceeded)
    }

    /// Gives idle credits to waiting calls, and triggers reports of changed demand. `is_exact` is for [`Pool::outdated`].
    pub(super) fn serve(self: &Arc<Self>, is_exact: bool) {
        if !self.lock().has_waiting() {
            return;
        }
        loop {
            let served = self.lock().serve(number(), clock::now());
            let Some((call, credit)) = served else { break };
            if let Some(slot) = self.slot(credit) {
                // If the call has just left, the slot is dropped, and so free again.
                let _or_gone = call.send(slot);
            }
        }
        self.report(is_exact);
    }

    fn report(&self, is_exact: bool) {
        let outdated = self.lock().outdated(is_exact, clock::now());
        let links = self.links();
        for linked in outdated.iter().filter_map(|id| links.get(id)) {
            linked.link.notify(true);
        }
    }

    fn slot(self: &Arc<Self>, credit: Credit) -> Option<Slot> {
        let link = self
            .links()
            .get(&credit.worker)
            .map(|linked| Arc::clone(&linked.link));
        let Some(link) = link else {
            self.lock().give_back(credit, clock::now());
            return None;
        };
        if self.lock().reports_load(credit.worker) {
            link.notify(false);
        }
        let counted = credit.user.map(|user| {
            self.usage
                .count([Some(Counted::User(user_key(self.id, user))), None, None])
        });
        Some(Slot {
            version: Arc::clone(self),
            link,
            credit,
            tunnel: None,
            _counted: counted.map(Box::new),
        })
    }

    /// Exchanges the state of the users that have calls here with the other nodes.
    pub(super) fn refresh_shares(&self) {
        let exchange = |user, waits_since| {
            self.usage.set_wait(user_key(self.id, user), waits_since);
            self.elsewhere(user)
        };
        self.lock().refresh_shares(exchange, clock::now());
    }

    /// A user's calls and waits at other nodes.
    fn elsewhere(&self, user: User) -> RemoteUsage {
        let key = user_key(self.id, user);
        RemoteUsage {
            calls: u32::try_from(self.usage.elsewhere(Counted::User(key))).unwrap_or(u32::MAX),
            waits: self.usage.waits_elsewhere(key),
        }
    }
}

/// A guard that removes a waiting call from the queue when it is dropped.
struct Waiting<'a> {
    version: &'a Version,
    place: Place,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let has_left = self.version.lock().leave(self.place);
        if has_left {
            self.version.report(false);
        }
    }
}

/// A worker's slot, for one call. Dropping it frees the slot.
pub(super) struct Slot {
    version: Arc<Version>,
    link: Arc<StatelessWorker>,
    credit: Credit,
    /// The call's tunnel and kind, and the bytes sent on the tunnel before the call.
    tunnel: Option<(Tunnel, CallKind, u64)>,
    /// Reports the call to other nodes, if its version has a per-user limit.
    _counted: Option<Box<CountedCall>>,
}

impl Slot {
    pub(super) fn worker(&self) -> WorkerId {
        self.credit.worker
    }

    pub(super) fn is_remembered(&self) -> Option<bool> {
        self.credit.conversation.map(|call| call.is_remembered)
    }

    /// A stream to the worker. Fails if no tunnel came up, or the credit's lease has ended meanwhile.
    pub(super) async fn stream(
        &mut self,
        kind: CallKind,
        reuse: Reuse,
    ) -> Result<WorkerStream, TunnelError> {
        let (tunnel, stream) = self.link.stream(kind, reuse).await.inspect_err(|error| {
            use TunnelError::{Closed, NoDial, NotAttached};
            // The other errors are caused by the call or by this node.
            if matches!(error, NoDial | NotAttached | Closed) {
                self.shun(UNREACHED_FOR);
            }
        })?;
        // The sidecar may have granted this credit again, and the tunnel may belong to a later lease.
        let credit = self.credit;
        let now = clock::now();
        if !credit.is_unexpired(self.link.credit_stream(), now)
            && !self
                .version
                .lock()
                .worker_of(credit)
                .is_some_and(|worker| worker.has_lease(now))
        {
            return Err(TunnelError::NoDial);
        }
        let sent = tunnel.state.sent();
        self.tunnel = Some((tunnel, kind, sent));
        Ok(stream)
    }

    /// Whether the worker has certainly seen nothing of the call, after its tunnel broke.
    pub(super) fn is_undelivered(&self) -> bool {
        let Some((tunnel, _, before)) = &self.tunnel else {
            return true;
        };
        let delivered = tunnel.state.delivered();
        let is_undelivered = delivered.is_some_and(|delivered| delivered <= *before);
        // A worker that has read the request may have closed the connection because of it.
        if is_undelivered {
            self.shun(BROKEN_FOR);
        }
        is_undelivered
    }

    fn shun(&self, duration: Duration) {
        if let Some(worker) = self.version.lock().worker_of(self.credit) {
            worker.stream.avoided_until = worker
                .stream
                .avoided_until
                .max(Some(clock::now() + duration));
        }
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        if self
            .tunnel
            .as_ref()
            .is_some_and(|(tunnel, ..)| tunnel.state.delivery.is_unreachable())
        {
            self.shun(UNREACHED_FOR);
        }
        let mut pool = self.version.lock();
        if pool.worker_of(self.credit).is_some() {
            // The tunnels of an earlier credit stream close, because their lease may have ended.
            if let Some((tunnel, kind, _)) = self.tunnel.take() {
                self.link.release(kind, tunnel);
            }
        }
        let is_urgent = pool.give_back(self.credit, clock::now());
        let is_reported = is_urgent || pool.reports_load(self.credit.worker);
        let has_waiting = pool.has_waiting();
        drop(pool);
        // Before the report, which returns the credits that are still idle.
        if has_waiting {
            self.version.serve(false);
        }
        if is_reported {
            self.link.notify(is_urgent);
        }
    }
}

/// A pseudo-random number for choosing between workers. It need not be unpredictable, so the operating system provides only
/// the seed.
pub(super) fn number() -> u64 {
    static LAST: Local<AtomicU64> =
        Local::new(|| AtomicU64::new(u64::from_le_bytes(random::bytes())));
    mix(LAST.with(|last| last.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed)))
}
