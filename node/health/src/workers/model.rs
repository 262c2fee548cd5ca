//! `ModelHealth` collects the outcomes and the output of this node's calls to one worker for one model, and finds those that have
//! stalled. While the worker is trusted, output costs one load.

use super::state::{CallResult, Event, State};
use super::table::Model;
use super::version::VersionHealth;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use slab::Slab;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How long a call waits, while its worker produces no output for its model, until it has stalled.
const STALLS_AFTER: Duration = Duration::from_secs(20);

/// The time without output from which a worker may be slow or hung.
pub(super) const HUNG_AFTER: Duration = Duration::from_secs(45);

pub(super) struct ModelHealth {
    worker: WorkerId,
    pub(super) model: Model,
    version: Arc<VersionHealth>,
    /// Its state is not [`State::NEW`].
    has_state: AtomicBool,
    /// There was output since [`Calls::output`].
    has_output: AtomicBool,
    calls: Mutex<Calls>,
}

#[derive(Default)]
struct Calls {
    /// The calls that may stall.
    waiting: Slab<Waiting>,
    /// The number of those whose stall has been reported. Each call's end reads it.
    reported: u32,
    /// The time of the last output, up to a second too late.
    output: Option<Instant>,
    /// Since when calls have waited, apart from pauses below [`STALLS_AFTER`] that follow a stalled one.
    busy_since: Option<Instant>,
    /// When a stalled call last stopped waiting.
    stall_ended: Option<Instant>,
    recovery: Option<Recovery>,
}

impl Calls {
    fn recover(&mut self) {
        if let Some(Recovery(has_happened)) = self.recovery.take() {
            has_happened.store(true, Ordering::Relaxed);
        }
    }
}

/// Shows whether a worker has produced output for a model since a stalled call ended. It lags by up to a second.
#[derive(Clone, Debug, Default)]
pub struct Recovery(Arc<AtomicBool>);

impl Recovery {
    pub(crate) fn has_happened(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    pub(crate) fn is(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

struct Waiting {
    since: Instant,
    /// Its stall has been reported.
    is_reported: bool,
}

impl Waiting {
    /// The start of its silence, if it has stalled.
    fn stalled_since(&self, output: Option<Instant>, now: Instant) -> Option<Instant> {
        let silent_since = output.map_or(self.since, |at| at.max(self.since));
        (now >= silent_since + STALLS_AFTER).then_some(silent_since)
    }
}

impl ModelHealth {
    pub(super) fn new(worker: WorkerId, model: Model, version: Arc<VersionHealth>) -> Self {
        Self {
            worker,
            model,
            version,
            has_state: AtomicBool::new(false),
            has_output: AtomicBool::new(false),
            calls: Mutex::default(),
        }
    }

    pub(super) fn has_state(&self) -> bool {
        self.has_state.load(Ordering::Relaxed)
    }

    pub(super) fn needs_sweep(&self) -> bool {
        self.has_state() || self.has_output.load(Ordering::Relaxed)
    }

    pub(super) fn state(&self) -> State {
        if !self.has_state() {
            return State::NEW;
        }
        self.version
            .update(|table| table.get(&self.model, self.worker))
    }

    /// The number of stalled calls in flight, once calls have waited for [`HUNG_AFTER`] without output.
    pub(super) fn stalled_in_flight(&self) -> u32 {
        let calls = self.calls.lock();
        if calls
            .busy_since
            .max(calls.output)
            .is_none_or(|since| since.elapsed() < HUNG_AFTER)
        {
            return 0;
        }
        calls.reported
    }

    /// Forgets a departed worker.
    pub(super) fn clear(&self) {
        self.version.update(|table| {
            table.set(&self.model, self.worker, State::NEW);
            self.has_state.store(false, Ordering::Relaxed);
        });
    }

    pub(super) fn step(&self, event: Event) {
        let is_failure = matches!(
            event,
            Event::Ended {
                result: CallResult::Failure(_),
                ..
            }
        );
        if !self.has_state() && !is_failure && !matches!(event, Event::Stalled { .. }) {
            return;
        }
        let now = clock::now();
        let note = |state| self.has_state.store(state != State::NEW, Ordering::Relaxed);
        self.version
            .step(&self.model, self.worker, event, now, note);
        if is_failure {
            // The next output must end this run of failures.
            self.take_output(&mut self.calls.lock(), now);
        }
    }

    pub(super) fn output(&self) {
        if !self.has_output.load(Ordering::Relaxed) {
            self.has_output.store(true, Ordering::Relaxed);
            self.step(Event::Output);
        }
    }

    fn take_output(&self, calls: &mut Calls, now: Instant) {
        if self.has_output.swap(false, Ordering::Relaxed) {
            calls.output = Some(now);
            calls.recover();
            calls.reported = 0;
            calls
                .waiting
                .iter_mut()
                .for_each(|(_, call)| call.is_reported = false);
        }
    }

    pub(super) fn recovery(&self) -> Recovery {
        self.calls.lock().recovery.get_or_insert_default().clone()
    }

    /// Whether there was output since the last cancelled stall.
    pub(super) fn has_recovered(&self) -> bool {
        self.calls.lock().recovery.is_none()
    }

    /// Applies another node's report of the worker's last output.
    pub(super) fn output_elsewhere(&self, at: Instant) {
        let mut calls = self.calls.lock();
        if Some(at) >= calls.stall_ended {
            calls.recover();
        }
    }

    /// A call waits for output from now on. Returns its key.
    pub(super) fn wait(&self) -> usize {
        let now = clock::now();
        let mut calls = self.calls.lock();
        if calls.waiting.is_empty() && calls.stall_ended.is_none_or(|at| now >= at + STALLS_AFTER) {
            calls.busy_since = Some(now);
        }
        calls.waiting.insert(Waiting {
            since: now,
            is_reported: false,
        })
    }

    /// The call no longer waits. Returns whether it has stalled, and there was no output since.
    pub(super) fn stop_waiting(&self, key: usize) -> bool {
        let mut calls = self.calls.lock();
        let call = calls.waiting.remove(key);
        calls.reported -= u32::from(call.is_reported);
        if self.has_output.load(Ordering::Relaxed) {
            return false;
        }
        let now = clock::now();
        let stalled = call.stalled_since(calls.output, now);
        calls.stall_ended = stalled.and(Some(now)).or(calls.stall_ended);
        drop(calls);
        if let Some(silent_since) = stalled.filter(|_| !call.is_reported) {
            self.step(Event::Stalled { silent_since });
        }
        stalled.is_some()
    }

    /// Reports the calls that have stalled since the last sweep. Returns the time of the last output.
    pub(super) fn sweep(&self, now: Instant) -> Option<Instant> {
        let mut calls = self.calls.lock();
        self.take_output(&mut calls, now);
        let output = calls.output;
        let unreported = calls
            .waiting
            .iter_mut()
            .filter(|(_, call)| !call.is_reported);
        let stalled = unreported.filter_map(|(_, call)| {
            let silent_since = call.stalled_since(output, now)?;
            call.is_reported = true;
            Some(Event::Stalled { silent_since })
        });
        let stalled = Vec::from_iter(stalled);
        calls.reported += stalled.len() as u32;
        let has_waiting_calls = !calls.waiting.is_empty();
        drop(calls);
        stalled.into_iter().for_each(|event| self.step(event));
        self.step(Event::Tick { has_waiting_calls });
        // Output may have raced with a stall.
        if self.has_output.load(Ordering::Relaxed) && self.state().stall().is_some() {
            self.step(Event::Output);
        }
        output
    }
}
