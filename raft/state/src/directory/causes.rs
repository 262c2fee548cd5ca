//! Finds the cause behind the end of a session, for operators (O-WHY-2).

use super::command::{DrainReason, EndCause, EndReason, Recycling, WorkerNames};
use super::{Step, Worker};
use std::sync::Arc;

impl Worker {
    /// Its id, name and machine.
    pub fn names(&self) -> WorkerNames {
        WorkerNames {
            id: self.id,
            name: Arc::clone(&self.name),
            host: self.host.clone(),
        }
    }
}

impl Step<'_> {
    /// Runs a part of a command, whose lost sessions have this cause.
    pub(super) fn with_loss<T>(&mut self, cause: EndCause, run: impl FnOnce(&mut Self) -> T) -> T {
        self.loss = Some(cause);
        let result = run(self);
        self.loss = None;
        result
    }

    /// The cause behind the end of one of this worker's sessions.
    pub(super) fn end_cause(&self, worker: &Worker, reason: EndReason) -> Option<EndCause> {
        let has = |drain| worker.draining.contains(&drain);
        // With `--recycle`, a sidecar also drains its worker because that has a session.
        let recycles = worker
            .terms
            .is_some_and(|terms| terms.recycling == Recycling::On);
        let is_leaving = has(DrainReason::Sidecar) && !recycles;
        // A node adds this reason to the report of a stop.
        let has_stopped = has(DrainReason::Restart)
            || worker.contact.is_some_and(|contact| contact.has_stopped());
        let is_overdue = worker.is_dormant()
            || self
                .state
                .lost_at(worker)
                .is_some_and(|at| at <= self.now());
        match reason {
            EndReason::WorkerLost if self.loss == Some(EndCause::Evicted) => self.loss,
            EndReason::Expired if is_leaving => Some(EndCause::SidecarStopped),
            EndReason::WorkerLost if has_stopped || is_leaving && self.loss.is_none() => {
                Some(EndCause::SidecarStopped)
            }
            EndReason::WorkerLost => self.loss.or(is_overdue.then_some(EndCause::Unreachable)),
            EndReason::Expired => has(DrainReason::Operator).then_some(EndCause::Drained),
            _ => None,
        }
    }
}
