//! The periodic health pass over all workers: it finds stalled calls, applies the reports of sidecars, and publishes this
//! node's report.

use super::reports::Problem;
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
                () = self.shared.changed.notified() => {
                    self.sweep();
                    sleep(PAUSE).await;
                }
            }
        }
    }

    fn sweep(&self) {
        let elsewhere = self.reports.elsewhere();
        let now = clock::now();
        // This node must avoid an unhealthy worker from its first call on.
        let unhealthy = elsewhere.iter().filter(|(_, problem)| problem.is_unhealthy);
        let unhealthy: Vec<_> = unhealthy.filter_map(|(id, _)| self.worker(*id)).collect();
        let versions: Vec<Workers> = {
            let mut versions = self.versions.lock();
            let is_needed = |worker: &Arc<WorkerHealth>| {
                Arc::strong_count(worker) > 1 || worker.is_suspect() || worker.has_stalled_calls()
            };
            versions.retain(|_, workers| {
                workers.by_id.retain(|_, worker| is_needed(worker));
                !workers.by_id.is_empty()
            });
            versions.values().cloned().collect()
        };
        drop(unhealthy);
        let mut own = ByWorker::new();
        for workers in &versions {
            self.sweep_version(workers, &elsewhere, &mut own, now);
        }
        let before = self.reports.publish(own.clone());
        for worker in versions.iter().flat_map(|workers| workers.by_id.values()) {
            log_change(worker, before.get(&worker.id), own.get(&worker.id));
        }
    }

    fn sweep_version(
        &self,
        workers: &Workers,
        elsewhere: &ByWorker,
        own: &mut ByWorker,
        now: Instant,
    ) {
        let mut stalled = Vec::new();
        let mut affected = Vec::new();
        for (id, worker) in &workers.by_id {
            let before = stalled.len();
            let sidecar = *worker.sidecar.lock();
            let output = worker.sweep(&mut stalled, now);
            let is_reported = elsewhere.contains_key(id)
                || sidecar.is_unhealthy
                || sidecar.canary_passed.is_some();
            if stalled.len() > before || worker.is_suspect() || is_reported {
                affected.push((worker, sidecar, output, self.shared.fleet.worker(*id)));
            }
        }
        if affected.is_empty() {
            return;
        }
        let policy = affected
            .iter()
            .find_map(|(.., facts)| Some(facts.as_ref()?.policy));
        let ejections = &mut *workers.version.ejections.lock();
        policy.inspect(|policy| ejections.stall(&stalled, *policy, now));
        for (worker, sidecar, _, facts) in &affected {
            let other = elsewhere.get(&worker.id);
            let worked_elsewhere = other.and_then(|other| other.canary_passed.max(other.output));
            if let Some(at) = sidecar.canary_passed.max(worked_elsewhere) {
                ejections.clear_stall(worker.id, at);
            }
            let is_unhealthy =
                sidecar.is_unhealthy || other.is_some_and(|other| other.is_unhealthy);
            let is_ready = facts.as_ref().map(|facts| facts.is_ready);
            ejections.refresh(
                worker.id,
                is_ready,
                is_unhealthy && policy.is_some_and(|one| one.ejects),
                now,
            );
        }
        policy.inspect(|policy| ejections.limit(*policy));
        for (worker, sidecar, output, _) in affected {
            worker.note(ejections);
            let mut problem = ejections
                .get(worker.id)
                .map(Problem::of)
                .unwrap_or_default();
            // Nodes must not repeat each other's reports, or none would ever end.
            problem.is_unhealthy = sidecar.is_unhealthy;
            problem.canary_passed = sidecar
                .canary_passed
                .filter(|at| at.elapsed() < CANARY_REPORTED_FOR);
            let is_stalled_elsewhere = elsewhere
                .get(&worker.id)
                .is_some_and(|other| other.stalled_calls > 0);
            if problem.is_shown() || problem.canary_passed.is_some() || is_stalled_elsewhere {
                problem.output = output;
                own.insert(worker.id, problem);
            }
        }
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
