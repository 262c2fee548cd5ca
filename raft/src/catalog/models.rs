//! Stores the inference models that a version with `--models` serves: the operator's selection, and the list that each worker
//! has reported (C-MOD).
//!
//! The lists are replicated so that every node routes by them, and so that a version without workers keeps its last ones.

use super::command::{Api, Reply};
use super::valid::{self, ensure};
use super::{Catalog, Outcome};
use crate::machine::ISOLATION_FORMAT;
use imbl::OrdMap;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_proto::{MODEL_LIST_BYTES_MAX, MODEL_NAME_MAX, MODELS_MAX};
use serde::{Deserialize, Serialize};
use std::sync::Arc;

/// The maximum size of all lists of one version, in bytes.
const VERSION_BYTES_MAX: usize = 4 << 20;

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
    only: Arc<[String]>,
    by_worker: OrdMap<WorkerId, ModelList>,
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

fn size(list: &ModelList) -> usize {
    let models = list.iter().flat_map(|list| list.iter());
    models.map(|model| model.entry.len()).sum()
}

impl Models {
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

    /// The entries of all workers, with duplicates.
    pub fn entries(&self) -> impl Iterator<Item = &Model> {
        self.lists().flatten()
    }

    fn lists(&self) -> impl Iterator<Item = &[Model]> {
        self.by_worker.values().filter_map(Option::as_deref)
    }

    /// Whether any model may exist, because a worker's list is unknown or none has been reported.
    pub fn is_incomplete(&self) -> bool {
        self.by_worker.is_empty() || self.by_worker.values().any(Option::is_none)
    }

    /// Whether a call for a model may run on this version.
    pub fn may_serve(&self, name: &str) -> bool {
        self.allows(name) && (self.find(name).is_some() || self.is_incomplete())
    }

    /// Whether a worker has a model, or counts as having all; `None` until its first report.
    pub fn worker_has(&self, worker: WorkerId, name: &str) -> Option<bool> {
        let list = self.list(worker)?.as_deref();
        Some(list.is_none_or(|list| find(list, name).is_some()))
    }

    /// A worker's last report.
    pub fn list(&self, worker: WorkerId) -> Option<&ModelList> {
        self.by_worker.get(&worker)
    }

    /// The workers that have reported, including dead ones whose lists are kept.
    pub fn workers(&self) -> impl Iterator<Item = WorkerId> {
        self.by_worker.keys().copied()
    }

    /// Whether the version stays within its size limit if `list` replaces those of `worker` and `gone`.
    pub fn fits(&self, worker: WorkerId, list: &ModelList, gone: &[WorkerId]) -> bool {
        let others = self.by_worker.iter();
        let others = others.filter(|(id, _)| **id != worker && !gone.contains(id));
        others.map(|(_, list)| size(list)).sum::<usize>() + size(list) <= VERSION_BYTES_MAX
    }
}

impl Catalog {
    pub(super) fn set_models(
        &mut self,
        index: u64,
        version: VersionId,
        only: Vec<String>,
        actor: &str,
    ) -> Outcome {
        self.in_format(ISOLATION_FORMAT, "models need")?;
        let api = self.interface(version).and_then(|interface| interface.api);
        ensure(api == Some(Api::Openai), || {
            "models need a version with the API openai".to_owned()
        })?;
        match self.models(version) {
            Some(known) if *known.only == only => return Ok(()),
            Some(_) => {
                return Err(Reply::Conflict(format!(
                    "version {version} has other models: create a new version"
                )));
            }
            None => {}
        }
        ensure(only.len() <= MODELS_MAX, || {
            format!("a version can have at most {MODELS_MAX} models")
        })?;
        for name in &only {
            valid::filled("the name of a model", name)?;
        }
        let what = match only.len() {
            0 => "auto".to_owned(),
            1..=3 => only.join(", "),
            count => format!("{} and {} more", only[0], count - 1),
        };
        let what = format!("set the models of version {version}: {what}");
        self.log(index, actor, what);
        let models = Models {
            only: only.into(),
            by_worker: OrdMap::new(),
        };
        self.records.models.insert(version, Arc::new(models));
        Ok(())
    }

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
        let mut models = Models::clone(known);
        for id in gone {
            models.by_worker.remove(id);
        }
        models.by_worker.insert(worker, list);
        self.records.models.insert(version, Arc::new(models));
        Ok(())
    }

    /// The models of a version; `None` without `--models`.
    pub fn models(&self, version: VersionId) -> Option<&Arc<Models>> {
        self.records.models.get(&version)
    }
}
