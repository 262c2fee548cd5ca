//! `WorkerHealth` collects the outcomes and the output of this node's calls to one worker, finds those that have stalled, and
//! passes both to the ejection rules. A call to a worker without failures takes no lock of its version.

use super::ejections::{CallFailure, Ejections, FAILURES, HealthState, Record, StalledCall};
use super::fleet::Fleet;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use slab::Slab;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a call waits, while its worker produces no output on any call, until it has stalled.
const STALLS_AFTER: Duration = Duration::from_secs(20);

/// The state that all workers share.
pub(super) struct Shared {
    pub(super) fleet: Box<dyn Fleet>,
    /// Requests a sweep, so that the reports show a change immediately.
    pub(super) changed: Notify,
}

impl Shared {
    pub(super) fn new(fleet: Box<dyn Fleet>) -> Self {
        let changed = Notify::new();
        Self { fleet, changed }
    }
}

/// The state that the workers of one version share.
pub(super) struct VersionHealth {
    shared: Arc<Shared>,
    pub(super) ejections: Mutex<Ejections>,
}

impl VersionHealth {
    pub(super) fn new(shared: Arc<Shared>) -> Self {
        let ejections = Mutex::default();
        Self { shared, ejections }
    }

    pub(super) fn suspects(&self, now: Instant) -> Vec<(WorkerId, HealthState)> {
        let ejections = self.ejections.lock();
        let states = ejections
            .iter()
            .map(|(id, record)| (id, record.health_state(now)));
        states
            .filter(|(_, health_state)| *health_state != HealthState::Good)
            .collect()
    }
}

/// The health of one worker.
pub(crate) struct WorkerHealth {
    pub(crate) id: WorkerId,
    pub(crate) name: Arc<str>,
    version: Arc<VersionHealth>,
    /// It may have a record in the ejections of its version.
    is_suspect: AtomicBool,
    /// There was output since the last sweep. Further output costs one load.
    has_output: AtomicBool,
    calls: Mutex<Calls>,
    pub(super) sidecar: Mutex<SidecarReport>,
}

/// The reports of a sidecar that is attached to this node.
#[derive(Clone, Copy, Default)]
pub(super) struct SidecarReport {
    pub(super) is_unhealthy: bool,
    pub(super) canary_passed: Option<Instant>,
}

#[derive(Default)]
struct Calls {
    /// The calls that may stall. A call that has stalled is `None`.
    waiting: Slab<Option<Waiting>>,
    /// Calls that had stalled when they ended, before a sweep found them.
    stalled: Vec<StalledCall>,
    /// The first sweep after the last output.
    output: Option<Instant>,
}

#[derive(Clone, Copy)]
struct Waiting {
    since: Instant,
    is_trial: bool,
}

impl WorkerHealth {
    pub(super) fn new(id: WorkerId, name: Arc<str>, version: Arc<VersionHealth>) -> Self {
        Self {
            id,
            name,
            version,
            is_suspect: AtomicBool::new(false),
            has_output: AtomicBool::new(false),
            calls: Mutex::default(),
            sidecar: Mutex::default(),
        }
    }

    pub(crate) fn health_state(&self) -> HealthState {
        let health_state =
            self.if_suspect(|all| Some(all.get(self.id)?.health_state(clock::now())));
        health_state.flatten().unwrap_or_default()
    }

    /// The worker was chosen for a call or a session, which is its trial if one is due.
    pub(crate) fn choose(&self) {
        self.if_suspect(|all| all.choose(self.id, clock::now()));
    }

    /// Applies its sidecar's report that `/health` fails, or passes again.
    pub(crate) fn set_unhealthy(&self, is_unhealthy: bool) {
        self.sidecar.lock().is_unhealthy = is_unhealthy;
        self.version.shared.changed.notify_one();
    }

    /// Applies its sidecar's report of a canary that has passed.
    pub(crate) fn pass_canary(&self, age: Duration) {
        self.sidecar.lock().canary_passed = clock::now().checked_sub(age);
    }

    /// The worker's record, unless it holds only a few failures.
    pub(super) fn record(&self) -> Option<Record> {
        let is_notable = |record: &&Record| {
            record.is_ejected()
                || record.stall.is_some()
                || record.failures.is_some_and(|all| all.count >= FAILURES)
        };
        self.if_suspect(|all| all.get(self.id).filter(is_notable).cloned())?
    }

    /// A call is sent. Returns whether it is the trial call.
    pub(super) fn begin(&self) -> bool {
        self.if_suspect(|all| all.begin(self.id, clock::now())) == Some(true)
    }

    pub(super) fn succeed(&self, is_trial: bool) {
        self.if_suspect(|all| all.succeed(self.id, is_trial, clock::now()));
    }

    pub(super) fn cancel_trial(&self) {
        self.if_suspect(|all| all.cancel_trial(self.id, clock::now()));
    }

    pub(super) fn fail(&self, failure: CallFailure, is_trial: bool) {
        let policy = || Some(self.version.shared.fleet.worker(self.id)?.policy);
        self.update(|all| all.fail(self.id, (failure, is_trial), policy, clock::now()));
    }

    pub(super) fn output(&self) {
        if !self.has_output.load(Ordering::Relaxed) {
            self.has_output.store(true, Ordering::Relaxed);
            self.if_suspect(|all| all.output(self.id));
        }
    }

    /// A call waits for output from now on. Returns its key.
    pub(super) fn wait(&self, is_trial: bool) -> usize {
        let waiting = Waiting {
            since: clock::now(),
            is_trial,
        };
        self.calls.lock().waiting.insert(Some(waiting))
    }

    /// The call no longer waits. Returns whether it has stalled.
    pub(super) fn stop_waiting(&self, key: usize) -> bool {
        let mut calls = self.calls.lock();
        let Some(waiting) = calls.waiting.remove(key) else {
            return true;
        };
        if self.has_output.load(Ordering::Relaxed) {
            return false;
        }
        let stalled = self.if_stalled(waiting, calls.output, clock::now());
        calls.stalled.extend(stalled);
        stalled
            .inspect(|_| self.version.shared.changed.notify_one())
            .is_some()
    }

    /// Adds the calls that have stalled since the last sweep to `stalled`. Returns the time of the last output.
    pub(super) fn sweep(&self, stalled: &mut Vec<StalledCall>, now: Instant) -> Option<Instant> {
        let calls = &mut *self.calls.lock();
        if self.has_output.swap(false, Ordering::Relaxed) {
            calls.stalled.clear();
            // Output may have raced with the previous sweep.
            self.if_suspect(|all| all.output(self.id));
            return Some(*calls.output.insert(now));
        }
        stalled.append(&mut calls.stalled);
        for (_, call) in &mut calls.waiting {
            if let Some(found) = call.and_then(|call| self.if_stalled(call, calls.output, now)) {
                stalled.push(found);
                *call = None;
            }
        }
        calls.output
    }

    fn if_stalled(
        &self,
        call: Waiting,
        output: Option<Instant>,
        now: Instant,
    ) -> Option<StalledCall> {
        let silent_since = output.map_or(call.since, |at| at.max(call.since));
        let worker = self.id;
        let is_trial = call.is_trial;
        (now >= silent_since + STALLS_AFTER).then_some(StalledCall {
            worker,
            silent_since,
            is_trial,
        })
    }

    /// Whether calls that have ended wait for the next sweep.
    pub(super) fn has_stalled_calls(&self) -> bool {
        !self.calls.lock().stalled.is_empty()
    }

    pub(super) fn is_suspect(&self) -> bool {
        self.is_suspect.load(Ordering::Relaxed)
    }

    /// Updates [`Self::is_suspect`], while the caller holds the lock.
    pub(super) fn note(&self, all: &Ejections) {
        self.is_suspect
            .store(all.get(self.id).is_some(), Ordering::Relaxed);
    }

    fn if_suspect<T>(&self, change: impl FnOnce(&mut Ejections) -> T) -> Option<T> {
        self.is_suspect().then(|| self.update(change))
    }

    fn update<T>(&self, change: impl FnOnce(&mut Ejections) -> T) -> T {
        let all = &mut *self.version.ejections.lock();
        let state = |all: &Ejections| {
            all.get(self.id).map_or((false, false), |record| {
                (record.is_ejected(), record.stall.is_some())
            })
        };
        let before = state(all);
        let result = change(all);
        self.note(all);
        if state(all) != before {
            self.version.shared.changed.notify_one();
        }
        result
    }
}
