//! Raft member ids, and the timing and survival settings of a group.
//!
//! Raft identifies members, not nodes. A member id combines the node, its *data epoch* (the count of data directories that it has
//! had), and the number of times its log was wiped in that data epoch. A replica that lost its log rejoins as a new member: it has
//! forgotten its votes and acknowledgements, so it must not vote under the old id.

use pontoon_proto::id::NodeId;
use serde::{Deserialize, Serialize};

/// Bits for a node's data epoch: up to 4,095 data directories.
const DATA_EPOCH_BITS: u32 = 12;

/// Bits for the damaged logs of one group in one data epoch: up to 255.
const DAMAGE_BITS: u32 = 8;

/// A node's member id in a group, given its data epoch (from 1) and the number of damaged logs of that group. Later members of a node
/// have higher ids.
pub fn member(node: NodeId, data_epoch: u32, damages: u32) -> u64 {
    let data_epoch = u64::from(data_epoch) & ((1 << DATA_EPOCH_BITS) - 1);
    let damages = u64::from(damages) & ((1 << DAMAGE_BITS) - 1);
    u64::from(node.0) << (DATA_EPOCH_BITS + DAMAGE_BITS) | data_epoch << DAMAGE_BITS | damages
}

/// The node of a member id.
pub fn node_of(member: u64) -> NodeId {
    NodeId((member >> (DATA_EPOCH_BITS + DAMAGE_BITS)) as u32)
}

/// Whether a member id belongs to this node and data epoch, regardless of its count of damaged logs.
pub fn is_of_data_epoch(member_number: u64, node: NodeId, data_epoch: u32) -> bool {
    member_number >> DAMAGE_BITS == member(node, data_epoch, 0) >> DAMAGE_BITS
}

/// Number of boot epochs reserved for each data epoch. A node that lost its data directory also lost its boot epoch, so the next data epoch
/// starts above any epoch that earlier data epochs can have used.
const BOOTS_PER_DATA_EPOCH: u64 = 1 << 32;

/// The boot epoch just before the first one of a data epoch. Data epochs count from 1.
pub fn boot_before(data_epoch: u32) -> u64 {
    u64::from(data_epoch.saturating_sub(1)) * BOOTS_PER_DATA_EPOCH
}

/// The data epoch that a boot epoch belongs to.
pub fn data_epoch_of(boot: u64) -> u32 {
    u32::try_from(boot.saturating_sub(1) / BOOTS_PER_DATA_EPOCH + 1).unwrap_or(u32::MAX)
}

/// A random id that a data directory gets when it is created.
pub type DataDirId = [u8; 16];

/// A group's timing profile, chosen by the round-trip time between its voters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum TimingProfile {
    /// A few milliseconds.
    Lan,
    /// Up to 250 ms.
    #[default]
    Wan,
    /// Up to 400 ms. The catalog records it from format 12 on.
    Far,
}

impl std::fmt::Display for TimingProfile {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            TimingProfile::Lan => "lan",
            TimingProfile::Wan => "wan",
            TimingProfile::Far => "far",
        })
    }
}

/// The failure that a region's group must tolerate.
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
    fn member_id_keeps_its_data_epoch_across_damaged_logs() {
        let node = NodeId(7);
        for damages in [0, 1, 255] {
            assert!(is_of_data_epoch(member(node, 2, damages), node, 2));
            assert!(!is_of_data_epoch(member(node, 1, damages), node, 2));
            assert!(!is_of_data_epoch(member(NodeId(8), 2, damages), node, 2));
        }
    }

    #[test]
    fn boot_epoch_maps_to_its_data_epoch() {
        for data_epoch in [1, 2, 4095] {
            assert_eq!(data_epoch_of(boot_before(data_epoch) + 1), data_epoch);
            assert_eq!(data_epoch_of(boot_before(data_epoch + 1)), data_epoch);
        }
    }

    #[test]
    fn member_id_encodes_its_node_and_increases_with_data_epoch() {
        let all = [(1, 0), (1, 1), (1, 255), (2, 0), (4095, 255)];
        let numbers = all.map(|(data_epoch, damages)| member(NodeId(7), data_epoch, damages));
        assert!(numbers.is_sorted_by(|one, next| one < next));
        assert!(numbers.iter().all(|number| node_of(*number) == NodeId(7)));
        assert!(member(NodeId(8), 1, 0) > numbers[4]);
    }
}
