//! Multiplexes small Raft requests to another node on one gRPC stream: proposals, read-index requests and heartbeats.
//!
//! A separate RPC would cost more than handling the request. The wire format calls requests `Question` and responses `Answer`.

use super::MESSAGE_MAX;
use futures::{Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use pb::answer::Answer;
use pb::question::Question;
use pb::raft_client::RaftClient;
use pontoon_net::cores::HomeRuntime;
use pontoon_net::tasks;
use pontoon_proto::peer as pb;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// The maximum number of requests that wait to be written.
const QUEUE: usize = 64;

/// The maximum number of requests per stream that the server handles concurrently. Nodes have a few per group; other callers
/// may have one per pending open.
const ANSWERING_MAX: usize = 4_096;

pub(super) fn raft_client(channel: Channel) -> RaftClient {
    RaftClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// The requests on one connection. Each is sent as a separate RPC until the stream is open.
#[derive(Debug, Default)]
pub struct Multiplexer(OnceLock<Arc<OnceLock<RequestStream>>>, HomeRuntime);

impl Multiplexer {
    /// Sends a request and waits for its response. `over` must always be the same connection.
    ///
    /// # Errors
    ///
    /// The peer rejected the request, or could not be reached. It may still have received the request.
    pub async fn ask(&self, over: Channel, question: Question) -> Result<Answer, Status> {
        self.0.get_or_init(|| {
            let _there = self.1.enter();
            open_beside(over.clone())
        });
        match self.stream() {
            Some(stream) => stream.ask(question).await,
            None => call(over, question).await,
        }
    }

    /// The stream while it is open.
    pub(super) fn stream(&self) -> Option<&RequestStream> {
        let stream = self.0.get()?.get()?;
        (!stream.requests.is_closed()).then_some(stream)
    }
}

/// Opens the stream in the background. The returned cell is set once the peer has responded.
fn open_beside(over: Channel) -> Arc<OnceLock<RequestStream>> {
    let opened = Arc::new(OnceLock::new());
    let opening = Arc::downgrade(&opened);
    tasks::spawn(tasks::Kind::Worker, "question stream", async move {
        let stream = RequestStream::open(over).await;
        if let (Ok(stream), Some(opened)) = (stream, opening.upgrade()) {
            // Nothing else sets it.
            let _ = opened.set(stream);
        }
    });
    opened
}

async fn call(over: Channel, question: Question) -> Result<Answer, Status> {
    let mut client = raft_client(over);
    Ok(match question {
        Question::Propose(request) => Answer::Propose(client.propose(request).await?.into_inner()),
        Question::ReadIndex(request) => {
            Answer::ReadIndex(client.read_index(request).await?.into_inner())
        }
        Question::Beat(request) => Answer::Beat(client.beat(request).await?.into_inner()),
    })
}

/// An open stream. It ends when it is dropped, or with its connection.
#[derive(Debug)]
pub(super) struct RequestStream {
    requests: mpsc::Sender<pb::Question>,
    pending: Arc<Mutex<PendingRequests>>,
}

/// The callers that wait for a response, by request number.
#[derive(Debug, Default)]
struct PendingRequests {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Answer>>,
    /// The response stream has ended.
    ended: bool,
}

impl RequestStream {
    async fn open(over: Channel) -> Result<Self, Status> {
        let (requests, queue) = mpsc::channel(QUEUE);
        let asked = raft_client(over).ask(ReceiverStream::new(queue)).await?;
        let pending = Arc::<Mutex<PendingRequests>>::default();
        let receiving = receive(asked.into_inner(), pending.clone());
        tasks::spawn(tasks::Kind::Worker, "answers", receiving);
        Ok(Self { requests, pending })
    }

    async fn ask(&self, question: Question) -> Result<Answer, Status> {
        let (asker, answer) = oneshot::channel();
        let number = {
            let mut pending = lock(&self.pending);
            pending.last += 1;
            let number = pending.last;
            if !pending.ended {
                pending.waiting.insert(number, asker);
            }
            number
        };
        let question = Some(question);
        // If the send fails, the wait for the response fails too.
        let _ = self.requests.send(pb::Question { number, question }).await;
        match answer.await {
            Ok(Answer::Refused(cause)) => Err(Status::failed_precondition(cause)),
            Ok(answer) => Ok(answer),
            Err(_) => Err(Status::unavailable(
                "the connection closed before the response",
            )),
        }
    }
}

async fn receive(mut answers: Streaming<pb::Answer>, pending: Arc<Mutex<PendingRequests>>) {
    while let Ok(Some(answer)) = answers.message().await {
        let asker = lock(&pending).waiting.remove(&answer.number);
        if let (Some(asker), Some(answer)) = (asker, answer.answer) {
            // The caller may have cancelled.
            let _ = asker.send(answer);
        }
    }
    let mut pending = lock(&pending);
    pending.ended = true;
    pending.waiting.clear();
}

fn lock(pending: &Mutex<PendingRequests>) -> MutexGuard<'_, PendingRequests> {
    pending.lock()
}

/// Handles a stream of requests concurrently, and yields the responses in order of completion.
pub(super) fn answer_all<F>(
    questions: impl Stream<Item = pb::Question>,
    answer: impl Fn(Question) -> F,
) -> impl Stream<Item = pb::Answer>
where
    F: Future<Output = Result<Answer, Status>>,
{
    let answers = questions.map(move |pb::Question { number, question }| {
        let answer = question.map(&answer);
        async move {
            let answered = match answer {
                Some(answer) => answer.await,
                None => Err(Status::unimplemented(
                    "this build does not support the request",
                )),
            };
            let answer = answered.unwrap_or_else(|status| Answer::Refused(status.message().into()));
            let answer = Some(answer);
            pb::Answer { number, answer }
        }
    });
    answers.buffer_unordered(ANSWERING_MAX)
}
