//! What nodes say to each other: Raft, forwarded proposals, messages for sidecars attached elsewhere.
//!
//! [`Peers`] is the client side, cheap to clone and shared by everybody in the node. It finds a
//! node's name and address in a table that the boot code keeps current, and holds up to three kept
//! connections ([`link`]) to each node that it speaks to: one for Raft and what must not wait behind
//! bulk, one for relayed tunnels, one for the rest. [`transport`] is the face that the raft crate sees, [`pings`] measures
//! round trips, [`questions`] lets small messages share a stream, [`copies`] notices data folders from backups, [`catalogs`] a
//! catalog that was recovered, [`mod@serve`] is the other end.
//!
//! Nothing is retried here. An error says whether the message surely never left this node, because
//! only the caller knows whether its message may arrive twice.

mod catalogs;
mod copies;
mod link;
mod pings;
mod questions;
mod raft;
mod second_cluster;
mod serve;
#[cfg(test)]
pub(crate) mod tests;
#[cfg(test)]
mod tests_tls;
mod transport;
mod usage;

pub use link::PeerAddress;
pub use questions::Questions;
pub use serve::regions_applied;
pub use serve::{
    AdmitHandler, ClosesHandler, DiagnoseHandler, DiagnosisFile, EndCallsHandler, GreetHandler,
    HandOverHandler, Handlers, PassHandler, ReachHandler, RecallHandler, RelayHandler, incoming,
    serve,
};

use crate::health::Reports;
use crate::relay;
use crate::telemetry::traffic::Traffic;
use arc_swap::ArcSwap;
use catalogs::Catalogs;
use copies::Copies;
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, stream};
use link::{Connection, Dialer, Link};
use parking_lot::Mutex;
use pings::Pings;
use pontoon_net::clock;
use pontoon_net::tls::Tls;
use pontoon_proto::cluster::JoinTokens;
use pontoon_proto::grpc::code_name;
use pontoon_proto::grpc::strip_code;
use pontoon_proto::id::{GroupId, NodeBoot, NodeId};
use pontoon_proto::peer as pb;
use pontoon_raft::group::Group;
use pontoon_raft::group::network::Unreachable;
use pontoon_raft::identity::Verdict;
use pontoon_raft::machine::Machine;
use pontoon_raft::member::FolderId;
use pontoon_raft::placement::failure_tolerance;
use std::collections::BTreeMap;
use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::timeout_at;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Response, Status};
pub use usage::{Counted, CountedCall, Usage};

/// The largest message that crosses between nodes.
///
/// Raft bodies stay under 1 MiB by the raft crate's own bounds; the rest is room for one entry that
/// is larger than its batch was meant to be, so that the bound never cuts a group off.
pub const MESSAGE_MAX: usize = 8 << 20;

/// HTTP/2 window of one stream: 1 GB/s over a round trip of 100 ms. What comes is taken at once, and relays have windows of
/// their own.
const STREAM_WINDOW: u32 = 128 << 20;

/// HTTP/2 window of one connection.
const CONNECTION_WINDOW: u32 = 1 << 30;

/// The largest frame: a whole piece of a relay, because each frame costs the same work.
const FRAME_MAX: u32 = 128 << 10;

/// The largest header list: ours fill a few hundred bytes, and h2 alone would take 16 MiB.
const HEADERS_MAX: u32 = 16 << 10;

/// How often an otherwise silent connection is probed, ...
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// ... and how long a probe may stay unanswered: a peer that vanished is noticed within 5 s.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The same for links that carry relays: a client whose relay vanished hears of it within 12 s (C-ERR-10).
const RELAY_TIMEOUT: Duration = Duration::from_secs(10);

/// The same for the accepting side of every link: a relayed stream outlives a pause of the node that its client is at, as a
/// direct one does, for as long as its session is held.
const ACCEPTED_TIMEOUT: Duration = Duration::from_secs(20);

/// How long another node may take to answer a wish for a tunnel.
const REACH_WITHIN: Duration = Duration::from_secs(10);

/// This node, as it introduces itself to others.
#[derive(Clone, Debug)]
pub struct LocalNode {
    /// The cluster's id; a message of another one is refused, ...
    pub cluster: [u8; 16],
    /// ... and so is one whose sender shows none of these.
    pub join_tokens: JoinTokens,
    /// This node's name.
    pub name: String,
    /// This node's number and present boot.
    pub at: NodeBoot,
}

/// Which of the connections to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Class {
    /// Raft, forwarded proposals and reads, beats, pings: small and urgent.
    Raft,
    /// Snapshots, and messages for sidecars.
    Rest,
    /// Relayed tunnels.
    Relay,
}

/// The clients to all other nodes.
#[derive(Clone)]
pub struct Peers(Arc<Inner>);

struct Inner {
    me: LocalNode,
    boot: AtomicU64,
    addresses: ArcSwap<BTreeMap<NodeId, Arc<PeerAddress>>>,
    dialer: Dialer,
    links: Mutex<BTreeMap<(NodeId, Class), Arc<Link>>>,
    pings: Pings,
    copies: Copies,
    usage: Usage,
    traffic: Traffic,
    workers: Reports,
    catalogs: Catalogs,
    records: second_cluster::Records,
}

impl Peers {
    /// Knows nobody yet; see [`Peers::set_addresses`]. Starts the task that measures round trips, which
    /// ends with the last clone. With `tls`, both ends of every connection show certificates; without
    /// it, everything crosses in clear text.
    pub fn new(me: LocalNode, tls: Option<Tls>) -> Self {
        let peers = Self(Arc::new(Inner {
            boot: AtomicU64::new(me.at.boot),
            me,
            addresses: ArcSwap::default(),
            dialer: Dialer {
                tls,
                said: Arc::default(),
                silence: KEEPALIVE_TIMEOUT,
            },
            links: Mutex::default(),
            pings: Pings::default(),
            copies: Copies::new(),
            usage: Usage::default(),
            traffic: Traffic::default(),
            workers: Reports::default(),
            records: second_cluster::Records::default(),
            catalogs: Catalogs::default(),
        }));
        pings::start(&peers);
        peers
    }

    /// Replaces the table of where nodes are. Connections to nodes that moved or went are closed once
    /// their running exchanges are done.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, PeerAddress>) {
        let old = self.0.addresses.load();
        let addresses: BTreeMap<NodeId, Arc<PeerAddress>> = addresses
            .into_iter()
            .map(|(node, peer)| match old.get(&node) {
                Some(same) if **same == peer => (node, same.clone()),
                _ => (node, Arc::new(peer)),
            })
            .collect();
        self.links()
            .retain(|(node, _), link| addresses.get(node) == Some(link.peer()));
        self.0.addresses.store(Arc::new(addresses));
    }

    /// The numbers of all nodes with a known place, this one excepted.
    pub fn known(&self) -> Vec<NodeId> {
        let own = self.0.me.at.node;
        let addresses = self.0.addresses.load();
        addresses.keys().copied().filter(|n| *n != own).collect()
    }

    /// Our certificates, and whom we believe; `None` in clear text.
    pub fn tls(&self) -> Option<&Tls> {
        self.0.dialer.tls.as_ref()
    }

    /// Who this node is; its boot as it was at the start.
    pub fn me(&self) -> &LocalNode {
        &self.0.me
    }

    /// This node took a new boot because it read of its own loss.
    pub fn set_boot(&self, boot: u64) {
        self.0.boot.fetch_max(boot, Ordering::Relaxed);
    }

    /// This node and its present boot.
    pub fn at(&self) -> NodeBoot {
        NodeBoot {
            node: self.0.me.at.node,
            boot: self.0.boot.load(Ordering::Relaxed),
        }
    }

    /// The smoothed round trip to a node; `None` while it does not answer.
    pub fn rtt(&self, node: NodeId) -> Option<Duration> {
        self.0.pings.rtt(node)
    }

    /// Whether a node answers; this one does.
    pub fn answers(&self, node: NodeId) -> bool {
        node == self.at().node || self.rtt(node).is_some()
    }

    /// Number of voters that a group may lose without losing its quorum; -1 while it has none. Where the leader doesn't say
    /// it, being of an older build, those nodes count that answer this one.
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

    /// The distance to a node: the least of its last round trips, because busy machines only add to them. `None` until it
    /// has answered a few times.
    pub fn distance(&self, node: NodeId) -> Option<Duration> {
        self.0.pings.distance(node)
    }

    /// The calls without sessions of all nodes.
    pub fn usage(&self) -> &Usage {
        &self.0.usage
    }

    /// How a node is, by its last answer to a ping; `None` while it does not answer, and for a build
    /// that does not say.
    pub fn state(&self, node: NodeId) -> Option<pb::NodeState> {
        self.0.pings.state(node)
    }

    /// Why a node has not answered its last ping; `None` where it has.
    pub fn why_silent(&self, node: NodeId) -> Option<String> {
        self.0.pings.why_silent(node)
    }

    /// Makes a node drain within a span, or serve again.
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

    /// Asks the leader of a group to let another voter lead.
    ///
    /// # Errors
    ///
    /// Why it did not ask that one, for people.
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
        match reply.refused.is_empty() {
            true => Ok(()),
            false => Err(reply.refused),
        }
    }

    /// What another node tells of itself in a report of a problem.
    ///
    /// # Errors
    ///
    /// Why it tells nothing, for people.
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

    /// Asks what closed at a node lately. The envelope is filled in here.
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

    /// The calls of each function here, and the recent failures at other nodes.
    pub fn traffic(&self) -> &Traffic {
        &self.0.traffic
    }

    /// The problems of workers at all nodes.
    pub fn workers(&self) -> &Reports {
        &self.0.workers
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

    /// Passes a message on to a sidecar that is attached to `to`. The envelope is filled in here.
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

    /// Relays a tunnel to the node that issued its ticket. The envelope is filled in here; `within` is
    /// for the answer's head.
    pub fn relay(
        &self,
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
        let opened = self.call(to, Class::Relay, within, |channel| async move {
            peer_client(channel).relay(frames).await
        });
        async move { Ok(opened.await?.boxed()) }.boxed()
    }

    /// Asks another node for a tunnel that is made there. The envelope is filled in here. Frames may be sent at once, and
    /// one that surely never left says no.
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
            // An older build doesn't know the wish.
            Err(error)
                if error.unsent
                    || strip_code(&error.cause, tonic::Code::InvalidArgument).is_some() =>
            {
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

    /// Asks a node who it is, and measures the round trip. Another node at that address counts as
    /// unreachable.
    pub async fn ping(&self, to: NodeId, within: Duration) -> Result<Duration, Unreachable> {
        Ok(self.hello(to, within).await?.1)
    }

    /// How far a node has applied the catalog's log.
    pub async fn catalog_applied(&self, to: NodeId, within: Duration) -> Result<u64, Unreachable> {
        Ok(self.hello(to, within).await?.0.catalog_applied)
    }

    /// The name of a node's data folder for itself.
    pub async fn folder(&self, to: NodeId, within: Duration) -> Result<FolderId, Unreachable> {
        let reply = self.hello(to, within).await?.0;
        FolderId::try_from(&reply.folder[..]).map_err(|_| Unreachable {
            node: to,
            cause: "its response has no valid data directory id".into(),
            unsent: false,
        })
    }

    /// Shows this first member's fresh data folder to another. `None` when the answer makes no sense.
    pub async fn greet(
        &self,
        to: NodeId,
        number: NodeId,
        folder: FolderId,
        within: Duration,
    ) -> Result<Option<Verdict>, Unreachable> {
        let request = pb::GreetRequest {
            envelope: Some(self.envelope()),
            node: u64::from(number.0),
            folder: folder.to_vec().into(),
        };
        let reply: pb::GreetReply = self
            .call(to, Class::Raft, within, |channel| async move {
                peer_client(channel).greet(request).await
            })
            .await?;
        Ok(match reply.verdict() {
            pb::Verdict::Unspecified => None,
            pb::Verdict::Founder => Some(Verdict::Founder),
            pb::Verdict::Other => Some(Verdict::Other),
            pb::Verdict::Unsure => Some(Verdict::Unsure),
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

    /// Who answers there, and how far away.
    pub async fn hello(
        &self,
        to: NodeId,
        within: Duration,
    ) -> Result<(pb::PingReply, Duration), Unreachable> {
        let age = self.0.copies.age();
        let mut request = pb::PingRequest {
            envelope: Some(self.envelope()),
            age,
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
            });
        }
        self.0.copies.compare(to, age, reply.before);
        self.0.catalogs.hear(to, &reply);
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

    /// One call over the kept connection of this class; the span covers dialing and answer.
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

    /// The same, with all that belongs to the connection. `dial` limits the wait for the connection, `within` the whole.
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
            })?;
            match timeout_at(start + within, send(connection)).await {
                Ok(Ok(response)) => Ok(response.into_inner()),
                Ok(Err(status)) => Err(unreachable(to, &status)),
                Err(_) => Err(Unreachable {
                    node: to,
                    cause: format!("no response within {within:?}"),
                    unsent: false,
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
        })?;
        let dialer = || Dialer {
            silence: match class {
                Class::Relay => RELAY_TIMEOUT,
                Class::Raft | Class::Rest => KEEPALIVE_TIMEOUT,
            },
            ..self.0.dialer.clone()
        };
        let open = || Link::open(peer.clone(), dialer());
        let mut links = self.links();
        let link = links.entry((to, class)).or_insert_with(open);
        if link.peer() != peer {
            *link = open();
        }
        Ok(link.clone())
    }

    fn links(&self) -> parking_lot::MutexGuard<'_, BTreeMap<(NodeId, Class), Arc<Link>>> {
        self.0.links.lock()
    }
}

fn peer_client(channel: Channel) -> pb::peer_client::PeerClient {
    pb::peer_client::PeerClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// What a failed exchange means. Only an error that arose before the request was handed to a
/// connection counts as unsent: it failed to connect, or the connection closed with the request
/// still in its queue.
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
    }
}

/// Refuses every wish for a tunnel, likewise.
pub fn refuse_reaches() -> ReachHandler {
    Arc::new(|_, frames| refuse_relays()(pb::RelayOpen::default(), frames))
}

/// Refuses every relay: the answer of a node that has issued no tickets yet.
pub fn refuse_relays() -> RelayHandler {
    Arc::new(|_, frames| {
        let windows = (0, relay::RelayWindow::over(None));
        relay::answer(frames, Err::<(), _>("unknown"), windows, |(), _| ())
    })
}
