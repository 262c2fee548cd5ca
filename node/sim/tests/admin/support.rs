//! Helpers for the admin tests: starting small clusters, running commands, and waiting for logs, exits and Raft groups.

use bytes::Bytes;
use futures::future::join_all;
use pontoon_ctl::exit::{Code, CommandError};
use pontoon_sim::{Client, Cluster, Function, Node, Process, Sidecar, Sim, secs};
use serde_json::Value;
use std::collections::BTreeSet;
use std::time::Duration;

/// The members of a cluster of one node.
pub(crate) const ONE_NODE: [(&str, &str); 1] = [("n1", "eu")];

/// The timeout for a process to detect that it must exit: a few proposals of 5 s each.
pub(crate) const EXIT_TIMEOUT: Duration = secs(30);

pub(crate) type HttpResponse = http::Response<Bytes>;

/// Starts a cluster of one node.
pub(crate) async fn single_node(sim: &Sim) -> (Cluster, Node) {
    let cluster = Cluster::start(sim, &ONE_NODE).await;
    let node = cluster.node("n1");
    (cluster, node)
}

/// Creates the function `demo` with one worker, `w1`, in the region of the first node.
pub(crate) async fn deploy(cluster: &Cluster) -> (Function, Sidecar) {
    let function = Function::create(cluster, "demo", &["--slots", "64"]).await;
    let region = &cluster.nodes()[0].region;
    let sidecar = Sidecar::attach(cluster, &function, "w1", region, &[]).await;
    (function, sidecar)
}

#[track_caller]
pub(crate) fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

#[track_caller]
pub(crate) fn rows(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is missing in: {text}");
    }
}

/// Asserts that a command has failed with this exit code and one line, and returns the line.
#[track_caller]
pub(crate) fn error_text(result: Result<String, CommandError>, code: Code) -> String {
    let failure = result.expect_err("the command fails");
    assert_eq!(failure.code, code, "{failure:?}");
    assert_eq!(failure.text.lines().count(), 1, "{failure:?}");
    failure.text
}

/// Runs a command that must fail, see [`error_text`].
pub(crate) async fn fails(node: &Node, code: Code, arguments: &[&str]) -> String {
    error_text(node.command(arguments).await, code)
}

/// Creates a key, and returns its secret and its id. `kind` is followed by more flags.
pub(crate) async fn create_key(node: &Node, kind: &[&str]) -> (String, String) {
    let key = node
        .admin(&[&["key", "create", "--kind"], kind].concat())
        .await;
    (text(&key["secret"]).into(), text(&key["key"]["id"]).into())
}

/// Opens a session with an absorbed call, which needs no response from the worker.
pub(crate) async fn open_session(sim: &Sim, node: &Node, headers: &[(&str, &str)]) -> HttpResponse {
    let headers = [headers, &[("x-nvcf-absorb", "true")]].concat();
    let client = Client::new(sim);
    let response = client.http1(node.address("client"), "POST", "/", &headers, "");
    response.await.expect("a response")
}

pub(crate) fn header<'a>(response: &'a HttpResponse, name: &str) -> Option<&'a str> {
    response.headers().get(name)?.to_str().ok()
}

pub(crate) fn body(response: &HttpResponse) -> &str {
    std::str::from_utf8(response.body()).expect("UTF-8")
}

/// Waits for a log line with all these parts, and returns it.
pub(crate) async fn await_log(sim: &Sim, process: &Process, parts: &[&str]) -> String {
    let find = async || {
        let log = process.log();
        let matches = |line: &&str| parts.iter().all(|part| line.contains(part));
        log.lines().find(matches).map(str::to_owned)
    };
    sim.within(secs(30), &format!("the log has {parts:?}"), find)
        .await
}

/// Waits until a process exits with this code, and returns its error message.
pub(crate) async fn await_exit(sim: &Sim, process: &Process, code: u8) -> String {
    let exit = sim
        .within(EXIT_TIMEOUT, "the process exits", async || process.exit())
        .await;
    assert_eq!(exit.code, code, "{exit:?}");
    exit.text
}

/// Starts a node that must exit with code 1, and returns its error message.
pub(crate) async fn start_rejected(sim: &Sim, node: &Node) -> String {
    await_exit(sim, &node.start(), 1).await
}

/// Waits until every row of `pontoon group list` at this node satisfies `check`, and returns the rows.
pub(crate) async fn await_groups(
    sim: &Sim,
    node: &Node,
    what: &str,
    check: impl Fn(&Value) -> bool,
) -> Vec<Value> {
    let list = async || {
        let groups = node
            .try_admin(&["group", "list"])
            .await
            .map_err(|failure| failure.text)?;
        if rows(&groups).iter().all(&check) {
            Ok(rows(&groups).to_vec())
        } else {
            Err(groups.to_string())
        }
    };
    sim.retry(secs(90), what, list).await
}

/// Whether a node is a voter or a learner in a row of `pontoon group list`.
pub(crate) fn has_member(group: &Value, name: &str) -> bool {
    let mut members = rows(&group["voters"])
        .iter()
        .chain(rows(&group["learners"]));
    members.any(|member| member == name)
}

/// Waits until the replicas of each group have the same generation, index and hash at all these nodes.
pub(crate) async fn await_equal_replicas(sim: &Sim, nodes: &[Node]) {
    let compare = async || {
        let lists = join_all(nodes.iter().map(|node| node.admin(&["group", "hash"]))).await;
        let state = |group: &Value| {
            assert_ne!(group["state_hash"], "", "{group}");
            ["name", "generation", "applied", "state_hash"].map(|field| group[field].to_string())
        };
        let states: BTreeSet<Vec<_>> = lists
            .iter()
            .map(|list| rows(list).iter().map(state).collect())
            .collect();
        if states.len() == 1 {
            Ok(())
        } else {
            Err(states)
        }
    };
    sim.retry(secs(30), "the replicas are equal", compare).await;
}

/// Sets `cluster.members` of a node.
pub(crate) fn set_members(node: &Node, members: &[Node]) {
    let member = |node: &Node| {
        let peer = node.address("peer").to_string();
        let fields = [
            ("name", &node.name),
            ("region", &node.region),
            ("peer", &peer),
        ];
        toml::Table::from_iter(fields.map(|(key, value)| (key.to_owned(), value.as_str().into())))
    };
    node.set(
        "cluster.members",
        members.iter().map(member).collect::<Vec<_>>(),
    );
}

/// Configures another node with the name and the region of an initial member, on a new machine with an empty disk.
pub(crate) fn duplicate(cluster: &Cluster, node: &Node) -> Node {
    let duplicate = cluster.add(&node.name, &node.region);
    duplicate.set("cluster.join", false);
    duplicate
}
