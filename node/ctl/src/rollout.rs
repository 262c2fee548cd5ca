//! `pontoon version create`: selects the version to copy, and merges its settings with the flags.

use super::client::Client;
use super::exit::{Code, CommandError};
use super::nouns::ApiArgs;
use super::reply::{into_reply, not_found, note};
use super::table::printable;
use super::version_flags::Policy;
use super::{names, pages};
use pontoon_proto::admin as pb;
use pontoon_proto::head::AFFINITY;

/// The value of `--from` that copies no version.
const NO_SOURCE: &str = "none";

/// Creates a version with the settings of `flags`. `from` names the version to copy.
pub(super) async fn create(
    api: &ApiArgs,
    client: &mut Client,
    mut request: pb::CreateVersionRequest,
    flags: &Policy,
    from: Option<String>,
) -> Result<pb::Version, CommandError> {
    flags.check()?;
    let list = pb::ListVersionsRequest {
        function_id: request.function_id.clone(),
        ..Default::default()
    };
    let mut versions = into_reply(api, pages::versions(client, list).await)?;
    let source = match from.as_deref() {
        Some(NO_SOURCE) => None,
        Some(text) => Some(find(&versions, text)?),
        None => {
            // A repeated command must send the same settings, also if other versions were created since.
            if versions
                .iter()
                .any(|one| names::is_same_id(&one.id, &request.id))
            {
                versions.retain(|one| names::is_same_id(&one.id, &request.id));
            }
            newest(client, &versions).await
        }
    };
    let Some(source) = source else {
        request.policy = Some(flags.safe_message());
        return into_reply(api, client.create_version(request).await);
    };
    if from.is_none() {
        let source = printable(label(source));
        note(&format!(
            "copying the settings of version {source}; --from {NO_SOURCE} starts from the defaults"
        ));
    }
    let copied = chosen(source);
    if copied.stateless && flags.needs_sessions() {
        let source = printable(label(source));
        let text = format!(
            "version {source} is stateless, and so is its copy: for a version with sessions, add --from {NO_SOURCE}"
        );
        return Err(CommandError::new(Code::Usage, text));
    }
    request.policy = Some(merge(flags, copied));
    let new = into_reply(api, client.create_version(request).await)?;
    copy_limit_and_regions(api, client, source, new).await
}

fn find<'a>(versions: &'a [pb::Version], text: &str) -> Result<&'a pb::Version, CommandError> {
    let is_meant = |one: &&pb::Version| {
        one.name == text
            || format!("{}/{}", one.function, one.name) == text
            || format!("{}/{}", one.qualified_function, one.name) == text
            || names::is_same_id(&one.id, text)
    };
    let found = versions.iter().find(is_meant);
    found.ok_or_else(|| not_found("version", text, versions.iter().map(label)))
}

fn label(version: &pb::Version) -> &str {
    if version.name.is_empty() {
        &version.id
    } else {
        &version.name
    }
}

/// The newest version that gets calls, or else the newest. Only the audit log knows the order of creation. Among versions that it has
/// forgotten, higher names count as newer.
async fn newest<'a>(client: &mut Client, versions: &'a [pb::Version]) -> Option<&'a pb::Version> {
    if versions.len() < 2 {
        return versions.first();
    }
    let request = pb::ListAuditRequest {
        about: "create version".to_owned(),
        ..Default::default()
    };
    let log = client.list_audit(request).await;
    let log = log.map(|log| log.into_inner().entries).unwrap_or_default();
    versions.iter().max_by_key(|one| {
        let created = log.iter().position(|entry| entry.what.contains(&one.id));
        let gets_calls = one.state == "active" && one.weight != Some(0);
        (gets_calls, created, one.name.len(), &one.name)
    })
}

/// A version's settings, without those that have their default values. Some defaults depend on other settings.
fn chosen(version: &pb::Version) -> pb::VersionPolicy {
    let mut policy = version.policy.clone().unwrap_or_default();
    let unset = |time: &mut Option<u64>, default| *time = time.filter(|ms| *ms != default);
    if policy.session_header.is_empty() {
        unset(&mut policy.protect_ms, 0);
        unset(&mut policy.window_ms, 30_000);
    }
    unset(
        &mut policy.window_max_ms,
        policy.window_ms.unwrap_or(0).max(300_000),
    );
    unset(&mut policy.idle_ms, 30_000);
    unset(&mut policy.wait_ms, 30_000);
    unset(&mut policy.grace_ms, 9_000);
    if policy.affinity.strip_prefix("header:") == Some(AFFINITY) {
        policy.affinity.clear();
    }
    policy
}

/// The settings of `old`, except where a flag sets another value. A version that becomes stateless loses those of sessions.
fn merge(flags: &Policy, mut old: pb::VersionPolicy) -> pb::VersionPolicy {
    let new = flags.message();
    if new.stateless || !new.api.is_empty() {
        old = pb::VersionPolicy {
            window_ms: None,
            window_max_ms: None,
            idle_ms: None,
            protect_ms: None,
            private: false,
            shared_names: false,
            pin: String::new(),
            session_header: String::new(),
            session_key: String::new(),
            ..old
        };
    }
    // A session key makes a version shared, unless it was private by an explicit flag.
    let is_implied = old.shared_names || old.session_key == "subject";
    if flags.shared || is_implied && !new.session_key.is_empty() {
        old.private = false;
    }
    if flags.shared && old.session_key == "subject" {
        old.session_key.clear();
    }
    let text = |new: String, old: String| if new.is_empty() { old } else { new };
    pb::VersionPolicy {
        slots: flags.mutable.slots.unwrap_or(old.slots),
        window_ms: new.window_ms.or(old.window_ms),
        window_max_ms: new.window_max_ms.or(old.window_max_ms),
        idle_ms: new.idle_ms.or(old.idle_ms),
        wait_ms: new.wait_ms.or(old.wait_ms),
        queue_ms: new.queue_ms.or(old.queue_ms),
        protect_ms: new.protect_ms.or(old.protect_ms),
        grace_ms: new.grace_ms.or(old.grace_ms),
        per_user: flags.mutable.per_user.unwrap_or(old.per_user),
        eject: new.eject.or(old.eject),
        retry: new.retry || old.retry,
        forward_credentials: new.forward_credentials || old.forward_credentials,
        stateless: new.stateless || old.stateless,
        private: new.private || old.private,
        shared_names: old.private && old.shared_names && !new.private,
        pin: text(new.pin, old.pin),
        placement: text(new.placement, old.placement),
        api: text(new.api, old.api),
        affinity: text(new.affinity, old.affinity),
        session_header: text(new.session_header, old.session_header),
        session_key: text(new.session_key, old.session_key),
        models: if new.models.is_empty() {
            old.models
        } else {
            new.models
        },
    }
}

/// These settings are not part of the request that creates a version. It has no workers yet, so no session escapes them.
async fn copy_limit_and_regions(
    api: &ApiArgs,
    client: &mut Client,
    old: &pb::Version,
    mut new: pb::Version,
) -> Result<pb::Version, CommandError> {
    let id = new.id.clone();
    let incomplete = |error: CommandError| {
        let text = format!(
            "version {id} was created without its limits or regions: {error}; set them with `pontoon version set`"
        );
        CommandError::new(Code::Other, text)
    };
    if let Some(limit) = old.limit.filter(|limit| *limit != pb::Limit::default()) {
        let request = pb::SetVersionLimitRequest {
            id: id.clone(),
            change: Some(pb::LimitChange {
                sessions_max: limit.sessions_max,
                rate: limit.rate,
                burst: limit.burst,
            }),
            dry_run: false,
        };
        new = into_reply(api, client.set_version_limit(request).await).map_err(incomplete)?;
    }
    if (&old.spill, &old.regions) != (&new.spill, &new.regions) {
        let request = pb::SetVersionRegionsRequest {
            id: id.clone(),
            spill: old.spill.clone(),
            regions: old.regions.clone(),
            dry_run: false,
        };
        new = into_reply(api, client.set_version_regions(request).await).map_err(incomplete)?;
    }
    Ok(new)
}
