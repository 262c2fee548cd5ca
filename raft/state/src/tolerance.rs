//! Predicts the fault tolerance of groups: once their voters are in place, after a node's removal, and if a region is lost.

use crate::catalog::Catalog;
use crate::catalog::command::Region;
use crate::member::Survive;
use crate::placement::{self, NodeLocation};
use pontoon_proto::id::{GroupId, NodeId};
use std::collections::BTreeSet;

/// The effect of a node's removal on one group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RemovalImpact {
    /// The group.
    pub group: GroupId,
    /// Number of node failures that the group tolerates before the removal.
    pub before: usize,
    /// Number of node failures that it tolerates afterwards.
    pub after: usize,
}

/// The outlook of each group in which the node is placed as a voter, or would be if it were alive.
pub fn without(node: NodeId, catalog: &Catalog) -> Vec<RemovalImpact> {
    let places = locations(catalog);
    let mut left = places.clone();
    left.retain(|place| place.node != node);
    let dead = catalog.dead();
    let mut others_dead = dead.clone();
    others_dead.remove(&node);
    let regions = catalog
        .regions()
        .map(|region| GroupId::Region(region.number));
    let groups = [GroupId::Catalog].into_iter().chain(regions);
    let mut outlooks = Vec::new();
    for group in groups {
        let Some(target) = placement::target(group, catalog) else {
            continue;
        };
        let voters = |places: &[NodeLocation], dead: &BTreeSet<NodeId>| {
            placement::desired(target.home, target.survive, places, dead, &target.nearest).voters
        };
        if voters(&places, &others_dead).contains(&node) {
            outlooks.push(RemovalImpact {
                group,
                before: losses(&voters(&places, &dead)),
                after: losses(&voters(&left, &dead)),
            });
        }
    }
    outlooks
}

/// The number of voters that a group should have if all nodes run; 0 if its region was removed. Dead nodes count, because the
/// autopilot doesn't shrink a group for them.
pub fn desired_voter_count(group: GroupId, catalog: &Catalog) -> usize {
    let Some(target) = placement::target(group, catalog) else {
        return 0;
    };
    let places = locations(catalog);
    let dead = BTreeSet::new();
    let placed = placement::desired(target.home, target.survive, &places, &dead, &target.nearest);
    placed.voters.len()
}

/// Whether a region's group should tolerate the loss of a region, but can't, because fewer than three have nodes. False in a
/// cluster with one region.
pub fn lacks_regions(region: &Region, catalog: &Catalog) -> bool {
    let with_nodes: BTreeSet<_> = catalog.members().map(|node| node.region).collect();
    region.survive == Survive::Region
        && !region.is_removed
        && catalog.regions().count() > 1
        && with_nodes.len() < 3
}

/// The nodes that have not been removed.
fn locations(catalog: &Catalog) -> Vec<NodeLocation> {
    catalog
        .members()
        .map(|node| NodeLocation {
            node: node.at.node,
            region: node.region,
        })
        .collect()
}

/// Number of failures that this voter set tolerates.
fn losses(voters: &BTreeSet<NodeId>) -> usize {
    usize::try_from(placement::failure_tolerance(voters, |_| true)).unwrap_or(0)
}
