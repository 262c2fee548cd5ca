//! Converts between a [`VersionSpec`] and its keys in a catalog file.

use super::table::{self, Place, Table};
use super::values::Fields;
use crate::version_settings::{AUTO, from_message, to_message};
use pontoon_proto::admin as pb;
use pontoon_proto::head::AFFINITY;
use pontoon_raft::catalog::command::{Limit, LimitChange, Pin, VersionPolicy, VersionState};
use pontoon_raft::catalog::{Regions, SPAN_MS_MAX, VersionSpec};
use pontoon_raft::machine::{GRACE_MAX, GRACE_MIN, SLOTS_MAX};
use std::time::Duration;
use toml::de::DeValue;

/// The grace period of a version that names none.
const GRACE_MS: u64 = pontoon_schema::PUBLISHED_GRACE.as_millis() as u64;

/// The keys of a version that only apply to sessions.
const OF_SESSIONS: [&str; 9] = [
    "window",
    "window_max",
    "idle",
    "protect",
    "pin",
    "private",
    "shared",
    "session_header",
    "session_key",
];

/// Reads the settings of a version's table, whose name and limit the caller has read. The ids of the result are nil.
pub(super) fn read(
    table: &mut Table<'_>,
    name: Option<String>,
    limit: LimitChange,
) -> Option<VersionSpec> {
    let state = table.get("state", "\"active\" or \"inactive\"", |value| {
        match value.as_str()? {
            "active" => Some(VersionState::Active),
            "inactive" => Some(VersionState::Inactive),
            _ => None,
        }
    });
    let regions = table.get(
        "regions",
        "\"any\", \"home\" or a list of region names",
        |value| match value.as_str() {
            Some("any") => Some(Regions::Any),
            Some("home") => Some(Regions::Home),
            _ => table::strings(value).map(Regions::Only),
        },
    );
    let policy = policy(table);
    let limit = limit.applied_to(Limit::default());
    let limit = limit.map_err(|error| table.fail("limit", error.to_string()));
    Some(VersionSpec {
        state: state.unwrap_or(VersionState::Active),
        regions: regions.unwrap_or_default(),
        limit: limit.ok()?,
        name,
        ..policy?
    })
}

/// Reads the keys that are the policy in the admin API.
fn policy(table: &mut Table<'_>) -> Option<VersionSpec> {
    let zero = Duration::ZERO;
    let week = Duration::from_millis(SPAN_MS_MAX);
    let models = table.get(
        "models",
        "\"auto\" or a list of at least one model",
        |value| match value.as_str() {
            Some(AUTO) => Some(vec![AUTO.to_owned()]),
            _ => table::strings(value).filter(|names| !names.is_empty()),
        },
    );
    let private = table.boolean("private");
    let shared = table.boolean("shared");
    let asked = pb::VersionPolicy {
        slots: table.integer("slots", 1, SLOTS_MAX.into()).unwrap_or(1) as u32,
        window_ms: duration(table, "window", zero, week),
        window_max_ms: duration(table, "window_max", zero, week),
        idle_ms: duration(table, "idle", Duration::from_millis(1), week),
        wait_ms: duration(table, "wait", zero, week),
        queue_ms: duration(table, "queue", zero, week),
        protect_ms: duration(table, "protect", zero, week),
        grace_ms: duration(table, "grace", GRACE_MIN, GRACE_MAX).or(Some(GRACE_MS)),
        forward_credentials: table.boolean("forward_credentials").unwrap_or(false),
        stateless: table.boolean("stateless").unwrap_or(false),
        private: private.unwrap_or(shared == Some(false)),
        shared_names: private.is_none() && shared == Some(false),
        pin: table.string("pin").unwrap_or_default(),
        affinity: table.string("affinity").unwrap_or_default(),
        api: table.string("api").unwrap_or_default(),
        session_header: table.string("session_header").unwrap_or_default(),
        session_key: table.string("session_key").unwrap_or_default(),
        placement: table.string("placement").unwrap_or_default(),
        per_user: table.integer("per_user", 1, SLOTS_MAX.into()).unwrap_or(0) as u32,
        retry: table.boolean("retry").unwrap_or(false),
        eject: table.boolean("eject"),
        models: models.unwrap_or_default(),
    };
    let is_stateless = asked.stateless || !asked.api.is_empty();
    if let Some(key) = OF_SESSIONS
        .iter()
        .find(|key| is_stateless && table.place.has(key))
    {
        table.fail(key, "a stateless version has no sessions: remove this key");
        return None;
    }
    if shared.is_some()
        && (shared == private || shared == Some(true) && asked.session_key == "subject")
    {
        table.fail(
            "shared",
            "contradicts `private` or `session_key`: remove one",
        );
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
    from_message(asked)
        .inspect_err(|error| table.fail(error.key, &error.text))
        .ok()
}

/// Takes the settings whose defaults have changed from an existing version, unless the file has them.
pub(super) fn keep_omitted(spec: &mut VersionSpec, present: &VersionSpec, place: &Place) {
    if !place.has("pin") {
        spec.policy.pin = present.policy.pin;
    }
    if !place.has("private") {
        spec.private |= present.private && !place.has("shared");
        spec.shared_names = spec.private && present.shared_names;
    }
}

/// A new version with a strict pin and private sessions, unless the file has other values.
pub(super) fn with_safe_defaults(spec: &VersionSpec, place: &Place) -> VersionSpec {
    let mut safe = spec.clone();
    let has_sessions = spec.affinity.is_none();
    if has_sessions && !place.has("pin") && spec.policy.pin == Pin::Connection {
        safe.policy.pin = Pin::Strict;
    }
    if has_sessions
        && !["private", "shared", "session_key"]
            .iter()
            .any(|key| place.has(key))
    {
        safe.private = true;
        safe.shared_names = true;
    }
    safe
}

fn duration(
    table: &mut Table<'_>,
    key: &'static str,
    least: Duration,
    most: Duration,
) -> Option<u64> {
    let [from, to] =
        [least, most].map(|limit| pontoon_net::duration::show(limit.as_millis() as u64));
    let expected = format!(
        "a duration from \"{from}\" to \"{to}\": an integer and ms, s, m, h or d, in quotes"
    );
    let read = |value: &DeValue<'_>| {
        pontoon_net::duration::parse(value.as_str()?)
            .ok()
            .filter(|time| (least..=most).contains(time))
    };
    table
        .get(key, &expected, read)
        .map(|time| time.as_millis() as u64)
}

/// Adds the settings that differ from their defaults, except for the limit. Those whose defaults have changed are always added.
pub(super) fn show(spec: &VersionSpec, fields: &mut Fields) {
    let policy = to_message(spec);
    let default = VersionPolicy::default();
    // A session header changes the defaults of `window`, `protect` and `pin`.
    let has_defaults = policy.session_header.is_empty();
    let unless = |text: String, default: &str| Some(text).filter(|text| text != default);
    fields.put("name", spec.name.clone());
    fields.put(
        "state",
        (spec.state == VersionState::Inactive).then_some("inactive"),
    );
    fields.put("slots", policy.slots);
    fields.put("stateless", policy.stateless && policy.api.is_empty());
    fields.put("api", policy.api);
    match spec.models.as_deref() {
        Some([]) => fields.put("models", AUTO),
        _ => fields.put("models", policy.models),
    }
    fields.put(
        "affinity",
        unless(policy.affinity, &format!("header:{AFFINITY}")),
    );
    fields.put("session_header", policy.session_header);
    fields.put("session_key", policy.session_key);
    fields.put("pin", has_defaults.then_some(policy.pin));
    if spec.private && !spec.shared_names {
        fields.put("private", true);
    } else if !policy.stateless {
        fields.put_bool("shared", !spec.private);
    }
    fields.put("forward_credentials", policy.forward_credentials);
    fields.put("placement", unless(policy.placement, "spread"));
    fields.put("per_user", spec.per_user);
    fields.put("retry", spec.retries);
    if spec.no_ejection {
        fields.put_bool("eject", false);
    }
    for (key, ms, default) in [
        (
            "window",
            policy.window_ms,
            has_defaults.then_some(default.window_ms),
        ),
        (
            "window_max",
            policy.window_max_ms,
            Some(default.window_max_ms.max(spec.policy.window_ms)),
        ),
        ("idle", policy.idle_ms, Some(default.idle_ms)),
        ("wait", policy.wait_ms, Some(default.wait_ms)),
        ("queue", policy.queue_ms, None),
        ("protect", policy.protect_ms, has_defaults.then_some(0)),
        ("grace", policy.grace_ms, Some(GRACE_MS)),
    ] {
        fields.put(
            key,
            ms.filter(|_| ms != default)
                .map(pontoon_net::duration::show),
        );
    }
    match &spec.regions {
        Regions::Any => {}
        Regions::Home => fields.put("regions", "home"),
        Regions::Only(names) => fields.put("regions", names.clone()),
    }
}
