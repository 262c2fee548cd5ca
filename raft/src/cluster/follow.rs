//! Reconciles this node's replicas with the catalog. Starts those of new regions, restarts them for a new generation or timing,
//! and wipes those of removed regions.

use super::replica::DesiredGroup;
use super::{Inner, presence, watch_nodes};
use crate::catalog::command::{NodeStatus, Region};
use crate::directory::Directory;
use crate::group::{Group, GroupError};
use crate::machine::Machine;
use crate::maps::SortedMap;
use crate::member::TimingProfile;
use crate::wakes;
use futures::future::select_all;
use pontoon_proto::id::{GroupId, NodeId, RegionId};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval for checking restart turns and retrying failures, while any replica is not settled.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// Follows the catalog for as long as the node runs.
pub(super) async fn follow(inner: Weak<Inner>) {
    let mut failing = SortedMap::default();
    loop {
        let Some(inner) = inner.upgrade() else { return };
        let mut changed = inner.catalog.changed();
        changed.mark_unchanged();
        let mut later = inner.later_catalog.subscribe();
        let mut needs_far = inner.needs_far.subscribe();
        let state = inner.catalog.state();
        // A catalog that is catching up replays older formats.
        let format = &inner.keeper.format;
        format.fetch_max(state.format(), Ordering::AcqRel);
        let known_nodes: Vec<NodeId> = inner.wanted_peers().into_iter().collect();
        inner.keeper.known_nodes.store(Arc::new(known_nodes));
        // This build can't write a directory's commands in the older formats.
        for region in state.all_regions().filter(|_| state.can_serve()) {
            let followed = inner.follow_region(region).await;
            report(&mut failing, region, followed);
        }
        inner.catalog_turn().await;
        let mut connections = vec![inner.catalog.connection()];
        connections.extend(inner.regions.load().values().map(Group::connection));
        let settled = failing.is_empty() && inner.is_settled();
        drop(inner);
        let silences = connections.iter_mut().map(|connection| {
            Box::pin(async { drop(connection.wait_for(|connected| !connected).await) })
        });
        tokio::select! {
            biased;
            _ = changed.changed() => {}
            _ = later.changed() => {}
            _ = needs_far.changed() => {}
            _ = select_all(silences), if settled => {}
            () = wakes::pause(CHECK_INTERVAL), if !settled => {}
        }
    }
}

/// Whether a replica is running, is connected, and already has the given timing.
fn is_settled<M: Machine>(group: &Group<M>, profile: TimingProfile) -> bool {
    *group.connection().borrow() && !group.ended() && group.profile() == profile
}

/// Logs a region's error when it changes, and logs once when the replica has recovered.
fn report(
    failing: &mut SortedMap<RegionId, String>,
    region: &Region,
    followed: Result<(), GroupError>,
) {
    let Err(error) = followed else {
        if failing.remove(&region.number).is_some() {
            tracing::info!(
                region = region.name,
                "this node is running the region's group again"
            );
        }
        return;
    };
    let text = error.to_string();
    if failing.get(&region.number) != Some(&text) {
        tracing::error!(region = region.name, %error, "cannot start the region's group; this node continues without it");
        failing.insert(region.number, text);
    }
}

impl Inner {
    /// Whether there is nothing to do until the catalog changes or a group disconnects.
    fn is_settled(&self) -> bool {
        let state = self.catalog.state();
        let regions = self.regions.load();
        let of_region = |(number, group): (&RegionId, &Group<Directory>)| {
            let region = state.region(*number);
            region.is_some_and(|region| is_settled(group, region.profile))
        };
        is_settled(&self.catalog, state.settings().profile) && regions.iter().all(of_region)
    }

    async fn follow_region(self: &Arc<Self>, region: &Arc<Region>) -> Result<(), GroupError> {
        let running = self.regions.load().get(&region.number).cloned();
        match running {
            None if region.is_removed => Ok(()),
            None => self.begin(region).await,
            Some(group) if region.is_removed => self.end(region, &group).await,
            Some(group) => self.keep(region, &group).await,
        }
    }

    /// Starts a region's group.
    async fn begin(self: &Arc<Self>, region: &Region) -> Result<(), GroupError> {
        let wanted = self.wanted(region);
        let empty = Directory::new(region.number);
        let group = self.keeper.start(&wanted, empty).await?;
        self.registry.add(&group);
        let mut regions = SortedMap::clone(&self.regions.load());
        regions.insert(region.number, group.clone());
        self.regions.store(Arc::new(regions));
        self.region_begun.send_replace(());
        self.loops
            .spawn(presence::announce_boots(group.clone(), self.boots.clone()));
        self.loops.spawn(watch_nodes(Arc::downgrade(self), group));
        Ok(())
    }

    /// Stops the group of a removed region, and deletes its local data.
    async fn end(
        self: &Arc<Self>,
        region: &Region,
        group: &Group<Directory>,
    ) -> Result<(), GroupError> {
        tracing::info!(region = region.name, "the region was removed");
        self.registry.remove(group.id());
        let mut regions = SortedMap::clone(&self.regions.load());
        regions.remove(&region.number);
        self.regions.store(Arc::new(regions));
        group.stop().await;
        self.keeper.wipe(group.id()).await
    }

    /// Restarts a region's replica if it has stopped, if there is a new generation, or if its timing is outdated and it is this
    /// node's turn.
    async fn keep(&self, region: &Region, group: &Group<Directory>) -> Result<(), GroupError> {
        let reborn = group.generation() < region.generation;
        let next_profile = self.next_profile(group, region.profile);
        if !reborn && next_profile.is_none() && !group.ended() && !self.needs_restart(group) {
            return Ok(());
        }
        let wanted = DesiredGroup {
            profile: next_profile.unwrap_or(region.profile),
            ..self.wanted(region)
        };
        tracing::info!(
            region = region.name,
            generation = region.generation,
            profile = %wanted.profile,
            "restarting the region's group on this node"
        );
        if reborn {
            // Reject further messages of the old generation.
            self.registry.remove(group.id());
        }
        self.restart(&wanted, group).await
    }

    /// The timing with which a replica must restart now, if any. `recorded` is the catalog's.
    fn next_profile<M: Machine>(
        &self,
        group: &Group<M>,
        recorded: TimingProfile,
    ) -> Option<TimingProfile> {
        let next = if self.needs_far.borrow().contains(&group.id()) {
            Some(TimingProfile::Far)
        } else {
            group.has_turn().then_some(recorded)
        };
        next.filter(|next| *next != group.profile())
    }

    /// Whether only this replica has failed. If the store fails, all replicas do, and only a new process can continue.
    fn needs_restart<M: Machine>(&self, group: &Group<M>) -> bool {
        self.keeper.store.failure().is_none() && group.needs_restart()
    }

    /// Restarts the catalog's replica if it has failed, if it is this node's turn to change timing, or if there is a new
    /// generation.
    async fn catalog_turn(&self) {
        let recorded = self.catalog.state().settings().profile;
        let next_profile = self.next_profile(&self.catalog, recorded);
        let profile = next_profile.unwrap_or(recorded);
        let mut later = None;
        self.later_catalog.send_if_modified(|told| {
            later = told.take();
            false
        });
        let later = later.filter(|later| later.generation > self.catalog.generation());
        if next_profile.is_none() && later.is_none() && !self.needs_restart(&self.catalog) {
            return;
        }
        let known = self.keeper.catalog_generation();
        let known = known.max(self.catalog.generation());
        let generation = later.as_ref().map_or(known, |later| later.generation);
        tracing::info!(
            pace = %profile,
            generation,
            "restarting the catalog's group on this node"
        );
        if later.is_some() {
            // Reject further messages of the old generation.
            self.registry.remove(GroupId::Catalog);
        }
        let wanted = DesiredGroup {
            profile,
            shown_from: later.map_or(0, |later| later.applied),
            ..super::bootstrap::catalog(&self.initial_members, self.options.survive, generation)
        };
        if let Err(error) = self.restart(&wanted, &self.catalog).await {
            tracing::error!(%error, "cannot start the catalog's group; this node continues without it");
        }
    }

    async fn restart<M: Machine>(
        &self,
        wanted: &DesiredGroup,
        group: &Group<M>,
    ) -> Result<(), GroupError> {
        self.keeper.restart(wanted, group).await?;
        self.registry.add(group);
        Ok(())
    }

    fn wanted(&self, region: &Region) -> DesiredGroup {
        DesiredGroup {
            id: GroupId::Region(region.number),
            generation: region.generation,
            voters: region.voters.clone(),
            seeded: region.seeded,
            campaigns_first: self.first_candidate(region),
            profile: region.profile,
            shown_from: 0,
        }
    }

    /// The first candidate in a new group: the lowest voter at home, or else the lowest voter.
    fn first_candidate(&self, region: &Region) -> Option<NodeId> {
        let state = self.catalog.state();
        let at_home = |node: &NodeId| {
            let founder = self
                .initial_members
                .iter()
                .find(|place| place.node == *node);
            let known = state.node(*node).map(|node| node.region);
            known.or(founder.map(|place| place.region)) == Some(region.number)
        };
        let voters = region.voters.iter().map(|voter| voter.node);
        voters.clone().find(at_home).or(voters.min())
    }
}

/// Whether a node was removed from the cluster.
pub(super) fn is_removed(state: &crate::catalog::Catalog, node: NodeId) -> bool {
    state
        .node(node)
        .is_some_and(|node| node.status == NodeStatus::Removed)
}
