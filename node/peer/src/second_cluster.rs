//! Detects that this node has founded a second cluster, and lets a node without a catalog find its cluster (H-41).
//!
//! A cluster's only initial member needs no other node to found it, so it does that again after losing its disk. Both
//! clusters then have the same id. Each ping carries the sender's record of the callee, which shows the callee that its number
//! belongs to another data directory. It also carries the sender's address, for a callee with `cluster.bootstrap = false`.

use super::{PeerAddress, Peers};
use arc_swap::ArcSwapOption;
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::{Envelope, NodePlace, NodeRecord, PingRequest};
use pontoon_raft::catalog::Catalog;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::watch;
use tonic::Status;

/// The records that pings are built from and compared with.
#[derive(Default)]
pub(super) struct Records {
    /// A recent state of this node's replica; `None` before it has started.
    catalog: ArcSwapOption<Catalog>,
    /// The nodes whose pings were accepted, with their addresses if they sent them.
    callers: Mutex<BTreeMap<NodeId, Option<PeerAddress>>>,
    /// Whether that catalog has a quorum.
    has_quorum: AtomicBool,
    is_second: watch::Sender<bool>,
}

/// The relation between this node's cluster and the sender's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Relation {
    /// One cluster, as far as can be told.
    Same,
    /// Two clusters, and this node's continues: it is the older one, may be, or has replaced it.
    First,
    /// Two clusters, and this node's is the younger one.
    Second,
}

/// Compares this node's own record with the sender's record of it. `is_alone`: this node's catalog lists no other node.
fn relation(own: &NodeRecord, theirs: &NodeRecord, is_alone: bool) -> Relation {
    // `life` counts a node's data directories. Any after the first was admitted by a catalog, so it founded no cluster.
    if own.life != 1 || own.node != theirs.node || own.folder == theirs.folder {
        return Relation::Same;
    }
    match (own.incarnation.is_empty(), theirs.incarnation.is_empty()) {
        (false, false) if own.incarnation == theirs.incarnation => Relation::Same,
        (false, false) if own.founded_unix_ms < theirs.founded_unix_ms => Relation::First,
        // A node that is left of an abandoned cluster must not stop the cluster that has replaced it.
        (false, false) if !is_alone && !theirs.has_quorum => Relation::First,
        (false, false) => Relation::Second,
        // This may be a replaced data directory, which the catalog rejects by its outdated `life`.
        _ if theirs.life > 1 => Relation::Same,
        (true, _) if !is_alone => Relation::First,
        _ => Relation::Second,
    }
}

impl Records {
    fn callers(&self) -> MutexGuard<'_, BTreeMap<NodeId, Option<PeerAddress>>> {
        self.callers.lock()
    }

    /// A record of a node's data directory in this node's cluster.
    fn record(&self, node: NodeId, life: u32, folder: &[u8]) -> NodeRecord {
        let incarnation = self
            .catalog
            .load()
            .as_ref()
            .and_then(|catalog| catalog.incarnation());
        NodeRecord {
            node: u64::from(node.0),
            folder: folder.to_vec().into(),
            life,
            incarnation: incarnation
                .map(|one| one.id.to_vec())
                .unwrap_or_default()
                .into(),
            founded_unix_ms: incarnation.map_or(0, |one| one.unix_ms),
            has_quorum: self.has_quorum.load(Ordering::Relaxed),
        }
    }

    /// Adds the sender's address and its record of the callee to a ping.
    pub(super) fn describe(&self, ping: &mut PingRequest, from: NodeId, to: NodeId) {
        let Some(catalog) = self.catalog.load_full() else {
            return;
        };
        ping.sender = catalog.node(from).map(|node| NodePlace {
            node: u64::from(from.0),
            name: node.name.clone(),
            peer: node.peer.clone(),
        });
        ping.callee = catalog
            .node(to)
            .map(|node| self.record(to, node.data_epoch, &node.data_dir_id));
    }
}

impl Peers {
    /// Sets the state of the catalog that pings describe.
    pub fn set_catalog(&self, catalog: Arc<Catalog>, has_quorum: bool) {
        self.0
            .records
            .has_quorum
            .store(has_quorum, Ordering::Relaxed);
        self.0.records.catalog.store(Some(catalog));
    }

    /// The nodes that have pinged this one, with their addresses.
    pub fn callers(&self) -> BTreeMap<NodeId, PeerAddress> {
        let callers = self.0.records.callers();
        callers
            .iter()
            .filter_map(|(node, address)| Some((*node, address.clone()?)))
            .collect()
    }

    /// Returns when a node of an older cluster knows this node with another data directory.
    pub async fn founded_second_cluster(&self) {
        let mut is_second = self.0.records.is_second.subscribe();
        // The sender lives as long as `self`.
        let _never_closed = is_second.wait_for(|is| *is).await;
    }

    /// Rejects a ping from another cluster with this one's id, and records the sender of any other.
    pub(super) fn compare_records(&self, ping: &PingRequest) -> Result<(), Status> {
        let records = &self.0.records;
        if let (Some(theirs), Some(identity)) = (&ping.callee, self.0.copies.identity())
            && let Some((node, life)) = identity.assigned()
        {
            let Some(catalog) = records.catalog.load_full() else {
                return Err(Status::unavailable("this node is starting"));
            };
            let own = records.record(node, life, &identity.data_dir_id());
            let relation = relation(&own, theirs, catalog.members().count() <= 1);
            if relation == Relation::Second {
                records.is_second.send_replace(true);
            }
            if relation != Relation::Same {
                return Err(self.other_cluster());
            }
        }
        if let Some(from) = ping.envelope.as_ref().and_then(Envelope::sender) {
            let address = ping.sender.as_ref().map(|place| PeerAddress {
                name: place.name.clone(),
                address: place.peer.clone(),
            });
            records.callers().insert(from, address);
        }
        Ok(())
    }

    /// Rejects all messages once this node is known to have founded a second cluster. Before that, a sole founder accepts a node
    /// that it doesn't know only after that node's ping: the first cluster's leader would otherwise overwrite its log, and count
    /// its acknowledgements.
    pub(super) fn admit_same_cluster(&self, envelope: Option<&Envelope>) -> Result<(), Status> {
        let records = &self.0.records;
        if *records.is_second.borrow() {
            return Err(self.other_cluster());
        }
        // A node in boot epoch 0 has an empty data directory, and asks to be admitted.
        let sender = envelope
            .filter(|envelope| envelope.boot > 0)
            .and_then(Envelope::sender);
        let is_stranger = |node: &NodeId| {
            !self.0.addresses.load().contains_key(node) && !records.callers().contains_key(node)
        };
        let may_have_founded = || {
            self.0
                .copies
                .identity()
                .is_some_and(|identity| identity.assigned() == Some((NodeId(1), 1)))
        };
        if sender.as_ref().is_some_and(is_stranger) && may_have_founded() {
            Err(Status::unavailable(
                "this node has not received a ping from the sender yet",
            ))
        } else {
            Ok(())
        }
    }

    fn other_cluster(&self) -> Status {
        Status::failed_precondition(format!(
            "node {} belongs to another cluster that was bootstrapped with the same configuration",
            self.0.me.name
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A record of node 1. A founding time of 0 means that the catalog incarnation is unknown.
    fn record(folder: u8, life: u32, founded_unix_ms: u8) -> NodeRecord {
        NodeRecord {
            node: 1,
            folder: vec![folder; 16].into(),
            life,
            incarnation: vec![founded_unix_ms; if founded_unix_ms == 0 { 0 } else { 16 }].into(),
            founded_unix_ms: u64::from(founded_unix_ms),
            has_quorum: true,
        }
    }

    #[test]
    fn h_41_only_the_younger_of_two_clusters_stops() {
        use Relation::{First, Same, Second};
        let other_node = NodeRecord {
            node: 2,
            ..record(2, 1, 5)
        };
        let leftover = || NodeRecord {
            has_quorum: false,
            ..record(1, 1, 5)
        };
        for (case, own, theirs, is_alone, expected) in [
            (
                "restored, pinged by a node of the abandoned cluster",
                record(2, 1, 9),
                leftover(),
                false,
                First,
            ),
            (
                "the first had two nodes",
                record(2, 1, 9),
                leftover(),
                true,
                Second,
            ),
            (
                "the same directory",
                record(1, 1, 5),
                record(1, 1, 5),
                false,
                Same,
            ),
            (
                "a new node at an old address",
                record(1, 1, 0),
                other_node,
                true,
                Same,
            ),
            (
                "admitted again, seen by a replica that lags",
                record(2, 2, 0),
                record(1, 1, 5),
                true,
                Same,
            ),
            (
                "a replaced directory returns",
                record(1, 1, 5),
                record(2, 2, 5),
                false,
                Same,
            ),
            (
                "just founded",
                record(2, 1, 0),
                record(1, 1, 5),
                true,
                Second,
            ),
            (
                "founded later",
                record(2, 1, 9),
                record(1, 1, 5),
                true,
                Second,
            ),
            (
                "founded later, and has grown",
                record(2, 1, 9),
                record(1, 3, 5),
                false,
                Second,
            ),
            (
                "the first is being upgraded",
                record(2, 1, 9),
                record(1, 1, 0),
                true,
                Second,
            ),
            (
                "the first, pinged by the second",
                record(1, 1, 5),
                record(2, 1, 9),
                true,
                First,
            ),
            (
                "the first, during its upgrade",
                record(1, 1, 0),
                record(2, 1, 9),
                false,
                First,
            ),
        ] {
            assert_eq!(relation(&own, &theirs, is_alone), expected, "{case}");
        }
    }
}
