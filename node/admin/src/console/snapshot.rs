//! Builds the web console's snapshot of the cluster: totals, and searchable, size-limited lists of functions, nodes, workers
//! and sessions.

use super::findings::{self, Finding};

use crate::{FunctionStatus, State, StatusRows};
use pontoon_findings::{ClusterView, Headline, Severity, is_ready};
use pontoon_net::clock;
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;
use pontoon_proto::peer::Search;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::KeyKind;
use pontoon_raft::directory::{Directory, Session};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tonic::Status;
use uuid::Uuid;

/// Maximum number of rows per list. 100 workers and 100 sessions are 60 KB, which a viewer fetches every two seconds.
const ROWS: usize = 100;

/// A snapshot of the whole cluster, from this node's replicas. With 1,000 workers it takes a few milliseconds.
pub(super) struct ClusterSnapshot {
    unix_ms: u64,
    seen: ClusterView,
    problems: Vec<Finding>,
    warnings: Vec<Finding>,
    notes: Vec<Finding>,
    regions: Vec<Region>,
    missing: Option<&'static str>,
    verdict: PageHeadline,
    status: pb::StatusReply,
    /// Those that need attention come first, then those with workers.
    functions: Vec<FunctionRow>,
}

#[derive(Serialize)]
struct PageHeadline {
    #[serde(flatten)]
    verdict: Headline,
    /// Why the page's data may be out of date; empty if it is current.
    stale: String,
}

#[derive(Serialize)]
struct FunctionRow {
    id: FunctionId,
    name: String,
    qualified_name: String,
    tenant: String,
    /// `down`, `failing`, `busy`, `serving` or `no worker`.
    state: &'static str,
    #[serde(flatten)]
    status: FunctionStatus,
}

/// A region's totals.
#[derive(Serialize)]
struct Region {
    name: String,
    survive: String,
    /// The loss that its directory tolerates now: `a region`, `a node` or `nothing`.
    tolerates: &'static str,
    /// The round-trip time to the region's nearest node, in microseconds. 0 for this node's own region, and `None` if
    /// no node there responds.
    rtt_us: Option<u64>,
    workers: usize,
    workers_ready: usize,
    slots: u64,
    slots_used: u64,
    sessions: usize,
    waiting: u64,
}

/// The JSON response for the page.
#[derive(Serialize)]
pub(super) struct Page<'a> {
    cluster: &'a str,
    node: &'a str,
    /// The version and commit of that node.
    build: &'static str,
    unix_ms: u64,
    /// The first thing that a cluster needs before its first worker: tenant, function, version, worker.
    missing: Option<&'a str>,
    verdict: &'a PageHeadline,
    url: &'a str,
    certificate_expires_unix: u64,
    services: Rows<&'a pb::Service>,
    functions: Rows<&'a FunctionRow>,
    problems: Rows<&'a Finding>,
    warnings: Rows<&'a Finding>,
    notes: Rows<&'a Finding>,
    regions: &'a [Region],
    nodes: Rows<&'a pb::Node>,
    groups: Rows<&'a pb::Group>,
    workers: Rows<&'a pb::Worker>,
    sessions: Rows<SessionRow>,
}

/// A part of a list.
#[derive(Serialize)]
struct Rows<T> {
    /// The length of the whole list.
    total: usize,
    /// The number of those that match the search.
    found: usize,
    rows: Vec<T>,
}

impl<T> Rows<T> {
    fn first(all: impl ExactSizeIterator<Item = T>) -> Self {
        Self::matching(all.len(), all)
    }

    fn matching(total: usize, mut found: impl Iterator<Item = T>) -> Self {
        let rows = Vec::from_iter(found.by_ref().take(ROWS));
        Self {
            total,
            found: rows.len() + found.count(),
            rows,
        }
    }
}

#[derive(Serialize)]
struct SessionRow {
    #[serde(flatten)]
    session: pb::Session,
    tenant: String,
}

impl ClusterSnapshot {
    /// Takes a snapshot.
    pub(super) fn at(admin: &crate::Context) -> Result<ClusterSnapshot, Status> {
        let catalog = admin.catalog();
        let mut seen = admin.seen()?;
        let all = seen.findings(None);
        seen.nodes.retain(|node| node.standing != "removed");
        // Workers that may need attention come first, then the fullest.
        seen.workers.sort_by_key(|worker| {
            let free = worker.slots.saturating_sub(worker.slots_used);
            (
                is_ready(worker) && worker.problem.is_empty(),
                free,
                worker.name.clone(),
            )
        });
        let facts = admin.call_facts();
        let local = &facts.catalog;
        let statuses = facts.function_statuses();
        let rows = facts.rows(local.functions().map(|one| one.id), &statuses);
        Ok(ClusterSnapshot {
            verdict: PageHeadline {
                verdict: Headline::of(&all, seen.has_ready_worker()),
                stale: stale(&seen),
            },
            functions: functions(
                local,
                &statuses,
                &rows,
                &admin.activity.workers.losses.functions(),
            ),
            status: admin.status_of(local, rows),
            regions: regions(admin, &catalog, &seen),
            missing: missing(admin, &catalog, &seen),
            problems: findings::merge(&all, Severity::Problem),
            warnings: findings::merge(&all, Severity::Warning),
            notes: findings::merge(&all, Severity::Note),
            unix_ms: clock::unix_ms(),
            seen,
        })
    }

    /// The page's data, filtered by a search.
    pub(super) fn page(&self, admin: &crate::Context, search: &Search) -> Page<'_> {
        let catalog = admin.catalog();
        let directories: Vec<_> = admin.cluster.regions();
        let directories: Vec<_> = directories.iter().map(|(_, group)| group.state()).collect();
        Page {
            cluster: &self.seen.cluster.id,
            build: admin.build,
            node: &self.seen.cluster.answered_by,
            unix_ms: self.unix_ms,
            missing: self.missing,
            problems: Rows::first(self.problems.iter()),
            warnings: Rows::first(self.warnings.iter()),
            notes: Rows::first(self.notes.iter()),
            regions: &self.regions,
            nodes: Rows::first(self.seen.nodes.iter()),
            groups: Rows::first(self.seen.groups.iter()),
            workers: self.workers(search),
            verdict: &self.verdict,
            url: &self.status.url,
            certificate_expires_unix: self.status.certificate_expires_unix,
            services: self.services(search),
            functions: self.functions(search),
            sessions: sessions(&catalog, &directories, search),
        }
    }

    /// The functions that the page shows for a search.
    pub(super) fn function_ids(&self, search: &Search) -> Vec<FunctionId> {
        self.functions(search)
            .rows
            .iter()
            .map(|row| row.id)
            .collect()
    }

    fn services(&self, search: &Search) -> Rows<&pb::Service> {
        let all = &self.status.services;
        let fits = |row: &&pb::Service| {
            let mut names = [&row.model, &row.function, &row.qualified_function]
                .into_iter()
                .chain(&row.machines);
            names.any(|name| search.matches(name)) || has_id(search, [&row.function_id])
        };
        Rows::matching(all.len(), all.iter().filter(fits))
    }

    fn functions(&self, search: &Search) -> Rows<&FunctionRow> {
        let fits = |row: &&FunctionRow| {
            [&*row.name, &row.qualified_name, &row.tenant, row.state]
                .iter()
                .any(|name| search.matches(name))
                || search.matches_id(row.id.0)
        };
        Rows::matching(self.functions.len(), self.functions.iter().filter(fits))
    }

    fn workers(&self, search: &Search) -> Rows<&pb::Worker> {
        let fits = |worker: &&pb::Worker| {
            let names = [
                &worker.name,
                &worker.host,
                &worker.source_address,
                &worker.region,
                &worker.state,
                &worker.function,
                &worker.qualified_function,
            ];
            names
                .into_iter()
                .chain(&worker.models)
                .any(|name| search.matches(name))
                || has_id(
                    search,
                    [&worker.id, &worker.version_id, &worker.function_id],
                )
        };
        Rows::matching(
            self.seen.workers.len(),
            self.seen.workers.iter().filter(fits),
        )
    }
}

pub(super) fn has_id<const N: usize>(search: &Search, ids: [&String; N]) -> bool {
    ids.into_iter()
        .filter_map(|id| Uuid::try_parse(id).ok())
        .any(|id| search.matches_id(id))
}

/// The sessions that match by their id, name, user, worker or function. Only a search scans all of them.
fn sessions(
    catalog: &Catalog,
    directories: &[Arc<Directory>],
    search: &Search,
) -> Rows<SessionRow> {
    let fits = |(directory, session): &(&Arc<Directory>, &Session)| {
        let credential = directory.credential(session.id);
        let ids = [
            Some(session.id.0),
            Some(session.function.0),
            session.binding().map(|one| one.worker.0),
            credential.and_then(|one| Some(one.key?.0)),
        ];
        search.text.is_empty()
            || ids.into_iter().flatten().any(|id| search.matches_id(id))
            || credential.is_some_and(|one| search.matches(crate::view::subject(catalog, one)))
    };
    let all = directories.iter().flat_map(|directory| {
        directory
            .sessions()
            .chain(directory.dormant_sessions())
            .map(move |session| (directory, session))
    });
    let total = directories.iter().map(|one| one.sessions_len()).sum();
    let found = Rows::matching(
        total,
        all.filter(fits).take(if search.text.is_empty() {
            ROWS
        } else {
            usize::MAX
        }),
    );
    let row = |(directory, session): (&Arc<Directory>, &Session)| SessionRow {
        tenant: catalog
            .tenant(session.tenant)
            .map_or_else(String::new, |tenant| tenant.name.clone()),
        session: crate::show_session(catalog, directory, session),
    };
    let total = total.max(found.found);
    Rows {
        total,
        found: if search.text.is_empty() {
            total
        } else {
            found.found
        },
        rows: found.rows.into_iter().map(row).collect(),
    }
}

/// A function has the worst state of its rows.
fn functions(
    catalog: &Catalog,
    statuses: &BTreeMap<FunctionId, FunctionStatus>,
    rows: &StatusRows<'_>,
    departed: &BTreeSet<FunctionId>,
) -> Vec<FunctionRow> {
    let rows = catalog.functions().map(|function| {
        let status = statuses.get(&function.id).cloned().unwrap_or_default();
        let own = rows
            .range((function.id, "")..)
            .take_while(|(key, _)| key.0 == function.id);
        let rank = own
            .map(|(_, row)| State::of(&row.status))
            .min()
            .unwrap_or(State::of(&status));
        let tenant = catalog
            .tenant(function.tenant)
            .map(|tenant| tenant.name.clone())
            .unwrap_or_default();
        (
            rank.order(status.workers > 0 || departed.contains(&function.id)),
            FunctionRow {
                id: function.id,
                name: function.name.clone(),
                qualified_name: catalog.qualified_name(function.id),
                tenant,
                state: rank.name(),
                status,
            },
        )
    });
    let mut rows: Vec<_> = rows.collect();
    rows.sort_by(|(rank, row), (other_rank, other)| {
        (rank, &row.name).cmp(&(other_rank, &other.name))
    });
    rows.into_iter().map(|(_, row)| row).collect()
}

fn stale(seen: &ClusterView) -> String {
    let regions = seen
        .groups
        .iter()
        .filter(|group| group.number != 0 && !group.connected);
    match Vec::from_iter(regions.map(|group| group.name.as_str()))
        .join(", ")
        .as_str()
    {
        "" => String::new(),
        names => format!(
            "This node has no quorum in {names}, so the workers, slots and sessions below may be out of date."
        ),
    }
}

fn missing(admin: &crate::Context, catalog: &Catalog, seen: &ClusterView) -> Option<&'static str> {
    // A key's use is stored, so it outlasts a restart.
    let has_used_key = || {
        let mut keys = catalog
            .keys()
            .filter(|key| matches!(key.kind, KeyKind::Worker { .. }));
        keys.any(|key| key.times.used > 0)
    };
    match () {
        () if !seen.workers.is_empty() => None,
        () if admin.activity.workers.losses.has_seen_worker() || has_used_key() => None,
        () if catalog.tenants().next().is_none() => Some("tenant"),
        () if catalog.functions().next().is_none() => Some("function"),
        () if catalog.versions().next().is_none() => Some("version"),
        () => Some("worker"),
    }
}

fn regions(admin: &crate::Context, catalog: &Catalog, seen: &ClusterView) -> Vec<Region> {
    let groups: BTreeMap<_, _> = admin.cluster.regions().into_iter().collect();
    let living = seen.cluster.regions.iter().filter(|region| !region.gone);
    let regions = living.map(|region| {
        let nodes = seen.nodes.iter().filter(|node| node.region == region.name);
        let reachable = nodes.filter(|node| node.reachable);
        let workers: Vec<_> = seen
            .workers
            .iter()
            .filter(|worker| worker.region == region.name)
            .collect();
        let number = catalog.region_by_name(&region.name).map(|one| one.number);
        let directory = number.and_then(|number| groups.get(&number));
        let directory = directory.map(|group| group.state());
        let waiting = |directory: &Arc<Directory>| {
            let versions = catalog.versions();
            let waiting = versions.map(|version| u64::from(directory.queued(version.id)));
            waiting.sum()
        };
        Region {
            name: region.name.clone(),
            survive: region.survive.clone(),
            tolerates: tolerated_loss(seen, &region.name),
            rtt_us: reachable.map(|node| node.rtt_us).min(),
            workers: workers.len(),
            workers_ready: workers.iter().filter(|one| is_ready(one)).count(),
            slots: workers.iter().map(|one| u64::from(one.slots)).sum(),
            slots_used: workers.iter().map(|one| u64::from(one.slots_used)).sum(),
            sessions: directory.as_ref().map_or(0, |one| one.sessions_len()),
            waiting: directory.as_ref().map_or(0, waiting),
        }
    });
    regions.collect()
}

/// The largest loss after which the reachable voters of a region's directory are still a majority.
fn tolerated_loss(seen: &ClusterView, region: &str) -> &'static str {
    let Some(group) = seen
        .groups
        .iter()
        .find(|group| group.name == region && group.number != 0)
    else {
        return "nothing";
    };
    let voters = || {
        seen.nodes
            .iter()
            .filter(|node| node.reachable && group.voters.contains(&node.name))
    };
    let survives = |lost: &pb::Node| {
        2 * voters().filter(|node| node.region != lost.region).count() > group.voters.len()
    };
    match group.failure_tolerance {
        ..=0 => "nothing",
        _ if voters().all(survives) => "a region",
        _ => "a node",
    }
}
