//! Who gets the next slot.
//!
//! Per version, tenants take turns, and within a tenant its [users](super::users) do. A tenant's turn is the
//! arrival of its first waiting open, or a number drawn when it was last served, where that is later:
//! arrivals and turns are counted together, so who comes anew stands behind everybody who has not been
//! served since, and nobody waits for more than one open of each other tenant. The drawn number is
//! kept in the record of the tenant's first open ([`State::Next`]).
//!
//! The slot is the lowest free one of the least loaded ready worker; where there is none, that of a session which was
//! left in good order ([`Precedence`]): one of the waiting tenant's own, else of another one's, so that one client's loop
//! doesn't push out everybody else's pauses. A waiting open whose node's life is over is passed over and ended; it never
//! costs a slot.

use super::command::{Binding, Effect, EndReason};
use super::precedence::Precedence;
use super::session::{LEFT_FORMAT, Session, State, Waiting};
use super::{Directory, Step};
use pontoon_proto::id::{NodeBoot, RequestId, TenantId, VersionId, WorkerId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of opens that wait for one version.
///
/// At a slot a millisecond the last of them waits 10 s; more would mostly wait for their own
/// deadlines (30 s by default).
pub const QUEUE_MAX: u32 = 10_000;

/// Maximum number of them that one tenant may have, so that its flood leaves room for the others.
pub const QUEUE_TENANT_MAX: u32 = 1_000;

/// The entry format from which on tenants take turns. Entries of older ones are applied as builds that
/// know no turns apply them, so that replicas agree while a cluster is upgraded.
pub const TURNS_FORMAT: u16 = 3;

/// The entry format from which on a worker whose last open got no tunnel is chosen last.
pub const WARY_FORMAT: u16 = 4;

/// Maximum number of least loaded workers among which one is sought whose last open got its tunnel.
const WARY_MAX: usize = 16;

/// Maximum number of left sessions among which the one on the least busy worker gives way.
const LONGEST_LEFT: usize = 16;

/// Maximum number of a tenant's left sessions that are looked at: those whose worker has no node at the moment are
/// passed over.
pub(super) const OWN_MAX: usize = 64;

impl Step<'_> {
    /// Gives slots to the waiting opens of a version until either runs out, or the step has touched
    /// enough; the next tick goes on then.
    pub(super) fn serve(&mut self, version: VersionId) {
        while let Some(oldest) = self.state.indexes.first_queued(version) {
            let id = self.state.access.users.next(oldest);
            let Some(session) = self.state.sessions.get(&id).cloned() else {
                return;
            };
            let Some(waiting) = session.waiting().copied() else {
                return;
            };
            if self.state.boot_over(waiting.at) {
                if !self.spend() {
                    return;
                }
                self.finish(id, EndReason::NodeLost);
            } else if waiting.deadline <= self.now() {
                if !self.spend() {
                    return;
                }
                self.finish(id, EndReason::TimedOut);
            } else if let Some(worker) = self.make_room(version, session.tenant, &BTreeSet::new()) {
                if !self.spend() {
                    return;
                }
                let binding = self.bind(Session::clone(&session), worker, waiting.at, waiting.seq);
                self.served(version, session.tenant);
                self.state
                    .access
                    .users
                    .dequeue(id, Some(self.state.arrivals));
                self.effects.push(Effect::Bound { id, binding });
            } else if self.state.format < LEFT_FORMAT
                && let Some(victim) = self.preemptible(version)
            {
                if !self.spend() {
                    return;
                }
                self.finish(victim, EndReason::Preempted);
            } else {
                return;
            }
        }
    }

    /// A tenant was served: whoever waits beside it comes first now.
    fn served(&mut self, version: VersionId, tenant: TenantId) {
        if self.state.format >= TURNS_FORMAT {
            self.state.arrivals += 1;
            self.pass_turn(version, tenant, self.state.arrivals);
        }
    }

    /// The first of a tenant's waiting opens, if there is one, has this turn, unless it came later.
    pub(super) fn pass_turn(&mut self, version: VersionId, tenant: TenantId, turn: u64) {
        let first = self.state.indexes.first_of(version, tenant);
        let first = first.and_then(|(id, _)| self.state.sessions.get(&id));
        if let Some(first) = first
            && let Some(waiting) = first.waiting().copied()
            && waiting.arrival < turn
        {
            let next = Session {
                state: State::Next(waiting, turn),
                ..Session::clone(first)
            };
            self.state.put_session(next);
        }
    }

    /// A ready worker of a version with a free slot for one more session of this tenant. From [`LEFT_FORMAT`] on, a
    /// session that was left gives way where there is none, or only at workers whose last open got no tunnel.
    pub(super) fn make_room(
        &mut self,
        version: VersionId,
        tenant: TenantId,
        avoided: &BTreeSet<WorkerId>,
    ) -> Option<WorkerId> {
        if self.packs
            && let Some(worker) = self.make_room_packed(version, tenant, avoided)
        {
            return Some(worker);
        }
        let free = self.pick(version, avoided);
        if self.state.format < LEFT_FORMAT || free.is_some_and(|worker| !self.fails(worker)) {
            return free;
        }
        let Some((id, worker)) = self.yielding(version, tenant, avoided) else {
            return free;
        };
        if free.is_some() && self.fails(worker) {
            return free;
        }
        self.spend();
        self.finish(id, EndReason::Preempted);
        Some(worker)
    }

    /// The left session that gives way to one of this tenant's, and its worker.
    fn yielding(
        &mut self,
        version: VersionId,
        tenant: TenantId,
        avoided: &BTreeSet<WorkerId>,
    ) -> Option<(RequestId, WorkerId)> {
        loop {
            let indexes = &self.state.indexes;
            let own = indexes.left_by(version, tenant).take(OWN_MAX);
            let own = own.filter_map(|(place, id)| {
                let session = self.state.sessions.get(&id)?;
                let worker = session.binding()?.worker;
                let fits = session.version == version && indexes.may_replace_at(worker);
                (fits && !avoided.contains(&worker)).then_some((place, id, worker))
            });
            let others = indexes
                .yielding_workers(version)
                .filter(|worker| !avoided.contains(worker))
                .filter_map(|worker| {
                    let (place, id) = indexes.first_yielding(worker)?;
                    Some((place, id, worker))
                });
            let (own, other) = (self.least_busy(own), self.least_busy(others));
            let well = |found: &Option<(RequestId, WorkerId)>| {
                found.is_some_and(|(_, worker)| !self.fails(worker))
            };
            let first = if well(&own) || !well(&other) && own.is_some() {
                own
            } else {
                other
            };
            let (id, worker) = first?;
            if !self.settle_worker(worker) {
                return Some((id, worker));
            }
            if !self.spend() {
                return None;
            }
        }
    }

    /// Of the first ones of equal standing, the one on the least busy worker; one whose last open got no tunnel comes
    /// last.
    fn least_busy(
        &self,
        sessions: impl Iterator<Item = (Precedence, RequestId, WorkerId)>,
    ) -> Option<(RequestId, WorkerId)> {
        let mut class = None;
        let now = self.now();
        let equal = sessions.take_while(|(place, ..)| {
            place.free_from() <= now && *class.get_or_insert(place.class()) == place.class()
        });
        let busy = |(place, id, worker): &(Precedence, RequestId, WorkerId)| {
            (
                self.fails(*worker),
                self.state.slots_used(*worker),
                *place,
                *id,
            )
        };
        let least = equal.take(LONGEST_LEFT).min_by_key(busy);
        least.map(|(_, id, worker)| (id, worker))
    }

    /// Whether a worker's last open got no tunnel.
    pub(super) fn fails(&self, id: WorkerId) -> bool {
        let worker = self.state.workers.get(&id);
        worker.is_some_and(|worker| worker.failed_links > 0)
    }

    /// The least loaded ready worker of a version that has a free slot; ties go to the lower id. One
    /// whose last open got no tunnel has room because of that, and comes after the others, of which
    /// [`WARY_MAX`] are looked at (hazard H-27).
    pub(super) fn pick(
        &mut self,
        version: VersionId,
        avoided: &BTreeSet<WorkerId>,
    ) -> Option<WorkerId> {
        loop {
            let worker = self.candidate(version, avoided)?;
            if !self.settle_worker(worker) {
                return Some(worker);
            }
            if !self.spend() {
                return None;
            }
        }
    }

    fn candidate(&self, version: VersionId, avoided: &BTreeSet<WorkerId>) -> Option<WorkerId> {
        let free = self.state.indexes.free_workers(version);
        let mut free = free.filter(|id| !avoided.contains(id)).take(WARY_MAX);
        let first = free.next()?;
        if self.state.format < WARY_FORMAT || !self.fails(first) {
            return Some(first);
        }
        Some(free.find(|id| !self.fails(*id)).unwrap_or(first))
    }

    /// The session that was held longest after a clean close on a ready worker, if long enough.
    fn preemptible(&mut self, version: VersionId) -> Option<RequestId> {
        loop {
            let worker = self.state.indexes.yielding_workers(version).next()?;
            let (place, id) = self.state.indexes.first_yielding(worker)?;
            if place.free_from() > self.now() {
                return None;
            }
            if !self.settle_worker(worker) {
                return Some(id);
            }
            if !self.spend() {
                return None;
            }
        }
    }

    /// Removes what lost nodes left in a worker's record; false when there was nothing.
    pub(super) fn settle_worker(&mut self, id: WorkerId) -> bool {
        let settled = self
            .state
            .workers
            .get(&id)
            .and_then(|worker| self.state.settled(worker));
        let Some(worker) = settled else { return false };
        self.state.put_worker(worker);
        true
    }

    /// Binds a session to the lowest free slot of a worker that has one, for ever.
    pub(super) fn bind(
        &mut self,
        session: Session,
        worker: WorkerId,
        at: NodeBoot,
        seq: u64,
    ) -> Binding {
        let index = (self.state.bindings + 1).max(self.index << 16);
        self.state.bindings = index;
        let slot = self.state.indexes.lowest_free(worker);
        let binding = Binding {
            worker,
            slot,
            index,
        };
        let now = self.now();
        self.state.put_session(session.bound(binding, at, seq, now));
        binding
    }

    /// Puts an open at the end of its tenant's part of its version's queue.
    pub(super) fn enqueue(&mut self, session: Session, at: NodeBoot, seq: u64, wait: Duration) {
        self.state.arrivals += 1;
        let waiting = Waiting {
            at,
            seq,
            arrival: self.state.arrivals,
            deadline: self.now().after(wait),
        };
        self.state.put_session(Session {
            state: State::Queued(waiting),
            ..session
        });
    }
}

impl Directory {
    /// Number of opens that wait for a version.
    pub fn queued(&self, version: VersionId) -> u32 {
        self.indexes.pool(version).queued
    }
}
