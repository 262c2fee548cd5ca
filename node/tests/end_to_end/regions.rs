//! Regions that are an ocean apart: a call costs what light costs.

use crate::support::cluster::{Cluster, PONTOON, folder};
use crate::support::{cli, turn};
use std::process::Command;

/// The round trip between regions, in milliseconds: long beside what a busy machine takes.
const RTT: f64 = 200.0;

/// Calls the demo function at a region's node; returns the session, and how many round trips the call took.
#[track_caller]
fn call(cluster: &Cluster, region: &str, session: Option<&str>) -> (String, f64) {
    call_at(cluster, cluster.client_address(region), session)
}

/// The same at the node with this address.
#[track_caller]
fn call_at(cluster: &Cluster, node: &str, session: Option<&str>) -> (String, f64) {
    let ready = cluster.ready();
    let mut command = Command::new(PONTOON);
    command
        .args(["call", "--x", "1", "-o", "json", "--endpoint"])
        .arg(node)
        .env("API_KEY", &ready.api_key)
        .env("FUNCTION_ID", &ready.function_id)
        .env("FUNCTION_VERSION_ID", &ready.function_version_id);
    if let Some(session) = session {
        command.args(["--request-id", session]);
    }
    let answer = cli::run(&mut command);
    let answer: serde_json::Value = serde_json::from_str(&answer).expect("JSON");
    let took = answer["latency_ms"].as_f64().expect("a time") / RTT;
    let session = answer["request_id"].as_str().expect("an id").to_owned();
    (session, took)
}

/// Whether one of ten calls takes less: a busy machine may hold up some, and a way that is too long holds up each.
#[track_caller]
fn takes_less(than: f64, mut call: impl FnMut() -> f64) {
    let mut took = Vec::new();
    while took.len() < 10 {
        took.push(call());
        if took.last().is_some_and(|last| *last < than) {
            return;
        }
    }
    panic!("each took more than {than} round trips: {took:.1?}");
}

#[test]
fn c_rsm_1_a_call_over_an_ocean_takes_as_many_round_trips_as_it_needs() {
    let _turn = turn();
    let rtt = format!("{RTT}ms");
    let cluster = Cluster::start_in(&folder(), &["--slots", "64", "--rtt", &rtt]);
    // One for the call, and none for the way back to the session.
    takes_less(2.5, || {
        let (session, _) = call(&cluster, "us-east", None);
        call(&cluster, "us-west", Some(&session)).1
    });
    // With no worker in its own region: one for the call, and one for the quorum that remembers the session.
    for name in ["us-west-sidecar-1", "eu-central-sidecar-1"] {
        cluster.stop(name);
    }
    takes_less(3.5, || call(&cluster, "us-west", None).1);
}

#[test]
fn c_rsm_1_a_session_that_is_sure_of_its_slot_goes_on_at_a_new_node_without_its_distant_quorum() {
    let _turn = turn();
    let rtt = format!("{RTT}ms");
    let options = ["--slots", "64", "--nodes-per-region", "2", "--rtt", &rtt];
    let cluster = Cluster::start_in(&folder(), &options);
    let [first, second] = ["us-east-1", "us-east-2"].map(|name| &cluster.ready().node(name).client);
    takes_less(0.9, || {
        let (session, _) = call_at(&cluster, first, None);
        // Who has come back keeps its slot, once the directory has heard of that.
        takes_less(0.9, || call_at(&cluster, first, Some(&session)).1);
        call_at(&cluster, second, Some(&session)).1
    });
}
