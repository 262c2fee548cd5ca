//! All settings of a version as one record. The catalog stores them in several maps, because they came with different formats.
//!
//! [`Catalog::version_spec`] reads the record, and [`VersionSpec::commands`] writes it. `CONTRIBUTING.md` lists the files that a new
//! setting touches.

use super::Catalog;
use super::command::{
    Command, Entity, Interface, Limit, LimitChange, Limited, PolicyChange, RegionPolicy, Setting,
    Version, VersionPolicy, VersionState,
};
use crate::machine::GRACE_DEFAULT;
use pontoon_proto::id::{FunctionId, RegionId, VersionId};
use serde::{Deserialize, Serialize};

/// A version with all its settings. Exports contain this record, so the names and the order of its fields are a format.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct VersionSpec {
    /// Its id.
    pub id: VersionId,
    /// Its function.
    pub function: FunctionId,
    /// Whether it accepts calls.
    pub state: VersionState,
    /// Its slots and timeouts.
    pub policy: VersionPolicy,
    /// How long a session keeps its slot after a clean disconnect, in milliseconds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub protect_ms: u64,
    /// The affinity header; set if the version is stateless.
    #[serde(default, skip_serializing_if = "is_default")]
    pub affinity: Option<String>,
    /// Only a session's owner may use it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub private: bool,
    /// The grace period in milliseconds; `None` for [`GRACE_DEFAULT`].
    #[serde(default, skip_serializing_if = "is_default")]
    pub grace_ms: Option<u64>,
    /// The limits on its sessions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub limit: Limit,
    /// The regions of its sessions.
    #[serde(default, skip_serializing_if = "is_default")]
    pub regions: Regions,
    /// `None` if it has only Pontoon's own.
    #[serde(default, skip_serializing_if = "is_default")]
    pub interface: Option<Interface>,
    /// A name can't be removed, so writing `None` keeps it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub name: Option<String>,
    /// New sessions and calls go to the busiest worker with a free slot.
    #[serde(default, skip_serializing_if = "is_default")]
    pub packs: bool,
    /// The maximum number of slots that one user holds.
    #[serde(default, skip_serializing_if = "is_default")]
    pub per_user: Option<u32>,
    /// A failed stateless call is retried on another worker.
    #[serde(default, skip_serializing_if = "is_default")]
    pub retries: bool,
    /// Failing workers are not ejected.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_ejection: bool,
    /// Set if calls are routed by the models of its workers: the allowed ones, or empty for all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub models: Option<Vec<String>>,
}

/// [`RegionPolicy`] with the names of regions, whose numbers differ between clusters.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "as in RegionPolicy")]
pub enum Regions {
    #[default]
    Any,
    Home,
    Only(Vec<String>),
}

/// The reason why a [`VersionSpec`] can't be written.
#[derive(Debug, PartialEq, Eq)]
pub enum SpecError {
    /// The setting with this key of a catalog file differs from the existing version, and can't be changed.
    Immutable(&'static str),
    /// The cluster has no regions of these names.
    UnknownRegions(Vec<String>),
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Catalog {
    /// Reads all settings of a version.
    pub fn version_spec(&self, version: &Version) -> VersionSpec {
        let id = version.id;
        let name = |number: &RegionId| {
            self.region(*number)
                .map_or_else(|| number.to_string(), |region| region.name.clone())
        };
        VersionSpec {
            id,
            function: version.function,
            state: version.state,
            policy: version.policy.clone(),
            protect_ms: self.setting(Setting::Protect(id)),
            affinity: self.affinity(id).map(str::to_owned),
            private: self.private(id),
            grace_ms: Some(self.setting(Setting::Grace(id))).filter(|ms| *ms != 0),
            limit: self.limit(Limited::Version(id)),
            regions: match self.region_policy(id) {
                RegionPolicy::Any => Regions::Any,
                RegionPolicy::Home => Regions::Home,
                RegionPolicy::Only(numbers) => Regions::Only(numbers.iter().map(name).collect()),
            },
            interface: self.interface(id).map(|one| Interface::clone(one)),
            name: self.version_name(id).map(str::to_owned),
            packs: self.packs(id),
            per_user: self.per_user(id),
            retries: self.retries(id),
            no_ejection: !self.ejects(id),
            models: self.models(id).map(|models| models.only().to_vec()),
        }
    }

    /// Removes all settings of a version.
    pub(super) fn remove_settings(&mut self, id: VersionId) {
        self.records.limits.remove(&Limited::Version(id));
        self.records.region_policies.remove(&id);
        self.records.stateless.remove(&id);
        self.records.models.remove(&id);
        self.records.routing.interfaces.remove(&id);
        self.records.routing.version_names.remove(&id);
        for setting in [
            Setting::Protect,
            Setting::Private,
            Setting::Grace,
            Setting::Pack,
            Setting::PerUser,
            Setting::Retry,
            Setting::NoEjection,
        ] {
            self.put_setting(setting(id), 0);
        }
    }
}

impl VersionSpec {
    /// An active version with the default settings.
    pub fn new(id: VersionId, function: FunctionId) -> Self {
        Self {
            id,
            function,
            state: VersionState::Active,
            policy: VersionPolicy::default(),
            protect_ms: 0,
            affinity: None,
            private: false,
            grace_ms: None,
            limit: Limit::default(),
            regions: Regions::Any,
            interface: None,
            name: None,
            packs: false,
            per_user: None,
            retries: false,
            no_ejection: false,
            models: None,
        }
    }

    /// The version's main record in the catalog.
    pub fn record(&self, actor: String) -> Version {
        Version {
            id: self.id,
            function: self.function,
            state: self.state,
            policy: self.policy.clone(),
            actor,
        }
    }

    /// The grace period in milliseconds.
    pub fn effective_grace_ms(&self) -> u64 {
        self.grace_ms.unwrap_or(GRACE_DEFAULT.as_millis() as u64)
    }

    /// The commands that turn `present` into this version, or create it. Each comes with its key in a catalog file, for errors.
    /// Unchanged settings and defaults need no command, so that older formats accept them.
    ///
    /// # Errors
    ///
    /// If an immutable setting differs from `present`, or `catalog` lacks a region.
    pub fn commands(
        &self,
        present: Option<&VersionSpec>,
        catalog: &Catalog,
        actor: &str,
    ) -> Result<Vec<(&'static str, Command)>, SpecError> {
        if let Some(key) = present.and_then(|present| self.immutable_difference(present)) {
            return Err(SpecError::Immutable(key));
        }
        let defaults = Self::new(self.id, self.function);
        let id = self.id;
        let before = present.unwrap_or(&defaults);
        let is_new = present.is_none();
        let actor = || actor.to_owned();
        let set = |setting, value| Command::Set {
            setting,
            value,
            actor: actor(),
        };
        // A catalog file can't name the settings of sessions on a stateless version.
        let has_sessions = self.affinity.is_none();

        let mut commands = vec![("", self.policy_command(is_new, actor()))];
        if self.protect_ms != before.protect_ms && (is_new || has_sessions) {
            commands.push(("protect", set(Setting::Protect(id), self.protect_ms)));
        }
        if let Some(affinity) = self.affinity.clone().filter(|_| is_new) {
            commands.push((
                "",
                Command::SetStateless {
                    version: id,
                    affinity,
                    actor: actor(),
                },
            ));
        }
        if self.private && is_new {
            commands.push(("", set(Setting::Private(id), 1)));
        }
        if self.grace_ms != before.grace_ms {
            commands.push(("grace", set(Setting::Grace(id), self.effective_grace_ms())));
        }
        if let Some(interface) = self.interface.clone().filter(|_| is_new) {
            commands.push((
                "",
                Command::SetInterface {
                    version: id,
                    interface,
                    actor: actor(),
                },
            ));
        }
        if let Some(only) = self.models.clone().filter(|_| is_new) {
            let command = Command::SetModels {
                version: id,
                only,
                actor: actor(),
            };
            commands.push(("models", command));
        }
        if self.packs != before.packs {
            commands.push(("placement", set(Setting::Pack(id), self.packs.into())));
        }
        if self.per_user != before.per_user {
            let limit = self.per_user.unwrap_or(0);
            commands.push(("per_user", set(Setting::PerUser(id), limit.into())));
        }
        if self.retries != before.retries {
            commands.push(("retry", set(Setting::Retry(id), self.retries.into())));
        }
        if self.no_ejection != before.no_ejection {
            commands.push((
                "eject",
                set(Setting::NoEjection(id), self.no_ejection.into()),
            ));
        }
        if self.state != before.state && !is_new {
            commands.push((
                "state",
                Command::SetVersionState {
                    id,
                    state: self.state,
                    actor: actor(),
                },
            ));
        }
        if let Some(name) = self.name.clone().filter(|_| self.name != before.name) {
            commands.push((
                "",
                Command::Rename {
                    entity: Entity::Version(id),
                    name,
                    actor: actor(),
                },
            ));
        }
        if self.limit != before.limit {
            let of = Limited::Version(id);
            let change = LimitChange::to(self.limit);
            commands.push((
                "limit",
                Command::SetLimit {
                    of,
                    change,
                    actor: actor(),
                },
            ));
        }
        if self.regions != before.regions {
            let region_policy = self.regions.resolve(catalog)?;
            commands.push((
                "regions",
                Command::SetSpill {
                    version: id,
                    region_policy,
                    actor: actor(),
                },
            ));
        }
        Ok(commands)
    }

    fn policy_command(&self, is_new: bool, actor: String) -> Command {
        let policy = &self.policy;
        if is_new {
            return Command::CreateVersion(self.record(actor));
        }
        let of_sessions = |ms| self.affinity.is_none().then_some(ms);
        let change = PolicyChange {
            slots: Some(policy.slots),
            window_ms: of_sessions(policy.window_ms),
            window_max_ms: of_sessions(policy.window_max_ms),
            idle_ms: of_sessions(policy.idle_ms),
            wait_ms: Some(policy.wait_ms),
        };
        Command::ChangePolicy {
            version: self.id,
            change,
            actor,
        }
    }

    /// The key of the first immutable setting that differs.
    fn immutable_difference(&self, other: &Self) -> Option<&'static str> {
        let [ours, theirs] = [self, other].map(|spec| spec.interface.clone().unwrap_or_default());
        let differences = [
            ("api", ours.api != theirs.api),
            ("models", self.models != other.models),
            (
                "stateless",
                self.affinity.is_some() != other.affinity.is_some(),
            ),
            ("affinity", self.affinity != other.affinity),
            (
                "session_header",
                ours.session_header != theirs.session_header,
            ),
            ("session_key", ours.session_key != theirs.session_key),
            ("pin", self.policy.pin != other.policy.pin),
            ("private", self.private != other.private),
            (
                "forward_credentials",
                self.policy.forward_credentials != other.policy.forward_credentials,
            ),
        ];
        differences
            .into_iter()
            .find_map(|(key, differs)| differs.then_some(key))
    }
}

impl Regions {
    fn resolve(&self, catalog: &Catalog) -> Result<RegionPolicy, SpecError> {
        let names = match self {
            Regions::Any => return Ok(RegionPolicy::Any),
            Regions::Home => return Ok(RegionPolicy::Home),
            Regions::Only(names) => names,
        };
        let number = |name: &String| Some(catalog.region_by_name(name)?.number);
        let numbers: Option<Vec<RegionId>> = names.iter().map(number).collect();
        numbers.map(RegionPolicy::Only).ok_or_else(|| {
            let unknown = names.iter().filter(|name| number(name).is_none());
            SpecError::UnknownRegions(unknown.cloned().collect())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalog::command::{Function, Rate, Reply, SessionKey, Tenant};
    use crate::machine::{Clock, FORMAT, Machine as _};
    use pontoon_proto::id::TenantId;

    fn apply(catalog: &mut Catalog, command: Command) {
        assert_eq!(
            catalog.apply(1, Clock(0), command, &mut Vec::new()),
            Reply::Done
        );
    }

    /// Writes a version, and reads it again.
    fn write(catalog: &mut Catalog, spec: &VersionSpec) -> Result<VersionSpec, SpecError> {
        let present = catalog
            .version(spec.id)
            .map(|known| catalog.version_spec(known));
        for (_, command) in spec.commands(present.as_ref(), catalog, "test")? {
            apply(catalog, command);
        }
        Ok(catalog.version_spec(catalog.version(spec.id).unwrap()))
    }

    #[test]
    fn every_setting_is_written_changed_and_removed() {
        let tenant = TenantId::from_random([1; 16]);
        let function = FunctionId::from_random([2; 16]);
        let mut catalog = Catalog::new();
        let text = || "test".to_owned();
        apply(&mut catalog, Command::RaiseFormat { format: FORMAT });
        apply(
            &mut catalog,
            Command::CreateTenant(Tenant {
                id: tenant,
                name: text(),
                actor: text(),
            }),
        );
        apply(
            &mut catalog,
            Command::CreateFunction(Function {
                id: function,
                tenant,
                name: text(),
                actor: text(),
            }),
        );
        let interface = Interface {
            session_key: Some(SessionKey::Query("room".to_owned())),
            ..Interface::default()
        };
        let fixed = VersionSpec {
            private: true,
            interface: Some(interface),
            name: Some("v1".to_owned()),
            ..VersionSpec::new(VersionId::from_random([3; 16]), function)
        };
        let full = VersionSpec {
            state: VersionState::Inactive,
            policy: VersionPolicy {
                slots: 8,
                ..VersionPolicy::default()
            },
            protect_ms: 5_000,
            grace_ms: Some(60_000),
            limit: Limit {
                sessions: Some(3),
                rate: Some(Rate {
                    per_1000s: 500,
                    burst: 2,
                }),
            },
            regions: Regions::Home,
            packs: true,
            ..fixed.clone()
        };
        for spec in [&full, &fixed, &full] {
            assert_eq!(write(&mut catalog, spec).as_ref(), Ok(spec));
        }

        let public = VersionSpec {
            private: false,
            ..full.clone()
        };
        assert_eq!(
            write(&mut catalog, &public),
            Err(SpecError::Immutable("private"))
        );
        let names = vec!["mars".to_owned()];
        let remote = VersionSpec {
            regions: Regions::Only(names.clone()),
            ..full.clone()
        };
        assert_eq!(
            write(&mut catalog, &remote),
            Err(SpecError::UnknownRegions(names))
        );

        apply(
            &mut catalog,
            Command::Delete {
                entity: Entity::Version(full.id),
                actor: text(),
            },
        );
        let stateless = VersionSpec {
            affinity: Some("x-user".to_owned()),
            ..VersionSpec::new(full.id, function)
        };
        assert_eq!(write(&mut catalog, &stateless), Ok(stateless));
    }
}
