//! The part of the `pontoon apply` planner that compares a catalog file's keys and trusts (external token issuers and accounts)
//! with the catalog, and emits the commands that create or update them.

use super::{Outcome, Planner, free_id};
use crate::apply::fields::{Record, find_function};
use crate::apply::file;
use crate::apply::file::File;
use crate::apply::table::Place;
use crate::public_routes;
use crate::trust;
use crate::write::check_subject;
use pontoon_net::external::ExternalServer;
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use pontoon_raft::catalog::KeySpec;
use pontoon_raft::catalog::command::{
    Command, KeyKind, Restrictions, Setting, SigningKeys, TrustedParty,
};
use pontoon_raft::catalog::public_hash;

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
                            functions: this.function_ids(&key.place, tenant, &key.functions)?,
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
        if !key.spec.public {
            return Some(key.spec.sha256.0);
        }
        let functions = self.function_ids(&key.place, tenant, &key.functions).ok()?;
        let function = *functions.first()?;
        // A revoked key comes last. It matches too, so that an unchanged file can't undo a revocation.
        let revoked = self
            .catalog
            .keys()
            .filter(|one| one.revoked && one.only_function() == Some(function));
        let mut known = self.catalog.public_keys(function).chain(revoked);
        let spec = KeySpec {
            kind: KeyKind::Client { tenant, functions },
            ..key.spec.clone()
        };
        known
            .find(|one| self.catalog.key_spec(one).difference(&spec).is_none())
            .map(|one| one.hash)
    }

    fn key(&mut self, key: &file::Key, kind: KeyKind) -> Outcome {
        let place = &key.place;
        let mut spec = KeySpec {
            kind,
            ..key.spec.clone()
        };
        let hash = match spec.kind {
            KeyKind::Client { tenant, .. } => self.hash_of(tenant, key),
            KeyKind::Worker { .. } | KeyKind::Admin(_) => Some(spec.sha256.0),
        };
        if let Some(known) = hash
            .and_then(|hash| self.catalog.key_by_hash(&hash))
            .cloned()
        {
            self.list(Record::Key(known.id), place, "sha256")?;
            if known.revoked && spec.public {
                let text = format!(
                    "the public key {} has these settings and is revoked: remove it, or give it another subject to open its routes again",
                    known.id
                );
                return Err(place.error("public", text));
            }
            if known.revoked {
                return Err(place.error(
                    "sha256",
                    format!(
                        "key {} has this hash and is revoked: remove it, or generate a new key",
                        known.id
                    ),
                ));
            }
            return match self.catalog.key_spec(&known).difference(&spec) {
                Some(name) => Err(place.error(name, format!("key {} has this hash with another scope or other settings, and keys can't be changed: generate a new key", known.id))),
                None if place.has("manage") && spec.no_manage == self.catalog.key_may_manage(known.id) => {
                    self.set(place, "manage", Setting::NoManage(known.id), spec.no_manage.into())
                }
                None => Ok(()),
            };
        }
        if matches!(spec.kind, KeyKind::Client { .. }) {
            check_subject(&spec.subject)
                .map_err(|status| place.error("subject", status.message()))?;
            spec.no_manage |= !place.has("manage");
        }
        public_routes::check_stateless(&self.catalog, &spec)
            .map_err(|text| place.error("public", text))?;
        let seed = if spec.public {
            [key.functions.concat(), spec.allow.concat()].concat()
        } else {
            spec.sha256.into()
        };
        spec.id = KeyId(free_id(&["key", &seed], |id| {
            self.catalog.key(KeyId(id)).is_some()
        }));
        if spec.public {
            spec.sha256.0 = public_hash(spec.id);
        }
        self.list(Record::Key(spec.id), place, "sha256")?;
        for (key, command) in spec.commands(&self.actor()) {
            self.run_command(place, key, command)?;
        }
        Ok(())
    }

    fn trust(&mut self, tenant: TenantId, wanted: &file::Trust) -> Outcome {
        let place = &wanted.place;
        let request = &wanted.request;
        let clear_text = self.options.clear_text;
        let party = trust::party(request).map_err(|status| place.error("", status.message()))?;
        self.list(Record::Trust(tenant, party.clone()), place, "")?;
        let keys_key = if place.has("jwks") {
            "jwks"
        } else {
            "jwks_uri"
        };
        let keys = trust::signing_keys(request, clear_text)
            .map_err(|status| place.error(keys_key, status.message()))?;
        if let (TrustedParty::Issuer { issuer, .. }, None) = (&party, &keys) {
            ExternalServer::parse(issuer, clear_text).map_err(|why| place.error("issuer", why))?;
        }
        let functions = self.function_ids(place, tenant, &wanted.functions)?;
        let present = &self.catalog.trust_rules(&party).restrictions.functions;
        if let Some(id) = functions
            .iter()
            .find(|id| !self.catalog.may_call(tenant, **id) && !present.contains(id))
        {
            return Err(place.error(
                "functions",
                format!("this tenant may not call function {id}"),
            ));
        }
        let restrictions = Restrictions {
            subjects: wanted.subjects.clone(),
            claims: wanted.claims.clone(),
            functions,
        };
        trust::check_strangers(&self.catalog, &party, &restrictions).map_err(|problem| {
            place.error("subjects", format!("{problem}: add `subjects` or `claims`, or admit all of them with `subjects = [\"*\"]`"))
        })?;
        let is_new = self.catalog.tenant_trusting(&party).is_none();
        let manage = request.manage.or(is_new.then_some(false));
        self.run_command(
            place,
            "",
            Command::SetTrust {
                party: party.clone(),
                tenant,
                trusted: true,
                actor: self.actor(),
            },
        )?;
        if let Some(command) = manage
            .and_then(|manage| trust::manage_command(&self.catalog, &party, manage, self.actor()))
        {
            self.run_command(place, "manage", command)?;
        }
        let keys = Some(keys.unwrap_or(SigningKeys::Discovery));
        self.run_command(
            place,
            "",
            Command::SetTrustRules {
                party,
                restrictions: Some(restrictions),
                keys,
                actor: self.actor(),
            },
        )
    }
}
