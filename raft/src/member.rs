//! Members of groups: their numbers, the lives and boots of their nodes, and what a group expects of them.
//!
//! Consensus knows members, not nodes. A replica that lost its log, with its whole data folder or by
//! itself, comes back as another member: it can't know what it had promised, so it must not vote in
//! the place of the one that did.

use pontoon_proto::id::NodeId;
use serde::{Deserialize, Serialize};

/// Bits for the life of a node's data folder: up to 4,095 lives.
const LIFE_BITS: u32 = 12;

/// Bits for the damaged logs of one group in one life: up to 255.
const DAMAGE_BITS: u32 = 8;

/// The member that a node is in a group: in this life of its data folder (from 1), after this number of
/// damaged logs of this group. Later ones have higher numbers.
pub fn member(node: NodeId, life: u32, damages: u32) -> u64 {
    let life = u64::from(life) & ((1 << LIFE_BITS) - 1);
    let damages = u64::from(damages) & ((1 << DAMAGE_BITS) - 1);
    u64::from(node.0) << (LIFE_BITS + DAMAGE_BITS) | life << DAMAGE_BITS | damages
}

/// The node behind a member number.
pub fn node_of(member: u64) -> NodeId {
    NodeId((member >> (LIFE_BITS + DAMAGE_BITS)) as u32)
}

/// Whether a member is a node in this life of it, however often a log was begun anew in it.
pub fn is_of_life(member_number: u64, node: NodeId, life: u32) -> bool {
    member_number >> DAMAGE_BITS == member(node, life, 0) >> DAMAGE_BITS
}

/// Number of boots that one life of a node may have. A node that lost its data folder lost the count of its
/// boots too: the next life begins above all that the lives before it can have used.
const BOOTS_PER_LIFE: u64 = 1 << 32;

/// The boot that comes before the first one of a life, which counts from 1.
pub fn boot_before(life: u32) -> u64 {
    u64::from(life.saturating_sub(1)) * BOOTS_PER_LIFE
}

/// The life that a boot is of.
pub fn life_of(boot: u64) -> u32 {
    u32::try_from(boot.saturating_sub(1) / BOOTS_PER_LIFE + 1).unwrap_or(u32::MAX)
}

/// A data folder's name for itself: random, minted when the folder is made.
pub type FolderId = [u8; 16];

/// How patient a group is, by how far its voters are apart.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Pace {
    /// A few milliseconds.
    Lan,
    /// Up to 200 ms.
    #[default]
    Wan,
}

impl std::fmt::Display for Pace {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Pace::Lan => "lan",
            Pace::Wan => "wan",
        })
    }
}

/// What a region's group outlives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Survive {
    /// The loss of any one region.
    Region,
    /// The loss of zones of its own region only.
    Zone,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_of_one_life_whatever_was_damaged_in_it() {
        let node = NodeId(7);
        for damages in [0, 1, 255] {
            assert!(is_of_life(member(node, 2, damages), node, 2));
            assert!(!is_of_life(member(node, 1, damages), node, 2));
            assert!(!is_of_life(member(NodeId(8), 2, damages), node, 2));
        }
    }

    #[test]
    fn a_boot_is_of_one_life() {
        for life in [1, 2, 4095] {
            assert_eq!(life_of(boot_before(life) + 1), life);
            assert_eq!(life_of(boot_before(life + 1)), life);
        }
    }

    #[test]
    fn a_member_number_names_its_node_and_rises_with_its_lives() {
        let all = [(1, 0), (1, 1), (1, 255), (2, 0), (4095, 255)];
        let numbers = all.map(|(life, damages)| member(NodeId(7), life, damages));
        assert!(numbers.is_sorted_by(|one, next| one < next));
        assert!(numbers.iter().all(|number| node_of(*number) == NodeId(7)));
        assert!(member(NodeId(8), 1, 0) > numbers[4]);
    }
}
