//! The clients of a pool. Each makes one call after the other, on a new connection.

use super::LOAD_FOR;
use super::plan::{Kind, MODELS, Plan, PlannedClient, Shape};
use super::records::{Call, Outcome, Recorder};
use super::server::{BIDIRECTIONAL, ERROR, WORK};
use crate::sim::random::Random;
use crate::sim::world::World;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::REQUEST_ID;
use pontoon_sim::{Client, Connection, Function, Node, SUM, millis, secs};
use std::time::Duration;
use tokio::time::timeout;

/// Longer than a silent call that has not waited. A hung call stalls before it.
const CALL_TIMEOUT: Duration = secs(28);

const REASON: &str = "x-pontoon-reason";

pub(super) struct Load<'a> {
    pub(super) world: &'a World,
    pub(super) plan: &'a Plan,
    pub(super) nodes: &'a [Node],
    pub(super) users: &'a [Function],
    pub(super) recorder: &'a Recorder,
}

/// The request of one call.
struct Work<'a> {
    node: &'a Node,
    headers: Vec<(&'a str, &'a str)>,
    /// The number of messages of a bidirectional stream.
    messages: Option<u64>,
}

impl Load<'_> {
    pub(super) async fn run(&self, client: PlannedClient, random: Random) {
        let user = &self.plan.users[client.user];
        let end = self.recorder.now() + LOAD_FOR;
        while self.recorder.now() < end {
            self.world
                .sim
                .advance(random.millis(100..user.pause_ms))
                .await;
            self.call(client, *random.pick(&user.shapes), &random).await;
        }
    }

    async fn call(&self, client: PlannedClient, shape: Shape, random: &Random) {
        let time = self.recorder.open_interval();
        let index = {
            let calls = &mut self.recorder.lock().calls;
            calls.push(Call {
                client,
                time,
                outcome: Outcome::Cancelled,
                held_until: Duration::ZERO,
            });
            calls.len() - 1
        };
        let (count, gap_ms) = match shape {
            Shape::Quick => (1, 200 + random.below(700)),
            Shape::Stream | Shape::Bidirectional => (5 + random.below(8), 400),
            Shape::Silent => (1, 24_000),
            Shape::Bad => (0, 0),
        };
        let description = format!("{index} {} {count} {gap_ms}", client.model);
        let is_bidirectional = shape == Shape::Bidirectional;
        let more = [
            (WORK, &*description),
            (BIDIRECTIONAL, if is_bidirectional { "1" } else { "" }),
        ];
        let work = Work {
            node: &self.nodes[client.node],
            headers: self.users[client.user].headers(&more),
            messages: is_bidirectional.then_some(count as u64),
        };
        let patience = if random.percent(5) {
            random.millis(50..2_000)
        } else {
            CALL_TIMEOUT
        };
        let record = |outcome| {
            let call = &mut self.recorder.lock().calls[index];
            call.time.end = self.recorder.now();
            call.held_until = call.time.end;
            call.outcome = outcome;
        };
        if self.plan.kind == Kind::Models {
            let outcome = timeout(patience, self.http(&work, client.model)).await;
            return record(outcome.unwrap_or(Outcome::Cancelled));
        }
        let connection = Client::new(&self.world.sim).connect(work.node).await;
        let result = timeout(patience, grpc(&connection, &work)).await;
        let (outcome, session) = result.unwrap_or((Outcome::Cancelled, None));
        let has_succeeded = outcome == Outcome::Succeeded;
        record(outcome);
        if let Some(session) = session.filter(|_| self.plan.kind == Kind::Sessions) {
            if has_succeeded && random.percent(10) {
                self.raise_errors(&connection, client, index).await;
            }
            // The other sessions stay without a client, until they are preempted.
            if random.percent(85) {
                let more = [("x-nvcf-absorb", "true"), (REQUEST_ID, &session)];
                let headers = self.users[client.user].headers(&more);
                let client = Client::new(&self.world.sim);
                let _or_preempted = client
                    .http1(work.node.address("client"), "DELETE", "/", &headers, "")
                    .await;
            }
            self.recorder.lock().calls[index].held_until = self.recorder.now();
        }
    }

    /// Makes calls that fail in a session that has worked, as a notebook's user does.
    async fn raise_errors(&self, connection: &Connection, client: PlannedClient, index: usize) {
        let description = format!("{index} {} 0 0", client.model);
        let headers = self.users[client.user].headers(&[(WORK, &description)]);
        for _ in 0..6 {
            connection.sum(&headers, 0).await;
        }
    }

    async fn http(&self, work: &Work<'_>, model: usize) -> Outcome {
        // A later turn of one of the user's few conversations, which prefers a worker.
        let messages =
            r#"[{"role":"user","content":"Hello"},{"role":"assistant","content":"Yes?"}]"#;
        let key = self.recorder.now().as_millis() % 4;
        let body = format!(
            r#"{{"model":"{}","messages":{messages},"prompt_cache_key":"{key}"}}"#,
            MODELS[model]
        );
        let client = Client::new(&self.world.sim);
        let response = client.http1(
            work.node.address("client"),
            "POST",
            "/v1/chat/completions",
            &work.headers,
            &body,
        );
        match response.await {
            Ok(response) if response.status() == 200 => Outcome::Succeeded,
            Ok(response) => {
                let reason = response
                    .headers()
                    .get(REASON)
                    .and_then(|reason| reason.to_str().ok());
                error_outcome(&String::from_utf8_lossy(response.body()), reason)
            }
            Err(_broken) => Outcome::Failed,
        }
    }
}

/// Returns the outcome and the request id.
async fn grpc(connection: &Connection, work: &Work<'_>) -> (Outcome, Option<String>) {
    let mut call = connection.start(SUM, &work.headers);
    for _ in 0..work.messages.unwrap_or(0) {
        if call.exchange("message").await.is_none() {
            break;
        }
        tokio::time::sleep(millis(50)).await;
    }
    if work.messages.is_none() {
        call.send("message");
    }
    call.close();
    let response = call.finish().await;
    let outcome = match response.header("grpc-status") {
        _ if response.is_ok() => Outcome::Succeeded,
        Some(_) => error_outcome(&response.details, response.header(REASON)),
        None => Outcome::Failed,
    };
    (outcome, response.header(REQUEST_ID).map(str::to_owned))
}

fn error_outcome(text: &str, reason: Option<&str>) -> Outcome {
    if text.contains(ERROR) {
        Outcome::Failed
    } else if text.contains(Fault::WorkerLost.row().text) {
        Outcome::Lost
    } else if text.contains(Fault::NoWorkerInTime.row().text) {
        Outcome::TimedOut(reason.unwrap_or_default().to_owned())
    } else {
        Outcome::Rejected(text.to_owned())
    }
}
