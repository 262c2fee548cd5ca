//! Read-only queries of a directory's local replica. None of them takes a lock or waits.
//!
//! Ended boot epochs and lost workers are hidden immediately, although their records are swept over the following ticks.

use super::command::{Binding, EndReason, Owner};
use super::index::{Dependent, Load, MIXER};
use super::session::{Session, State, TOMBSTONE};
use super::worker::Worker;
use super::{Directory, Found};
use crate::machine::Clock;
use pontoon_proto::id::{
    FunctionId, NodeBoot, NodeId, RegionId, RequestId, TenantId, VersionId, WorkerId,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long one tenant stays first among those whose opens may move to another region, in milliseconds.
const ROUND_MS: u64 = 2_000;

/// The maximum number of a queue's tenants, or of a tenant's users, that are compared to find the opens that may move to
/// another region.
const COMPARED_MAX: usize = 256;

/// The position of an open if all `parties` have enough opens, and are served round-robin in an order that is reshuffled each
/// round. `before` opens of its own party precede it. `None` if that party is not among the compared ones.
fn rotated_position(
    round: u64,
    parties: impl Iterator<Item = u128>,
    own: u128,
    before: usize,
) -> Option<usize> {
    let draw = |party: u128| {
        let drawn = (party ^ u128::from(round)).wrapping_mul(MIXER);
        (drawn ^ drawn >> 64).wrapping_mul(MIXER) >> 64
    };
    let mut count = 0;
    let mut turn = 0;
    let mut is_seen = false;
    for party in parties.take(COMPARED_MAX) {
        count += 1;
        turn += usize::from(draw(party) < draw(own));
        is_seen |= party == own;
    }
    is_seen.then_some(before * count + turn)
}

/// The end of a session, by its tombstone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecentEnd {
    /// The reason for the end.
    pub reason: EndReason,
    /// The time since then by the replica's clock, which may lag.
    pub age: Duration,
    /// `None` if the session had no worker, or the replica loaded the tombstone from a snapshot.
    pub binding: Option<Binding>,
}

impl Directory {
    /// Another live session of a tenant on one of these versions whose id has the same prefix.
    pub fn alike(
        &self,
        id: RequestId,
        tenant: TenantId,
        function: FunctionId,
        versions: &[VersionId],
    ) -> Option<&Arc<Session>> {
        let alike = self.sessions.range(id.alike()).map(|(_, session)| session);
        alike.into_iter().find(|session| {
            session.id != id
                && (session.tenant, session.function) == (tenant, function)
                && versions.contains(&session.version)
        })
    }

    /// The highest binding index assigned so far.
    pub fn last_binding_index(&self) -> u64 {
        self.bindings
    }

    /// The directory's region.
    pub fn region(&self) -> RegionId {
        self.region
    }

    /// A live session: queued, bound or held. Its worker may be dormant.
    pub fn session(&self, id: RequestId) -> Option<&Session> {
        match self.find(id) {
            Found::Live(session) => Some(session),
            Found::Ended(_) | Found::Unknown => None,
        }
    }

    /// How a session ended, for 60 s after its end.
    pub fn ended(&self, id: RequestId) -> Option<EndReason> {
        match self.find(id) {
            Found::Ended(reason) => Some(reason),
            Found::Live(_) | Found::Unknown => None,
        }
    }

    /// The end of a session that has a tombstone. A lost worker's sessions get theirs over the following ticks.
    pub fn recent_end(&self, id: RequestId) -> Option<RecentEnd> {
        let tomb = self.tombstones.get(&id)?;
        Some(RecentEnd {
            reason: tomb.reason,
            age: TOMBSTONE.saturating_sub(tomb.until.since(self.clock)),
            binding: tomb.binding,
        })
    }

    /// A worker that is neither lost nor dormant.
    pub fn worker(&self, id: WorkerId) -> Option<&Worker> {
        self.worker_or_dormant(id)
            .filter(|worker| !worker.is_dormant())
    }

    /// Whether a worker's id is rejected, because it was lost or declared dead.
    pub fn worker_lost(&self, id: WorkerId) -> bool {
        self.lost.contains_key(&id) || self.indexes.is_lost(id)
    }

    /// A worker's id, name, host and server, for a list of candidates.
    pub fn describe_worker(&self, id: WorkerId) -> String {
        let worker = self.worker_or_dormant(id);
        let name = worker.map_or("", |worker| &worker.name);
        let host = worker
            .and_then(|one| one.host.as_ref())
            .map(|host| format!(" on {}, {}", host.name, host.address));
        let server = worker
            .and_then(|one| one.server.as_ref())
            .map(|address| format!(", serving {address}"));
        format!(
            "{id} ({name}{}{})",
            host.unwrap_or_default(),
            server.unwrap_or_default()
        )
    }

    /// All workers that are neither lost nor dormant, in id order.
    pub fn workers(&self) -> impl Iterator<Item = &Worker> {
        self.workers
            .values()
            .map(AsRef::as_ref)
            .filter(|worker| !worker.lost && !worker.is_dormant())
    }

    /// All live sessions except dormant ones, in id order. For lists and reconciliation: it walks everything.
    pub fn sessions(&self) -> impl Iterator<Item = &Session> {
        self.sessions_after(None)
    }

    /// Those sessions after `id` in id order, for pagination.
    pub fn sessions_after(&self, id: Option<RequestId>) -> impl Iterator<Item = &Session> {
        let from = id.map_or(std::ops::Bound::Unbounded, std::ops::Bound::Excluded);
        self.sessions
            .range((from, std::ops::Bound::Unbounded))
            .map(|(_, session)| session.as_ref())
            .filter(|session| {
                self.overtaken(session).is_none() && !self.indexes.has_dormant_worker(session)
            })
    }

    /// Number of sessions, including queued ones and those that are yet to be swept, but no dormant ones.
    pub fn sessions_len(&self) -> usize {
        let loads = self
            .indexes
            .dormant
            .iter()
            .filter_map(|id| self.indexes.loads.get(&WorkerId(*id)));
        self.sessions.len() - loads.map(|load| load.used as usize).sum::<usize>()
    }

    /// Number of a tenant's sessions, counted as in [`Self::sessions_len`] but without preemptible ones.
    pub fn sessions_of_tenant(&self, tenant: TenantId) -> u64 {
        self.indexes.tally.of_tenant(tenant)
    }

    /// Number of a version's sessions, counted as in [`Self::sessions_of_tenant`].
    pub fn sessions_of_version(&self, version: VersionId) -> u64 {
        self.indexes.tally.of_version(version)
    }

    /// The sessions of a worker, by slot.
    pub fn sessions_of(&self, worker: WorkerId) -> impl Iterator<Item = &Session> {
        let lost = self.indexes.is_lost(worker);
        self.indexes
            .slots
            .sessions_of(worker)
            .filter(move |_| !lost)
            .filter_map(|id| self.session(id))
    }

    /// Number of a worker's slots that are in use, without those of preemptible sessions.
    pub fn slots_used(&self, worker: WorkerId) -> u32 {
        self.indexes.loads.get(&worker).map_or(0, Load::in_use)
    }

    /// Number of free slots of a version's ready workers, including those of preemptible sessions. A hint: workers whose only
    /// node was just lost count until they are swept.
    pub fn free_slots(&self, version: VersionId) -> u32 {
        self.indexes.pool(version).free_slots
    }

    /// Number of free slots, without those of preemptible sessions.
    pub fn unused_slots(&self, version: VersionId) -> u32 {
        let pool = self.indexes.pool(version);
        pool.free_slots - pool.takeable
    }

    /// Whether an open is queued here, and `slots` free slots in other regions suffice for it and the opens before it. A tenant
    /// keeps its local turn when its open moves, so the order used here rotates with time.
    pub fn is_among_first(&self, id: RequestId, slots: usize) -> bool {
        let session = self.session(id);
        let waiting = session.and_then(|session| Some((session, session.waiting()?)));
        waiting.is_some_and(|(session, waiting)| {
            let round = self.clock.0 / ROUND_MS;
            let version = session.version;
            let tenant = session.tenant;
            let users = &self.users;
            let in_tenant = match users.position(id, slots) {
                Some((owner, before)) => {
                    let owners = users
                        .owners(version, tenant)
                        .map(|owner| u128::from_be_bytes(owner.0));
                    rotated_position(round, owners, u128::from_be_bytes(owner.0), before)
                }
                None => Some(
                    self.indexes
                        .queued_before(version, tenant, waiting.arrival, slots),
                ),
            };
            let tenants = self
                .indexes
                .turns
                .of(version)
                .map(|(_, tenant)| tenant.0.as_u128());
            in_tenant
                .and_then(|before| rotated_position(round, tenants, tenant.0.as_u128(), before))
                .is_some_and(|position| position < slots)
        })
    }

    /// The approximate number of opens that are served before a waiting one; `None` unless it is its user's first.
    pub fn turns_before(&self, id: RequestId) -> Option<usize> {
        let session = self.session(id)?;
        let (owner, 0) = self.users.position(id, 1)? else {
            return None;
        };
        let owners = self
            .users
            .owners(session.version, session.tenant)
            .take(COMPARED_MAX);
        let rounds = owners.take_while(|other| *other != owner).count();
        let tenants = || self.indexes.turns.of(session.version).take(COMPARED_MAX);
        Some(
            rounds * tenants().count()
                + tenants()
                    .take_while(|(_, other)| *other != session.tenant)
                    .count(),
        )
    }

    /// The same for an open that would join the queue now; `None` if its user already waits here.
    pub fn turns_before_newcomer(
        &self,
        version: VersionId,
        tenant: TenantId,
        owner: Owner,
    ) -> Option<usize> {
        let mut owners = self.users.owners(version, tenant).take(COMPARED_MAX);
        let rounds = owners.try_fold(0, |count, other| (other != owner).then_some(count + 1))?;
        let tenants = self.indexes.turns.of(version).take(COMPARED_MAX);
        let others = tenants.filter(|(_, other)| *other != tenant).count();
        Some((rounds + (rounds + 1) * others).min(self.queued(version) as usize))
    }

    /// The ready workers of a version. A hint, like [`Self::free_slots`].
    pub fn ready_workers_of(&self, version: VersionId) -> impl Iterator<Item = WorkerId> {
        let workers = self
            .workers()
            .filter(move |worker| worker.version == version);
        workers
            .map(|worker| worker.id)
            .filter(|id| self.indexes.is_ready(*id))
    }

    /// The number of a worker's slots without a session; 0 if it is not ready.
    pub fn unused_slots_at(&self, id: WorkerId) -> u32 {
        let worker = self.worker(id).filter(|_| self.indexes.is_ready(id));
        let used = self.indexes.loads.get(&id).map_or(0, |load| load.used);
        worker.map_or(0, |worker| worker.slots.saturating_sub(used))
    }

    /// As [`Self::free_slots`], without those of these workers, which must be workers of that version.
    pub fn free_slots_except(&self, version: VersionId, avoided: &BTreeSet<WorkerId>) -> u32 {
        let theirs: u32 = avoided.iter().map(|id| self.free_slots_at(*id)).sum();
        self.free_slots(version).saturating_sub(theirs)
    }

    /// The number of free slots of a worker; 0 if it is not ready.
    pub fn free_slots_at(&self, id: WorkerId) -> u32 {
        let worker = self.worker(id).filter(|_| self.indexes.is_ready(id));
        worker.map_or(0, |worker| worker.slots.saturating_sub(self.slots_used(id)))
    }

    /// The versions that have a ready worker or a waiting open here.
    pub fn versions_in_use(&self) -> impl Iterator<Item = VersionId> {
        self.indexes.pools.keys().copied()
    }

    /// Whether a version has a ready worker here, even a full one. A hint, like `free_slots`.
    pub fn has_worker(&self, version: VersionId) -> bool {
        self.indexes.pool(version).ready > 0
    }

    /// Whether a version has a ready worker other than these, which must be workers of that version.
    pub fn has_worker_except(&self, version: VersionId, avoided: &BTreeSet<WorkerId>) -> bool {
        let ready = avoided.iter().filter(|id| self.indexes.is_ready(**id));
        self.indexes.pool(version).ready as usize > ready.count()
    }

    /// Whether a worker other than these has a slot for a new session of this version, without preempting a named session.
    pub fn has_slot_except(&self, version: VersionId, avoided: &BTreeSet<WorkerId>) -> bool {
        let indexes = &self.indexes;
        let is_allowed = |id: &WorkerId| !avoided.contains(id);
        let first_left =
            || indexes.first_yielding(indexes.yielding_workers(version).find(is_allowed)?);
        indexes.free_workers(version).any(|id| is_allowed(&id))
            || first_left()
                .is_some_and(|(place, _)| place.free_from() <= self.clock && !place.is_named())
    }

    /// The time at which an unattached worker will be declared lost, regardless of the progress of sweeps.
    pub fn lost_at(&self, worker: &Worker) -> Option<Clock> {
        match self.settled(worker) {
            Some(settled) => settled.lost_at,
            None => worker.lost_at,
        }
    }

    /// The nodes at which a worker's control stream is open, in their current boot epochs.
    pub fn attached<'a>(&'a self, worker: &'a Worker) -> impl Iterator<Item = NodeBoot> + 'a {
        worker
            .attachments
            .iter()
            .filter(|one| one.open && !self.boot_over(one.at))
            .map(|one| one.at)
    }

    /// Whether a boot epoch has ended, because the node restarted or was declared lost.
    pub fn boot_over(&self, at: NodeBoot) -> bool {
        self.ended_boots
            .get(&at.node)
            .is_some_and(|boots| boots.ended(at))
    }

    /// The sessions that are entered at a node in its current boot epoch, for reconciliation.
    pub fn entered_at(&self, node: NodeId) -> impl Iterator<Item = RequestId> {
        self.dependents_of(node)
            .filter_map(|dependent| match dependent {
                Dependent::Entered(id) => Some(id),
                Dependent::Attached(_) | Dependent::Waiting(_) => None,
            })
    }

    /// The queued opens of a node in its current boot epoch, for reconciliation.
    pub fn waiting_at(&self, node: NodeId) -> impl Iterator<Item = RequestId> {
        self.dependents_of(node)
            .filter_map(|dependent| match dependent {
                Dependent::Waiting(id) => Some(id),
                Dependent::Attached(_) | Dependent::Entered(_) => None,
            })
    }

    /// The workers that are attached at a node in its current boot epoch, for reconciliation.
    pub fn attached_at(&self, node: NodeId) -> impl Iterator<Item = WorkerId> {
        self.dependents_of(node)
            .filter_map(|dependent| match dependent {
                Dependent::Attached(id) => Some(id),
                Dependent::Waiting(_) | Dependent::Entered(_) => None,
            })
    }

    fn dependents_of(&self, node: NodeId) -> impl Iterator<Item = Dependent> {
        let boot = self.ended_boots.get(&node).map_or(0, |boots| boots.through);
        self.indexes.dependents.after(NodeBoot { node, boot })
    }

    /// Looks up an id among the sessions and tombstones.
    pub(super) fn find(&self, id: RequestId) -> Found<'_> {
        if let Some(session) = self.sessions.get(&id) {
            return match self.overtaken(session) {
                Some(reason) => Found::Ended(reason),
                None => Found::Live(session),
            };
        }
        match self.tombstones.get(&id) {
            Some(tomb) => Found::Ended(tomb.reason),
            None => Found::Unknown,
        }
    }

    /// The end reason of a session that has not been swept yet: its worker was lost, or the node of its queued open was.
    fn overtaken(&self, session: &Session) -> Option<EndReason> {
        match &session.state {
            State::Queued(waiting) | State::Next(waiting, _) => {
                self.boot_over(waiting.at).then_some(EndReason::NodeLost)
            }
            State::Bound(binding)
            | State::Held(binding, _)
            | State::BoundAgain(binding, _)
            | State::Left(binding, _) => self
                .indexes
                .is_lost(binding.worker)
                .then_some(EndReason::WorkerLost),
        }
    }
}
