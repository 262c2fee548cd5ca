//! An API key's record, and the commands that create, change and revoke it. Only the hash of a key's secret is stored.

use super::entities::{KeyKind, KeyTimes, Role};
use super::reply::{Effect, Reply};
use super::tenant::taken;
use super::valid::{self, ensure};
use super::{Catalog, Outcome, user_header};
use crate::format::{ACCESS_FORMAT, ALLOW_FORMAT, SAFE_DEFAULTS_FORMAT, SETTINGS_FORMAT};
use crate::record::{Field as _, Record as _, record};
use pontoon_proto::id::KeyId;
use std::sync::Arc;

record! {
    /// A credential, without its secret.
    pub struct Key: KeyField {
        /// The key's public id.
        id: KeyId,
        /// SHA-256 of the whole secret.
        hash: [u8; 32],
        /// The access that it grants.
        kind: KeyKind,
        /// The identity of the key's holder (`nvcf-sub`); at most 256 bytes.
        subject: String,
        /// The expiry in seconds since 1970, compared with the validating node's wall clock. `None` never expires.
        expires_unix: Option<u64>,
        /// Revoked keys stay, so that lists can show them.
        revoked: bool,
        /// Its creator, for the audit trail.
        actor: String,
    } optional {
        /// When it was created and last used.
        times: KeyTimes => Times(SETTINGS_FORMAT),
        /// All its calls share one session at a time.
        one_session: bool => OneSession(SETTINGS_FORMAT),
        /// It may mint session tokens.
        may_mint: bool => MayMint(ACCESS_FORMAT),
        /// The methods and paths that it may call, such as `POST /v1/chat/*`; empty for all.
        allow: Vec<String> => Allow(ALLOW_FORMAT),
        /// The header in which it may name its user, in lower case.
        user_header: Option<Arc<str>> => UserHeader(SAFE_DEFAULTS_FORMAT),
        /// It may use only the inference routes of versions with the API `openai`.
        no_manage: bool => NoManage(SAFE_DEFAULTS_FORMAT),
        /// It has no secret, and requests without a credential run as it.
        public: bool => Public(SAFE_DEFAULTS_FORMAT),
        /// The time at which it was revoked with its calls, in milliseconds since 1970.
        aborted_at: Option<u64> => AbortedAt(SAFE_DEFAULTS_FORMAT),
    }
}

impl Key {
    /// A valid key without a subject, an expiry or optional fields.
    pub fn new(id: KeyId, kind: KeyKind, hash: [u8; 32], actor: String) -> Self {
        Self::of((id, hash, kind, String::new(), None, false, actor))
    }

    /// Whether it has expired at this time, in seconds since 1970.
    pub fn has_expired(&self, unix_now: u64) -> bool {
        self.expires_unix.is_some_and(|end| end <= unix_now)
    }

    /// Whether it is neither revoked nor expired at this time, in seconds since 1970.
    pub fn is_valid(&self, unix_now: u64) -> bool {
        !self.revoked && !self.has_expired(unix_now)
    }
}

impl Role {
    /// Its name on the command line.
    pub fn name(self) -> &'static str {
        match self {
            Role::Viewer => "viewer",
            Role::Operator => "operator",
            Role::Admin => "admin",
        }
    }
}

impl KeyTimes {
    /// The earliest creation and the latest use of both.
    fn merged(self, other: Self) -> Self {
        Self {
            created: match (self.created, other.created) {
                (0, created) | (created, 0) => created,
                (one, other) => one.min(other),
            },
            used: self.used.max(other.used),
        }
    }
}

impl Catalog {
    pub(super) fn add_key(&mut self, index: u64, key: &Key) -> Outcome {
        let id = key.id;
        if let Some(known) = self.key(id) {
            // A retry succeeds even after the key was used or revoked.
            let content = |key: &Key| Key {
                revoked: false,
                actor: String::new(),
                times: KeyTimes::default(),
                aborted_at: None,
                ..key.clone()
            };
            return (content(known) == content(key))
                .then_some(())
                .ok_or_else(|| Reply::Conflict(taken("key", id)));
        }
        valid::text("a key's subject", &key.subject)?;
        if let Some(other) = self.key_by_hash(&key.hash) {
            return Err(Reply::Conflict(format!(
                "the hash is taken by key {}",
                other.id
            )));
        }
        let noun = match &key.kind {
            KeyKind::Client { tenant, functions } => {
                self.tenant_exists(*tenant)?;
                valid::key_functions(functions.len())?;
                for &function in functions {
                    self.function_for(*tenant, function)?;
                }
                "client"
            }
            KeyKind::Worker { tenant, version } => {
                self.tenant_exists(*tenant)?;
                self.function_of(*tenant, self.existing_version(*version)?.function)?;
                "worker"
            }
            // Replicas of older builds must log the same text.
            KeyKind::Admin(_) if self.format() < ACCESS_FORMAT => "admin",
            KeyKind::Admin(role) => role.name(),
        };
        let mut audit = vec![format!("create {noun} key {id} for {:?}", key.subject)];
        audit.extend(key.revoked.then(|| format!("revoke key {id}")));
        let mut base = key.head();
        base.times.created = self
            .origin
            .as_ref()
            .map_or(0, |origin| origin.unix_ms / 1000);
        self.write_key(index, base, key.fields_since(0), audit, &key.actor)
    }

    pub(super) fn change_key(
        &mut self,
        index: u64,
        id: KeyId,
        fields: Vec<KeyField>,
        actor: &str,
    ) -> Outcome {
        let known = Key::clone(self.existing_key(id)?);
        self.write_key(index, known, fields, Vec::new(), actor)
    }

    /// Stores a key with these fields, if all are valid. `audit` has the first entries for the audit trail.
    fn write_key(
        &mut self,
        index: u64,
        mut key: Key,
        fields: Vec<KeyField>,
        mut audit: Vec<String>,
        actor: &str,
    ) -> Outcome {
        self.check_fields(&fields)?;
        for field in fields {
            let field = self.validated_for_key(&key, field)?;
            if !key.has(&field) {
                audit.extend(describe(key.id, &field));
                key.set(field);
            }
        }
        audit
            .into_iter()
            .for_each(|what| self.log(index, actor, what));
        self.put_key(key);
        Ok(())
    }

    /// Validates a field, and returns its stored form. These rules replay old logs, so they must not change.
    fn validated_for_key(&self, key: &Key, field: KeyField) -> Result<KeyField, Reply> {
        let id = key.id;
        let immutable = |what: &str| {
            Err(Reply::Conflict(format!(
                "key {id} {what}: create a new key"
            )))
        };
        let is_not_public = || {
            ensure(!key.public, || {
                format!(
                    "key {id} is public, so it can't get further rights: create a key with a secret"
                )
            })
        };
        match &field {
            KeyField::Times(times) => return Ok(KeyField::Times(key.times.merged(*times))),
            KeyField::AbortedAt(unix_ms) => {
                ensure(key.revoked && *unix_ms > Some(0), || {
                    format!("key {id} is not revoked")
                })?;
                return Ok(KeyField::AbortedAt(key.aborted_at.or(*unix_ms)));
            }
            _ if !matches!(key.kind, KeyKind::Client { .. }) => {
                return Err(Reply::NotFound(format!("there is no client key {id}")));
            }
            KeyField::OneSession(_) | KeyField::MayMint(_) | KeyField::NoManage(false) => {
                is_not_public()?
            }
            KeyField::Allow(rules) if !key.allow.is_empty() && key.allow != *rules => {
                return immutable("allows other requests");
            }
            KeyField::Allow(rules) => self.validate_allow(rules)?,
            KeyField::UserHeader(header)
                if key.user_header.is_some() && key.user_header != *header =>
            {
                return immutable("names its users in another header");
            }
            KeyField::UserHeader(Some(header)) => {
                is_not_public()?;
                user_header::validate(header)?;
                ensure(!key.one_session, || {
                    "all users of this key would share its one session: omit one_session or user_header".to_owned()
                })?;
            }
            KeyField::Public(true) => self.validate_public(key)?,
            _ => {}
        }
        Ok(field)
    }

    fn put_key(&mut self, key: Key) {
        let key = Arc::new(key);
        let indexes = &mut self.indexes;
        match self.records.keys.insert(key.id, Arc::clone(&key)) {
            Some(before) => {
                before
                    .dependencies()
                    .iter()
                    .for_each(|entry| _ = indexes.keys_of.remove(entry));
                if let Some((function, (), id)) = before.public_entry() {
                    indexes.public_keys.remove(function, (), id);
                }
            }
            None => _ = indexes.key_by_hash.insert(key.hash, key.id),
        }
        indexes.keys_of.extend(key.dependencies());
        if let Some((function, (), id)) = key.public_entry() {
            indexes.public_keys.insert(function, (), id);
        }
    }

    /// Merges reported times into the stored ones. Ignores unknown keys.
    pub(super) fn set_key_times(&mut self, all: Vec<(KeyId, KeyTimes)>) -> Outcome {
        self.in_format(SETTINGS_FORMAT, "the times of keys need")?;
        for (id, times) in all {
            if let Some(key) = self.records.keys.get_mut(&id) {
                Arc::make_mut(key).times = key.times.merged(times);
            }
        }
        Ok(())
    }

    pub(super) fn revoke_key(
        &mut self,
        index: u64,
        id: KeyId,
        actor: &str,
        effects: &mut Vec<Effect>,
    ) -> Outcome {
        let known = self.existing_key(id)?;
        if !known.revoked {
            self.put_key(Key {
                revoked: true,
                ..Key::clone(known)
            });
            self.log(index, actor, format!("revoke key {id}"));
            effects.push(Effect::KeyRevoked(id));
        }
        Ok(())
    }

    fn existing_key(&self, id: KeyId) -> Result<&Arc<Key>, Reply> {
        self.key(id)
            .ok_or_else(|| Reply::NotFound(format!("there is no key {id}")))
    }
}

/// The audit entry for a field that has changed. The state hash covers these texts.
fn describe(id: KeyId, field: &KeyField) -> Option<String> {
    Some(match field {
        KeyField::Times(_) => return None,
        KeyField::OneSession(is_on) => {
            format!("one session at a time for calls with key {id}: {is_on}")
        }
        KeyField::MayMint(true) => format!("let key {id} mint session tokens"),
        KeyField::Allow(rules) => format!("limit key {id} to {} methods and paths", rules.len()),
        KeyField::UserHeader(Some(header)) => {
            format!("let key {id} name its users in the header {header}")
        }
        KeyField::NoManage(true) => format!("forbid key {id} to manage model servers"),
        KeyField::NoManage(false) => format!("allow key {id} to manage model servers"),
        KeyField::Public(true) => format!("let requests without a credential run as key {id}"),
        KeyField::AbortedAt(_) => format!("abort the calls of key {id}"),
        other => format!("set {} of key {id}", other.name()),
    })
}
