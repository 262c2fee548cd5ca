//! The Raft groups of one node: the catalog, and one directory per region.
//!
//! Bootstrap starts from the configured list of initial members. The voters that placement picks from it initialize the
//! catalog, whose leader adds the list's regions. A node starts a region's group when the region appears in its catalog, and
//! the initial voters recorded there initialize it. So no group can be initialized twice with different members (H-2, H-3).
//!
//! `bootstrap` handles the initial members, `replica` starts a replica under the right member id, `follow` reconciles the
//! replicas with the catalog, and [`recovery`] restores the catalog from one node's data directory.
//! `distance` measures the round trips between voters.
//! `damage` keeps the files of a damaged catalog. `attached` adds this node's own stateless workers to what the replicas know.

mod attached;
mod bootstrap;
mod damage;
mod distance;
mod follow;
pub mod recovery;
mod replica;

pub use attached::AttachedWorkers;
pub(crate) use replica::SNAPSHOT_EVERY;

use crate::autopilot::{self, Context};
use crate::boots::Boots;
use crate::catalog::Catalog;
use crate::catalog::command::Limited;
use crate::directory::Directory;
use crate::group::network::Transport;
use crate::group::serve::{Registry, Rejection};
use crate::group::{Group, GroupError, Timing};
use crate::identity::{Identity, IdentityError};
use crate::maps::SortedMap;
use crate::member::Survive;
use crate::placement::{Distance, NodeLocation};
use crate::presence;
use crate::store::{Store, StoreError};
use crate::wakes;
use arc_swap::ArcSwap;
use futures::FutureExt;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use pontoon_host::clock;
use pontoon_host::tasks::{Loops, blocking_io};
use pontoon_proto::id::{GroupId, NodeBoot, NodeId, RegionId};
use pontoon_proto::metrics::Histogram;
use pontoon_proto::peer as pb;
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::atomic::AtomicU16;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::watch;

/// An initial member of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its node number: its position in the list, from 1.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The name of its region.
    pub region: String,
}

/// The configuration of a node's groups.
pub struct Options {
    /// The data directory, which the identity has locked.
    pub data_dir: PathBuf,
    /// The initial members. Regions are numbered by first appearance, from 1.
    pub members: Vec<Member>,
    /// Fixed Raft timeouts, the same on all nodes. `None` selects them by measured round-trip times.
    pub timing: Option<Timing>,
    /// The failure that the groups of the initial regions must tolerate.
    pub survive: Survive,
    /// Time without a heartbeat after which a node's boot epoch is declared lost.
    pub node_lost_after: Duration,
    /// Time without a heartbeat after which a node is marked dead, and replaced in its groups.
    pub node_dead_after: Duration,
    /// Whether the format may rise above that of the last release, once all members support that.
    pub may_finish_upgrade: Arc<dyn Fn(&Catalog) -> bool + Send + Sync>,
    /// The transport to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The measured round-trip times to other nodes.
    pub distance: Distance,
}

/// An error from starting a node's groups.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log store failed.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The catalog's group failed to start.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The data directory is unusable.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The list of initial members is invalid.
    #[error("the list of initial members {0}")]
    Members(String),
    /// The data directory has no node number yet.
    #[error("the data directory has no node number yet")]
    Unassigned,
    /// There is nothing to recover from.
    #[error(
        "the data directory has no usable replica of the catalog: recover from the data directory of another former member, or restore a backup with `pontoon init --restore`"
    )]
    NoCatalog,
    /// The catalog's recovery failed.
    #[error(
        "cannot recover the catalog from this data directory ({0}): run the same command again"
    )]
    NotRecovered(String),
}

/// A newer generation of the catalog, which a recovery on another node has started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaterCatalog {
    /// The generation's number.
    pub generation: u64,
    /// Its applied index. Readers see the old state until this node has caught up to it.
    pub applied: u64,
}

struct Inner {
    options: Options,
    initial_members: Vec<NodeLocation>,
    boots: Arc<Boots>,
    keeper: replica::ReplicaStarter,
    registry: Registry,
    catalog: Group<Catalog>,
    regions: ArcSwap<SortedMap<RegionId, Group<Directory>>>,
    /// Notified when a region's group starts.
    region_begun: watch::Sender<()>,
    /// A newer generation of the catalog that this node must join.
    later_catalog: watch::Sender<Option<LaterCatalog>>,
    /// The groups whose replicas must restart with `far` timing now.
    needs_far: watch::Sender<BTreeSet<GroupId>>,
    /// See [`Cluster::set_contacts`].
    contacts: ArcSwap<Vec<NodeId>>,
    attached: AttachedWorkers,
    loops: Loops,
}

/// The groups of one node. Clones share them; they end with [`Cluster::stop`] or the last clone.
///
/// The futures are boxed, because an `async fn` is compiled again in each package that awaits it, and these contain the whole
/// consensus layer.
#[derive(Clone)]
pub struct Cluster(Arc<Inner>);

impl Cluster {
    /// Opens the log and starts the catalog's group. A region's group starts when the region appears in the catalog.
    pub fn start(
        identity: Arc<Identity>,
        options: Options,
    ) -> BoxFuture<'static, Result<Cluster, StartError>> {
        async move {
            let path = options.data_dir.join("log");
            let store = blocking_io(move || Ok(Store::open(&path)))
                .await
                .map_err(StoreError::Engine)??;
            Self::start_with_store(identity, options, store, SNAPSHOT_EVERY).await
        }
        .boxed()
    }

    /// Like `start`, with an open store and a custom number of entries between snapshots.
    pub fn start_with_store(
        identity: Arc<Identity>,
        options: Options,
        store: Store,
        snapshot_every: u64,
    ) -> BoxFuture<'static, Result<Cluster, StartError>> {
        Self::begin(identity, options, store, snapshot_every).boxed()
    }

    async fn begin(
        identity: Arc<Identity>,
        options: Options,
        store: Store,
        snapshot_every: u64,
    ) -> Result<Cluster, StartError> {
        let initial_members = bootstrap::places(&options.members)?;
        let Some((me, data_epoch)) = identity.assigned() else {
            return Err(StartError::Unassigned);
        };
        identity.set_opened(store.written());
        let boots = Arc::new(Boots::new(identity.clone()));
        let known_nodes: Vec<NodeId> = options.members.iter().map(|member| member.node).collect();
        let keeper = replica::ReplicaStarter {
            me,
            data_epoch,
            identity,
            boots: boots.clone(),
            store,
            snapshot_every,
            timing: options.timing,
            transport: options.transport.clone(),
            data_dir: options.data_dir.clone(),
            known_nodes: Arc::new(ArcSwap::from_pointee(known_nodes)),
            format: Arc::new(AtomicU16::new(1)),
        };
        let generation = keeper.catalog_generation();
        let wanted = bootstrap::catalog(&initial_members, options.survive, generation);
        let catalog = keeper.start(&wanted, Catalog::new()).await?;
        let registry = Registry::new(keeper.identity.cluster());
        registry.add(&catalog);
        let inner = Arc::new(Inner {
            options,
            initial_members,
            boots,
            keeper,
            registry,
            catalog,
            regions: ArcSwap::default(),
            region_begun: watch::Sender::default(),
            later_catalog: watch::Sender::default(),
            needs_far: watch::Sender::default(),
            contacts: ArcSwap::default(),
            attached: AttachedWorkers::default(),
            loops: Loops::default(),
        });
        let weak = || Arc::downgrade(&inner);
        inner.loops.spawn(bootstrap::run(weak()));
        inner.loops.spawn(follow::follow(weak()));
        inner.loops.spawn(pilot(weak()));
        if inner.options.timing.is_none() {
            inner.loops.spawn(distance::watch(weak()));
        }
        inner.loops.spawn(damage::follow_voters(
            inner.catalog.clone(),
            inner.options.data_dir.clone(),
        ));
        Ok(Cluster(inner))
    }

    /// The cluster-wide group.
    pub fn catalog(&self) -> &Group<Catalog> {
        &self.0.catalog
    }

    /// The catalog's generations, the current one last. Empty until this node's replica has caught up with that one.
    pub fn catalog_generations(&self) -> Vec<u64> {
        let all = self.0.catalog.state().generations();
        let known = all.last() == Some(&self.0.catalog.generation());
        if known { all } else { Vec::new() }
    }

    /// Joins a catalog that was recovered from another node's replica. The local replica is wiped, and rejoins as a new member.
    pub fn follow_catalog(&self, later: LaterCatalog) {
        self.0.later_catalog.send_replace(Some(later));
    }

    /// A region's group; `None` if this node's catalog does not list the region yet.
    pub fn region(&self, region: RegionId) -> Option<Group<Directory>> {
        self.0.regions.load().get(&region).cloned()
    }

    /// All regions' groups, by number.
    pub fn regions(&self) -> Vec<(RegionId, Group<Directory>)> {
        let regions = self.0.regions.load();
        regions
            .iter()
            .map(|(region, group)| (*region, group.clone()))
            .collect()
    }

    /// The stateless workers that are attached to this node.
    pub fn attached(&self) -> &AttachedWorkers {
        &self.0.attached
    }

    /// The catalog's replica, with the current model lists of the stateless workers that are attached here.
    pub fn local_catalog(&self) -> Arc<Catalog> {
        self.0.attached.catalog(self.0.catalog.state())
    }

    /// A directory's replica, with the stateless workers that are attached here, whether or not that is committed.
    pub fn local_directory(&self, group: &Group<Directory>) -> Arc<Directory> {
        let catalog = self.0.catalog.state();
        self.0
            .attached
            .directory(self.0.keeper.me, group.state(), &catalog)
    }

    /// [`Self::local_directory`] for all regions, by number.
    pub fn local_directories(&self) -> Vec<Arc<Directory>> {
        let regions = self.0.regions.load();
        regions
            .values()
            .map(|group| self.local_directory(group))
            .collect()
    }

    /// The sessions of a tenant or version in all regions, according to this node's replicas.
    pub fn count_sessions(&self, of: Limited) -> u64 {
        let regions = self.0.regions.load();
        let counts = regions.values().map(|group| match of {
            Limited::Tenant(id) => group.state().sessions_of_tenant(id),
            Limited::Version(id) => group.state().sessions_of_version(id),
        });
        counts.sum()
    }

    /// Notifies when a group is added to [`Self::regions`].
    pub fn region_begun(&self) -> watch::Receiver<()> {
        self.0.region_begun.subscribe()
    }

    /// This node's current boot epoch. It is incremented when the node learns that it was declared lost.
    pub fn at(&self) -> NodeBoot {
        self.0.boots.at()
    }

    /// Subscribes to the boot epoch. When it changes, subscribers must re-enter their sessions and re-attach their workers.
    pub fn boots(&self) -> watch::Receiver<NodeBoot> {
        self.0.boots.watch()
    }

    /// The identity of this node's data directory.
    pub fn identity(&self) -> &Arc<Identity> {
        &self.0.keeper.identity
    }

    /// Names nodes to ask for the leaders while this node's catalog does not list them yet.
    pub fn set_contacts(&self, contacts: Vec<NodeId>) {
        if **self.0.contacts.load() != contacts {
            self.0.contacts.store(Arc::new(contacts));
            let known = self.wanted_peers().into_iter().collect();
            self.0.keeper.known_nodes.store(Arc::new(known));
        }
    }

    /// The nodes that this one may need to reach. Includes removed nodes until all groups are known to have dropped them.
    pub fn wanted_peers(&self) -> BTreeSet<NodeId> {
        self.0.wanted_peers()
    }

    /// The node numbers and regions of the initial members.
    pub fn initial_members(&self) -> &[NodeLocation] {
        &self.0.initial_members
    }

    /// The durations of this node's log syncs.
    pub fn sync_durations(&self) -> Arc<Histogram> {
        self.0.keeper.store.written().syncs
    }

    /// The error that has stopped writes to this node's disk, if any. The process must then be restarted.
    pub fn storage_failure(&self) -> Option<crate::store::Failure> {
        self.0.keeper.store.failure()
    }

    /// Waits until writes to this node's disk have stopped, and returns the error. Only a new process may retry.
    pub async fn storage_fails(&self) -> String {
        let mut failures = self.0.keeper.store.failures();
        let why = failures.wait_for(Option::is_some).await;
        match why.ok().and_then(|why| why.clone()) {
            Some(why) => why.text,
            // The store was closed: the process is shutting down.
            None => std::future::pending().await,
        }
    }

    /// Whether a new process could write to this node's disk: it has room, and a test write succeeds.
    pub fn is_disk_writable(&self) -> BoxFuture<'_, bool> {
        self.0.keeper.store.is_writable().boxed()
    }

    /// Sets whether this node is about to leave, so that its groups prefer other leaders. It stays a member. A group that
    /// starts later needs another call.
    pub fn set_leaving(&self, leaving: bool) {
        self.0.catalog.set_leaving(leaving);
        for group in self.0.regions.load().values() {
            group.set_leaving(leaving);
        }
    }

    /// Transfers the leadership of a group that this node leads to another voter.
    ///
    /// # Errors
    ///
    /// A human-readable reason if the transfer was not requested.
    pub fn hand_over(&self, group: GroupId, to: NodeId) -> BoxFuture<'_, Result<(), String>> {
        async move {
            match group {
                GroupId::Catalog => self.0.catalog.hand_over(to).await,
                GroupId::Region(region) => match self.region(region) {
                    Some(group) => group.hand_over(to).await,
                    None => Err("this node does not run the group".to_owned()),
                },
            }
        }
        .boxed()
    }

    /// Number of groups in which this node considers itself the leader.
    pub fn groups_led(&self) -> usize {
        let regions = self.0.regions.load();
        let led = regions.values().filter(|group| group.leads()).count();
        led + usize::from(self.0.catalog.leads())
    }

    /// Stops the groups, and flushes pending writes.
    pub fn stop(&self) -> BoxFuture<'_, ()> {
        async {
            self.0.loops.stop();
            self.0.catalog.stop().await;
            for group in self.0.regions.load().values() {
                group.stop().await;
            }
            self.0.registry.stop().await;
            self.0.keeper.store.close().await;
        }
        .boxed()
    }

    /// Serves a vote or pre-vote request.
    pub fn serve_vote(
        &self,
        request: pb::VoteRequest,
    ) -> BoxFuture<'_, Result<pb::VoteReply, Rejection>> {
        self.0.registry.serve_vote(request).boxed()
    }

    /// Serves a leader's replication stream.
    pub fn serve_append(
        &self,
        requests: BoxStream<'static, pb::AppendRequest>,
    ) -> BoxFuture<'_, Result<BoxStream<'static, pb::AppendReply>, Rejection>> {
        self.0.registry.serve_append(requests).boxed()
    }

    /// Installs a snapshot from a leader.
    pub fn serve_install_snapshot(
        &self,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
    ) -> BoxFuture<'_, Result<pb::SnapshotReply, Rejection>> {
        self.0.registry.serve_install_snapshot(chunks).boxed()
    }

    /// Serves a request to take over leadership.
    pub fn serve_transfer_leader(
        &self,
        request: pb::TransferLeaderRequest,
    ) -> BoxFuture<'_, Result<pb::TransferLeaderReply, Rejection>> {
        self.0.registry.serve_transfer_leader(request).boxed()
    }

    /// Serves commands that another node has forwarded.
    pub fn serve_propose(&self, request: pb::ProposeRequest) -> BoxFuture<'_, pb::ProposeReply> {
        self.0.registry.serve_propose(request).boxed()
    }

    /// Serves the read index for another node's linearizable read.
    pub fn serve_read_index(
        &self,
        request: pb::ReadIndexRequest,
    ) -> BoxFuture<'_, pb::ReadIndexReply> {
        self.0.registry.serve_read_index(request).boxed()
    }

    /// Serves another node's heartbeat.
    pub fn serve_heartbeat(&self, request: pb::BeatRequest) -> BoxFuture<'_, pb::BeatReply> {
        self.0.registry.serve_heartbeat(request).boxed()
    }
}

impl Inner {
    /// The nodes that this one may need to reach: the cluster's nodes, and removed ones that are still in a group. Until a
    /// group has added this node, its membership is unknown here, and any removed node may be its leader.
    fn wanted_peers(&self) -> BTreeSet<NodeId> {
        let state = self.catalog.state();
        let regions = self.regions.load();
        let of_regions = regions.values().map(Group::status);
        let mut members = BTreeSet::new();
        let mut outside = false;
        for status in of_regions.chain([self.catalog.status()]) {
            let all: BTreeSet<NodeId> = status.voters.into_iter().chain(status.learners).collect();
            outside |= !all.contains(&self.boots.at().node);
            members.extend(all);
        }
        let wanted =
            |node: &NodeId| outside || members.contains(node) || !follow::is_removed(&state, *node);
        let contacts = self.contacts.load();
        let known = self
            .ever_known()
            .into_iter()
            .chain(contacts.iter().copied());
        known.filter(wanted).collect()
    }

    /// All nodes that may have state in a directory. That includes removed ones, whose state stays behind.
    fn ever_known(&self) -> BTreeSet<NodeId> {
        let state = self.catalog.state();
        let initial_members = self.initial_members.iter().map(|place| place.node);
        initial_members
            .chain(state.nodes().map(|node| node.at.node))
            .collect()
    }

    fn context(&self) -> Context<'_> {
        Context {
            catalog: &self.catalog,
            initial_members: &self.initial_members,
            distance: &self.options.distance,
            fixed: self.options.timing.is_some(),
        }
    }
}

/// The autopilot of all groups that this node leads.
async fn pilot(inner: Weak<Inner>) {
    let mut orders: SortedMap<RegionId, autopilot::watch::Order> = SortedMap::default();
    let mut memories: SortedMap<GroupId, autopilot::Memory> = SortedMap::default();
    let mut ordered = clock::now();
    loop {
        wakes::pause(autopilot::EVERY).await;
        let Some(inner) = inner.upgrade() else { return };
        let context = inner.context();
        autopilot::watch::mark(&inner.catalog, inner.options.node_dead_after).await;
        autopilot::watch::raise_format(&inner.catalog, &*inner.options.may_finish_upgrade).await;
        let of_catalog = memories.get_or_insert_with(GroupId::Catalog, Default::default);
        autopilot::step(&inner.catalog, &context, of_catalog).await;
        let regions = inner.regions.load_full();
        for group in regions.values() {
            let memory = memories.get_or_insert_with(group.id(), Default::default);
            autopilot::step(group, &context, memory).await;
        }
        if ordered.elapsed() >= Duration::from_secs(1) {
            ordered = clock::now();
            for (region, group) in regions.iter() {
                let order = orders.get_or_insert_with(*region, Default::default);
                order.check(group, &context).await;
            }
        }
    }
}

/// Periodically declares unresponsive nodes lost in one directory.
async fn watch_nodes(inner: Weak<Inner>, group: Group<Directory>) {
    let mut watch = presence::Watch::new();
    loop {
        wakes::pause(presence::CHECK_INTERVAL).await;
        let Some(inner) = inner.upgrade() else { return };
        if group.is_stopped() {
            return;
        }
        watch
            .check(&group, &inner.ever_known(), inner.options.node_lost_after)
            .await;
    }
}
