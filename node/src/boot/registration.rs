//! A node's background task that follows the catalog, and keeps the node's own record in it current. [`super::addresses`] has its
//! table of the other nodes, and [`super::removal`] decides when it ends.

use super::addresses::{self, Addresses};
use super::lost_sessions;
use super::removal::{self, Removal, RemovalReason, out_of_date};
use crate::config::Config;
use pontoon_net::{clock, random};
use pontoon_peer::Peers;
use pontoon_proto::id::NodeBoot;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Command, Incarnation, Node, NodeStatus, Reply};
use pontoon_raft::cluster::Cluster;
use pontoon_raft::wakes;
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// How often the catalog is read.
const FOLLOW_EVERY: Duration = Duration::from_millis(500);

/// The timeout of one attempt to write the record.
const WITHIN: Duration = Duration::from_secs(5);

/// This node's standing in the catalog.
enum Membership {
    Unregistered,
    /// The catalog of this generation has the record of this boot epoch. One that was recovered from another node may lack it.
    Registered(NodeBoot, u64),
    /// It was removed, and a group still needs its vote.
    Leaving(Removal),
}

/// Returns only when this node is no longer a member, with a message that says what to do.
pub(super) async fn keep(config: Arc<Config>, cluster: Cluster, peers: Peers) -> RemovalReason {
    let mut membership = Membership::Unregistered;
    let mut addresses = Addresses::default();
    loop {
        let generation = cluster.catalog().generation();
        let state = follow_catalog(&config, &cluster, &peers).await;
        // Proposals need the leader's address.
        peers.set_addresses(addresses::places(
            &state,
            &config,
            &cluster,
            &peers,
            &mut addresses,
        ));
        membership = match step(membership, &state, generation, &config, &cluster).await {
            Ok(next) => next,
            Err(expelled) => return expelled,
        };
        lost_sessions::recover(&state, &cluster, &peers).await;
        wakes::pause(FOLLOW_EVERY).await;
    }
}

async fn step(
    membership: Membership,
    state: &Catalog,
    generation: u64,
    config: &Config,
    cluster: &Cluster,
) -> Result<Membership, RemovalReason> {
    let at = cluster.at();
    let next = match (removal::expelled(state, config, cluster), membership) {
        (Some(expelled), membership) => {
            let mut removal = match membership {
                Membership::Leaving(removal) => removal,
                _ => Removal::begin(),
            };
            let waits = expelled.removed && removal.waits(state, cluster);
            return waits
                .then_some(Membership::Leaving(removal))
                .ok_or(expelled);
        }
        (None, Membership::Registered(boot, of)) if (boot, of) == (at, generation) => {
            Membership::Registered(boot, of)
        }
        (None, _) if announce(state, config, cluster, at).await? => {
            Membership::Registered(at, generation)
        }
        (None, _) => Membership::Unregistered,
    };
    propose_incarnation(state, cluster).await;
    Ok(next)
}

/// Returns the current catalog, and shows it to the other nodes. If they have a recovered one, this node follows that.
async fn follow_catalog(config: &Config, cluster: &Cluster, peers: &Peers) -> Arc<Catalog> {
    peers.set_boot(cluster.at().boot);
    let state = cluster.catalog().state();
    peers.set_catalog(state.clone(), cluster.catalog().connected());
    let generation = cluster.catalog().generation();
    if let Some(later) = peers.compare_catalogs(generation, cluster.catalog_generations()) {
        save(config, peers.me().cluster, generation, state.clone()).await;
        cluster.follow_catalog(later);
    }
    state
}

/// Gives the catalog its incarnation if it has none. The first proposal of any node counts, and the next round retries.
async fn propose_incarnation(state: &Catalog, cluster: &Cluster) {
    if state.can_serve() && state.incarnation().is_none() {
        let incarnation = Incarnation {
            id: random::bytes(),
            unix_ms: clock::unix_ms(),
        };
        let command = Command::SetIncarnation(incarnation);
        let _or_unavailable = cluster.catalog().propose(command, FOLLOW_EVERY).await;
    }
}

/// Exports this node's replica after the catalog was recovered from another node, because it may have newer records.
async fn save(config: &Config, id: [u8; 16], generation: u64, state: Arc<Catalog>) {
    let path = config.data_dir.join(format!("catalog-{generation}.json"));
    if state.tenants().next().is_none() && state.keys().next().is_none() || path.exists() {
        return;
    }
    let to = path.clone();
    let saved = pontoon_net::tasks::blocking(move || pontoon_admin::save(&state, &id, &to)).await;
    match saved.map_err(io::Error::other).flatten() {
        Ok(()) => tracing::warn!(
            file = %path.display(),
            "the catalog was recovered from another node, and this node now follows it; `pontoon cluster import` \
             restores records that only this node had, except its last changes before a crash"
        ),
        Err(error) => tracing::error!(%error, "cannot save this node's copy of the catalog"),
    }
}

/// Writes the record once, and returns whether the catalog has it.
async fn announce(
    state: &Catalog,
    config: &Config,
    cluster: &Cluster,
    at: NodeBoot,
) -> Result<bool, RemovalReason> {
    let identity = cluster.identity();
    let data_epoch = identity.assigned().map_or(0, |(_, data_epoch)| data_epoch);
    // Admission has written the region into the node's record. A replica without that record is behind, and may still
    // have a deleted region of the same name. Only initial members start without a record.
    let admitted = state
        .node(at.node)
        .filter(|known| known.data_epoch == data_epoch);
    let founder = data_epoch <= 1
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
        data_dir_id: identity.data_dir_id(),
        data_epoch,
        format: config.max_format,
        status: NodeStatus::Member,
    };
    let rejected = |why: &str, removed| RemovalReason {
        why: format!("the catalog rejected this node: {why}"),
        removed,
    };
    let put = cluster.catalog().propose(Command::PutNode(node), WITHIN);
    match put.await.map(|proposed| proposed.reply) {
        Ok(Reply::Done) => Ok(true),
        // This replica may never get the entry of a removal.
        Ok(Reply::Removed(why)) => Err(rejected(&why, true)),
        Ok(Reply::Refused(why)) => Err(rejected(&why, pontoon_proto::sentences::is_removal(&why))),
        Ok(Reply::Conflict(why) | Reply::Invalid(why)) => Err(rejected(&why, false)),
        // The catalog has a later boot epoch for this name. It is another process's, because this one registers in
        // order.
        Ok(Reply::Stale) => Err(RemovalReason {
            why: out_of_date(config, cluster),
            removed: false,
        }),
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
