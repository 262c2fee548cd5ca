//! The server side of node-to-node RPC: authorizes requests and dispatches them to their handlers.
//!
//! [`super::raft`] serves the Raft messages. Every request names its cluster in an envelope. A request from another cluster,
//! due to a wrong address or configuration, is rejected before it is processed. With TLS, the sender in the envelope must match
//! the caller's certificate.

use super::check_join;
use super::raft::RaftService;
use super::{
    ACCEPTED_TIMEOUT, CONNECTION_WINDOW, FRAME_MAX, HEADERS_MAX, KEEPALIVE_INTERVAL, LocalNode,
    MESSAGE_MAX, Peers, STREAM_WINDOW,
};
use crate::relay::{self, Frames};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _};
use pb::pass_reply::Outcome;
use pb::peer_server::{Peer, PeerServer};
use pb::raft_server::RaftServer;
use pontoon_net::drain::DrainControl;
use pontoon_net::grpc::Server;
use pontoon_net::socket::TcpListener;
use pontoon_net::tls::accept::{self, ClientAuth, Incoming, Port};
use pontoon_net::tls::{Caller, Tls};
use pontoon_proto::grpc::Replies;
use pontoon_proto::id::{GroupId, NodeId, WorkerId};
use pontoon_proto::peer as pb;
use pontoon_proto::worker::NodeMessage;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::identity::GreetOutcome;
use pontoon_raft::member::DataDirId;
use prost::Message as _;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;
use tonic::{Request, Response, Status, Streaming};

/// The maximum number of concurrent streams per peer, which equals its limit of relayed tunnels. Other streams are few (about 2
/// KiB each), because forwarded proposals are batched.
const STREAMS_MAX: u32 = relay::RELAYS_MAX as u32;

/// The maximum number of streams that the peer has reset before they were accepted. A node finds many after a pause, and the
/// library's default of 20 would close the connection and interrupt consensus.
const RESETS_MAX: usize = 65_536;

/// The timeout for a relay's first frame.
const OPEN_WITHIN: Duration = Duration::from_secs(5);

/// How long in-flight requests may continue after shutdown begins. Append streams never end by themselves.
const STOP_GRACE: Duration = Duration::from_millis(500);

/// The upper limit on how long a forwarded `end_session` waits for its confirmation, whatever the caller requested.
const CONFIRM_MAX: Duration = Duration::from_secs(30);

/// The maximum number of bytes of a diagnostic file per message.
const FILE_PART: usize = 64 << 10;

/// Delivers a message to a sidecar that is attached to this node. If a timeout is given, waits for the confirmation.
pub type PassHandler = Arc<
    dyn Fn(WorkerId, NodeMessage, Option<Duration>) -> BoxFuture<'static, Outcome> + Send + Sync,
>;

/// Accepts or rejects a relayed tunnel. Returns the response frames.
pub type RelayHandler = Arc<dyn Fn(pb::RelayOpen, Frames) -> Frames + Send + Sync>;

/// Opens a tunnel for another node. Returns the response frames.
pub type ReachHandler = Arc<dyn Fn(pb::RelayReach, Frames) -> Frames + Send + Sync>;

/// Validates the data directory that another initial member presents.
pub type GreetHandler = Arc<
    dyn Fn(NodeId, DataDirId) -> BoxFuture<'static, Result<GreetOutcome, Status>> + Send + Sync,
>;

/// Assigns a number to a node with a new data directory, or rejects it.
pub type AdmitHandler = Arc<
    dyn Fn(pb::AdmitRequest) -> BoxFuture<'static, Result<pb::AdmitReply, Status>> + Send + Sync,
>;

/// Returns this node's history of recent closes.
pub type ClosesHandler = Arc<dyn Fn(&pb::ClosesRequest) -> pb::ClosesReply + Send + Sync>;

/// Ends the calls at this node that a request selects.
pub type EndCallsHandler = Arc<dyn Fn(&pb::EndCallsRequest) -> pb::EndCallsReply + Send + Sync>;

/// Returns a page of the totals of users' budgets.
pub type BudgetsHandler = Arc<dyn Fn(&pb::BudgetRequest) -> pb::BudgetPage + Send + Sync>;

/// Reads this node's daily totals.
pub type UsageHandler =
    Arc<dyn Fn(pb::UsageRequest) -> BoxFuture<'static, io::Result<pb::UsageRows>> + Send + Sync>;

/// Returns this node's calls of the last hour.
pub type TrafficHandler = Arc<dyn Fn(&pb::TrafficRequest) -> pb::TrafficReply + Send + Sync>;

/// Returns this node's recent calls.
pub type CallsHandler = Arc<dyn Fn(&pb::CallsRequest) -> pb::CallsReply + Send + Sync>;

/// Returns idle credits to a sidecar, for calls that wait at another node.
pub type RecallHandler = Arc<dyn Fn(&pb::RecallRequest) + Send + Sync>;

/// Transfers leadership of a group that this node leads to another voter, or returns the reason why it can't.
pub type HandOverHandler =
    Arc<dyn Fn(GroupId, NodeId) -> BoxFuture<'static, Result<(), String>> + Send + Sync>;

/// The name and content of a diagnostic file.
pub type DiagnosisFile = (String, Vec<u8>);

/// Collects this node's diagnostic files.
pub type DiagnoseHandler = Arc<dyn Fn() -> Vec<DiagnosisFile> + Send + Sync>;

/// The handlers for all requests other than Raft messages.
#[derive(Clone)]
pub struct Handlers {
    /// Messages for sidecars.
    pub pass: PassHandler,
    /// Tunnels whose sidecar dialed another node.
    pub relay: RelayHandler,
    /// Tunnel requests from other nodes.
    pub reach: ReachHandler,
    /// Greetings from initial members.
    pub greet: GreetHandler,
    /// Nodes that want to join.
    pub admit: AdmitHandler,
    /// The id of this node's data directory.
    pub data_dir_id: DataDirId,
    /// The history of recent closes.
    pub closes: ClosesHandler,
    /// Ends calls for an operator.
    pub end_calls: EndCallsHandler,
    /// The daily totals.
    pub usage: UsageHandler,
    /// The totals of users' budgets.
    pub budgets: BudgetsHandler,
    /// The calls of the last hour.
    pub traffic: TrafficHandler,
    /// The recent calls.
    pub calls: CallsHandler,
    /// Returns idle credits.
    pub recall: RecallHandler,
    /// Leadership transfers.
    pub hand_over: HandOverHandler,
    /// Diagnostic files.
    pub diagnose: DiagnoseHandler,
    /// Reports this node's state, and starts or stops its drain.
    pub switch: DrainControl,
}

/// Accepts connections from other nodes, with TLS if it is configured.
pub fn incoming(listener: TcpListener, tls: Option<Tls>) -> Incoming {
    accept::incoming(
        listener,
        Port::new("peer", tls, ClientAuth::NodeCertificate),
    )
}

/// Serves other nodes until `stop` is cancelled. Connections that are still queued in `incoming` remain for the next server.
/// `cluster` is `None` until this node has a number; until then, only requests that need no cluster are served.
///
/// The future is boxed here, so that the server is compiled with this package and not again where it is polled.
pub fn serve(
    incoming: &mut Incoming,
    peers: Peers,
    cluster: Option<Cluster>,
    handlers: Handlers,
    stop: CancellationToken,
) -> BoxFuture<'_, ()> {
    run(incoming, peers, cluster, handlers, stop).boxed()
}

async fn run(
    incoming: &mut Incoming,
    peers: Peers,
    cluster: Option<Cluster>,
    handlers: Handlers,
    stop: CancellationToken,
) {
    let raft = cluster.clone().map(|cluster| {
        let groups = RaftService {
            peers: peers.clone(),
            cluster,
        };
        RaftServer::new(groups)
            .max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX)
    });
    let peer = PeerServer::new(PeerService {
        peers,
        cluster,
        handlers,
        stop: stop.clone(),
    });
    let mut routes = Routes::new(
        peer.max_decoding_message_size(MESSAGE_MAX)
            .max_encoding_message_size(MESSAGE_MAX),
    );
    if let Some(raft) = raft {
        routes = routes.add_service(raft);
    }
    let mut server = Server::new(routes);
    server
        .http2
        .initial_stream_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_concurrent_streams(STREAMS_MAX)
        .max_frame_size(FRAME_MAX)
        .max_header_list_size(HEADERS_MAX)
        .keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(ACCEPTED_TIMEOUT)
        .max_pending_accept_reset_streams(RESETS_MAX);
    let serving = server.serve(incoming, stop.clone());
    let cut = async {
        stop.cancelled().await;
        tokio::time::sleep(STOP_GRACE).await;
    };
    tokio::select! {
        () = serving => {}
        () = cut => {}
    }
}

impl LocalNode {
    /// Rejects a message from another cluster, or from a node without a valid join token. While the cluster uses its first
    /// token, the cluster's id is sufficient.
    pub(super) fn admit(&self, envelope: Option<&pb::Envelope>) -> Result<(), Status> {
        let Some(envelope) = envelope else {
            return Err(Status::invalid_argument("the message has no envelope"));
        };
        let id = &envelope.cluster[..];
        let has_token = self.join_tokens.admit(id, &envelope.join_tokens);
        let same_id = *id == self.cluster;
        // A node with a new data directory (boot epoch 0) can't know the id of a cluster that has rotated its token.
        let one_is_fresh = (envelope.boot == 0) != (self.at.boot == 0);
        if has_token && (same_id || one_is_fresh) {
            return Ok(());
        }
        let why = if same_id {
            "has a different join token: the cluster's token was rotated, and one side still has the old one \
                 (cluster.join_token_file)"
        } else {
            "belongs to another cluster: the two sides differ in cluster.name, join token or initial members"
        };
        Err(Status::failed_precondition(format!(
            "node {} {why}",
            self.name
        )))
    }
}

impl Peers {
    /// Rejects a message if it is from another cluster, if its sender follows another catalog recovery, or if its sender does
    /// not match the caller's certificate. An unknown node number is accepted: this node's catalog replica may lag, and the
    /// cluster's CA has vouched for the sender.
    pub(super) fn admit(
        &self,
        caller: Option<&Caller>,
        envelope: Option<&pb::Envelope>,
    ) -> Result<(), Status> {
        self.admit_ping(caller, envelope)?;
        self.admit_same_cluster(envelope)?;
        let sender = envelope.and_then(pb::Envelope::sender);
        self.0.catalogs.admit(sender)
    }

    /// Like `admit`, but doesn't check the sender's catalog, because pings are how nodes compare catalogs.
    fn admit_ping(
        &self,
        caller: Option<&Caller>,
        envelope: Option<&pb::Envelope>,
    ) -> Result<(), Status> {
        self.0.me.admit(envelope)?;
        let certified = caller.and_then(|caller| caller.nodes.as_deref());
        let (Some(certified), Some(envelope)) = (certified, envelope) else {
            return Ok(());
        };
        let number = u32::try_from(envelope.node).map(NodeId);
        let addresses = self.0.addresses.load();
        let claimed = number.ok().and_then(|number| addresses.get(&number));
        match claimed {
            Some(peer) if !certified.contains(&peer.name) => {
                Err(Status::permission_denied(format!(
                    "the message is from node {} ({}), but the sender's certificate is for {}: check that the node \
                     has its own certificate",
                    envelope.node,
                    peer.name,
                    certified.join(", ")
                )))
            }
            _ => Ok(()),
        }
    }
}

/// The gRPC service for all requests other than Raft messages.
struct PeerService {
    peers: Peers,
    cluster: Option<Cluster>,
    handlers: Handlers,
    stop: CancellationToken,
}

impl PeerService {
    /// The round trips to those of these nodes to which this node can carry a detour.
    fn offer_detours(&self, nodes: &[u64]) -> BTreeMap<u64, u64> {
        let offer = |number: &u64| {
            self.cluster.as_ref()?;
            let rtt = self
                .peers
                .direct_rtt(NodeId(u32::try_from(*number).ok()?))?;
            Some((*number, rtt.as_micros() as u64))
        };
        nodes.iter().filter_map(offer).collect()
    }

    fn catalog_leader(&self) -> Option<pb::NodePlace> {
        let leader = self.cluster.as_ref()?.catalog().leader()?;
        let addresses = self.peers.0.addresses.load();
        let place = addresses.get(&leader)?;
        Some(pb::NodePlace {
            node: u64::from(leader.0),
            name: place.name.clone(),
            peer: place.address.clone(),
        })
    }
}

/// The applied index of each directory's local replica, by region number.
pub fn regions_applied(cluster: &Cluster) -> BTreeMap<u32, u64> {
    let regions = cluster.regions().into_iter();
    let applied = regions.map(|(region, group)| (u32::from(region.0), *group.changed().borrow()));
    applied.collect()
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn ping(
        &self,
        request: Request<pb::PingRequest>,
    ) -> Result<Response<pb::PingReply>, Status> {
        let me = &self.peers.0.me;
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit_ping(caller, request.get_ref().envelope.as_ref())?;
        let at = self.peers.at();
        let request = request.into_inner();
        self.peers.compare_records(&request)?;
        let from = request.envelope.as_ref().and_then(pb::Envelope::sender);
        if let Some(from) = from {
            self.peers.note_ping(from);
        }
        let mut reply = pb::PingReply {
            name: me.name.clone(),
            node: u64::from(at.node.0),
            boot: at.boot,
            cluster: me.cluster.to_vec().into(),
            catalog_applied: self
                .cluster
                .as_ref()
                .map_or(0, |cluster| *cluster.catalog().changed().borrow()),
            folder: self.handlers.data_dir_id.to_vec().into(),
            state: Some((self.handlers.switch.state)()),
            before: from
                .zip(request.age)
                .and_then(|(node, age)| self.peers.0.copies.record(node, age)),
            regions_applied: self
                .cluster
                .as_ref()
                .map(regions_applied)
                .unwrap_or_default(),
            catalog_leader: self.catalog_leader(),
            round_trips_us: self.offer_detours(&request.unreached),
            padding: request.padding,
            catalog_generations: self
                .cluster
                .as_ref()
                .map(Cluster::catalog_generations)
                .unwrap_or_default(),
            ..pb::PingReply::default()
        };
        if let Some(gossip) = self.peers.0.gossip.get() {
            gossip.fill(&mut reply);
        }
        Ok(Response::new(reply))
    }

    async fn pass(
        &self,
        request: Request<pb::PassRequest>,
    ) -> Result<Response<pb::PassReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let request = request.into_inner();
        let worker = WorkerId::from_slice(&request.worker)
            .ok_or_else(|| Status::invalid_argument("a worker id must have 16 bytes"))?;
        let message = NodeMessage::decode(request.message)
            .map_err(|error| Status::invalid_argument(format!("invalid peer message: {error}")))?;
        let wait =
            (request.wait_ms > 0).then(|| Duration::from_millis(request.wait_ms).min(CONFIRM_MAX));
        let outcome = (self.handlers.pass)(worker, message, wait).await;
        Ok(Response::new(pb::PassReply {
            outcome: outcome.into(),
        }))
    }

    async fn relay(
        &self,
        request: Request<Streaming<pb::RelayFrame>>,
    ) -> Result<Response<Frames>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let mut frames = request.into_inner();
        let first = tokio::time::timeout(OPEN_WITHIN, frames.message())
            .await
            .map_err(|_| Status::deadline_exceeded("timed out waiting for the first frame"))??;
        let admit = |envelope: &Option<pb::Envelope>| {
            let envelope = envelope.as_ref();
            self.peers.admit(caller.as_ref(), envelope)
        };
        let answers = match first.and_then(|first| first.frame) {
            Some(pb::relay_frame::Frame::Open(open)) if open.detour_to != 0 => {
                admit(&open.envelope)?;
                let Some(cluster) = &self.cluster else {
                    return Err(Status::unavailable("the node is still starting"));
                };
                let catalog = cluster.catalog().state();
                self.peers
                    .forward_detour(&catalog, open, frames.boxed(), self.stop.clone())
                    .await
            }
            Some(pb::relay_frame::Frame::Open(open)) => {
                admit(&open.envelope)?;
                (self.handlers.relay)(open, frames.boxed())
            }
            Some(pb::relay_frame::Frame::Reach(reach)) => {
                admit(&reach.envelope)?;
                (self.handlers.reach)(reach, frames.boxed())
            }
            _ => {
                return Err(Status::invalid_argument(
                    "the first frame of a relay must be an open frame",
                ));
            }
        };
        Ok(Response::new(answers))
    }

    async fn greet(
        &self,
        request: Request<pb::GreetRequest>,
    ) -> Result<Response<pb::GreetReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let request = request.into_inner();
        let cluster = request.envelope.map(|envelope| envelope.cluster);
        if cluster.is_none_or(|cluster| cluster[..] != self.peers.me().cluster) {
            // A node with a later join token can't be a founder.
            return Ok(Response::new(pb::GreetReply {
                verdict: pb::Verdict::Other.into(),
            }));
        }
        let data_dir_id = DataDirId::try_from(&request.folder[..])
            .map_err(|_| Status::invalid_argument("a data directory id must have 16 bytes"))?;
        let number = u32::try_from(request.node)
            .map_err(|_| Status::invalid_argument("a node number must fit in 32 bits"))?;
        let verdict = match (self.handlers.greet)(NodeId(number), data_dir_id).await? {
            GreetOutcome::FirstSeen => pb::Verdict::Founder,
            GreetOutcome::Conflict => pb::Verdict::Other,
            GreetOutcome::Unknown => pb::Verdict::Unsure,
        };
        Ok(Response::new(pb::GreetReply {
            verdict: verdict.into(),
        }))
    }

    async fn drain(
        &self,
        request: Request<pb::DrainRequest>,
    ) -> Result<Response<pb::DrainReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let request = request.get_ref();
        let within = Duration::from_millis(request.within_ms);
        let switch = &self.handlers.switch;
        (switch.drain)(request.drain.then_some(within)).map_err(Status::failed_precondition)?;
        let state = Some((switch.state)());
        Ok(Response::new(pb::DrainReply { state }))
    }

    async fn closes(
        &self,
        request: Request<pb::ClosesRequest>,
    ) -> Result<Response<pb::ClosesReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        Ok(Response::new((self.handlers.closes)(request.get_ref())))
    }

    async fn end_calls(
        &self,
        request: Request<pb::EndCallsRequest>,
    ) -> Result<Response<pb::EndCallsReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        Ok(Response::new((self.handlers.end_calls)(request.get_ref())))
    }

    async fn recall(
        &self,
        request: Request<pb::RecallRequest>,
    ) -> Result<Response<pb::RecallReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        (self.handlers.recall)(request.get_ref());
        Ok(Response::new(pb::RecallReply {}))
    }

    async fn usage(
        &self,
        request: Request<pb::UsageRequest>,
    ) -> Result<Response<pb::UsageRows>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let rows = (self.handlers.usage)(request.into_inner()).await;
        rows.map(Response::new)
            .map_err(|error| Status::internal(error.to_string()))
    }

    async fn budgets(
        &self,
        request: Request<pb::BudgetRequest>,
    ) -> Result<Response<pb::BudgetPage>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        Ok(Response::new((self.handlers.budgets)(request.get_ref())))
    }

    async fn traffic(
        &self,
        request: Request<pb::TrafficRequest>,
    ) -> Result<Response<pb::TrafficReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        Ok(Response::new((self.handlers.traffic)(request.get_ref())))
    }

    async fn calls(
        &self,
        request: Request<pb::CallsRequest>,
    ) -> Result<Response<pb::CallsReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        Ok(Response::new((self.handlers.calls)(request.get_ref())))
    }

    async fn hand_over(
        &self,
        request: Request<pb::HandOverRequest>,
    ) -> Result<Response<pb::HandOverReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        let request = request.get_ref();
        self.peers.admit(caller, request.envelope.as_ref())?;
        let to = u32::try_from(request.to).ok().map(NodeId);
        let (Some(group), Some(to)) = (GroupId::from_number(request.group), to) else {
            return Err(Status::invalid_argument("no such group or node"));
        };
        let asked = (self.handlers.hand_over)(group, to).await;
        let refused = asked.err().unwrap_or_default();
        Ok(Response::new(pb::HandOverReply { refused }))
    }

    async fn diagnose(
        &self,
        request: Request<pb::DiagnoseRequest>,
    ) -> Result<Response<Replies<pb::DiagnosePart>>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let files = (self.handlers.diagnose)().into_iter();
        let parts = files.flat_map(|(file, content)| {
            let content = Bytes::from(content);
            let starts = (0..content.len()).step_by(FILE_PART);
            let part = move |start| pb::DiagnosePart {
                file: file.clone(),
                content: content.slice(start..content.len().min(start + FILE_PART)),
            };
            starts.map(part).collect::<Vec<_>>()
        });
        let parts: Vec<_> = parts.map(Ok).collect();
        Ok(Response::new(futures::stream::iter(parts).boxed()))
    }

    async fn admit(
        &self,
        request: Request<pb::AdmitRequest>,
    ) -> Result<Response<pb::AdmitReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let answer = (self.handlers.admit)(request.into_inner()).await?;
        Ok(Response::new(answer))
    }

    async fn check_join(
        &self,
        request: Request<pb::CheckJoinRequest>,
    ) -> Result<Response<pb::CheckJoinReply>, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers
            .admit(caller, request.get_ref().envelope.as_ref())?;
        let reply = check_join::handle(&self.peers, self.cluster.as_ref(), request.get_ref());
        Ok(Response::new(reply.await?))
    }
}
