//! Starts the DNS server, and supplies its snapshots of the cluster: the catalog's regions and nodes, and the readiness
//! that each node last reported. A snapshot reads only local memory.

use super::facts;
use super::parts::Parts;
use crate::config::location::Location;
use crate::config::raw::DNS_ZONE;
use crate::dns::{self, Counters, Member, Region, Report, Snapshot, Sockets};
use pontoon_net::drain::Draining;
use pontoon_proto::id::NodeId;
use pontoon_proxy::peer::Peers;
use pontoon_raft::catalog::command::{Node, NodeStatus};
use std::sync::Arc;

/// Starts the DNS server if it is configured.
pub(super) fn serve(
    parts: &Parts,
    sockets: Option<Sockets>,
    draining: Draining,
) -> Option<Arc<Counters>> {
    Some(
        parts
            .dns
            .as_ref()?
            .start(sockets?, observer(parts, draining)),
    )
}

fn observer(parts: &Parts, draining: Draining) -> dns::Observe {
    let cluster = parts.cluster.clone();
    let peers = parts.peers.clone();
    let region = parts.config.region.clone();
    let location = parts.config.location;
    let replicas = parts.replicas.clone();
    let ready = facts::ready(parts, draining);
    Arc::new(move || {
        let catalog = cluster.catalog().state();
        let here = cluster.at().node;
        let ready = ready();
        let regions = catalog.regions().filter(|region| !region.is_removed);
        let nodes = catalog.members().map(|node| Member {
            report: if node.at.node == here {
                Some(Report {
                    ready,
                    serves_dns: true,
                    location,
                })
            } else {
                report(&peers, node.at.node)
            },
            ..member(node)
        });
        Snapshot {
            own: catalog.region_by_name(&region).map(|own| own.number),
            ready,
            isolation: replicas.isolation(),
            heartbeat_age: cluster.catalog().heartbeat_age(),
            regions: regions
                .map(|region| Region {
                    number: region.number,
                    name: region.name.clone(),
                    nearest: region.nearest.clone(),
                })
                .collect(),
            nodes: nodes.collect(),
        }
    })
}

/// A node's state according to its last ping response.
pub(super) fn report(peers: &Peers, node: NodeId) -> Option<Report> {
    peers.state(node).map(|state| Report {
        ready: state.ready,
        serves_dns: state.settings.contains_key(DNS_ZONE),
        location: (state.location).and_then(|set| Location::new(set.latitude, set.longitude)),
    })
}

fn member(node: &Node) -> Member {
    Member {
        number: node.at.node,
        name: node.name.clone(),
        region: node.region,
        // In the order of `Service::ALL`.
        advertised: [&node.client, &node.worker, &node.peer, &node.admin].map(String::clone),
        report: None,
        dead: node.status == NodeStatus::Dead,
    }
}
