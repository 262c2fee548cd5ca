//! Stores the inference models that a version with `--models` serves: the operator's selection, and the list that each worker
//! has reported (C-MOD).
//!
//! The lists are replicated so that every node routes by them. The models of departed workers are remembered, so that their calls
//! wait (C-SCH-5).

use super::reply::Reply;
use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use crate::format::REMEMBERED_MODELS_FORMAT;
use imbl::{OrdMap, Vector};
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_proto::{MODEL_LIST_BYTES_MAX, MODEL_NAME_MAX, MODELS_MAX};
use serde::{Deserialize, Serialize};
use std::cmp::Reverse;
use std::sync::Arc;

/// The maximum size of all lists of one version, in bytes.
const VERSION_BYTES_MAX: usize = 4 << 20;

/// How long the models of a departed worker are remembered, in seconds.
const REMEMBERED_FOR: u64 = 7 * 86_400;

/// The maximum number of forgotten names of one version. The oldest is dropped.
const FORGOTTEN_MAX: usize = 1_000;

/// An entry of a worker's `GET /v1/models`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Model {
    /// Its `id`.
    pub id: String,
    /// The whole entry, as a JSON object.
    pub entry: String,
}

/// A worker's models, strictly sorted by [`base_name`]; `None` if the list is unknown.
pub type ModelList = Option<Arc<[Model]>>;

/// The models of one version.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Models {
    pub(super) only: Arc<[String]>,
    by_worker: OrdMap<WorkerId, ModelList>,
    /// From format 9 on, in a later part of the catalog's image.
    #[serde(skip)]
    pub(super) remembered: Remembered,
    /// The base names of models that are no longer remembered, oldest first. From format 13 on, in a later part of the image.
    #[serde(skip)]
    pub(super) forgotten: Vector<String>,
}

/// The models that only departed workers have listed, by [`base_name`]. Each has the time of the departure, in seconds since 1970.
pub(super) type Remembered = OrdMap<String, (Model, u64)>;

/// The reason why a version takes calls for a model, the strongest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Claim {
    /// `--models` names it.
    Declared,
    /// A worker lists it.
    Listed,
    /// A departed worker has listed it.
    Remembered,
    /// A worker's list is unknown, or none has been reported.
    Possible,
}

/// The name by which models are compared. Ollama takes a name without a tag to mean `:latest`.
pub fn base_name(model: &str) -> &str {
    model.strip_suffix(":latest").unwrap_or(model)
}

/// Whether a text may be the name of a model.
pub fn is_model_name(text: &str) -> bool {
    (1..=MODEL_NAME_MAX).contains(&text.len()) && !text.chars().any(char::is_control)
}

fn find<'a>(list: &'a [Model], name: &str) -> Option<&'a Model> {
    let at = list.binary_search_by(|model| base_name(&model.id).cmp(base_name(name)));
    list.get(at.ok()?)
}

/// Whether a worker with this report has a model. One without a list counts as having all.
pub fn list_has(list: &ModelList, name: &str) -> bool {
    list.as_deref()
        .is_none_or(|list| find(list, name).is_some())
}

fn size(list: &ModelList) -> usize {
    let models = list.iter().flat_map(|list| list.iter());
    models.map(|model| model.entry.len()).sum()
}

impl Models {
    pub(super) fn new(only: Arc<[String]>) -> Self {
        Self {
            only,
            ..Self::default()
        }
    }

    /// The models of `--models A,B`; empty for `auto`.
    pub fn only(&self) -> &[String] {
        &self.only
    }

    /// Whether the operator allows a model.
    pub fn allows(&self, name: &str) -> bool {
        let is_same = |one: &String| base_name(one) == base_name(name);
        self.only.is_empty() || self.only.iter().any(is_same)
    }

    /// The entry of a model that a worker lists.
    pub fn find(&self, name: &str) -> Option<&Model> {
        self.lists().find_map(|list| find(list, name))
    }

    /// The entries of all workers, with duplicates, and the remembered ones.
    pub fn entries(&self) -> impl Iterator<Item = &Model> {
        self.lists().flatten().chain(self.remembered())
    }

    /// The models that only departed workers have listed.
    pub fn remembered(&self) -> impl Iterator<Item = &Model> {
        self.remembered.values().map(|(model, _)| model)
    }

    /// The names of models that were remembered, and have been forgotten or have expired since (C-MOD-8).
    pub fn forgotten(&self) -> impl Iterator<Item = &str> {
        self.forgotten.iter().map(String::as_str)
    }

    /// The latest departure among the remembered models, in seconds since 1970.
    pub fn last_departure(&self) -> Option<u64> {
        self.remembered.values().map(|(_, since)| *since).max()
    }

    /// Whether a worker has reported, and is not forgotten.
    pub fn is_started(&self) -> bool {
        !self.by_worker.is_empty() || !self.remembered.is_empty()
    }

    /// Whether a remembered model should be forgotten by this time, in seconds since 1970.
    pub fn has_expired(&self, unix: u64) -> bool {
        self.remembered
            .values()
            .any(|(_, since)| is_expired(*since, unix))
    }

    fn lists(&self) -> impl Iterator<Item = &[Model]> {
        self.by_worker.values().filter_map(Option::as_deref)
    }

    /// Whether any model may exist, because a worker's list is unknown or none has been reported.
    pub fn is_incomplete(&self) -> bool {
        !self.is_started() || self.by_worker.values().any(Option::is_none)
    }

    /// `None` if a call for a model may not run on this version.
    pub fn claim(&self, name: &str) -> Option<Claim> {
        if !self.only.is_empty() {
            self.allows(name).then_some(Claim::Declared)
        } else if self.find(name).is_some() {
            Some(Claim::Listed)
        } else if self.remembered.contains_key(base_name(name)) {
            Some(Claim::Remembered)
        } else {
            self.is_incomplete().then_some(Claim::Possible)
        }
    }

    /// Whether a worker has a model, or counts as having all; `None` until its first report.
    pub fn worker_has(&self, worker: WorkerId, name: &str) -> Option<bool> {
        Some(list_has(self.list(worker)?, name))
    }

    /// A worker's last report.
    pub fn list(&self, worker: WorkerId) -> Option<&ModelList> {
        self.by_worker.get(&worker)
    }

    /// The workers that have reported, including dead ones whose lists have not been retired yet.
    pub fn workers(&self) -> impl Iterator<Item = WorkerId> {
        self.by_worker.keys().copied()
    }

    /// Whether the version stays within its size limit if `list` replaces those of `worker` and `gone`.
    pub fn fits(&self, worker: WorkerId, list: &ModelList, gone: &[WorkerId]) -> bool {
        let others = self.by_worker.iter();
        let others = others.filter(|(id, _)| **id != worker && !gone.contains(id));
        others.map(|(_, list)| size(list)).sum::<usize>() + size(list) <= VERSION_BYTES_MAX
    }

    /// Forgets the oldest remembered models until the version is within its size limit, and returns their names.
    fn trim(&mut self) -> Vec<String> {
        let mut dropped = Vec::new();
        let listed: usize = self.by_worker.values().map(size).sum();
        let mut room = VERSION_BYTES_MAX.saturating_sub(listed);
        let mut newest_first = Vec::from_iter(self.remembered.clone());
        newest_first.sort_by_key(|(_, (_, since))| Reverse(*since));
        for (name, (model, _)) in newest_first {
            match room.checked_sub(model.entry.len()) {
                Some(left) => room = left,
                None => {
                    self.remembered.remove(&name);
                    dropped.push(name);
                }
            }
        }
        dropped
    }
}

fn is_expired(since: u64, unix: u64) -> bool {
    unix.saturating_sub(since) >= REMEMBERED_FOR
}

/// Validates the models that a version allows.
pub(super) fn validate_allowed(is_openai: bool, only: &[String]) -> Outcome {
    ensure(is_openai, || {
        "models need a version with the API openai".to_owned()
    })?;
    ensure(only.len() <= MODELS_MAX, || {
        format!("a version can have at most {MODELS_MAX} models")
    })?;
    only.iter()
        .try_for_each(|name| valid::filled("the name of a model", name))
}

/// The allowed models, for the audit trail.
pub(super) fn describe(only: &[String]) -> String {
    match only.len() {
        0 => "auto".to_owned(),
        1..=3 => only.join(", "),
        count => format!("{} and {} more", only[0], count - 1),
    }
}

impl Catalog {
    pub(super) fn list_models(
        &mut self,
        version: VersionId,
        worker: WorkerId,
        list: ModelList,
        gone: &[WorkerId],
    ) -> Outcome {
        let Some(known) = self.models(version) else {
            return Err(Reply::NotFound(format!("version {version} has no models")));
        };
        let models = list.as_deref().unwrap_or_default();
        let is_valid = models.len() <= MODELS_MAX
            && size(&list) <= MODEL_LIST_BYTES_MAX
            && known.fits(worker, &list, gone)
            && models.is_sorted_by(|one, next| base_name(&one.id) < base_name(&next.id))
            && models
                .iter()
                .all(|model| is_model_name(&model.id) && known.allows(&model.id));
        ensure(is_valid, || "the list of models is invalid".to_owned())?;
        let replaced = gone.iter().chain(list.is_some().then_some(&worker));
        let previous = Vec::from_iter(replaced.filter_map(|id| known.by_worker.get(id)?.clone()));
        let mut models = Models::clone(known);
        for id in gone {
            models.by_worker.remove(id);
        }
        for model in list.iter().flat_map(|list| list.iter()) {
            models.remembered.remove(base_name(&model.id));
        }
        if let Some(list) = &list {
            models.forgotten.retain(|name| find(list, name).is_none());
        }
        models.by_worker.insert(worker, list);
        let mut dropped = models.trim();
        let previous = previous.iter().flat_map(|list| list.iter());
        let unlisted =
            previous.filter(|model| self.has_format_13() && models.find(&model.id).is_none());
        dropped.extend(unlisted.map(|model| base_name(&model.id).to_owned()));
        self.store_models(version, models, dropped);
        Ok(())
    }

    pub(super) fn retire_models(
        &mut self,
        version: VersionId,
        gone: &[WorkerId],
        unix: u64,
    ) -> Outcome {
        let mut models = self.models_to_change(version)?;
        let lists = Vec::from_iter(gone.iter().filter_map(|id| models.by_worker.remove(id)?));
        for model in lists.iter().flat_map(|list| list.iter()) {
            if models.find(&model.id).is_none() {
                models
                    .remembered
                    .insert(base_name(&model.id).to_owned(), (model.clone(), unix));
            }
        }
        let remembered = models.remembered.iter();
        let expired = remembered.filter(|(_, (_, since))| is_expired(*since, unix));
        let expired = Vec::from_iter(expired.map(|(name, _)| name.clone()));
        self.store_models(version, models, expired);
        Ok(())
    }

    pub(super) fn forget_model(
        &mut self,
        index: u64,
        version: VersionId,
        name: &str,
        actor: &str,
    ) -> Outcome {
        let models = self.models_to_change(version)?;
        valid::filled("the name of a model", name)?;
        let why = match models.claim(name) {
            Some(Claim::Declared) => "the version declares it: create a version without it",
            Some(Claim::Listed) => {
                "a worker lists it: remove it there, or stop that worker and retry once it is lost"
            }
            // An import restores a forgotten name.
            Some(Claim::Possible) | None => {
                self.store_models(version, models, vec![base_name(name).to_owned()]);
                return Ok(());
            }
            Some(Claim::Remembered) => {
                self.log(
                    index,
                    actor,
                    format!("forget model {name:?} of version {version}"),
                );
                self.store_models(version, models, vec![base_name(name).to_owned()]);
                return Ok(());
            }
        };
        Err(Reply::Refused(format!(
            "model {name:?} can't be forgotten, because {why}"
        )))
    }

    /// Stores a version's models, without the remembered ones that have these names.
    fn store_models(&mut self, version: VersionId, mut models: Models, forgotten: Vec<String>) {
        for name in forgotten {
            models.remembered.remove(&name);
            if self.has_format_13() && !models.forgotten.contains(&name) {
                models.forgotten.push_back(name);
            }
        }
        models.forgotten = models
            .forgotten
            .skip(models.forgotten.len().saturating_sub(FORGOTTEN_MAX));
        self.put_models(version, Some(models));
    }

    fn models_to_change(&self, version: VersionId) -> Result<Models, Reply> {
        self.in_format(REMEMBERED_MODELS_FORMAT, "remembered models need")?;
        let models = self.models(version).map(|models| Models::clone(models));
        models.ok_or_else(|| Reply::NotFound(format!("version {version} has no models")))
    }

    /// A copy with lists that are not committed, for reading. One that the catalog would reject is ignored.
    pub fn with_model_lists(
        &self,
        lists: impl IntoIterator<Item = (VersionId, WorkerId, ModelList)>,
    ) -> Catalog {
        let mut view = self.clone();
        for (version, worker, list) in lists {
            // Each new list costs a pass over all others, and most have been committed meanwhile.
            if self.models(version).and_then(|models| models.list(worker)) != Some(&list) {
                let _or_too_large = view.list_models(version, worker, list, &[]);
            }
        }
        view
    }

    /// The versions with `--models`.
    pub fn versions_with_models(&self) -> impl Iterator<Item = (VersionId, &Arc<Models>)> {
        self.records.models.iter().map(|(id, models)| (*id, models))
    }

    /// The models of a version; `None` without `--models`.
    pub fn models(&self, version: VersionId) -> Option<&Arc<Models>> {
        self.records.models.get(&version)
    }
}
