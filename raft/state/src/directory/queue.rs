//! Assigns worker slots to new sessions: the fair queue of waiting opens (requests for a session), the choice of a worker, and
//! preemption.
//!
//! For each version, tenants take turns, and within a tenant its [users](super::users) do. A tenant's turn is the arrival
//! number of its first waiting open, or the number drawn when it was last served, whichever is later. Both come from one
//! counter, so a newcomer queues behind all tenants that are already waiting, and a tenant waits for at most one open of each
//! other tenant. The drawn number is stored in the tenant's first open ([`State::Next`]).
//!
//! An open gets the lowest free slot of the least loaded ready worker. If there is none, it preempts a session that was closed
//! cleanly ([`Precedence`]), preferably of its own tenant, so that one looping client doesn't evict the idle sessions of all
//! others. A waiting open whose node's boot epoch has ended is ended too, and never takes a slot.

use super::command::{Binding, Effect, EndReason, Ranking};
use super::precedence::Precedence;
use super::session::{Session, State, Waiting};
use super::{Directory, Step};
use crate::format::{LEFT_FORMAT, TURNS_FORMAT, WARY_FORMAT};
use pontoon_proto::id::{NodeBoot, RequestId, TenantId, VersionId, WorkerId};
use std::collections::BTreeSet;
use std::time::Duration;

/// Maximum number of opens that wait for one version.
///
/// At one slot per millisecond the last of them waits 10 s. Any more would mostly time out (after 30 s by default).
pub const QUEUE_MAX: u32 = 10_000;

/// Maximum number of waiting opens per tenant and version, so that one tenant's flood leaves room for the others.
pub const QUEUE_TENANT_MAX: u32 = 1_000;

/// Maximum number of least loaded workers that are searched for one whose last open got a tunnel.
const WARY_MAX: usize = 16;

/// Maximum number of preemptible sessions that are compared to find the one on the least busy worker.
const LONGEST_LEFT: usize = 16;

/// Maximum number of a tenant's own preemptible sessions that are checked. Those whose worker is not attached are skipped.
pub(super) const OWN_MAX: usize = 64;

impl Step<'_> {
    /// Binds the waiting opens of a version until opens, slots or the step's touches run out. In the last case the next tick
    /// continues.
    pub(super) fn serve(&mut self, version: VersionId) {
        self.block(version, None);
        while let Some(oldest) = self.state.indexes.first_queued(version) {
            let id = self.state.users.next(oldest);
            let Some(session) = self.state.sessions.get(&id).cloned() else {
                return;
            };
            let Some(waiting) = session.waiting().copied() else {
                return;
            };
            let ranking = self.state.ranking(version, waiting.at.node).cloned();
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
            } else if let Some(worker) = self.make_room_ranked(
                version,
                session.tenant,
                &BTreeSet::new(),
                ranking.as_deref().unwrap_or(&Ranking::default()),
            ) {
                if !self.spend() {
                    return;
                }
                let binding = self.bind(Session::clone(&session), worker, waiting.at, waiting.seq);
                self.served(version, session.tenant);
                self.state.users.dequeue(id, Some(self.state.arrivals));
                self.effects.push(Effect::Bound { id, binding });
            } else if self.state.format < LEFT_FORMAT
                && let Some(victim) = self.preemptible(version)
            {
                if !self.spend() {
                    return;
                }
                self.finish(victim, EndReason::Preempted);
            } else {
                self.recycle_for_queue(version);
                return self.block(version, ranking);
            }
        }
        self.forget_rankings(version);
    }

    /// Moves a tenant that was just served behind the other waiting tenants.
    fn served(&mut self, version: VersionId, tenant: TenantId) {
        if self.state.format >= TURNS_FORMAT {
            self.state.arrivals += 1;
            self.pass_turn(version, tenant, self.state.arrivals);
        }
    }

    /// Gives this turn to the tenant's first waiting open, unless that arrived later.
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
            self.put_session(next);
        }
    }

    /// Finds a ready worker with a free slot for a session of this tenant. From format 6 on, it preempts a session if
    /// there is no free slot, or only at workers whose last open got no tunnel.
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

    /// The session to preempt for this tenant, and its worker.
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
            let own = self.least_busy(own);
            let other = self.least_busy(others);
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

    /// Among the first sessions of the same class, picks the one on the least busy worker. Workers whose last open got no
    /// tunnel come last.
    fn least_busy(
        &self,
        sessions: impl Iterator<Item = (Precedence, RequestId, WorkerId)>,
    ) -> Option<(RequestId, WorkerId)> {
        let mut class = None;
        let equal = sessions.take_while(|(place, ..)| {
            self.may_preempt(*place) && *class.get_or_insert(place.class()) == place.class()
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

    /// Whether the open that is being placed may preempt a session now.
    pub(super) fn may_preempt(&self, place: Precedence) -> bool {
        place.free_from() <= self.now() && !(self.keeps_named && place.is_named())
    }

    /// Whether a worker's last open got no tunnel.
    pub(super) fn fails(&self, id: WorkerId) -> bool {
        let worker = self.state.workers.get(&id);
        worker.is_some_and(|worker| worker.failed_links > 0)
    }

    /// The least loaded ready worker of a version that has a free slot; ties go to the lower id. A worker whose last open got
    /// no tunnel looks idle for that reason, so it comes after the others, of which [`WARY_MAX`] are checked (hazard H-27).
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

    /// Removes the attachments of ended boot epochs from a worker. Returns whether there were any.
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

    /// Permanently binds a session to the lowest free slot of a worker, which must have one.
    pub(super) fn bind(
        &mut self,
        mut session: Session,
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
        if session.absorbed && session.window_asked {
            session.awaited = self.awaited(&session, now.after(session.window()));
        }
        let protect = self.state.protection(worker);
        self.put_session(session.bound(binding, at, seq, now, protect));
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
        self.put_session(Session {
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
