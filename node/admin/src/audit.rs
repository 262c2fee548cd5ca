//! The admin request that lists the audit trail, filtered by time, actor and target.

use super::Context;
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_raft::catalog::command::{Origin, Role};
use pontoon_raft::catalog::{Audit, Catalog};

impl Context {
    pub(crate) fn list_audit(&self, request: &pb::ListAuditRequest) -> pb::ListAuditReply {
        let catalog = self.catalog();
        let since = match request.within_ms {
            0 => 0,
            within => clock::unix_ms().saturating_sub(within).max(1),
        };
        let ids = named(&catalog, &request.about);
        let all = catalog.audit_with_origins();
        let matching = all
            .map(|(audit, origin)| view(audit, origin))
            .filter(|entry| matches_filter(entry, request, &ids, since));
        let limit = match request.limit {
            0 => usize::MAX,
            limit => limit as usize,
        };
        let mut entries: Vec<pb::Audit> = matching.rev().take(limit).collect();
        entries.reverse();
        pb::ListAuditReply { entries }
    }
}

fn view(audit: &Audit, origin: Option<&Origin>) -> pb::Audit {
    let origin = origin.cloned().unwrap_or_default();
    pb::Audit {
        index: audit.index,
        clock_ms: audit.clock.0,
        actor: audit.actor.clone(),
        what: audit.what.clone(),
        time_unix_ms: origin.unix_ms,
        action: origin.action,
        target: origin.target,
        role: origin.role.map_or("", Role::name).to_owned(),
        subject: origin.subject,
        address: origin.address,
    }
}

/// The ids of the tenant and functions that currently have this name. Many audit entries contain only ids.
fn named(catalog: &Catalog, name: &str) -> Vec<String> {
    let tenant = catalog.tenant_by_name(name);
    let tenant = tenant.map(|tenant| tenant.id.to_string());
    let functions = catalog
        .functions()
        .filter(|function| function.name == name || catalog.has_qualified_name(function, name));
    tenant
        .into_iter()
        .chain(functions.map(|function| function.id.to_string()))
        .collect()
}

fn matches_filter(
    entry: &pb::Audit,
    request: &pb::ListAuditRequest,
    ids: &[String],
    since: u64,
) -> bool {
    let pb::ListAuditRequest { by, about, .. } = request;
    let key = entry.actor.strip_prefix("key ");
    let of_actor = by.is_empty() || [&entry.actor, &entry.subject].contains(&by) || key == Some(by);
    let mentions = |text: &String| entry.what.contains(text) || entry.target.contains(text);
    let of_target = mentions(about) || ids.iter().any(mentions);
    entry.time_unix_ms >= since && of_actor && of_target
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_are_found_by_time_actor_and_target() {
        let entry = pb::Audit {
            actor: "key 7".to_owned(),
            subject: "ada".to_owned(),
            what: "create tenant acme (1)".to_owned(),
            target: "1".to_owned(),
            time_unix_ms: 500,
            ..pb::Audit::default()
        };
        let old = pb::Audit {
            actor: "bootstrap".to_owned(),
            ..pb::Audit::default()
        };
        let ask = |by: &str, about: &str| pb::ListAuditRequest {
            by: by.to_owned(),
            about: about.to_owned(),
            ..pb::ListAuditRequest::default()
        };
        for (by, about, since, found) in [
            ("", "", 0, true),
            ("ada", "acme", 500, true),
            ("7", "", 0, true),
            ("key 7", "1", 0, true),
            ("", "", 501, false),
            ("", "other", 0, false),
            ("ad", "", 0, false),
        ] {
            let is_found = matches_filter(&entry, &ask(by, about), &[], since);
            assert_eq!(is_found, found, "{by:?} {about:?} {since}");
        }
        assert!(matches_filter(&old, &ask("bootstrap", ""), &[], 0));
        assert!(!matches_filter(&old, &ask("", ""), &[], 1));
        let limited = pb::Audit {
            what: "limit tenant 1".to_owned(),
            ..pb::Audit::default()
        };
        assert!(matches_filter(
            &limited,
            &ask("", "acme"),
            &["1".to_owned()],
            0
        ));
        assert!(!matches_filter(&limited, &ask("", "acme"), &[], 0));
    }
}
