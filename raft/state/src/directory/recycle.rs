//! Workers with `--recycle`, whose process serves one session (K-END-1).
//!
//! Such a worker is full while it has a session, even a preemptible one. When that ends, the worker is *spent*, and its sidecar starts a
//! new process under a new id. So an open never takes the slot directly. It waits in the queue, and one preemptible session is ended
//! for each waiting open that no restart is in progress for.

use super::command::{DrainReason, EndReason, Recycling};
use super::due::Due;
use super::{Directory, Step, Worker};
use crate::machine::Clock;
use imbl::OrdMap;
use pontoon_proto::id::{VersionId, WorkerId};
use serde::{Deserialize, Serialize};
use std::ops::RangeInclusive;
use std::time::Duration;
use uuid::Uuid;

/// How long a new process is expected.
const RESTART_WITHIN: Duration = Duration::from_secs(120);

/// The interval at which an overdue restart is checked for opens that still count on it.
const OVERDUE_CHECK: Duration = Duration::from_secs(10);

/// A restart in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Restart {
    /// The last arrival number at its start. Those opens count on it for as long as they wait, so that none ends a second session.
    arrivals: u64,
    pub(super) due: Clock,
}

/// The worker is the spent one, or its successor until that is ready.
pub(super) type Restarts = OrdMap<(VersionId, WorkerId), Restart>;

fn of(version: VersionId) -> RangeInclusive<(VersionId, WorkerId)> {
    (version, WorkerId(Uuid::nil()))..=(version, WorkerId(Uuid::max()))
}

impl Directory {
    /// The number of a version's workers that are restarting after a session.
    pub fn restarts(&self, version: VersionId) -> u32 {
        self.restarts.range(of(version)).count() as u32
    }

    /// The number of further opens that would get a new process if they waited here.
    pub fn recyclable_slots(&self, version: VersionId) -> u32 {
        let pool = self.indexes.pool(version);
        (pool.recyclable + self.restarts(version)).saturating_sub(pool.queued)
    }

    pub(super) fn set_restart(&mut self, key: (VersionId, WorkerId), restart: Option<Restart>) {
        let before = match restart {
            Some(restart) => self.restarts.insert(key, restart),
            None => self.restarts.remove(&key),
        };
        let due = |restart: Restart| restart.due;
        self.indexes
            .moved(Due::Restart(key.1), before.map(due), restart.map(due));
    }
}

impl Step<'_> {
    /// Handles the end of a session at a worker.
    pub(super) fn spend_process(&mut self, id: WorkerId) {
        let recycles = self
            .state
            .terms(id)
            .is_some_and(|terms| terms.recycling == Recycling::On);
        let Some(mut worker) = self
            .state
            .worker_or_dormant(id)
            .filter(|_| recycles)
            .cloned()
        else {
            return;
        };
        if !worker.is_leaving() && !worker.is_dormant() {
            let restart = Restart {
                arrivals: self.state.arrivals,
                due: self.now().after(RESTART_WITHIN),
            };
            self.state.set_restart((worker.version, id), Some(restart));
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
        let is_successor = |id| {
            self.state
                .worker(id)
                .is_some_and(|one| !one.lost && !one.draining.contains(&DrainReason::Spent))
        };
        let restarts = self.state.restarts.range(of(worker.version));
        let first = restarts
            .filter(|((_, id), _)| !is_successor(*id))
            .min_by_key(|(_, restart)| **restart);
        if let Some((&spent, &restart)) = first {
            self.state.set_restart(spent, None);
            self.state.set_restart((worker.version, id), Some(restart));
        }
        self.finish_restart(&worker);
        self.serve(worker.version);
    }

    /// Ends the restart of a worker, if it is ready or will never be.
    pub(super) fn finish_restart(&mut self, worker: &Worker) {
        if worker.is_ready() || worker.is_leaving() {
            self.state.set_restart((worker.version, worker.id), None);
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

    /// Forgets a new process that has not arrived in time.
    pub(super) fn restart_due(&mut self, id: WorkerId) {
        let Some((&key, &restart)) = self.state.restarts.iter().find(|(key, _)| key.1 == id) else {
            return;
        };
        let is_awaited = self.state.indexes.has_queued_until(key.0, restart.arrivals);
        let due = self.now().after(OVERDUE_CHECK);
        self.state
            .set_restart(key, is_awaited.then_some(Restart { due, ..restart }));
        self.serve(key.0);
    }
}
