//! Converts between a version's settings and their keys in a catalog file.

use super::table::{self, Place, Table};
use super::values::Fields;
use crate::patch::{self, Base, Patch};
use crate::region_policy::Regions;
use crate::version_settings::{InvalidSetting, to_message};
use pontoon_net::duration;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{LimitChange, Version, VersionState};
use pontoon_schema::version_settings::{AUTO, Kind, SETTINGS, Setting};
use serde_json::Value;

/// Reads the settings of a version's table, whose name and limit the caller has read.
pub(super) fn read(table: &mut Table<'_>, name: Option<String>, limit: LimitChange) -> Patch {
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
    let mut policy = pb::VersionPolicy::default();
    for setting in SETTINGS {
        (setting.set)(&mut policy, value(table, setting));
    }
    match table.boolean("shared") {
        shared if shared.is_some() && shared == policy.private => {
            table.fail("shared", "contradicts `private`: remove one")
        }
        Some(shared) if policy.private.is_none() => {
            (policy.private, policy.shared_names) = (Some(!shared), Some(!shared))
        }
        _ => {}
    }
    Patch {
        policy,
        state: state.or(Some(VersionState::Active)),
        name,
        limit: Some(limit),
        regions: regions.or(Some(Regions::Any)),
    }
}

fn value(table: &mut Table<'_>, setting: &Setting) -> Option<Value> {
    let key = setting.key;
    match setting.kind {
        Kind::Count(min, max) => table.integer(key, min, max).map(Value::from),
        Kind::Time(..) => {
            let expected = format!(
                "{}: an integer and ms, s, m, h or d, in quotes",
                setting.expected()
            );
            table.get(key, &expected, |value| setting.parse(value.as_str()?))
        }
        Kind::Switch => table.boolean(key).map(Value::from),
        Kind::Choice(_) | Kind::Text(_) => table.string(key).map(Value::from),
        Kind::List(_) => {
            table.get(
                key,
                "\"auto\" or a list of at least one model",
                |value| match value.as_str() {
                    Some(AUTO) => setting.parse(AUTO),
                    _ => table::strings(value)
                        .filter(|names| !names.is_empty())
                        .map(Value::from),
                },
            )
        }
    }
}

/// A stored version with the settings of a file. An omitted one returns to its default, unless that default has changed since an
/// earlier release.
pub(super) fn resolve_stored(
    catalog: &Catalog,
    mut patch: Patch,
    stored: &Version,
    place: &Place,
) -> Result<Version, InvalidSetting> {
    let policy = &mut patch.policy;
    if !stored.is_stateless() && !policy.stateless() && policy.api.is_empty() {
        if policy.pin.is_empty() {
            policy.pin = to_message(stored).pin;
        }
        if !place.has("private") {
            let private = *policy
                .private
                .get_or_insert(stored.private || policy.session_key == "subject");
            policy.shared_names = Some(private && stored.shared_names);
        }
    }
    let mut version = patch::resolve(catalog, &patch, stored.clone(), Base::Defaults)?;
    // `catalog show` writes the time that an unset queue follows.
    if stored.queue_ms.is_none() && patch.policy.queue_ms.is_none_or(|ms| ms == version.wait_ms) {
        version.queue_ms = None;
    }
    Ok(version)
}

/// Adds the settings that differ from their defaults, except for the limit. Those whose defaults have changed are always added.
pub(super) fn show(catalog: &Catalog, version: &Version, fields: &mut Fields) {
    let mut policy = to_message(version);
    policy.queue_ms = policy.queue_ms.or(policy.wait_ms);
    let has_header = !policy.session_header.is_empty();
    fields.put("name", version.name.as_deref());
    fields.put(
        "state",
        (version.state == VersionState::Inactive).then_some("inactive"),
    );
    for setting in SETTINGS
        .iter()
        .filter(|setting| setting.scope.includes(version.is_stateless()))
    {
        let Some(value) = (setting.get)(&policy) else {
            continue;
        };
        let default = setting.default_value();
        let is_shown = match setting.key {
            "slots" => true,
            "pin" => !has_header,
            "window" | "protect" if has_header => true,
            "stateless" if version.is_openai() => false,
            "window_max" => {
                value.as_u64() != default.and_then(|ms| ms.as_u64()).max(policy.window_ms)
            }
            _ => Some(&value) != default.as_ref(),
        };
        match value {
            _ if !is_shown => {}
            _ if setting.key == "private" && (!version.private || version.shared_names) => {
                fields.put_bool("shared", !version.private)
            }
            Value::Bool(is_on) => fields.put_bool(setting.key, is_on),
            Value::Number(ms) if matches!(setting.kind, Kind::Time(..)) => {
                fields.put(setting.key, ms.as_u64().map(duration::show))
            }
            Value::Array(names) if names == [AUTO] => fields.put(setting.key, AUTO),
            value => fields.put(setting.key, value),
        }
    }
    match Regions::of(catalog, version) {
        Regions::Any => {}
        Regions::Home => fields.put("regions", "home"),
        Regions::Only(names) => fields.put("regions", names),
    }
}
