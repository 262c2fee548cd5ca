//! Chooses the region that holds a function's names. Before format 9, its named sessions live there too, and move when that region
//! has lost its workers. From then on, [`super::claims`] apply instead.
//!
//! A move takes two commits. The old directory retires the lock, which it does only if it has no named session of the function. Then
//! the catalog locks the new region (H-43). Any open finishes a move that was interrupted between the two.

use super::Sessions;
use crate::admission::{self, CallRequest};
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::format::{ACCESS_FORMAT, ISOLATION_FORMAT};
use pontoon_proto::id::{FunctionId, RegionId};
use pontoon_raft::catalog::command::Command as CatalogCommand;
use pontoon_raft::catalog::{Catalog, NameRegion};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, Reply};
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use std::time::Duration;

/// How often an open checks whether the last named session of a region without workers has ended.
const MOVE_PAUSE: Duration = Duration::from_millis(100);

impl Sessions {
    /// Returns whether a named open can proceed in the region of its function's lock. Otherwise it takes one step towards that, and
    /// the caller starts over.
    pub(super) async fn place_names(&self, request: &CallRequest) -> Result<bool, Fault> {
        let function = request.function;
        let Some(lock) = self.0.cluster.catalog().state().name_region(function) else {
            return self.lock_names(request, None).await.map(|()| false);
        };
        let Some(group) = self.0.cluster.region(lock.region) else {
            return Ok(true);
        };
        if !group.state().has_retired(function, lock.epoch) {
            if !self.are_names_stranded(request) {
                return Ok(true);
            }
            if !self.retire_names(request, &group, lock).await? {
                tokio::time::sleep(MOVE_PAUSE.min(request.left())).await;
                return Ok(false);
            }
        }
        self.lock_names(request, Some(lock.epoch)).await?;
        Ok(false)
    }

    /// Whether the region of a named open has no worker, and another region could take the names. Such an open must not be queued
    /// there, because its own name would prevent the move.
    pub(super) fn are_names_stranded(&self, request: &CallRequest) -> bool {
        let catalog = self.0.cluster.catalog().state();
        let function = request.function;
        let lock = catalog.name_region(function);
        let Some(group) = lock.and_then(|lock| self.0.cluster.region(lock.region)) else {
            return false;
        };
        request.name.is_some()
            && catalog.format() == ISOLATION_FORMAT
            && group.connected()
            && !has_worker(&catalog, &group, function)
            && self
                .name_region_for(request, &catalog)
                .is_some_and(|(_, has_worker)| has_worker)
    }

    /// The best region for a function's names, and whether it has a worker. That is the nearest one that has, or else the nearest.
    fn name_region_for(
        &self,
        request: &CallRequest,
        catalog: &Catalog,
    ) -> Option<(RegionId, bool)> {
        let allowed = catalog.name_regions(request.function);
        let candidates = admission::candidates(&self.0.cluster, &self.0.region, &request.versions);
        let ranked = candidates
            .iter()
            .filter(|(one, group)| allowed.contains(&one.region) && group.connected())
            .map(|(one, group)| (one.region, has_worker(catalog, group, request.function)));
        let best = ranked.min_by_key(|(_, has_worker)| !has_worker);
        best.or(allowed.first().map(|region| (*region, false)))
    }

    /// Returns whether the directory has retired the lock.
    async fn retire_names(
        &self,
        request: &CallRequest,
        group: &Group<Directory>,
        lock: NameRegion,
    ) -> Result<bool, Fault> {
        let function = request.function;
        let epoch = lock.epoch;
        if group.state().has_names(function) {
            return Ok(false);
        }
        let retire = Command::RetireNames { function, epoch };
        Ok(self.commit(group, retire, request).await? == Reply::Done)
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
        if catalog.format() < ACCESS_FORMAT {
            return Err(Fault::DirectoryUnavailable);
        }
        let current = catalog.name_region(function);
        if current.is_some_and(|lock| Some(lock.epoch) != retired) {
            return Ok(());
        }
        let (region, _) = self
            .name_region_for(request, &catalog)
            .ok_or(Fault::NamesInSeveralRegions)?;
        let unix_ms = clock::unix_ms();
        let command = match current {
            _ if catalog.format() >= ISOLATION_FORMAT => CatalogCommand::MoveNames {
                function,
                retired,
                region,
                unix_ms,
            },
            Some(NameRegion { epoch, .. }) => CatalogCommand::UnlockNames { function, epoch },
            None => CatalogCommand::LockNames { function, unix_ms },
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
