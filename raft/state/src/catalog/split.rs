//! The commands of formats up to 13, which write a record in parts. They are translated to fields when they are applied, and are
//! written instead of whole records until the format has risen. [`super::image`] does the same for snapshots.

use super::command::{
    Command, Entity, Key, KeyField, LimitChange, Limited, PolicyChange, Reply, Restrictions,
    Setting, Skipped, Trust, TrustField, TrustRules, Version, VersionField,
};
use super::valid::ensure;
use super::{Catalog, Outcome};
use crate::format::{ACCESS_FORMAT, LIMITS_FORMAT, SETTINGS_FORMAT};
use crate::record::{Field, Record as _};
use pontoon_proto::id::{KeyId, TenantId, VersionId};
use std::sync::Arc;

/// The `protect_ms` of versions that predate the setting. Their clients rely on it.
const PROTECTED_BEFORE: u64 = 5_000;

/// The meaning of a [`Setting`] with its number.
pub(super) enum Meaning {
    Version(VersionId, VersionField),
    Key(KeyId, KeyField),
    Suspended(TenantId),
    Generation(u64),
    Skipped(Skipped),
}

impl Setting {
    pub(super) fn meaning(self, value: u64) -> Meaning {
        let is_on = value == 1;
        match self {
            Self::Protect(id) => Meaning::Version(id, VersionField::ProtectMs(value)),
            Self::Private(id) => Meaning::Version(id, VersionField::Private(is_on)),
            Self::Grace(id) => Meaning::Version(id, VersionField::GraceMs(Some(value))),
            Self::Pack(id) => Meaning::Version(id, VersionField::Packs(is_on)),
            Self::PerUser(id) => Meaning::Version(
                id,
                VersionField::PerUser((value > 0).then(|| value.try_into().unwrap_or(u32::MAX))),
            ),
            Self::Retry(id) => Meaning::Version(id, VersionField::Retries(is_on)),
            Self::NoEjection(id) => Meaning::Version(id, VersionField::NoEjection(is_on)),
            Self::Queue(id) => Meaning::Version(id, VersionField::QueueMs(value.checked_sub(1))),
            Self::SharedNames(id) => Meaning::Version(id, VersionField::SharedNames(is_on)),
            Self::OneSession(id) => Meaning::Key(id, KeyField::OneSession(is_on)),
            Self::MayMint(id) => Meaning::Key(id, KeyField::MayMint(is_on)),
            Self::NoManage(id) => Meaning::Key(id, KeyField::NoManage(is_on)),
            Self::Aborted(id) => Meaning::Key(id, KeyField::AbortedAt(Some(value))),
            Self::Public(id) => Meaning::Key(id, KeyField::Public(is_on)),
            Self::Suspended(id) => Meaning::Suspended(id),
            Self::Generation(generation) => Meaning::Generation(generation),
            Self::Skipped(numbers) => Meaning::Skipped(numbers),
        }
    }

    /// The setting that stores a field of a version, with its number.
    pub(super) fn of_version(id: VersionId, field: &VersionField) -> Option<(Self, u64)> {
        Some(match *field {
            VersionField::ProtectMs(ms) => (Self::Protect(id), ms),
            VersionField::Private(is_on) => (Self::Private(id), is_on.into()),
            VersionField::GraceMs(ms) => (
                Self::Grace(id),
                ms.unwrap_or(crate::machine::GRACE_DEFAULT.as_millis() as u64),
            ),
            VersionField::Packs(is_on) => (Self::Pack(id), is_on.into()),
            VersionField::PerUser(limit) => (Self::PerUser(id), limit.unwrap_or(0).into()),
            VersionField::Retries(is_on) => (Self::Retry(id), is_on.into()),
            VersionField::NoEjection(is_on) => (Self::NoEjection(id), is_on.into()),
            VersionField::QueueMs(ms) => (Self::Queue(id), ms.map_or(0, |ms| ms.saturating_add(1))),
            VersionField::SharedNames(is_on) => (Self::SharedNames(id), is_on.into()),
            _ => return None,
        })
    }

    /// The setting that stores a field of a key, with its number.
    pub(super) fn of_key(id: KeyId, field: &KeyField) -> Option<(Self, u64)> {
        Some(match *field {
            KeyField::OneSession(is_on) => (Self::OneSession(id), is_on.into()),
            KeyField::MayMint(is_on) => (Self::MayMint(id), is_on.into()),
            KeyField::NoManage(is_on) => (Self::NoManage(id), is_on.into()),
            KeyField::AbortedAt(unix_ms) => (Self::Aborted(id), unix_ms?),
            KeyField::Public(is_on) => (Self::Public(id), is_on.into()),
            _ => return None,
        })
    }
}

impl Catalog {
    /// Applies a command that writes a part of a record.
    pub(super) fn apply_part(&mut self, index: u64, command: Command) -> Outcome {
        let (id, fields, actor) = match command {
            // A retry is compared without the parts that have followed it.
            Command::CreateVersion(version) => {
                let later = self.version(version.id).map(|known| known.fields_since(0));
                return self.add_version(index, &version.head().with(later.unwrap_or_default()));
            }
            Command::CreateKey(key) => {
                let later = self.key(key.id).map(|known| known.fields_since(0));
                ensure(!key.revoked || later.is_some(), || {
                    "a new key must not be revoked".to_owned()
                })?;
                return self.add_key(index, &key.head().with(later.unwrap_or_default()));
            }
            Command::Set {
                setting,
                value,
                actor,
            } => return self.set(index, setting, value, &actor),
            Command::SetAllow { key, rules, actor } => {
                return self.change_key(index, key, vec![KeyField::Allow(rules)], &actor);
            }
            Command::SetUserHeader { key, header, actor } => {
                return self.change_key(
                    index,
                    key,
                    vec![KeyField::UserHeader(Some(header.into()))],
                    &actor,
                );
            }
            Command::SetTrustRules {
                party,
                restrictions,
                keys,
                actor,
            } => {
                self.in_format(
                    ACCESS_FORMAT,
                    "restrictions and signing keys of a trust need",
                )?;
                let fields = restrictions
                    .into_iter()
                    .flat_map(Restrictions::fields)
                    .chain(keys.map(TrustField::Keys));
                return self.change_trust(index, &party, fields.collect(), &actor);
            }
            Command::SetTrustManage {
                party,
                may_manage,
                actor,
            } => {
                return self.change_trust(
                    index,
                    &party,
                    vec![TrustField::Manage(may_manage)],
                    &actor,
                );
            }
            Command::SetVersionState { id, state, actor } => {
                (id, vec![VersionField::State(state)], actor)
            }
            Command::SetSpill {
                version,
                region_policy,
                actor,
            } => (version, vec![VersionField::Regions(region_policy)], actor),
            Command::SetStateless {
                version,
                affinity,
                actor,
            } => (
                version,
                vec![VersionField::Affinity(Some(affinity.into()))],
                actor,
            ),
            Command::SetInterface {
                version,
                interface,
                actor,
            } => (
                version,
                vec![VersionField::Interface(Some(interface.into()))],
                actor,
            ),
            Command::SetModels {
                version,
                only,
                actor,
            } => (
                version,
                vec![VersionField::Models(Some(only.into()))],
                actor,
            ),
            Command::ChangePolicy {
                version,
                change,
                actor,
            } => {
                self.in_format(ACCESS_FORMAT, "changing a version needs")?;
                let raised = change
                    .window_ms
                    .max(Some(self.existing_version(version)?.window_max_ms));
                let fields = [
                    change.slots.map(VersionField::Slots),
                    change.window_ms.map(VersionField::WindowMs),
                    change
                        .window_max_ms
                        .or(raised)
                        .map(VersionField::WindowMaxMs),
                    change.idle_ms.map(VersionField::IdleMs),
                    change.wait_ms.map(VersionField::WaitMs),
                ];
                (version, fields.into_iter().flatten().collect(), actor)
            }
            _ => return Err(Reply::Stale),
        };
        self.change_version(index, id, fields, &actor)
    }

    fn set(&mut self, index: u64, setting: Setting, value: u64, actor: &str) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "this setting needs")?;
        let range = match setting {
            Setting::Private(_)
            | Setting::SharedNames(_)
            | Setting::MayMint(_)
            | Setting::Public(_) => 1..=1,
            Setting::Protect(_)
            | Setting::Grace(_)
            | Setting::PerUser(_)
            | Setting::Queue(_)
            | Setting::Aborted(_) => 0..=u64::MAX,
            _ => 0..=1,
        };
        ensure(range.contains(&value), || {
            format!("{setting:?} can't be {value}")
        })?;
        match setting.meaning(value) {
            Meaning::Version(id, field) => self.change_version(index, id, vec![field], actor),
            Meaning::Key(id, field) => self.change_key(index, id, vec![field], actor),
            Meaning::Suspended(id) => self.set_suspended(index, id, value == 1, actor),
            Meaning::Generation(_) | Meaning::Skipped(_) => {
                Err(Reply::Refused("only a recovery sets this".to_owned()))
            }
        }
    }

    /// Preserves the behavior of existing versions when the entry format is raised from `before`.
    pub(super) fn keep_legacy_protect(&mut self, before: u16) {
        // Format 1 is exempt: a new cluster uses it for its first seconds.
        if (LIMITS_FORMAT..SETTINGS_FORMAT).contains(&before) && self.format() >= SETTINGS_FORMAT {
            for (id, mut version) in self.records.versions.clone() {
                Arc::make_mut(&mut version).protect_ms = PROTECTED_BEFORE;
                self.records.versions.insert(id, version);
            }
        }
    }

    /// The commands of format 13 that have the effect of this one.
    pub(super) fn lower(&self, command: Command) -> Result<Command, Reply> {
        let (first, rest) = match command {
            Command::AddVersion(version) => {
                let Version { id, actor, .. } = &version.0;
                (
                    vec![Command::CreateVersion(version.0.head())],
                    version_parts(*id, version.0.fields_since(0), actor)?,
                )
            }
            Command::AddKey(key) => {
                let Key {
                    id, actor, revoked, ..
                } = key.0.clone();
                let mut first = vec![Command::CreateKey(Key {
                    revoked: false,
                    ..key.0.head()
                })];
                first.extend(revoked.then(|| Command::RevokeKey {
                    id,
                    actor: actor.clone(),
                }));
                (first, key_parts(id, key.0.fields_since(0), &actor)?)
            }
            Command::ChangeVersion { id, fields, actor } => {
                (Vec::new(), version_parts(id, fields, &actor)?)
            }
            Command::ChangeKey { id, fields, actor } => {
                (Vec::new(), key_parts(id, fields, &actor)?)
            }
            Command::ChangeTrust {
                party,
                fields,
                actor,
            } => {
                // It fails when it is applied, unless the trust was added meanwhile.
                let before = self.trust(&party).map_or_else(
                    || Trust::of((party.clone(), TenantId(uuid::Uuid::nil()))),
                    |known| Trust::clone(known),
                );
                let sets = |is_meant: fn(&TrustField) -> bool| fields.iter().any(is_meant);
                let sets_keys = sets(|field| matches!(field, TrustField::Keys(_)));
                let sets_manage = sets(|field| matches!(field, TrustField::Manage(_)));
                let sets_list =
                    sets(|field| !matches!(field, TrustField::Keys(_) | TrustField::Manage(_)));
                let trust = before.with(fields);
                let TrustRules { restrictions, keys } = TrustRules::of(&trust).unwrap_or_default();
                let rules = Command::SetTrustRules {
                    party: party.clone(),
                    restrictions: sets_list.then_some(restrictions),
                    keys: sets_keys.then_some(keys),
                    actor: actor.clone(),
                };
                let manage = Command::SetTrustManage {
                    party,
                    may_manage: trust.manage,
                    actor,
                };
                (vec![rules], Vec::from_iter(sets_manage.then_some(manage)))
            }
            Command::SetSuspended {
                tenant,
                suspended,
                actor,
            } => return Ok(set((Setting::Suspended(tenant), suspended.into()), actor)),
            other => return Ok(other),
        };
        Ok(Command::All([first, rest].concat()))
    }
}

fn set((setting, value): (Setting, u64), actor: String) -> Command {
    Command::Set {
        setting,
        value,
        actor,
    }
}

fn immutable(field: &impl Field) -> Reply {
    Reply::Invalid(format!("{} can't be changed", field.name()))
}

fn version_parts(
    version: VersionId,
    fields: Vec<VersionField>,
    actor: &str,
) -> Result<Vec<Command>, Reply> {
    let mut change = PolicyChange::default();
    let mut commands = Vec::new();
    for field in fields {
        let actor = actor.to_owned();
        match field {
            VersionField::Slots(slots) => change.slots = Some(slots),
            VersionField::WindowMs(ms) => change.window_ms = Some(ms),
            VersionField::WindowMaxMs(ms) => change.window_max_ms = Some(ms),
            VersionField::IdleMs(ms) => change.idle_ms = Some(ms),
            VersionField::WaitMs(ms) => change.wait_ms = Some(ms),
            VersionField::State(state) => commands.push(Command::SetVersionState {
                id: version,
                state,
                actor,
            }),
            VersionField::Affinity(Some(header)) => commands.push(Command::SetStateless {
                version,
                affinity: header.to_string(),
                actor,
            }),
            VersionField::Interface(Some(one)) => commands.push(Command::SetInterface {
                version,
                interface: Arc::unwrap_or_clone(one),
                actor,
            }),
            VersionField::Models(Some(only)) => commands.push(Command::SetModels {
                version,
                only: only.to_vec(),
                actor,
            }),
            VersionField::Name(Some(name)) => commands.push(Command::Rename {
                entity: Entity::Version(version),
                name: name.to_string(),
                actor,
            }),
            VersionField::Limit(limit) => commands.push(Command::SetLimit {
                of: Limited::Version(version),
                change: LimitChange::to(limit),
                actor,
            }),
            VersionField::Regions(region_policy) => commands.push(Command::SetSpill {
                version,
                region_policy,
                actor,
            }),
            other => commands.push(set(
                Setting::of_version(version, &other).ok_or_else(|| immutable(&other))?,
                actor,
            )),
        }
    }
    let actor = actor.to_owned();
    commands.extend(
        (change != PolicyChange::default()).then_some(Command::ChangePolicy {
            version,
            change,
            actor,
        }),
    );
    Ok(commands)
}

fn key_parts(key: KeyId, fields: Vec<KeyField>, actor: &str) -> Result<Vec<Command>, Reply> {
    let part = |field| {
        let actor = actor.to_owned();
        Ok(match field {
            KeyField::Times(times) => Command::KeyTimes(vec![(key, times)]),
            KeyField::Allow(rules) => Command::SetAllow { key, rules, actor },
            KeyField::UserHeader(Some(header)) => Command::SetUserHeader {
                key,
                header: header.to_string(),
                actor,
            },
            other => set(
                Setting::of_key(key, &other).ok_or_else(|| immutable(&other))?,
                actor,
            ),
        })
    };
    fields.into_iter().map(part).collect()
}
