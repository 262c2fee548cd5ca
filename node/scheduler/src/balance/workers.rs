//! Lists the workers of a stateless version for the balancer, with their distance, from the local views of the
//! directories of the regions where it may run.

use super::worker::WorkerInfo;
use crate::admission;
use crate::admission::route::Candidate;
use pontoon_net::clock;
use pontoon_peer::Peers;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::directory::Directory;
use pontoon_tunnel::WorkerPort;
use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Distances are rounded up to multiples of this, so that load decides between workers that are about equally far.
const DISTANCE_STEP: Duration = Duration::from_millis(5);

/// The assumed distance of a region that has not been measured.
const UNKNOWN_DISTANCE: Duration = Duration::from_millis(100);

/// The states from which a list was read.
pub(super) struct Sources {
    catalog: Weak<Catalog>,
    directories: Vec<Weak<Directory>>,
    /// Round trips change without a commit, and keys expire at whole seconds.
    unix_seconds: u64,
}

impl Sources {
    pub(super) fn of(cluster: &Cluster) -> Self {
        Self {
            catalog: Arc::downgrade(&cluster.local_catalog()),
            directories: cluster
                .local_directories()
                .iter()
                .map(Arc::downgrade)
                .collect(),
            unix_seconds: clock::unix_seconds(),
        }
    }

    /// Whether a list from these sources may stand for one from `later`.
    pub(super) fn are_current(&self, later: &Self) -> bool {
        let [before, after] = [self, later].map(|one| one.directories.iter().map(Weak::as_ptr));
        self.unix_seconds == later.unix_seconds
            && self.catalog.ptr_eq(&later.catalog)
            && before.eq(after)
    }
}

/// The workers of a version, as a node in the region named `own` sees them.
pub(super) fn list(
    cluster: &Cluster,
    port: &WorkerPort,
    own: &str,
    id: VersionId,
) -> BTreeMap<WorkerId, WorkerInfo> {
    let catalog = cluster.catalog().state();
    let now = clock::unix_seconds();
    let own_number = catalog.region_by_name(own).map(|region| region.number);
    let version = catalog.version(id).map_or(&[][..], std::slice::from_ref);
    let mut known = BTreeMap::new();
    for (Candidate { region, .. }, group) in admission::candidates(cluster, own, version) {
        let state = cluster.local_directory(&group);
        let workers = || {
            state
                .workers()
                .filter(|worker| worker.version == id && !worker.lost)
        };
        let attached = workers().flat_map(|worker| state.attached(worker));
        let distance = if own_number == Some(region) {
            Some(Duration::ZERO)
        } else {
            attached.filter_map(|at| port.nodes.distance(at.node)).min()
        };
        let steps = distance
            .unwrap_or(UNKNOWN_DISTANCE)
            .as_millis()
            .div_ceil(DISTANCE_STEP.as_millis());
        let node_round_trip = DISTANCE_STEP * steps as u32;
        for worker in workers() {
            // The directory records the drain for a revoked key only while it has a quorum.
            let key = state.worker_key(worker.id).and_then(|id| catalog.key(id));
            let open = key.is_none_or(|key| key.is_valid(now))
                && worker.draining.is_empty()
                && state.attached(worker).next().is_some();
            let reported = state
                .contact(worker.id)
                .map(|contact| Duration::from_micros(contact.round_trip_us));
            known.insert(
                worker.id,
                WorkerInfo {
                    region,
                    slots: worker.slots,
                    round_trip: port
                        .sidecars
                        .round_trip(worker.id)
                        .or(reported)
                        .unwrap_or_default(),
                    open,
                    node_round_trip,
                    spare_after: state.spare_after(worker.id),
                },
            );
        }
    }
    known
}

/// The workers of a version with this id, name or host. One that is unreachable counts only if no other matches, because a
/// machine that has restarted has its old worker too for a while.
pub(super) fn named(
    cluster: &Cluster,
    peers: &Peers,
    version: VersionId,
    name: &str,
) -> Vec<WorkerId> {
    let id = name.parse().ok();
    let mut found = Vec::new();
    for state in cluster.local_directories() {
        let workers = state.workers().filter(|worker| {
            let has_host = || {
                state
                    .sidecar_host(worker.id)
                    .is_some_and(|host| host.name.eq_ignore_ascii_case(name))
            };
            worker.version == version
                && !worker.lost
                && !name.is_empty()
                && (id == Some(worker.id) || *worker.name == *name || has_host())
        });
        // Without a quorum, the replica keeps the attachments at dead nodes.
        let is_attached = |worker| state.attached(worker).any(|at| peers.answers(at.node));
        found.extend(workers.map(|worker| (worker.id, is_attached(worker))));
    }
    let any_attached = found.iter().any(|(_, is_attached)| *is_attached);
    found.retain(|(_, is_attached)| *is_attached == any_attached);
    found.into_iter().map(|(id, _)| id).collect()
}
