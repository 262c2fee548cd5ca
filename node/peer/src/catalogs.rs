//! Detects that the catalog was recovered from another node's replica, after most of its voters were lost.
//!
//! Each ping response lists the generations of the responder's catalog. A node whose generation is an earlier one in that list
//! follows the recovery. If the catalog was recovered separately from two nodes, neither side follows the other, and they
//! exchange only pings: both would assign the same numbers to different nodes.

use super::{PeerAddress, Peers};
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::PingReply;
use pontoon_raft::catalog::recovery::{GenerationRelation, begun_from, kinship};
use pontoon_raft::cluster::LaterCatalog;
use std::collections::BTreeSet;
use tonic::Status;

/// The generation of this node's catalog, and how the catalogs of its peers relate to it.
#[derive(Default)]
pub(super) struct Catalogs(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// The generation of this node's catalog; 0 while it has none.
    present: u64,
    /// The generations that this node's catalog has had.
    generations: Vec<u64>,
    /// A later generation that a peer has reported.
    later: Option<LaterCatalog>,
    /// The catalog's leader, from the last response that named one.
    leader: Option<(NodeId, PeerAddress)>,
    /// The nodes that follow a different recovery than this node.
    foreign: BTreeSet<NodeId>,
}

impl Catalogs {
    /// Records the catalog information in a ping response.
    pub(super) fn record(&self, of: NodeId, said: &PingReply) {
        let mut known = self.known();
        if let Some(leader) = &said.catalog_leader
            && let Ok(node) = u32::try_from(leader.node)
        {
            let place = PeerAddress {
                name: leader.name.clone(),
                address: leader.peer.clone(),
            };
            known.leader = Some((NodeId(node), place));
        }
        if known.present == 0 {
            return;
        }
        let theirs = &said.catalog_generations;
        let kinship = kinship(known.present, &known.generations, theirs);
        if let (GenerationRelation::Later, Some(generation)) = (kinship, theirs.last()) {
            known.later = Some(LaterCatalog {
                generation: *generation,
                applied: said.catalog_applied,
            });
        }
        if kinship != GenerationRelation::Foreign {
            known.foreign.remove(&of);
        } else if known.foreign.insert(of) {
            let begun = |generation: Option<&u64>| {
                let node = generation.copied().and_then(begun_from);
                node.map_or_else(String::new, |node| node.to_string())
            };
            tracing::error!(
                node = said.name,
                recovered_from = begun(theirs.last()),
                own_recovered_from = begun(Some(&known.present)),
                "the catalog was recovered separately from two nodes, and the peer follows the other recovery: stop \
                 the nodes of one side, and restart them with empty data directories"
            );
        }
    }

    /// Rejects a node that follows a different recovery.
    pub(super) fn admit(&self, node: Option<NodeId>) -> Result<(), Status> {
        match node.filter(|node| self.known().foreign.contains(node)) {
            None => Ok(()),
            Some(node) => Err(Status::failed_precondition(format!(
                "the catalog was recovered separately from two nodes, and node {node} follows the other recovery"
            ))),
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.0.lock()
    }
}

impl Peers {
    /// The catalog's leader, as reported by a peer. This node's replica may not know it yet.
    pub fn catalog_leader(&self) -> Option<(NodeId, PeerAddress)> {
        self.0.catalogs.known().leader.clone()
    }

    /// Sets the current and past generations of this node's catalog. Returns a later generation if this node must follow one.
    pub fn compare_catalogs(&self, present: u64, generations: Vec<u64>) -> Option<LaterCatalog> {
        let mut known = self.0.catalogs.known();
        known.present = present;
        known.generations = generations;
        known
            .later
            .take()
            .filter(|later| later.generation > present)
    }
}
