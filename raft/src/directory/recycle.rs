//! Workers with `--recycle`, whose process serves one session (K-END-1).
//!
//! Such a worker is full while it has a session, even a preemptible one. When that ends, the worker is *spent*, and its sidecar starts a
//! new process under a new id. So an open never takes the slot directly. It waits in the queue, and one preemptible session is ended
//! for each waiting open that no restart is in progress for.

use super::command::{DrainReason, EndReason, Recycling};
use super::{Directory, Step, Worker};
use crate::machine::Clock;
use imbl::OrdMap;
use pontoon_proto::id::{VersionId, WorkerId};
use std::ops::RangeInclusive;
use std::time::Duration;
use uuid::Uuid;

/// How long a new process is expected. Opens that are waiting then still count on it, so that none ends a second session.
const RESTART_WITHIN: Duration = Duration::from_secs(120);

/// When each restart in progress began. The worker is the spent one, or its successor until that is ready.
pub(super) type Restarts = OrdMap<(VersionId, WorkerId), Clock>;

fn of(version: VersionId) -> RangeInclusive<(VersionId, WorkerId)> {
    (version, WorkerId(Uuid::nil()))..=(version, WorkerId(Uuid::max()))
}

impl Directory {
    /// The number of a version's workers that are restarting after a session.
    pub fn restarts(&self, version: VersionId) -> u32 {
        let restarts = self.access.restarts.range(of(version));
        restarts
            .filter(|(_, began)| !self.is_overdue(version, **began))
            .count() as u32
    }

    /// The number of further opens that would get a new process if they waited here.
    pub fn recyclable_slots(&self, version: VersionId) -> u32 {
        let pool = self.indexes.pool(version);
        (pool.recyclable + self.restarts(version)).saturating_sub(pool.queued)
    }

    fn is_overdue(&self, version: VersionId, began: Clock) -> bool {
        self.queued(version) == 0 && self.clock.since(began) >= RESTART_WITHIN
    }
}

impl Step<'_> {
    /// Handles the end of a session at a worker.
    pub(super) fn spend_process(&mut self, id: WorkerId) {
        let recycles = self
            .state
            .terms(id)
            .is_some_and(|terms| terms.recycling == Recycling::On);
        let Some(mut worker) = self.state.worker(id).filter(|_| recycles).cloned() else {
            return;
        };
        if !worker.is_leaving() {
            self.state
                .access
                .restarts
                .insert((worker.version, id), self.state.clock);
        }
        worker.draining.insert(DrainReason::Spent);
        self.state.put_worker(worker);
    }

    /// Handles an attach. A new worker is the successor of the one that was spent first.
    pub(super) fn admit_recycled(&mut self, id: WorkerId, is_new: bool) {
        self.state.indexes.recycling_began(id);
        let Some(worker) = self.state.worker(id).filter(|_| is_new).cloned() else {
            return;
        };
        let restarts = &mut self.state.access.restarts;
        let first = restarts
            .range(of(worker.version))
            .min_by_key(|(_, began)| **began);
        if let Some((&spent, &began)) = first {
            restarts.remove(&spent);
            restarts.insert((worker.version, id), began);
        }
        self.finish_restart(&worker);
        self.serve(worker.version);
    }

    /// Ends the restart of a worker, if it is ready.
    pub(super) fn finish_restart(&mut self, worker: &Worker) {
        if worker.is_ready() {
            self.state
                .access
                .restarts
                .remove(&(worker.version, worker.id));
        }
    }

    /// Ends preemptible sessions for the waiting opens, which have found no slot.
    pub(super) fn recycle_for_queue(&mut self, version: VersionId) {
        while self.state.queued(version) > self.state.restarts(version)
            && let Some(id) = self.state.indexes.first_recyclable(version)
            && self.spend()
        {
            self.finish(id, EndReason::Preempted);
        }
    }

    /// Forgets the new processes that have not arrived, of the versions for which no open waits.
    pub(super) fn forget_restarts(&mut self) {
        for (key, began) in self.state.access.restarts.clone() {
            if self.state.is_overdue(key.0, began) {
                self.state.access.restarts.remove(&key);
            }
        }
    }
}
