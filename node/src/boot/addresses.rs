//! Builds the table of the other nodes' peer addresses, and chooses that of an initial member if the catalog and the configuration disagree.
//!
//! The catalog's address takes precedence, because the node itself wrote it. But nodes that have moved can't record
//! their new addresses without a quorum, and can't form one at the old addresses. So while there is no quorum, an
//! unresponsive node's two addresses are tried alternately.

use crate::config::Config;
use pontoon_net::clock;
use pontoon_peer::{PeerAddress, Peers};
use pontoon_proto::id::NodeId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::cluster::Cluster;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long an address may be unresponsive before the other one is tried: three pings.
const TRIED_FOR: Duration = Duration::from_secs(3);

/// The other nodes' addresses. A removed node stays in the table while it may be a member of a group: its successor as
/// leader needs its vote, and it must be notified of its removal.
pub(super) fn places(
    state: &Catalog,
    config: &Config,
    cluster: &Cluster,
    peers: &Peers,
    addresses: &mut Addresses,
) -> BTreeMap<NodeId, PeerAddress> {
    let mut places = configured(config);
    let quorum = cluster.catalog().connected();
    let now = clock::now();
    for node in state.nodes() {
        let number = node.at.node;
        let heard = Reachability {
            node: peers.rtt(number).is_some(),
            quorum,
        };
        if places.contains_key(&number) && addresses.is_configured(number, &node.peer, heard, now) {
            continue;
        }
        let place = PeerAddress {
            name: node.name.clone(),
            address: node.peer.clone(),
        };
        places.insert(number, place);
    }
    // Until its catalog has caught up, a newly admitted node may know no live nodes except those that contact it.
    let data_epoch = cluster
        .identity()
        .assigned()
        .map_or(0, |(_, data_epoch)| data_epoch);
    let is_listed = state
        .node(cluster.at().node)
        .is_some_and(|own| own.data_epoch >= data_epoch);
    let callers = if is_listed {
        BTreeMap::new()
    } else {
        peers.callers()
    };
    cluster.set_contacts(callers.keys().copied().collect());
    for (node, address) in callers {
        places.entry(node).or_insert(address);
    }
    let wanted = cluster.wanted_peers();
    places.retain(|node, _| wanted.contains(node));
    // The leader adds a new node to the group, and need not be an initial member.
    if let Some((leader, place)) = peers.catalog_leader() {
        places.entry(leader).or_insert(place);
    }
    places
}

/// The peer addresses of the initial members, as configured.
pub(super) fn configured(config: &Config) -> BTreeMap<NodeId, PeerAddress> {
    let peers = config.members.iter().enumerate().map(|(index, member)| {
        let peer = PeerAddress {
            name: member.name.clone(),
            address: member.peer.clone(),
        };
        (NodeId(index as u32 + 1), peer)
    });
    peers.collect()
}

/// The peer addresses of `cluster.seeds`. Their numbers are unknown and admission needs none, so they get unused ones.
pub(super) fn seeds(config: &Config) -> impl Iterator<Item = (NodeId, PeerAddress)> {
    let others = config.seeds.iter().filter(|seed| seed.name != config.name);
    others.zip((0..u32::MAX).rev()).map(|(seed, number)| {
        let peer = PeerAddress {
            name: seed.name.clone(),
            address: seed.peer.clone(),
        };
        (NodeId(number), peer)
    })
}

/// Which address each initial member is dialed at.
#[derive(Default)]
pub(super) struct Addresses(BTreeMap<NodeId, Choice>);

struct Choice {
    /// The catalog's address. A changed one is tried immediately.
    recorded: String,
    is_configured: bool,
    /// When this choice was made, or the node last responded.
    since: Instant,
}

/// The current reachability of a node and of the catalog.
#[derive(Clone, Copy)]
pub(super) struct Reachability {
    /// The node responds to pings.
    pub(super) node: bool,
    /// The catalog has a quorum.
    pub(super) quorum: bool,
}

impl Addresses {
    /// Whether a node is dialed at its configured address, and not at the `recorded` one.
    pub(super) fn is_configured(
        &mut self,
        node: NodeId,
        recorded: &str,
        heard: Reachability,
        now: Instant,
    ) -> bool {
        let first = || Choice {
            recorded: recorded.to_owned(),
            is_configured: false,
            since: now,
        };
        let choice = self.0.entry(node).or_insert_with(first);
        if choice.recorded != recorded {
            *choice = first();
        } else if heard.node {
            choice.since = now;
        } else if now >= choice.since + TRIED_FOR {
            choice.is_configured = !choice.is_configured && !heard.quorum;
            choice.since = now;
        }
        choice.is_configured
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::clock;

    #[test]
    fn the_configured_address_is_tried_only_without_a_quorum_and_kept_while_it_answers() {
        let mut addresses = Addresses::default();
        let start = clock::now();
        for (second, recorded, node, quorum, is_configured) in [
            (0, "old", false, true, false),
            (3, "old", false, true, false),
            (5, "old", false, false, false),
            (6, "old", false, false, true),
            (9, "old", false, false, false),
            (12, "old", false, false, true),
            (60, "old", true, true, true),
            (61, "new", true, true, false),
        ] {
            let heard = Reachability { node, quorum };
            let now = start + Duration::from_secs(second);
            let chosen = addresses.is_configured(NodeId(2), recorded, heard, now);
            assert_eq!(chosen, is_configured, "after {second} s");
        }
    }
}
