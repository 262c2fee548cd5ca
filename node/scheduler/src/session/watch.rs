//! Applies the directories' *effects* (the events of committed commands) to this node's sessions, and reconciles local state
//! with the replicas. It also has their events recorded, notes when a version has no free slot, and starts the watchers of
//! session limits.
//!
//! Effects are only hints, which wake a queued open or close an ended session's tunnels immediately. Correctness rests on
//! reconciliation. It runs every [`RECONCILE`], and after missed effects, a snapshot, an outage, or a new boot epoch.

use super::Sessions;
use super::ages::Ages;
use super::enter::CONCURRENCY;
use super::local::LeaveDetails;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::id::{RegionId, RequestId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Account;
use pontoon_raft::directory::command::{Effect, EndReason};
use pontoon_tunnel::timeouts;

use pontoon_raft::group::Group;
use pontoon_raft::wakes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;

/// The interval of reconciliation with the directories.
pub(super) const RECONCILE: Duration = Duration::from_secs(10);

/// This node's unfinished opens, by id.
#[derive(Default)]
pub(super) struct Waiters {
    map: Mutex<BTreeMap<RequestId, Arc<Notify>>>,
}

/// Receives a notification when the state of one open changes.
pub(super) struct Waiter(Arc<Notify>);

impl Waiter {
    /// Returns when woken, or after `at_most`.
    pub(super) async fn woken(&self, at_most: Duration) {
        let _either = tokio::time::timeout(at_most, self.0.notified()).await;
    }
}

impl Waiters {
    pub(super) fn expect(&self, id: RequestId) -> Waiter {
        let notify = Arc::new(Notify::new());
        self.lock().insert(id, notify.clone());
        Waiter(notify)
    }

    pub(super) fn forget(&self, id: RequestId) {
        self.lock().remove(&id);
    }

    fn wake(&self, id: RequestId) {
        if let Some(waiter) = self.lock().get(&id) {
            waiter.notify_one();
        }
    }

    fn wake_all(&self) {
        for waiter in self.lock().values() {
            waiter.notify_one();
        }
    }

    fn has(&self, id: RequestId) -> bool {
        self.lock().contains_key(&id)
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<RequestId, Arc<Notify>>> {
        self.map.lock()
    }
}

/// The time at which this node last saw an event, per key.
pub(super) struct LastSeen<K>(Mutex<BTreeMap<K, Instant>>);

impl<K> Default for LastSeen<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Ord> LastSeen<K> {
    /// Records the event now.
    pub(super) fn note(&self, of: K) {
        self.lock().insert(of, clock::now());
    }

    /// Whether the event occurred within the last `span`.
    pub(super) fn within(&self, of: K, span: Duration) -> bool {
        self.lock().get(&of).is_some_and(|at| at.elapsed() < span)
    }

    fn forget_before(&self, span: Duration) {
        self.lock().retain(|_, at| at.elapsed() < span);
    }

    fn lock(&self) -> parking_lot::MutexGuard<'_, BTreeMap<K, Instant>> {
        self.0.lock()
    }
}

fn subject<'a>(catalog: &'a Catalog, account: &'a Account) -> Option<&'a str> {
    let credential = &account.credential;
    credential
        .subject
        .as_deref()
        .or_else(|| Some(&catalog.key(credential.key?)?.subject))
}

impl Sessions {
    /// Starts one watcher per directory, including those of regions that are added later.
    pub(super) fn watch_directories(&self) {
        let sessions = self.clone();
        tasks::spawn(Kind::Critical, "session regions", async move {
            let mut watched = BTreeSet::new();
            let mut begun = sessions.0.cluster.region_begun();
            loop {
                for (region, group) in sessions.0.cluster.regions() {
                    if watched.insert(region) {
                        let limits = Arc::clone(&sessions.0.limiter).watch(group.clone());
                        tasks::spawn(Kind::Critical, "session limits", limits);
                        let sessions = sessions.clone();
                        tasks::spawn(Kind::Critical, "session watch", async move {
                            sessions.watch(region, group).await;
                        });
                    }
                }
                let _never_closed = begun.changed().await;
            }
        });
        let sessions = self.clone();
        tasks::spawn(Kind::Critical, "session boots", async move {
            let mut boots = sessions.0.cluster.boots();
            while boots.changed().await.is_ok() {
                sessions.reenter(sessions.0.locals.all()).await;
            }
            std::future::pending::<()>().await;
        });
    }

    async fn watch(&self, region: RegionId, group: Group<Directory>) {
        let mut effects = group.effects();
        let mut restored = group.restored();
        let mut reconcile = wakes::ticks(RECONCILE);
        let mut connection = group.connection();
        let mut ages = Ages::default();
        ages.resync(&group.state());
        loop {
            tokio::select! {
                // A snapshot or a replay produces no effects (H-17).
                moved = restored.changed() => match moved {
                    Ok(()) => {
                        ages.resync(&group.state());
                        self.reconcile(region, &group).await;
                    }
                    Err(_) => return std::future::pending().await,
                },
                effect = effects.recv() => match effect {
                    Ok(mut effect) => {
                        let was_announced = !matches!(effect, Effect::Ended { id, .. } if ages.announce(id));
                        let slot_time = ages.apply(&mut effect);
                        self.record(&group, &effect, &mut ages, was_announced);
                        self.act(&group, region, effect, slot_time);
                    }
                    Err(RecvError::Lagged(_)) => {
                        ages.resync(&group.state());
                        self.reconcile(region, &group).await;
                    }
                    // The group has stopped, so the process is exiting.
                    Err(RecvError::Closed) => return std::future::pending().await,
                },
                Ok(()) = connection.changed() => if *connection.borrow_and_update() {
                    self.recovered(region, &group).await;
                    self.reconcile(region, &group).await;
                },
                _ = reconcile.tick() => {
                    // With effects pending, the state is ahead of the ages. The next tick counts this time too.
                    if effects.is_empty() {
                        self.count_open(&group, &mut ages);
                    }
                    self.reconcile(region, &group).await;
                }
            }
        }
    }

    /// Adds the slot time of the open sessions to the usage, if this node leads their directory.
    fn count_open(&self, group: &Group<Directory>, ages: &mut Ages) {
        let state = group.state();
        let catalog = self.0.cluster.catalog().state();
        let leads = group.leads();
        for (id, time) in ages.take().filter(|_| leads) {
            let bound = state
                .session(id)
                .filter(|session| session.binding().is_some());
            if let Some(account) = bound.and_then(|session| state.account(session)) {
                self.add_slot_time(&catalog, &account, time);
            }
        }
    }

    fn add_slot_time(&self, catalog: &Catalog, account: &Account, slot_time: Duration) {
        let group = pontoon_health::UsageGroup::new(
            account.tenant,
            account.credential.key,
            account.function,
            None,
        );
        let totals = pontoon_health::UsageTotals {
            slot_us: slot_time.as_micros() as u64,
            ..Default::default()
        };
        self.0.usage.add(
            &group,
            subject(catalog, account).unwrap_or_default(),
            &totals,
        );
    }

    fn act(&self, group: &Group<Directory>, region: RegionId, effect: Effect, slot_time: Duration) {
        let taken = |state: &Directory, version| {
            if state.free_slots(version) == 0 {
                self.0.used_up.note((region, version));
            }
        };
        match effect {
            Effect::Bound { id, .. } => {
                self.0.waiters.wake(id);
                let state = group.state();
                if let Some(session) = state.session(id) {
                    taken(&state, session.version);
                }
            }
            Effect::Opened { version, .. } => taken(&group.state(), version),
            Effect::Ended {
                id,
                reason,
                binding,
                account,
                ..
            } => {
                if let Some(account) = account
                    .as_ref()
                    .filter(|_| binding.is_some() && reason != EndReason::WorkerLost)
                {
                    self.0.turnover.count((region, account.version));
                }
                if let Some(account) = account.filter(|_| binding.is_some() && group.leads()) {
                    self.add_slot_time(&self.0.cluster.catalog().state(), &account, slot_time);
                }
                self.0.waiters.wake(id);
                self.close_ended(id, Some(reason));
            }
            Effect::Transferred { .. }
            | Effect::TakenOver { .. }
            | Effect::WorkerLost { .. }
            | Effect::WorkerEvicted { .. }
            | Effect::BootOver { .. }
            | Effect::Preemptible { .. } => {}
        }
    }

    /// Marks a session as ended at this node, and closes its tunnels.
    pub(super) fn close_ended(&self, id: RequestId, reason: Option<EndReason>) {
        if let Some(local) = self.0.locals.get(id) {
            local.mark_ended();
        }
        self.0.upstream.end(id, reason);
        self.0.endings.announce(id);
    }

    /// Reconciles this node's sessions with a group's replica, in both directions.
    async fn reconcile(&self, region: RegionId, group: &Group<Directory>) {
        self.0.waiters.wake_all();
        self.0.local_queues.wake_all();
        self.0.used_up.forget_before(RECONCILE);
        self.0.outages.forget_before(RECONCILE);
        self.0.failures.forget_before(RECONCILE);
        self.0.turnover.forget_unwatched();
        self.0.endings.forget_unwatched();

        if group.connected() && self.0.unreported_joins.has(region) {
            self.recovered(region, group).await;
        }
        let state = group.state();
        let mut missing = self.0.locals.all();
        missing.retain(|local| {
            let here = local.target.region == region && !local.is_ended();
            here && state.session(local.target.id).is_none()
        });
        // Only a linearizable read proves an end, and only for sessions that were here before the read began: others may have
        // been opened since.
        if !missing.is_empty()
            && let Ok(certain) = group.read(timeouts::GROUP).await
        {
            let ids = missing.iter().map(|local| local.target.id);
            for id in ids.filter(|id| certain.session(*id).is_none()) {
                self.close_ended(id, certain.ended(id));
            }
        }
        let me = self.0.cluster.at();
        let state = group.state();
        let adrift = self.0.locals.all().into_iter().filter(|local| {
            let id = local.target.id;
            let carried = local.target.region == region && !local.is_ended();
            let entered = state
                .session(id)
                .is_none_or(|session| state.entered(session).any(|at| at.node == me.node));
            // Its `Enter` was lost, or the directory was recovered from a state before it (H-10, H-23).
            carried && !entered
        });
        self.reenter(adrift.collect()).await;
        let forgotten: Vec<RequestId> = state
            .entered_at(me.node)
            .filter(|id| {
                let known = self.0.waiters.has(*id) || self.0.leaves.has(*id);
                self.0.locals.get(*id).is_none() && !known
            })
            .collect();
        let forgotten = stream::iter(forgotten).map(Ok);
        let left = forgotten.try_for_each_concurrent(CONCURRENCY, |id| {
            let sessions = self.clone();
            let group = group.clone();
            async move {
                // A client may have rejoined meanwhile, and its `Enter` must stay the later command.
                let Some(seq) = sessions.0.locals.next_leave_seq(id) else {
                    return Ok(());
                };
                let state = group.state();
                let Some(session) = state.session(id) else {
                    return Ok(());
                };
                let departure = LeaveDetails {
                    since_break: Some(Duration::ZERO),
                    is_interrupted: true,
                    was_resumed: false,
                };
                let leave = sessions.leave_command(id, session.version, seq, departure);
                group.propose(leave, timeouts::GROUP).await.map(drop)
            }
        });
        let _looked_at_again = left.await;
    }
}
