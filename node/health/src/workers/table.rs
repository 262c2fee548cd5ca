//! The health of all workers of one version, by model, and the limit on how many of them count as failed (C-EJE-2). It reads no
//! clock.

use super::state::{Event, State};
use pontoon_proto::id::WorkerId;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// The base name of a model that a version lists or declares. `None` for all other calls, so that clients can't make up keys.
pub type Model = Option<Arc<str>>;

/// A worker's eligibility for new calls and sessions of a model.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum HealthState {
    /// No failure counts against it.
    #[default]
    Trusted,
    /// Its calls have stalled.
    Suspect {
        /// The next call should find out whether it has recovered.
        is_trial_due: bool,
    },
    /// It has failed, and the next call should find out whether it has recovered.
    TrialDue,
    /// It has failed, but too many others have too.
    Failing,
    /// It has failed, or its `/health` has.
    Ejected,
}

impl HealthState {
    /// Whether calls may expect it to work.
    pub fn is_working(self) -> bool {
        matches!(self, Self::Trusted | Self::Suspect { .. })
    }
}

/// The workers of a model that are not trusted.
pub type HealthStates = BTreeMap<WorkerId, HealthState>;

#[derive(Debug, Default)]
pub(super) struct Table {
    /// Without [`State::NEW`].
    states: BTreeMap<Model, BTreeMap<WorkerId, State>>,
    /// The workers whose `/health` fails.
    pub(super) unhealthy: BTreeSet<WorkerId>,
}

impl Table {
    pub(super) fn is_empty(&self) -> bool {
        self.states.is_empty() && self.unhealthy.is_empty()
    }

    pub(super) fn get(&self, model: &Model, worker: WorkerId) -> State {
        let state = self.states.get(model).and_then(|all| all.get(&worker));
        state.copied().unwrap_or(State::NEW)
    }

    pub(super) fn set(&mut self, model: &Model, worker: WorkerId, state: State) {
        if state != State::NEW {
            self.states
                .entry(model.clone())
                .or_default()
                .insert(worker, state);
        } else if let Some(all) = self.states.get_mut(model) {
            all.remove(&worker);
            if all.is_empty() {
                self.states.remove(model);
            }
        }
    }

    /// Returns the states before and after the event.
    pub(super) fn step(
        &mut self,
        model: &Model,
        worker: WorkerId,
        event: Event,
        now: Instant,
    ) -> [State; 2] {
        let before = self.get(model, worker);
        let after = before.step(event, now);
        self.set(model, worker, after);
        [before, after]
    }

    /// The states of those `workers` of a model that are not trusted. Bad requests must not empty a pool, so at most half are
    /// ejected for failures. Clients can't cause a failing `/health`, so that ejects any number.
    pub(super) fn states(
        &self,
        model: &Model,
        workers: &[WorkerId],
        ejects: bool,
        now: Instant,
    ) -> HealthStates {
        let mut states = HealthStates::new();
        let mut failed = Vec::new();
        let mut room = workers.len() / 2;
        for &worker in workers {
            let state = match self.get(model, worker) {
                _ if ejects && self.unhealthy.contains(&worker) => {
                    room = room.saturating_sub(1);
                    HealthState::Ejected
                }
                State::Failed { trial, .. } if ejects && trial.is_due(now) => HealthState::TrialDue,
                State::Failed { trial, since, .. } if ejects => {
                    failed.push((Reverse(trial.failed), since, worker));
                    HealthState::Failing
                }
                State::Suspect { trial, .. }
                | State::Failed {
                    trial,
                    stall: Some(_),
                    ..
                } => HealthState::Suspect {
                    is_trial_due: trial.is_due(now),
                },
                State::Trusted { .. } | State::Failed { .. } => continue,
            };
            states.insert(worker, state);
        }
        failed.sort_unstable();
        states.extend(
            failed
                .into_iter()
                .take(room)
                .map(|(.., worker)| (worker, HealthState::Ejected)),
        );
        states
    }
}

#[cfg(test)]
mod tests {
    use super::HealthState::{Ejected, Failing, TrialDue};
    use super::*;
    use crate::outcome::CallFailure;
    use crate::workers::state::{CallResult, FAILURES};
    use pontoon_net::clock;
    use std::time::Duration;

    #[test]
    fn c_eje_2_at_most_half_of_a_models_workers_are_ejected_for_failures() {
        let workers = [1, 2, 3, 4].map(|number| WorkerId::from_random([number; 16]));
        let model = Some("large".into());
        let mut table = Table::default();
        let mut now = clock::now();
        for worker in workers.into_iter().rev().skip(1) {
            now += Duration::from_secs(1);
            let result = CallResult::Failure(CallFailure::Lost);
            for _ in 0..FAILURES {
                table.step(&model, worker, Event::Ended { began: now, result }, now);
            }
        }
        let states = |table: &Table, now| {
            Vec::from_iter(table.states(&model, &workers, true, now).into_values())
        };
        assert_eq!(states(&table, now), [Failing, Ejected, Ejected]);
        assert_eq!(
            states(&table, now + Duration::from_secs(8)),
            [Ejected, Ejected, TrialDue]
        );
        assert!(
            table
                .states(&Some("small".into()), &workers, true, now)
                .is_empty()
        );
        table.unhealthy.insert(workers[3]);
        assert_eq!(states(&table, now), [Failing, Failing, Ejected, Ejected]);
        assert!(table.states(&model, &workers, false, now).is_empty());
    }
}
