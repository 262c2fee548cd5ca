//! Notices that the catalog has gone on elsewhere, after most of its voters were lost and one node's replica was recovered.
//!
//! Each answer to a ping names the generations of the answering node's catalog. A node whose own is among the earlier ones
//! follows. Where two nodes were recovered, neither follows the other, and nothing but pings crosses between the two sides:
//! both would give the same numbers to different nodes.

use super::{PeerAddress, Peers};
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer::PingReply;
use pontoon_raft::catalog::recovery::{Kinship, begun_from, kinship};
use pontoon_raft::cluster::LaterCatalog;
use std::collections::BTreeSet;
use tonic::Status;

/// What is known of the generations of this node's catalog and of others.
#[derive(Default)]
pub(super) struct Catalogs(Mutex<Known>);

#[derive(Default)]
struct Known {
    /// The generation of this node's catalog; 0 while it has none.
    present: u64,
    /// Those that it has gone through.
    generations: Vec<u64>,
    /// Where it has gone on.
    later: Option<LaterCatalog>,
    /// Who leads the catalog, by the last answer that said so.
    leader: Option<(NodeId, PeerAddress)>,
    /// The nodes whose catalog went on from another replica than this node's did.
    foreign: BTreeSet<NodeId>,
}

impl Catalogs {
    /// Takes what another node says of its catalog.
    pub(super) fn hear(&self, of: NodeId, said: &PingReply) {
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
        if let (Kinship::Later, Some(generation)) = (kinship, theirs.last()) {
            known.later = Some(LaterCatalog {
                generation: *generation,
                applied: said.catalog_applied,
            });
        }
        if kinship != Kinship::Foreign {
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

    /// Refuses a node whose catalog is another one.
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
    /// Who leads the catalog, as another node has said. This node's replica of the catalog may not know it yet.
    pub fn catalog_leader(&self) -> Option<(NodeId, PeerAddress)> {
        self.0.catalogs.known().leader.clone()
    }

    /// Says which generation this node's catalog has, and which it has gone through. Returns where it has gone on, if this
    /// node has to follow.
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
