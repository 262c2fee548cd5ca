//! Wraps the Raft transport of each node. It shows messages to [`Consensus`], injects the faults that the TCP model lacks
//! (one-way partitions, lost and duplicated requests), and plants bugs.

use super::Bug;
use super::consensus::{Consensus, NodeProcess};
use super::random::Random;
use super::world::World;
use futures::future::{BoxFuture, ready};
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt};
use parking_lot::Mutex;
use pontoon_proto::id::{GroupId, NodeId};
use pontoon_proto::peer as pb;
use pontoon_raft::group::network::{Transport, Unreachable};
use pontoon_sim::{WrapTransport, millis, secs};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::mpsc;

/// A lost request fails after this time at the latest, as it would by an HTTP/2 PING.
const LOSS_TIMEOUT: Duration = secs(3);

/// The interval at which a stalled stream checks its link.
const STALL_POLL: Duration = millis(100);

/// The limit of replies that [`Bug::AckEarly`] queues. Further ones are dropped.
const FORGED_MAX: usize = 1024;

type Reply<T> = BoxFuture<'static, Result<T, Unreachable>>;
type AppendReplies = BoxStream<'static, Result<pb::AppendReply, Unreachable>>;

/// The current faults of Raft messages.
#[derive(Default)]
pub(super) struct MessageFaults {
    /// Pairs of sender and receiver.
    pub(super) blocked: BTreeSet<(NodeId, NodeId)>,
    pub(super) loss_percent: usize,
    pub(super) duplicate_percent: usize,
}

/// The Raft links between all nodes.
pub(super) struct Links {
    world: World,
    random: Random,
    pub(super) consensus: Consensus,
    pub(super) faults: Mutex<MessageFaults>,
    starts: AtomicU64,
}

impl Links {
    pub(super) fn new(world: &World) -> Arc<Links> {
        Arc::new(Links {
            world: world.clone(),
            random: world.random.fork(),
            consensus: Consensus::new(world.clone()),
            faults: Mutex::default(),
            starts: AtomicU64::new(0),
        })
    }

    /// The wrapper for the processes of a node.
    pub(super) fn wrapper(self: &Arc<Self>, node: NodeId) -> WrapTransport {
        let links = Arc::clone(self);
        Arc::new(move |inner| {
            links.consensus.reset_leader_changes();
            Arc::new(Wrapper {
                sender: (node, links.starts.fetch_add(1, Ordering::Relaxed)),
                links: Arc::clone(&links),
                inner,
            })
        })
    }

    pub(super) fn is_blocked(&self, from: NodeId, to: NodeId) -> bool {
        self.faults.lock().blocked.contains(&(from, to))
    }

    fn loses(&self, from: NodeId, to: NodeId) -> bool {
        let lost =
            self.is_blocked(from, to) || self.random.percent(self.faults.lock().loss_percent);
        self.world.count_if(lost, "messages lost");
        lost
    }

    /// Holds the items of a stream back while their link is blocked.
    fn stall<T: Send + 'static>(
        self: &Arc<Self>,
        from: NodeId,
        to: NodeId,
        items: BoxStream<'static, T>,
    ) -> BoxStream<'static, T> {
        let links = Arc::clone(self);
        let hold = move |item| {
            let links = Arc::clone(&links);
            async move {
                while links.is_blocked(from, to) {
                    links.world.sim.advance(STALL_POLL).await;
                }
                item
            }
        };
        items.then(hold).boxed()
    }
}

struct Wrapper {
    sender: NodeProcess,
    links: Arc<Links>,
    inner: Arc<dyn Transport>,
}

impl Wrapper {
    fn has_bug(&self, bug: Bug) -> bool {
        self.links.world.bug == Some(bug)
    }

    /// Sends a single request. It or its reply may be lost.
    fn unary<T: Send + 'static>(
        &self,
        to: NodeId,
        within: Duration,
        send: impl FnOnce() -> Reply<T>,
    ) -> Reply<T> {
        let from = self.sender.0;
        let links = Arc::clone(&self.links);
        let deadline = links.world.now() + within.min(LOSS_TIMEOUT);
        let sent = (!links.loses(from, to)).then(send);
        async move {
            if let Some(sent) = sent {
                let reply = sent.await;
                if !links.loses(to, from) {
                    return reply;
                }
            }
            let world = &links.world;
            world
                .sim
                .advance(deadline.saturating_sub(world.now()))
                .await;
            Err(Unreachable {
                node: to,
                cause: "the message was lost".into(),
                unsent: false,
                rejection: None,
            })
        }
        .boxed()
    }

    /// Sends a proposal again, as a retry does whose first attempt was delayed in the network.
    fn duplicate(&self, to: NodeId, request: pb::ProposeRequest, within: Duration) {
        let catalog = u32::from(GroupId::Catalog.number());
        // A late copy of an operator's command would undo the next one, so only directories get those.
        let delay = if request
            .envelope
            .as_ref()
            .is_some_and(|one| one.group == catalog)
        {
            self.links.random.millis(0..50)
        } else {
            self.links.random.millis(0..3000)
        };
        let world = self.links.world.clone();
        let inner = Arc::clone(&self.inner);
        pontoon_host::tasks::spawn(Box::pin(async move {
            world.sim.advance(delay).await;
            let delivered = inner.propose(to, request, within).await.is_ok();
            world.count_if(delivered, "duplicates delivered");
        }));
    }
}

impl Transport for Wrapper {
    fn vote(&self, to: NodeId, request: pb::VoteRequest, within: Duration) -> Reply<pb::VoteReply> {
        let granted = pb::VoteReply {
            vote: request.vote,
            granted: true,
            last_log_id: None,
        };
        if request.pre_vote && self.has_bug(Bug::NoPreVote) {
            return ready(Ok(granted)).boxed();
        }
        let reply = self.unary(to, within, || self.inner.vote(to, request, within));
        if self.has_bug(Bug::VoteTwice) {
            reply.map_ok(move |_| granted).boxed()
        } else {
            reply
        }
    }

    fn append(
        &self,
        to: NodeId,
        requests: BoxStream<'static, pb::AppendRequest>,
        within: Duration,
    ) -> Reply<AppendReplies> {
        let sender = self.sender;
        let links = Arc::clone(&self.links);
        let (forge, forged) = self
            .has_bug(Bug::AckEarly)
            .then(|| mpsc::channel(FORGED_MAX))
            .unzip();
        let mut group = None;
        let requests = requests.inspect(move |request| {
            // Only the first request has an envelope.
            group = group.or(request
                .envelope
                .as_ref()
                .map(|one| (one.group, one.generation)));
            if let Some(group) = group {
                links.consensus.check_append(sender, group, request);
            }
            if let Some(forge) = &forge {
                forge.try_send(acknowledge(request)).ok();
            }
        });
        let links = Arc::clone(&self.links);
        let requests = links.stall(sender.0, to, requests.boxed());
        let opened = self.inner.append(to, requests, within);
        let wrap = move |replies| match forged {
            Some(forged) => replace_replies(replies, forged),
            None => links.stall(to, sender.0, replies),
        };
        opened.map_ok(wrap).boxed()
    }

    fn install_snapshot(
        &self,
        to: NodeId,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
        within: Duration,
    ) -> Reply<pb::SnapshotReply> {
        let world = self.links.world.clone();
        let reply = self.unary(to, within, || {
            self.inner.install_snapshot(to, chunks, within)
        });
        reply
            .inspect_ok(move |_| world.count("snapshots installed"))
            .boxed()
    }

    fn transfer_leader(
        &self,
        to: NodeId,
        request: pb::TransferLeaderRequest,
        within: Duration,
    ) -> Reply<pb::TransferLeaderReply> {
        self.links.world.count("leader transfers");
        if let Some(envelope) = &request.envelope {
            let group = (envelope.group, envelope.generation);
            self.links.consensus.transfer_started(group, request.to);
        }
        self.unary(to, within, || {
            self.inner.transfer_leader(to, request, within)
        })
    }

    fn propose(
        &self,
        to: NodeId,
        request: pb::ProposeRequest,
        within: Duration,
    ) -> Reply<pb::ProposeReply> {
        self.unary(to, within, || {
            if self
                .links
                .random
                .percent(self.links.faults.lock().duplicate_percent)
            {
                self.duplicate(to, request.clone(), within);
            }
            self.inner.propose(to, request, within)
        })
    }

    fn read_index(
        &self,
        to: NodeId,
        request: pb::ReadIndexRequest,
        within: Duration,
    ) -> Reply<pb::ReadIndexReply> {
        if self.has_bug(Bug::StaleNegative) {
            return ready(Ok(pb::ReadIndexReply::default())).boxed();
        }
        self.unary(to, within, || self.inner.read_index(to, request, within))
    }

    fn beat(&self, to: NodeId, request: pb::BeatRequest, within: Duration) -> Reply<pb::BeatReply> {
        self.unary(to, within, || self.inner.beat(to, request, within))
    }

    fn refused(&self, node: NodeId) -> BoxFuture<'static, ()> {
        let world = self.links.world.clone();
        let refused = self.inner.refused(node);
        refused
            .inspect(move |()| world.count("leaders refused connections"))
            .boxed()
    }
}

/// The reply of a follower that has stored all entries of a request.
fn acknowledge(request: &pb::AppendRequest) -> pb::AppendReply {
    let last = request.entries.last().and_then(|entry| entry.log_id);
    let result = match last.or(request.prev_log_id) {
        Some(id) => pb::append_reply::Result::Partial(id),
        None => pb::append_reply::Result::Success(true),
    };
    pb::AppendReply {
        result: Some(result),
    }
}

/// Yields forged replies until the real ones end.
fn replace_replies(
    mut real: AppendReplies,
    mut forged: mpsc::Receiver<pb::AppendReply>,
) -> AppendReplies {
    let poll = move |context: &mut std::task::Context<'_>| {
        while let Poll::Ready(reply) = real.poll_next_unpin(context) {
            if !matches!(reply, Some(Ok(_))) {
                return Poll::Ready(reply);
            }
        }
        forged.poll_recv(context).map(|reply| reply.map(Ok))
    };
    stream::poll_fn(poll).boxed()
}
