//! Proposals, reads and beats, which share a stream to another node: a call for each would cost more than its answer.

use super::MESSAGE_MAX;
use futures::{Stream, StreamExt as _};
use parking_lot::{Mutex, MutexGuard};
use pb::answer::Answer;
use pb::question::Question;
use pb::raft_client::RaftClient;
use pontoon_net::tasks;
use pontoon_proto::peer as pb;
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

/// Number of questions that may wait to be written.
const QUEUE: usize = 64;

/// Number of questions of one stream that may wait for their answers at the other end. Callers that aren't nodes may have one
/// for each open that they wait for; nodes have a few for each group.
const ANSWERING_MAX: usize = 4_096;

pub(super) fn raft_client(channel: Channel) -> RaftClient {
    RaftClient::new(channel)
        .max_decoding_message_size(MESSAGE_MAX)
        .max_encoding_message_size(MESSAGE_MAX)
}

/// The questions over one connection. Each is a call of its own until the stream is open, and at nodes of older builds, which
/// don't know the stream.
#[derive(Debug, Default)]
pub struct Questions(OnceLock<Arc<OnceLock<QuestionStream>>>);

impl Questions {
    /// Asks over the connection that all these questions go over.
    ///
    /// # Errors
    ///
    /// The other node refused the question, or could not be asked. It may have got the question all the same.
    pub async fn ask(&self, over: Channel, question: Question) -> Result<Answer, Status> {
        self.0.get_or_init(|| open_beside(over.clone()));
        match self.stream() {
            Some(stream) => stream.ask(question).await,
            None => call(over, question).await,
        }
    }

    /// The stream while it is open.
    pub(super) fn stream(&self) -> Option<&QuestionStream> {
        let stream = self.0.get()?.get()?;
        (!stream.questions.is_closed()).then_some(stream)
    }
}

/// A stream that will be there once the other node has answered.
fn open_beside(over: Channel) -> Arc<OnceLock<QuestionStream>> {
    let opened = Arc::new(OnceLock::new());
    let opening = Arc::downgrade(&opened);
    tasks::spawn(tasks::Kind::Worker, "question stream", async move {
        let stream = QuestionStream::open(over).await;
        if let (Ok(stream), Some(opened)) = (stream, opening.upgrade()) {
            // It is set here only.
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
pub(super) struct QuestionStream {
    questions: mpsc::Sender<pb::Question>,
    askers: Arc<Mutex<Askers>>,
}

/// Who waits for an answer, by the question's number.
#[derive(Debug, Default)]
struct Askers {
    last: u64,
    waiting: BTreeMap<u64, oneshot::Sender<Answer>>,
    /// No more answers come.
    ended: bool,
}

impl QuestionStream {
    async fn open(over: Channel) -> Result<Self, Status> {
        let (questions, queue) = mpsc::channel(QUEUE);
        let asked = raft_client(over).ask(ReceiverStream::new(queue)).await?;
        let askers = Arc::<Mutex<Askers>>::default();
        let receiving = receive(asked.into_inner(), askers.clone());
        tasks::spawn(tasks::Kind::Worker, "answers", receiving);
        Ok(Self { questions, askers })
    }

    async fn ask(&self, question: Question) -> Result<Answer, Status> {
        let (asker, answer) = oneshot::channel();
        let number = {
            let mut askers = lock(&self.askers);
            askers.last += 1;
            let number = askers.last;
            if !askers.ended {
                askers.waiting.insert(number, asker);
            }
            number
        };
        let question = Some(question);
        // One that is not taken has no answer either.
        let _ = self.questions.send(pb::Question { number, question }).await;
        match answer.await {
            Ok(Answer::Refused(cause)) => Err(Status::failed_precondition(cause)),
            Ok(answer) => Ok(answer),
            Err(_) => Err(Status::unavailable(
                "the connection closed before the response",
            )),
        }
    }
}

async fn receive(mut answers: Streaming<pb::Answer>, askers: Arc<Mutex<Askers>>) {
    while let Ok(Some(answer)) = answers.message().await {
        let asker = lock(&askers).waiting.remove(&answer.number);
        if let (Some(asker), Some(answer)) = (asker, answer.answer) {
            // It may have given up.
            let _ = asker.send(answer);
        }
    }
    let mut askers = lock(&askers);
    askers.ended = true;
    askers.waiting.clear();
}

fn lock(askers: &Mutex<Askers>) -> MutexGuard<'_, Askers> {
    askers.lock()
}

/// The answers to a stream of questions, each as soon as it is there.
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
