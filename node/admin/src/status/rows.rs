//! Builds one row for each model or function, with its machines and its calls. [`State`](super::State) classifies a row.

use super::functions::model_names;
use super::{CallFacts, FunctionStatus, state};
use pontoon_health::{Counted, Problem};
use pontoon_proto::id::{FunctionId, NodeBoot};
use pontoon_raft::catalog::command::{Version, VersionState};
use pontoon_raft::catalog::{Catalog, Claim, base_name};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::DrainReason;
use pontoon_raft::directory::worker::Worker;
use std::collections::{BTreeMap, BTreeSet};

/// A model, or the calls of a function that name no listed model.
#[derive(Default)]
pub(crate) struct Row {
    /// Its workers are those that get its new calls.
    pub(crate) status: FunctionStatus,
    pub(super) machines: Vec<String>,
}

/// The rows by function and model. The model is empty for the function's own row.
pub(crate) type Rows<'a> = BTreeMap<(FunctionId, &'a str), Row>;

impl CallFacts {
    /// The rows of `functions`, whose calls are in `statuses`.
    pub(crate) fn rows<'a>(
        &'a self,
        functions: impl Iterator<Item = FunctionId>,
        statuses: &BTreeMap<FunctionId, FunctionStatus>,
    ) -> Rows<'a> {
        let Self {
            catalog,
            directories,
            stale_regions: stale,
            ..
        } = self;
        let responds = |at: NodeBoot| self.responding.contains(&at.node);
        let mut rows = Rows::new();
        let mut versions = BTreeMap::new();
        for version in functions.flat_map(|id| catalog.versions_of(id)) {
            let names = catalog
                .models(version.id)
                .map(|models| model_names(models))
                .unwrap_or_default();
            let is_active = gets_calls(catalog, version);
            let is_recycling = directories.iter().any(|one| one.restarts(version.id) > 0);
            for name in or_unnamed(&names).filter(|_| is_active) {
                rows.entry((version.function, name))
                    .or_default()
                    .status
                    .is_recycling |= is_recycling;
            }
            versions.insert(version.id, (names, is_active));
        }
        for directory in directories {
            // A replica without a quorum doesn't learn that a worker has detached.
            let is_reachable = |worker: &&Worker| {
                !stale.contains(&directory.region()) || directory.attached(worker).any(responds)
            };
            for worker in directory.workers().filter(is_reachable) {
                if let Some((listed, is_active)) = versions.get(&worker.version) {
                    let names = models_of(catalog, worker, listed);
                    self.add_worker(&mut rows, directory, worker, names, *is_active);
                }
            }
        }
        for (id, function) in statuses {
            add_calls(&mut rows, catalog, *id, function);
        }
        rows
    }

    /// Adds a worker to the rows of its models. `is_active` if its version gets calls.
    fn add_worker<'a>(
        &self,
        rows: &mut Rows<'a>,
        directory: &Directory,
        worker: &Worker,
        mut names: BTreeSet<&'a str>,
        is_active: bool,
    ) {
        let function = worker.function;
        let mut own = FunctionStatus::default();
        own.add_worker(directory, worker, self.count(Counted::Worker(worker.id)));
        let takes_calls = own.workers_ready > 0 && is_active;
        let is_recycling = is_active && worker.draining.contains(&DrainReason::Spent);
        let is_listed = takes_calls || own.slots_used > 0;
        if !is_listed && !is_recycling {
            return;
        }
        // A version without calls adds no row, unless its function has none.
        if !is_active && has_rows(rows, function) {
            names.retain(|name| rows.contains_key(&(function, *name)));
            if names.is_empty() && !rows.contains_key(&(function, "")) {
                return;
            }
        } else if !is_active {
            names.clear();
        }
        let finishing = (!takes_calls).then_some(own.slots_used);
        let label = is_listed.then(|| self.machine_label(directory, worker, finishing));
        let problem = self.problems.get(&worker.id);
        let hung = problem.filter(|problem| self.is_hung(worker, problem));
        for name in or_unnamed(&names) {
            let Row { status, machines } = rows.entry((function, name)).or_default();
            machines.extend(label.clone());
            status.is_recycling |= is_recycling;
            if takes_calls {
                status.workers_ready += 1;
                status.workers_hung +=
                    u64::from(hung.as_ref().is_some_and(|one| one.concerns(name)));
                status.slots += own.slots;
                status.slots_used += own.slots_used;
            }
        }
    }

    /// Whether a worker with this problem is slow or hung. A session's stream may be silent for any time.
    pub(super) fn is_hung(&self, worker: &Worker, problem: &Problem) -> bool {
        let catalog = &self.catalog;
        if !catalog.stateless(worker.version) || !problem.is_hung(true) {
            return false;
        }
        let for_other_models = catalog.models(worker.version).map_or(0, |models| {
            let names = model_names(models).into_iter();
            let others = names.filter(|name| models.worker_has(worker.id, name) == Some(false));
            others
                .map(|name| self.count(Counted::waiting_for(worker.version, name)))
                .sum()
        });
        problem.is_hung(self.count(Counted::Waiting(worker.version)) > for_other_models)
    }

    /// A worker's machine, with its state unless that is normal. `finishing` is its slots in use, if it takes no new calls.
    fn machine_label(
        &self,
        directory: &Directory,
        worker: &Worker,
        finishing: Option<u64>,
    ) -> String {
        let host = directory.sidecar_host(worker.id).map(|host| &*host.name);
        let machine = crate::view::machine_name(&worker.name, host.unwrap_or_default());
        let problem = self.problems.get(&worker.id);
        match finishing {
            Some(_) if directory.attached(worker).next().is_none() => {
                format!("{machine} (unreachable)")
            }
            Some(used) => format!("{machine} (finishing {used})"),
            None if problem.is_some_and(|problem| problem.is_ejected) => {
                format!("{machine} (ejected)")
            }
            None => machine.to_owned(),
        }
    }
}

/// Adds a function's waiting and recent calls to its rows.
fn add_calls<'a>(
    rows: &mut Rows<'a>,
    catalog: &'a Catalog,
    id: FunctionId,
    function: &FunctionStatus,
) {
    let mut rest = FunctionStatus {
        models: BTreeMap::new(),
        ..function.clone()
    };
    let models = function
        .models
        .iter()
        .map(|(name, model)| (base_name(name), model));
    let models = BTreeMap::from_iter(models);
    // A call that names a version without weight can fail for a model that has no row yet.
    for (name, model) in &models {
        if !rows.contains_key(&(id, name))
            && !state::kinds_of(model).is_empty()
            && let Some(name) = listed_name(catalog, id, name)
        {
            rows.entry((id, name)).or_default().status = (*model).clone();
        }
    }
    let of_function = rows
        .range_mut((id, "")..)
        .take_while(|(key, _)| key.0 == id);
    for ((_, name), Row { status, .. }) in of_function {
        rest.is_recycling |= status.is_recycling;
        let Some(model) = models.get(name) else {
            continue;
        };
        status.set_calls(model);
        rest.waiting = rest.waiting.saturating_sub(model.waiting);
        rest.failures.subtract(&model.failures);
    }
    for (name, model) in models {
        let mut claims = catalog
            .versions_of(id)
            .filter_map(|one| catalog.models(one.id)?.claim(name));
        // The failures of a forgotten model are not its function's.
        if claims.all(|claim| claim == Claim::Possible) {
            rest.failures.subtract(&model.failures);
        }
    }
    if let Some(row) = rows.get_mut(&(id, "")) {
        row.status.set_calls(&rest);
    } else if !state::kinds_of(&rest).is_empty() {
        // Calls without a listed model may use any worker.
        rows.entry((id, "")).or_default().status = rest;
    }
}

/// The catalog's copy of a model's name, if a version of the function has that model.
fn listed_name<'a>(catalog: &'a Catalog, function: FunctionId, name: &str) -> Option<&'a str> {
    let mut lists = catalog
        .versions_of(function)
        .filter_map(|version| catalog.models(version.id));
    lists.find_map(|models| model_names(models).get(name).copied())
}

impl FunctionStatus {
    /// Copies the calls, and the facts that explain why they wait.
    fn set_calls(&mut self, from: &Self) {
        self.waiting = from.waiting;
        self.failures.clone_from(&from.failures);
        self.workers = from.workers;
        self.lacks_worker = from.lacks_worker;
    }
}

fn has_rows<'a>(rows: &Rows<'a>, function: FunctionId) -> bool {
    let first = rows.range((function, "")..).next();
    first.is_some_and(|((id, _), _)| *id == function)
}

/// Whether a version gets the calls that name no version.
pub(super) fn gets_calls(catalog: &Catalog, version: &Version) -> bool {
    let weights = catalog.weights(version.function);
    let has_weight = weights
        .iter()
        .any(|(id, weight)| *id == version.id && *weight > 0);
    version.state == VersionState::Active && (weights.is_empty() || has_weight)
}

/// The `listed` models of its version that a worker has. Without a list it has none, unless they are declared.
fn models_of<'a>(
    catalog: &Catalog,
    worker: &Worker,
    listed: &BTreeSet<&'a str>,
) -> BTreeSet<&'a str> {
    let models = catalog
        .models(worker.version)
        .filter(|models| models.list(worker.id).is_some() || !models.only().is_empty());
    let has = |name: &&str| {
        models.is_some_and(|models| models.worker_has(worker.id, name) != Some(false))
    };
    listed.iter().copied().filter(has).collect()
}

/// The rows for some models: theirs, or else the function's own.
fn or_unnamed<'a>(names: &BTreeSet<&'a str>) -> impl Iterator<Item = &'a str> {
    names.iter().copied().chain(names.is_empty().then_some(""))
}
