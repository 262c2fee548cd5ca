//! Plans functions and their versions.

use super::{Outcome, Planner, free_id};
use crate::admin::apply::fields::{self, Record};
use crate::admin::apply::file;
use crate::admin::apply::table::Place;
use crate::admin::read::names;
use crate::admin::version_settings::Settings;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Command, Entity, Function, Interface, Limited, PolicyChange, Setting, Spill, Version,
    VersionState,
};
use serde_json::Value;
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
        let (place, identity) = (&function.place, &function.identity);
        let name = identity.name.as_deref().unwrap_or_default();
        let id = match (
            identity.id,
            &fields::own_functions(&self.catalog, tenant, name)[..],
        ) {
            (Some(id), _) => FunctionId(id),
            (None, [only]) => *only,
            (None, []) => FunctionId(free_id(&["function", &tenant.to_string(), name], |id| {
                self.catalog.function(FunctionId(id)).is_some()
            })),
            (None, several) => return Err(place.error("", fields::ambiguous(name, several))),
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
        wanted.sort_by_key(|version| version.identity.id.is_none());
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
        let (place, settings, name) = (
            &version.place,
            &version.settings,
            version.identity.name.as_deref(),
        );
        let id = version
            .identity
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
        let state = if version.is_active {
            VersionState::Active
        } else {
            VersionState::Inactive
        };
        match self.catalog.version(id) {
            None => {
                let new = Version {
                    id,
                    function,
                    state,
                    policy: settings.policy.clone(),
                    actor: self.actor(),
                };
                self.run_command(place, "", Command::All(settings.commands(&new)))?;
            }
            Some(known) if known.function != function => {
                return Err(place.error(
                    "id",
                    "this version belongs to another function, which can't be changed",
                ));
            }
            Some(known) => {
                if let Some(key) = immutable_difference(&self.catalog, known, settings) {
                    return Err(place.error(key, "differs from the existing version, and can't be changed: add a version with another name"));
                }
                self.change_settings(place, id, settings)?;
                self.run_command(
                    place,
                    "state",
                    Command::SetVersionState {
                        id,
                        state,
                        actor: self.actor(),
                    },
                )?;
            }
        }
        if let Some(name) = name {
            self.run_command(
                place,
                "",
                Command::Rename {
                    entity: Entity::Version(id),
                    name: name.to_owned(),
                    actor: self.actor(),
                },
            )?;
        }
        self.limit(place, Limited::Version(id), version.limit)?;
        if fields::regions(&self.catalog, id) != version.regions {
            self.regions(place, (function, id), &version.regions)?;
        }
        Ok(id)
    }

    fn change_settings(&mut self, place: &Place, id: VersionId, settings: &Settings) -> Outcome {
        let policy = &settings.policy;
        let of_sessions = |ms| settings.affinity.is_none().then_some(ms);
        let change = PolicyChange {
            slots: Some(policy.slots),
            window_ms: of_sessions(policy.window_ms),
            window_max_ms: of_sessions(policy.window_max_ms),
            idle_ms: of_sessions(policy.idle_ms),
            wait_ms: Some(policy.wait_ms),
        };
        self.run_command(
            place,
            "",
            Command::ChangePolicy {
                version: id,
                change,
                actor: self.actor(),
            },
        )?;
        for (key, setting, value) in [
            (
                "protect",
                Setting::Protect(id),
                of_sessions(settings.protect_ms),
            ),
            ("grace", Setting::Grace(id), settings.grace_ms),
            ("placement", Setting::Pack(id), Some(settings.packs.into())),
        ] {
            value.map_or(Ok(()), |value| self.set(place, key, setting, value))?;
        }
        Ok(())
    }

    fn regions(
        &mut self,
        place: &Place,
        (function, version): (FunctionId, VersionId),
        regions: &Value,
    ) -> Outcome {
        let number = |name: &Value| {
            let region = name
                .as_str()
                .and_then(|name| self.catalog.region_by_name(name))
                .map(|region| region.number);
            region.ok_or_else(|| {
                place.error(
                    "regions",
                    format!(
                        "there is no region {name}; regions: {}",
                        names(self.catalog.regions())
                    ),
                )
            })
        };
        let spill = match regions.as_array() {
            Some(names) => Spill::Only(names.iter().map(number).collect::<Outcome<_>>()?),
            None if regions == "home" => Spill::Home,
            None => Spill::Any,
        };
        if let Some(lock) = self.catalog.name_region(function)
            && !self
                .options
                .directories
                .iter()
                .any(|directory| directory.has_names(function))
        {
            self.releases.push(function);
            self.run_command(
                place,
                "regions",
                Command::UnlockNames {
                    function,
                    epoch: lock.epoch,
                },
            )?;
        }
        self.run_command(
            place,
            "regions",
            Command::SetSpill {
                version,
                spill,
                actor: self.actor(),
            },
        )
    }
}

/// The first key that differs from an existing version and can't be changed.
fn immutable_difference(
    catalog: &Catalog,
    known: &Version,
    wanted: &Settings,
) -> Option<&'static str> {
    let present = catalog
        .interface(known.id)
        .map(|one| Interface::clone(one))
        .unwrap_or_default();
    let interface = wanted.interface.clone().unwrap_or_default();
    let affinity = catalog.affinity(known.id);
    let differences = [
        ("api", present.api != interface.api),
        ("stateless", affinity.is_some() != wanted.affinity.is_some()),
        ("affinity", affinity != wanted.affinity.as_deref()),
        (
            "session_header",
            present.session_header != interface.session_header,
        ),
        ("session_key", present.session_key != interface.session_key),
        ("pin", known.policy.pin != wanted.policy.pin),
        ("private", catalog.private(known.id) != wanted.private),
        (
            "forward_credentials",
            known.policy.forward_credentials != wanted.policy.forward_credentials,
        ),
    ];
    differences
        .into_iter()
        .find_map(|(key, differs)| differs.then_some(key))
}
