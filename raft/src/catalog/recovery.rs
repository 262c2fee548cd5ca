//! Going on from one node's replica, after most voters of the catalog were lost for good.
//!
//! What the lost ones had written behind that replica's end is forgotten, the numbers that they had given included. So some
//! are skipped, and a generation says from which node it was begun: no number means two things.

use super::command::{Recovery, Reply, SETTINGS_FORMAT, Setting, Skipped};
use super::{Catalog, Outcome, Region};
use pontoon_proto::id::NodeId;

/// Numbers of nodes that are skipped: more than may have joined since the replica last heard of the others.
const NODES: u64 = 1_000;

/// The same for lives. A node has 4,095 of them, so that it outlives 200 recoveries.
const LIVES: u64 = 16;

/// The same for regions, of which there may be 4,095.
const REGIONS: u64 = 16;

/// Bits for the regions' groups that are recovered under one generation of the catalog: theirs follow its own.
const REGION_BITS: u32 = 12;

/// Bits for the number of the node that a generation was begun from, far more than there will be nodes. With 12 more for the
/// number of recoveries, generations stay whole in JSON, whose readers may keep 53 bits.
const NODE_BITS: u32 = 28;

/// The generation in which a catalog is born.
pub const FOUNDED: u64 = 1;

/// The generation of the catalog that follows the latest of these, begun from this node's replica. It is higher than all of
/// them, and no other node's.
pub fn next_generation(known: impl IntoIterator<Item = u64>, from: NodeId) -> u64 {
    let recoveries = |generation: u64| generation >> (NODE_BITS + REGION_BITS);
    let latest = known.into_iter().map(recoveries).max().unwrap_or(0);
    (latest + 1) << (NODE_BITS + REGION_BITS) | u64::from(from.0) << REGION_BITS
}

/// The node from whose replica a generation of the catalog was begun; none for the first one.
pub fn begun_from(generation: u64) -> Option<NodeId> {
    let node = generation >> REGION_BITS & ((1 << NODE_BITS) - 1);
    let node = NodeId(node as u32);
    (generation != FOUNDED).then_some(node)
}

/// How another node's catalog stands to this one's.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kinship {
    /// They are one, as far as anybody knows.
    Same,
    /// The other one went on from this one: this node follows it.
    Later,
    /// This one went on from the other.
    Earlier,
    /// Both went on, from different nodes.
    Foreign,
}

/// Compares two catalogs by the generations that they have gone through, the present one last. A replica that has not caught up
/// knows its `present` one only, and a build that knows none says nothing.
pub fn kinship(present: u64, mine: &[u64], theirs: &[u64]) -> Kinship {
    let Some(other) = theirs.last() else {
        return Kinship::Same;
    };
    if *other == present {
        Kinship::Same
    } else if theirs.contains(&present) {
        Kinship::Later
    } else if mine.is_empty() {
        Kinship::Same
    } else if mine.contains(other) {
        Kinship::Earlier
    } else {
        Kinship::Foreign
    }
}

impl Catalog {
    /// The generations that this catalog has gone through, the present one last.
    pub fn generations(&self) -> Vec<u64> {
        // They are near the end of a map that may be long.
        let mut generations = Vec::new();
        for setting in self.records.more.keys().rev() {
            match setting {
                Setting::Generation(generation) => generations.push(*generation),
                later if *later > Setting::Generation(u64::MAX) => {}
                _ => break,
            }
        }
        generations.push(FOUNDED);
        generations.reverse();
        generations
    }

    /// The generation under which a region's group would be recovered.
    pub fn next_generation(&self, region: &Region) -> u64 {
        let own = self.generations().into_iter().max().unwrap_or(FOUNDED);
        region.generation.max(own) + 1
    }

    /// Begins a generation: what any node may have got from the lost ones is given to nobody.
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
        // Builds that don't read it can't follow either.
        self.write_format(index, self.format().max(SETTINGS_FORMAT));
        let nodes = self.nodes().map(|node| node.at.node.0).max();
        let lives = self.nodes().map(|node| node.life).max();
        let regions = self.all_regions().map(|region| region.number.0).max();
        for (skipped, known, held, room) in [
            (
                Skipped::Nodes,
                nodes.map(u64::from),
                held.node.into(),
                NODES,
            ),
            (
                Skipped::Lives,
                lives.map(u64::from),
                held.life.into(),
                LIVES,
            ),
            (
                Skipped::Regions,
                regions.map(u64::from),
                held.region.into(),
                REGIONS,
            ),
        ] {
            let highest = known.unwrap_or(0).max(held).max(self.skipped(skipped));
            self.put_setting(Setting::Skipped(skipped), highest + room);
        }
        self.put_setting(Setting::Generation(generation), 1);
        let what = format!("recover the catalog from node {from} under generation {generation}");
        self.log(index, &actor, what);
        Ok(())
    }

    /// The last number of a kind that nodes which were lost may have given.
    pub(super) fn skipped(&self, numbers: Skipped) -> u64 {
        self.setting(Setting::Skipped(numbers))
    }
}
