//! Starts the DNS server, and supplies its snapshots of the cluster: the catalog's regions and nodes, and the readiness
//! that each node last reported. A snapshot reads only local memory.

use super::drain::BrowserNotice;
use super::facts;
use super::parts::Parts;
use crate::config::Config;
use crate::config::raw::DNS_ZONE;
use pontoon_dns::{Counters, Isolation, Location, Member, Region, Report, Snapshot, Sockets};
use pontoon_net::drain::Draining;
use pontoon_peer::Peers;
use pontoon_proto::id::NodeId;
use pontoon_raft::catalog::command::{Node, NodeStatus};
use pontoon_raft::cluster::Cluster;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// How long browsers keep an address, whatever its TTL.
pub(super) const BROWSER_CACHE: Duration = Duration::from_secs(60);

/// Starts the DNS server if it is configured.
pub(super) fn serve(
    parts: &Parts,
    sockets: Option<Sockets>,
    draining: Draining,
) -> Option<Arc<Counters>> {
    let dns = parts.dns.clone()?;
    let counters = dns.start(observer(parts, draining));
    if let Some(sockets) = sockets {
        parts.spawn_when_active("DNS", async move { dns.listen(sockets) });
    }
    Some(counters)
}

fn observer(parts: &Parts, draining: Draining) -> pontoon_dns::Observe {
    let cluster = parts.cluster.clone();
    let peers = parts.peers.clone();
    let region = parts.config.region.clone();
    let location = parts.config.location;
    let replicas = parts.replicas.clone();
    let port = parts.port.clone();
    let ready = facts::ready(parts, draining);
    Arc::new(move || {
        let catalog = cluster.catalog().state();
        let here = cluster.at().node;
        let ready = ready();
        let isolation = replicas.isolation();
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
            isolation,
            without_quorum: if isolation == Isolation::FailingOpen {
                port.regions_without_quorum()
            } else {
                BTreeSet::new()
            },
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

/// Browsers try a region's other addresses by themselves, so they need their notice only for a move to another region (O-DRN-1h).
pub(super) fn browser_notice(cluster: Cluster, peers: Peers, config: Arc<Config>) -> BrowserNotice {
    Box::new(move || {
        let applies = config.limits.drain_notice_ms.is_none()
            && moves_clients_away(&cluster, &peers, &config);
        BROWSER_CACHE * u32::from(applies)
    })
}

/// Whether the nodes' DNS servers will lead this node's clients to another region once it is not ready.
fn moves_clients_away(cluster: &Cluster, peers: &Peers, config: &Config) -> bool {
    let catalog = cluster.catalog().state();
    let own = catalog.region_by_name(&config.region).map(|own| own.number);
    let others = catalog
        .members()
        .filter(|node| node.at.node != cluster.at().node);
    let reports =
        Vec::from_iter(others.filter_map(|node| Some((node.region, report(peers, node.at.node)?))));
    let ready = || reports.iter().filter(|(_, report)| report.ready);
    (config.dns_service.is_some() || reports.iter().any(|(_, report)| report.serves_dns))
        && ready().next().is_some()
        && ready().all(|(region, _)| Some(*region) != own)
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
