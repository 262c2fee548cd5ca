//! Why a session is as it is, and how one ended.

use crate::support::cluster::{Cluster, PONTOON};
use crate::support::{cli, turn, wait};
use serde_json::Value;
use std::process::Command;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

/// `pontoon call` at a region's node; it opens a session, or goes on with one, and leaves it.
fn call(cluster: &Cluster, region: &str, session: Option<&str>) -> Command {
    let ready = cluster.ready();
    let mut command = Command::new(PONTOON);
    command
        .args(["call", "--endpoint", cluster.client_address(region)])
        .env("FUNCTION_ID", &ready.function_id)
        .env("API_KEY", &ready.api_key);
    command.args(session.map(|id| format!("--request-id={id}")));
    command
}

/// What happened, in order, each with its node.
fn happenings(told: &Value) -> Vec<(&str, &str)> {
    let all = told["happenings"].as_array().expect("a list").iter();
    all.filter_map(|one| Some((one["what"].as_str()?, one["node"].as_str()?)))
        .collect()
}

#[test]
fn o_why_1_a_session_is_explained_in_life_after_its_end_and_without_the_node_that_had_it() {
    let _turn = turn();
    let cluster = Cluster::start();
    let _logs = cluster.logs_on_panic();
    let explain = |id: &str| cluster.ask(&["session", "explain", id]);
    let first = cli::json(&mut call(&cluster, "us-east", None));
    let id = first["request_id"].as_str().expect("an id");

    let told = wait::until(WITHIN, "its client has left", || {
        let told = explain(id);
        (told["state"] == "held").then_some(told)
    });
    assert_eq!(
        happenings(&told),
        [("entered", "us-east-1"), ("left", "us-east-1")]
    );
    assert_eq!(told["happenings"][0]["client"], "127.0.0.1", "{told}");
    for known in ["region", "worker", "worker_id", "function", "tenant"] {
        assert_ne!(told[known], "", "{known} in {told}");
    }
    assert!(told["slot"].is_u64(), "{told}");

    cli::json(&mut call(&cluster, "us-west", Some(id)));
    wait::until(WITHIN, "its client has left again", || {
        let told = explain(id);
        (told["state"] == "held" && happenings(&told).len() == 4).then_some(())
    });
    cluster.ask(&["session", "end", id]);
    cli::finish(&mut call(&cluster, "us-west", Some(id)));
    let whole = [
        ("entered", "us-east-1"),
        ("left", "us-east-1"),
        ("entered", "us-west-1"),
        ("left", "us-west-1"),
        ("ended", ""),
        ("refused", "us-west-1"),
    ];
    // Each node says how long ago something was, so one that answers late shifts its happenings.
    let told = wait::until(WITHIN, "its end is known", || {
        let told = explain(id);
        (happenings(&told) == whole).then_some(told)
    });
    assert_eq!(told["state"], "ended");
    assert_eq!(told["reason"], "operator");
    let token = &cluster.ready().admin_token;
    let shown = ["session", "explain", id];
    let table = cli::run(&mut cli::pontoon(&cluster.admin(), token, &shown));
    assert!(table.starts_with("It ended "), "{table}");
    assert!(table.contains("an operator ended it"), "{table}");

    cluster.kill_node("us-east-1");
    let told = wait::until(WITHIN, "the others answer without it", || {
        let told = explain(id);
        (told["unheard"] == serde_json::json!(["us-east-1"])).then_some(told)
    });
    assert_eq!(happenings(&told), whole[2..]);
    assert_eq!(told["reason"], "operator");
}

#[test]
fn o_why_1_an_unknown_id_gets_an_answer_that_says_what_it_can_mean() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let explain = |id: &str| cluster.ask(&["session", "explain", id]);
    // Region 1, no region, and a region that this cluster lacks.
    for (id, means) in [
        (
            "0ee5e93c-6a4c-8001-8f5d-000000000000",
            "more than an hour ago",
        ),
        (
            "0ee5e93c-6a4c-4001-8f5d-000000000000",
            "the client made it up",
        ),
        ("0ee5e93c-6a4c-8fff-8f5d-000000000000", "another cluster"),
    ] {
        let told = explain(id);
        assert_eq!(told["state"], "unknown", "{told}");
        let summary = told["summary"].as_str().expect("text");
        assert!(summary.contains(means), "{summary}");
        cli::finish(&mut call(cluster, "us-east", Some(id)));
        let told = explain(id);
        assert_eq!(told["state"], "refused", "{told}");
        assert_eq!(happenings(&told), [("refused", "us-east-1")]);
    }
    let token = &cluster.ready().admin_token;
    let wrong = ["session", "explain", "no-uuid"];
    let said = cli::fail(64, &mut cli::pontoon(&cluster.admin(), token, &wrong));
    assert!(said.contains("not a UUID"), "{said}");
}
