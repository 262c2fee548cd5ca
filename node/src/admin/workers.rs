//! Admin requests that drain or evict a worker, by proposing a command to its region's directory.

use super::access::Caller;
use super::read::region_name;
use super::write::unknown;
use super::{Context, GROUP_WAIT, view};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::format::ACCESS_FORMAT;
use pontoon_proto::id::{KeyId, VersionId, WorkerId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::KeyKind;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, DrainReason};
use pontoon_raft::group::Group;
use tonic::Status;

/// The number of workers that the error for an ambiguous name lists.
const CANDIDATES_MAX: usize = 10;

impl Context {
    pub(super) async fn drain_worker(
        &self,
        caller: Caller,
        request: pb::DrainWorkerRequest,
    ) -> Result<pb::Worker, Status> {
        let (group, id) = self.worker_named(&request.id)?;
        let mut directory = self.cluster.local_directory(&group);
        if !request.dry_run {
            let command = Command::DrainWorker {
                worker: id,
                reason: DrainReason::Operator,
                on: request.drain,
            };
            let unconfirmed = || {
                Status::unavailable(
                    "the group of the worker's region did not confirm the change: see `pontoon worker list`, and retry",
                )
            };
            let proposed = group
                .propose(command, GROUP_WAIT)
                .await
                .map_err(|_| unconfirmed())?;
            directory = group
                .applied_at_least(proposed.index, GROUP_WAIT)
                .await
                .map_err(|_| unconfirmed())?;
            let verb = if request.drain { "drain" } else { "undrain" };
            self.record(format!("{verb} worker {id}"), &request.id, &caller)
                .await;
        }
        let worker = directory
            .worker(id)
            .ok_or_else(|| unknown("worker", &request.id))?;
        Ok(self.show_worker(&self.catalog(), &directory, worker))
    }

    /// The worker with this id, or the only one with this name or else on this host, and the group of its region.
    pub(super) fn worker_named(&self, text: &str) -> Result<(Group<Directory>, WorkerId), Status> {
        let id = text.parse().ok();
        let mut named = Vec::new();
        let mut hosted = Vec::new();
        for (_, group) in self.cluster.regions() {
            let directory = self.cluster.local_directory(&group);
            for worker in directory.workers() {
                let host = directory
                    .sidecar_host(worker.id)
                    .map_or("", |host| &host.name);
                let found = || {
                    (
                        group.clone(),
                        worker.id,
                        directory.describe_worker(worker.id),
                    )
                };
                if id == Some(worker.id) || *worker.name == *text {
                    named.push(found());
                } else if !host.is_empty() && host.eq_ignore_ascii_case(text) {
                    hosted.push(found());
                }
            }
        }
        match &(if named.is_empty() { hosted } else { named })[..] {
            [] => Err(unknown("worker", &format!("{text:?}"))),
            [(group, id, _)] => Ok((group.clone(), *id)),
            several => Err(Status::invalid_argument(format!(
                "{text:?} matches {} workers: give the id of one: {}",
                several.len(),
                Vec::from_iter(
                    several
                        .iter()
                        .take(CANDIDATES_MAX)
                        .map(|(.., shown)| &**shown)
                )
                .join(", ")
            ))),
        }
    }

    pub(super) async fn evict_worker(
        &self,
        caller: Caller,
        request: pb::EvictWorkerRequest,
    ) -> Result<pb::EvictWorkerReply, Status> {
        let (_, id) = self.worker_named(&request.id)?;
        let catalog = self.catalog();
        let regions = self.cluster.regions();
        let found = regions.iter().find_map(|(region, group)| {
            let name = region_name(&catalog, *region);
            let directory = self.cluster.local_directory(group);
            let worker = directory.worker(id)?;
            let keys = valid_keys(&catalog, worker.version, directory.worker_key(id));
            Some((
                group,
                view::worker(&catalog, &name, &directory, worker),
                keys,
            ))
        });
        let (group, worker, valid_key_ids) = found.ok_or_else(|| unknown("worker", &request.id))?;
        if !request.dry_run {
            let command = if catalog.format() >= ACCESS_FORMAT {
                Command::EvictWorker { worker: id }
            } else {
                // During an upgrade, calls without sessions that are in flight finish.
                Command::WorkerDead { worker: id }
            };
            let proposed = group.propose(command, GROUP_WAIT).await.map_err(|_| {
                Status::unavailable(format!(
                    "the group of region {} did not respond, so the worker may or may not be evicted: see `pontoon worker list`, and retry",
                    worker.region
                ))
            })?;
            // The entry is committed, so a lagging replica is not an error.
            let _or_later = group.applied_at_least(proposed.index, GROUP_WAIT).await;
            self.record(format!("evict worker {id}"), &request.id, &caller)
                .await;
        }
        Ok(pb::EvictWorkerReply {
            worker: Some(worker),
            evicted: !request.dry_run,
            valid_key_ids,
        })
    }
}

/// The valid worker keys of a version; only `own`, if the worker's key is known.
fn valid_keys(catalog: &Catalog, of: VersionId, own: Option<KeyId>) -> Vec<String> {
    let now = clock::unix_seconds();
    let keys = catalog.keys().filter(|key| {
        matches!(key.kind, KeyKind::Worker { version, .. } if version == of)
            && own.is_none_or(|own| own == key.id)
            && key.is_valid(now)
    });
    keys.map(|key| key.id.to_string()).collect()
}
