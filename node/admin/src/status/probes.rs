//! Compares the nodes' reports about each other's client addresses and DNS servers (O-WRN-5), and about their city databases (O-DNS-4). Pure.

use pontoon_findings::Kind;
use pontoon_proto::admin as pb;
use pontoon_proto::id::RegionId;
use pontoon_proto::peer::NodeState;
use pontoon_raft::catalog::command::Node;
use pontoon_schema::node_config::{DNS_ZONE, host_of};

/// A member that responds.
pub(super) struct Reporter<'a> {
    number: u64,
    name: &'a str,
    region: RegionId,
    client: &'a str,
    state: &'a NodeState,
}

impl<'a> Reporter<'a> {
    pub(super) fn new(node: &'a Node, state: &'a NodeState) -> Self {
        Self {
            number: node.at.node.0.into(),
            name: &node.name,
            region: node.region,
            client: &node.client,
            state,
        }
    }
}

/// Selects the nodes that a node has reached, and those that it has failed to reach, at one kind of port.
type Probes = fn(&NodeState) -> [&[u64]; 2];

pub(super) fn compare(nodes: &[Reporter<'_>]) -> Vec<pb::Warning> {
    let closed = nodes
        .iter()
        .filter_map(|node| closed_client_address(node, nodes));
    let name_servers = nodes
        .iter()
        .filter_map(|node| unreachable_name_server(node, nodes));
    closed
        .chain(name_servers)
        .chain(missing_databases(nodes))
        .collect()
}

/// A warning if only some of the nodes that serve DNS have a city database.
fn missing_databases(nodes: &[Reporter<'_>]) -> Option<pb::Warning> {
    let servers = nodes
        .iter()
        .filter(|node| node.state.settings.contains_key(DNS_ZONE));
    let (with, without): (Vec<_>, Vec<_>) = servers.partition(|node| node.state.has_geo_database);
    let names = Vec::from_iter(without.iter().map(|node| node.name)).join(", ");
    (!with.is_empty() && !without.is_empty()).then(|| pb::Warning {
        what: format!(
            "only some nodes have a city database (dns_service.geo_file), and not {names}"
        ),
        cure: "copy it to city.mmdb beside their node.toml; no restart is needed".to_owned(),
        kind: Kind::Setting.into(),
        subject: "dns_service.geo_file".to_owned(),
        ..Default::default()
    })
}

fn closed_client_address(target: &Reporter<'_>, nodes: &[Reporter<'_>]) -> Option<pb::Warning> {
    let witnesses = closed_to(target, nodes, |state| {
        [&state.reached_clients, &state.unreached_clients]
    })
    .filter(|_| target.state.ready)?;
    Some(pb::Warning {
        what: format!(
            "{witnesses} can't connect to {}, the client address of node {}, so its clients probably fail too",
            target.client, target.name
        ),
        cure: "open that port, or correct advertise.client; for a deliberate firewall, set cluster.probe_client_addresses = false there"
            .to_owned(),
        kind: Kind::Link.into(),
        subject: target.name.to_owned(),
        ..Default::default()
    })
}

fn unreachable_name_server(target: &Reporter<'_>, nodes: &[Reporter<'_>]) -> Option<pb::Warning> {
    let witnesses = closed_to(target, nodes, |state| {
        [&state.reached_name_servers, &state.unreached_name_servers]
    })?;
    Some(pb::Warning {
        what: format!(
            "the DNS server of node {} is unreachable: {witnesses} can't query it by UDP at {}",
            target.name,
            host_of(target.client).unwrap_or_default()
        ),
        cure: "open UDP and TCP port 53, or set dns_service.listen to the local address that receives those queries; for a deliberate firewall, \
               set cluster.probe_client_addresses = false there"
            .to_owned(),
        kind: Kind::NameServer.into(),
        subject: target.name.to_owned(),
        ..Default::default()
    })
}

/// The witnesses, if a node's port is closed to all other nodes, or to all those of other regions. Its neighbors may be behind the
/// same firewall.
fn closed_to(target: &Reporter<'_>, nodes: &[Reporter<'_>], probes: Probes) -> Option<String> {
    let of_all = || witnesses(target, nodes, probes, |_, _| true);
    let of_remote = || witnesses(target, nodes, probes, |from, to| from.region != to.region);
    of_all().or_else(of_remote)
}

/// The nodes that fail to reach `target` although they reach another, unless any node reaches it. Only some paths `count`.
fn witnesses(
    target: &Reporter<'_>,
    nodes: &[Reporter<'_>],
    probes: Probes,
    counts: fn(&Reporter<'_>, &Reporter<'_>) -> bool,
) -> Option<String> {
    let reaches =
        |from: &Reporter<'_>, to: &Reporter<'_>| probes(from.state)[0].contains(&to.number);
    let probers = || nodes.iter().filter(|node| counts(node, target));
    let witnesses = probers().filter(|node| {
        probes(node.state)[1].contains(&target.number)
            && nodes
                .iter()
                .any(|other| counts(node, other) && reaches(node, other))
    });
    let names = Vec::from_iter(witnesses.map(|node| node.name));
    (!names.is_empty() && !probers().any(|node| reaches(node, target))).then(|| names.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The subjects of the warnings. Node `n` is named by the `n`th letter, and is in the region of that digit.
    fn subjects(regions: &str, states: &[NodeState]) -> String {
        let nodes = regions
            .bytes()
            .zip(states)
            .zip(0..)
            .map(|((region, state), index)| Reporter {
                number: index as u64,
                name: &"abcd"[index..=index],
                region: RegionId(region.into()),
                client: "",
                state,
            });
        let warnings = compare(&Vec::from_iter(nodes));
        Vec::from_iter(warnings.into_iter().map(|warning| warning.subject)).join(" ")
    }

    /// Proves O-WRN-5b.
    #[test]
    fn o_wrn_5_address_is_reported_only_if_comparable_probes_succeed() {
        // Each word has one node's results: + is reached, - is not, and . was not probed.
        for (regions, probes, expected) in [
            ("123", ".++ +.+ ++.", ""),
            ("123", ".++ -.+ -+.", "a"),
            ("111", ".++ -.+ -+.", "a"),
            ("123", ".-+ -.+ --.", "a b"),
            ("123", ".++ -.+ ++.", ""),
            ("123", ".-- -.- --.", ""),
            ("12", ".+ -.", ""),
            // The third node is exempt, but still probes.
            ("123", ".+. -.. -+.", "a"),
            ("1123", ".+++ +.++ -+.+ -++.", "a"),
            // Each region's addresses are private to it.
            ("1122", ".+-- +.-- --.+ --+.", ""),
        ] {
            let states = probes.split(' ').map(|results| {
                let with = |sign| {
                    Vec::from_iter(results.match_indices(sign).map(|(index, _)| index as u64))
                };
                NodeState {
                    ready: true,
                    reached_clients: with('+'),
                    unreached_clients: with('-'),
                    ..NodeState::default()
                }
            });
            let of_dns = states.clone().map(|state| NodeState {
                ready: true,
                reached_name_servers: state.reached_clients,
                unreached_name_servers: state.unreached_clients,
                ..NodeState::default()
            });
            for states in [Vec::from_iter(states), Vec::from_iter(of_dns)] {
                assert_eq!(subjects(regions, &states), expected, "{regions}: {probes}");
            }
        }
    }

    #[test]
    fn o_dns_4_only_nodes_that_serve_dns_need_a_database() {
        let server = |has_geo_database| NodeState {
            settings: [(DNS_ZONE.to_owned(), String::new())].into(),
            has_geo_database,
            ..NodeState::default()
        };
        assert_eq!(subjects("12", &[server(true), NodeState::default()]), "");
        assert_eq!(subjects("12", &[server(false), server(false)]), "");
        assert_eq!(
            subjects("12", &[server(true), server(false)]),
            "dns_service.geo_file"
        );
    }
}
