//! The Raft service of the peer port: authorizes messages from other nodes, and passes them to this node's groups.

use super::{Peers, multiplex};
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use pb::answer::Answer as Said;
use pb::question::Question;
use pb::raft_server::Raft;
use pontoon_net::tls::Caller;
use pontoon_proto::grpc::Replies;
use pontoon_proto::peer as pb;
use pontoon_raft::cluster::Cluster;
use pontoon_raft::group::serve::Rejection;
use std::time::Duration;
use tonic::{Request, Response, Status, Streaming};

/// The timeout for asking a peer whether it has seen a newer copy of this node's data directory.
const AGREE_WITHIN: Duration = Duration::from_secs(1);

/// The gRPC service for this node's groups.
#[derive(Clone)]
pub(super) struct RaftService {
    pub(super) peers: Peers,
    pub(super) cluster: Cluster,
}

type RpcResult<R> = Result<Response<R>, Status>;

impl RaftService {
    /// Returns the message, unless it is from another cluster or its sender does not match the caller.
    fn admit<T>(
        &self,
        request: Request<T>,
        envelope: impl FnOnce(&T) -> Option<&pb::Envelope>,
    ) -> Result<T, Status> {
        let caller = request.extensions().get::<Caller>();
        self.peers.admit(caller, envelope(request.get_ref()))?;
        Ok(request.into_inner())
    }

    /// Authorizes the first message of a stream, and returns all its messages. The group validates the later ones.
    async fn admit_all<T: Send + 'static>(
        &self,
        request: Request<Streaming<T>>,
        envelope: impl Fn(&T) -> Option<&pb::Envelope>,
    ) -> Result<BoxStream<'static, T>, Status> {
        let caller = request.extensions().get::<Caller>().cloned();
        let mut messages = request.into_inner();
        let first = messages.message().await?;
        if let Some(first) = &first {
            self.peers.admit(caller.as_ref(), envelope(first))?;
            self.agree(envelope(first)).await?;
        }
        Ok(stream::iter(first).chain(whole(messages)).boxed())
    }

    /// Checks that the sender has seen no newer copy of this node's data directory. Raft is unsafe if a log loses entries.
    async fn agree(&self, envelope: Option<&pb::Envelope>) -> Result<(), Status> {
        let Some(from) = envelope.and_then(pb::Envelope::sender) else {
            return Ok(());
        };
        let agreed = self.peers.agree(from, AGREE_WITHIN).await;
        agreed.map_err(|error| Status::unavailable(error.cause))
    }

    async fn answer(self, caller: Option<Caller>, question: Question) -> Result<Said, Status> {
        let envelope = match &question {
            Question::Propose(request) => &request.envelope,
            Question::ReadIndex(request) => &request.envelope,
            Question::Beat(request) => &request.envelope,
        };
        self.peers.admit(caller.as_ref(), envelope.as_ref())?;
        Ok(match question {
            Question::Propose(request) => Said::Propose(self.cluster.serve_propose(request).await),
            Question::ReadIndex(request) => {
                Said::ReadIndex(self.cluster.serve_read_index(request).await)
            }
            Question::Beat(request) => Said::Beat(self.cluster.serve_heartbeat(request).await),
        })
    }

    fn refused(&self, refused: &Rejection) -> Status {
        let text = format!("{}: {refused}", self.peers.me().name);
        match refused {
            Rejection::Foreign(_) => Status::failed_precondition(text),
            Rejection::Malformed(_) => Status::invalid_argument(text),
            Rejection::NoReplica | Rejection::Stopped(_) => Status::unavailable(text),
        }
    }
}

/// Yields the messages until the first stream error.
fn whole<T: Send + 'static>(messages: Streaming<T>) -> BoxStream<'static, T> {
    messages
        .scan((), |(), message| std::future::ready(message.ok()))
        .boxed()
}

#[tonic::async_trait]
impl Raft for RaftService {
    async fn vote(&self, request: Request<pb::VoteRequest>) -> RpcResult<pb::VoteReply> {
        let message = self.admit(request, |message| message.envelope.as_ref())?;
        self.agree(message.envelope.as_ref()).await?;
        let reply = self.cluster.serve_vote(message).await;
        Ok(Response::new(
            reply.map_err(|refused| self.refused(&refused))?,
        ))
    }

    /// The response headers are sent immediately, so that opening a stream never waits for its first message.
    async fn append(
        &self,
        request: Request<Streaming<pb::AppendRequest>>,
    ) -> RpcResult<Replies<pb::AppendReply>> {
        let groups = self.clone();
        let replies = stream::once(async move {
            let messages = groups
                .admit_all(request, |message| message.envelope.as_ref())
                .await?;
            let replies = groups.cluster.serve_append(messages).await;
            replies
                .map(|replies| replies.map(Ok))
                .map_err(|refused| groups.refused(&refused))
        });
        Ok(Response::new(replies.try_flatten().boxed()))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> RpcResult<pb::SnapshotReply> {
        let chunks = self
            .admit_all(request, |chunk| chunk.envelope.as_ref())
            .await?;
        let reply = self.cluster.serve_install_snapshot(chunks).await;
        Ok(Response::new(
            reply.map_err(|refused| self.refused(&refused))?,
        ))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> RpcResult<pb::TransferLeaderReply> {
        let message = self.admit(request, |message| message.envelope.as_ref())?;
        self.agree(message.envelope.as_ref()).await?;
        let reply = self.cluster.serve_transfer_leader(message).await;
        Ok(Response::new(
            reply.map_err(|refused| self.refused(&refused))?,
        ))
    }

    async fn propose(&self, request: Request<pb::ProposeRequest>) -> RpcResult<pb::ProposeReply> {
        let message = self.admit(request, |message| message.envelope.as_ref())?;
        Ok(Response::new(self.cluster.serve_propose(message).await))
    }

    async fn read_index(
        &self,
        request: Request<pb::ReadIndexRequest>,
    ) -> RpcResult<pb::ReadIndexReply> {
        let message = self.admit(request, |message| message.envelope.as_ref())?;
        Ok(Response::new(self.cluster.serve_read_index(message).await))
    }

    async fn beat(&self, request: Request<pb::BeatRequest>) -> RpcResult<pb::BeatReply> {
        let message = self.admit(request, |message| message.envelope.as_ref())?;
        Ok(Response::new(self.cluster.serve_heartbeat(message).await))
    }

    async fn ask(
        &self,
        request: Request<Streaming<pb::Question>>,
    ) -> RpcResult<Replies<pb::Answer>> {
        let groups = self.clone();
        let caller = request.extensions().get::<Caller>().cloned();
        let answers = multiplex::answer_all(whole(request.into_inner()), move |question| {
            groups.clone().answer(caller.clone(), question)
        });
        Ok(Response::new(answers.map(Ok).boxed()))
    }
}
