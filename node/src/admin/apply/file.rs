//! The content of a catalog file, validated as far as that is possible without the catalog. `docs/guides/catalog-file.md`
//! describes the format.

use super::fields::{self, GRACE_MS};
use super::table::{self, Error, Place, Table};
use crate::admin::backup::Hash;
use crate::admin::version_settings::Settings;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::key;
use pontoon_raft::catalog::SPAN_MS_MAX;
use pontoon_raft::catalog::command::{LimitChange, Role};
use pontoon_raft::catalog::route::WEIGHT_MAX;
use pontoon_raft::machine::{GRACE_MAX, GRACE_MIN, SLOTS_MAX};
use serde_json::Value;
use std::time::Duration;
use toml::de::DeValue;
use uuid::Uuid;

/// The keys of a version that only apply to sessions.
const OF_SESSIONS: [&str; 8] = [
    "window",
    "window_max",
    "idle",
    "protect",
    "pin",
    "private",
    "session_header",
    "session_key",
];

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
    pub(super) identity: Identity,
    pub(super) settings: Settings,
    pub(super) is_active: bool,
    pub(super) weight: Option<u32>,
    pub(super) limit: LimitChange,
    /// `"any"`, `"home"` or a list of names.
    pub(super) regions: Value,
    pub(super) worker_keys: Vec<Key>,
}

pub(super) struct Key {
    pub(super) place: Place,
    pub(super) hash: [u8; 32],
    pub(super) subject: String,
    pub(super) expires_unix: Option<u64>,
    /// This and the following fields are for client keys.
    pub(super) functions: Vec<String>,
    pub(super) one_session: bool,
    pub(super) may_mint: bool,
}

pub(super) struct Trust {
    pub(super) place: Place,
    /// Has the issuer, audience, account and signing keys.
    pub(super) request: pb::SetTrustRequest,
    pub(super) subjects: Vec<String>,
    pub(super) claims: Vec<(String, String)>,
    pub(super) functions: Vec<String>,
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
        versions: table
            .named("versions", version)
            .into_iter()
            .flatten()
            .collect(),
        place: table.place.clone(),
    }
}

fn version(key: &str, table: &mut Table<'_>) -> Option<Version> {
    let identity = identity(key, table);
    let is_active = table.get("state", "\"active\" or \"inactive\"", |value| {
        match value.as_str()? {
            "active" => Some(true),
            "inactive" => Some(false),
            _ => None,
        }
    });
    let weight = table.integer("weight", 0, WEIGHT_MAX.into());
    let regions = table.get(
        "regions",
        "\"any\", \"home\" or a list of region names",
        |value| match value.as_str() {
            Some(word @ ("any" | "home")) => Some(word.into()),
            _ => table::strings(value).map(Value::from),
        },
    );
    let (limit, worker_keys) = (limit(table), table.list("worker_keys", self::key));
    Some(Version {
        settings: settings(table)?,
        identity,
        is_active: is_active.unwrap_or(true),
        weight: weight.map(|weight| weight as u32),
        limit,
        regions: regions.unwrap_or_else(|| "any".into()),
        worker_keys,
        place: table.place.clone(),
    })
}

fn duration(
    table: &mut Table<'_>,
    key: &'static str,
    least: Duration,
    most: Duration,
) -> Option<u64> {
    let [from, to] = [least, most].map(|limit| fields::duration(limit.as_millis() as u64));
    let expected = format!(
        "a duration from \"{from}\" to \"{to}\": an integer and ms, s, m, h or d, in quotes"
    );
    let read = |value: &DeValue<'_>| {
        pontoon_ctl::duration(value.as_str()?)
            .ok()
            .filter(|time| (least..=most).contains(time))
    };
    table
        .get(key, &expected, read)
        .map(|time| time.as_millis() as u64)
}

fn settings(table: &mut Table<'_>) -> Option<Settings> {
    let (zero, week) = (Duration::ZERO, Duration::from_millis(SPAN_MS_MAX));
    let asked = pb::VersionPolicy {
        slots: table.integer("slots", 1, SLOTS_MAX.into()).unwrap_or(1) as u32,
        window_ms: duration(table, "window", zero, week),
        window_max_ms: duration(table, "window_max", zero, week),
        idle_ms: duration(table, "idle", Duration::from_millis(1), week),
        wait_ms: duration(table, "wait", zero, week),
        protect_ms: duration(table, "protect", zero, week),
        grace_ms: duration(table, "grace", GRACE_MIN, GRACE_MAX).or(Some(GRACE_MS)),
        forward_credentials: table.boolean("forward_credentials").unwrap_or(false),
        stateless: table.boolean("stateless").unwrap_or(false),
        private: table.boolean("private").unwrap_or(false),
        pin: table.string("pin").unwrap_or_default(),
        affinity: table.string("affinity").unwrap_or_default(),
        api: table.string("api").unwrap_or_default(),
        session_header: table.string("session_header").unwrap_or_default(),
        session_key: table.string("session_key").unwrap_or_default(),
        placement: table.string("placement").unwrap_or_default(),
    };
    let is_stateless = asked.stateless || !asked.api.is_empty();
    if let Some(key) = OF_SESSIONS
        .iter()
        .find(|key| is_stateless && table.place.has(key))
    {
        table.fail(key, "a stateless version has no sessions: remove this key");
        return None;
    }
    let window_ms = asked.window_ms.unwrap_or(30_000);
    if asked.session_header.is_empty() && asked.window_max_ms.is_some_and(|most| most < window_ms) {
        table.fail(
            "window_max",
            "must not be shorter than `window`, whose default is 30s",
        );
        return None;
    }
    let status = match Settings::read(asked) {
        Ok(settings) => return Some(settings),
        Err(status) => status,
    };
    // These errors begin with the name of their field.
    let fields = [
        "api",
        "affinity",
        "pin",
        "placement",
        "session_header",
        "session_key",
        "window",
    ];
    let key = fields
        .into_iter()
        .find(|key| status.message().starts_with(key));
    table.fail(key.unwrap_or_default(), status.message());
    None
}

fn key(table: &mut Table<'_>) -> Option<Key> {
    let expected = "the 64 hexadecimal digits of the secret's SHA-256, as `pontoon key generate` prints them; never the secret itself";
    let hash = table.get("sha256", expected, |value| {
        Hash::try_from(value.as_str()?.to_owned()).ok()
    });
    let subject = table.string("subject").unwrap_or_default();
    let expires_unix = table.get(
        "expires",
        "a date or time, such as \"2027-06-30T12:00:00Z\"",
        |value| match value {
            DeValue::String(time) => clock::parse_utc(time),
            DeValue::Datetime(time) => clock::parse_utc(&time.to_string()),
            other => table::integer(other),
        },
    );
    if !table.place.has("sha256") {
        table.fail(
            "sha256",
            "is missing: `pontoon key generate` prints a secret and its hash",
        );
    } else if hash == Some(Hash(key::hash(""))) {
        table.fail(
            "sha256",
            "is the hash of an empty string: the secret was probably not set",
        );
    }
    Some(Key {
        place: table.place.clone(),
        hash: hash?.0,
        subject,
        expires_unix,
        functions: Vec::new(),
        one_session: false,
        may_mint: false,
    })
}

fn client_key(table: &mut Table<'_>) -> Option<Key> {
    let functions = restriction(table, "functions", "function");
    let [one_session, may_mint] =
        ["one_session", "may_mint"].map(|key| table.boolean(key).unwrap_or(false));
    Some(Key {
        functions,
        one_session,
        may_mint,
        ..key(table)?
    })
}

/// A list that restricts a key or trust. An empty one would allow everything, which its author hardly means.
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
    let claim = |claim: String| {
        claim
            .split_once('=')
            .map(|(name, value)| (name.to_owned(), value.to_owned()))
    };
    let claims = table.get(
        "claims",
        "a list such as [\"groups=ml\"], with at least one claim; remove the key to require none",
        |value| {
            table::strings(value)
                .filter(|claims| !claims.is_empty())?
                .into_iter()
                .map(claim)
                .collect()
        },
    );
    Trust {
        request: pb::SetTrustRequest {
            issuer,
            audience,
            account,
            jwks_uri,
            jwks,
            ..Default::default()
        },
        subjects: restriction(table, "subjects", "subject"),
        claims: claims.unwrap_or_default(),
        functions: restriction(table, "functions", "function"),
        place: table.place.clone(),
    }
}
