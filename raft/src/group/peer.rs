//! The consensus library's messages to one other member, over the [`Transport`].

use super::abort::{AbortOnDrop, abortable};
use super::log::invalid;
use super::machine::Replica;
use super::network::{Transport, Unreachable};
use super::notices;
use super::types::{self, LogId, TypeConfig, Vote};
use crate::member::node_of;
use crate::store::snapshot::{CHUNK, SnapshotFile};
use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendError,
    StreamAppendResult, TransferLeaderError, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::{EmptyNode, LogIdOptionExt as _, OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use pontoon_host::tasks::blocking_io;
use pontoon_proto::cluster::JoinTokens;
use pontoon_proto::id::{GroupId, NodeBoot, NodeId};
use pontoon_proto::peer as pb;
use std::future::Future;
use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// How long a replication stream may make no progress while something is on its way: long enough
/// for a slow disk, short enough that a black hole is noticed.
pub(super) const STALLED: Duration = Duration::from_secs(3);

/// Timeout for opening a replication stream, its connection included.
const OPENING: Duration = Duration::from_secs(2);

/// What a [`Peer`] sends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Sends {
    /// Entries, in a stream as long as the leadership.
    Entries,
    /// One message at a time, each with an answer in time or none.
    Heartbeats,
}

type Snapshot = openraft::alias::SmSnapshotOf<TypeConfig, Replica>;
type Error = RPCError<TypeConfig>;
type AppendResult = Result<StreamAppendResult<TypeConfig>, Error>;

/// What every message of a group says about its sender.
#[derive(Clone)]
pub(crate) struct Origin {
    pub(crate) cluster: [u8; 16],
    pub(crate) join_tokens: JoinTokens,
    pub(crate) group: GroupId,
    pub(crate) generation: u64,
    pub(crate) at: watch::Receiver<NodeBoot>,
}

impl Origin {
    /// An envelope for a member, or for anybody (0).
    pub(crate) fn envelope(&self, to_member: u64) -> pb::Envelope {
        let at = *self.at.borrow();
        pb::Envelope {
            cluster: Bytes::copy_from_slice(&self.cluster),
            group: u32::from(self.group.number()),
            generation: self.generation,
            node: u64::from(at.node.0),
            boot: at.boot,
            to_member,
            join_tokens: self.join_tokens.beside(self.cluster),
        }
    }
}

/// Makes [`Peer`]s.
#[derive(Clone)]
pub(crate) struct Peers {
    pub(crate) origin: Origin,
    pub(crate) transport: Arc<dyn Transport>,
}

impl Peers {
    fn peer(&self, member: u64, sends: Sends) -> Peer {
        Peer {
            peers: self.clone(),
            node: node_of(member),
            member,
            sends,
            heartbeats: Mutex::default(),
        }
    }

    /// A member that can be asked whether it follows.
    pub(crate) fn asked(&self, member: u64) -> Peer {
        self.peer(member, Sends::Heartbeats)
    }
}

impl RaftNetworkFactory<TypeConfig> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        self.peer(target, Sends::Entries)
    }

    async fn new_heartbeat_client(&mut self, target: u64, _node: &EmptyNode) -> Peer {
        self.peer(target, Sends::Heartbeats)
    }
}

/// One other member.
pub(crate) struct Peer {
    peers: Peers,
    node: NodeId,
    member: u64,
    sends: Sends,
    /// Stays open between heartbeats: a call for each costs both nodes several times as much. Nobody waits for the lock; it
    /// makes this a type that threads can share.
    heartbeats: Mutex<Option<Heartbeats>>,
}

/// The stream of a leader's heartbeats to one member.
struct Heartbeats {
    requests: mpsc::Sender<AppendEntriesRequest<TypeConfig>>,
    replies: BoxStream<'static, AppendResult>,
}

impl Peer {
    /// Which member it is.
    pub(crate) fn member(&self) -> u64 {
        self.member
    }

    /// Whether it has given its vote to nobody after this leader, when it is asked now.
    pub(crate) async fn follows(&mut self, leader: Vote, within: Duration) -> bool {
        let nothing = AppendEntriesRequest {
            vote: leader,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        let asked = self.append_entries(nothing, RPCOption::new(within));
        matches!(
            tokio::time::timeout(within, asked).await,
            Ok(Ok(AppendEntriesResponse::PartialSuccess(_)))
        )
    }

    fn envelope(&self) -> Option<pb::Envelope> {
        Some(self.peers.origin.envelope(self.member))
    }

    /// Begins a stream of append messages.
    async fn open(
        &self,
        input: BoxStream<'static, AppendEntriesRequest<TypeConfig>>,
        within: Duration,
    ) -> Result<BoxStream<'static, AppendResult>, Error> {
        let sent = Arc::new(AtomicU64::new(0));
        let mut envelope = self.envelope();
        let count = sent.clone();
        // An entry that can't be framed was never appended, so the stream never ends here early.
        let requests = input.map(move |rpc| {
            count.fetch_add(1, Ordering::Relaxed);
            pb_append(rpc, envelope.take())
        });
        let requests = requests.take_while(|request| futures::future::ready(request.is_some()));
        let requests = requests.filter_map(futures::future::ready).boxed();
        let (owner, requests) = abortable(requests);
        let transport = &self.peers.transport;
        let opened = transport.append(self.node, requests.boxed(), within);
        let progress = Progress {
            replies: opened.await.map_err(unreachable)?,
            sent,
            received: 0,
            _requests: owner,
        };
        let results = futures::stream::unfold(Some(progress), |state| async move {
            let mut progress = state?;
            let result = progress.next().await?;
            let ended = !matches!(result, Ok(Ok(_)));
            Some((result, (!ended).then_some(progress)))
        });
        Ok(results.boxed())
    }

    /// Sends one heartbeat. Whoever gives up the wait for its answer ends the stream: a late one must not count for the
    /// next heartbeat.
    async fn heartbeat(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        within: Duration,
    ) -> Option<AppendResult> {
        // The member may have started again since the last one. Then it is asked by a new stream.
        if let Some(heartbeats) = self.standing().take()
            && heartbeats.requests.try_send(rpc.clone()).is_ok()
            && let Some(Ok(answer)) = self.answer(heartbeats).await
        {
            return Some(Ok(answer));
        }
        let (requests, input) = mpsc::channel(1);
        requests.try_send(rpc).ok()?;
        let input = futures::stream::unfold(input, |mut input| async move {
            Some((input.recv().await?, input))
        });
        match self.open(input.boxed(), within).await {
            Ok(replies) => self.answer(Heartbeats { requests, replies }).await,
            Err(error) => Some(Err(error)),
        }
    }

    fn standing(&mut self) -> &mut Option<Heartbeats> {
        self.heartbeats.get_mut()
    }

    /// The answer to the heartbeat that was sent last. The stream stays unless it has ended with it.
    async fn answer(&mut self, mut heartbeats: Heartbeats) -> Option<AppendResult> {
        let answer = heartbeats.replies.next().await;
        if matches!(answer, Some(Ok(Ok(_)))) {
            *self.standing() = Some(heartbeats);
        }
        answer
    }

    async fn ask_vote(
        &self,
        rpc: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        let request = pb::VoteRequest {
            envelope: self.envelope(),
            vote: Some(types::pb_vote(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(types::pb_log_id),
            pre_vote,
            leader_transfer: rpc.leadership_transfer,
        };
        let reply = self
            .peers
            .transport
            .vote(self.node, request, option.soft_ttl())
            .await
            .map_err(unreachable)?;
        let vote = types::from_pb_vote(reply.vote).map_err(malformed)?;
        Ok(VoteResponse::new(
            vote,
            reply.last_log_id.map(types::from_pb_log_id),
            reply.granted,
        ))
    }
}

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotFile;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, Error> {
        let mut replies = self
            .stream_append(Box::pin(futures::stream::iter([rpc])), option)
            .await?;
        match replies.next().await {
            Some(Ok(Ok(matching))) => Ok(AppendEntriesResponse::PartialSuccess(matching)),
            Some(Ok(refused)) => Ok(refused.into()),
            Some(Err(error)) => Err(error),
            None => Err(no_reply()),
        }
    }

    fn stream_append<'s, S>(
        &'s mut self,
        mut input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, Result<BoxStream<'s, AppendResult>, Error>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        async move {
            // The pause after a failure is in the input: nobody is dialed before there is something to send.
            let Some(first) = input.next().await else {
                return Ok(futures::stream::empty().boxed());
            };
            match self.sends {
                Sends::Entries => {
                    let input = futures::stream::iter([first]).chain(input);
                    Ok(self.open(notices::gather(input.boxed()), OPENING).await?)
                }
                Sends::Heartbeats => {
                    // The answer may take the whole interval: a shorter limit would make voters that are 200 ms apart elect
                    // without end.
                    let answer = self.heartbeat(first, option.hard_ttl()).await;
                    Ok(futures::stream::iter(answer).boxed())
                }
            }
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        self.ask_vote(rpc, false, option).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, Error> {
        self.ask_vote(rpc, true, option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let network = |error: std::io::Error| StreamingError::Network(NetworkError::new(&error));
        let meta = types::meta_body(&snapshot.meta)
            .map_err(invalid)
            .map_err(network)?;
        let whole = snapshot.snapshot;
        let opened = blocking_io(move || {
            whole.check()?;
            let file = std::fs::File::open(whole.path())?;
            let bytes = file.metadata()?.len();
            Ok((file, bytes))
        });
        let (file, bytes) = opened.await.map_err(network)?;
        // What is to be read and written on the other side takes its time, too: 1 MiB/s is asked for.
        let within = option.soft_ttl() + Duration::from_secs(bytes >> 20);
        let first = pb::SnapshotChunk {
            envelope: self.envelope(),
            vote: Some(types::pb_vote(&vote)),
            meta: meta.into(),
            data: Bytes::new(),
        };
        let rest = futures::stream::unfold(file, |mut file| async move {
            let reading = blocking_io(move || {
                let mut data = vec![0; CHUNK];
                let len = file.read(&mut data)?;
                data.truncate(len);
                Ok((data, file))
            });
            // A file that can't be read ends early, and the receiver notices that its end is missing.
            let (data, file) = reading.await.ok().filter(|(data, _)| !data.is_empty())?;
            let chunk = pb::SnapshotChunk {
                data: data.into(),
                ..Default::default()
            };
            Some((chunk, file))
        });
        let chunks = futures::stream::iter([first]).chain(rest).boxed();
        let reply = self
            .peers
            .transport
            .install_snapshot(self.node, chunks, within);
        tokio::select! {
            closed = cancel => Err(closed.into()),
            reply = reply => {
                let reply = reply.map_err(unreachable)?;
                Ok(SnapshotResponse::new(types::from_pb_vote(reply.vote).map_err(malformed)?))
            }
        }
    }

    async fn transfer_leader(
        &mut self,
        rpc: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, Error> {
        let request = pb::TransferLeaderRequest {
            envelope: self.envelope(),
            from: Some(types::pb_vote(rpc.from_leader())),
            to: *rpc.to_node_id(),
            last_log_id: rpc.last_log_id().map(types::pb_log_id),
        };
        let reply = self
            .peers
            .transport
            .transfer_leader(self.node, request, option.soft_ttl())
            .await
            .map_err(unreachable)?;
        Ok(match reply.vote {
            _ if reply.accepted => Ok(()),
            Some(actual) => Err(TransferLeaderError::VoteChanged {
                expected: *rpc.from_leader(),
                actual: types::from_pb_vote(Some(actual)).map_err(malformed)?,
            }),
            None => Err(TransferLeaderError::LogNotFlushed {
                expected: rpc.last_log_id().copied(),
                actual: reply.last_log_id.map(types::from_pb_log_id),
            }),
        })
    }
}

/// The replies of one append stream, watched for standstill.
struct Progress {
    replies: BoxStream<'static, Result<pb::AppendReply, Unreachable>>,
    sent: Arc<AtomicU64>,
    received: u64,
    /// They end with the replies.
    _requests: AbortOnDrop<pb::AppendRequest>,
}

impl Progress {
    async fn next(&mut self) -> Option<AppendResult> {
        // What has been on its way since the wait began.
        let mut owed = self.sent.load(Ordering::Relaxed);
        loop {
            match tokio::time::timeout(STALLED, self.replies.next()).await {
                // After a clean end without a response, openraft repeats its last command, even if the entries have been purged since.
                Ok(None) if self.sent.load(Ordering::Relaxed) > self.received => {
                    return Some(Err(no_reply()));
                }
                Ok(None) => return None,
                Ok(Some(Err(error))) => return Some(Err(unreachable(error))),
                Ok(Some(Ok(reply))) => {
                    self.received += 1;
                    return Some(from_pb_append(reply));
                }
                Err(_) if owed > self.received => {
                    let error = NetworkError::from_string("the peer stopped responding");
                    return Some(Err(Error::Network(error)));
                }
                Err(_) => owed = self.sent.load(Ordering::Relaxed),
            }
        }
    }
}

fn pb_append(
    rpc: AppendEntriesRequest<TypeConfig>,
    envelope: Option<pb::Envelope>,
) -> Option<pb::AppendRequest> {
    let entry = |entry: &types::Entry| {
        Some(pb::Entry {
            log_id: Some(types::pb_log_id(&entry.log_id)),
            record: types::entry_record(entry).ok()?,
        })
    };
    Some(pb::AppendRequest {
        envelope,
        vote: Some(types::pb_vote(&rpc.vote)),
        prev_log_id: rpc.prev_log_id.as_ref().map(types::pb_log_id),
        entries: rpc.entries.iter().map(entry).collect::<Option<_>>()?,
        leader_commit: rpc.leader_commit.as_ref().map(types::pb_log_id),
    })
}

/// Reads an append message; the other half of what [`Peer`] sends.
pub(crate) fn from_pb_request(
    request: pb::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, types::Malformed> {
    let entry = |entry: pb::Entry| {
        types::read_entry(&entry.record).map_err(|_| types::Malformed("an entry is damaged"))
    };
    let rpc: AppendEntriesRequest<TypeConfig> = AppendEntriesRequest {
        vote: types::from_pb_vote(request.vote)?,
        prev_log_id: request.prev_log_id.map(types::from_pb_log_id),
        entries: request
            .entries
            .into_iter()
            .map(entry)
            .collect::<Result<_, _>>()?,
        leader_commit: request.leader_commit.map(types::from_pb_log_id),
    };
    // Only debug builds of openraft check this. The store would reject the gap, and that stops the node.
    let mut indexes = rpc.entries.iter().zip(rpc.prev_log_id.next_index()..);
    if !indexes.all(|(entry, index)| entry.log_id.index == index) {
        return Err(types::Malformed("the entries have a gap"));
    }
    Ok(rpc)
}

/// The reply to an append message.
pub(crate) fn pb_append_reply(result: StreamAppendResult<TypeConfig>) -> pb::AppendReply {
    use pb::append_reply::Result as R;
    let result = match result {
        Ok(None) => R::Success(true),
        Ok(Some(id)) => R::Partial(types::pb_log_id(&id)),
        Err(StreamAppendError::Conflict(id)) => R::Conflict(types::pb_log_id(&id)),
        Err(StreamAppendError::HigherVote(vote)) => R::HigherVote(types::pb_vote(&vote)),
    };
    pb::AppendReply {
        result: Some(result),
    }
}

fn from_pb_append(reply: pb::AppendReply) -> AppendResult {
    use pb::append_reply::Result as R;
    let id = |id: pb::LogId| -> LogId { types::from_pb_log_id(id) };
    Ok(match reply.result {
        Some(R::Success(_)) => Ok(None),
        Some(R::Partial(last)) => Ok(Some(id(last))),
        Some(R::Conflict(at)) => Err(StreamAppendError::Conflict(id(at))),
        Some(R::HigherVote(vote)) => Err(StreamAppendError::HigherVote(
            types::from_pb_vote(Some(vote)).map_err(malformed)?,
        )),
        None => return Err(malformed(types::Malformed("an append reply is empty"))),
    })
}

fn unreachable(error: Unreachable) -> Error {
    Error::Unreachable(openraft::errors::Unreachable::new(&error))
}

fn no_reply() -> Error {
    let error = NetworkError::from_string("the stream ended without a reply");
    Error::Network(error)
}

fn malformed(error: types::Malformed) -> Error {
    Error::Network(NetworkError::new(&error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use openraft::vote::RaftLeaderId as _;

    type Requests = BoxStream<'static, pb::AppendRequest>;

    /// Refuses the first message of each stream, and lets go of none, as a connection that is busy does.
    #[derive(Default)]
    struct Holder(Mutex<Vec<Requests>>);

    impl Transport for Holder {
        fn append(
            &self,
            _to: NodeId,
            requests: Requests,
            _within: Duration,
        ) -> BoxFuture<
            'static,
            Result<BoxStream<'static, Result<pb::AppendReply, Unreachable>>, Unreachable>,
        > {
            self.0.lock().push(requests);
            let refused = pb_append_reply(Err(StreamAppendError::Conflict(types::log_id(1, 1, 7))));
            let replies = futures::stream::iter([Ok(refused)]).chain(futures::stream::pending());
            futures::future::ready(Ok(replies.boxed())).boxed()
        }

        fn vote(
            &self,
            _to: NodeId,
            _request: pb::VoteRequest,
            _within: Duration,
        ) -> BoxFuture<'static, Result<pb::VoteReply, Unreachable>> {
            futures::future::pending().boxed()
        }

        fn install_snapshot(
            &self,
            _to: NodeId,
            _chunks: BoxStream<'static, pb::SnapshotChunk>,
            _within: Duration,
        ) -> BoxFuture<'static, Result<pb::SnapshotReply, Unreachable>> {
            futures::future::pending().boxed()
        }

        fn transfer_leader(
            &self,
            _to: NodeId,
            _request: pb::TransferLeaderRequest,
            _within: Duration,
        ) -> BoxFuture<'static, Result<pb::TransferLeaderReply, Unreachable>> {
            futures::future::pending().boxed()
        }

        fn propose(
            &self,
            _to: NodeId,
            _request: pb::ProposeRequest,
            _within: Duration,
        ) -> BoxFuture<'static, Result<pb::ProposeReply, Unreachable>> {
            futures::future::pending().boxed()
        }

        fn read_index(
            &self,
            _to: NodeId,
            _request: pb::ReadIndexRequest,
            _within: Duration,
        ) -> BoxFuture<'static, Result<pb::ReadIndexReply, Unreachable>> {
            futures::future::pending().boxed()
        }

        fn beat(
            &self,
            _to: NodeId,
            _request: pb::BeatRequest,
            _within: Duration,
        ) -> BoxFuture<'static, Result<pb::BeatReply, Unreachable>> {
            futures::future::pending().boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_is_late_only_after_a_whole_wait() {
        for (takes, late) in [(STALLED / 2, false), (STALLED * 3, true)] {
            let sent = Arc::new(AtomicU64::new(0));
            let sending = sent.clone();
            let reply = async move {
                tokio::time::sleep(STALLED - Duration::from_millis(1)).await;
                sending.store(1, Ordering::Relaxed);
                tokio::time::sleep(takes).await;
                Ok(pb_append_reply(Ok(None)))
            };
            let mut progress = Progress {
                replies: futures::stream::once(reply).boxed(),
                sent,
                received: 0,
                _requests: abortable(futures::stream::empty().boxed()).0,
            };
            let next = progress.next().await.unwrap();
            assert_eq!(next.is_err(), late, "after {takes:?}");
        }
    }

    #[tokio::test]
    async fn the_requests_of_a_stream_are_gone_when_its_replies_end() {
        let holder = Arc::new(Holder::default());
        let at = NodeBoot {
            node: NodeId(1),
            boot: 1,
        };
        let peers = Peers {
            origin: Origin {
                cluster: [7; 16],
                join_tokens: [7; 16].into(),
                group: GroupId::Catalog,
                generation: 1,
                at: watch::channel(at).1,
            },
            transport: holder.clone(),
        };
        let mut peer = peers.peer(2 << 20, Sends::Entries);
        let request = AppendEntriesRequest {
            vote: Vote {
                leader_id: types::LeaderId::new(1, 1),
                committed: true,
            },
            prev_log_id: Some(types::log_id(1, 1, 7)),
            leader_commit: None,
            entries: Vec::new(),
        };
        // What the library locks while it waits for something to send.
        let state = Arc::new(());
        let locked = state.clone();
        let waiting = futures::stream::poll_fn(move |_| {
            let _locked = &locked;
            std::task::Poll::Pending
        });
        let input = Box::pin(futures::stream::iter([request]).chain(waiting));
        let option = RPCOption::new(Duration::from_secs(1));
        let mut replies = peer.stream_append(input, option).await.unwrap();
        let mut held = holder.0.lock().pop().unwrap();
        assert!(held.next().await.is_some());
        assert!(futures::poll!(held.next()).is_pending());
        let refused = replies.next().await.unwrap();
        assert!(matches!(refused, Ok(Err(StreamAppendError::Conflict(_)))));
        assert_eq!(Arc::strong_count(&state), 1, "the next stream can lock it");
        assert!(held.next().await.is_none());
    }
}
