//! Dormant workers: lost for all purposes except that their sessions remain, and that their sidecars may return (K-ATT-9).
//!
//! The directory can't tell a dead worker from one behind a partition, which may still serve its clients. So from
//! format 12 on, the end of the grace period ends no session. Lists, counts and limits omit the worker and its sessions. A
//! session ends when a node proposes `EndDormant` for a call that needs it, or when it expires.

use super::command::{DrainReason, Effect, EndReason, Reply};
use super::worker::{LOST_MEMORY, Worker};
use super::{Directory, Session, Step};
use crate::format::DORMANT_FORMAT;
use pontoon_proto::id::{RequestId, WorkerId};

/// The number of sessions whose recount costs as much as one touch.
const RECOUNTS_PER_TOUCH: u32 = 16;

impl Worker {
    /// Whether it has become dormant, and has not returned. That stays true while a dead worker is swept.
    pub(super) fn is_dormant(&self) -> bool {
        self.draining.contains(&DrainReason::Dormant)
    }
}

impl Directory {
    /// A worker whose sidecar may attach: one that [`Self::worker`] returns, or a dormant one.
    pub fn worker_or_dormant(&self, id: WorkerId) -> Option<&Worker> {
        let worker = self.workers.get(&id);
        worker.map(AsRef::as_ref).filter(|worker| !worker.lost)
    }

    /// Whether a worker is dormant.
    pub fn is_dormant(&self, id: WorkerId) -> bool {
        self.indexes.is_dormant(id) && !self.indexes.is_lost(id)
    }

    /// The worker of a live session, if it is dormant.
    pub fn dormant_worker_of(&self, id: RequestId) -> Option<WorkerId> {
        if self.indexes.dormant.is_empty() {
            return None;
        }
        let worker = self.session(id)?.binding()?.worker;
        self.is_dormant(worker).then_some(worker)
    }

    /// The dormant workers that have sessions.
    pub fn dormant_workers(&self) -> impl Iterator<Item = &Worker> {
        let ids = self.indexes.dormant.iter().map(|id| WorkerId(*id));
        ids.filter(|id| self.indexes.first_session_of(*id).is_some())
            .filter_map(|id| self.worker_or_dormant(id))
    }

    /// The sessions of dormant workers, which [`Self::sessions`] omits.
    pub fn dormant_sessions(&self) -> impl Iterator<Item = &Session> {
        self.dormant_workers()
            .flat_map(|worker| self.sessions_of(worker.id))
    }

    /// The sessions of a worker that are not preemptible.
    fn reserved_sessions_of(&self, worker: WorkerId) -> impl Iterator<Item = &Session> {
        self.sessions_of(worker)
            .filter(|session| !session.is_takeable())
    }

    /// Takes a worker's sessions out of the counts, or puts them back.
    pub(super) fn recount(&mut self, worker: WorkerId, is_dormant: bool) {
        for id in Vec::from_iter(self.indexes.slots.sessions_of(worker)) {
            if let Some(session) = self.sessions.get(&id) {
                self.indexes.dormancy_changed(session, is_dormant);
            }
        }
    }
}

impl Step<'_> {
    /// Handles the end of a worker's grace period, or the periodic check of a dormant one. Returns false if it is dead now.
    ///
    /// A worker without sessions stays for one period too, because it may have stateless calls in flight.
    pub(super) fn keep_dormant(&mut self, id: WorkerId) -> bool {
        let state = &*self.state;
        let (Some(worker), Some(contact)) = (state.worker_or_dormant(id), state.contact(id)) else {
            return false;
        };
        let was_dormant = worker.is_dormant();
        let is_unused = was_dormant && state.indexes.first_session_of(id).is_none();
        if state.format < DORMANT_FORMAT || contact.has_stopped() || is_unused {
            return false;
        }
        let mut worker = worker.clone();
        worker.draining.insert(DrainReason::Dormant);
        worker.lost_at = Some(self.now().after(LOST_MEMORY));
        if !was_dormant {
            // The outage ends, so that the reconnect windows of its sessions run again.
            worker.contact.get_or_insert_default().last_outage = self.state.current_outage(id);
            self.effects.push(Effect::WorkerLost { worker: id });
            self.report_slots(id, true);
        }
        self.state.put_worker(worker);
        true
    }

    /// Reports that the sessions of a worker no longer use their slots, or do so again.
    pub(super) fn report_slots(&mut self, worker: WorkerId, is_preemptible: bool) {
        let sessions = self.state.reserved_sessions_of(worker);
        let effects =
            sessions.map(|&Session { id, .. }| Effect::Preemptible { id, is_preemptible });
        self.effects.extend(effects);
        let cost = self.state.slots_used(worker) / RECOUNTS_PER_TOUCH;
        self.touches = self.touches.saturating_sub(cost);
    }

    /// Ends a session, unless its worker has returned.
    pub(super) fn end_dormant(&mut self, id: RequestId) -> Reply {
        if self.state.dormant_worker_of(id).is_some() {
            self.finish(id, EndReason::WorkerLost);
        }
        Reply::Done
    }

    /// Makes room in a full directory. Returns false if no session is dormant.
    pub(super) fn end_any_dormant(&mut self) -> bool {
        let first = self
            .state
            .dormant_sessions()
            .next()
            .map(|session| session.id);
        first.map(|id| self.end_dormant(id)).is_some()
    }
}
