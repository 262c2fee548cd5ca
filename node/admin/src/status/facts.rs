//! Collects the snapshot of a running node from which the status rules decide.

use crate::Context;
use pontoon_health::{Activity, Counted, Departure, Failures, Model, Problem, Suspect, Traffic};
use pontoon_net::clock;
use pontoon_peer::Peers;
use pontoon_proto::id::{FunctionId, NodeId, RegionId, WorkerId};
use pontoon_proto::peer::{NodeState, Warning};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::worker::Worker;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::time::Instant;

/// Everything that the cluster's warnings and notes depend on.
pub(crate) struct Facts {
    pub(super) calls: CallFacts,
    /// The committed catalog.
    pub(super) catalog: Arc<Catalog>,
    /// This node.
    pub(super) own: NodeId,
    /// The reports of this node, and of the members that respond.
    pub(super) states: BTreeMap<NodeId, NodeState>,
    /// The machines that have left without a drain, newest first.
    pub(super) losses: Vec<Departure>,
    pub(super) now: Instant,
    pub(super) unix_now: u64,
}

/// The workers and the calls of the whole cluster. Its size grows with those, not with the catalog.
pub struct CallFacts {
    /// The catalog, with the model lists of the workers that are attached here.
    pub(crate) catalog: Arc<Catalog>,
    /// The directories, with those workers.
    pub(super) directories: Vec<Arc<Directory>>,
    /// The regions whose directory has no quorum here.
    pub(super) stale_regions: BTreeSet<RegionId>,
    /// The nodes that respond, including this one.
    pub(super) responding: BTreeSet<NodeId>,
    /// The stateless calls that are in flight or waiting.
    pub(super) counts: BTreeMap<Counted, u64>,
    pub(super) failures: BTreeMap<(FunctionId, Model), Failures>,
    pub(super) problems: BTreeMap<WorkerId, Problem>,
    /// For each of those workers, the user who has had all of its failures, and those of its affected models.
    pub(super) suspects: BTreeMap<WorkerId, Suspect>,
}

impl Facts {
    pub(crate) fn collect(context: &Context) -> Self {
        let catalog = context.catalog();
        let own = context.cluster.at().node;
        let members = BTreeSet::from_iter(catalog.members().map(|node| node.at.node).chain([own]))
            .into_iter();
        Self {
            own,
            calls: context.call_facts(),
            states: members
                .filter_map(|node| Some((node, context.state_of(node)?)))
                .collect(),
            catalog,
            losses: context.activity.workers.losses.list(),
            now: clock::now(),
            unix_now: clock::unix_seconds(),
        }
    }
}

impl Context {
    pub(crate) fn call_facts(&self) -> CallFacts {
        CallFacts::collect(&self.cluster, &self.peers, &self.activity)
    }
}

impl CallFacts {
    /// Takes the snapshot.
    pub fn collect(cluster: &Cluster, peers: &Peers, activity: &Activity) -> Self {
        let directories = cluster.local_directories();
        let mut problems = BTreeMap::new();
        let mut suspects = BTreeMap::new();
        for worker in directories.iter().flat_map(|directory| directory.workers()) {
            if let Some(problem) = activity.workers.problem(worker.id) {
                suspects.extend(
                    suspect(&activity.traffic, worker, &problem).map(|user| (worker.id, user)),
                );
                problems.insert(worker.id, problem);
            }
        }
        let stale = cluster
            .regions()
            .into_iter()
            .filter(|(_, group)| !group.connected());
        let others = peers
            .known()
            .into_iter()
            .filter(|node| peers.state(*node).is_some());
        Self {
            catalog: cluster.local_catalog(),
            directories,
            stale_regions: stale.map(|(region, _)| region).collect(),
            responding: others.chain([cluster.at().node]).collect(),
            counts: activity.calls.totals(),
            failures: activity.traffic.failures(),
            problems,
            suspects,
        }
    }

    pub(super) fn count(&self, of: Counted) -> u64 {
        self.counts.get(&of).copied().unwrap_or(0)
    }
}

/// Collects the sidecars that this node has rejected, and returns a note for each host.
pub fn rejected_sidecars(cluster: &Cluster, activity: &Activity) -> Vec<Warning> {
    let workers_of = |host: &str| {
        let mut workers = BTreeSet::new();
        for directory in cluster.local_directories() {
            // During an upgrade, the other nodes still serve an old sidecar.
            let is_there = |id: &_| {
                directory.sidecar_host(*id).is_some_and(|one| {
                    one.name == host && pontoon_health::floor::is_served(&one.build)
                })
            };
            workers.extend(directory.workers().map(|worker| worker.id).filter(is_there));
        }
        workers
    };
    let rejected = activity.workers.rejected.list(workers_of);
    rejected
        .into_iter()
        .map(|(host, reason)| super::rejected_sidecars::note(host, &reason))
        .collect()
}

fn suspect(traffic: &Traffic, worker: &Worker, problem: &Problem) -> Option<Suspect> {
    let models = problem.models_with_failed_calls().into_iter();
    let mut users = models.map(|model| traffic.suspect_at(worker.id, &(worker.function, model)));
    let first = users.next()??;
    users
        .all(|other| other.is_some_and(|other| other.name == first.name))
        .then_some(first)
}
