//! Looks up a worker's version, and the other workers of its models, in the directories and the catalog.

use super::table::Model;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::Directory;
use std::sync::Arc;

/// A worker and its version, by this node's replicas.
#[derive(Clone, Debug)]
pub struct Facts {
    pub(super) version: VersionId,
    pub(super) name: Arc<str>,
    /// Its version does not have `--eject off`.
    pub(super) ejects: bool,
}

/// The source of [`Facts`]. Unit tests of tunnels have one without a cluster.
pub trait Fleet: Send + Sync + 'static {
    /// `None` if no directory has the worker.
    fn worker(&self, id: WorkerId) -> Option<Facts>;

    /// The host name of a worker's machine, if that is known.
    fn host(&self, id: WorkerId) -> Option<String>;

    /// Whether a worker lists more than one model, or may have any.
    fn has_several_models(&self, version: VersionId, id: WorkerId) -> bool;

    /// The ready workers of a version that have a model, in all regions.
    fn ready_workers(&self, version: VersionId, model: &Model) -> Vec<WorkerId>;
}

impl Fleet for Cluster {
    fn worker(&self, id: WorkerId) -> Option<Facts> {
        let find = |directory: Arc<Directory>| {
            let worker = directory.worker(id)?;
            Some(Facts {
                version: worker.version,
                name: Arc::from(&*worker.name),
                ejects: self.catalog().state().ejects(worker.version),
            })
        };
        // Each tunnel asks, and a local view may have to be built.
        let mut replicas = self.regions().into_iter().map(|(_, group)| group.state());
        replicas
            .find_map(find)
            .or_else(|| self.local_directories().into_iter().find_map(find))
    }

    fn host(&self, id: WorkerId) -> Option<String> {
        let mut replicas = self.regions().into_iter().map(|(_, group)| group.state());
        replicas.find_map(|directory| Some(directory.sidecar_host(id)?.name.clone()))
    }

    fn has_several_models(&self, version: VersionId, id: WorkerId) -> bool {
        let catalog = self.local_catalog();
        let list = catalog.models(version).and_then(|models| models.list(id));
        list.is_some_and(|list| list.as_ref().is_none_or(|list| list.len() > 1))
    }

    fn ready_workers(&self, version: VersionId, model: &Model) -> Vec<WorkerId> {
        let mut workers = Vec::new();
        for directory in self.local_directories() {
            workers.extend(directory.ready_workers_of(version));
        }
        if let Some((models, name)) = self.local_catalog().models(version).zip(model.as_ref()) {
            workers.retain(|worker| models.worker_has(*worker, name) == Some(true));
        }
        workers
    }
}
