//! The fixture of the failure tests: a cluster with one worker, and a client-side model that validates a session's responses.

use crate::failures::groups;
use pontoon_ctl::exit::Code as ExitCode;
use pontoon_sim::{
    Call, Client, Cluster, Connection, ECHO, Firewall, Function, Node, Response, Sidecar, Sim, secs,
};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;
use tonic::Code;

/// The message of C-ERR-11.
pub const UNAVAILABLE: &str = "session directory unavailable";

pub const NOT_FOUND: &str = "no existing session found";

/// The longest reconnect window: no session expires during a test.
pub const LONG_WINDOW: (&str, &str) = ("x-nvcf-reconnect-window-secs", "300");

/// The time for which a node assumes that an unresponsive group is electing a leader.
pub const OUTAGE: Duration = secs(7);

/// The timeout of a request to a group after [`OUTAGE`].
pub const LAST_ATTEMPT: Duration = secs(1);

/// The default of `cluster.node_lost_after_ms`.
pub const NODE_LOST_AFTER: Duration = secs(5);

/// The smallest cluster whose groups have five voters and a learner.
pub const SIX_NODES: [(&str, &str); 6] = [
    ("us-east-1", "us-east"),
    ("us-east-2", "us-east"),
    ("us-west-1", "us-west"),
    ("us-west-2", "us-west"),
    ("eu-central-1", "eu-central"),
    ("eu-central-2", "eu-central"),
];

/// A cluster, a function with one worker, and a client.
pub struct Setup {
    pub sim: Sim,
    pub cluster: Cluster,
    pub function: Function,
    pub sidecar: Sidecar,
    pub client: Client,
}

impl Setup {
    /// Starts a cluster with its full number of voters. The worker is in the region of the first node.
    pub async fn start(sim: &Sim, members: &[(&str, &str)], policy: &[&str]) -> Setup {
        let cluster = Cluster::start(sim, members).await;
        groups::await_voters(&cluster, members.len().min(5)).await;
        Setup::attach(&cluster, members[0].1, policy).await
    }

    /// Three nodes in the region `eu`, and a worker with this number of slots.
    pub async fn one_region(sim: &Sim, slots: &str) -> Setup {
        Setup::start(sim, &Cluster::ONE_REGION, &["--slots", slots]).await
    }

    /// Adds the function and its worker to a running cluster.
    pub async fn attach(cluster: &Cluster, region: &str, policy: &[&str]) -> Setup {
        let function = Function::create(cluster, "sums", policy).await;
        Setup {
            sidecar: Sidecar::attach(cluster, &function, "worker", region, &[]).await,
            client: Client::new(cluster.sim()),
            sim: cluster.sim().clone(),
            cluster: cluster.clone(),
            function,
        }
    }

    /// The nodes of a cluster of three, beginning with the leader of a group.
    pub async fn leader_first(&self, group: &str) -> [Node; 3] {
        let leader = self.cluster.leader(group).await;
        let mut nodes = self.cluster.nodes();
        nodes.sort_by_key(|node| node.name != leader.name);
        std::array::from_fn(|index| nodes[index].clone())
    }

    /// The headers of a call that opens a session, or uses the one that its connection is pinned to.
    pub fn headers(&self) -> Vec<(&str, &str)> {
        self.function.headers(&[])
    }

    /// The headers of a call in this session.
    pub fn headers_for<'a>(&'a self, id: &'a str) -> Vec<(&'a str, &'a str)> {
        self.function.headers(&[("nvcf-reqid", id)])
    }

    /// Opens a session with [`LONG_WINDOW`] over a new connection.
    pub async fn open(&self, node: &Node) -> Session {
        Session::new(&self.client.sum(node, &self.function, &[LONG_WINDOW]).await)
    }

    /// Adds 1 in a session over a new connection.
    pub async fn call(&self, node: &Node, id: &str) -> Response {
        let headers = [LONG_WINDOW, ("nvcf-reqid", id)];
        self.client.sum(node, &self.function, &headers).await
    }

    /// Asserts that every session resumes at the first attempt, with its worker and its sum.
    pub async fn assert_resume(&self, node: &Node, sessions: &mut [Session]) {
        let connection = self.client.connect(node).await;
        for session in sessions {
            let headers = [LONG_WINDOW, ("nvcf-reqid", &session.id)];
            let response = connection.sum(&self.function.headers(&headers), 1).await;
            assert!(session.record(&response), "{}: {response:?}", node.name);
        }
    }

    /// Starts a bidirectional stream, and returns it with the id of its session.
    pub async fn stream(&self, connection: &Connection) -> (Call, String) {
        let mut stream = connection.start(ECHO, &self.headers());
        assert_echoes(&mut stream, "first").await;
        let id = stream.session().await.expect("a session");
        (stream, id)
    }

    /// The output of `session show`.
    pub async fn session(&self, id: &str) -> Value {
        self.cluster.admin(&["session", "show", id]).await
    }

    /// Waits until a field of `session show` has a value, and returns all fields.
    pub async fn await_session(&self, id: &str, field: &str, value: Value) -> Value {
        let check = async || Some(self.session(id).await).filter(|shown| shown[field] == value);
        self.sim.until(&format!("{field} is {value}"), check).await
    }

    /// Asserts that all these sessions are listed, and that no slot has two sessions.
    pub async fn assert_distinct_slots(&self, sessions: &[Session]) {
        let rows = ["session", "list", "--limit", "10000"];
        let rows = self.cluster.admin(&rows).await;
        let mut slots = BTreeSet::new();
        let mut listed = BTreeSet::new();
        for row in rows.as_array().expect("an array") {
            let id = row["request_id"].as_str().expect("an id");
            let shown = self.session(id).await;
            // An unacknowledged open may have ended since the list was read.
            if !shown["state"]
                .as_str()
                .expect("a state")
                .starts_with("ended")
            {
                let slot = format!("{} {}", shown["worker_id"], shown["slot"]);
                assert!(slots.insert(slot), "a slot is assigned twice: {shown}");
                listed.insert(id);
            }
        }
        for session in sessions {
            assert!(
                listed.remove(&*session.id),
                "lost or duplicate: {session:?}"
            );
        }
    }
}

/// An acknowledged session, each call of which adds 1 to a sum in the worker's memory.
#[derive(Debug)]
pub struct Session {
    pub id: String,
    worker: String,
    /// The sum in the last response.
    sum: i64,
    /// The calls since then that may or may not have reached the worker.
    indeterminate: i64,
}

impl Session {
    /// From the response to its first call.
    #[track_caller]
    pub fn new(response: &Response) -> Session {
        assert_eq!(response.sum(), 1, "{response:?}");
        Session {
            id: response.session(),
            worker: response.worker(),
            sum: 1,
            indeterminate: 0,
        }
    }

    /// Validates the response to one of its calls, and returns whether the call has succeeded.
    #[track_caller]
    pub fn record(&mut self, response: &Response) -> bool {
        if is_retryable(response) {
            // C-ERR-11 guarantees that no worker has seen the call.
            self.indeterminate += i64::from(response.details != UNAVAILABLE);
            return false;
        }
        let sum = response.sum();
        let context = format!("{self:?} got {response:?}");
        assert_eq!(response.session(), self.id, "{context}");
        assert_eq!(response.worker(), self.worker, "{context}");
        let extra = sum - self.sum - 1;
        assert!((0..=self.indeterminate).contains(&extra), "{context}");
        self.sum = sum;
        self.indeterminate -= extra;
        true
    }
}

/// Whether a call has failed with a status that a node failure may cause.
pub fn is_retryable(response: &Response) -> bool {
    [Code::Unavailable, Code::DeadlineExceeded].contains(&response.code)
}

/// An id of the same region that no session has.
pub fn unknown_id(id: &str) -> String {
    let (rest, last) = id.split_at(id.len() - 1);
    format!("{rest}{}", if last == "0" { "1" } else { "0" })
}

pub async fn assert_echoes(stream: &mut Call, message: &str) {
    assert_eq!(stream.exchange(message).await.as_deref(), Some(message));
}

/// Runs an admin command that must fail with this exit code, and returns its error message.
pub async fn command_error(node: &Node, code: ExitCode, arguments: &[&str]) -> String {
    let failure = node
        .command(arguments)
        .await
        .expect_err("the command fails");
    assert_eq!(failure.code, code, "{failure}");
    failure.text
}

/// Waits until `/readyz` has this status, and returns its body.
pub async fn await_readiness(sim: &Sim, node: &Node, status: u16) -> String {
    let check = async || {
        assert_eq!(node.process().exit(), None);
        let (actual, body) = node.page("/readyz").await?;
        (actual == status).then_some(body)
    };
    sim.until(&format!("/readyz returns {status}"), check).await
}

/// Resets the connections to the peer port of a node, and rejects new ones until the network is healed.
pub fn block_peer_port(sim: &Sim, node: &Node) {
    let network = sim.network();
    let port = node.address("peer");
    network.set_firewall(None, port, Firewall::Reject);
    for connection in network.connections().iter().filter(|one| one.to() == port) {
        connection.reset();
    }
}

/// The sorted states in `session list` at a node.
pub async fn session_states(node: &Node) -> Vec<String> {
    sorted_column(&node.admin(&["session", "list"]).await, "state")
}

/// One string field of all rows of a list, sorted.
pub fn sorted_column(rows: &Value, field: &str) -> Vec<String> {
    let rows = rows.as_array().expect("a list").iter();
    let mut values: Vec<_> = rows.map(|row| text(&row[field])).collect();
    values.sort();
    values
}

#[track_caller]
pub fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

/// Asserts that a duration is within these limits, inclusively.
#[track_caller]
pub fn assert_between(actual: Duration, min: Duration, max: Duration) {
    assert!(
        (min..=max).contains(&actual),
        "{actual:?} is not between {min:?} and {max:?}"
    );
}

#[track_caller]
pub fn assert_at_most(actual: Duration, max: Duration) {
    assert_between(actual, Duration::ZERO, max);
}
