//! Copies the model list that a sidecar reports into the catalog, and retires it once its worker is dead (C-MOD-4).
//!
//! Like the rest of a sidecar's status it is level-triggered. Only the worker's first attached node proposes it. Until the
//! replica has a stateless worker's list, each of its nodes uses the one that it has received.

use super::directories::Directories;
use super::hello::AcceptedHello;
use pontoon_net::{clock, tasks};
use pontoon_proto::id::{NodeId, WorkerId};
use pontoon_proto::{MODEL_LIST_BYTES_MAX, MODELS_MAX};
use pontoon_raft::catalog::command::Command;
use pontoon_raft::catalog::{Model, ModelList, Models, base_name, is_model_name};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum time between two proposals of one worker's list, and between two reports that are parsed.
const PROPOSE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a worker must have served until a missing report means that its list is unknown, unless its hello `awaits_models`.
const REPORT_TIMEOUT: Duration = Duration::from_secs(4);

/// The models of one control stream's worker.
#[derive(Default)]
pub(super) struct ModelWatch {
    /// The last report, until it is parsed. So a flood of reports is parsed no more often than it is proposed.
    unparsed: Option<Vec<String>>,
    list: ModelList,
    serving_since: Option<Instant>,
    parsed: Option<Instant>,
    proposed: Option<Instant>,
}

impl ModelWatch {
    pub(super) fn report(&mut self, entries: Vec<String>) {
        let size: usize = entries.iter().map(String::len).sum();
        if entries.len() <= MODELS_MAX && size <= MODEL_LIST_BYTES_MAX {
            self.unparsed = Some(entries);
        }
    }

    /// Proposes the list if the replica has another one, or has lists of dead workers.
    pub(super) fn sync(
        &mut self,
        directories: &Arc<dyn Directories>,
        node: NodeId,
        hello: &AcceptedHello,
        is_serving: bool,
    ) {
        let version = hello.grant.version;
        let worker = hello.worker;
        let Some(models) = directories.models(version) else {
            return;
        };
        let is_due =
            |last: Option<Instant>| last.is_none_or(|last| last.elapsed() >= PROPOSE_INTERVAL);
        let report = self.unparsed.take_if(|_| is_due(self.parsed));
        let is_report = report.is_some();
        if let Some(entries) = report {
            self.list = Some(parse(entries, &models));
            self.parsed = Some(clock::now());
        }
        // A new stream of a known worker may not have its report yet.
        let known = models.list(worker);
        let list = self.list.clone().or_else(|| known.cloned().flatten());
        self.serving_since = is_serving.then(|| self.serving_since.unwrap_or_else(clock::now));
        let has_tried = |since: Instant| hello.awaits_models || since.elapsed() >= REPORT_TIMEOUT;
        if list.is_none() && !self.serving_since.is_some_and(has_tried) {
            return;
        }
        // This runs for each worker at each tick, so an unchanged list must not cost a pass over all others.
        let fits = known == Some(&list) || models.fits(worker, &list, &[]);
        if !fits && is_report {
            tracing::warn!(%worker, "the model lists of a version are too large together: this worker counts as having every model");
        }
        let list = list.filter(|_| fits);
        let is_current = known == Some(&list);
        // The replica may have a later report than the parsed one.
        if hello.grant.stateless && self.unparsed.is_none() {
            let own = (!is_current).then(|| (version, list.clone()));
            directories.attached().set_list(worker, own);
        }
        let first = || {
            // The local view takes a pass over all workers, and only adds this node's attachment.
            let replica = directories.replica(hello.region).filter(|replica| {
                replica
                    .worker(worker)
                    .is_some_and(|known| replica.attached(known).any(|at| at.node == node))
            });
            let view = replica.or_else(|| directories.local_directory(hello.region))?;
            let first = view.attached(view.worker(worker)?).next()?;
            Some(first.node)
        };
        if is_current || !is_due(self.proposed) || first() != Some(node) {
            return;
        }
        // The first report must not wait behind the note that there is none.
        self.proposed = self.parsed.map(|_| clock::now());
        let command = Command::ListModels {
            version,
            worker,
            list,
            gone: Vec::new(),
        };
        let directories = Arc::clone(directories);
        tasks::spawn(tasks::Kind::Worker, "worker models", async move {
            directories.propose_to_catalog(command).await;
        });
    }
}

/// Retires the lists of dead workers and old remembered models: in this node's own table, and in the catalog while it leads.
pub async fn retire_models(cluster: Cluster, directories: Arc<dyn Directories>) {
    let mut ticks = wakes::ticks(PROPOSE_INTERVAL);
    loop {
        ticks.tick().await;
        cluster.attached().sweep(cluster.catalog().connected());
        let catalog = cluster.catalog().state();
        if !cluster.catalog().leads() || !catalog.can_serve() {
            continue;
        }
        for (version, models) in catalog.versions_with_models() {
            let gone: Vec<WorkerId> = models
                .workers()
                .filter(|id| is_dead(&*directories, *id))
                .collect();
            let unix = clock::unix_seconds();
            if !gone.is_empty() || models.has_expired(unix) {
                directories
                    .propose_to_catalog(Command::RetireModels {
                        version,
                        gone,
                        unix,
                    })
                    .await;
            }
        }
    }
}

/// A replica without a quorum may just not know a new worker.
fn is_dead(directories: &dyn Directories, worker: WorkerId) -> bool {
    let regions = directories.regions();
    let mut replicas = regions.iter().filter_map(|id| directories.replica(*id));
    replicas
        .clone()
        .any(|replica| replica.worker_lost(worker) || replica.is_dormant(worker))
        || (replicas.all(|replica| replica.worker(worker).is_none())
            && regions.iter().all(|id| directories.has_quorum(*id)))
}

/// The valid and allowed entries, sorted. Of two with the same name the first counts.
fn parse(entries: Vec<String>, models: &Models) -> Arc<[Model]> {
    let read = |entry: String| {
        let value: Value = serde_json::from_str(&entry).ok()?;
        let id = value.get("id")?.as_str()?.to_owned();
        (is_model_name(&id) && models.allows(&id)).then_some(Model { id, entry })
    };
    let mut list: Vec<Model> = entries.into_iter().filter_map(read).collect();
    list.sort_by(|one, other| base_name(&one.id).cmp(base_name(&other.id)));
    list.dedup_by(|one, other| base_name(&one.id) == base_name(&other.id));
    list.into()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-MOD-4b.
    #[test]
    fn c_mod_4_invalid_and_repeated_entries_are_dropped() {
        let long = format!(r#"{{"id":"{}"}}"#, "a".repeat(257));
        let entries = [
            r#"{"id":"b:latest"}"#,
            r#"{"id":"b"}"#,
            r#"{"id":"a","x":[1]}"#,
            r#"{"id":"\u001b[2J"}"#,
            r#"{"id":7}"#,
            r#"{"id":""}"#,
            r#"{"id":"c"},{"id":"d"}"#,
            &long,
        ];
        let list = parse(entries.map(str::to_owned).into(), &Models::default());
        let ids: Vec<&str> = list.iter().map(|model| &*model.id).collect();
        assert_eq!(ids, ["a", "b:latest"]);
        assert_eq!(list[0].entry, entries[2]);
    }
}
