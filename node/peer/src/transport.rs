//! Implements the raft crate's `Transport` on the persistent peer connections.
//!
//! The caller fills in the envelopes. Snapshots use a separate connection, so that a large one never delays a heartbeat.

use super::link::Connection;
use super::multiplex::raft_client;
use super::{Class, Peers, unreachable};
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, Stream, StreamExt as _};
use pb::question::Question;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use pontoon_raft::group::network::{Transport, Unreachable};
use std::future::ready;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;
use tonic::{Response, Status};

/// A newtype for a boxed stream. Without it, the compiler can't prove that the future that sends the stream is `Send`.
struct Outgoing<T>(BoxStream<'static, T>);

impl<T> Stream for Outgoing<T> {
    type Item = T;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<T>> {
        self.0.as_mut().poll_next(cx)
    }
}

type RpcResult<R> = BoxFuture<'static, Result<R, Unreachable>>;

impl Peers {
    /// Sends one request on the multiplexed stream.
    fn ask<R: Send + 'static>(
        &self,
        to: NodeId,
        question: Question,
        within: Duration,
        read: fn(pb::answer::Answer) -> Option<R>,
    ) -> RpcResult<R> {
        let total = match &question {
            Question::Propose(request) => within.max(Duration::from_millis(request.wait_ms)),
            Question::ReadIndex(_) | Question::Beat(_) => within,
        };
        self.exchange(
            to,
            Class::Raft,
            within,
            total,
            move |connection| async move {
                let Connection {
                    channel,
                    multiplexer,
                    ..
                } = connection;
                let answer = multiplexer.ask(channel, question).await?;
                let answer = read(answer).map(Response::new);
                answer.ok_or_else(|| Status::internal("the response does not match the request"))
            },
        )
    }
}

impl Transport for Peers {
    fn refused(&self, node: NodeId) -> BoxFuture<'static, ()> {
        let link = self.link(node, Class::Raft);
        async move {
            match link {
                Ok(link) => link.refused().await,
                Err(_) => std::future::pending().await,
            }
        }
        .boxed()
    }

    fn vote(
        &self,
        to: NodeId,
        request: pb::VoteRequest,
        within: Duration,
    ) -> RpcResult<pb::VoteReply> {
        let peers = self.clone();
        async move {
            peers.agree(to, within).await?;
            let asked = peers.call(to, Class::Raft, within, |channel| async move {
                raft_client(channel).vote(request).await
            });
            asked.await
        }
        .boxed()
    }

    fn append(
        &self,
        to: NodeId,
        requests: BoxStream<'static, pb::AppendRequest>,
        within: Duration,
    ) -> RpcResult<BoxStream<'static, Result<pb::AppendReply, Unreachable>>> {
        let requests = Outgoing(requests);
        self.exchange(
            to,
            Class::Raft,
            within,
            within,
            move |connection| async move {
                let replies = raft_client(connection.channel).append(requests).await?;
                // The stream lasts as long as a leadership, so it would never leave a replaced connection.
                let replaced = connection.replaced;
                let moved = stream::iter([Err(Status::unavailable("the connection was replaced"))]);
                let moved = moved.filter({
                    let replaced = replaced.clone();
                    move |_| ready(replaced.is_cancelled())
                });
                Ok(replies.map(|replies| {
                    let replies = replies.take_until(replaced.cancelled_owned()).chain(moved);
                    replies
                        .map(move |reply| reply.map_err(|status| unreachable(to, &status)))
                        .boxed()
                }))
            },
        )
    }

    fn install_snapshot(
        &self,
        to: NodeId,
        chunks: BoxStream<'static, pb::SnapshotChunk>,
        within: Duration,
    ) -> RpcResult<pb::SnapshotReply> {
        let chunks = Outgoing(chunks);
        self.call(to, Class::Rest, within, |channel| async move {
            raft_client(channel).install_snapshot(chunks).await
        })
    }

    fn transfer_leader(
        &self,
        to: NodeId,
        request: pb::TransferLeaderRequest,
        within: Duration,
    ) -> RpcResult<pb::TransferLeaderReply> {
        self.call(to, Class::Raft, within, |channel| async move {
            raft_client(channel).transfer_leader(request).await
        })
    }

    fn propose(
        &self,
        to: NodeId,
        request: pb::ProposeRequest,
        within: Duration,
    ) -> RpcResult<pb::ProposeReply> {
        self.ask(
            to,
            Question::Propose(request),
            within,
            |answer| match answer {
                pb::answer::Answer::Propose(reply) => Some(reply),
                _ => None,
            },
        )
    }

    fn read_index(
        &self,
        to: NodeId,
        request: pb::ReadIndexRequest,
        within: Duration,
    ) -> RpcResult<pb::ReadIndexReply> {
        self.ask(
            to,
            Question::ReadIndex(request),
            within,
            |answer| match answer {
                pb::answer::Answer::ReadIndex(reply) => Some(reply),
                _ => None,
            },
        )
    }

    fn beat(
        &self,
        to: NodeId,
        request: pb::BeatRequest,
        within: Duration,
    ) -> RpcResult<pb::BeatReply> {
        self.ask(to, Question::Beat(request), within, |answer| match answer {
            pb::answer::Answer::Beat(reply) => Some(reply),
            _ => None,
        })
    }
}
