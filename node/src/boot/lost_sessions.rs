//! Recovers a directory whose only copy was damaged, if this node is the whole cluster (O-DMG-1b).
//!
//! `pontoon region recover` asks an operator, because another node may have a better replica. Here there is no other.

use pontoon_peer::Peers;
use pontoon_proto::id::GroupId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, Region, Reply};
use pontoon_raft::cluster::Cluster;
use std::time::Duration;

/// The timeout of one read or write of the catalog. The caller retries.
const WITHIN: Duration = Duration::from_secs(2);

/// Starts a new, empty generation of each such directory. `known` is the local replica of the catalog.
pub(super) async fn recover(known: &Catalog, cluster: &Cluster, peers: &Peers) {
    let me = cluster.at().node;
    // A removed node keeps its replicas until it exits.
    let is_alone = |catalog: &Catalog| {
        catalog.members().map(|node| node.at.node).eq([me])
            && catalog
                .nodes()
                .all(|node| node.at.node == me || peers.last_ping_error(node.at.node).is_some())
    };
    if !is_alone(known) || !known.regions().any(|region| is_wiped(region, cluster)) {
        return;
    }
    // The local replica may be replaying the time before other nodes joined.
    let current = cluster.catalog().read(WITHIN).await;
    let Some(catalog) = current.ok().filter(|catalog| is_alone(catalog)) else {
        return;
    };
    for region in catalog.regions().filter(|region| is_wiped(region, cluster)) {
        let command = Command::RecoverRegion {
            region: region.number,
            generation: catalog.next_generation(region),
            seed: me,
            actor: "autopilot".to_owned(),
        };
        let proposed = cluster.catalog().propose(command, WITHIN).await;
        if proposed.is_ok_and(|proposed| proposed.reply == Reply::Done) {
            tracing::error!(
                region = region.name,
                "the region's sessions were lost, because their only copy was damaged; new sessions can open. Check this machine's disk"
            );
        }
    }
}

/// Whether this node has wiped its replica of a region's current generation, and received nothing since.
fn is_wiped(region: &Region, cluster: &Cluster) -> bool {
    let record = cluster.identity().replica(GroupId::Region(region.number));
    let was_wiped = record.is_some_and(|record| {
        record.generation == region.generation && record.damages > 0 && !record.holds
    });
    was_wiped
        && cluster
            .region(region.number)
            .is_some_and(|group| group.status().voters.is_empty())
}
