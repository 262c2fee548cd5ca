//! The autopilot's periodic updates of the catalog: marks nodes as dead or alive, raises the entry format once all nodes
//! support a newer one, and records the order of regions by round-trip time.

use super::{Context, dated};
use crate::catalog::Catalog;
use crate::catalog::command::{Command, Node, NodeStatus, Reply};
use crate::directory::Directory;
use crate::group::{Group, Quorum};
use crate::maps::SortedMap;
use crate::placement::{self, Distance, RoundTrip};
use pontoon_proto::format::{FORMAT, MIN_SERVED_FORMAT};
use pontoon_proto::id::{NodeId, RegionId};
use std::sync::Arc;
use std::time::Duration;

/// Timeout of a proposal, after which it is retried.
const WITHIN: Duration = Duration::from_secs(5);

/// Number of consecutive measurements, a second apart, that must agree before a new order of regions is recorded. Half a minute
/// outlasts transient congestion.
const STEADY: u32 = 30;

/// Runs on the catalog's leader. Marks nodes as dead after `dead_after` without a heartbeat, and as alive when they respond
/// again.
pub(crate) async fn mark(catalog: &Group<Catalog>, dead_after: Duration) {
    if !catalog.leads() || !catalog.connected() {
        return;
    }
    let state = catalog.state();
    for node in state.members() {
        let Some(silent) = catalog.silent_for(node.at.node) else {
            return;
        };
        let dead = match node.status {
            NodeStatus::Member => silent >= dead_after,
            // Two consecutive heartbeats: the same limit that defines "connected" elsewhere.
            NodeStatus::Dead => silent >= Quorum::CONNECTED_FOR,
            NodeStatus::Removed => continue,
        };
        if dead == (node.status == NodeStatus::Dead) {
            continue;
        }
        // The catalog rejects dead nodes in a second region, so don't waste an entry.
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
}

/// Runs on the catalog's leader. Raises the entry format once every node supports a newer one: to [`MIN_SERVED_FORMAT`]
/// immediately, and beyond it if `may_finish` agrees.
pub(crate) async fn raise_format(catalog: &Group<Catalog>, may_finish: impl Fn(&Catalog) -> bool) {
    if !catalog.leads() || !catalog.connected() {
        return;
    }
    let state = catalog.state();
    // A removed node still votes until it has been replaced.
    let reads = |node: &&Arc<Node>| {
        let silent = catalog.silent_for(node.at.node);
        node.status != NodeStatus::Removed
            || silent.is_some_and(|silent| silent < Quorum::CONNECTED_FOR)
    };
    let oldest = state.nodes().filter(reads).map(|node| node.format).min();
    let mut format = oldest.unwrap_or(0).min(FORMAT);
    if format > state.format() && !may_finish(&state) {
        format = format.min(MIN_SERVED_FORMAT);
    }
    if format > state.format() {
        catalog
            .propose(Command::RaiseFormat { format }, WITHIN)
            .await
            .ok();
    }
}

/// Debounces the measured order of regions by distance from one group's home.
#[derive(Clone, Debug, Default)]
pub(crate) struct Order {
    /// The last measured order, and the number of consecutive times it was measured.
    seen: (Vec<RegionId>, u32),
}

impl Order {
    /// Measures once, and records a changed order when it is stable. Acts only on a leader in the home region.
    pub(crate) async fn check(&mut self, group: &Group<Directory>, context: &Context<'_>) {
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

/// The direct round-trip time to the nearest responsive node of each other region.
fn measure(state: &Catalog, home: RegionId, distance: &Distance) -> SortedMap<RegionId, Duration> {
    let mut measured = SortedMap::default();
    for node in state.members().filter(|node| node.region != home) {
        if let Some(RoundTrip {
            time: far,
            is_detour: false,
            ..
        }) = distance(node.at.node)
        {
            let nearest = measured.get_or_insert_with(node.region, || far);
            *nearest = far.min(*nearest);
        }
    }
    measured
}
