//! `Watch` follows one attempt of a call, and reports its waiting, its output and its end to the health of its worker.

use super::model::ModelHealth;
use super::state::{CallResult, Event};
use super::table::Model;
use super::worker::WorkerHealth;
use crate::outcome::{CallFailure, Outcome};
use pontoon_net::clock;
use std::fmt;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, OnceLock};
use tokio::time::Instant;

/// The health of a tunnel's worker. A speculative tunnel gets it only once its session is bound.
#[derive(Clone, Default)]
pub struct HealthCell(Arc<Cell>);

#[derive(Default)]
struct Cell {
    worker: OnceLock<Arc<WorkerHealth>>,
    /// 0, [`NEW_SESSION`] or [`HAS_RESULT`].
    session: AtomicU8,
}

/// This is the first tunnel of a session, none of whose calls has succeeded or failed yet.
const NEW_SESSION: u8 = 1;
const HAS_RESULT: u8 = 2;

impl HealthCell {
    /// Sets the worker, unless it is set already.
    pub fn set(&self, worker: Option<Arc<WorkerHealth>>) {
        let _or_known = worker.map(|worker| self.0.worker.set(worker));
    }

    /// The worker, once it is known.
    pub fn get(&self) -> Option<&Arc<WorkerHealth>> {
        self.0.worker.get()
    }

    /// Marks the first tunnel of a session. Errors in a session are usually its user's own, so only that tunnel reports a failure,
    /// once, and not after a success.
    pub fn mark_new_session(&self) {
        let _or_marked =
            self.0
                .session
                .compare_exchange(0, NEW_SESSION, Ordering::Relaxed, Ordering::Relaxed);
    }
}

impl fmt::Debug for HealthCell {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.get().map(|worker| worker.id).fmt(f)
    }
}

/// The properties of a call that determine its effect on its worker's health.
pub struct Watched {
    /// The call's model, if it is known.
    pub model: Model,
    /// Whether the call has a session.
    pub is_in_session: bool,
    /// Whether it is a gRPC call.
    pub is_grpc: bool,
    /// Its output counts, and it may stall: it is no upgrade, and its method is not safe, as GET is.
    pub expects_output: bool,
}

/// One attempt. Dropping it ends it without a result.
pub struct Watch {
    cell: HealthCell,
    call: Watched,
    /// Its worker, once that is known, and the time of that.
    begun: Option<(Arc<ModelHealth>, Instant)>,
    /// Its entry among the worker's waiting calls.
    key: Option<usize>,
    has_stalled: bool,
    has_content: bool,
    is_doubtful: bool,
    /// A successful response has begun.
    has_responded: bool,
    phase: Phase,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The client is sending, or has not read all of the response so far.
    WaitsForClient,
    WaitsForWorker,
    /// The worker is not known yet.
    Ended(Outcome),
    Reported,
}

impl Watch {
    /// Starts to watch an attempt.
    pub fn begin(cell: HealthCell, call: Watched) -> Self {
        let mut watch = Self {
            cell,
            call,
            begun: None,
            key: None,
            has_stalled: false,
            has_content: false,
            is_doubtful: false,
            has_responded: false,
            phase: Phase::WaitsForClient,
        };
        watch.catch_up();
        watch
    }

    /// Whether the call still waits for output.
    pub fn expects_output(&self) -> bool {
        self.call.expects_output
            && matches!(self.phase, Phase::WaitsForClient | Phase::WaitsForWorker)
    }

    /// Whether the call may stall while its request is still open: it is a gRPC stream that has never received a message.
    pub fn awaits_first_message(&self) -> bool {
        self.call.is_grpc && !self.has_content
    }

    /// Whether the call has stalled, and has ended without output.
    pub fn has_stalled(&self) -> bool {
        self.has_stalled && !(self.has_content && self.call.is_grpc)
    }

    /// Sets whether the call waits only for its worker.
    pub fn set_waiting(&mut self, is_waiting: bool) {
        let before = self.phase;
        if self.expects_output() {
            self.phase = if is_waiting {
                Phase::WaitsForWorker
            } else {
                Phase::WaitsForClient
            };
        }
        if self.phase != before || self.begun.is_none() {
            self.catch_up();
        }
    }

    /// Records the response's headers.
    pub fn responded(&mut self) {
        self.has_responded = true;
    }

    /// The response has data other than comments. It may be too early to be output.
    pub fn content(&mut self) {
        self.has_content = true;
    }

    /// The worker has sent output.
    pub fn output(&mut self) {
        self.has_stalled = false;
        if let Some((health, _)) = &self.begun {
            health.output();
            self.take_result();
        }
    }

    /// The call has ended in an error that may be its client's, which says nothing about the worker even after a stall.
    pub fn doubt(&mut self) {
        self.is_doubtful = true;
    }

    /// The first outcome counts.
    pub fn end(&mut self, outcome: Outcome) {
        if matches!(self.phase, Phase::WaitsForClient | Phase::WaitsForWorker) {
            self.phase = Phase::Ended(outcome);
            if let (Outcome::WorkerError(Some(CallFailure::Lost)), Some(worker)) =
                (outcome, self.cell.get())
            {
                worker.seen.lock().lost = Some(clock::now());
            }
        }
        self.catch_up();
    }

    /// Whether the call's failure would count.
    fn counts(&self) -> bool {
        !self.call.is_in_session || self.cell.0.session.load(Ordering::Relaxed) == NEW_SESSION
    }

    /// The same, and no later failure in its session counts.
    fn take_result(&self) -> bool {
        self.counts()
            && (!self.call.is_in_session
                || self.cell.0.session.swap(HAS_RESULT, Ordering::Relaxed) == NEW_SESSION)
    }

    /// Reports the current state, if the worker is known.
    fn catch_up(&mut self) {
        if self.begun.is_none()
            && let Some(worker) = self.cell.get()
        {
            let health = worker.for_model(&self.call.model);
            if self.counts() {
                health.step(Event::Begun);
            }
            self.begun = Some((health, clock::now()));
        }
        let Some((health, began)) = &self.begun else {
            return;
        };
        if self.phase == Phase::WaitsForWorker {
            self.key.get_or_insert_with(|| health.wait());
            return;
        }
        if self.phase == Phase::Ended(Outcome::Succeeded) && self.call.expects_output {
            health.output();
        }
        if let Some(key) = self.key.take() {
            self.has_stalled = health.stop_waiting(key);
        }
        if let Phase::Ended(outcome) = self.phase {
            if self.has_stalled() {
                health.step(Event::StallEnded);
            }
            let result = self.result(outcome);
            let counts = if result == CallResult::None {
                self.counts()
            } else {
                self.take_result()
            };
            if counts || result == CallResult::Success {
                health.step(Event::Ended {
                    began: *began,
                    result,
                });
            }
            self.phase = Phase::Reported;
        }
    }

    fn result(&self, outcome: Outcome) -> CallResult {
        // Many clients close a stream after its last event.
        let has_left = outcome == Outcome::Cancelled && self.has_responded;
        match outcome {
            _ if self.is_doubtful => CallResult::None,
            Outcome::Succeeded => CallResult::Success,
            Outcome::WorkerError(Some(failure)) => CallResult::Failure(failure),
            // A subscription may be silent after its first message. A hung HTTP server still sends its first event.
            _ if has_left && self.has_content && self.call.is_grpc => CallResult::Success,
            _ if self.has_stalled => CallResult::Failure(CallFailure::Stall),
            _ if has_left && (self.has_content || !self.call.expects_output) => CallResult::Success,
            // A broken engine still validates requests, so a rejection is no success.
            _ => CallResult::None,
        }
    }
}

impl Drop for Watch {
    fn drop(&mut self) {
        self.end(Outcome::WorkerError(None));
    }
}
