//! The part of the `pontoon apply` planner that compares a catalog file's functions and versions with the catalog, and emits
//! the commands that create or update them, with their aliases, shares and weights.

use super::{Outcome, Planner, free_id};
use crate::apply::fields;
use crate::apply::fields::Record;
use crate::apply::file;
use crate::apply::table::Place;
use crate::apply::version::resolve_stored;
use crate::function_names::{ambiguous, own_functions};
use crate::patch::{self, Base};
use crate::version_settings::InvalidSetting;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
use pontoon_raft::catalog::command::{Command, Entity, Function, Version};
use pontoon_raft::record::Record as _;
use std::collections::BTreeSet;

impl Planner<'_> {
    /// Creates and renames a tenant's functions. Those with an id come first, because a rename may free a name.
    pub(super) fn functions<'f>(
        &mut self,
        tenant: TenantId,
        of: &'f file::Tenant,
    ) -> Vec<(FunctionId, &'f file::Function)> {
        let mut functions: Vec<_> = of.functions.iter().collect();
        functions.sort_by_key(|function| function.identity.id.is_none());
        functions
            .into_iter()
            .filter_map(|function| {
                Some((
                    self.record(|this| this.function(tenant, function))?,
                    function,
                ))
            })
            .collect()
    }

    fn function(&mut self, tenant: TenantId, function: &file::Function) -> Outcome<FunctionId> {
        let place = &function.place;
        let identity = &function.identity;
        let name = identity.name.as_deref().unwrap_or_default();
        let id = match (identity.id, &own_functions(&self.catalog, tenant, name)[..]) {
            (Some(id), _) => FunctionId(id),
            (None, [only]) => *only,
            (None, []) => FunctionId(free_id(&["function", &tenant.to_string(), name], |id| {
                self.catalog.function(FunctionId(id)).is_some()
            })),
            (None, several) => return Err(place.error("", ambiguous(name, several))),
        };
        self.list(Record::Function(id), place, "id")?;
        let actor = self.actor();
        match (self.catalog.function(id), identity.name.clone()) {
            (Some(known), _) if known.tenant != tenant => {
                return Err(place.error(
                    "id",
                    "this function belongs to another tenant, which can't be changed",
                ));
            }
            (Some(_), None) => {}
            (Some(_), Some(name)) => self.run_command(
                place,
                "",
                Command::Rename {
                    entity: Entity::Function(id),
                    name,
                    actor,
                },
            )?,
            (None, Some(name)) => self.run_command(
                place,
                "",
                Command::CreateFunction(Function {
                    id,
                    tenant,
                    name,
                    actor,
                }),
            )?,
            (None, None) => {
                return Err(place.error("name", "is missing, and no function has this id"));
            }
        }
        // Removed now, so that an alias can move to another function.
        for alias in self
            .catalog
            .aliases(id)
            .to_vec()
            .into_iter()
            .filter(|alias| !function.aliases.contains(alias))
        {
            self.run_command(
                place,
                "aliases",
                Command::SetAlias {
                    function: id,
                    alias,
                    present: false,
                    actor: self.actor(),
                },
            )?;
        }
        Ok(id)
    }

    pub(super) fn aliases_and_shares(
        &mut self,
        id: FunctionId,
        function: &file::Function,
    ) -> Outcome {
        let place = &function.place;
        if let Some(known) = self
            .catalog
            .function(id)
            .filter(|_| !function.identity.is_by_id)
            && let Some(other) = self
                .catalog
                .functions_named(known.tenant, &known.name)
                .find(|other| *other != id)
        {
            let key = if place.has("id") { "id" } else { "" };
            return Err(place.error(key, format!("function {other} has the same name or alias, and an id can't be changed: use that id, or rename one of them")));
        }
        for alias in function.aliases.iter().cloned() {
            self.run_command(
                place,
                "aliases",
                Command::SetAlias {
                    function: id,
                    alias,
                    present: true,
                    actor: self.actor(),
                },
            )?;
        }
        let guest = |name: &String| {
            let tenant = fields::find_tenant(&self.catalog, name).map(|tenant| tenant.id);
            tenant.ok_or_else(|| place.error("shared_with", format!("there is no tenant {name:?}")))
        };
        let guests = function
            .shared_with
            .iter()
            .map(guest)
            .collect::<Outcome<_>>()?;
        self.share(place, id, &guests)
    }

    /// Shares a function with exactly these tenants.
    pub(super) fn share(
        &mut self,
        place: &Place,
        function: FunctionId,
        guests: &BTreeSet<TenantId>,
    ) -> Outcome {
        let present: Vec<TenantId> = self.catalog.guests(function).collect();
        for &tenant in present.iter().chain(guests) {
            self.run_command(
                place,
                "shared_with",
                Command::SetShare {
                    function,
                    tenant,
                    shared: guests.contains(&tenant),
                    actor: self.actor(),
                },
            )?;
        }
        Ok(())
    }

    /// Plans a function's versions and weights as one group, so that no version gets calls before its weight is set.
    pub(super) fn versions<'f>(
        &mut self,
        function: FunctionId,
        of: &'f file::Function,
    ) -> Vec<(VersionId, &'f file::Version)> {
        let mut wanted: Vec<_> = of.versions.iter().collect();
        wanted.sort_by_key(|version| version.id.is_none());
        let has_weights = wanted.iter().any(|version| version.weight.is_some())
            || !self.catalog.weights(function).is_empty();
        let mut versions = Vec::new();
        for version in wanted {
            match self.version(function, version) {
                Ok(id) => versions.push((id, version)),
                Err(error) => self.errors.push(error),
            }
            if !has_weights {
                self.steps.push(std::mem::take(&mut self.group));
            }
        }
        if versions.len() == of.versions.len() {
            self.record(|this| this.weights(function, &of.place, &versions));
        }
        // The weights of unlisted versions may have changed.
        self.compared.extend(
            self.catalog
                .versions_of(function)
                .map(|version| Record::Version(version.id)),
        );
        versions
    }

    fn weights(
        &mut self,
        function: FunctionId,
        place: &Place,
        versions: &[(VersionId, &file::Version)],
    ) -> Outcome {
        let weights: Vec<_> = versions
            .iter()
            .filter_map(|(id, version)| Some((*id, version.weight?)))
            .collect();
        let above_zero = |weights: &[(VersionId, u32)]| {
            weights
                .iter()
                .copied()
                .filter(|(_, weight)| *weight > 0)
                .collect::<BTreeSet<_>>()
        };
        let present = self.catalog.weights(function);
        if weights.is_empty() == present.is_empty() && above_zero(&weights) == above_zero(present) {
            return Ok(());
        }
        let first = versions
            .iter()
            .find(|(_, version)| version.weight.is_some());
        self.run_command(
            first.map_or(place, |(_, version)| &version.place),
            "weight",
            Command::SetWeights {
                function,
                weights,
                actor: self.actor(),
            },
        )
    }

    fn version(&mut self, function: FunctionId, version: &file::Version) -> Outcome<VersionId> {
        let place = &version.place;
        let name = version.patch.name.as_deref();
        let id = version
            .id
            .map(VersionId)
            .or_else(|| self.catalog.version_named(function, name?));
        let id = id.unwrap_or_else(|| {
            VersionId(free_id(
                &["version", &function.to_string(), name.unwrap_or_default()],
                |id| self.catalog.version(VersionId(id)).is_some(),
            ))
        });
        self.list(Record::Version(id), place, "id")?;
        let key_of = |key| {
            if key == "private" && place.has("shared") {
                "shared"
            } else {
                key
            }
        };
        let invalid = |error: InvalidSetting| place.error(key_of(error.key), error.text);
        let actor = self.actor();
        let Some(stored) = self.catalog.version(id).cloned() else {
            let new = Version {
                order: self.catalog.next_order(function),
                ..Version::new(id, function, actor)
            };
            let new = patch::resolve(&self.catalog, &version.patch, new, Base::Defaults)
                .map_err(invalid)?;
            self.run_fields(place, new.fields_since(0), |fields| {
                new.head().with(fields).into()
            })?;
            return Ok(id);
        };
        if stored.function != function {
            return Err(place.error(
                "id",
                "this version belongs to another function, which can't be changed",
            ));
        }
        let wanted = resolve_stored(&self.catalog, version.patch.clone(), &stored, place)
            .map_err(invalid)?;
        if let Some(key) = patch::immutable_difference(&wanted, &stored) {
            return Err(place.error(key_of(key), "differs from the existing version, and can't be changed: add a version with another name"));
        }
        let change = |fields| Command::ChangeVersion {
            id,
            fields,
            actor: actor.clone(),
        };
        self.run_fields(place, wanted.changes_from(&stored), change)?;
        Ok(id)
    }
}
