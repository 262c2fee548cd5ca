//! Gathers the web console's recent events: today's users, failed and rejected calls, the events of sessions, the audit log, closed
//! connections, and workers that have left.

use super::snapshot::has_id;
use crate::{events, view};
use pontoon_proto::admin as pb;
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer::session_event::Kind;
use pontoon_proto::peer::{Closed, ClosesRequest, Search};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::worker::Worker;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeSet;
use tonic::Status;
use uuid::Uuid;

/// The number of entries of each list.
pub(super) const ROWS: u32 = 50;

/// The number of failed calls, and of merged rejections.
const CALLS: u32 = 20;

/// How long a worker that has left is shown, in milliseconds.
const DEPARTED_FOR_MS: u64 = 3_600_000;

/// The percentage of a rate or budget from which a user comes first. The page marks the same ones.
const NEAR_LIMIT: u64 = 80;

/// The number of closed control streams that each node is asked for.
const STREAMS_MAX: u32 = 1_000;

#[derive(Serialize)]
pub(super) struct RecentEvents {
    /// The first rows of today's usage, and the numbers of all and of the matching ones.
    users: pb::UsageReply,
    user_count: usize,
    users_found: usize,
    events: Events,
    /// Each list whose length is this has been cut.
    rows_max: u32,
    failed: pb::ListCallsReply,
    rejected: pb::ListCallsReply,
    audit: Vec<pb::Audit>,
    closes: pb::ListClosesReply,
    departed: Departures,
}

#[derive(Serialize)]
struct Events {
    events: Vec<pb::SessionEvent>,
    unheard: Vec<String>,
}

#[derive(Default, Serialize)]
struct Departures {
    workers: Vec<Departed>,
    /// The nodes that did not respond.
    unheard: Vec<String>,
}

/// A worker that the directory no longer has, with the end of its last control stream.
#[derive(Serialize)]
struct Departed {
    id: WorkerId,
    name: String,
    host: String,
    function: String,
    time_unix_ms: u64,
    reason: String,
}

impl RecentEvents {
    pub(super) async fn gather(admin: &crate::Context, text: &str) -> Result<Self, Status> {
        let search = admin.search_with_history(text).await;
        let request = pb::ListClosesRequest {
            limit: ROWS,
            ..Default::default()
        };
        let today = pb::GetUsageRequest {
            by: vec!["user".to_owned()],
            since_seconds: 0,
        };
        let [failed, rejected] = ["failed", "rejected"].map(|result| pb::ListCallsRequest {
            results: vec![result.to_owned()],
            limit: CALLS,
            ..Default::default()
        });
        let (closes, departed, users, failed, rejected, found) = tokio::join!(
            admin.list_closes(&request),
            departed(admin, &search),
            admin.usage(&today),
            admin.search_calls(&failed, Some(search.clone())),
            admin.search_calls(&rejected, Some(search.clone())),
            admin.find_events(search.clone(), ROWS)
        );
        let mut users = users?;
        let user_count = users.rows.len();
        users
            .rows
            .retain(|row| search.matches(&row.user) || has_id(&search, [&row.key_id]));
        let users_found = users.rows.len();
        users.rows.sort_by_key(|row| {
            Reverse(Some(percent_of_limit(row)).filter(|percent| *percent >= NEAR_LIMIT))
        });
        users.rows.truncate(ROWS as usize);
        // An open session is in the list of sessions.
        let events = found
            .events
            .iter()
            .filter(|event| event.kind() != Kind::Opened && event.reason != "restored");
        let events = Events {
            events: events.take(ROWS as usize).map(events::describe).collect(),
            unheard: found.unheard,
        };
        let catalog = admin.catalog();
        let mut audit = admin
            .list_audit(&pb::ListAuditRequest {
                limit: ROWS,
                ..Default::default()
            })
            .entries;
        for entry in &mut audit {
            entry.what = with_names(&entry.what, |id| name(&catalog, id));
        }
        Ok(Self {
            users,
            user_count,
            users_found,
            events,
            rows_max: ROWS,
            failed: failed?,
            rejected: rejected?,
            audit,
            closes: closes?,
            departed,
        })
    }
}

/// The highest share that a user has used of any limit.
fn percent_of_limit(row: &pb::Usage) -> u64 {
    let limits = [
        (row.budget_tokens_used, row.budget_tokens),
        (row.rate_used, row.rate),
    ];
    limits
        .into_iter()
        .filter_map(|(used, limit)| used.saturating_mul(100).checked_div(limit))
        .max()
        .unwrap_or(0)
}

async fn departed(admin: &crate::Context, search: &Search) -> Departures {
    let request = ClosesRequest {
        limit: STREAMS_MAX,
        without_tunnels: true,
        ..Default::default()
    };
    let catalog = admin.catalog();
    let mut departures = Departures::default();
    let mut closed = Vec::new();
    for (node, reply) in admin.ask_nodes(&request).await {
        match reply {
            Some(reply) => closed.extend(reply.closed),
            None => departures.unheard.push(view::node_name(&catalog, node)),
        }
    }
    closed.retain(|one| one.request_id.is_empty() && one.ago_ms < DEPARTED_FOR_MS);
    closed.sort_by_key(|one| Reverse(one.time_unix_ms));
    // A worker that returns has a new id.
    let mut seen = BTreeSet::new();
    for (_, group) in admin.cluster.regions() {
        let names = |worker: &Worker| {
            (
                Some(worker.function),
                worker.name.to_string(),
                worker
                    .host
                    .as_ref()
                    .map(|host| host.name.clone())
                    .unwrap_or_default(),
            )
        };
        seen.extend(group.state().workers().map(names));
    }
    let row = |one: Closed| {
        let id = WorkerId::from_slice(&one.worker)?;
        let function = FunctionId::from_slice(&one.function);
        let is_found = search.matches(&one.name)
            || search.matches(&one.host)
            || search.matches_id(id.0)
            || function.is_some_and(|id| search.matches_id(id.0));
        let is_gone = seen.insert((function, one.name.clone(), one.host.clone()));
        let function = function.and_then(|id| catalog.function(id));
        (is_gone && is_found).then(|| Departed {
            id,
            function: function
                .map(|function| catalog.qualified_name(function.id))
                .unwrap_or_default(),
            reason: reason(&one),
            time_unix_ms: one.time_unix_ms,
            name: one.name,
            host: one.host,
        })
    };
    departures
        .workers
        .extend(closed.into_iter().filter_map(row).take(ROWS as usize));
    departures
}

fn reason(closed: &Closed) -> String {
    match (&*closed.reason, &*closed.text) {
        ("sidecar_stopped" | "sidecar_closed", _) => "its sidecar has stopped".to_owned(),
        ("silent", _) => "its sidecar stopped responding".to_owned(),
        ("broken", _) => "the connection to its sidecar broke".to_owned(),
        (reason, "") => reason.replace('_', " "),
        (_, text) => text.to_owned(),
    }
}

/// The name of the tenant, function, version or key with this id.
fn name(catalog: &Catalog, id: Uuid) -> Option<String> {
    let function = |id| Some(catalog.qualified_name(catalog.function(id)?.id));
    let version = || {
        let of = function(catalog.version(VersionId(id))?.function)?;
        let own = catalog
            .version_name(VersionId(id))
            .map_or_else(|| id.to_string()[..8].to_owned(), str::to_owned);
        Some(format!("{of}/{own}"))
    };
    let key =
        || Some(catalog.key(KeyId(id))?.subject.clone()).filter(|subject| !subject.is_empty());
    let tenant = catalog
        .tenant(TenantId(id))
        .map(|tenant| tenant.name.clone());
    tenant
        .or_else(|| function(FunctionId(id)))
        .or_else(version)
        .or_else(key)
}

/// Replaces the ids in a text by names. An id in parentheses follows its name, and is dropped.
fn with_names(text: &str, name: impl Fn(Uuid) -> Option<String>) -> String {
    let words = text.split(' ').filter_map(|word| {
        let bare = word.trim_matches(|c: char| c.is_ascii_punctuation());
        match Uuid::try_parse(bare) {
            Ok(_) if word.starts_with('(') && word.ends_with(')') => None,
            Ok(id) => {
                Some(name(id).map_or_else(|| word.to_owned(), |name| word.replace(bare, &name)))
            }
            Err(_) => Some(word.to_owned()),
        }
    });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_con_1_ids_with_a_name_are_replaced() {
        let [known, deleted] = [1, 2].map(Uuid::from_u128);
        let text = format!("create function llm ({known}) of tenant {known}, not {deleted}");
        let shown = with_names(&text, |id| (id == known).then(|| "acme".to_owned()));
        assert_eq!(
            shown,
            format!("create function llm of tenant acme, not {deleted}")
        );
    }
}
