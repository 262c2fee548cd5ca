//! Recovers the catalog from one node's replica, after a majority of its voters was permanently lost.
//!
//! Entries beyond the end of that replica are lost, including the node numbers, data epochs and region numbers that they assigned. To
//! keep numbers unique, a recovery skips ahead in each of them, and its generation encodes the node that it started from.

use super::command::{Recovery, Reply, Skipped};
use super::{Catalog, Outcome, Region};
use crate::format::SETTINGS_FORMAT;
use pontoon_proto::id::NodeId;
use pontoon_proto::id::RegionId;

/// Node numbers that a recovery skips: more than can have joined since the replica was last in sync.
const NODES: u64 = 1_000;

/// Data epochs that a recovery skips. A node has 4,095, which is enough for 200 recoveries.
const DATA_EPOCHS: u64 = 16;

/// Region numbers that a recovery skips, out of 4,095.
const REGIONS: u64 = 16;

/// The low bits of a generation. They count a directory's recoveries, starting from the catalog's generation.
const REGION_BITS: u32 = 12;

/// Bits for the number of the node that a generation started from, far more than needed. With 12 more for the count of
/// recoveries, a generation fits the 53 bits that JSON parsers keep exact.
const NODE_BITS: u32 = 28;

/// The generation of a new catalog.
pub const FOUNDED: u64 = 1;

/// The catalog's generation for a recovery from this node's replica. It is higher than all `known` ones, and unique to the
/// node.
pub fn next_generation(known: impl IntoIterator<Item = u64>, from: NodeId) -> u64 {
    let recoveries = |generation: u64| generation >> (NODE_BITS + REGION_BITS);
    let latest = known.into_iter().map(recoveries).max().unwrap_or(0);
    (latest + 1) << (NODE_BITS + REGION_BITS) | u64::from(from.0) << REGION_BITS
}

/// The node from whose replica a generation of the catalog started. `None` for the first generation.
pub fn begun_from(generation: u64) -> Option<NodeId> {
    let node = generation >> REGION_BITS & ((1 << NODE_BITS) - 1);
    let node = NodeId(node as u32);
    (generation != FOUNDED).then_some(node)
}

/// The relation of another node's catalog history to this node's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum GenerationRelation {
    /// The histories are not known to differ.
    Same,
    /// The other catalog was recovered from this one, so this node must follow it.
    Later,
    /// This catalog was recovered from the other.
    Earlier,
    /// The histories diverged: both were recovered, from different nodes.
    Foreign,
}

/// Compares two catalogs by their lists of generations, oldest first. `mine` is empty if the replica has not caught up, and
/// knows only its `present` generation. `theirs` is empty if the other build does not report generations.
pub fn kinship(present: u64, mine: &[u64], theirs: &[u64]) -> GenerationRelation {
    let Some(other) = theirs.last() else {
        return GenerationRelation::Same;
    };
    if *other == present {
        GenerationRelation::Same
    } else if theirs.contains(&present) {
        GenerationRelation::Later
    } else if mine.is_empty() {
        GenerationRelation::Same
    } else if mine.contains(other) {
        GenerationRelation::Earlier
    } else {
        GenerationRelation::Foreign
    }
}

impl Catalog {
    /// All generations of this catalog, the current one last.
    pub fn generations(&self) -> Vec<u64> {
        [FOUNDED]
            .iter()
            .chain(&self.records.generations)
            .copied()
            .collect()
    }

    /// The generation for the next recovery of a region's directory.
    pub fn next_generation(&self, region: &Region) -> u64 {
        let own = self.generations().into_iter().max().unwrap_or(FOUNDED);
        region.generation.max(own) + 1
    }

    /// Whether this generation of the catalog has started `generation` of a region's directory, but no longer records that. One that
    /// an earlier generation of the catalog has started proves nothing: a recovery may lose entries.
    pub fn has_lost_generation(&self, region: RegionId, generation: u64) -> bool {
        let next = self
            .region(region)
            .map(|region| self.next_generation(region));
        next.is_some_and(|next| {
            next <= generation && next >> REGION_BITS == generation >> REGION_BITS
        })
    }

    /// Starts a new generation, and skips all numbers that the lost voters may have assigned.
    pub(super) fn recover(&mut self, index: u64, recovery: Recovery) -> Outcome {
        let Recovery {
            generation,
            held,
            actor,
        } = recovery;
        if self.generations().contains(&generation) {
            return Ok(());
        }
        let from = begun_from(generation).and_then(|node| self.node(node));
        let Some(from) = from.map(|node| node.name.clone()) else {
            return Err(Reply::NotFound(
                "a recovery must start from a node that is in the catalog".to_owned(),
            ));
        };
        // Raising the format is safe: a build that can't read it can't follow a recovery either.
        self.write_format(index, self.format().max(SETTINGS_FORMAT));
        let nodes = self.nodes().map(|node| node.at.node.0).max();
        let data_epochs = self.nodes().map(|node| node.data_epoch).max();
        let regions = self.all_regions().map(|region| region.number.0).max();
        for (skipped, known, held, room) in [
            (
                Skipped::Nodes,
                nodes.map(u64::from),
                held.node.into(),
                NODES,
            ),
            (
                Skipped::DataEpochs,
                data_epochs.map(u64::from),
                held.data_epoch.into(),
                DATA_EPOCHS,
            ),
            (
                Skipped::Regions,
                regions.map(u64::from),
                held.region.into(),
                REGIONS,
            ),
        ] {
            let highest = known.unwrap_or(0).max(held).max(self.skipped(skipped));
            self.records.skipped.insert(skipped, highest + room);
        }
        self.records.generations.insert(generation);
        let what = format!("recover the catalog from node {from} under generation {generation}");
        self.log(index, &actor, what);
        Ok(())
    }

    /// The highest number of a kind that the lost voters may have assigned.
    pub(super) fn skipped(&self, numbers: Skipped) -> u64 {
        self.records.skipped.get(&numbers).copied().unwrap_or(0)
    }
}
