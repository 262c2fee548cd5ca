//! Counts the workers and the calls of each function in the whole cluster, for its [`rows`](super::rows), metrics and the console.
//!
//! The work grows with workers and traffic, not with the catalog.

use super::CallFacts;
use pontoon_health::{Counted, Failures};
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_raft::catalog::{Models, base_name};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::worker::Worker;
use serde::{Serialize, Serializer};
use std::collections::{BTreeMap, BTreeSet};

/// The workers and calls of a function, or of one of its models, in all regions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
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
    /// The recent calls, if any has failed.
    #[serde(rename = "failed", serialize_with = "count_failed")]
    pub failures: Failures,
    /// A worker is being restarted for its next session. Set only in rows.
    #[serde(skip)]
    pub is_recycling: bool,
    /// The ready workers that are slow or hung. Set only in rows.
    #[serde(skip)]
    pub workers_hung: u64,
    /// Calls wait for a version that has no ready worker.
    #[serde(skip)]
    pub lacks_worker: bool,
    /// The function's models whose calls wait or have failed.
    #[serde(skip)]
    pub models: BTreeMap<String, FunctionStatus>,
}

fn count_failed<S: Serializer>(failures: &Failures, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_u64(failures.failed)
}

impl FunctionStatus {
    pub(super) fn add_worker(
        &mut self,
        directory: &Directory,
        worker: &Worker,
        stateless_calls: u64,
    ) {
        self.workers += 1;
        self.slots_used += u64::from(directory.slots_used(worker.id)) + stateless_calls;
        if worker.draining.is_empty() && directory.attached(worker).next().is_some() {
            self.workers_ready += 1;
            self.slots += u64::from(worker.slots);
        }
    }
}

/// The listed, remembered and declared models of a version.
pub(super) fn model_names(models: &Models) -> BTreeSet<&str> {
    let listed = models.entries().map(|model| &model.id);
    listed
        .chain(models.only())
        .map(|name| base_name(name))
        .collect()
}

impl CallFacts {
    /// The functions that have workers, waiting calls or recent failures.
    pub fn function_statuses(&self) -> BTreeMap<FunctionId, FunctionStatus> {
        let Self {
            catalog,
            directories,
            counts: stateless,
            ..
        } = self;
        let mut statuses: BTreeMap<FunctionId, FunctionStatus> = BTreeMap::new();
        let mut waiting: Vec<(VersionId, u64)> = Vec::new();
        for (counted, calls) in stateless {
            if let Counted::Waiting(version) = counted {
                waiting.push((*version, *calls));
            }
        }
        for directory in directories {
            waiting.extend(
                directory
                    .versions_in_use()
                    .map(|version| (version, directory.queued(version).into())),
            );
        }
        for (id, calls) in waiting {
            if let Some(version) = catalog.version(id).filter(|_| calls > 0) {
                let status = statuses.entry(version.function).or_default();
                status.waiting += calls;
                status.lacks_worker |=
                    !directories.iter().any(|directory| directory.has_worker(id));
            }
        }
        if stateless
            .keys()
            .any(|counted| matches!(counted, Counted::WaitingForModel(_)))
        {
            for (version, models) in catalog.versions_with_models() {
                for name in model_names(models) {
                    let calls = self.count(Counted::waiting_for(version, name));
                    if let Some(version) = catalog.version(version).filter(|_| calls > 0) {
                        let models = &mut statuses.entry(version.function).or_default().models;
                        models.entry(name.to_owned()).or_default().waiting += calls;
                    }
                }
            }
        }
        for ((id, model), failures) in &self.failures {
            let mut status = statuses.entry(*id).or_default();
            if let Some(model) = model {
                status = status.models.entry(model.to_string()).or_default();
            }
            status.failures.clone_from(failures);
        }
        for directory in directories {
            for worker in directory.workers() {
                let calls = self.count(Counted::Worker(worker.id));
                let status = statuses.entry(worker.function).or_default();
                status.add_worker(directory, worker, calls);
                let lists = catalog.models(worker.version);
                for (name, model) in &mut status.models {
                    if lists.is_some_and(|lists| lists.worker_has(worker.id, name) == Some(true)) {
                        model.add_worker(directory, worker, calls);
                    }
                }
            }
        }
        statuses.retain(|id, _| catalog.function(*id).is_some());
        statuses
    }
}
