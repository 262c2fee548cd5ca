//! Decides what a request for a version means. Every way to create, copy or change one fills in a [`Patch`], and calls [`resolve`].

use super::region_policy::Regions;
use super::version_settings::{InvalidSetting, to_message, to_record};
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{LimitChange, Version, VersionState};
use pontoon_schema::version_settings::{SETTINGS, Scope, Setting};

/// How long an idle session of a version with a session header keeps its slot. MCP's TypeScript client does not recover from 404.
const IDLE_SESSION_MS: u64 = 30 * 60_000;

/// The default `queue` with `api`: one response may take minutes.
const LLM_QUEUE_MS: u64 = 600_000;

/// That with sessions. It outlasts an abandoned session, which keeps its slot for `idle` and `window`.
const SESSION_QUEUE_MS: u64 = 120_000;

/// The settings that a request gives.
#[derive(Clone, Debug, Default)]
pub(super) struct Patch {
    pub(super) policy: pb::VersionPolicy,
    pub(super) state: Option<VersionState>,
    pub(super) name: Option<String>,
    pub(super) limit: Option<LimitChange>,
    pub(super) regions: Option<Regions>,
}

/// The source of the policy's settings that a patch omits.
#[derive(Clone, Copy)]
pub(super) enum Base {
    Defaults,
    /// The record: a stored version, or a copy of one.
    Record,
}

/// The record with a patch.
pub(super) fn resolve(
    catalog: &Catalog,
    patch: &Patch,
    mut record: Version,
    base: Base,
) -> Result<Version, InvalidSetting> {
    let policy = complete(
        &patch.policy,
        matches!(base, Base::Record).then(|| to_message(&record)),
    )?;
    if policy.stateless() && !record.is_stateless() {
        let Version {
            window_ms,
            window_max_ms,
            idle_ms,
            protect_ms,
            pin,
            ..
        } = Version::new(record.id, record.function, String::new());
        record = Version {
            window_ms,
            window_max_ms,
            idle_ms,
            protect_ms,
            pin,
            ..record
        };
    }
    record.state = patch.state.unwrap_or(record.state);
    record.name = patch.name.as_deref().map(Into::into).or(record.name);
    if let Some(change) = patch.limit {
        record.limit = change
            .applied_to(record.limit)
            .map_err(|error| InvalidSetting::new("limit", error.to_string()))?;
    }
    if let Some(regions) = &patch.regions {
        record.regions = regions.resolve(catalog).map_err(|unknown| {
            let known = super::read::names(catalog.regions());
            InvalidSetting::new(
                "regions",
                format!("there is no region {:?}; regions: {known}", unknown[0]),
            )
        })?;
    }
    to_record(&policy, record)
}

/// The key of the first immutable setting in which two versions differ.
pub(super) fn immutable_difference(one: &Version, other: &Version) -> Option<&'static str> {
    let [one, other] = [one, other].map(to_message);
    let differs =
        |setting: &&Setting| !setting.is_mutable && (setting.get)(&one) != (setting.get)(&other);
    let key = SETTINGS.iter().find(differs).map(|setting| setting.key);
    key.or((one.shared_names != other.shared_names).then_some("private"))
}

/// The policy with all settings that apply: those of the patch, or else of the base, or else their defaults.
fn complete(
    patch: &pb::VersionPolicy,
    base: Option<pb::VersionPolicy>,
) -> Result<pb::VersionPolicy, InvalidSetting> {
    let has_default_queue = base.is_none() && patch.wait_ms.is_none();
    let mut policy = base.map(|base| inherited(base, patch)).unwrap_or_default();
    for setting in SETTINGS {
        match (setting.get)(patch) {
            Some(value) if setting.allows(&value) => (setting.set)(&mut policy, Some(value)),
            Some(_) => {
                return Err(InvalidSetting::new(
                    setting.key,
                    format!("{} must be {}", setting.field, setting.expected()),
                ));
            }
            None => {}
        }
    }
    let is_stateless = policy.stateless() || !policy.api.is_empty();
    policy.stateless = Some(is_stateless);
    if has_default_queue {
        let of_api = (!policy.api.is_empty()).then_some(LLM_QUEUE_MS);
        policy.queue_ms = policy.queue_ms.or(if is_stateless {
            of_api
        } else {
            Some(SESSION_QUEUE_MS)
        });
    }
    if is_stateless {
        policy.shared_names = None;
    } else {
        complete_privacy(&mut policy, patch)?;
        complete_windows(&mut policy, patch)?;
    }
    for setting in SETTINGS {
        let value = if setting.scope.includes(is_stateless) {
            (setting.get)(&policy).or_else(|| setting.default_value())
        } else {
            check_absent(setting, patch)?;
            None
        };
        (setting.set)(&mut policy, value);
    }
    Ok(policy)
}

/// A base without the settings that don't apply to it, or whose defaults the patch changes.
fn inherited(mut base: pb::VersionPolicy, patch: &pb::VersionPolicy) -> pb::VersionPolicy {
    let was_stateless = base.stateless();
    let adds_header = base.session_header.is_empty() && !patch.session_header.is_empty();
    for setting in SETTINGS {
        let is_derived = adds_header
            && ["window", "protect"].contains(&setting.key)
            && (setting.get)(&base) == setting.default_value();
        if is_derived || !setting.scope.includes(was_stateless) {
            (setting.set)(&mut base, None);
        }
    }
    let has_subject = base.session_key == "subject";
    let changes_key =
        !patch.session_key.is_empty() && !patch.session_key.eq_ignore_ascii_case(&base.session_key);
    // Privacy that was asked for stays.
    if was_stateless || changes_key && (base.shared_names() || has_subject) {
        (base.private, base.shared_names) = (None, None);
    }
    if has_subject && patch.private == Some(false) {
        base.session_key.clear();
    }
    base
}

fn complete_privacy(
    policy: &mut pb::VersionPolicy,
    patch: &pb::VersionPolicy,
) -> Result<(), InvalidSetting> {
    let has_subject = policy.session_key == "subject";
    let has_no_key = policy.session_key.is_empty();
    let shared_names = patch
        .shared_names
        .or(patch.private.and(Some(false)))
        .or(policy.shared_names)
        .unwrap_or(has_no_key);
    let private = patch
        .private
        .or(has_subject.then_some(true))
        .or(policy.private)
        .unwrap_or(has_no_key || shared_names);
    if has_subject && !private {
        return Err(InvalidSetting::new(
            "private",
            "session_key `subject` gives each user a private session, so it can't be shared: omit one",
        ));
    }
    policy.private = Some(private);
    policy.shared_names = Some(shared_names && !has_subject);
    Ok(())
}

fn complete_windows(
    policy: &mut pb::VersionPolicy,
    patch: &pb::VersionPolicy,
) -> Result<(), InvalidSetting> {
    let default = |key| {
        SETTINGS
            .iter()
            .find(|one| one.key == key)
            .and_then(|one| one.default_value()?.as_u64())
            .unwrap_or(0)
    };
    let mut window_ms = default("window");
    if !policy.session_header.is_empty() {
        let protect_ms = *policy
            .protect_ms
            .get_or_insert(policy.window_ms.unwrap_or(IDLE_SESSION_MS));
        // The window applies if the client's node is lost.
        window_ms = window_ms
            .max(protect_ms)
            .min(patch.window_max_ms.unwrap_or(u64::MAX));
        "never".clone_into(&mut policy.pin);
    }
    let window_ms = *policy.window_ms.get_or_insert(window_ms);
    let raised = policy
        .window_max_ms
        .unwrap_or(default("window_max"))
        .max(window_ms);
    let max_ms = *policy
        .window_max_ms
        .insert(patch.window_max_ms.unwrap_or(raised));
    if window_ms > max_ms {
        let text = format!(
            "window_ms is {window_ms}, above window_max_ms, which is {max_ms}: lower window_ms, or raise window_max_ms"
        );
        return Err(InvalidSetting::new("window_max", text));
    }
    Ok(())
}

/// Rejects a setting that doesn't apply, except for the values that a client may send back from a reply.
fn check_absent(setting: &Setting, patch: &pb::VersionPolicy) -> Result<(), InvalidSetting> {
    let Setting {
        key, field, scope, ..
    } = *setting;
    let text = match (setting.get)(patch) {
        None => return Ok(()),
        Some(value)
            if (value == false || value == "connection")
                && (scope == Scope::Stateless || patch.stateless() || !patch.api.is_empty()) =>
        {
            return Ok(());
        }
        Some(_) if scope == Scope::Sessions => {
            format!("a stateless version has no sessions, so {field} does not apply: omit it")
        }
        Some(_) => format!(
            "{field} applies only to stateless versions: omit it, or make the version stateless"
        ),
    };
    Err(InvalidSetting::new(key, text))
}

#[cfg(test)]
mod tests;
