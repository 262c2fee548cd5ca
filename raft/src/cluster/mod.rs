//! The groups of one node: the catalog, and one directory per region.
//!
//! First boot: the first members are a list of names. The catalog is born by the voters that
//! placement names for that list; its leader writes the list's regions into it; a node starts a
//! region's group when it sees the region in its catalog, and that region's first voters, written
//! there too, give birth to it. So no group can be born twice with different members (H-2, H-3).
//!
//! `founding` has the list of first members, `replica` starts one group's replica as the member that
//! it may be, `follow` keeps the replicas as the catalog wants them, [`recovery`] lets the catalog go on from one
//! node's folder.

mod follow;
mod founding;
pub mod recovery;
mod replica;

use crate::autopilot::{self, Context};
use crate::boots::Boots;
use crate::catalog::Catalog;
use crate::directory::Directory;
use crate::group::network::Transport;
use crate::group::serve::{Refused, Registry};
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

/// One of the first members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Member {
    /// Its number: its place in the list, from 1.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// The name of its region.
    pub region: String,
}

/// What a node's groups need to know.
pub struct Options {
    /// The folder that the identity has locked.
    pub data_dir: PathBuf,
    /// The first members; regions are numbered by first appearance, from 1.
    pub members: Vec<Member>,
    /// How fast groups notice things, the same on all nodes; none: by measured round trips.
    pub timing: Option<Timing>,
    /// What the groups of the first regions outlive.
    pub survive: Survive,
    /// Silence after which a node's boot is given up.
    pub node_lost_after: Duration,
    /// Silence after which a node's places are given to others.
    pub node_dead_after: Duration,
    /// The way to other nodes.
    pub transport: Arc<dyn Transport>,
    /// The measured round trips to them.
    pub distance: Distance,
}

/// Why a node's groups did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The log engine.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The catalog's group.
    #[error(transparent)]
    Group(#[from] GroupError),
    /// The data folder.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// The list of first members.
    #[error("the list of initial members {0}")]
    Members(String),
    /// The folder belongs to nobody yet.
    #[error("the data directory has no node number yet")]
    Unsettled,
    /// There is nothing to recover from.
    #[error(
        "the data directory has no complete replica of the catalog: recover from the data directory of another former member"
    )]
    NoCatalog,
    /// The catalog did not go on.
    #[error(
        "cannot recover the catalog from this data directory ({0}): run the same command again"
    )]
    NotRecovered(String),
}

/// A generation of the catalog that was begun elsewhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LaterCatalog {
    /// Which one.
    pub generation: u64,
    /// How far it is: until this node has as much of it, readers see what they have seen before.
    pub applied: u64,
}

struct Inner {
    options: Options,
    founders: Vec<NodeLocation>,
    boots: Arc<Boots>,
    keeper: replica::Keeper,
    registry: Registry,
    catalog: Group<Catalog>,
    regions: ArcSwap<SortedMap<RegionId, Group<Directory>>>,
    /// Changes when a region's group has begun.
    region_begun: watch::Sender<()>,
    /// Where the catalog has gone on, if this node has to follow.
    later_catalog: watch::Sender<Option<LaterCatalog>>,
    /// See [`Cluster::set_contacts`].
    contacts: ArcSwap<Vec<NodeId>>,
    loops: Loops,
}

/// The groups of one node. Clones share them; they end with [`Cluster::stop`] or the last clone.
///
/// What takes long is boxed here: an `async fn` is compiled once more in each package that awaits it,
/// and under these lies all of consensus.
#[derive(Clone)]
pub struct Cluster(Arc<Inner>);

impl Cluster {
    /// Opens the log and starts the catalog's group; those of the regions follow as the catalog
    /// names them.
    pub fn start(
        identity: Arc<Identity>,
        options: Options,
    ) -> BoxFuture<'static, Result<Cluster, StartError>> {
        async move {
            let path = options.data_dir.join("log");
            let store = blocking_io(move || Ok(Store::open(&path)))
                .await
                .map_err(StoreError::Engine)??;
            Self::start_over(identity, options, store, replica::SNAPSHOT_EVERY).await
        }
        .boxed()
    }

    /// The same over a log that is open, with another number of entries between two snapshots.
    pub fn start_over(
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
        let founders = founding::places(&options.members)?;
        let Some((me, life)) = identity.settled() else {
            return Err(StartError::Unsettled);
        };
        identity.set_opened(store.written());
        let boots = Arc::new(Boots::new(identity.clone()));
        let known_nodes: Vec<NodeId> = options.members.iter().map(|member| member.node).collect();
        let keeper = replica::Keeper {
            me,
            life,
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
        let wanted = founding::catalog(&founders, options.survive, generation);
        let catalog = keeper.start(&wanted, Catalog::new()).await?;
        let registry = Registry::new(keeper.identity.cluster());
        registry.add(&catalog);
        let inner = Arc::new(Inner {
            options,
            founders,
            boots,
            keeper,
            registry,
            catalog,
            regions: ArcSwap::default(),
            region_begun: watch::Sender::default(),
            later_catalog: watch::Sender::default(),
            contacts: ArcSwap::default(),
            loops: Loops::default(),
        });
        let weak = || Arc::downgrade(&inner);
        inner.loops.spawn(founding::found(weak()));
        inner.loops.spawn(follow::follow(weak()));
        inner.loops.spawn(pilot(weak()));
        Ok(Cluster(inner))
    }

    /// The cluster-wide group.
    pub fn catalog(&self) -> &Group<Catalog> {
        &self.0.catalog
    }

    /// The generations that the catalog has gone through, the present one last; none while this node's replica has not
    /// caught up with that.
    pub fn catalog_generations(&self) -> Vec<u64> {
        let all = self.0.catalog.state().generations();
        let known = all.last() == Some(&self.0.catalog.generation());
        if known { all } else { Vec::new() }
    }

    /// The catalog has gone on from another node's replica: this node's one begins anew there, as another member.
    pub fn follow_catalog(&self, later: LaterCatalog) {
        self.0.later_catalog.send_replace(Some(later));
    }

    /// A region's group; none when the catalog of this node does not name the region yet.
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

    /// Changes when [`Self::regions`] has another one.
    pub fn region_begun(&self) -> watch::Receiver<()> {
        self.0.region_begun.subscribe()
    }

    /// This node's present boot. It rises when the node reads of its own loss.
    pub fn at(&self) -> NodeBoot {
        self.0.boots.at()
    }

    /// The present boot as it rises: whoever carries something re-enters and re-attaches it then.
    pub fn boots(&self) -> watch::Receiver<NodeBoot> {
        self.0.boots.watch()
    }

    /// This node's data folder.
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

    /// The nodes that this one may have to reach; removed ones are among them while a group that may
    /// need them can't be seen to have let go of them.
    pub fn wanted_peers(&self) -> BTreeSet<NodeId> {
        self.0.wanted_peers()
    }

    /// The numbers that the first members have, with their regions.
    pub fn founders(&self) -> &[NodeLocation] {
        &self.0.founders
    }

    /// The durations of this node's log syncs.
    pub fn sync_durations(&self) -> Arc<Histogram> {
        self.0.keeper.store.written().syncs
    }

    /// Why nothing more is written to this node's disk, if so: the process must be started again.
    pub fn storage_failure(&self) -> Option<String> {
        self.0.keeper.store.failure()
    }

    /// Returns when nothing more is written to this node's disk, with why: only another process may try again.
    pub async fn storage_fails(&self) -> String {
        let mut failures = self.0.keeper.store.failures();
        let why = failures.wait_for(Option::is_some).await;
        match why.ok().and_then(|why| why.clone()) {
            Some(why) => why,
            // It was closed: the process is on its way out.
            None => std::future::pending().await,
        }
    }

    /// Says to all groups whether this node is about to leave: others lead them instead, while there
    /// are others. It stays a member. A group that starts later has to be told again.
    pub fn set_leaving(&self, leaving: bool) {
        self.0.catalog.set_leaving(leaving);
        for group in self.0.regions.load().values() {
            group.set_leaving(leaving);
        }
    }

    /// Asks another voter of a group that this node leads to lead it.
    ///
    /// # Errors
    ///
    /// Why nobody was asked, for people.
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

    /// Number of groups that this node believes to lead.
    pub fn groups_led(&self) -> usize {
        let regions = self.0.regions.load();
        let led = regions.values().filter(|group| group.leads()).count();
        led + usize::from(self.0.catalog.leads())
    }

    /// Ends the groups, and writes what is still to be written.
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

    /// A vote or a pre-vote of another node.
    pub fn serve_vote(
        &self,
        request: pb::VoteRequest,
    ) -> BoxFuture<'_, Result<pb::VoteReply, Refused>> {
        self.0.registry.serve_vote(request).boxed()
    }

    /// Another node's replication stream.
    pub fn serve_append(
        &self,
        requests: BoxStream<'static, pb::AppendRequest>,
    ) -> BoxFuture<'_, Result<BoxStream<'static, pb::AppendReply>, Refused>> {
        self.0.registry.serve_append(requests).boxed()
    }

    /// A snapshot from a leader.
    pub fn serve_install_snapshot(
        &self,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
    ) -> BoxFuture<'_, Result<pb::SnapshotReply, Refused>> {
        self.0.registry.serve_install_snapshot(chunks).boxed()
    }

    /// A leader's wish that this node lead.
    pub fn serve_transfer_leader(
        &self,
        request: pb::TransferLeaderRequest,
    ) -> BoxFuture<'_, Result<pb::TransferLeaderReply, Refused>> {
        self.0.registry.serve_transfer_leader(request).boxed()
    }

    /// Commands of a node that does not lead.
    pub fn serve_propose(&self, request: pb::ProposeRequest) -> BoxFuture<'_, pb::ProposeReply> {
        self.0.registry.serve_propose(request).boxed()
    }

    /// Another node's linearizable read.
    pub fn serve_read_index(
        &self,
        request: pb::ReadIndexRequest,
    ) -> BoxFuture<'_, pb::ReadIndexReply> {
        self.0.registry.serve_read_index(request).boxed()
    }

    /// Another node's sign of life.
    pub fn serve_beat(&self, request: pb::BeatRequest) -> BoxFuture<'_, pb::BeatReply> {
        self.0.registry.serve_beat(request).boxed()
    }
}

impl Inner {
    /// Whom this node may have to reach: the nodes of the cluster, and removed ones while a group has
    /// them. A group that has not taken this node in does not show it who its members are, and the
    /// one that leads it may be any of those that were removed.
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

    /// Whoever may have something in a directory: a node that was removed leaves it behind.
    fn ever_known(&self) -> BTreeSet<NodeId> {
        let state = self.catalog.state();
        let founders = self.founders.iter().map(|place| place.node);
        founders
            .chain(state.nodes().map(|node| node.at.node))
            .collect()
    }

    fn context(&self) -> Context<'_> {
        Context {
            catalog: &self.catalog,
            founders: &self.founders,
            distance: &self.options.distance,
            fixed: self.options.timing.is_some(),
        }
    }
}

/// The autopilot of all groups that this node leads.
async fn pilot(inner: Weak<Inner>) {
    let mut orders: SortedMap<RegionId, autopilot::watch::Order> = SortedMap::default();
    let mut quiet: SortedMap<GroupId, autopilot::Quiet> = SortedMap::default();
    let mut ordered = clock::now();
    loop {
        wakes::pause(autopilot::EVERY).await;
        let Some(inner) = inner.upgrade() else { return };
        let context = inner.context();
        autopilot::watch::mark(&inner.catalog, inner.options.node_dead_after).await;
        let of_catalog = quiet.get_or_insert_with(GroupId::Catalog, Default::default);
        autopilot::step(&inner.catalog, &context, of_catalog).await;
        let regions = inner.regions.load_full();
        for group in regions.values() {
            let quiet = quiet.get_or_insert_with(group.id(), Default::default);
            autopilot::step(group, &context, quiet).await;
        }
        if ordered.elapsed() >= Duration::from_secs(1) {
            ordered = clock::now();
            for (region, group) in regions.iter() {
                let order = orders.get_or_insert_with(*region, Default::default);
                order.look(group, &context).await;
            }
        }
    }
}

/// Gives up silent nodes of one directory.
async fn watch_nodes(inner: Weak<Inner>, group: Group<Directory>) {
    let mut watch = presence::Watch::new();
    loop {
        wakes::pause(presence::LOOK).await;
        let Some(inner) = inner.upgrade() else { return };
        if group.is_stopped() {
            return;
        }
        watch
            .look(&group, &inner.ever_known(), inner.options.node_lost_after)
            .await;
    }
}
