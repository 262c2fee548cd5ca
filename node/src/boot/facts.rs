//! Collects the node's state for the ops port: readiness, Raft groups, workers, versions and disk usage.

use super::binary::Binary;
use super::parts::Parts;
use super::{client_probes, old_format, resources, warnings};
use crate::ops::Sources;
use crate::ops::overview::{
    FunctionFacts, NodeFacts, Overview, VERSIONS_MAX, VersionFacts, WORKERS_MAX, WorkerFacts,
};
use crate::ops::ready::{DirectoryFacts, Facts, GroupFacts};
use pontoon_admin::{CallFacts, Console, rejected_sidecars};
use pontoon_auth::Expiry;
use pontoon_health::{Activity, Counted, function_labels};
use pontoon_net::clock;
use pontoon_net::drain::{DrainControl, Draining, Stage};
use pontoon_net::metrics::Histogram;
use pontoon_net::tls::Certificate;
use pontoon_peer::Peers;
use pontoon_proto::id::{NodeId, VersionId};
use pontoon_proto::peer::{NodeState, node_state};
use pontoon_proxy::CatalogReplica as _;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::NodeStatus;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::session::State;
use pontoon_raft::group::{Group, Quorum};
use pontoon_raft::machine::Machine;
use std::collections::BTreeSet;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// The data sources of the ops port.
pub(super) fn sources(
    parts: &Parts,
    draining: Draining,
    switch: &DrainControl,
    questions: Option<Arc<pontoon_dns::Counters>>,
    console: Console,
) -> Sources {
    let storing = parts.cluster.clone();
    let drain = parts.drain.clone();
    let counters = parts.counters.clone();
    let traffic = parts.activity.traffic.clone();
    let catalog = parts.cluster.catalog().clone();
    let tls = parts.peers.tls().cloned();
    let front = parts.clients.frontend.clone();
    let acme = parts.config.acme.clone();
    let ordered = catalog.clone();
    Sources {
        // A supervisor restarts a node that fails this check. One that still serves could not start again.
        alive: Arc::new(
            move || match storing.storage_failure().filter(|_| !drain.is_serving()) {
                None => Ok(()),
                Some(error) => Err(format!(
                    "this node can no longer write to its data directory ({error}): free some space \
                 or repair the disk, and it restarts"
                )),
            },
        ),
        facts: facts(parts, draining, true),
        overview: overview(parts),
        readiness: parts.readiness.clone(),
        state: switch.state.clone(),
        metrics: parts.metrics.clone(),
        clients: Arc::new(move |page| {
            counters.render(page);
            traffic.render(&catalog.state(), page);
            if let Some(questions) = &questions {
                questions.render(page);
            }
        }),
        certificates: Arc::new(move || {
            let mut ends = Vec::new();
            if let Some(tls) = &tls {
                let expiry = tls.expiry();
                ends.extend([("node", expiry.node), ("ca", expiry.ca)]);
            }
            if let Some(front) = &front {
                ends.push(("client", front.expires()));
                let first = acme
                    .as_ref()
                    .and_then(|acme| acme.first_expiry(&ordered.state(), front));
                ends.extend(first.map(|first| ("public", first)));
            }
            ends
        }),
        tls: Certificate::of(parts.peers.tls().cloned(), parts.clients.frontend.clone()),
        console: Some(Arc::new(console)),
    }
}

/// A disk that has completed no write in this time has hung.
const HUNG_AFTER: Duration = Duration::from_secs(10);

/// Returns the handle that drains this node and reports its state.
pub(super) fn switch(parts: &Parts, draining: Draining) -> DrainControl {
    let settings = parts.config.agreed.clone();
    let acme_hosts = Vec::from_iter(parts.config.acme.iter().flat_map(|acme| acme.patterns()));
    let ready = ready(parts, draining);
    let trouble = trouble(parts);
    let warnings = warnings::of_node(parts);
    let cluster = parts.cluster.clone();
    let peers = parts.peers.clone();
    let config = parts.config.clone();
    let dns = parts.dns.clone();
    let probes = client_probes::watch(config.clone(), cluster.clone(), peers.clone());
    let activity = parts.activity.clone();
    let in_flight = parts.in_flight.clone();
    let upgrade = parts.upgrade;
    let binary = parts.binary.clone();
    let retired = parts.retired.clone();
    let reloading = parts.reloading.clone();
    parts.drain.switch(move |drain| {
        let is_waiting = drain.stopping || drain.stage() == node_state::Stage::Draining;
        let disk = disk_trouble(&cluster);
        let probes = probes.borrow().clone();
        let reloading = reloading.load(Ordering::Acquire);
        let mut state = NodeState {
            // Clients wait for a successor that is still starting.
            ready: ready() || reloading,
            reloading,
            processes: retired.describe(),
            users: if is_waiting {
                in_flight.users()
            } else {
                Vec::new()
            },
            has_lost_disk: disk.is_some(),
            has_full_disk: disk.as_ref().map(|_| {
                cluster
                    .storage_failure()
                    .is_some_and(|failure| failure.is_full)
            }),
            trouble: disk.or_else(&trouble).unwrap_or_default(),
            warnings: warnings(),
            notes: rejected_sidecars(&cluster, &activity),
            upgrade: Some(upgrade.report()),
            settings: settings.clone(),
            acme_hosts: acme_hosts.clone(),
            location: config.location.map(Into::into),
            has_geo_database: dns.as_ref().is_some_and(pontoon_dns::Server::has_database),
            wants_client_probes: config.wants_client_probes,
            reached_clients: probes.clients.reached,
            unreached_clients: probes.clients.unreached,
            name_server: client_probes::name_server(&config),
            reached_name_servers: probes.name_servers.reached,
            unreached_name_servers: probes.name_servers.unreached,
            unreachable: peers
                .unreachable()
                .iter()
                .map(|node| u64::from(node.0))
                .collect(),
            ..drain
        };
        state.notes.extend(binary.as_ref().and_then(Binary::note));
        add_group(&mut state, cluster.catalog());
        for (_, group) in cluster.regions() {
            add_group(&mut state, &group);
        }
        state
    })
}

fn add_group<M: Machine>(state: &mut NodeState, group: &Group<M>) {
    let number = u32::from(group.id().number());
    if group.connected() {
        state.connected_groups.push(number);
    } else if let Some(error) = group.status().failed {
        state.disconnected_groups.insert(number, error);
    } else if group.quorum() >= Quorum::Down {
        state.disconnected_groups.insert(number, String::new());
    }
}

/// The failure of this node's disk, if any, for `pontoon cluster health`.
fn disk_trouble(cluster: &Cluster) -> Option<String> {
    if let Some(why) = cluster.storage_failure() {
        return Some(format!(
            "it can no longer write to its data directory: {why}"
        ));
    }
    let regions = cluster.regions();
    let hangs = cluster.catalog().has_stalled_write(HUNG_AFTER)
        || regions
            .iter()
            .any(|(_, group)| group.has_stalled_write(HUNG_AFTER));
    hangs.then(|| format!("a write to its data directory has hung for over {HUNG_AFTER:?}"))
}

/// Any other problem that keeps this node from working.
fn trouble(parts: &Parts) -> impl Fn() -> Option<String> + Send + Sync + 'static {
    let tls = parts.peers.tls().cloned();
    let freshness = parts.replicas.freshness.clone();
    let authority = parts.authority.clone();
    let cluster = parts.cluster.clone();
    move || {
        let expired = || {
            let until = tls.as_ref().filter(|tls| tls.has_expired())?.expiry().node;
            Some(format!("its certificate expired on {}", clock::date(until)))
        };
        let stale = || old_format::trouble(&cluster).or_else(|| freshness.trouble());
        let token = || match authority.as_ref()?.expiry()? {
            Expiry::Soon(_) => None,
            Expiry::Past(at) => Some(format!(
                "its token for the authority expired at {}, so calls with that system's keys fail",
                clock::utc(at)
            )),
        };
        expired().or_else(stale).or_else(token)
    }
}

/// Whether this node is ready for traffic.
pub(super) fn ready(
    parts: &Parts,
    draining: Draining,
) -> impl Fn() -> bool + Send + Sync + 'static {
    let facts = facts(parts, draining, false);
    let readiness = parts.readiness.clone();
    move || readiness.evaluate(&facts()).ready
}

/// The reasons why it is not.
pub(super) fn why_not_ready(parts: &Parts) -> String {
    parts
        .readiness
        .evaluate(&facts(parts, parts.drain.stages().listener(), false)())
        .why_not
        .join("; ")
}

/// The inputs of the readiness check. `counted` adds worker and session counts, which requires a scan of each
/// directory.
fn facts(parts: &Parts, draining: Draining, counted: bool) -> Arc<dyn Fn() -> Facts + Send + Sync> {
    let cluster = parts.cluster.clone();
    let peers = parts.peers.clone();
    let members = parts.config.members.clone();
    let listening = parts.listening.clone();
    let replicas = parts.replicas.clone();
    let began = clock::now();
    Arc::new(move || {
        let catalog = cluster.catalog().state();
        let configured: std::collections::BTreeSet<_> =
            members.iter().map(|member| &member.region).collect();
        let draining = draining.stage() > Stage::Serving;
        Facts {
            // A draining node has closed its ports; `draining` says so already.
            listening: draining || listening.load(Ordering::Relaxed),
            age: began.elapsed(),
            founding: cluster.catalog().state().members().next().is_none(),
            stale: replicas.stale(),
            is_expired: peers.tls().is_some_and(|tls| tls.has_expired()),
            draining,
            groups: groups(&cluster, &peers, &catalog, counted),
            groups_expected: 1 + catalog.regions().count().max(configured.len()),
        }
    })
}

fn groups(cluster: &Cluster, peers: &Peers, catalog: &Catalog, counted: bool) -> Vec<GroupFacts> {
    let mut facts = vec![one("catalog".into(), cluster.catalog(), peers, catalog)];
    for (region, group) in cluster.regions() {
        let name = catalog
            .region(region)
            .map_or_else(|| region.to_string(), |region| region.name.clone());
        facts.push(GroupFacts {
            directory: counted.then(|| count(&group)),
            ..one(name, &group, peers, catalog)
        });
    }
    facts
}

fn one<M: Machine>(name: String, group: &Group<M>, peers: &Peers, catalog: &Catalog) -> GroupFacts {
    let status = group.status();
    let node_name = |id: NodeId| {
        catalog
            .node(id)
            .map_or_else(|| format!("node {id}"), |node| node.name.clone())
    };
    GroupFacts {
        name,
        leader: status.leader.map(node_name),
        connected: group.connected(),
        unreached: !group.was_reached(),
        term: status.term,
        last_log: status.last_log,
        committed: status.committed,
        applied: status.applied,
        voters: status.voters.len() as u32,
        failure_tolerance: peers.failure_tolerance(group),
        directory: None,
    }
}

fn count(group: &Group<Directory>) -> DirectoryFacts {
    let state = group.state();
    let mut facts = DirectoryFacts::default();
    for worker in state.workers() {
        let ready = worker.draining.is_empty() && state.attached(worker).next().is_some();
        if ready {
            facts.workers_ready += 1;
            facts.slots_free += u64::from(worker.slots.saturating_sub(state.slots_used(worker.id)));
        } else {
            facts.workers_other += 1;
        }
    }
    for session in state.sessions() {
        match (&session.state, state.hold(session)) {
            (State::Queued(_) | State::Next(..), _) => facts.sessions_queued += 1,
            (State::Left(_, left), _) if left.takeable => facts.sessions_left += 1,
            (_, Some(_)) => facts.sessions_held += 1,
            (_, None) => facts.sessions_bound += 1,
        }
    }
    facts
}

/// Collects the state of the other nodes, the versions and the disk.
fn overview(parts: &Parts) -> Arc<dyn Fn() -> Overview + Send + Sync> {
    let cluster = parts.cluster.clone();
    let peers = parts.peers.clone();
    let activity = parts.activity.clone();
    let data = parts.config.data_dir.clone();
    let versions = versions(parts);
    Arc::new(move || {
        let catalog = cluster.catalog().state();
        let nodes = catalog.nodes();
        let nodes = nodes.filter(|node| node.status != NodeStatus::Removed);
        let nodes = nodes.map(|node| NodeFacts {
            name: node.name.clone(),
            region: catalog
                .region(node.region)
                .map_or_else(|| node.region.to_string(), |region| region.name.clone()),
            reachable: peers.answers(node.at.node),
            detour: peers
                .detour(node.at.node)
                .and_then(|detour| Some((catalog.node(detour.via)?.name.clone(), detour.cause))),
        });
        Overview {
            nodes: nodes.collect(),
            versions: versions(),
            workers: workers(&cluster, &activity),
            disk: resources::disk(&data),
            functions: functions(&CallFacts::collect(&cluster, &peers, &activity), &catalog),
            commits: commits(&cluster, &catalog),
            syncs: cluster.sync_durations(),
        }
    })
}

fn functions(calls: &CallFacts, catalog: &Catalog) -> Vec<FunctionFacts> {
    let statuses = calls.function_statuses().into_iter().take(VERSIONS_MAX);
    let facts = statuses.map(|(id, status)| FunctionFacts {
        labels: function_labels(catalog, id, &id.to_string())
            .map(|(label, value)| (label, value.to_owned())),
        status,
    });
    facts.collect()
}

fn commits(cluster: &Cluster, catalog: &Catalog) -> Vec<(String, Arc<Histogram>)> {
    let regions = cluster.regions().into_iter();
    let regions = regions.filter_map(|(number, group)| {
        Some((
            catalog.region(number)?.name.clone(),
            group.commit_durations(),
        ))
    });
    regions
        .chain([("catalog".to_owned(), cluster.catalog().commit_durations())])
        .collect()
}

fn workers(cluster: &Cluster, activity: &Activity) -> Vec<WorkerFacts> {
    let mut workers = Vec::new();
    for state in cluster.local_directories() {
        let room = WORKERS_MAX - workers.len();
        workers.extend(state.workers().take(room).map(|worker| {
            let contact = state.contact(worker.id);
            WorkerFacts {
                id: worker.id,
                name: worker.name.to_string(),
                host: state
                    .sidecar_host(worker.id)
                    .map(|host| host.name.clone())
                    .unwrap_or_default(),
                unreachable: state.is_unreachable(worker.id),
                round_trip: contact.map(|one| std::time::Duration::from_micros(one.round_trip_us)),
                resumed_tunnels: contact.map_or(0, |one| one.resumed_tunnels),
                problem: activity.workers.problem(worker.id).unwrap_or_default(),
            }
        }));
    }
    workers
}

/// Collects every version that has a worker or a waiting call.
pub(super) fn versions(parts: &Parts) -> impl Fn() -> Vec<VersionFacts> + Send + Sync + 'static {
    let cluster = parts.cluster.clone();
    let activity = parts.activity.clone();
    let waits = parts.waits.clone();
    move || {
        let mut versions = count_versions(&cluster, &activity, &cluster.catalog().state());
        waits.note(&mut versions);
        versions
    }
}

fn count_versions(cluster: &Cluster, activity: &Activity, catalog: &Catalog) -> Vec<VersionFacts> {
    let directories = cluster.local_directories();
    let sum = |count: fn(&Directory, VersionId) -> u32, version| {
        let counts = directories.iter().map(|one| count(one, version));
        counts.map(u64::from).sum::<u64>()
    };
    // Only versions in use are visited, so that the webhook's polling costs nothing for a large catalog.
    let mut in_use: BTreeSet<VersionId> = directories
        .iter()
        .flat_map(|one| one.versions_in_use())
        .collect();
    in_use.extend(
        activity
            .calls
            .totals()
            .into_keys()
            .filter_map(|counted| match counted {
                Counted::Waiting(version) => Some(version),
                _ => None,
            }),
    );
    let versions = in_use.into_iter().filter_map(|id| {
        let version = catalog.version(id)?;
        // Stateless calls are not recorded in a directory.
        let stateless = catalog.stateless(id);
        let calls = |of| {
            if stateless {
                activity.calls.total(of)
            } else {
                0
            }
        };
        let waiting = sum(Directory::queued, id) + activity.calls.total(Counted::Waiting(id));
        let has_worker = directories.iter().any(|one| one.has_worker(id));
        (has_worker || waiting > 0).then(|| VersionFacts {
            function: version.function,
            version: id,
            waiting,
            waited: Duration::ZERO,
            slots_free: sum(Directory::free_slots, id).saturating_sub(calls(Counted::Version(id))),
        })
    });
    versions.take(VERSIONS_MAX).collect()
}
