//! All settings of a key as one record. [`Catalog::key_spec`] reads it, and [`KeySpec::commands`] writes it.

use super::Catalog;
use super::command::{Command, Key, KeyKind, KeyTimes, Setting};
use super::version_spec::{is_default, present};
use pontoon_proto::id::KeyId;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

/// A key with all its settings, without its secret. Exports contain this record, so the names and the order of its fields are a format.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct KeySpec {
    /// Its id.
    pub id: KeyId,
    /// Its permissions.
    pub kind: KeyKind,
    /// The name of its holder.
    pub subject: String,
    /// The hash of the whole secret.
    pub sha256: KeyHash,
    /// The time of its creation, in seconds since 1970; 0 if unknown.
    #[serde(default, skip_serializing_if = "is_default")]
    pub created_unix: u64,
    /// The end of its validity, in seconds since 1970.
    #[serde(default, skip_serializing_if = "is_default")]
    pub expires_unix: Option<u64>,
    /// All its calls share one session at a time.
    #[serde(default, skip_serializing_if = "is_default")]
    pub one_session: bool,
    /// It may mint session tokens.
    #[serde(default, skip_serializing_if = "is_default")]
    pub may_mint: bool,
    /// The methods and paths that it may call; empty for all.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow: Vec<String>,
    /// It was revoked.
    #[serde(default, skip_serializing_if = "is_default")]
    pub revoked: bool,
    /// It may not use the management routes of model servers.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_manage: bool,
    /// The header in which it may name its user; empty for none.
    #[serde(default, skip_serializing_if = "is_default")]
    pub user_header: String,
    /// It has no secret, and requests without a credential run as it.
    #[serde(default, skip_serializing_if = "is_default")]
    pub public: bool,
}

/// A hash, in hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct KeyHash(pub [u8; 32]);

impl From<KeyHash> for String {
    fn from(KeyHash(bytes): KeyHash) -> String {
        hex::encode(bytes)
    }
}

impl TryFrom<String> for KeyHash {
    type Error = &'static str;

    fn try_from(text: String) -> Result<KeyHash, &'static str> {
        let bytes = hex::FromHex::from_hex(text);
        Ok(KeyHash(
            bytes.map_err(|_| "a hash must have 64 hexadecimal digits")?,
        ))
    }
}

impl Catalog {
    /// Reads all settings of a key.
    pub fn key_spec(&self, key: &Key) -> KeySpec {
        KeySpec {
            id: key.id,
            kind: key.kind.clone(),
            subject: key.subject.clone(),
            sha256: KeyHash(key.hash),
            created_unix: self.key_times(key.id).created,
            expires_unix: key.expires_unix,
            one_session: self.one_session(key.id),
            may_mint: self.may_mint(key.id),
            allow: self.allowed(key.id).to_vec(),
            revoked: key.revoked,
            no_manage: !self.key_may_manage(key.id),
            user_header: self
                .user_header(key.id)
                .map(ToString::to_string)
                .unwrap_or_default(),
            public: self.is_public(key.id),
        }
    }

    /// The commands that revoke a key. With `abort_at`, in milliseconds since 1970, they also abort its calls.
    pub fn revocation(&self, id: KeyId, abort_at: Option<u64>, actor: &str) -> Vec<Command> {
        let revoke = Command::RevokeKey {
            id,
            actor: actor.to_owned(),
        };
        let abort = abort_at.map(|value| Command::Set {
            setting: Setting::Aborted(id),
            value,
            actor: actor.to_owned(),
        });
        [revoke].into_iter().chain(abort).collect()
    }
}

impl KeySpec {
    /// A valid key with the default settings.
    pub fn new(id: KeyId, kind: KeyKind, hash: [u8; 32]) -> Self {
        Self {
            id,
            kind,
            subject: String::new(),
            sha256: KeyHash(hash),
            created_unix: 0,
            expires_unix: None,
            one_session: false,
            may_mint: false,
            allow: Vec::new(),
            revoked: false,
            no_manage: false,
            user_header: String::new(),
            public: false,
        }
    }

    /// The commands that create the key, each with its key in a catalog file. Defaults need no command, so that older formats
    /// accept them.
    pub fn commands(&self, actor: &str) -> Vec<(&'static str, Command)> {
        let Self {
            id,
            kind,
            subject,
            sha256,
            created_unix,
            expires_unix,
            one_session,
            may_mint,
            allow,
            revoked,
            no_manage,
            user_header,
            public,
        } = self.clone();
        let actor = || actor.to_owned();
        let key = Key {
            id,
            hash: sha256.0,
            kind,
            subject,
            expires_unix,
            revoked: false,
            actor: actor(),
        };
        let times = KeyTimes {
            created: created_unix,
            used: 0,
        };
        let set = |setting| Command::Set {
            setting,
            value: 1,
            actor: actor(),
        };
        let allow = (!allow.is_empty()).then(|| Command::SetAllow {
            key: id,
            rules: allow,
            actor: actor(),
        });
        present([
            ("", Some(Command::CreateKey(key))),
            (
                "",
                (created_unix > 0).then(|| Command::KeyTimes(vec![(id, times)])),
            ),
            (
                "one_session",
                one_session.then(|| set(Setting::OneSession(id))),
            ),
            ("may_mint", may_mint.then(|| set(Setting::MayMint(id)))),
            ("allow", allow),
            (
                "user_header",
                (!user_header.is_empty()).then(|| Command::SetUserHeader {
                    key: id,
                    header: user_header,
                    actor: actor(),
                }),
            ),
            ("manage", no_manage.then(|| set(Setting::NoManage(id)))),
            (
                "",
                revoked.then(|| Command::RevokeKey { id, actor: actor() }),
            ),
            // Last, because it checks the other settings, and a revoked key conflicts with none.
            ("public", public.then(|| set(Setting::Public(id)))),
        ])
    }

    /// The key in a catalog file of the first immutable setting in which two keys with the same hash differ.
    pub fn difference(&self, other: &Self) -> Option<&'static str> {
        let Self {
            id: _,
            sha256: _,
            created_unix: _,
            revoked: _,
            no_manage: _,
            kind,
            subject,
            expires_unix,
            one_session,
            may_mint,
            allow,
            user_header,
            public,
        } = self;
        let scope = match (kind, &other.kind) {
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
        let differences = [
            scope,
            ("subject", *subject != other.subject),
            ("expires", *expires_unix != other.expires_unix),
            ("one_session", *one_session != other.one_session),
            ("may_mint", *may_mint != other.may_mint),
            ("allow", *allow != other.allow),
            ("user_header", *user_header != other.user_header),
            ("public", *public != other.public),
        ];
        differences
            .into_iter()
            .find_map(|(key, differs)| differs.then_some(key))
    }
}
