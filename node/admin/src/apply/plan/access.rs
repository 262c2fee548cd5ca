//! The part of the `pontoon apply` planner that compares a catalog file's keys and trusts (external token issuers and accounts)
//! with the catalog, and emits the commands that create or update them.

use super::{Outcome, Planner, free_id};
use crate::apply::fields::Record;
use crate::apply::file;
use crate::apply::file::File;
use crate::apply::table::Place;
use crate::function_names::find_function;
use crate::keys::{self, check_subject};
use crate::{public_routes, trust};
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use pontoon_raft::catalog::command::{Command, Key, KeyField, KeyKind, Trust};
use pontoon_raft::catalog::public_hash;
use pontoon_raft::record::{Field as _, Record as _};
use std::collections::BTreeSet;
use uuid::Uuid;

/// The key in a catalog file of the first immutable setting in which two keys with the same hash differ.
fn difference(one: &Key, other: &Key) -> Option<&'static str> {
    let scope = match (&one.kind, &other.kind) {
        (
            KeyKind::Client { tenant, functions },
            KeyKind::Client {
                tenant: other,
                functions: others,
            },
        ) if tenant == other => (
            "functions",
            BTreeSet::from_iter(functions) != BTreeSet::from_iter(others),
        ),
        (KeyKind::Admin(role), KeyKind::Admin(other)) => ("role", role != other),
        (kind, other) => ("sha256", kind != other),
    };
    let head = [
        scope,
        ("subject", one.subject != other.subject),
        ("expires", one.expires_unix != other.expires_unix),
    ];
    let is_fixed = |field: &&KeyField| {
        !matches!(
            field,
            KeyField::Times(_) | KeyField::NoManage(_) | KeyField::AbortedAt(_)
        )
    };
    let key = head
        .into_iter()
        .find_map(|(key, differs)| differs.then_some(key));
    key.or_else(|| {
        one.changes_from(other)
            .iter()
            .find(is_fixed)
            .map(KeyField::name)
    })
}

impl Planner<'_> {
    pub(super) fn keys_and_trusts(
        &mut self,
        file: &File,
        tenants: &[(TenantId, &file::Tenant)],
        versions: &[(VersionId, &file::Version)],
    ) {
        for &(version, of) in versions {
            let function = self
                .catalog
                .version(version)
                .and_then(|version| self.catalog.function(version.function));
            let Some(tenant) = function.map(|function| function.tenant) else {
                continue;
            };
            for key in &of.worker_keys {
                self.record(|this| this.key(key, KeyKind::Worker { tenant, version }));
            }
        }
        for &(tenant, of) in tenants {
            for key in &of.keys {
                self.record(|this| {
                    this.key(
                        key,
                        KeyKind::Client {
                            tenant,
                            functions: this.function_ids(
                                &key.place,
                                tenant,
                                &key.patch.function_ids,
                            )?,
                        },
                    )
                });
            }
            for trust in &of.trusts {
                self.record(|this| this.trust(tenant, trust));
            }
        }
        for (role, key) in &file.operator_keys {
            self.record(|this| this.key(key, KeyKind::Admin(*role)));
        }
    }

    fn function_ids(
        &self,
        place: &Place,
        tenant: TenantId,
        names: &[String],
    ) -> Outcome<Vec<FunctionId>> {
        names
            .iter()
            .map(|name| {
                find_function(&self.catalog, tenant, name)
                    .map_err(|text| place.error("functions", text))
            })
            .collect()
    }

    /// The hash of a tenant's key in the file. A public key has no secret, so it is the stored one with the same settings.
    pub(super) fn hash_of(&self, tenant: TenantId, key: &file::Key) -> Option<[u8; 32]> {
        if let Some(hash) = key.hash {
            return Some(hash.0);
        }
        let functions = self
            .function_ids(&key.place, tenant, &key.patch.function_ids)
            .ok()?;
        let function = *functions.first()?;
        // A revoked key comes last. It matches too, so that an unchanged file can't undo a revocation.
        let revoked = self
            .catalog
            .keys()
            .filter(|one| one.revoked && one.only_function() == Some(function));
        let mut known = self.catalog.public_keys(function).chain(revoked);
        let wanted = self.resolve_key(key, KeyKind::Client { tenant, functions });
        known
            .find(|one| difference(one, &wanted).is_none())
            .map(|one| one.hash)
    }

    /// The record of a key in the file, without its id.
    fn resolve_key(&self, key: &file::Key, kind: KeyKind) -> Key {
        let hash = key.hash.map_or([0; 32], |hash| hash.0);
        keys::resolve(
            &key.patch,
            Key::new(KeyId(Uuid::nil()), kind, hash, self.actor()),
        )
    }

    fn key(&mut self, key: &file::Key, kind: KeyKind) -> Outcome {
        let place = &key.place;
        let mut wanted = self.resolve_key(key, kind);
        let hash = match wanted.kind {
            KeyKind::Client { tenant, .. } => self.hash_of(tenant, key),
            KeyKind::Worker { .. } | KeyKind::Admin(_) => Some(wanted.hash),
        };
        if let Some(known) = hash
            .and_then(|hash| self.catalog.key_by_hash(&hash))
            .cloned()
        {
            return self.stored_key(place, &known, &wanted);
        }
        if matches!(wanted.kind, KeyKind::Client { .. }) {
            check_subject(&wanted.subject)
                .map_err(|status| place.error("subject", status.message()))?;
        }
        public_routes::check_stateless(&self.catalog, &wanted)
            .map_err(|text| place.error("public", text))?;
        let seed = key.hash.map_or_else(
            || [key.patch.function_ids.concat(), wanted.allow.concat()].concat(),
            String::from,
        );
        wanted.id = KeyId(free_id(&["key", &seed], |id| {
            self.catalog.key(KeyId(id)).is_some()
        }));
        if wanted.public {
            wanted.hash = public_hash(wanted.id);
        }
        self.list(Record::Key(wanted.id), place, "sha256")?;
        self.run_fields(place, wanted.fields_since(0), |fields| {
            wanted.head().with(fields).into()
        })
    }

    fn stored_key(&mut self, place: &Place, known: &Key, wanted: &Key) -> Outcome {
        let id = known.id;
        self.list(Record::Key(id), place, "sha256")?;
        if known.revoked && wanted.public {
            let text = format!(
                "the public key {id} has these settings and is revoked: remove it, or give it another subject to open its routes again"
            );
            return Err(place.error("public", text));
        }
        if known.revoked {
            return Err(place.error(
                "sha256",
                format!("key {id} has this hash and is revoked: remove it, or generate a new key"),
            ));
        }
        if let Some(name) = difference(known, wanted) {
            let text = format!(
                "key {id} has this hash with another scope or other settings, and keys can't be changed: generate a new key"
            );
            return Err(place.error(name, text));
        }
        if !place.has("manage") || wanted.no_manage == known.no_manage {
            return Ok(());
        }
        let fields = vec![KeyField::NoManage(wanted.no_manage)];
        self.run_command(
            place,
            "manage",
            Command::ChangeKey {
                id,
                fields,
                actor: self.actor(),
            },
        )
    }

    fn trust(&mut self, tenant: TenantId, of: &file::Trust) -> Outcome {
        let place = &of.place;
        let party = trust::party(&of.patch).map_err(|status| place.error("", status.message()))?;
        self.list(Record::Trust(tenant, party.clone()), place, "")?;
        let new = Trust::of((party.clone(), tenant));
        let stored = self
            .catalog
            .trust(&party)
            .map_or_else(|| new.clone(), |known| Trust::clone(known));
        let base = Trust {
            manage: stored.manage,
            ..new
        };
        let wanted = trust::resolve(&self.catalog, &of.patch, base, self.options.clear_text);
        let wanted = wanted.map_err(|error| place.error(error.key, error.text))?;
        trust::check_strangers(&self.catalog, &wanted).map_err(|problem| {
            place.error("subjects", format!("{problem}: add `subjects` or `claims`, or admit all of them with `subjects = [\"*\"]`"))
        })?;
        let actor = self.actor();
        self.run_command(
            place,
            "",
            Command::SetTrust {
                party: party.clone(),
                tenant,
                trusted: true,
                actor: actor.clone(),
            },
        )?;
        let change = |fields| Command::ChangeTrust {
            party: party.clone(),
            fields,
            actor: actor.clone(),
        };
        self.run_fields(place, wanted.changes_from(&stored), change)
    }
}
