//! `Watch` follows one attempt of a call, and reports its waiting, output and success or failure to the passive health checking
//! of its worker.

use super::ejections::CallFailure;
use super::reports::Problem;
use super::worker::WorkerHealth;
use std::fmt;
use std::sync::{Arc, OnceLock};

/// The health of a tunnel's worker. A speculative tunnel gets it only once its session is bound.
#[derive(Clone, Default)]
pub(crate) struct HealthCell(Arc<OnceLock<Arc<WorkerHealth>>>);

impl HealthCell {
    pub(crate) fn set(&self, worker: Option<Arc<WorkerHealth>>) {
        let _or_known = worker.map(|worker| self.0.set(worker));
    }

    pub(crate) fn get(&self) -> Option<&Arc<WorkerHealth>> {
        self.0.get()
    }
}

impl fmt::Debug for HealthCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().map(|worker| worker.id).fmt(f)
    }
}

#[derive(Clone, Copy)]
enum Outcome {
    Pending,
    /// An attempt's failure, or `None` for a success. The worker is not known yet.
    Unreported(Option<CallFailure>),
    Reported,
}

/// One attempt. If it is dropped without an outcome, it counts neither way.
pub(crate) struct Watch {
    worker: HealthCell,
    /// Whether this is the trial call, once the worker is known.
    is_trial: Option<bool>,
    /// Its output counts, and it may stall: it is neither a GET nor an upgrade.
    expects_output: bool,
    /// Its request is complete, and its client has accepted all of the response so far.
    is_waiting: bool,
    /// Its entry among the worker's waiting calls.
    key: Option<usize>,
    has_stalled: bool,
    outcome: Outcome,
}

impl Watch {
    pub(crate) fn begin(worker: HealthCell, expects_output: bool) -> Self {
        let mut watch = Self {
            worker,
            is_trial: None,
            expects_output,
            is_waiting: false,
            key: None,
            has_stalled: false,
            outcome: Outcome::Pending,
        };
        watch.catch_up();
        watch
    }

    pub(crate) fn expects_output(&self) -> bool {
        self.expects_output
    }

    /// Sets whether the call waits only for its worker.
    pub(crate) fn set_waiting(&mut self, is_waiting: bool) {
        let is_waiting = is_waiting && self.expects_output;
        if is_waiting != self.is_waiting || self.is_trial.is_none() {
            self.is_waiting = is_waiting;
            self.catch_up();
        }
    }

    /// The worker has sent output.
    pub(crate) fn output(&self) {
        if self.is_waiting
            && let Some(worker) = self.worker.get()
        {
            worker.output();
        }
    }

    /// The call has succeeded, or the worker has rejected it. The first outcome counts.
    pub(crate) fn succeed(&mut self) {
        self.end(None);
    }

    pub(crate) fn fail(&mut self, failure: CallFailure) {
        self.end(Some(failure));
    }

    fn end(&mut self, failure: Option<CallFailure>) {
        if let Outcome::Pending = self.outcome {
            self.outcome = Outcome::Unreported(failure);
        }
        self.expects_output = false;
        self.is_waiting = false;
        self.catch_up();
    }

    /// Reports the current state, if the worker is known.
    fn catch_up(&mut self) {
        let Some(worker) = self.worker.get() else {
            return;
        };
        let is_trial = *self.is_trial.get_or_insert_with(|| worker.begin());
        if let Some(key) = self.key.take_if(|_| !self.is_waiting) {
            self.has_stalled = worker.stop_waiting(key);
        } else if self.is_waiting && self.key.is_none() && !self.has_stalled {
            self.key = Some(worker.wait(is_trial));
        }
        if let Outcome::Unreported(failure) = self.outcome {
            self.outcome = Outcome::Reported;
            match failure {
                Some(failure) => worker.fail(failure, is_trial),
                None => worker.succeed(is_trial),
            }
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.is_waiting = false;
        self.catch_up();
        // The sweep handles a trial call that has stalled.
        if let (Outcome::Pending, Some(true), false) =
            (self.outcome, self.is_trial, self.has_stalled)
        {
            self.worker.get().inspect(|worker| worker.cancel_trial());
        }
    }
}

impl WorkerHealth {
    /// Its problem at this node, for the log line of a call.
    pub(crate) fn problem(&self) -> Option<Problem> {
        Some(Problem::of(&self.record()?))
    }
}
