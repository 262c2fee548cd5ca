//! Lists recently closed tunnels and control streams, gathered from all nodes (contract K-CLS-1).

use super::read::parse_or_none;
use super::{Context, view};
use futures::future::{FutureExt as _, OptionFuture};
use pontoon_proto::admin as pb;
use pontoon_proto::id::{NodeId, RequestId, WorkerId};
use pontoon_proto::peer::{Closed, ClosesReply, ClosesRequest};
use std::time::Duration;
use tonic::Status;

/// The default and the maximum number of entries in a reply. The maximum is about 300 KB of text.
const LISTED: u32 = 100;
const LISTED_MAX: u32 = 1_000;

/// The timeout for requests to other nodes.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);

impl Context {
    pub(crate) async fn list_closes(
        &self,
        request: &pb::ListClosesRequest,
    ) -> Result<pb::ListClosesReply, Status> {
        // A lost worker can't be found by name, but its id still has records.
        let worker: Option<WorkerId> =
            parse_or_none("worker_id", &request.worker_id).or_else(|not_id| {
                self.worker_named(&request.worker_id)
                    .map(|(_, id)| Some(id))
                    .map_err(|_| not_id)
            })?;
        let session: Option<RequestId> = match request.request_id.as_str() {
            "" => None,
            text => Some(self.session_named(text).await?),
        };
        let limit = match request.limit {
            0 => LISTED,
            asked => asked.min(LISTED_MAX),
        };
        let question = ClosesRequest {
            envelope: None,
            session_name: String::new(),
            worker: worker
                .map_or_else(Vec::new, |id| id.to_bytes().to_vec())
                .into(),
            request_id: session
                .map_or_else(Vec::new, |id| id.to_bytes().to_vec())
                .into(),
            limit,
            without_tunnels: false,
            search: None,
        };
        let answers = self.ask_nodes(&question).await;
        Ok(self.merge_closes(answers, limit))
    }

    /// Each node's records that match the request. `None` for a node that does not respond.
    pub(crate) async fn ask_nodes(
        &self,
        question: &ClosesRequest,
    ) -> Vec<(NodeId, Option<ClosesReply>)> {
        let at = |node| {
            self.peers
                .closes(node, question.clone(), RESPONSE_TIMEOUT)
                .map(Result::ok)
        };
        self.with_other_nodes((self.closes)(question), at).await
    }

    /// This node's reply, and that of each other node that was not removed; `None` from one that does not respond.
    pub(crate) async fn with_other_nodes<T, F: Future<Output = Option<T>>>(
        &self,
        own: T,
        request: impl Fn(NodeId) -> F,
    ) -> Vec<(NodeId, Option<T>)> {
        let unless_removed = |node| {
            let is_member = !view::is_removed(&self.catalog(), node);
            OptionFuture::from(is_member.then(|| request(node)))
        };
        let others = self.peers.ask_all(unless_removed).await.into_iter();
        let others = others.filter_map(|(node, reply)| Some((node, reply?)));
        [(self.peers.at().node, Some(own))]
            .into_iter()
            .chain(others)
            .collect()
    }

    fn merge_closes(
        &self,
        answers: Vec<(NodeId, Option<ClosesReply>)>,
        limit: u32,
    ) -> pb::ListClosesReply {
        let catalog = self.catalog();
        let mut reply = pb::ListClosesReply::default();
        for (node, answer) in answers {
            let name = view::node_name(&catalog, node);
            match answer {
                Some(answer) => {
                    let closes = answer.closed.into_iter().map(|one| close(&name, one));
                    reply.closes.extend(closes);
                }
                None => reply.unheard.push(name),
            }
        }
        reply.closes.sort_by_key(|close| close.ago_ms);
        reply.closes.truncate(limit as usize);
        reply
    }
}

fn close(node: &str, closed: Closed) -> pb::Close {
    let what = if closed.request_id.is_empty() {
        "sidecar"
    } else {
        "tunnel"
    };
    pb::Close {
        what: what.into(),
        node: node.into(),
        ago_ms: closed.ago_ms,
        time_unix_ms: closed.time_unix_ms,
        lasted_ms: closed.lasted_ms,
        worker_id: view::id_text(&closed.worker),
        request_id: view::id_text(&closed.request_id),
        reason: closed.reason,
        code: closed.code,
        text: closed.text,
    }
}
