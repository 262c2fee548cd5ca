//! Decides how a node without a quorum responds to DNS queries and regional health checks (O-DNS-1).
//!
//! It can't distinguish a partition from the failure of the other nodes, so it decides by the cluster's layout. With
//! three regions, the others have a quorum without this one, and serve its clients better. With fewer, this node may be
//! the only survivor. It also stays in DNS if its sidecars reach no quorum in other regions.

use pontoon_dns::Isolation;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::group::Quorum;
use pontoon_tunnel::WorkerPort;
use std::collections::BTreeSet;

/// With at least this many regions, none has a majority of the catalog's voters.
const REGIONS_MIN: usize = 3;

/// This node's isolation. `may_withdraw` is `cluster.withdraw_without_quorum`.
pub(super) fn of(cluster: &Cluster, may_withdraw: bool, port: Option<&WorkerPort>) -> Isolation {
    if cluster.catalog().quorum() < Quorum::Isolated {
        return Isolation::None;
    }
    let catalog = cluster.catalog().state();
    let regions: BTreeSet<_> = catalog.members().map(|node| node.region).collect();
    let mut directories = cluster.regions().into_iter();
    let opens_sessions = directories.any(|(_, group)| group.quorum() < Quorum::Isolated);
    if regions.len() < REGIONS_MIN || opens_sessions {
        Isolation::Serving
    } else if !may_withdraw {
        Isolation::None
    } else if port.is_some_and(|port| !port.regions_without_quorum().is_empty()) {
        Isolation::FailingOpen
    } else {
        Isolation::Withdrawn
    }
}
