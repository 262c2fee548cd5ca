//! Chooses the region whose directory holds a function's names, and so has their [`super::claims`] (H-43).

use super::Sessions;
use crate::admission::{self, CallRequest};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, RegionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Command as CatalogCommand;
use pontoon_raft::directory::Directory;
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;

impl Sessions {
    /// The best region for a function's names: the nearest one that has a worker, or else the nearest.
    fn name_region_for(&self, request: &CallRequest, catalog: &Catalog) -> Option<RegionId> {
        let candidates = admission::candidates(&self.0.cluster, &self.0.region, &request.versions);
        let exists = |number| {
            catalog
                .region(number)
                .is_some_and(|region| !region.is_removed)
        };
        let best = candidates
            .iter()
            .filter(|(one, group)| exists(one.region) && group.connected())
            .min_by_key(|(_, group)| !has_worker(catalog, group, request.function));
        best.map(|(one, _)| one.region)
            .or_else(|| Some(catalog.regions().next()?.number))
    }

    /// Locks the function's names to the best region, unless another open has replaced the lock `retired` meanwhile.
    pub(super) async fn lock_names(
        &self,
        request: &CallRequest,
        retired: Option<u64>,
    ) -> Result<(), Fault> {
        let group = self.0.cluster.catalog();
        let function = request.function;
        let catalog = self.read_latest(group, request.deadline).await?;
        let current = catalog.name_region(function);
        if current.is_some_and(|lock| Some(lock.epoch) != retired) {
            return Ok(());
        }
        let region = self.name_region_for(request, &catalog);
        let command = CatalogCommand::MoveNames {
            function,
            retired,
            region: region.ok_or(Fault::DirectoryUnavailable)?,
            unix_ms: clock::unix_ms(),
        };
        self.commit(group, command, request).await.map(drop)
    }

    /// Proposes an idempotent command until this node's replica has applied it.
    pub(super) async fn commit<M: Machine>(
        &self,
        group: &Group<M>,
        command: M::Command,
        request: &CallRequest,
    ) -> Result<M::Reply, Fault>
    where
        M::Command: Clone + Sync,
    {
        let command = &command;
        let propose = |within| async move {
            let proposed = group.propose(command.clone(), within).await.ok()?;
            group.applied_at_least(proposed.index, within).await.ok()?;
            Some(proposed.reply)
        };
        self.retry(group, request.deadline, propose).await
    }
}

fn has_worker(catalog: &Catalog, group: &Group<Directory>, function: FunctionId) -> bool {
    let directory = group.state();
    let mut versions = catalog.session_versions(function);
    versions.any(|version| directory.has_worker(version))
}
