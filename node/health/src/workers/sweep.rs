//! The periodic health pass over all workers: it finds stalled calls, applies the reports of sidecars, and publishes this
//! node's report.

use super::reports::Problem;
use super::state::Event;
use super::table::{HealthState, HealthStates, Model};
use super::version::VersionHealth;
use super::worker::WorkerHealth;
use super::{Health, Workers};
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{Instant, sleep};

const INTERVAL: Duration = Duration::from_secs(1);

/// The minimum pause after a sweep that a change has requested.
const PAUSE: Duration = Duration::from_millis(50);

/// How long a passed canary is reported to the other nodes.
const CANARY_REPORTED_FOR: Duration = Duration::from_secs(60);

type ByWorker = BTreeMap<WorkerId, Problem>;

impl Health {
    pub(super) async fn sweep_forever(self) {
        let mut ticks = wakes::ticks(INTERVAL);
        loop {
            tokio::select! {
                _ = ticks.tick() => self.sweep(),
                () = self.sweep.notified() => {
                    self.sweep();
                    sleep(PAUSE).await;
                }
            }
        }
    }

    fn sweep(&self) {
        let elsewhere = self.reports.elsewhere();
        let now = clock::now();
        // This node must avoid an unhealthy worker from its first call on, and report the output of one that is in doubt.
        let reported = elsewhere
            .iter()
            .filter(|(_, problem)| problem.may_need_restart());
        let reported: Vec<_> = reported.filter_map(|(id, _)| self.worker(*id)).collect();
        let versions: Vec<Workers> = {
            let mut versions = self.versions.lock();
            versions.retain(|_, workers| {
                workers.by_id.retain(|id, worker| {
                    let is_needed = worker.prune() || Arc::strong_count(worker) > 1;
                    if !is_needed && workers.version.update(|table| table.unhealthy.remove(id)) {
                        workers.version.changed.send_replace(());
                    }
                    is_needed
                });
                Arc::strong_count(&workers.version) > 1
                    || workers.version.changed.receiver_count() > 0
            });
            versions.values().cloned().collect()
        };
        drop(reported);
        let mut own = ByWorker::new();
        for workers in &versions {
            let mut states = BTreeMap::new();
            for (id, worker) in &workers.by_id {
                let problem = self.sweep_worker(
                    &workers.version,
                    worker,
                    elsewhere.get(id),
                    &mut states,
                    now,
                );
                own.extend(problem.map(|problem| (*id, problem)));
            }
            workers.version.note_sweep(states);
        }
        let before = self.reports.publish(own.clone());
        for worker in versions.iter().flat_map(|workers| workers.by_id.values()) {
            log_change(worker, before.get(&worker.id), own.get(&worker.id));
        }
    }

    /// Returns the worker's report, if other nodes need one. `states` caches those of its version, by model.
    fn sweep_worker(
        &self,
        version: &VersionHealth,
        worker: &WorkerHealth,
        elsewhere: Option<&Problem>,
        states: &mut BTreeMap<Model, HealthStates>,
        now: Instant,
    ) -> Option<Problem> {
        let id = worker.id;
        let models = worker.all_models();
        let output = models.iter().filter_map(|model| model.sweep(now)).max();
        let seen = {
            let mut seen = worker.seen.lock();
            seen.output = seen.output.max(output);
            seen.canary_passed
                .take_if(|at| now >= *at + CANARY_REPORTED_FOR);
            *seen
        };
        let is_unhealthy = seen.is_unhealthy || elsewhere.is_some_and(|other| other.is_unhealthy);
        let has_changed = version.update(|table| {
            if is_unhealthy {
                table.unhealthy.insert(id)
            } else {
                table.unhealthy.remove(&id)
            }
        });
        if has_changed {
            version.changed.send_replace(());
        }
        let has_state = models.iter().any(|model| model.has_state());
        let is_unauthorized = worker.is_unauthorized();
        if !has_state
            && !is_unauthorized
            && !is_unhealthy
            && elsewhere.is_none()
            && seen.canary_passed.is_none()
            && seen.unresponsive.is_none()
        {
            return None;
        }
        let Some(facts) = self.fleet.worker(id) else {
            models.iter().for_each(|model| model.clear());
            return None;
        };
        let worked = seen
            .canary_passed
            .max(elsewhere.and_then(|other| other.canary_passed.max(other.output)));
        let mut problem = Problem {
            is_ejected: is_unhealthy && facts.ejects,
            // Nodes must not repeat each other's reports, or none would ever end.
            is_unhealthy: seen.is_unhealthy,
            is_unauthorized,
            never_ejects: !facts.ejects,
            supervision: seen.supervision,
            unresponsive: seen.unresponsive,
            canary_passed: seen.canary_passed,
            output: seen.output,
            ..Problem::default()
        };
        for health in models.iter().filter(|model| model.has_state()) {
            worked.inspect(|at| health.step(Event::WorkedAt(*at)));
            // Reports don't name the model of the output.
            if let Some(at) = elsewhere.and_then(|other| other.output)
                && !self.fleet.has_several_models(facts.version, id)
            {
                health.output_elsewhere(at);
            }
            let model = &health.model;
            let workers = || self.fleet.ready_workers(facts.version, model);
            let states = states
                .entry(model.clone())
                .or_insert_with(|| version.states(model, workers, facts.ejects, now));
            let is_ejected = match states.get(&id) {
                Some(HealthState::Ejected) => true,
                Some(HealthState::TrialDue) => workers().len() > 1,
                _ => false,
            };
            problem = problem.merge(&Problem::of(health, is_ejected));
        }
        let is_in_doubt =
            problem.may_need_restart() || elsewhere.is_some_and(Problem::may_need_restart);
        (problem.is_shown() || problem.canary_passed.is_some() || is_in_doubt).then_some(problem)
    }
}

fn log_change(worker: &WorkerHealth, before: Option<&Problem>, now: Option<&Problem>) {
    let state = |problem: Option<&Problem>| {
        problem.map_or((false, false), |one| {
            (one.is_ejected, one.stalled_calls > 0)
        })
    };
    if state(before) == state(now) {
        return;
    }
    let id = worker.id;
    let name = &*worker.name;
    let reason = worker.problem().map(|problem| problem.to_string());
    match state(now) {
        (true, _) => tracing::warn!(worker = %id, name, reason, "a worker is ejected"),
        (_, true) => {
            tracing::warn!(worker = %id, name, reason, "a worker has stalled, and is the last choice for new calls")
        }
        _ => tracing::info!(worker = %id, name, "a worker is back in service"),
    }
}
