//! Looks up a worker's readiness and its version's ejection policy in the directories and the catalog.

use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::catalog::command::Api;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::machine::ISOLATION_FORMAT;
use std::sync::Arc;

/// A worker and its version, by this node's replicas.
#[derive(Clone, Debug)]
pub struct Facts {
    pub(super) version: VersionId,
    pub(super) name: Arc<str>,
    /// It is attached, and does not drain.
    pub(super) is_ready: bool,
    pub(super) policy: Policy,
}

/// The facts about a version on which ejections depend.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    /// The number of its ready workers, in all regions.
    pub(super) ready: usize,
    pub(super) ejects: bool,
    /// Stalls count as failures: its API is known to produce output within seconds.
    pub(super) counts_stalls: bool,
}

/// The source of [`Facts`]. Unit tests of tunnels have one without a cluster.
pub trait Fleet: Send + Sync + 'static {
    /// `None` if no directory has the worker.
    fn worker(&self, id: WorkerId) -> Option<Facts>;

    /// Whether all nodes are new enough to report stalls.
    fn all_report_stalls(&self) -> bool;
}

impl Fleet for Cluster {
    fn worker(&self, id: WorkerId) -> Option<Facts> {
        let regions = self.regions().into_iter();
        let directories: Vec<_> = regions.map(|(_, group)| group.state()).collect();
        let (home, worker) = directories
            .iter()
            .find_map(|one| Some((one, one.worker(id)?)))?;
        let catalog = self.catalog().state();
        let version = worker.version;
        let ready = directories
            .iter()
            .map(|one| one.ready_workers(version) as usize);
        Some(Facts {
            version,
            name: Arc::from(&*worker.name),
            is_ready: worker.draining.is_empty() && home.attached(worker).next().is_some(),
            policy: Policy {
                ready: ready.sum(),
                ejects: catalog.ejects(version),
                counts_stalls: catalog
                    .interface(version)
                    .is_some_and(|one| one.api == Some(Api::Openai)),
            },
        })
    }

    fn all_report_stalls(&self) -> bool {
        self.catalog().state().format() >= ISOLATION_FORMAT
    }
}
