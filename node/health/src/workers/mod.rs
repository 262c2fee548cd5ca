//! Passive health checking of workers, from this node's calls, for each of their models.
//!
//! Each attempt of a call has a [`Watch`], which reports its outcome or its [`output`] to its [`worker`]'s health for its
//! [`model`]. Those events drive a [`state`] machine. The [`table`] of a [`version`] turns all states into the [`HealthState`]s by which
//! workers are ranked. Once a second, [`sweep`] finds stalled calls, and exchanges [`reports`] with the other nodes.
//! [`losses`] has the workers that have left without a drain, and [`rejected`] those whose key has expired.

mod fleet;
mod losses;
mod model;
mod output;
mod rejected;
mod reports;
mod state;
mod sweep;
mod table;
mod version;
mod watch;
mod worker;

pub use fleet::{Facts, Fleet};
pub use losses::{Departure, Losses, Machine, ModelHashes};
pub use model::Recovery;
pub use output::{OutputFilter, is_grpc_probe};
pub use rejected::{RejectedFor, RejectedSidecars};
pub use reports::{Problem, Reports, Restart, Supervision, Trouble};
pub use table::{HealthState, HealthStates, Model};
pub use version::VersionHealth;
pub use watch::{HealthCell, Watch, Watched};
pub use worker::WorkerHealth;

use parking_lot::Mutex;
use pontoon_net::tasks;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_proto::worker::{Failing, Stall};
use std::collections::BTreeMap;
use std::sync::Arc;
use tokio::sync::Notify;

/// The health of the workers that this node's calls use. Clones share the state.
#[derive(Clone)]
pub struct Health {
    fleet: Arc<dyn Fleet>,
    /// Requests a sweep.
    sweep: Arc<Notify>,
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
            fleet: Arc::new(fleet),
            sweep: Arc::default(),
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
    pub fn worker(&self, id: WorkerId) -> Option<Arc<WorkerHealth>> {
        let facts = self.fleet.worker(id)?;
        let mut versions = self.versions.lock();
        let Workers { version, by_id } = self.entry(&mut versions, facts.version);
        let new = || Arc::new(WorkerHealth::new(id, facts.name, Arc::clone(version)));
        let worker = Arc::clone(by_id.entry(id).or_insert_with(new));
        drop(versions);
        if worker.host.get().is_none()
            && let Some(host) = self.fleet.host(id)
        {
            worker.host.get_or_init(|| host.into());
        }
        Some(worker)
    }

    /// The health of a version's workers.
    pub fn version(&self, id: VersionId) -> Arc<VersionHealth> {
        Arc::clone(&self.entry(&mut self.versions.lock(), id).version)
    }

    fn entry<'a>(
        &self,
        versions: &'a mut BTreeMap<VersionId, Workers>,
        id: VersionId,
    ) -> &'a mut Workers {
        versions.entry(id).or_insert_with(|| Workers {
            version: Arc::new(VersionHealth::new(Arc::clone(&self.sweep))),
            by_id: BTreeMap::new(),
        })
    }

    /// The machines that have left without a drain.
    pub fn losses(&self) -> &Losses {
        &self.reports.losses
    }

    /// The sidecars that this node has rejected.
    pub fn rejected_sidecars(&self) -> &RejectedSidecars {
        &self.reports.rejected
    }

    /// The stall and the failures of a worker at any node, for its sidecar.
    pub fn doubts(&self, id: WorkerId) -> (Option<Stall>, Option<Failing>) {
        self.reports.doubts(id)
    }
}
