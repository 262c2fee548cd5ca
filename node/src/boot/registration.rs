//! A node's background task that keeps its record in the catalog current, updates its table of the other nodes' addresses, and
//! detects that it has been removed or replaced.

use super::addresses::{self, Addresses, Reachability};
use crate::admin;
use crate::config::Config;
use pontoon_net::log::RepeatFilter;
use pontoon_net::{clock, random};
use pontoon_proto::format::ACCESS_FORMAT;
use pontoon_proto::id::{NodeBoot, NodeId};
use pontoon_proxy::peer::{PeerAddress, Peers};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, Incarnation, Node, NodeStatus, Reply};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::member::FolderId;
use pontoon_raft::wakes;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// How often the address table is updated from the catalog.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);

/// How long a removed node waits for groups in which it still votes, but which have no quorum even with it, and may
/// never regain one. A working group removes the voter in a few steps of half a second each, and is always waited for.
const LEAVE_MAX: Duration = Duration::from_secs(60);

/// How often a removed node logs what it waits for.
const LOG_EVERY: Duration = Duration::from_secs(10);

/// The timeout of one attempt to write the record.
const WITHIN: Duration = Duration::from_secs(5);

/// The reason why this node is no longer a member of the cluster.
pub(super) struct Expelled {
    pub(super) why: String,
    /// An operator removed the node, so it may drain first. Otherwise another process may be running with its identity.
    pub(super) removed: bool,
}

/// Registers this node in the catalog for each new boot epoch, and updates the other nodes' addresses from it. Returns
/// only when this node is no longer a member, with a message that says what to do.
pub(super) async fn keep(config: Arc<Config>, cluster: Cluster, peers: Peers) -> Expelled {
    let mut known: Option<(NodeBoot, u64)> = None;
    let mut removal = Removal {
        since: None,
        log: RepeatFilter::every(LOG_EVERY),
    };
    let mut addresses = Addresses::default();
    loop {
        let at = cluster.at();
        peers.set_boot(at.boot);
        let state = cluster.catalog().state();
        peers.set_catalog(state.clone(), cluster.catalog().connected());
        let generation = cluster.catalog().generation();
        if let Some(later) = peers.compare_catalogs(generation, cluster.catalog_generations()) {
            save(&config, peers.me().cluster, generation, state.clone()).await;
            cluster.follow_catalog(later);
        }
        // The proposals below need the leader's address.
        peers.set_addresses(places(&state, &config, &cluster, &peers, &mut addresses));
        if let Some(expelled) = expelled(&state, &config, &cluster) {
            if !expelled.removed || !removal.waits(&state, &cluster) {
                return expelled;
            }
            wakes::pause(FOLLOW_EVERY).await;
            continue;
        }
        // A catalog that was recovered from another node's replica may lack this node's record.
        if known != Some((at, generation)) {
            match announce(&state, &config, &cluster, at).await {
                Ok(true) => known = Some((at, generation)),
                Ok(false) => {}
                Err(why) => {
                    let removed = false;
                    return Expelled { why, removed };
                }
            }
        }
        if state.format() >= ACCESS_FORMAT && state.incarnation().is_none() {
            let incarnation = Incarnation {
                id: random::bytes(),
                unix_ms: clock::unix_ms(),
            };
            // The first proposal of any node counts, and the next round retries.
            let _or_unavailable = cluster
                .catalog()
                .propose(Command::SetIncarnation(incarnation), FOLLOW_EVERY)
                .await;
        }
        wakes::pause(FOLLOW_EVERY).await;
    }
}

/// Exports this node's replica after the catalog was recovered from another node, because it may have newer records.
async fn save(config: &Config, id: [u8; 16], generation: u64, state: Arc<Catalog>) {
    let path = config.data_dir.join(format!("catalog-{generation}.json"));
    if state.tenants().next().is_none() && state.keys().next().is_none() || path.exists() {
        return;
    }
    let to = path.clone();
    let saved = pontoon_net::tasks::blocking(move || admin::save(&state, &id, &to)).await;
    match saved.map_err(io::Error::other).flatten() {
        Ok(()) => tracing::warn!(
            file = %path.display(),
            "the catalog was recovered from another node, and this node now follows it; `pontoon cluster import` \
             restores records that only this node had, except its last changes before a crash"
        ),
        Err(error) => tracing::error!(%error, "cannot save this node's copy of the catalog"),
    }
}

/// Delays a removed node's exit while it is still a voter: a group may have no quorum without it.
struct Removal {
    since: Option<Instant>,
    log: RepeatFilter,
}

impl Removal {
    /// Whether a group still needs this node's vote, and can be expected to remove it.
    fn waits(&mut self, state: &Catalog, cluster: &Cluster) -> bool {
        let waited = self.since.get_or_insert_with(clock::now).elapsed();
        let needing = needing(state, cluster);
        if needing.is_empty() {
            return false;
        }
        let names: Vec<&str> = needing.iter().map(|(name, _)| name.as_str()).collect();
        let names = names.join(", ");
        let silent = |age: &Option<Duration>| age.unwrap_or(waited).min(waited) >= LEAVE_MAX;
        if needing.iter().all(|(_, age)| silent(age)) {
            tracing::warn!(
                groups = names,
                "this removed node is exiting although it is still a voter in these groups: they had no quorum for \
                 {LEAVE_MAX:?} even with it. If a region's group does not regain quorum, use `pontoon region recover`"
            );
            return false;
        }
        if self.log.is_due("removal") {
            tracing::warn!(
                groups = names,
                autopilot = state.settings().autopilot,
                "this node was removed, and will exit once the autopilot has removed it from the voters of these groups"
            );
        }
        true
    }
}

/// The groups in which this node still votes, with the age of their last acknowledged heartbeat.
fn needing(state: &Catalog, cluster: &Cluster) -> Vec<(String, Option<Duration>)> {
    let mut needing = Vec::new();
    if cluster.catalog().is_own_node_voter() {
        needing.push(("catalog".to_owned(), cluster.catalog().beat_age()));
    }
    for (number, group) in cluster.regions() {
        if group.is_own_node_voter() {
            let region = state.region(number);
            let name = region.map_or_else(|| number.to_string(), |region| region.name.clone());
            needing.push((name, group.beat_age()));
        }
    }
    needing
}

/// The reason why a data directory no longer belongs to a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ended {
    /// An operator removed the node.
    Removed,
    /// The node has rejoined with another data directory.
    Replaced,
}

impl Ended {
    /// Compares the catalog's record of a node with a data directory's `life` and id.
    fn of(record: &Node, life: u32, folder: FolderId) -> Option<Ended> {
        // A replica that is catching up replays the records of the node's earlier data directories, including removals.
        if record.life < life {
            None
        } else if record.status == NodeStatus::Removed {
            Some(Ended::Removed)
        } else {
            (record.life > life || record.folder != folder).then_some(Ended::Replaced)
        }
    }
}

/// Checks whether the catalog still lists this data directory as this node's.
fn expelled(state: &Catalog, config: &Config, cluster: &Cluster) -> Option<Expelled> {
    let record = state.node(cluster.at().node)?;
    let identity = cluster.identity();
    let life = identity.settled().map_or(0, |(_, life)| life);
    let ended = Ended::of(record, life, identity.folder())?;
    Some(Expelled {
        why: match ended {
            Ended::Removed => format!(
                "node {} was removed from the cluster: to reuse this machine, start it with an empty data directory",
                config.name
            ),
            Ended::Replaced => out_of_date(config, cluster),
        },
        removed: ended == Ended::Removed,
    })
}

fn out_of_date(config: &Config, cluster: &Cluster) -> String {
    format!(
        "node {} rejoined with another data directory, or a copy of this one is in use, so this one ({}) is out of \
         date: start this process with an empty data directory and a different name",
        config.name,
        cluster.identity().dir().display()
    )
}

/// Writes the record once, and returns whether the catalog has it.
async fn announce(
    state: &Catalog,
    config: &Config,
    cluster: &Cluster,
    at: NodeBoot,
) -> Result<bool, String> {
    let identity = cluster.identity();
    let life = identity.settled().map_or(0, |(_, life)| life);
    // Admission has written the region into the node's record. A replica without that record is behind, and may still
    // have a deleted region of the same name. Only initial members start without a record.
    let admitted = state.node(at.node).filter(|known| known.life == life);
    let founder = life <= 1
        && config
            .members
            .iter()
            .any(|member| member.name == config.name);
    let region = match admitted {
        Some(known) => Some(known.region),
        None if founder => state
            .region_by_name(&config.region)
            .map(|region| region.number),
        None => None,
    };
    let Some(region) = region else {
        return Ok(false);
    };
    let advertise = config.advertise.clone();
    let node = Node {
        at,
        name: config.name.clone(),
        region,
        client: advertise.client,
        worker: advertise.worker,
        peer: advertise.peer,
        admin: advertise.admin,
        ops: advertise.ops,
        folder: identity.folder(),
        life,
        format: config.max_format,
        status: NodeStatus::Member,
    };
    let put = cluster.catalog().propose(Command::PutNode(node), WITHIN);
    match put.await.map(|proposed| proposed.reply) {
        Ok(Reply::Done) => Ok(true),
        Ok(Reply::Refused(why) | Reply::Conflict(why) | Reply::Invalid(why)) => {
            Err(format!("the catalog rejected this node: {why}"))
        }
        // The catalog has a later boot epoch for this name. It is another process's, because this one registers in
        // order.
        Ok(Reply::Stale) => Err(out_of_date(config, cluster)),
        Ok(reply) => {
            tracing::debug!(%reply, "the catalog has not accepted this node's registration yet");
            Ok(false)
        }
        Err(error) => {
            tracing::debug!(%error, "cannot register this node in the catalog; retrying");
            Ok(false)
        }
    }
}

/// The other nodes' addresses. A removed node stays in the table while it may be a member of a group: its successor as
/// leader needs its vote, and it must be notified of its removal.
fn places(
    state: &Catalog,
    config: &Config,
    cluster: &Cluster,
    peers: &Peers,
    addresses: &mut Addresses,
) -> BTreeMap<NodeId, PeerAddress> {
    let mut places = addresses::configured(config);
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
    let life = cluster.identity().settled().map_or(0, |(_, life)| life);
    let is_listed = state
        .node(cluster.at().node)
        .is_some_and(|own| own.life >= life);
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

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::format::FORMAT;
    use pontoon_proto::id::RegionId;

    const FOLDER: FolderId = [2; 16];

    fn record(life: u32, folder: FolderId, status: NodeStatus) -> Node {
        Node {
            at: NodeBoot {
                node: NodeId(1),
                boot: 1,
            },
            name: "one".to_owned(),
            region: RegionId(1),
            client: String::new(),
            worker: String::new(),
            peer: String::new(),
            admin: String::new(),
            ops: String::new(),
            folder,
            life,
            format: FORMAT,
            status,
        }
    }

    #[test]
    fn rejoined_node_ignores_removal_of_its_earlier_data_directory() {
        let says = |life, folder, status| Ended::of(&record(life, folder, status), 2, FOLDER);
        assert_eq!(says(1, [1; 16], NodeStatus::Member), None);
        assert_eq!(says(1, [1; 16], NodeStatus::Removed), None);
        assert_eq!(says(2, FOLDER, NodeStatus::Dead), None);
        assert_eq!(says(2, FOLDER, NodeStatus::Removed), Some(Ended::Removed));
        assert_eq!(says(2, [3; 16], NodeStatus::Member), Some(Ended::Replaced));
        assert_eq!(says(3, [3; 16], NodeStatus::Member), Some(Ended::Replaced));
    }
}
