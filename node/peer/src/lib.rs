//! Node-to-node RPC: Raft messages, forwarded proposals, relayed tunnels, and messages for sidecars at other nodes.
//!
//! [`Peers`] is the client side, cheap to clone and shared by the whole node. It looks up names and addresses in a table that
//! the boot code keeps current. It keeps up to three persistent connections ([`link`]) to each peer: one for Raft and other
//! urgent messages, one for relayed tunnels, and one for the rest. If a peer can't be reached directly, its [`route`] makes all
//! three take a [`detour`] through a third node.
//!
//! [`mod@serve`] is the server side, and [`transport`] is the interface for the raft crate. [`pings`] measures round trips,
//! [`multiplex`] sends small requests on one stream, [`copies`] detects data directories restored from backups, and
//! [`catalogs`] detects a recovered catalog.
//!
//! Nothing is retried here, because only the caller knows whether its message may be delivered twice. An error reports whether
//! the message was certainly not sent.

mod catalogs;
mod check_join;
mod copies;
mod detour;
mod link;
mod multiplex;
mod pings;
mod raft;
pub mod relay;
mod route;
mod second_cluster;
mod serve;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod tests_tls;
mod transport;

pub use link::PeerAddress;
pub use multiplex::Multiplexer;
pub use pings::Gossip;
pub use route::Detour;
pub use serve::regions_applied;
pub use serve::{
    AdmitHandler, BudgetsHandler, CallsHandler, ClosesHandler, DiagnoseHandler, DiagnosisFile,
    EndCallsHandler, GreetHandler, HandOverHandler, Handlers, PassHandler, ReachHandler,
    RecallHandler, RelayHandler, TrafficHandler, UsageHandler, incoming, serve,
};

use arc_swap::ArcSwap;
use catalogs::Catalogs;
use copies::StaleCopyCheck;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use link::{Connection, Dialer, Link};
use parking_lot::Mutex;
use pings::Pings;
use pontoon_net::clock;
use pontoon_net::log::RepeatFilter;
use pontoon_net::tls::Tls;
use pontoon_proto::cluster::JoinTokens;
use pontoon_proto::grpc::code_name;
use pontoon_proto::id::{GroupId, NodeBoot, NodeId};
use pontoon_proto::peer as pb;
use pontoon_raft::group::Group;
use pontoon_raft::group::network::Unreachable;
use pontoon_raft::identity::GreetOutcome;
use pontoon_raft::machine::Machine;
use pontoon_raft::member::DataDirId;
use pontoon_raft::placement::failure_tolerance;
use route::Route;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout_at;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status};

/// The maximum size of a message between nodes.
///
/// The raft crate keeps its messages under 1 MiB. The rest is headroom for a single entry that exceeds the batch size, so that
/// this limit never stalls a group.
pub const MESSAGE_MAX: usize = 8 << 20;

/// The HTTP/2 stream window: 1 GB/s at a round trip of 100 ms. Received data is consumed immediately, and relays have their own
/// flow control.
const STREAM_WINDOW: u32 = 128 << 20;

/// HTTP/2 window of one connection.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// The maximum frame size. A whole relay chunk fits, because each frame has a fixed processing cost.
const FRAME_MAX: u32 = 128 << 10;

/// The maximum size of a header list. Ours take a few hundred bytes, and h2's default is 16 MiB.
const HEADERS_MAX: u32 = 16 << 10;

/// The interval of keepalive pings on an idle connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// The timeout of a keepalive ping. With the interval, a dead peer is detected within 5 s.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The keepalive timeout of relay connections. A client whose relaying node died is notified within 12 s (C-ERR-10).
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// The keepalive timeout on the accepting side of every connection. A relayed stream, like a direct one, survives a pause of
/// its entry node for as long as its session is held.
const ACCEPTED_TIMEOUT: Duration = Duration::from_secs(20);

/// The timeout for another node's response to a tunnel request.
const REACH_WITHIN: Duration = Duration::from_secs(10);

/// The identity that this node presents to its peers.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The cluster's id. Messages from other clusters are rejected.
    pub cluster: [u8; 16],
    /// The accepted join tokens. Messages whose sender has none of them are rejected.
    pub join_tokens: JoinTokens,
    /// This node's name.
    pub name: String,
    /// This node's number and boot epoch.
    pub at: NodeBoot,
}

/// Selects one of the connections to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Small, urgent messages: Raft, forwarded proposals and reads, heartbeats, pings.
    Raft,
    /// Snapshots, and messages for sidecars.
    Rest,
    /// Relayed tunnels.
    Relay,
}

/// The RPC client for all other nodes.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

struct Inner {
    me: LocalNode,
    boot: AtomicU64,
    addresses: ArcSwap<BTreeMap<NodeId, Arc<PeerAddress>>>,
    tls: Option<Tls>,
    /// The connection errors that were logged.
    log_filter: Arc<RepeatFilter>,
    routes: Mutex<BTreeMap<NodeId, Route>>,
    pings: Pings,
    copies: StaleCopyCheck,
    gossip: OnceLock<Box<dyn Gossip>>,
    catalogs: Catalogs,
    records: second_cluster::Records,
}

impl Peers {
    /// Creates a client with an empty address table; see [`Peers::set_addresses`]. Starts the ping task, which ends when the
    /// last clone is dropped. With `tls`, connections use mutual TLS; otherwise they are plaintext.
    pub fn new(me: LocalNode, tls: Option<Tls>) -> Self {
        let peers = Self(Arc::new(Inner {
            boot: AtomicU64::new(me.at.boot),
            me,
            addresses: ArcSwap::default(),
            tls,
            log_filter: Arc::default(),
            routes: Mutex::default(),
            pings: Pings::default(),
            copies: StaleCopyCheck::new(),
            gossip: OnceLock::new(),
            records: second_cluster::Records::default(),
            catalogs: Catalogs::default(),
        }));
        pings::start(&peers);
        peers
    }

    /// Replaces the address table. Connections to nodes that moved or were removed close when their in-flight requests finish.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, PeerAddress>) {
        let old = self.0.addresses.load();
        let addresses: BTreeMap<NodeId, Arc<PeerAddress>> = addresses
            .into_iter()
            .map(|(node, peer)| match old.get(&node) {
                Some(same) if **same == peer => (node, same.clone()),
                _ => (node, Arc::new(peer)),
            })
            .collect();
        self.routes()
            .retain(|node, route| addresses.get(node) == Some(route.peer()));
        self.0.addresses.store(Arc::new(addresses));
    }

    /// The other nodes whose address is known.
    pub fn known(&self) -> Vec<NodeId> {
        let own = self.0.me.at.node;
        let addresses = self.0.addresses.load();
        addresses.keys().copied().filter(|n| *n != own).collect()
    }

    /// Runs a request for each of the [known](Self::known) nodes concurrently. The request must have a timeout.
    pub async fn ask_all<F: Future>(
        &self,
        request: impl Fn(NodeId) -> F,
    ) -> Vec<(NodeId, F::Output)> {
        let nodes = self.known();
        let replies = futures::future::join_all(nodes.iter().copied().map(request)).await;
        nodes.into_iter().zip(replies).collect()
    }

    /// This node's certificates and trusted CAs; `None` without TLS.
    pub fn tls(&self) -> Option<&Tls> {
        self.0.tls.as_ref()
    }

    /// This node's identity, with its boot epoch at startup.
    pub fn me(&self) -> &LocalNode {
        &self.0.me
    }

    /// Advances the boot epoch, after this node has learned that it was declared lost.
    pub fn set_boot(&self, boot: u64) {
        self.0.boot.fetch_max(boot, Ordering::Relaxed);
    }

    /// This node's number and current boot epoch.
    pub fn at(&self) -> NodeBoot {
        NodeBoot {
            node: self.0.me.at.node,
            boot: self.0.boot.load(Ordering::Relaxed),
        }
    }

    /// The smoothed round trip to a node; `None` while it is unresponsive.
    pub fn rtt(&self, node: NodeId) -> Option<Duration> {
        self.0.pings.rtt(node)
    }

    /// The minimum of the last few round trips to a node. It follows a longer route within seconds.
    pub fn rtt_floor(&self, node: NodeId) -> Option<Duration> {
        self.0.pings.floor(node)
    }

    /// Whether a node responds to pings. True for this node.
    pub fn answers(&self, node: NodeId) -> bool {
        node == self.at().node || self.rtt(node).is_some()
    }

    /// The number of voters that a group can lose and keep its quorum; -1 if it has no quorum. Without a recent report from
    /// the leader, it is computed from the voters that respond to this node.
    pub fn failure_tolerance<M: Machine>(&self, group: &Group<M>) -> i32 {
        match group.failure_tolerance() {
            Some(said) => said,
            None if group.connected() => {
                let voters = group.status().voters.into_iter().collect();
                failure_tolerance(&voters, |node| self.answers(*node))
            }
            None => -1,
        }
    }

    /// The minimum of a node's recent round trips, which excludes delays from load. `None` until it has responded a few times.
    pub fn distance(&self, node: NodeId) -> Option<Duration> {
        self.0.pings.distance(node)
    }

    /// A node's state from its last ping response; `None` if it is unresponsive.
    pub fn state(&self, node: NodeId) -> Option<pb::NodeState> {
        self.0.pings.state(node)
    }

    /// The error of the last ping to a node; `None` if the ping succeeded.
    pub fn last_ping_error(&self, node: NodeId) -> Option<String> {
        self.0.pings.last_ping_error(node)
    }

    /// Tells a node to drain within the time `drain`, or to resume serving if that is `None`.
    pub async fn drain(
        &self,
        to: NodeId,
        drain: Option<Duration>,
        within: Duration,
    ) -> Result<pb::NodeState, Unreachable> {
        let request = pb::DrainRequest {
            envelope: Some(self.envelope()),
            drain: drain.is_some(),
            within_ms: drain.map_or(0, |span| span.as_millis() as u64),
        };
        let reply: pb::DrainReply = self
            .call(to, Class::Rest, within, |channel| async move {
                peer_client(channel).drain(request).await
            })
            .await?;
        let state = reply.state.unwrap_or_default();
        self.0.pings.told(to, state.clone());
        Ok(state)
    }

    /// Asks a group's leader to transfer leadership to the voter `to`.
    ///
    /// # Errors
    ///
    /// A human-readable reason why the transfer was not started.
    pub async fn hand_over(
        &self,
        leader: NodeId,
        group: GroupId,
        to: NodeId,
        within: Duration,
    ) -> Result<(), String> {
        let request = pb::HandOverRequest {
            envelope: Some(self.envelope()),
            group: u32::from(group.number()),
            to: u64::from(to.0),
        };
        let asked = self.call(leader, Class::Rest, within, |channel| async move {
            peer_client(channel).hand_over(request).await
        });
        let reply: pb::HandOverReply = asked.await.map_err(|error| error.cause)?;
        if reply.refused.is_empty() {
            Ok(())
        } else {
            Err(reply.refused)
        }
    }

    /// Fetches another node's diagnostic files.
    ///
    /// # Errors
    ///
    /// A human-readable reason why the files could not be fetched.
    pub async fn diagnose(
        &self,
        to: NodeId,
        within: Duration,
    ) -> Result<Vec<DiagnosisFile>, String> {
        let request = pb::DiagnoseRequest {
            envelope: Some(self.envelope()),
        };
        let asked = self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).diagnose(request).await
        });
        let mut parts = asked.await.map_err(|error| error.cause)?;
        let gather = async {
            let mut files: Vec<DiagnosisFile> = Vec::new();
            while let Some(part) = parts.message().await? {
                match files.last_mut() {
                    Some((file, content)) if *file == part.file => content.extend(part.content),
                    _ => files.push((part.file, part.content.into())),
                }
            }
            Ok::<_, tonic::Status>(files)
        };
        match clock::within(within, gather).await {
            Some(files) => files.map_err(|status| status.message().to_owned()),
            None => Err(format!("timed out after {within:?} waiting for its files")),
        }
    }

    /// Requests a node's history of recent closes. The envelope is filled in here.
    pub fn closes(
        &self,
        to: NodeId,
        mut request: pb::ClosesRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::ClosesReply, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).closes(request).await
        })
    }

    /// Has a node end the calls that a request selects. The envelope is filled in here.
    pub fn end_calls(
        &self,
        to: NodeId,
        mut request: pb::EndCallsRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::EndCallsReply, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).end_calls(request).await
        })
    }

    /// Asks a node to return idle credits to a sidecar. The envelope is filled in here.
    pub fn recall(
        &self,
        to: NodeId,
        mut request: pb::RecallRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::RecallReply, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).recall(request).await
        })
    }

    /// Requests a node's daily totals. The envelope is filled in here.
    pub fn usage_at(
        &self,
        to: NodeId,
        mut request: pb::UsageRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::UsageRows, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).usage(request).await
        })
    }

    /// Requests a page of the totals of users' budgets. The envelope is filled in here.
    pub fn budgets_at(
        &self,
        to: NodeId,
        mut request: pb::BudgetRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::BudgetPage, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).budgets(request).await
        })
    }

    /// Requests a node's calls of the last hour. The envelope is filled in here.
    pub fn traffic_at(
        &self,
        to: NodeId,
        mut request: pb::TrafficRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::TrafficReply, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).traffic(request).await
        })
    }

    /// Requests a node's recent calls. The envelope is filled in here.
    pub fn calls_at(
        &self,
        to: NodeId,
        mut request: pb::CallsRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::CallsReply, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).calls(request).await
        })
    }

    /// Forwards a message to a sidecar that is attached to `to`. The envelope is filled in here.
    pub fn pass(
        &self,
        to: NodeId,
        mut request: pb::PassRequest,
        within: Duration,
    ) -> BoxFuture<'static, Result<pb::PassReply, Unreachable>> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Rest, within, |channel| async move {
            peer_client(channel).pass(request).await
        })
    }

    /// Relays a tunnel to the node that issued its ticket. The envelope is filled in here. `within` is the timeout for the
    /// response headers.
    pub fn relay(
        &self,
        to: NodeId,
        open: pb::RelayOpen,
        frames: mpsc::Receiver<pb::RelayFrame>,
        within: Duration,
    ) -> BoxFuture<'static, Result<relay::Frames, Unreachable>> {
        self.relay_on(Class::Relay, to, open, frames, within)
    }

    fn relay_on(
        &self,
        class: Class,
        to: NodeId,
        mut open: pb::RelayOpen,
        frames: mpsc::Receiver<pb::RelayFrame>,
        within: Duration,
    ) -> BoxFuture<'static, Result<relay::Frames, Unreachable>> {
        open.envelope = Some(self.envelope());
        let first = pb::RelayFrame {
            frame: Some(pb::relay_frame::Frame::Open(open)),
        };
        let frames = stream::iter([first]).chain(ReceiverStream::new(frames));
        let opened = self.call(to, class, within, |channel| async move {
            peer_client(channel).relay(frames).await
        });
        async move { Ok(opened.await?.boxed()) }.boxed()
    }

    /// Asks another node to open a tunnel on this node's behalf. The envelope is filled in here. Frames may be sent
    /// immediately. If the request was certainly not sent, the returned stream yields a rejection.
    pub fn reach(
        &self,
        to: NodeId,
        mut reach: pb::RelayReach,
        frames: mpsc::Receiver<pb::RelayFrame>,
    ) -> relay::Frames {
        reach.envelope = Some(self.envelope());
        let first = pb::RelayFrame {
            frame: Some(pb::relay_frame::Frame::Reach(reach)),
        };
        let frames = stream::iter([first]).chain(ReceiverStream::new(frames));
        let opened = self.call(to, Class::Relay, REACH_WITHIN, |channel| async move {
            peer_client(channel).relay(frames).await
        });
        let answered = opened.map(|opened| match opened {
            Ok(frames) => frames.boxed(),
            Err(error) if error.unsent => {
                let refused = pb::RelayAnswer {
                    refused: error.cause,
                    ..pb::RelayAnswer::default()
                };
                let frame = Some(pb::relay_frame::Frame::Answer(refused));
                stream::iter([Ok(pb::RelayFrame { frame })]).boxed()
            }
            Err(error) => stream::iter([Err(Status::unavailable(error.cause))]).boxed(),
        });
        answered.into_stream().flatten().boxed()
    }

    /// Pings a node and returns the round trip. If a different node responds at its address, it counts as unreachable.
    pub async fn ping(&self, to: NodeId, within: Duration) -> Result<Duration, Unreachable> {
        Ok(self.hello(to, within).await?.1)
    }

    /// The index up to which a node has applied the catalog's log.
    pub async fn catalog_applied(&self, to: NodeId, within: Duration) -> Result<u64, Unreachable> {
        Ok(self.hello(to, within).await?.0.catalog_applied)
    }

    /// The id of a node's data directory.
    pub async fn data_dir_id(
        &self,
        to: NodeId,
        within: Duration,
    ) -> Result<DataDirId, Unreachable> {
        let reply = self.hello(to, within).await?.0;
        DataDirId::try_from(&reply.folder[..]).map_err(|_| Unreachable {
            node: to,
            cause: "its response has no valid data directory id".into(),
            unsent: false,
            rejection: None,
        })
    }

    /// Presents this initial member's new data directory to another initial member. `None` if the verdict is unrecognized.
    pub async fn greet(
        &self,
        to: NodeId,
        number: NodeId,
        data_dir_id: DataDirId,
        within: Duration,
    ) -> Result<Option<GreetOutcome>, Unreachable> {
        let request = pb::GreetRequest {
            envelope: Some(self.envelope()),
            node: u64::from(number.0),
            folder: data_dir_id.to_vec().into(),
        };
        let reply: pb::GreetReply = self
            .call(to, Class::Raft, within, |channel| async move {
                peer_client(channel).greet(request).await
            })
            .await?;
        Ok(match reply.verdict() {
            pb::Verdict::Unspecified => None,
            pb::Verdict::Founder => Some(GreetOutcome::FirstSeen),
            pb::Verdict::Other => Some(GreetOutcome::Conflict),
            pb::Verdict::Unsure => Some(GreetOutcome::Unknown),
        })
    }

    /// Asks to be admitted to the cluster. The envelope is filled in here.
    pub async fn admit_me(
        &self,
        to: NodeId,
        mut request: pb::AdmitRequest,
        within: Duration,
    ) -> Result<pb::AdmitReply, Unreachable> {
        request.envelope = Some(self.envelope());
        self.call(to, Class::Raft, within, |channel| async move {
            peer_client(channel).admit(request).await
        })
        .await
    }

    /// Pings a node, and returns its response and the round trip.
    pub async fn hello(
        &self,
        to: NodeId,
        within: Duration,
    ) -> Result<(pb::PingReply, Duration), Unreachable> {
        self.padded_hello(to, within, &[]).await
    }

    async fn padded_hello(
        &self,
        to: NodeId,
        within: Duration,
        padding: &'static [u8],
    ) -> Result<(pb::PingReply, Duration), Unreachable> {
        let age = self.0.copies.age();
        let mut request = pb::PingRequest {
            padding: padding.into(),
            envelope: Some(self.envelope()),
            age,
            unreached: self
                .unreached()
                .iter()
                .map(|node| u64::from(node.0))
                .collect(),
            ..pb::PingRequest::default()
        };
        self.0.records.describe(&mut request, self.at().node, to);
        let (reply, took) = self
            .call(to, Class::Raft, within, |channel| async move {
                let sent = clock::now();
                let reply = peer_client(channel).ping(request).await?.into_inner();
                Ok(Response::new((reply, sent.elapsed())))
            })
            .await?;
        if reply.node != u64::from(to.0) {
            return Err(Unreachable {
                node: to,
                cause: format!(
                    "a different node responds at its address: node {}",
                    reply.node
                ),
                unsent: false,
                rejection: None,
            });
        }
        self.0.copies.compare(to, age, reply.before);
        self.0.catalogs.record(to, &reply);
        Ok((reply, took))
    }

    fn envelope(&self) -> pb::Envelope {
        let at = self.at();
        pb::Envelope {
            cluster: self.0.me.cluster.to_vec().into(),
            node: u64::from(at.node.0),
            boot: at.boot,
            join_tokens: self.0.me.join_tokens.beside(self.0.me.cluster),
            ..pb::Envelope::default()
        }
    }

    /// Sends one RPC on the persistent connection of this class. `within` covers both the dial and the response.
    fn call<R, F>(
        &self,
        to: NodeId,
        class: Class,
        within: Duration,
        send: impl FnOnce(Channel) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<R, Unreachable>>
    where
        R: Send + 'static,
        F: Future<Output = Result<Response<R>, Status>> + Send + 'static,
    {
        self.exchange(to, class, within, within, |connection| {
            send(connection.channel)
        })
    }

    /// Like `call`, but passes the whole `Connection`. `dial` limits the wait for the connection, and `within` the total time.
    fn exchange<R, F>(
        &self,
        to: NodeId,
        class: Class,
        dial: Duration,
        within: Duration,
        send: impl FnOnce(Connection) -> F + Send + 'static,
    ) -> BoxFuture<'static, Result<R, Unreachable>>
    where
        R: Send + 'static,
        F: Future<Output = Result<Response<R>, Status>> + Send + 'static,
    {
        let link = self.link(to, class);
        async move {
            let start = clock::now();
            let connection = link?.connection(start + dial).await;
            let connection = connection.map_err(|cause| Unreachable {
                node: to,
                cause,
                unsent: true,
                rejection: None,
            })?;
            match timeout_at(start + within, send(connection)).await {
                Ok(Ok(response)) => Ok(response.into_inner()),
                Ok(Err(status)) => Err(unreachable(to, &status)),
                Err(_) => Err(Unreachable {
                    node: to,
                    cause: format!("no response within {within:?}"),
                    unsent: false,
                    rejection: None,
                }),
            }
        }
        .boxed()
    }

    fn link(&self, to: NodeId, class: Class) -> Result<Arc<Link>, Unreachable> {
        let addresses = self.0.addresses.load();
        let peer = addresses.get(&to).ok_or_else(|| Unreachable {
            node: to,
            cause: "its address is unknown".into(),
            unsent: true,
            rejection: None,
        })?;
        let new = || {
            Route::new(Dialer {
                node: to,
                peer: peer.clone(),
                class: Class::Raft,
                tls: self.0.tls.clone(),
                log_filter: self.0.log_filter.clone(),
                peers: Arc::downgrade(&self.0),
            })
        };
        let mut routes = self.routes();
        let route = routes.entry(to).or_insert_with(new);
        if route.peer() != peer {
            *route = new();
        }
        Ok(route.link(class))
    }

    fn routes(&self) -> parking_lot::MutexGuard<'_, BTreeMap<NodeId, Route>> {
        self.0.routes.lock()
    }
}

fn peer_client(channel: Channel) -> pb::peer_client::PeerClient {
    pb::peer_client::PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// Converts a failed RPC's status. The request counts as unsent only if it was never handed to a connection: the dial failed,
/// or the connection closed while the request was still queued.
fn unreachable(node: NodeId, status: &Status) -> Unreachable {
    let mut unsent = false;
    let mut source = status.source();
    while let Some(error) = source {
        unsent |= error.is::<tonic::ConnectError>()
            || error
                .downcast_ref::<hyper::Error>()
                .is_some_and(hyper::Error::is_canceled);
        source = error.source();
    }
    Unreachable {
        node,
        cause: format!("{}: {}", code_name(status.code()), status.message()),
        unsent,
        rejection: (status.code() == tonic::Code::FailedPrecondition)
            .then(|| status.message().to_owned()),
    }
}

/// A handler that rejects every tunnel request from another node.
pub fn reject_remote_tunnels() -> ReachHandler {
    Arc::new(|_, frames| reject_relays()(pb::RelayOpen::default(), frames))
}

/// A handler that rejects every relay, for a node that has issued no tickets yet.
pub fn reject_relays() -> RelayHandler {
    Arc::new(|_, frames| {
        let windows = (0, relay::RelayWindow::over(None));
        relay::answer(frames, Err::<(), _>("unknown"), windows, |(), _| ())
    })
}
