//! Passive health checking of workers, from this node's calls: failing workers are ejected, and stalled ones are the
//! last choice.
//!
//! Each attempt of a call has a [`Watch`], which reports its outcome and its [`output`] to its worker's
//! [`WorkerHealth`]. [`ejections`] decides for all workers of a version, and worker selection uses the resulting
//! [`HealthState`]. Once a second, [`sweep`] finds stalled calls, and exchanges [`reports`] with the other nodes. None of
//! this state is replicated.

mod ejections;
mod fleet;
mod output;
mod reports;
mod sweep;
mod watch;
mod worker;

pub(crate) use ejections::CallFailure;
pub use ejections::HealthState;
pub use fleet::{Facts, Fleet};
pub(crate) use output::{OutputFilter, is_grpc_probe};
pub use reports::{Problem, Reports};
pub(crate) use watch::{HealthCell, Watch};
pub(crate) use worker::WorkerHealth;

use parking_lot::Mutex;
use pontoon_net::{clock, tasks};
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_proto::worker::Stall;
use std::collections::BTreeMap;
use std::sync::Arc;
use worker::{Shared, VersionHealth};

/// The health of the workers that this node's calls use. Clones share the state.
#[derive(Clone)]
pub struct Health {
    shared: Arc<Shared>,
    versions: Arc<Mutex<BTreeMap<VersionId, Workers>>>,
    reports: Reports,
}

/// The workers of one version.
#[derive(Clone)]
struct Workers {
    version: Arc<VersionHealth>,
    by_id: BTreeMap<WorkerId, Arc<WorkerHealth>>,
}

impl Health {
    /// Starts the task that finds stalls, and exchanges `reports`.
    pub fn start(fleet: impl Fleet, reports: Reports) -> Self {
        let health = Self {
            shared: Arc::new(Shared::new(Box::new(fleet))),
            versions: Arc::default(),
            reports,
        };
        tasks::spawn(
            tasks::Kind::Worker,
            "worker-health",
            health.clone().sweep_forever(),
        );
        health
    }

    /// The health of a worker; `None` if no directory has it.
    pub(crate) fn worker(&self, id: WorkerId) -> Option<Arc<WorkerHealth>> {
        let facts = self.shared.fleet.worker(id)?;
        let mut versions = self.versions.lock();
        let Workers { version, by_id } = versions.entry(facts.version).or_insert_with(|| Workers {
            version: Arc::new(VersionHealth::new(Arc::clone(&self.shared))),
            by_id: BTreeMap::new(),
        });
        let new = || Arc::new(WorkerHealth::new(id, facts.name, Arc::clone(version)));
        Some(Arc::clone(by_id.entry(id).or_insert_with(new)))
    }

    /// The workers of a version whose state is not [`HealthState::Good`].
    pub(crate) fn suspects(&self, version: VersionId) -> Vec<(WorkerId, HealthState)> {
        let versions = self.versions.lock();
        let version = versions.get(&version).map(|workers| &workers.version);
        version.map_or_else(Vec::new, |version| version.suspects(clock::now()))
    }

    /// The stall of a worker at any node, for its sidecar; and whether all nodes report theirs.
    pub(crate) fn stall(&self, id: WorkerId) -> (Option<Stall>, bool) {
        let stall = self.reports.stall(id);
        (
            stall,
            stall.is_some() && self.shared.fleet.all_report_stalls(),
        )
    }
}
