//! `pontoon version create` for a function that has versions already: copies the settings of one, and reports those that are lost.

use super::client::Client;
use super::exit::{Code, CommandError};
use super::nouns::ApiArgs;
use super::reply::{into_reply, not_found, note};
use super::table::printable;
use super::version_flags::Policy;
use super::{names, pages};
use pontoon_net::text::shell_word;
use pontoon_proto::admin as pb;
use pontoon_proto::head::AFFINITY;

/// Creates a version. `flags` are the source of the request's policy, and `from` names the version to copy.
pub(super) async fn create(
    api: &ApiArgs,
    client: &mut Client,
    mut request: pb::CreateVersionRequest,
    flags: &Policy,
    from: Option<String>,
) -> Result<pb::Version, CommandError> {
    let list = pb::ListVersionsRequest {
        function_id: request.function_id.clone(),
        ..Default::default()
    };
    let versions = into_reply(api, pages::versions(client, list).await)?;
    let old = match &from {
        Some(text) => Some(find(&versions, text)?),
        None => newest(client, &versions).await,
    };
    let source = old.filter(|_| from.is_some());
    if let Some(source) = source {
        request.policy = Some(merge(flags, chosen(source)));
    }
    let mut new = into_reply(api, client.create_version(request).await)?;
    if let Some(source) = source {
        new = copy_limit_and_regions(api, client, source, new).await?;
    }
    if let Some(old) = old {
        note_lost(flags, old, &new, from.is_some());
    }
    Ok(new)
}

fn find<'a>(versions: &'a [pb::Version], text: &str) -> Result<&'a pb::Version, CommandError> {
    let is_meant = |one: &&pb::Version| {
        one.name == text
            || format!("{}/{}", one.function, one.name) == text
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

/// Only the audit log knows the order of creation. Among versions that it has forgotten, active ones and higher names count as newer.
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
        (created, one.state == "active", one.name.len(), &one.name)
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
    if policy.pin == "connection" {
        policy.pin.clear();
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
            pin: String::new(),
            session_header: String::new(),
            session_key: String::new(),
            ..old
        };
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
        pin: flags.pin.map_or(old.pin, |_| new.pin),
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

fn note_lost(flags: &Policy, old: &pb::Version, new: &pb::Version, is_copy: bool) {
    let lost = lost(flags, old, new);
    if lost.is_empty() {
        return;
    }
    let old = printable(label(old));
    let mut text = format!(
        "the new version lacks these settings of {old}: {}",
        printable(&lost.join(", "))
    );
    if !is_copy {
        text += &format!("; to keep them, create it with --from {}", shell_word(&old));
    }
    note(&text);
}

/// The settings of `old` that `new` lacks, although no flag has changed them.
fn lost(flags: &Policy, old: &pb::Version, new: &pb::Version) -> Vec<String> {
    let given = as_flags(&merge(flags, pb::VersionPolicy::default()));
    let kept = as_flags(&new.policy.clone().unwrap_or_default());
    let mut lost = Vec::new();
    for setting in as_flags(&chosen(old)) {
        let (flag, value) = &setting;
        if !kept.contains(&setting) && given.iter().all(|(other, _)| other != flag) {
            lost.push(format!("{flag} {value}").trim_end().to_owned());
        }
    }
    if old.limit.unwrap_or_default() != new.limit.unwrap_or_default() {
        lost.push("its limits".to_owned());
    }
    if (&old.spill, &old.regions) != (&new.spill, &new.regions) {
        lost.push("its regions".to_owned());
    }
    lost
}

/// The flag and the value of each setting that is present.
fn as_flags(policy: &pb::VersionPolicy) -> Vec<(&'static str, String)> {
    let time = |ms: Option<u64>| {
        let units = [("h", 3_600_000), ("m", 60_000), ("s", 1_000), ("ms", 1)];
        let (unit, size) = units
            .into_iter()
            .find(|(_, size)| ms.is_some_and(|ms| ms % size == 0))?;
        Some(format!("{}{unit}", ms? / size))
    };
    let switch = |is_on: bool| is_on.then(String::new);
    let text = |value: &str| (!value.is_empty()).then(|| value.to_owned());
    let number = |value: u32| (value > 0).then(|| value.to_string());
    let all = [
        ("--private", switch(policy.private)),
        ("--stateless", switch(policy.stateless)),
        ("--api", text(&policy.api)),
        ("--models", text(&policy.models.join(","))),
        ("--session-header", text(&policy.session_header)),
        ("--session-key", text(&policy.session_key)),
        ("--pin", text(&policy.pin)),
        ("--slots", number(policy.slots)),
        ("--per-user", number(policy.per_user)),
        ("--protect", time(policy.protect_ms)),
        ("--window", time(policy.window_ms)),
        ("--window-max", time(policy.window_max_ms)),
        ("--idle", time(policy.idle_ms)),
        ("--wait", time(policy.wait_ms)),
        ("--queue", time(policy.queue_ms)),
        ("--grace", time(policy.grace_ms)),
        ("--placement", text(&policy.placement)),
        ("--affinity", text(&policy.affinity)),
        ("--retry", switch(policy.retry)),
        (
            "--eject",
            policy
                .eject
                .map(|is_on| if is_on { "on" } else { "off" }.to_owned()),
        ),
        ("--forward-credentials", switch(policy.forward_credentials)),
    ];
    let present = all
        .into_iter()
        .filter_map(|(flag, value)| Some((flag, value?)));
    present.collect()
}
