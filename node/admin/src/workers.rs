//! Admin requests that drain or evict a worker, by proposing a command to its region's directory.

use super::access::Caller;
use super::read::region_name;
use super::write::unknown;
use super::{Context, GROUP_WAIT, view};
use futures::future::join_all;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{KeyId, VersionId, WorkerId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::KeyKind;
use pontoon_raft::directory::command::{Command, DrainReason};
use pontoon_raft::directory::{Directory, Worker};
use pontoon_raft::group::Group;
use std::sync::Arc;
use tonic::Status;

/// The number of workers that the error for an ambiguous name lists.
const CANDIDATES_MAX: usize = 10;

/// The maximum number of commands in one entry.
const BATCH_MAX: usize = 256;

impl Context {
    pub(super) async fn drain_worker(
        &self,
        caller: Caller,
        request: pb::DrainWorkerRequest,
    ) -> Result<pb::Worker, Status> {
        let (group, id) = self.worker_or_dormant_named(&request.id, request.drain)?;
        let mut directory = self.cluster.local_directory(&group);
        let before = Arc::clone(&directory);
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
        if let Some(worker) = directory.worker(id) {
            let mut shown = self.show_worker(&self.catalog(), &directory, worker);
            // `--wait` polls with dry runs. The drain itself doesn't wait for other nodes.
            if request.drain && request.dry_run {
                shown.users = self.users_of(&directory, id).await;
            }
            return Ok(shown);
        }
        // The drain has ended the sessions of a dormant worker.
        let worker = before.worker_or_dormant(id).filter(|_| request.drain);
        let worker = worker.ok_or_else(|| unknown("worker", &request.id))?;
        Ok(pb::Worker {
            state: "lost".to_owned(),
            slots_used: 0,
            ..self.show_worker(&self.catalog(), &before, worker)
        })
    }

    /// Ends the sessions of dormant workers whose version or tenant has just been deleted. No deletion waits for those, because
    /// lists omit them. In a region without a quorum they expire instead.
    pub(super) async fn end_deleted_sessions(&self) {
        let catalog = &self.catalog();
        let regions = self.cluster.regions();
        let in_regions = regions.iter().map(|(_, group)| async move {
            let directory = group.state();
            let workers = directory
                .dormant_workers()
                .filter(|worker| catalog.version(worker.version).is_none());
            let sessions = directory
                .dormant_sessions()
                .filter(|session| catalog.tenant(session.tenant).is_none());
            let dead = workers.map(|worker| Command::WorkerDead { worker: worker.id });
            let commands = Vec::from_iter(
                dead.chain(sessions.map(|session| Command::EndDormant { id: session.id })),
            );
            for batch in commands.chunks(BATCH_MAX) {
                group
                    .propose(Command::All(batch.to_vec()), GROUP_WAIT)
                    .await
                    .ok()?;
            }
            Some(())
        });
        join_all(in_regions).await;
    }

    /// The worker with this id, or the only one with this name or else on this host, and the group of its region.
    pub(super) fn worker_named(&self, text: &str) -> Result<(Group<Directory>, WorkerId), Status> {
        self.worker_among(text, |directory| directory.workers().collect())
    }

    /// As [`Self::worker_named`]. With `ends_dormant`, it falls back to the dormant workers that have sessions.
    fn worker_or_dormant_named(
        &self,
        text: &str,
        ends_dormant: bool,
    ) -> Result<(Group<Directory>, WorkerId), Status> {
        match self.worker_named(text) {
            Err(status) if ends_dormant && status.code() == tonic::Code::NotFound => {
                self.worker_among(text, |directory| directory.dormant_workers().collect())
            }
            found => found,
        }
    }

    fn worker_among(
        &self,
        text: &str,
        workers: fn(&Directory) -> Vec<&Worker>,
    ) -> Result<(Group<Directory>, WorkerId), Status> {
        let id = text.parse().ok();
        let mut named = Vec::new();
        let mut hosted = Vec::new();
        for (_, group) in self.cluster.regions() {
            let directory = self.cluster.local_directory(&group);
            for worker in workers(&directory) {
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
        let (_, id) = self.worker_or_dormant_named(&request.id, true)?;
        let catalog = self.catalog();
        let regions = self.cluster.regions();
        let found = regions.iter().find_map(|(region, group)| {
            let name = region_name(&catalog, *region);
            let directory = self.cluster.local_directory(group);
            let worker = directory.worker_or_dormant(id)?;
            let keys = valid_keys(&catalog, worker.version, directory.worker_key(id));
            Some((
                group,
                view::worker(&catalog, &name, &directory, worker),
                keys,
            ))
        });
        let (group, worker, valid_key_ids) = found.ok_or_else(|| unknown("worker", &request.id))?;
        if !request.dry_run {
            let command = Command::EvictWorker { worker: id };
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
