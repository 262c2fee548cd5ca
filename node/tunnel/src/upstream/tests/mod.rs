//! Test fixtures: worker ports on real sockets, with an in-memory directory. Tests of other modules use them too.

mod attach;
mod backlog;
mod far;
mod idle_links;
mod outage;
mod sidecar;
mod worker_port;

use super::{Purpose, TunnelRequest, Upstream};
use crate::metrics::Metrics;
use crate::port::sidecars;
use crate::port::{
    Directories, Grant, Identity, KeyRejection, NoResponse, Nodes, WorkerPort, serve,
};
use crate::tunnel::{CallKind, Target};
use futures::StreamExt as _;
use futures::future::BoxFuture;
use pontoon_health::{Fleet, FleetFacts as Facts, Health, Reports};
use pontoon_net::tls::accept::{ClientAuth, Port};
use pontoon_net::{clock, random, tasks};
use pontoon_peer::relay::Frames;
use pontoon_proto::id::KeyId;
use pontoon_proto::id::{
    FunctionId, NodeBoot, NodeId, RegionId, RequestId, TenantId, VersionId, WorkerId,
};
use pontoon_proto::peer::{Envelope, PassReply};
use pontoon_proto::peer::{PassRequest, RelayFrame, RelayOpen, RelayReach};
use pontoon_proto::worker::{NodeAddress, NodeMessage};
use pontoon_raft::cluster::AttachedWorkers;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, Command, Effect, EndReason, Open, Reply};
use pontoon_raft::group::network::Unreachable;
use pontoon_raft::machine::{Clock, Machine as _};
use prost::Message as _;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::sync::{broadcast, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

pub(crate) const REGION: &str = "home";
pub(crate) const KEY: &str = "pnt_w_test";
const HOME: RegionId = RegionId(1);
const AWAY: RegionId = RegionId(2);

/// One region's group, in memory, shared by all nodes of a test.
pub(crate) struct Group {
    state: Mutex<(Directory, u64)>,
    effects: broadcast::Sender<Effect>,
    restored: watch::Sender<u64>,
    applied: watch::Sender<u64>,
    started: Instant,
    nodes: Mutex<BTreeMap<NodeId, Arc<WorkerPort>>>,
    addresses: Mutex<Vec<NodeAddress>>,
    silent: Mutex<BTreeSet<NodeId>>,
    /// Nodes without a quorum.
    cut_off: Mutex<BTreeSet<NodeId>>,
    /// Nodes of another region.
    far: Mutex<BTreeSet<NodeId>>,
    pub(crate) grant: Grant,
}

impl Group {
    pub(crate) fn new(slots: u32) -> Arc<Self> {
        Arc::new(Self {
            state: Mutex::new((Directory::new(HOME), 0)),
            effects: broadcast::Sender::new(256),
            restored: watch::channel(0).0,
            applied: watch::channel(0).0,
            started: clock::now(),
            nodes: Mutex::default(),
            addresses: Mutex::default(),
            silent: Mutex::default(),
            cut_off: Mutex::default(),
            far: Mutex::default(),
            grant: Grant {
                is_saved: false,
                is_openai: false,
                tenant: TenantId::from_random([1; 16]),
                function: FunctionId::from_random([2; 16]),
                version: VersionId::from_random([3; 16]),
                slots,
                stateless: false,
                key: KeyId::from_random([4; 16]),
                key_valid: true,
                key_expired: false,
            },
        })
    }

    pub(crate) fn apply(&self, command: Command) -> Reply {
        let (reply, effects) = self.change(command);
        for effect in effects {
            let _nobody_listens = self.effects.send(effect);
        }
        reply
    }

    /// Applies a command as if it were part of a snapshot, so nodes get no effects.
    fn restore(&self, command: Command) {
        self.change(command);
        self.restored.send_modify(|restored| *restored += 1);
    }

    fn change(&self, command: Command) -> (Reply, Vec<Effect>) {
        let mut effects = Vec::new();
        let mut state = self.state.lock().unwrap();
        let (directory, index) = &mut *state;
        *index += 1;
        let now = Clock(self.started.elapsed().as_millis() as u64);
        let reply = directory.apply(*index, now, command, &mut effects);
        directory.check().unwrap();
        drop(state);
        self.applied.send_modify(|applied| *applied += 1);
        (reply, effects)
    }

    pub(crate) fn directory(&self) -> Directory {
        self.state.lock().unwrap().0.clone()
    }

    /// Sets whether a node is partitioned from the quorum.
    fn cut_off(&self, node: &Node, is_so: bool) {
        let mut cut_off = self.cut_off.lock().unwrap();
        if is_so {
            cut_off.insert(node.at.node)
        } else {
            cut_off.remove(&node.at.node)
        };
    }

    /// Moves a node to another region.
    fn move_away(&self, node: &Node) {
        self.far.lock().unwrap().insert(node.at.node);
    }

    /// Opens a session, entered at this node.
    pub(crate) fn open(&self, at: NodeBoot) -> Target {
        self.open_as(RequestId::mint(HOME, random::bytes()), at)
    }

    /// Opens a session with this id.
    fn open_as(&self, id: RequestId, at: NodeBoot) -> Target {
        let reply = self.apply(Command::Open(Open {
            id,
            tenant: self.grant.tenant,
            function: self.grant.function,
            version: self.grant.version,
            at,
            seq: 1,
            asked: Clock(self.started.elapsed().as_millis() as u64),
            wait_ms: 0,
            window_ms: 30_000,
            absorbed: false,
            window_asked: false,
        }));
        let Reply::Bound(binding) = reply else {
            panic!("not bound: {reply:?}");
        };
        target(id, binding)
    }

    /// Makes a node unreachable, although it stays in the catalog.
    fn silence(&self, node: NodeId) {
        self.silent.lock().unwrap().insert(node);
    }

    pub(crate) fn end(&self, id: RequestId) {
        self.end_as(id, EndReason::Released);
    }

    pub(crate) fn end_as(&self, id: RequestId, reason: EndReason) {
        self.apply(Command::End { id, reason });
    }
}

pub(crate) fn target(id: RequestId, binding: Binding) -> Target {
    Target {
        id,
        region: HOME,
        generation: 1,
        binding,
    }
}

/// One node's view of the group.
struct Seen {
    group: Arc<Group>,
    boots: watch::Sender<NodeBoot>,
    attached: AttachedWorkers,
}

#[tonic::async_trait]
impl Directories for Seen {
    fn boots(&self) -> watch::Receiver<NodeBoot> {
        self.boots.subscribe()
    }

    async fn worker_key(&self, secret: &str) -> Result<Grant, KeyRejection> {
        if secret == KEY {
            Ok(self.group.grant)
        } else {
            Err(KeyRejection::Key)
        }
    }

    fn is_key_valid(&self, _key: KeyId) -> Option<bool> {
        Some(true)
    }

    fn grace(&self, _version: VersionId) -> Duration {
        pontoon_raft::machine::GRACE_DEFAULT
    }

    fn protect(&self, _version: VersionId) -> Duration {
        Duration::ZERO
    }

    fn has_whole_records(&self) -> bool {
        true
    }

    fn per_user(&self, _version: VersionId) -> Option<u32> {
        None
    }

    fn slots(&self, _version: VersionId) -> Option<u32> {
        None
    }

    fn is_cut_off(&self, _key: KeyId) -> bool {
        false
    }

    fn models(&self, _version: VersionId) -> Option<Arc<pontoon_raft::catalog::Models>> {
        None
    }

    async fn propose_to_catalog(&self, _command: pontoon_raft::catalog::command::Command) {}

    fn incarnation(&self) -> Option<[u8; 16]> {
        Some([5; 16])
    }

    async fn read_incarnation(&self) -> Result<Option<[u8; 16]>, NoResponse> {
        Ok(self.incarnation())
    }

    async fn region(&self, name: &str) -> Result<Option<RegionId>, NoResponse> {
        Ok((name == REGION).then_some(HOME))
    }

    fn is_removed(&self, _region: RegionId) -> bool {
        false
    }

    fn regions(&self) -> Vec<RegionId> {
        vec![HOME]
    }

    fn generation(&self, _region: RegionId) -> u64 {
        1
    }

    async fn has_lost_generation(&self, _: RegionId, _: u64) -> Result<bool, NoResponse> {
        Ok(false)
    }

    fn has_quorum(&self, _region: RegionId) -> bool {
        let at = self.boots.borrow().node;
        !self.group.cut_off.lock().unwrap().contains(&at)
    }

    fn has_lost_quorum(&self, region: RegionId) -> bool {
        !self.has_quorum(region)
    }

    async fn propose(
        &self,
        _region: RegionId,
        command: Command,
        _within: Duration,
    ) -> Result<Reply, NoResponse> {
        Ok(self.group.apply(command))
    }

    async fn read(
        &self,
        _region: RegionId,
        _within: Duration,
    ) -> Result<Arc<Directory>, NoResponse> {
        Ok(Arc::new(self.group.directory()))
    }

    fn replica(&self, _region: RegionId) -> Option<Arc<Directory>> {
        Some(Arc::new(self.group.directory()))
    }

    fn local_directory(&self, region: RegionId) -> Option<Arc<Directory>> {
        self.replica(region)
    }

    fn attached(&self) -> &AttachedWorkers {
        &self.attached
    }

    fn effects(&self, _region: RegionId) -> Option<broadcast::Receiver<Effect>> {
        Some(self.group.effects.subscribe())
    }

    fn applied(&self, _region: RegionId) -> Option<watch::Receiver<u64>> {
        Some(self.group.applied.subscribe())
    }

    fn restored(&self, _region: RegionId) -> Option<watch::Receiver<u64>> {
        Some(self.group.restored.subscribe())
    }

    fn home(&self, node: NodeId) -> Option<RegionId> {
        let far = self.group.far.lock().unwrap();
        Some(if far.contains(&node) { AWAY } else { HOME })
    }

    fn is_node(&self, node: NodeId) -> bool {
        self.group.nodes.lock().unwrap().contains_key(&node)
    }

    fn nodes(&self) -> Vec<NodeAddress> {
        self.group.addresses.lock().unwrap().clone()
    }
}

/// A test node: a worker port and its tunnels.
pub(crate) struct Node {
    pub(crate) at: NodeBoot,
    pub(crate) address: String,
    pub(crate) port: Arc<WorkerPort>,
    pub(crate) upstream: Arc<Upstream>,
    metrics: Arc<Metrics>,
    stop: CancellationToken,
}

impl Node {
    pub(crate) async fn start(group: &Arc<Group>, number: u32) -> Self {
        let at = NodeBoot {
            node: NodeId(number),
            boot: 1,
        };
        group.apply(Command::NodeUp { at });
        let listener = pontoon_net::socket::listen("a test", "127.0.0.1:0")
            .await
            .unwrap();
        let address = listener.local_addr().unwrap().to_string();
        group.addresses.lock().unwrap().push(NodeAddress {
            name: format!("n{number}"),
            region: REGION.to_owned(),
            worker: address.clone(),
            node: u64::from(number),
        });
        let stop = CancellationToken::new();
        let metrics: Arc<Metrics> = Arc::default();
        let seen = Seen {
            attached: AttachedWorkers::default(),
            group: Arc::clone(group),
            boots: watch::Sender::new(at),
        };
        let watched = group.effects.receiver_count();
        let identity = Identity {
            address: address.clone(),
            cluster: [7; 16],
            name: format!("n{number}"),
        };
        let nodes = Arc::new(Others {
            group: Arc::downgrade(group),
            here: at.node,
        });
        let health = Health::start(NoFleet, Reports::default());
        let port = WorkerPort::new(
            identity,
            Arc::new(seen),
            nodes,
            metrics.clone(),
            health,
            stop.clone(),
        );
        let upstream = Upstream::start(port.clone());
        group.nodes.lock().unwrap().insert(at.node, port.clone());
        let served = serve(
            listener,
            tokio::sync::mpsc::channel(1).1,
            Port::new("worker", None, ClientAuth::None),
            true,
            port.clone(),
        );
        tasks::spawn(tasks::Kind::Worker, "node", served);
        // Effects before the subscription would only be noticed by the reconciliation, 10 s later.
        until("it watches the directory", || {
            (group.effects.receiver_count() > watched).then_some(())
        })
        .await;
        Self {
            at,
            address,
            port,
            upstream,
            metrics,
            stop,
        }
    }

    /// Whether the metrics page has this line.
    pub(crate) fn shows(&self, line: &str) -> bool {
        let page = self.metrics.render(clock::now());
        page.lines().any(|one| one == line)
    }

    pub(crate) fn stop(&self) {
        self.stop.cancel();
    }
}

/// The other nodes of a test, connected in memory.
struct Others {
    group: std::sync::Weak<Group>,
    here: NodeId,
}

impl Others {
    fn port(&self, node: NodeId) -> Result<Arc<WorkerPort>, Unreachable> {
        let group = self.group.upgrade();
        let group = group.filter(|group| !group.silent.lock().unwrap().contains(&node));
        let port = group.and_then(|group| group.nodes.lock().unwrap().get(&node).cloned());
        port.ok_or_else(|| Unreachable {
            node,
            cause: "gone".to_owned(),
            unsent: true,
            rejection: None,
        })
    }
}

impl Nodes for Others {
    fn pass(
        &self,
        to: NodeId,
        request: PassRequest,
        timeout: Duration,
    ) -> BoxFuture<'static, Result<PassReply, Unreachable>> {
        let port = self.port(to);
        Box::pin(async move {
            let message = NodeMessage::decode(request.message).unwrap();
            let worker = WorkerId::from_slice(&request.worker).unwrap();
            let outcome = port?.pass_here(worker, message, Some(timeout)).await;
            Ok(PassReply {
                outcome: outcome.into(),
            })
        })
    }

    fn relay(
        &self,
        to: NodeId,
        open: RelayOpen,
        frames: mpsc::Receiver<RelayFrame>,
    ) -> BoxFuture<'static, Result<Frames, Unreachable>> {
        let port = self.port(to);
        let frames = ReceiverStream::new(frames).map(Ok).boxed();
        Box::pin(async move { Ok(port?.relayed(&open, frames)) })
    }

    fn reach(
        &self,
        to: NodeId,
        mut request: RelayReach,
        frames: mpsc::Receiver<RelayFrame>,
    ) -> Frames {
        request.envelope = Some(Envelope::default());
        match self.port(to) {
            Ok(port) => port.reached(request, ReceiverStream::new(frames).map(Ok).boxed()),
            Err(_) => futures::stream::empty().boxed(),
        }
    }

    fn responds(&self, _node: NodeId) -> bool {
        true
    }

    /// Nodes in different regions have a round trip of 80 ms.
    fn distance(&self, node: NodeId) -> Option<Duration> {
        let group = self.group.upgrade()?;
        let far = group.far.lock().unwrap();
        let apart = far.contains(&node) != far.contains(&self.here);
        Some(Duration::from_millis(if apart { 80 } else { 0 }))
    }

    fn avoids(&self, _node: NodeId) -> bool {
        false
    }
}

fn end_message(target: &Target, reason: EndReason, generation: u64) -> NodeMessage {
    let end = sidecars::end_session(target.id, target.binding.index, Some(reason), generation);
    NodeMessage { message: Some(end) }
}

/// Polls until `look` returns a value, for at most 20 s.
pub(crate) async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let deadline = clock::now() + Duration::from_secs(20);
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(clock::now() < deadline, "never so: {what}");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// The request for a gRPC tunnel that waits for the sidecar's confirmation.
fn confirmed() -> TunnelRequest {
    TunnelRequest {
        purpose: Purpose::Open,
        ..TunnelRequest::new(CallKind::Grpc, sidecar::WITHIN)
    }
}

/// These tests have no calls, so their workers need no health.
struct NoFleet;

impl Fleet for NoFleet {
    fn host(&self, _: WorkerId) -> Option<String> {
        None
    }

    fn has_several_models(&self, _: pontoon_proto::id::VersionId, _: WorkerId) -> bool {
        false
    }

    fn worker(&self, _: WorkerId) -> Option<Facts> {
        None
    }

    fn ready_workers(
        &self,
        _: pontoon_proto::id::VersionId,
        _: &pontoon_health::Model,
    ) -> Vec<WorkerId> {
        Vec::new()
    }
}
