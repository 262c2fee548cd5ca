//! Compares the built-in features of gRPC's libraries on a direct connection and through Pontoon (C-HLT-3). The clients are
//! `library_client.py` and `grpc_libraries.mjs`. They also use `/pontoon.Session/End` (C-ABS-5) and `nvcf-poll-seconds` (C-QUE-5).

use super::shared;
use crate::support::worker::{Function, Sidecar, Worker};
use crate::support::{cli, node, python};
use serde_json::{Value, json};
use std::process::Command;

/// The command for a Python script. `None` if Python is unavailable.
fn script(name: &str) -> Option<Command> {
    let mut command = Command::new(python::interpreter()?);
    command.arg(python::scripts().join(name));
    Some(command)
}

/// Runs a client, and returns its observations.
#[track_caller]
fn observe(client: &mut Command, target: &str, metadata: &Value) -> Value {
    client.env("TARGET", target);
    client.env("METADATA", metadata.to_string());
    serde_json::from_str(&cli::run(client)).expect("JSON")
}

/// Asserts that a client observes the same directly, with sessions and without. `expected` has some of its observations
/// besides those that all clients share.
fn compare(name: &str, client: &mut Command, expected: &[(&str, Value)]) {
    let Some(mut server) = script("library_server.py") else {
        return;
    };
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let worker = Worker::run(name, &cluster.data().join("logs"), &mut server);

    let direct = observe(client, &worker.address, &json!({}));
    let common = [
        ("round_robin_metadata", json!(vec!["served"; 3])),
        ("retry", json!("attempt 3")),
        ("pushback", json!(["attempt 3", true])),
        ("negative_pushback", json!("UNAVAILABLE")),
        ("keepalive", json!("served")),
        ("compression", json!([true, true])),
        ("reflection", json!(["services"])),
        ("channelz", json!("servers")),
    ];
    for (feature, value) in common.iter().chain(expected) {
        assert_eq!(&direct["library"][feature], value, "{feature}");
    }

    // Sessions outlast their connections, so that they can be counted. Two stateless slots are enough for a hedged call, but
    // none would be left if the health and load streams took one each.
    for (mode, policy, end) in [
        ("sessions", ["--slots=64", "--window=5m"], ""),
        (
            "stateless",
            ["--slots=2", "--stateless"],
            "FAILED_PRECONDITION",
        ),
    ] {
        let name = format!("{name}-{mode}");
        let function = Function::create(cluster, &name, &policy);
        let _sidecar = Sidecar::attach(cluster, &function, &name, "us-east", &worker);
        let metadata = json!({"authorization": function.bearer, "function-id": function.function});
        let proxied = observe(client, cluster.client_address("us-east"), &metadata);
        assert_eq!(proxied["library"], direct["library"], "{mode}");
        let extensions = json!({
            "poll_seconds": ["served", "served", "INVALID_ARGUMENT"],
            "end": [end, "served"],
        });
        assert_eq!(proxied["pontoon"], extensions, "{mode}");

        let listed = cluster.ask(&["session", "list"]);
        let all = listed.as_array().expect("a list").iter();
        let sessions = all.filter(|session| session["function_id"] == function.function);
        let connections = proxied["connections"].as_u64().expect("a number");
        assert!(sessions.count() as u64 <= connections, "{mode}: {listed}");
    }
}

#[test]
fn c_hlt_3_grpcio_features_work_as_on_a_direct_connection() {
    let Some(mut client) = script("library_client.py") else {
        return;
    };
    let expected = [("round_robin_channel_credentials", json!(vec!["served"; 3]))];
    compare("library-grpcio", &mut client, &expected);
}

#[test]
fn c_hlt_3_grpc_js_features_work_as_on_a_direct_connection() {
    let Some(mut client) = node::command() else {
        return;
    };
    let expected = [
        ("hedging", json!("attempt 2")),
        ("load_report", json!("09000000000000e03f")),
    ];
    client.arg("grpc_libraries.mjs");
    compare("library-grpc-js", &mut client, &expected);
}
