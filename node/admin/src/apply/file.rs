//! Parses a catalog file, the TOML input of `pontoon apply`, and validates it as far as that is possible without the catalog.
//! `docs/guides/catalog-file.md` describes the format.

use super::table::{self, Error, Place, Table};
use super::version;
use crate::keys::KeyHash;
use crate::patch::Patch;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::key;
use pontoon_raft::catalog::command::{LimitChange, Role, UserLimit, UserLimits};
use pontoon_raft::catalog::route::WEIGHT_MAX;
use pontoon_schema::user_limits::Per;
use toml::de::DeValue;
use uuid::Uuid;

pub(super) struct File {
    pub(super) tenants: Vec<Tenant>,
    pub(super) operator_keys: Vec<(Role, Key)>,
}

pub(super) struct Tenant {
    pub(super) place: Place,
    pub(super) name: String,
    /// `None` keeps the present state, so that an apply does not undo an operator's suspension.
    pub(super) suspended: Option<bool>,
    pub(super) limit: LimitChange,
    pub(super) user_limits: UserLimits,
    pub(super) functions: Vec<Function>,
    pub(super) keys: Vec<Key>,
    pub(super) trusts: Vec<Trust>,
}

/// The name of a function or version, its id, or both.
pub(super) struct Identity {
    pub(super) id: Option<Uuid>,
    pub(super) name: Option<String>,
    /// The table's key is the id, so the name need not be unique.
    pub(super) is_by_id: bool,
}

pub(super) struct Function {
    pub(super) place: Place,
    pub(super) identity: Identity,
    pub(super) aliases: Vec<String>,
    pub(super) shared_with: Vec<String>,
    pub(super) versions: Vec<Version>,
}

pub(super) struct Version {
    pub(super) place: Place,
    pub(super) id: Option<Uuid>,
    pub(super) patch: Patch,
    pub(super) weight: Option<u32>,
    pub(super) worker_keys: Vec<Key>,
}

pub(super) struct Key {
    pub(super) place: Place,
    /// `None` for a public key.
    pub(super) hash: Option<KeyHash>,
    /// Its functions are names.
    pub(super) patch: pb::CreateKeyRequest,
}

pub(super) struct Trust {
    pub(super) place: Place,
    pub(super) patch: pb::SetTrustRequest,
}

impl File {
    pub(super) fn read(file: &[u8]) -> Result<File, Vec<Error>> {
        table::parse(file, |root| File {
            tenants: root.named("tenants", tenant),
            operator_keys: root.list("operator_keys", operator_key),
        })
    }
}

fn tenant(name: &str, table: &mut Table<'_>) -> Tenant {
    Tenant {
        name: name.to_owned(),
        suspended: table.boolean("suspended"),
        limit: limit(table),
        user_limits: user_limits(table),
        functions: table.named("functions", function),
        keys: table.list("keys", client_key),
        trusts: table.list("trusts", |table| Some(trust(table))),
        place: table.place.clone(),
    }
}

/// All values are set, so that the limit replaces the present one.
fn limit(table: &mut Table<'_>) -> LimitChange {
    let limit = table.table("limit", |table| {
        let rate = |value: &DeValue<'_>| {
            let rate = table::integer(value)
                .map(|rate| rate as f64)
                .or_else(|| value.as_float()?.as_str().parse().ok())?;
            (0.001..=1e6)
                .contains(&rate)
                .then(|| (rate * 1000.0).round() as u64)
        };
        (
            table.integer("sessions", 1, 1_000_000_000),
            table.get("rate", "a number from 0.001 to 1000000", rate),
            table.integer("burst", 1, 1_000_000),
        )
    });
    let (sessions, per_1000s, burst) = limit.unwrap_or_default();
    LimitChange {
        sessions: sessions.or(Some(0)),
        per_1000s: per_1000s.or(Some(0)),
        burst: burst.or(per_1000s.map(|rate| rate.div_ceil(1000))),
    }
}

fn user_limit(table: &mut Table<'_>) -> UserLimit {
    let [rate, tokens] =
        [("user_rate", Per::Minute), ("user_tokens", Per::Day)].map(|(key, per)| {
            table.get(key, &format!("{}, in quotes", per.expected()), |value| {
                per.parse(value.as_str()?)
            })
        });
    UserLimit { rate, tokens }
}

fn user_limits(table: &mut Table<'_>) -> UserLimits {
    let mut all = UserLimits::unit(String::new(), user_limit(table));
    table.list("user_overrides", |table| {
        let limit = user_limit(table);
        let subject = table.string("subject").unwrap_or_default();
        all.insert(subject, limit)
            .map(|_| table.fail("subject", "is missing, or is that of an earlier override"))
    });
    all
}

fn identity(key: &str, table: &mut Table<'_>) -> Identity {
    match Uuid::try_parse(key) {
        Ok(id) => Identity {
            id: Some(id),
            name: table.string("name"),
            is_by_id: true,
        },
        Err(_) => Identity {
            id: table.get("id", "a UUID in quotes", |value| {
                Uuid::try_parse(value.as_str()?).ok()
            }),
            name: Some(key.to_owned()),
            is_by_id: false,
        },
    }
}

fn function(key: &str, table: &mut Table<'_>) -> Function {
    Function {
        identity: identity(key, table),
        aliases: table.strings("aliases"),
        shared_with: table.strings("shared_with"),
        versions: table.named("versions", version),
        place: table.place.clone(),
    }
}

fn version(key: &str, table: &mut Table<'_>) -> Version {
    let identity = identity(key, table);
    let weight = table.integer("weight", 0, WEIGHT_MAX.into());
    let limit = limit(table);
    let worker_keys = table.list("worker_keys", self::key);
    Version {
        patch: version::read(table, identity.name.clone(), limit),
        id: identity.id,
        weight: weight.map(|weight| weight as u32),
        worker_keys,
        place: table.place.clone(),
    }
}

/// The hash of a key's secret.
fn hash(table: &mut Table<'_>) -> Option<KeyHash> {
    let expected = "the 64 hexadecimal digits of the secret's SHA-256, as `pontoon key generate` prints them; never the secret itself";
    let hash = table.get("sha256", expected, |value| {
        KeyHash::try_from(value.as_str()?.to_owned()).ok()
    });
    if !table.place.has("sha256") {
        table.fail(
            "sha256",
            "is missing: `pontoon key generate` prints a secret and its hash",
        );
    } else if hash == Some(KeyHash(key::hash(""))) {
        table.fail(
            "sha256",
            "is the hash of an empty string: the secret was probably not set",
        );
    }
    hash
}

fn key(table: &mut Table<'_>) -> Option<Key> {
    let hash = hash(table);
    let key = key_with(table, hash);
    hash.and(Some(key))
}

fn key_with(table: &mut Table<'_>, hash: Option<KeyHash>) -> Key {
    let subject = table.string("subject").unwrap_or_default();
    let expires_unix = table.get(
        "expires",
        "a date or time, such as \"2027-06-30T12:00:00Z\"",
        |value| match value {
            DeValue::String(time) => clock::parse_utc(time),
            &DeValue::Datetime(mut moment) => {
                // TOML allows a time without seconds, but RFC 3339 doesn't.
                if let Some(time) = &mut moment.time {
                    time.second.get_or_insert(0);
                }
                clock::parse_utc(&moment.to_string())
            }
            other => table::integer(other),
        },
    );
    Key {
        place: table.place.clone(),
        hash,
        patch: pb::CreateKeyRequest {
            subject,
            // 0 would mean never.
            expires_unix: expires_unix.map_or(0, |time| time.max(1)),
            ..Default::default()
        },
    }
}

fn client_key(table: &mut Table<'_>) -> Option<Key> {
    let function_ids = restriction(table, "functions", "function");
    let [one_session, may_mint] =
        ["one_session", "may_mint"].map(|key| table.boolean(key).unwrap_or(false));
    let expected = "a list of at least one rule, such as \"POST /v1/chat/*\"; remove the key to allow all requests";
    let read = |value: &DeValue<'_>| table::strings(value).filter(|rules| !rules.is_empty());
    let allow = table.get("allow", expected, read).unwrap_or_default();
    if let Err(problem) = pontoon_raft::catalog::validate_rules(&allow) {
        table.fail("allow", problem);
    }
    let no_manage = table.boolean("manage").map(|manage| !manage);
    let user_header = table.string("user_header").unwrap_or_default();
    let public = table.boolean("public").unwrap_or(false);
    if public && table.string("sha256").is_some() {
        table.fail("sha256", "must be removed: a public key has no secret");
    }
    let hash = if public { None } else { hash(table) };
    let mut key = key_with(table, hash);
    key.patch = pb::CreateKeyRequest {
        function_ids,
        one_session,
        user_header,
        may_mint,
        allow,
        no_manage,
        public,
        ..key.patch
    };
    (public || hash.is_some()).then_some(key)
}

/// Reads a list that restricts a key or trust. Rejects an empty one, which would allow everything and is likely a mistake.
fn restriction(table: &mut Table<'_>, key: &'static str, item: &str) -> Vec<String> {
    let expected = format!("a list of at least one {item}; remove the key to allow all {key}");
    let read = |value: &DeValue<'_>| table::strings(value).filter(|items| !items.is_empty());
    table.get(key, &expected, read).unwrap_or_default()
}

fn operator_key(table: &mut Table<'_>) -> Option<(Role, Key)> {
    let roles = [Role::Viewer, Role::Operator, Role::Admin];
    let role = table.get("role", "\"viewer\", \"operator\" or \"admin\"", |value| {
        roles
            .into_iter()
            .find(|role| Some(role.name()) == value.as_str())
    });
    if !table.place.has("role") {
        table.fail(
            "role",
            "is missing: give \"viewer\", \"operator\" or \"admin\"",
        );
    }
    role.zip(key(table))
}

fn trust(table: &mut Table<'_>) -> Trust {
    let [issuer, audience, account, jwks_uri, jwks] =
        ["issuer", "audience", "account", "jwks_uri", "jwks"]
            .map(|key| table.string(key).unwrap_or_default());
    let claims = table.get(
        "claims",
        "a list such as [\"groups=ml\"], with at least one claim; remove the key to require none",
        |value| {
            table::strings(value).filter(|claims| {
                !claims.is_empty() && claims.iter().all(|claim| claim.contains('='))
            })
        },
    );
    let manage = table.boolean("manage");
    let restrictions = Some(pb::TrustRestrictions {
        subjects: restriction(table, "subjects", "subject"),
        claims: claims.unwrap_or_default(),
        function_ids: restriction(table, "functions", "function"),
    });
    Trust {
        patch: pb::SetTrustRequest {
            issuer,
            audience,
            account,
            jwks_uri,
            jwks,
            manage,
            restrictions,
            ..Default::default()
        },
        place: table.place.clone(),
    }
}
