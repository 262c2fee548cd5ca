//! What the catalog is told about the network: who is dead, and how far apart the regions are.

use super::{Context, dated};
use crate::catalog::Catalog;
use crate::catalog::command::{Command, Node, Reply, Standing};
use crate::directory::Directory;
use crate::group::Group;
use crate::group::liveness::CONNECTED;
use crate::machine::FORMAT;
use crate::maps::SortedMap;
use crate::placement::{self, Distance};
use pontoon_proto::id::{NodeId, RegionId};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a proposal, which is then made again.
const WITHIN: Duration = Duration::from_secs(5);

/// Another order of regions must have been measured so often in a row, a second apart, before it is
/// written down: half a minute outlasts a congested link.
const STEADY: u32 = 30;

/// At the catalog's leader: marks nodes that have been silent for long as dead, and those that are
/// heard again as alive, and raises the entry format when every build knows a newer one.
pub(crate) async fn mark(catalog: &Group<Catalog>, dead_after: Duration) {
    if !catalog.leads() || !catalog.connected() {
        return;
    }
    let state = catalog.state();
    for node in state.members() {
        let Some(silent) = catalog.silent_for(node.at.node) else {
            return;
        };
        let dead = match node.standing {
            Standing::Member => silent >= dead_after,
            // Two beats in a row: the same bound as elsewhere for being connected.
            Standing::Dead => silent >= CONNECTED,
            Standing::Removed => continue,
        };
        if dead == (node.standing == Standing::Dead) {
            continue;
        }
        // The catalog refuses a second region: no entry is spent on that.
        let elsewhere =
            |other: &NodeId| state.node(*other).is_some_and(|o| o.region != node.region);
        if dead && state.dead().iter().any(elsewhere) {
            continue;
        }
        let command = Command::MarkNode {
            node: node.at.node,
            dead,
        };
        match catalog
            .propose(dated(&state, command), WITHIN)
            .await
            .map(|done| done.reply)
        {
            Ok(Reply::Done) if dead => tracing::warn!(
                node = node.name,
                "unresponsive for {silent:?}: replacing it with other nodes in all groups"
            ),
            Ok(Reply::Done) => tracing::info!(node = node.name, "node is responding again"),
            Ok(refused) => {
                tracing::debug!(node = node.name, %refused, "cannot update the node's state")
            }
            Err(error) => {
                tracing::debug!(node = node.name, %error, "cannot update the node's state")
            }
        }
    }
    // One that was removed still votes until others have its places.
    let reads = |node: &&Arc<Node>| {
        let silent = catalog.silent_for(node.at.node);
        node.standing != Standing::Removed || silent.is_some_and(|silent| silent < CONNECTED)
    };
    let oldest = state.nodes().filter(reads).map(|node| node.format).min();
    let oldest = oldest.unwrap_or(0);
    if oldest.min(FORMAT) > state.format() {
        let command = Command::RaiseFormat {
            format: oldest.min(FORMAT),
        };
        catalog.propose(command, WITHIN).await.ok();
    }
}

/// The order of regions from one group's home, as it settles.
#[derive(Clone, Debug, Default)]
pub(crate) struct Order {
    /// The last order that was measured, and how often in a row.
    seen: (Vec<RegionId>, u32),
}

impl Order {
    /// At a group's leader at home: measures once, and writes another order down once it is steady.
    pub(crate) async fn look(&mut self, group: &Group<Directory>, context: &Context<'_>) {
        let state = context.catalog.state();
        let home = group.id();
        let Some(region) = state
            .regions()
            .find(|one| pontoon_proto::id::GroupId::Region(one.number) == home)
        else {
            return;
        };
        let at_home = state
            .node(group.core().me)
            .is_some_and(|node| node.region == region.number);
        if !group.leads() || !at_home {
            self.seen = Default::default();
            return;
        }
        let measured = measure(&state, region.number, context.distance);
        let Some(order) = placement::reorder(&region.nearest, &measured) else {
            self.seen = Default::default();
            return;
        };
        if self.seen.0 == order {
            self.seen.1 += 1;
        } else {
            self.seen = (order, 1);
        }
        if self.seen.1 >= STEADY {
            let command = Command::SetNearest {
                region: region.number,
                nearest: std::mem::take(&mut self.seen.0),
            };
            self.seen.1 = 0;
            let command = dated(&state, command);
            context.catalog.propose(command, WITHIN).await.ok();
        }
    }
}

/// The round trip to the nearest answering node of each other region.
fn measure(state: &Catalog, home: RegionId, distance: &Distance) -> SortedMap<RegionId, Duration> {
    let mut measured = SortedMap::default();
    for node in state.members().filter(|node| node.region != home) {
        if let Some(far) = distance(node.at.node) {
            let nearest = measured.get_or_insert_with(node.region, || far);
            *nearest = far.min(*nearest);
        }
    }
    measured
}
