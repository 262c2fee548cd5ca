//! Probes the client addresses and the DNS servers of the other nodes, because a node can't test its own from the outside (O-WRN-5).
//!
//! Each node reports its results with its state, and `admin/src/status/probes.rs` compares them.

use crate::config::Config;
use crate::config::raw::host_of;
use futures::future::join_all;
use pontoon_net::socket::{self, TcpStream};
use pontoon_net::{clock, tasks};
use pontoon_peer::Peers;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::NameServer;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::Node;
use pontoon_raft::cluster::Cluster;
use pontoon_schema::node_config::DNS_PORT;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use trust_dns_resolver::proto::rr::Name;

/// Two failed probes in a row are reported, so within twice the sum of these: 22 s. The timeout allows for a lost packet.
const INTERVAL: Duration = Duration::from_secs(8);
const TIMEOUT: Duration = Duration::from_secs(3);

/// The node numbers by the result of their probes.
#[derive(Clone, Debug, Default)]
pub(super) struct Results {
    pub(super) reached: Vec<u64>,
    pub(super) unreached: Vec<u64>,
    /// Those whose last probe has failed.
    failed: BTreeSet<NodeId>,
}

impl Results {
    /// The results after one more round, which has `None` for a node that can't be probed.
    fn after(&self, round: Vec<Option<(NodeId, bool)>>) -> Self {
        // A node that has been reached and is now drained or stopped still shows that this one's probes can succeed.
        let is_skipped = |number: &u64| {
            round
                .iter()
                .flatten()
                .all(|(node, _)| u64::from(node.0) != *number)
        };
        let mut results = Self {
            reached: Vec::from_iter(self.reached.iter().copied().filter(is_skipped)),
            ..Self::default()
        };
        for (node, is_open) in round.into_iter().flatten() {
            if is_open {
                results.reached.push(node.0.into());
                continue;
            }
            results.failed.insert(node);
            if self.failed.contains(&node) {
                results.unreached.push(node.0.into());
            }
        }
        results
    }
}

/// The results for both kinds of port.
#[derive(Clone, Debug, Default)]
pub(super) struct Probes {
    pub(super) clients: Results,
    pub(super) name_servers: Results,
}

/// This node's DNS server, unless only this machine can reach it.
pub(super) fn name_server(config: &Config) -> Option<NameServer> {
    let service = config.dns_service.as_ref()?;
    (!service.listen.ip().is_loopback()).then(|| NameServer {
        zone: service.zone.name.to_ascii(),
        port: service.listen.port().into(),
    })
}

/// Starts a task that keeps the results current.
pub(super) fn watch(
    config: Arc<Config>,
    cluster: Cluster,
    peers: Peers,
) -> watch::Receiver<Probes> {
    let (sender, receiver) = watch::channel(Probes::default());
    // The simulated network can't connect without the server noticing.
    if pontoon_net::host::is_simulated() {
        return receiver;
    }
    tasks::spawn(tasks::Kind::Worker, "client probes", async move {
        while !sender.is_closed() {
            let catalog = cluster.catalog().state();
            let mut clients = Vec::new();
            let mut name_servers = Vec::new();
            for node in catalog
                .members()
                .filter(|node| node.at.node != cluster.at().node)
            {
                let state = peers
                    .state(node.at.node)
                    .filter(|state| state.wants_client_probes);
                if let Some(state) = state.filter(|_| !is_shared(node, &catalog, &config)) {
                    let number = node.at.node;
                    // A drained node closes its client port, and still serves DNS.
                    clients.extend(
                        state
                            .ready
                            .then(|| probe(number, node.client.clone(), is_open)),
                    );
                    name_servers.extend(state.name_server.clone().map(|server| {
                        probe(number, node.client.clone(), move |socket| {
                            serves_dns(socket.ip(), server.clone())
                        })
                    }));
                }
            }
            drop(catalog);
            let (clients, name_servers) = tokio::join!(join_all(clients), join_all(name_servers));
            sender.send_modify(|probes| {
                probes.clients = probes.clients.after(clients);
                probes.name_servers = probes.name_servers.after(name_servers);
            });
            pontoon_raft::wakes::pause(INTERVAL).await;
        }
    });
    receiver
}

/// Whether a node's client address may lead to other nodes too.
fn is_shared(node: &Node, catalog: &Catalog, config: &Config) -> bool {
    let mut others = catalog
        .members()
        .filter(|other| other.at.node != node.at.node);
    host_of(&node.client) == config.cluster_host
        || others.any(|other| other.client.eq_ignore_ascii_case(&node.client))
}

/// Returns whether any of a node's addresses passes a `test`. `None` if this machine can't tell: the address is loopback, has no
/// route from here, or is a name that only clients can resolve.
async fn probe<F: Future<Output = Option<bool>>>(
    node: NodeId,
    address: String,
    test: impl Fn(SocketAddr) -> F,
) -> Option<(NodeId, bool)> {
    let sockets = clock::within(TIMEOUT, socket::resolve(&address))
        .await?
        .ok()?;
    let remote = sockets
        .into_iter()
        .filter(|socket| !socket.ip().is_loopback());
    let results = Vec::from_iter(remote.map(test));
    Some((node, join_all(results).await.into_iter().flatten().max()?))
}

async fn is_open(socket: SocketAddr) -> Option<bool> {
    succeeds(TcpStream::probe(socket)).await
}

/// A server on another port than 53 may be behind a port forwarding, or behind another DNS server.
async fn serves_dns(ip: IpAddr, server: NameServer) -> Option<bool> {
    let zone = Name::from_ascii(&server.zone).ok()?;
    let ports = BTreeSet::from([DNS_PORT, server.port.try_into().ok()?]);
    let queries = ports
        .into_iter()
        .map(|port| succeeds(pontoon_dns::probe::ask((ip, port).into(), zone.clone())));
    join_all(queries).await.into_iter().flatten().max()
}

/// `None` if there is no route from here.
async fn succeeds(attempt: impl Future<Output = io::Result<()>>) -> Option<bool> {
    let no_route = [ErrorKind::NetworkUnreachable, ErrorKind::AddrNotAvailable];
    match clock::within(TIMEOUT, attempt).await {
        Some(Err(error)) if no_route.contains(&error.kind()) => None,
        result => Some(matches!(result, Some(Ok(())))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves O-WRN-5c.
    #[test]
    fn node_stays_reached_until_a_probe_of_it_fails() {
        let mut results = Results::default();
        for (round, reached, unreached) in [
            (Some(true), 1, 0),
            (None, 1, 0),
            (Some(false), 0, 0),
            (Some(false), 0, 1),
            (None, 0, 0),
        ] {
            results = results.after(vec![round.map(|is_open| (NodeId(1), is_open))]);
            assert_eq!(
                (results.reached.len(), results.unreached.len()),
                (reached, unreached),
                "{round:?}"
            );
        }
    }
}
