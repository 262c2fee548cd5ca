//! Indexes a tenant's functions by their API and their models, so that routing a call does not visit its other functions.

use super::command::Function;
use super::{Catalog, Claim, Models, Records, base_name};
use crate::maps::ByOwner;
use imbl::OrdSet;
use pontoon_proto::id::{FunctionId, TenantId, VersionId, WorkerId};
use std::collections::BTreeSet;
use std::sync::Arc;
use uuid::Uuid;

/// The name under which versions with an incomplete list are indexed. No model has it.
const ANY: &str = "";

/// Derived from the records, like the other indexes.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct ModelIndex {
    /// The functions that have a version with `--api openai`.
    openai: ByOwner<TenantId, (), FunctionId>,
    /// The base names to which each version has a claim.
    claims: OrdSet<(TenantId, String, FunctionId, VersionId)>,
}

impl ModelIndex {
    pub(super) fn of(records: &Records) -> Self {
        let mut index = Self::default();
        for (id, version) in records
            .versions
            .iter()
            .filter(|(_, version)| version.is_openai())
        {
            let Some(function) = records.functions.get(&version.function) else {
                continue;
            };
            index.openai.insert(function.tenant, (), function.id);
            index.replace_claims(function, *id, None, records.models.get(id));
        }
        index
    }

    fn replace_claims(
        &mut self,
        function: &Function,
        version: VersionId,
        old: Option<&Arc<Models>>,
        new: Option<&Arc<Models>>,
    ) {
        let mut candidates = BTreeSet::from([ANY]);
        for (models, other) in [(old, new), (new, old)] {
            let Some(models) = models else { continue };
            // A report changes one list among many.
            let has_changed =
                |id: &WorkerId| models.list(*id) != other.and_then(|other| other.list(*id));
            let lists = models
                .workers()
                .filter(has_changed)
                .filter_map(|id| models.list(id)?.as_deref());
            let entries = lists
                .flatten()
                .chain(models.remembered())
                .map(|model| &model.id);
            candidates.extend(entries.chain(models.only()).map(|name| base_name(name)));
        }
        for name in candidates {
            let entry = (function.tenant, name.to_owned(), function.id, version);
            if new.is_some_and(|models| is_indexed(models, name)) {
                self.claims.insert(entry);
            } else {
                self.claims.remove(&entry);
            }
        }
    }
}

fn is_indexed(models: &Models, name: &str) -> bool {
    match name {
        ANY => models.only().is_empty() && models.is_incomplete(),
        _ => models
            .claim(name)
            .is_some_and(|claim| claim != Claim::Possible),
    }
}

impl Records {
    fn function_of_version(&self, version: VersionId) -> Option<&Arc<Function>> {
        self.functions.get(&self.versions.get(&version)?.function)
    }
}

impl Catalog {
    /// Stores or removes the models of a version.
    pub(super) fn put_models(&mut self, version: VersionId, models: Option<Models>) {
        let new = models.map(Arc::new);
        let old = match &new {
            Some(new) => self.records.models.insert(version, Arc::clone(new)),
            None => self.records.models.remove(&version),
        };
        if let Some(function) = self.records.function_of_version(version) {
            let index = &mut self.indexes.models;
            index.replace_claims(function, version, old.as_ref(), new.as_ref());
        }
    }

    /// Updates the index after a version of a function has changed.
    pub(super) fn index_api(&mut self, function: FunctionId) {
        let Some(tenant) = self.function(function).map(|function| function.tenant) else {
            return;
        };
        if self
            .versions_of(function)
            .any(|version| version.is_openai())
        {
            self.indexes.models.openai.insert(tenant, (), function);
        } else {
            self.indexes.models.openai.remove(tenant, (), function);
        }
    }

    /// The tenant's own functions that have a version with `--api openai`, in id order.
    pub fn openai_functions_of(&self, tenant: TenantId) -> impl Iterator<Item = &Arc<Function>> {
        let ids = self.indexes.models.openai.of(tenant);
        ids.filter_map(|((), id)| self.function(id))
    }

    /// The tenant's own functions of which a version declares, lists or remembers a model, in id order. Without a name, those
    /// of which a version has an incomplete list.
    pub fn functions_claiming<'a>(
        &'a self,
        tenant: TenantId,
        model: Option<&str>,
    ) -> impl Iterator<Item = &'a Arc<Function>> + use<'a> {
        let name = model.map_or(ANY, base_name);
        let entry = |id| (tenant, name.to_owned(), FunctionId(id), VersionId(id));
        let claims = &self.indexes.models.claims;
        let ids = claims
            .range(entry(Uuid::nil())..=entry(Uuid::max()))
            .map(|(_, _, function, _)| *function);
        let mut previous = None;
        ids.filter(move |id| previous.replace(*id) != Some(*id))
            .filter_map(|id| self.function(id))
    }
}
