//! The test harness: runs a group on several nodes in one process, with an in-memory network and real or simulated storage.
#![allow(
    dead_code,
    unreachable_pub,
    clippy::unwrap_used,
    reason = "each test file uses its part of it"
)]

pub mod ledger;
pub mod nodes;

use arc_swap::ArcSwap;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, StreamExt};
use ledger::Ledger;
use pontoon_host::{Host, is_simulated};
use pontoon_proto::id::{GroupId, NodeBoot, NodeId, RegionId};
use pontoon_proto::peer as pb;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::group::network::{Transport, Unreachable};
use pontoon_raft::group::serve::{Registry, Rejection};
use pontoon_raft::group::{Group, InitRole, Setup, Timing};
use pontoon_raft::member::TimingProfile;
use pontoon_raft::member::member;
use pontoon_raft::store::Store;
use pontoon_raft::store::memory::SimulatedDisk;
use std::collections::{BTreeMap, BTreeSet};
use std::future::Future;
use std::future::poll_fn;
use std::path::{Path, PathBuf};
use std::pin::pin;
use std::sync::atomic::{AtomicU16, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::sync::{Semaphore, SemaphorePermit, watch};

pub const CLUSTER: [u8; 16] = [7; 16];
pub const GROUP: GroupId = GroupId::Region(RegionId(1));

/// Far longer than anything here takes; a test that needs it has failed.
pub const LONG: Duration = Duration::from_secs(60);

/// The in-memory network, with fault injection.
#[derive(Default)]
pub struct Net {
    nodes: Mutex<BTreeMap<NodeId, End>>,
    /// (from, to) pairs whose messages are dropped.
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// (from, to) pairs whose append responses are held back.
    held: watch::Sender<BTreeSet<(NodeId, NodeId)>>,
    /// (from, to) pairs between which the second refuses connections.
    refused: watch::Sender<BTreeSet<(NodeId, NodeId)>>,
    /// Faults of the append streams to a node.
    append_faults: Mutex<BTreeMap<NodeId, AppendFault>>,
    /// Number of messages with forwarded commands that were sent.
    forwarded: AtomicUsize,
    /// The one-way latency of each distant node.
    far: Mutex<BTreeMap<NodeId, Duration>>,
}

/// A fault of the append streams to one node.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum AppendFault {
    /// They end cleanly after the first request, without a response, as at a replica that is stopping.
    NoResponse,
    /// Each request lacks its first entry.
    Gap,
}

impl Net {
    pub fn add(&self, node: NodeId, registry: Arc<Registry>) {
        self.insert(node, End::Registry(registry));
    }

    pub fn add_cluster(&self, node: NodeId, cluster: Cluster) {
        self.insert(node, End::Cluster(cluster));
    }

    fn insert(&self, node: NodeId, end: End) {
        self.nodes.lock().unwrap().insert(node, end);
        self.refused
            .send_modify(|refused| refused.retain(|(_, to)| *to != node));
    }

    pub fn remove(&self, node: NodeId) {
        let others = {
            let mut nodes = self.nodes.lock().unwrap();
            nodes.remove(&node);
            nodes.keys().copied().collect::<Vec<_>>()
        };
        for other in others {
            self.refuse(other, node);
        }
    }

    /// Makes `to` refuse connections from `from`. Their existing traffic continues.
    pub fn refuse(&self, from: NodeId, to: NodeId) {
        self.refused.send_modify(|refused| {
            refused.insert((from, to));
        });
    }

    /// Partitions or heals one direction.
    pub fn cut(&self, from: NodeId, to: NodeId, cut: bool) {
        let mut cuts = self.cut.lock().unwrap();
        if cut {
            cuts.insert((from, to));
        } else {
            cuts.remove(&(from, to));
        }
    }

    /// Holds back append responses, or releases them, even across a partition that began meanwhile.
    pub fn hold_answers(&self, from: NodeId, to: NodeId, hold: bool) {
        self.held.send_modify(|held| {
            if hold {
                held.insert((from, to))
            } else {
                held.remove(&(from, to))
            };
        });
    }

    /// Sets or clears the fault of new append streams to a node.
    pub fn fail_appends(&self, to: NodeId, fault: Option<AppendFault>) {
        let mut faults = self.append_faults.lock().unwrap();
        match fault {
            Some(fault) => faults.insert(to, fault),
            None => faults.remove(&to),
        };
    }

    async fn held(&self, from: NodeId, to: NodeId) {
        let mut held = self.held.subscribe();
        held.wait_for(|held| !held.contains(&(from, to))).await.ok();
    }

    /// Number of messages with forwarded commands that were sent so far.
    pub fn forwarded(&self) -> usize {
        self.forwarded.load(Ordering::Relaxed)
    }

    /// Sets the one-way latency of all messages from or to a node.
    pub fn far(&self, node: NodeId, one_way: Duration) {
        self.far.lock().unwrap().insert(node, one_way);
    }

    /// Waits for the latency between two nodes.
    async fn travel(&self, from: NodeId, to: NodeId) {
        let one_way = {
            let far = self.far.lock().unwrap();
            far.get(&from).max(far.get(&to)).copied()
        };
        if let Some(one_way) = one_way {
            tokio::time::sleep(one_way).await;
        }
    }

    fn is_cut(&self, from: NodeId, to: NodeId) -> bool {
        self.cut.lock().unwrap().contains(&(from, to))
    }

    fn reach(&self, from: NodeId, to: NodeId) -> Result<End, Unreachable> {
        let node = self.nodes.lock().unwrap().get(&to).cloned();
        node.filter(|_| !self.is_cut(from, to))
            .ok_or_else(|| lost(to, "it is down", true))
    }
}

/// The server for a node's messages.
#[derive(Clone)]
pub enum End {
    Registry(Arc<Registry>),
    Cluster(Cluster),
}

/// Calls a method on either kind of `End`.
macro_rules! at {
    ($end:expr, $method:ident($request:expr)) => {
        match $end {
            End::Registry(end) => end.$method($request).await,
            End::Cluster(end) => end.$method($request).await,
        }
    };
}

/// One node's transport on the network.
pub struct Port {
    pub from: NodeId,
    pub net: Arc<Net>,
}

impl Port {
    /// Delivers a request, and returns its response.
    fn carry<T: Send + 'static, F>(
        &self,
        to: NodeId,
        within: Duration,
        serve: impl FnOnce(End) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<T, Unreachable>>
    where
        F: Future<Output = Result<T, Rejection>> + Send,
    {
        let from = self.from;
        let net = self.net.clone();
        async move {
            let registry = net.reach(from, to)?;
            let exchange = async {
                net.travel(from, to).await;
                let answer = serve(registry).await;
                net.travel(to, from).await;
                answer
            };
            let served = tokio::time::timeout(within, exchange).await;
            if net.is_cut(to, from) {
                return Err(lost(to, "the answer is lost", false));
            }
            match served {
                Ok(Ok(answer)) => Ok(answer),
                Ok(Err(refused)) => Err(lost(to, &refused.to_string(), false)),
                Err(_) => Err(lost(to, "too late", false)),
            }
        }
        .boxed()
    }
}

fn lost(node: NodeId, cause: &str, unsent: bool) -> Unreachable {
    Unreachable {
        node,
        cause: cause.into(),
        unsent,
        rejection: None,
    }
}

impl Transport for Port {
    fn vote(
        &self,
        to: NodeId,
        request: pb::VoteRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::VoteReply, Unreachable>> {
        self.carry(
            to,
            within,
            |node| async move { at!(node, serve_vote(request)) },
        )
    }

    fn append(
        &self,
        to: NodeId,
        requests: BoxStream<'static, pb::AppendRequest>,
        within: Duration,
    ) -> BoxFuture<
        'static,
        Result<BoxStream<'static, Result<pb::AppendReply, Unreachable>>, Unreachable>,
    > {
        let from = self.from;
        let net = self.net.clone();
        let fault = net.append_faults.lock().unwrap().get(&to).copied();
        if fault == Some(AppendFault::NoResponse) {
            let first = requests.into_future();
            return first.map(|_| Ok(futures::stream::empty().boxed())).boxed();
        }
        let out = net.clone();
        let road = net.clone();
        let requests = requests
            .take_while(move |_| futures::future::ready(!out.is_cut(from, to)))
            .map(move |mut request| {
                if fault == Some(AppendFault::Gap) && !request.entries.is_empty() {
                    request.entries.remove(0);
                }
                let road = road.clone();
                async move {
                    road.travel(from, to).await;
                    request
                }
            })
            // Delay requests concurrently, so that the latency does not limit throughput.
            .buffered(1024)
            .boxed();
        let opened = self.carry(to, within, |node| async move {
            at!(node, serve_append(requests))
        });
        async move {
            let replies = opened.await?;
            let road = net.clone();
            let replies = replies
                .take_while(move |_| futures::future::ready(!net.is_cut(to, from)))
                .map(move |reply| {
                    let road = road.clone();
                    async move {
                        road.travel(to, from).await;
                        road.held(to, from).await;
                        Ok(reply)
                    }
                })
                .buffered(1024);
            Ok(replies.boxed())
        }
        .boxed()
    }

    fn install_snapshot(
        &self,
        to: NodeId,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::SnapshotReply, Unreachable>> {
        self.carry(to, within, |node| async move {
            at!(node, serve_install_snapshot(chunks))
        })
    }

    fn transfer_leader(
        &self,
        to: NodeId,
        request: pb::TransferLeaderRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::TransferLeaderReply, Unreachable>> {
        self.carry(to, within, |node| async move {
            at!(node, serve_transfer_leader(request))
        })
    }

    fn propose(
        &self,
        to: NodeId,
        request: pb::ProposeRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::ProposeReply, Unreachable>> {
        self.net.forwarded.fetch_add(1, Ordering::Relaxed);
        let within = within.max(Duration::from_millis(request.wait_ms));
        self.carry(to, within, |node| async move {
            Ok(at!(node, serve_propose(request)))
        })
    }

    fn read_index(
        &self,
        to: NodeId,
        request: pb::ReadIndexRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::ReadIndexReply, Unreachable>> {
        self.carry(to, within, |node| async move {
            Ok(at!(node, serve_read_index(request)))
        })
    }

    fn beat(
        &self,
        to: NodeId,
        request: pb::BeatRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::BeatReply, Unreachable>> {
        self.carry(to, within, |node| async move {
            Ok(at!(node, serve_heartbeat(request)))
        })
    }

    fn refused(&self, node: NodeId) -> BoxFuture<'static, ()> {
        let way = (self.from, node);
        let mut refused = self.net.refused.subscribe();
        async move {
            refused
                .wait_for(|refused| refused.contains(&way))
                .await
                .ok();
        }
        .boxed()
    }
}

/// One running node with one group.
pub struct Running {
    pub group: Group<Ledger>,
    store: Store,
    registry: Arc<Registry>,
    _boot: watch::Sender<NodeBoot>,
}

/// Limits the tests that run nodes in real time concurrently. More would starve each other, and a starved leader looks dead.
static TURNS: Semaphore = Semaphore::const_new(3);

/// A permit to run nodes in real time.
pub type Turn = SemaphorePermit<'static>;

/// Waits for a permit. A test in simulated time needs none.
pub async fn turn() -> Option<Turn> {
    if is_simulated() {
        None
    } else {
        Some(TURNS.acquire().await.unwrap())
    }
}

/// Runs a test as a simulated process, for a paused runtime. Its [`World`] or [`nodes::Nodes`] keep their logs in memory.
pub async fn simulated<T>(test: impl Future<Output = T>) -> T {
    let host = Host::new(1);
    let mut test = pin!(test);
    poll_fn(|context| host.enter(|| test.as_mut().poll(context))).await
}

/// A store on a simulated disk, whose syncs take a millisecond.
fn simulated_store(disk: &SimulatedDisk) -> Store {
    let (store, mut steps) = Store::stepped(Box::new(disk.engine())).unwrap();
    pontoon_host::tasks::spawn(Box::pin(async move {
        while steps.ready().await {
            tokio::time::sleep(Duration::from_millis(1)).await;
            steps.step();
        }
    }));
    store
}

/// Nodes that can be started, killed and started again.
pub struct World {
    pub net: Arc<Net>,
    dir: PathBuf,
    _temporary: Option<TempDir>,
    voters: BTreeSet<NodeId>,
    snapshot_every: u64,
    nodes: BTreeMap<NodeId, Running>,
    /// The logs of a simulated world.
    disks: BTreeMap<u32, SimulatedDisk>,
    _turn: Option<Turn>,
}

impl World {
    /// `count` voters, all running.
    pub async fn start(count: u32, snapshot_every: u64) -> World {
        let turn = turn().await;
        let dir = tempfile::tempdir().unwrap();
        let mut world = World::start_in(dir.path(), count, snapshot_every).await;
        world._temporary = Some(dir);
        world._turn = turn;
        world
    }

    /// Like `start`, with the nodes' data under `dir`.
    pub async fn start_in(dir: &Path, count: u32, snapshot_every: u64) -> World {
        let mut world = World::empty(dir, count, snapshot_every);
        for node in 1..=count {
            world.up(node).await;
        }
        world
    }

    /// Like `start`, with a custom store for the last node.
    pub async fn start_with(count: u32, snapshot_every: u64, last: Store) -> World {
        let dir = tempfile::tempdir().unwrap();
        let mut world = World::empty(dir.path(), count, snapshot_every);
        world._temporary = Some(dir);
        world._turn = turn().await;
        for node in 1..count {
            world.up(node).await;
        }
        world.up_on(count, last).await;
        world
    }

    /// Runs a scenario with three voters in simulated time. The runtime must be paused.
    pub async fn play<T>(scene: impl AsyncFnOnce(World) -> T) -> T {
        simulated(async { scene(World::start(3, 100_000).await).await }).await
    }

    fn empty(dir: &Path, count: u32, snapshot_every: u64) -> World {
        World {
            net: Arc::default(),
            dir: dir.into(),
            _temporary: None,
            voters: (1..=count).map(NodeId).collect(),
            snapshot_every,
            nodes: BTreeMap::new(),
            disks: BTreeMap::new(),
            _turn: None,
        }
    }

    pub fn folder(&self, node: u32) -> PathBuf {
        self.dir.join(format!("node-{node}"))
    }

    /// Starts a node from its data directory.
    pub async fn up(&mut self, node: u32) {
        let store = if is_simulated() {
            simulated_store(self.disks.entry(node).or_default())
        } else {
            open(&self.folder(node)).await
        };
        self.up_on(node, store).await;
    }

    async fn up_on(&mut self, node: u32, store: Store) {
        let id = NodeId(node);
        let dir = self.folder(node);
        let (boot, at) = watch::channel(NodeBoot { node: id, boot: 1 });
        let registry = Arc::new(Registry::new(CLUSTER));
        let setup = Setup {
            snapshot_every: self.snapshot_every,
            ..setup(at, &self.net, &dir, &store, &self.voters)
        };
        let group = Group::start(setup, Ledger::default()).await.unwrap();
        registry.add(&group);
        self.net.add(id, registry.clone());
        self.nodes.insert(
            id,
            Running {
                group,
                store,
                registry,
                _boot: boot,
            },
        );
    }

    /// Disconnects and stops a node.
    pub async fn down(&mut self, node: u32) {
        self.net.remove(NodeId(node));
        let running = self.nodes.remove(&NodeId(node)).unwrap();
        running.registry.stop().await;
        running.store.close().await;
    }

    /// The registry that serves a node's requests.
    pub fn registry(&self, node: u32) -> Arc<Registry> {
        self.nodes[&NodeId(node)].registry.clone()
    }

    pub fn group(&self, node: u32) -> Group<Ledger> {
        self.nodes[&NodeId(node)].group.clone()
    }

    pub fn groups(&self) -> impl Iterator<Item = (u32, Group<Ledger>)> + '_ {
        self.nodes
            .iter()
            .map(|(node, running)| (node.0, running.group.clone()))
    }

    /// A node that leads, as a quorum confirms.
    pub async fn leader(&self) -> u32 {
        eventually("a leader", || async {
            for (node, group) in self.groups() {
                // A node may be deposed while it reads.
                if group.leads()
                    && group.read(Duration::from_secs(1)).await.is_ok()
                    && group.leads()
                {
                    return Some(node);
                }
            }
            None
        })
        .await
    }

    /// Partitions a node from all others, or heals the partition.
    pub fn isolate(&self, node: u32, cut: bool) {
        for other in self.nodes.keys().filter(|other| other.0 != node) {
            self.net.cut(NodeId(node), *other, cut);
            self.net.cut(*other, NodeId(node), cut);
        }
    }
}

/// The setup of an initial voter's replica.
pub fn setup(
    at: watch::Receiver<NodeBoot>,
    net: &Arc<Net>,
    dir: &Path,
    store: &Store,
    voters: &BTreeSet<NodeId>,
) -> Setup {
    let node = at.borrow().node;
    Setup {
        id: GROUP,
        generation: 1,
        cluster: CLUSTER,
        join_tokens: CLUSTER.into(),
        at,
        member: member(node, 1, 0),
        transport: Arc::new(Port {
            from: node,
            net: net.clone(),
        }),
        timing: Timing::LAN,
        profile: TimingProfile::Lan,
        format: Arc::new(AtomicU16::new(1)),
        snapshot_every: 100_000,
        data_dir: dir.into(),
        store: store.clone(),
        init_role: InitRole::First {
            voters: voters.iter().map(|node| member(*node, 1, 0)).collect(),
            campaigns_first: node == NodeId(1),
        },
        shown_from: 0,
        known_nodes: Arc::new(ArcSwap::from_pointee(voters.iter().copied().collect())),
    }
}

/// Opens the store once its previous owner has released the lock.
pub async fn open(dir: &Path) -> Store {
    let path = dir.join("log");
    eventually("the log engine", || async { Store::open(&path).ok() }).await
}

/// Polls until `ask` returns a value. Panics after `LONG`.
pub async fn eventually<T, F: Future<Output = Option<T>>>(what: &str, ask: impl Fn() -> F) -> T {
    let asked = async {
        loop {
            if let Some(answer) = ask().await {
                return answer;
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    match tokio::time::timeout(LONG, asked).await {
        Ok(answer) => answer,
        Err(_) => panic!("{what}: not within {LONG:?}"),
    }
}
