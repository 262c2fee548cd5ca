//! Computes the cluster-wide status of each function, such as whether it is down or failing, for warnings, metrics and the
//! console.
//!
//! The work grows with workers and traffic, not with the catalog.

use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_proxy::peer::{Counted, Peers};
use pontoon_raft::cluster::Cluster;
use serde::Serialize;
use std::collections::BTreeMap;

/// A function with ready workers is reported as failing if at least one of this many recent calls has failed.
const FAILING_FROM: u64 = 100;

/// A function's workers and calls, in all regions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct FunctionStatus {
    /// Workers that are not lost.
    pub workers: u64,
    /// Those that accept new sessions.
    pub workers_ready: u64,
    /// The slots of ready workers.
    pub slots: u64,
    /// The sessions and stateless calls of all workers.
    pub slots_used: u64,
    /// Calls that wait for a slot.
    pub waiting: u64,
    /// Calls that failed in the last five minutes.
    pub failed: u64,
    /// All calls in that time, at the nodes that had failures.
    #[serde(skip)]
    pub calls: u64,
    /// Calls wait for a version that has no ready worker.
    #[serde(skip)]
    pub lacks_worker: bool,
}

impl FunctionStatus {
    /// Whether callers can't be served until a worker is ready.
    pub(crate) fn is_down(&self) -> bool {
        self.workers_ready == 0 && self.waiting + self.failed > 0
    }

    pub(crate) fn is_failing(&self) -> bool {
        self.failed > 0 && self.failed.saturating_mul(FAILING_FROM) >= self.calls
    }
}

/// The functions that have workers, waiting calls or recent failures.
pub(crate) fn function_statuses(
    cluster: &Cluster,
    peers: &Peers,
) -> BTreeMap<FunctionId, FunctionStatus> {
    let catalog = cluster.catalog().state();
    let directories: Vec<_> = cluster
        .regions()
        .into_iter()
        .map(|(_, group)| group.state())
        .collect();
    let mut statuses: BTreeMap<FunctionId, FunctionStatus> = BTreeMap::new();
    let stateless = peers.usage().totals();
    let mut waiting: Vec<(VersionId, u64)> = Vec::new();
    for (counted, calls) in &stateless {
        if let Counted::Waiting(version) = counted {
            waiting.push((*version, *calls));
        }
    }
    for directory in &directories {
        waiting.extend(
            directory
                .versions_in_use()
                .map(|version| (version, directory.queued(version).into())),
        );
        for worker in directory.workers() {
            let status = statuses.entry(worker.function).or_default();
            status.workers += 1;
            status.slots_used += u64::from(directory.slots_used(worker.id))
                + stateless.get(&Counted::Worker(worker.id)).unwrap_or(&0);
            if worker.draining.is_empty() && directory.attached(worker).next().is_some() {
                status.workers_ready += 1;
                status.slots += u64::from(worker.slots);
            }
        }
    }
    for (id, calls) in waiting {
        if let Some(version) = catalog.version(id).filter(|_| calls > 0) {
            let status = statuses.entry(version.function).or_default();
            status.waiting += calls;
            status.lacks_worker |= !directories.iter().any(|directory| directory.has_worker(id));
        }
    }
    for (id, recent) in peers.traffic().failures() {
        let status = statuses.entry(id).or_default();
        status.calls = recent.calls;
        status.failed = recent.failed;
    }
    statuses.retain(|id, _| catalog.function(*id).is_some());
    statuses
}
