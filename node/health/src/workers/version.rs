//! `VersionHealth` shares the health [`Table`] of a version between its calls, the sweep and the choice of workers.

use super::state::{Event, State};
use super::table::{HealthStates, Model, Table};
use parking_lot::Mutex;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeMap;
use std::mem::discriminant;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

/// The health of one version's workers, for each model.
#[derive(Debug, Default)]
pub struct VersionHealth {
    table: Mutex<Table>,
    /// The table is not empty. Otherwise calls take no lock.
    has_entries: AtomicBool,
    /// Requests a sweep, so that the reports show a change immediately.
    pub(super) sweep: Arc<Notify>,
    /// Notifies waiting opens that a worker has entered another state.
    pub changed: watch::Sender<()>,
    /// The states at the last sweep.
    swept: Mutex<BTreeMap<Model, HealthStates>>,
}

impl VersionHealth {
    pub(super) fn new(sweep: Arc<Notify>) -> Self {
        Self {
            sweep,
            ..Self::default()
        }
    }

    /// The states of those of a model's `workers` that are not trusted. `workers` is only called if there may be any.
    pub fn states(
        &self,
        model: &Model,
        workers: impl FnOnce() -> Vec<WorkerId>,
        ejects: bool,
        now: Instant,
    ) -> HealthStates {
        if !self.has_entries.load(Ordering::Relaxed) {
            return HealthStates::new();
        }
        let workers = workers();
        self.table.lock().states(model, &workers, ejects, now)
    }

    /// The worker was chosen for a call or a new session. Returns whether that is its trial.
    pub fn choose(&self, model: &Model, worker: WorkerId, now: Instant) -> bool {
        self.has_entries.load(Ordering::Relaxed)
            && self.update(|table| {
                let [before, after] = table.step(model, worker, Event::Chosen, now);
                before != after
            })
    }

    /// Applies an event, and passes the new state to `then` under the lock.
    pub(super) fn step(
        &self,
        model: &Model,
        worker: WorkerId,
        event: Event,
        now: Instant,
        then: impl FnOnce(State),
    ) {
        let [before, after] = self.update(|table| {
            let states = table.step(model, worker, event, now);
            then(states[1]);
            states
        });
        if discriminant(&before) != discriminant(&after) {
            self.sweep.notify_one();
            self.changed.send_replace(());
        }
    }

    /// Reports the changes that only time causes, such as a trial that becomes due.
    pub(super) fn note_sweep(&self, states: BTreeMap<Model, HealthStates>) {
        let mut swept = self.swept.lock();
        if *swept != states {
            *swept = states;
            self.changed.send_replace(());
        }
    }

    pub(super) fn update<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let table = &mut *self.table.lock();
        let result = change(table);
        self.has_entries.store(!table.is_empty(), Ordering::Relaxed);
        result
    }
}

impl VersionHealth {
    /// Makes a worker fail for calls without a model, in the tests of other crates.
    pub fn fail(&self, worker: WorkerId, now: Instant) {
        let result = super::state::CallResult::Failure(crate::outcome::CallFailure::Lost);
        for _ in 0..super::state::FAILURES {
            self.step(
                &None,
                worker,
                Event::Ended { began: now, result },
                now,
                drop,
            );
        }
    }

    /// Makes it a suspect.
    pub fn stall(&self, worker: WorkerId, now: Instant) {
        self.step(
            &None,
            worker,
            Event::Stalled { silent_since: now },
            now,
            drop,
        );
    }
}
