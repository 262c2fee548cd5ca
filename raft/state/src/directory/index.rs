//! The directory's secondary indexes, which spare commands and reads a full scan.
//!
//! They are derived from sessions, workers, boot epochs and tombstones. A snapshot contains only those records, and [`Indexes`]
//! is rebuilt from them. Every change of a record passes through one of the `*_changed` functions here, which compare its index
//! keys before and after.
//!
//! Read next: [`slots`] and [`mod@dependents`], which have one item per session, and `bulk`, which builds all
//! of this from a snapshot's records.

mod bulk;
mod dependents;
mod slots;
mod tally;

pub(super) use dependents::{Dependent, Dependents};
pub(super) use slots::Slots;
pub(super) use tally::Tally;

use super::command::Ranking;
use super::due::{Due, EndedBoots};
use super::precedence::Precedence;
use super::session::{Session, State};
use super::worker::Worker;
use crate::machine::Clock;
use crate::maps::{ByOwner, Rank};
use imbl::{OrdMap, OrdSet};
use pontoon_proto::id::{NodeBoot, NodeId, RequestId, TenantId, VersionId, WorkerId};
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

/// The indexes of a directory.
#[derive(Clone, Debug, Default)]
pub(super) struct Indexes {
    /// The session in each slot.
    pub(super) slots: Slots,
    /// Preemptible sessions except dormant ones, by tenant and version.
    pub(super) left_by: OrdSet<(CallerId, Precedence, RequestId)>,
    /// The records that depend on each node's boot epochs.
    pub(super) dependents: Dependents,
    /// Waiting opens by version, tenant and arrival. Each has the turn that its tenant gets when it is the first.
    pub(super) queue: OrdMap<(VersionId, TenantId, u64), (RequestId, u64)>,
    /// Tenants with waiting opens by version, in the order of their turns.
    pub(super) turns: ByOwner<VersionId, u64, TenantId>,
    /// Number of a tenant's opens that wait for a version.
    pub(super) queued_by: OrdMap<(VersionId, TenantId), u32>,
    /// Ready workers with a free slot, least loaded first.
    pub(super) free: ByOwner<VersionId, u32, WorkerId>,
    /// Ready workers with a preemptible session, ordered by the first such session of each.
    pub(super) yielding_workers: ByOwner<VersionId, Precedence, WorkerId>,
    /// Number of sessions of each tenant and version, without preemptible and dormant ones.
    pub(super) tally: Tally,
    /// Sums per version.
    pub(super) pools: OrdMap<VersionId, Pool>,
    /// The indexed state of each worker.
    pub(super) loads: OrdMap<WorkerId, Load>,
    /// A copy of the directory's record of the same name.
    pub(super) blocking: OrdMap<VersionId, Arc<Ranking>>,
    /// Lost workers that are being swept, by the UUIDs of their ids.
    pub(super) lost: OrdSet<Uuid>,
    /// Dormant workers, by the UUIDs of their ids.
    pub(super) dormant: OrdSet<Uuid>,
    pub(super) spares: OrdSet<WorkerId>,
    /// The session that has each name.
    pub(super) names: OrdMap<super::names::Scoped, RequestId>,
    /// All deadlines except those in the next two sets, which may have a million items: an item takes 32 bytes here, and 24
    /// there.
    pub(super) due: OrdSet<(Clock, Due)>,
    /// The deadlines of holds and queue waits.
    pub(super) ends: OrdSet<(Clock, RequestId)>,
    /// The expiry times of tombstones.
    pub(super) tombstones: OrdSet<(Clock, RequestId)>,
}

/// A random odd multiplier that scatters adjacent values.
pub(super) const MIXER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835;

/// A hash of a tenant and a version. It may collide, so lookups must compare the version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct CallerId(u64);

impl CallerId {
    fn new(version: VersionId, tenant: TenantId) -> Self {
        let mixed = version.0.as_u128().wrapping_mul(MIXER);
        let (high, low) = Uuid::from_u128(mixed ^ tenant.0.as_u128()).as_u64_pair();
        Self(high ^ low)
    }
}

impl Rank for Precedence {
    fn of(number: u64) -> Self {
        Self(number)
    }

    fn number(self) -> u64 {
        self.0
    }
}

/// Sums over the ready workers and the queue of one version.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pool {
    pub(super) ready: u32,
    /// Includes the slots of preemptible sessions.
    pub(super) free_slots: u32,
    /// The number of preemptible sessions' slots in `free_slots`.
    pub(super) takeable: u32,
    /// The preemptible sessions of workers with `--recycle`, which are not in `free_slots`.
    pub(super) recyclable: u32,
    pub(super) queued: u32,
    /// The time at which the head of the queue can be served, as recorded in `due`.
    wake: Option<Clock>,
}

/// The indexed state of one worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Load {
    version: VersionId,
    slots: u32,
    ready: bool,
    /// It gets no more sessions.
    leaving: bool,
    /// It has `--recycle`, so no session can replace another one.
    recycles: bool,
    pub(super) used: u32,
    /// The number of used slots whose session is preemptible.
    takeable: u32,
    /// Its preemptible sessions, in order of preemption.
    yielding: OrdSet<(Precedence, RequestId)>,
    /// One more than the highest slot ever used. All slots from here on are free.
    pub(super) top: u32,
    /// Free slots below `top`.
    pub(super) holes: OrdSet<u32>,
    /// The worker's current items in `free`, `yielding_workers` and `pools`; `None` if it is not ready.
    shown: Option<WorkerContribution>,
}

impl Load {
    /// Number of slots that no open can take.
    pub(super) fn in_use(&self) -> u32 {
        if self.recycles {
            self.used
        } else {
            self.used - self.takeable
        }
    }

    /// Whether preempting a session frees a slot. It doesn't with `--recycle`, or if the slot count was lowered too far.
    fn is_replaceable(&self) -> bool {
        !self.recycles && (self.used <= self.slots || self.in_use() < self.slots)
    }

    /// The load without the fields that depend on history.
    pub(super) fn without_past(&self) -> Load {
        Load {
            top: 0,
            holes: OrdSet::new(),
            ..self.clone()
        }
    }
}

/// A worker's contribution to the indexes of its version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct WorkerContribution {
    has_free: bool,
    used: u32,
    /// Its share of the pool's sums.
    free_slots: u32,
    takeable: u32,
    recyclable: u32,
    yields: Option<Precedence>,
}

/// The index keys of one session.
#[derive(Default, PartialEq)]
struct Keys {
    slot: Option<(WorkerId, u32)>,
    yields: Option<(WorkerId, Precedence)>,
    queue: Option<QueuePosition>,
    due: Option<Clock>,
}

/// The position of a waiting open.
#[derive(Clone, Copy, PartialEq)]
struct QueuePosition {
    version: VersionId,
    tenant: TenantId,
    arrival: u64,
    turn: u64,
}

impl QueuePosition {
    fn of(session: &Session) -> Option<QueuePosition> {
        let arrival = session.waiting()?.arrival;
        Some(QueuePosition {
            version: session.version,
            tenant: session.tenant,
            arrival,
            turn: session.turn().unwrap_or(arrival),
        })
    }

    fn key(&self) -> (VersionId, TenantId, u64) {
        (self.version, self.tenant, self.arrival)
    }
}

impl Keys {
    fn of(session: Option<&Session>) -> Keys {
        let Some(session) = session else {
            return Keys::default();
        };
        let binding = session.binding();
        let due = match &session.state {
            State::Queued(waiting) | State::Next(waiting, _) => Some(waiting.deadline),
            State::Bound(_) | State::BoundAgain(..) => None,
            State::Held(_, hold) => Some(hold.ends()),
            State::Left(_, left) => Some(left.until),
        };
        Keys {
            slot: binding.map(|binding| (binding.worker, binding.slot)),
            yields: binding.and_then(|binding| Some((binding.worker, session.precedence()?))),
            queue: QueuePosition::of(session),
            due,
        }
    }
}

/// The boot epochs that a session depends on.
fn dependents(session: Option<&Session>) -> impl Iterator<Item = (NodeBoot, Dependent)> + '_ {
    let waiting = session.and_then(|session| {
        let waiting = session.waiting()?;
        Some((waiting.at, Dependent::Waiting(session.id)))
    });
    let inside = session.into_iter().flat_map(|session| {
        let entries = session.entries.iter().filter(|entry| entry.inside);
        entries.map(|entry| (entry.at(), Dependent::Entered(session.id)))
    });
    waiting.into_iter().chain(inside)
}

fn attached(worker: Option<&Worker>) -> impl Iterator<Item = (NodeBoot, Dependent)> + '_ {
    worker.into_iter().flat_map(|worker| {
        let open = worker.attachments.iter().filter(|one| one.open);
        open.map(|one| (one.at, Dependent::Attached(worker.id)))
    })
}

fn worker_due(worker: Option<&Worker>) -> Option<Clock> {
    let worker = worker?;
    if worker.lost {
        Some(Clock(0))
    } else {
        worker.lost_at
    }
}

impl Indexes {
    /// Updates the indexes after a session was added, changed or removed.
    pub(super) fn session_changed(&mut self, before: Option<&Session>, after: Option<&Session>) {
        let Some(id) = after.or(before).map(|session| session.id) else {
            return;
        };
        let old = Keys::of(before);
        let new = Keys::of(after);
        let counts = |session: &&Session| self.counts(session);
        match (before.filter(counts), after.filter(counts)) {
            (None, Some(session)) => self.tally.add(session.tenant, session.version),
            (Some(session), None) => self.tally.remove(session.tenant, session.version),
            // A session's tenant and version never change.
            _ => {}
        }
        for (at, dependent) in dependents(before) {
            if !dependents(after).any(|one| one == (at, dependent)) {
                self.dependents.remove(at, dependent);
            }
        }
        for (at, dependent) in dependents(after) {
            if !dependents(before).any(|one| one == (at, dependent)) {
                self.dependents.insert(at, dependent);
            }
        }
        self.moved(Due::Session(id), old.due, new.due);
        let [awaited, next] = [before, after].map(|one| one.map_or(Clock(0), |one| one.awaited));
        self.awaited_changed(id, awaited, next);
        let [too_old, next] = [before, after].map(|one| one?.too_old_at());
        self.moved(Due::MaxAge(id), too_old, next);
        if old.queue != new.queue {
            self.position_changed(id, old.queue, new.queue);
        }
        if (old.slot, old.yields) != (new.slot, new.yields) {
            let caller = after.or(before);
            let caller = caller.map(|session| CallerId::new(session.version, session.tenant));
            if let (Some((worker, place)), Some(caller)) = (old.yields, caller) {
                if let Some(load) = self.loads.get_mut(&worker) {
                    load.yielding.remove(&(place, id));
                    load.takeable -= u32::from(place.is_takeable());
                }
                if place.is_takeable() {
                    self.left_by.remove(&(caller, place, id));
                }
            }
            if let (Some((worker, place)), Some(caller)) = (new.yields, caller) {
                if let Some(load) = self.loads.get_mut(&worker) {
                    load.yielding.insert((place, id));
                    load.takeable += u32::from(place.is_takeable());
                }
                if place.is_takeable() && !self.is_dormant(worker) {
                    self.left_by.insert((caller, place, id));
                }
            }
            if old.slot != new.slot {
                self.slot_changed(id, old.slot, new.slot);
            }
            if let Some((worker, _)) = new.slot.or(old.slot) {
                self.reindex_worker(worker);
            }
        }
    }

    /// Updates the indexes for one session, after its worker has become dormant or has returned.
    pub(super) fn dormancy_changed(&mut self, session: &Session, is_dormant: bool) {
        let tenant = session.tenant;
        let version = session.version;
        let place = session.precedence().filter(|_| session.is_takeable());
        let left = place.map(|place| (CallerId::new(version, tenant), place, session.id));
        match (left, is_dormant) {
            (Some(left), true) => drop(self.left_by.remove(&left)),
            (Some(left), false) => drop(self.left_by.insert(left)),
            (None, true) => self.tally.remove(tenant, version),
            (None, false) => self.tally.add(tenant, version),
        }
    }

    fn position_changed(
        &mut self,
        id: RequestId,
        old: Option<QueuePosition>,
        new: Option<QueuePosition>,
    ) {
        let Some(QueuePosition {
            version, tenant, ..
        }) = new.or(old)
        else {
            return;
        };
        let before = self.first_of(version, tenant);
        if let Some(old) = old {
            self.queue.remove(&old.key());
        }
        if let Some(new) = new {
            self.queue.insert(new.key(), (id, new.turn));
        }
        let after = self.first_of(version, tenant);
        if let Some((_, turn)) = before {
            self.turns.remove(version, turn, tenant);
        }
        if let Some((_, turn)) = after {
            self.turns.insert(version, turn, tenant);
        }
        match (old, new) {
            (None, Some(_)) => self.count_queued(version, tenant, 1),
            (Some(_), None) => self.count_queued(version, tenant, -1),
            _ => {}
        }
    }

    fn slot_changed(
        &mut self,
        id: RequestId,
        old: Option<(WorkerId, u32)>,
        new: Option<(WorkerId, u32)>,
    ) {
        if let Some((worker, slot)) = old {
            self.slots.free(worker, slot);
            if let Some(load) = self.loads.get_mut(&worker) {
                load.used -= 1;
                load.holes.insert(slot);
            }
        }
        if let Some((worker, slot)) = new {
            self.slots.take(worker, slot, id);
            if let Some(load) = self.loads.get_mut(&worker) {
                load.used += 1;
                if slot >= load.top {
                    load.holes.extend(load.top..slot);
                    load.top = slot + 1;
                } else {
                    load.holes.remove(&slot);
                }
            }
        }
    }

    /// Updates the indexes after a worker was added, changed or removed. A removed one has no sessions left.
    pub(super) fn worker_changed(&mut self, before: Option<&Worker>, after: Option<&Worker>) {
        let Some(id) = after.or(before).map(|worker| worker.id) else {
            return;
        };
        for (at, dependent) in attached(before) {
            if !attached(after).any(|one| one == (at, dependent)) {
                self.dependents.remove(at, dependent);
            }
        }
        for (at, dependent) in attached(after) {
            if !attached(before).any(|one| one == (at, dependent)) {
                self.dependents.insert(at, dependent);
            }
        }
        self.moved(Due::Worker(id), worker_due(before), worker_due(after));
        if after.is_some_and(|worker| worker.lost) {
            self.lost.insert(id.0);
        } else {
            self.lost.remove(&id.0);
        }
        if after.is_some_and(Worker::is_dormant) {
            self.dormant.insert(id.0);
        } else {
            self.dormant.remove(&id.0);
        }
        if after.is_some_and(|worker| worker.spare_after_ms.is_some()) {
            self.spares.insert(id);
        } else {
            self.spares.remove(&id);
        }
        let ready = after.is_some_and(Worker::is_ready);
        let leaving = after.is_some_and(Worker::is_leaving);
        if let Some(load) = self.loads.get_mut(&id) {
            load.ready = ready;
            load.leaving = leaving;
            load.slots = after.map_or(load.slots, |worker| worker.slots);
        } else if let Some(worker) = after {
            let load = Load {
                version: worker.version,
                slots: worker.slots,
                ready,
                leaving,
                recycles: false,
                used: 0,
                takeable: 0,
                yielding: OrdSet::new(),
                top: 0,
                holes: OrdSet::new(),
                shown: None,
            };
            self.loads.insert(id, load);
        }
        self.reindex_worker(id);
        if after.is_none() {
            // Drops all its holes in one operation: a worker may have 16,384 (H-34).
            self.loads.remove(&id);
        }
    }

    /// Updates the indexes after a worker's terms have shown that it has `--recycle`.
    pub(super) fn recycling_began(&mut self, worker: WorkerId) {
        if let Some(load) = self.loads.get_mut(&worker) {
            load.recycles = true;
        }
        self.reindex_worker(worker);
    }

    /// Updates the indexes after a node's boot epoch has ended, or its sweep has finished.
    pub(super) fn ended_boots_changed(&mut self, node: NodeId, boots: EndedBoots) {
        let due = (Clock(0), Due::Node(node));
        if boots.sweeping {
            self.due.insert(due);
        } else {
            self.due.remove(&due);
        }
    }

    /// Adds, moves or removes a deadline.
    pub(super) fn moved(&mut self, what: Due, old: Option<Clock>, new: Option<Clock>) {
        if old == new {
            return;
        }
        match what {
            Due::Session(id) => replace(&mut self.ends, id, old, new),
            Due::Tombstone(id) => replace(&mut self.tombstones, id, old, new),
            Due::Queue(_)
            | Due::Node(_)
            | Due::Worker(_)
            | Due::Lost(_)
            | Due::Leaving(_)
            | Due::Awaited(_)
            | Due::Restart(_)
            | Due::MaxAge(_)
            | Due::Save(_) => {
                replace(&mut self.due, what, old, new);
            }
        }
    }

    fn count_queued(&mut self, version: VersionId, tenant: TenantId, by: i32) {
        let key = (version, tenant);
        match self.queued_by(version, tenant).saturating_add_signed(by) {
            0 => drop(self.queued_by.remove(&key)),
            count => drop(self.queued_by.insert(key, count)),
        }
        let mut pool = self.pool(version);
        pool.queued = pool.queued.saturating_add_signed(by);
        self.put_pool(version, pool);
    }

    /// Updates `free`, `yielding_workers`, `pools` and the deadlines for one worker.
    fn reindex_worker(&mut self, worker: WorkerId) {
        let yields = self.first_yielding(worker).map(|(place, _)| place);
        let Some(load) = self.loads.get(&worker) else {
            return;
        };
        let version = load.version;
        let slots = load.slots;
        let before = load.shown;
        let free_slots = slots.saturating_sub(load.in_use());
        let shown = load.ready.then_some(WorkerContribution {
            has_free: load.used < slots,
            used: load.used,
            free_slots,
            takeable: load.takeable.min(free_slots),
            recyclable: if load.recycles { load.takeable } else { 0 },
            yields: yields.filter(|_| load.is_replaceable()),
        });
        let ends = (Clock(0), Due::Leaving(worker));
        if load.leaving && load.takeable > 0 {
            self.due.insert(ends);
        } else {
            self.due.remove(&ends);
        }
        if shown == before {
            return;
        }
        let mut pool = self.pool(version);
        if let Some(old) = before {
            self.free.remove(version, old.used, worker);
            if let Some(place) = old.yields {
                self.yielding_workers.remove(version, place, worker);
            }
            pool.ready -= 1;
            pool.free_slots -= old.free_slots;
            pool.takeable -= old.takeable;
            pool.recyclable -= old.recyclable;
        }
        if let Some(new) = shown {
            if new.has_free {
                self.free.insert(version, new.used, worker);
            }
            if let Some(place) = new.yields {
                self.yielding_workers.insert(version, place, worker);
            }
            pool.ready += 1;
            pool.free_slots += new.free_slots;
            pool.takeable += new.takeable;
            pool.recyclable += new.recyclable;
        }
        if let Some(load) = self.loads.get_mut(&worker) {
            load.shown = shown;
        }
        self.put_pool(version, pool);
    }

    /// The time from which the first open of a queue has a slot.
    fn next_slot(&self, version: VersionId, ready: u32) -> Option<Clock> {
        let failed = self.blocking.get(&version).map(|ranking| &ranking.failed);
        let has_others = |failed: &&BTreeSet<WorkerId>| {
            failed.iter().filter(|id| self.is_ready(**id)).count() < ready as usize
        };
        let failed = failed.filter(has_others);
        let is_usable = |id: &WorkerId| failed.is_none_or(|failed| !failed.contains(id));
        if self.free_workers(version).any(|id| is_usable(&id)) {
            return Some(Clock(0));
        }
        let first = self.yielding_workers(version).find(is_usable)?;
        Some(self.first_yielding(first)?.0.free_from())
    }

    /// Updates the indexes after the ranking that blocks a version's queue has changed.
    pub(super) fn blocking_changed(
        &mut self,
        version: VersionId,
        all: &OrdMap<VersionId, Arc<Ranking>>,
    ) {
        self.blocking = all.clone();
        self.put_pool(version, self.pool(version));
    }

    /// Stores a version's sums, and schedules the next check of its queue.
    fn put_pool(&mut self, version: VersionId, mut pool: Pool) {
        let wake = (pool.queued > 0)
            .then(|| self.next_slot(version, pool.ready))
            .flatten();
        self.moved(Due::Queue(version), pool.wake, wake);
        pool.wake = wake;
        if pool == Pool::default() {
            self.pools.remove(&version);
        } else {
            self.pools.insert(version, pool);
        }
    }

    /// The sums of a version.
    pub(super) fn pool(&self, version: VersionId) -> Pool {
        self.pools.get(&version).copied().unwrap_or_default()
    }

    /// Number of a tenant's opens that wait for a version.
    pub(super) fn queued_by(&self, version: VersionId, tenant: TenantId) -> u32 {
        self.queued_by.get(&(version, tenant)).copied().unwrap_or(0)
    }

    /// The first of a version's queue: the first open of the tenant whose turn it is.
    pub(super) fn first_queued(&self, version: VersionId) -> Option<RequestId> {
        let (_, tenant) = self.turns.of(version).next()?;
        self.first_of(version, tenant).map(|(id, _)| id)
    }

    /// The number of a tenant's opens that arrived earlier and still wait, at most `most`.
    pub(super) fn queued_before(
        &self,
        version: VersionId,
        tenant: TenantId,
        arrival: u64,
        most: usize,
    ) -> usize {
        let before = (version, tenant, 0)..(version, tenant, arrival);
        self.queue.range(before).take(most).count()
    }

    /// Whether an open with at most this arrival number still waits.
    pub(super) fn has_queued_until(&self, version: VersionId, arrival: u64) -> bool {
        self.turns
            .of(version)
            .any(|(_, tenant)| self.queued_before(version, tenant, arrival + 1, 1) > 0)
    }

    /// The first of a tenant's opens that wait for a version, and the tenant's turn.
    pub(super) fn first_of(
        &self,
        version: VersionId,
        tenant: TenantId,
    ) -> Option<(RequestId, u64)> {
        let all = (version, tenant, 0)..=(version, tenant, u64::MAX);
        self.queue.range(all).next().map(|(_, first)| *first)
    }

    /// The ready workers of a version that have a free slot, those with the fewest sessions first.
    pub(super) fn free_workers(
        &self,
        version: VersionId,
    ) -> impl DoubleEndedIterator<Item = WorkerId> + '_ {
        self.free.of(version).map(|(_, worker)| worker)
    }

    /// The ready workers of a version that have a preemptible session, ordered by the first such session of each.
    pub(super) fn yielding_workers(
        &self,
        version: VersionId,
    ) -> impl Iterator<Item = WorkerId> + '_ {
        let workers = self.yielding_workers.of(version);
        workers.map(|(_, worker)| worker)
    }

    /// The session of a worker that is preempted first.
    pub(super) fn first_yielding(&self, worker: WorkerId) -> Option<(Precedence, RequestId)> {
        self.loads.get(&worker)?.yielding.get_min().copied()
    }

    /// The first preemptible session at the ready workers with `--recycle`. Scans all workers if there is one.
    pub(super) fn first_recyclable(&self, version: VersionId) -> Option<RequestId> {
        if self.pool(version).recyclable == 0 {
            return None;
        }
        let loads = self
            .loads
            .values()
            .filter(|load| load.version == version && load.ready && load.recycles);
        loads
            .filter_map(|load| load.yielding.get_min())
            .min()
            .map(|(_, id)| *id)
    }

    /// A tenant's preemptible sessions of a version, in order of preemption. A hash collision can add those of another tenant
    /// and version.
    pub(super) fn left_by(
        &self,
        version: VersionId,
        tenant: TenantId,
    ) -> impl Iterator<Item = (Precedence, RequestId)> + '_ {
        let caller = CallerId::new(version, tenant);
        let first = (caller, Precedence(0), RequestId(Uuid::nil()));
        let last = (caller, Precedence(u64::MAX), RequestId(Uuid::max()));
        let left = self.left_by.range(first..=last);
        left.map(|&(_, place, id)| (place, id))
    }

    /// Whether a worker takes new sessions.
    pub(super) fn is_ready(&self, worker: WorkerId) -> bool {
        self.loads.get(&worker).is_some_and(|load| load.ready)
    }

    /// Whether a new session may replace a left one at a worker.
    pub(super) fn may_replace_at(&self, worker: WorkerId) -> bool {
        self.loads
            .get(&worker)
            .is_some_and(|load| load.ready && load.is_replaceable())
    }

    /// Whether a worker gets no more sessions.
    pub(super) fn is_leaving(&self, worker: WorkerId) -> bool {
        self.loads.get(&worker).is_some_and(|load| load.leaving)
    }

    /// The lowest free slot of a worker that has one.
    pub(super) fn lowest_free(&self, worker: WorkerId) -> u32 {
        let lowest = |load: &Load| load.holes.get_min().copied().unwrap_or(load.top);
        self.loads.get(&worker).map_or(0, lowest)
    }

    /// The session in the lowest used slot of a worker.
    pub(super) fn first_session_of(&self, worker: WorkerId) -> Option<RequestId> {
        self.slots.sessions_of(worker).next()
    }

    /// Whether a worker is lost and being swept.
    pub(super) fn is_lost(&self, worker: WorkerId) -> bool {
        !self.lost.is_empty() && self.lost.contains(&worker.0)
    }

    /// Whether a worker is dormant, or was until it died.
    pub(super) fn is_dormant(&self, worker: WorkerId) -> bool {
        !self.dormant.is_empty() && self.dormant.contains(&worker.0)
    }

    /// Whether a session's worker is dormant, or was until it died.
    pub(super) fn has_dormant_worker(&self, session: &Session) -> bool {
        session
            .binding()
            .is_some_and(|binding| self.is_dormant(binding.worker))
    }

    /// Whether a session belongs in the tally.
    fn counts(&self, session: &Session) -> bool {
        !session.is_takeable() && !self.has_dormant_worker(session)
    }

    /// The next deadline and its work. Ties follow the order of [`Due`].
    pub(super) fn next_due(&self) -> Option<(Clock, Due)> {
        let session = |&(at, id): &(Clock, RequestId)| (at, Due::Session(id));
        let tomb = |&(at, id): &(Clock, RequestId)| (at, Due::Tombstone(id));
        let ends = self.ends.get_min().map(session);
        let tombstones = self.tombstones.get_min().map(tomb);
        let others = self.due.get_min().copied();
        [ends, tombstones, others].into_iter().flatten().min()
    }

    /// The earliest work that is due at `now`.
    pub(super) fn first_due(&self, now: Clock) -> Option<Due> {
        self.next_due()
            .filter(|(at, _)| *at <= now)
            .map(|(_, due)| due)
    }
}

fn replace<T: Ord + Clone>(
    set: &mut OrdSet<(Clock, T)>,
    what: T,
    old: Option<Clock>,
    new: Option<Clock>,
) {
    if let Some(old) = old {
        set.remove(&(old, what.clone()));
    }
    if let Some(new) = new {
        set.insert((new, what));
    }
}
