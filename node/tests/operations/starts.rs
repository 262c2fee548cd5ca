//! Tests starting and stopping `pontoon dev`: the first call, a restart on the same data, and that no process is left behind.

use crate::support::client::{Client, keys};
use crate::support::cluster::{self, Cluster};
use crate::support::process::{ProcessIdentity, descendants};
use crate::support::{cli, turn, wait};
use rustix::process::Signal;
use std::time::Duration;

/// The timeout for all processes to exit. They get 10 s for a clean stop, and are then killed.
const GONE_WITHIN: Duration = Duration::from_secs(20);

#[track_caller]
fn nothing_is_left(lives: &[ProcessIdentity]) {
    assert!(
        lives.len() >= 9,
        "three nodes, sidecars and workers: {lives:?}"
    );
    wait::until(GONE_WITHIN, "every process has ended", || {
        lives.iter().all(|life| !life.is_running()).then_some(())
    });
}

#[test]
fn first_call_after_ready_succeeds_and_shutdown_leaves_no_process() {
    let _turn = turn();
    // One start ends with SIGINT and one with SIGKILL. PONTOON_STARTS sets a higher number.
    let wanted = std::env::var("PONTOON_STARTS").map_or(2, |text| text.parse().expect("a number"));
    let Some(client) = Client::start() else {
        return;
    };
    for number in 0..wanted {
        let cluster = Cluster::start();
        let region = ["us-east", "us-west", "eu-central"][number % 3];
        let name = format!("start {number}");
        client.connect(&name, cluster.client_address(region));
        let call = client.sum(&name, &keys(&cluster, &[]), 42);
        assert_eq!(call.answer()["sum"], 42, "start {number}");
        let lives = descendants(cluster.dev().pid());
        if number % 2 == 0 {
            cluster.dev().signal(Signal::INT);
            let status = cluster.dev().wait(GONE_WITHIN);
            assert!(status.success(), "Ctrl-C is a clean end: {status}");
        } else {
            cluster.dev().signal(Signal::KILL);
        }
        nothing_is_left(&lives);
    }
}

#[test]
fn c_rsm_7_restart_keeps_the_catalog_but_not_the_sessions_of_exited_workers() {
    let _turn = turn();
    let folder = cluster::folder();
    let Some(client) = Client::start() else {
        return;
    };
    let first = Cluster::start_in(&folder, &[]);
    client.connect("first", first.client_address("us-east"));
    let old = client.sum("first", &keys(&first, &[]), 7);
    assert_eq!(old.answer()["sum"], 7);
    let before = first.ready().clone();

    // A second cluster on the same data directory is rejected, and damages nothing.
    let second = cluster::begin(&folder, &[]);
    let status = second.wait(GONE_WITHIN);
    assert!(!status.success());
    assert!(
        second.output().contains("--data-dir"),
        "{}",
        second.output()
    );
    assert_eq!(
        client.sum("first", &keys(&first, &[]), 1).answer()["sum"],
        8
    );

    let lives = descendants(first.dev().pid());
    first.dev().signal(Signal::INT);
    first.dev().wait(GONE_WITHIN);
    nothing_is_left(&lives);
    drop(first);

    let again = Cluster::start_in(&folder, &[]);
    let after = again.ready();
    assert_eq!(after.tenant, before.tenant);
    assert_eq!(after.function_id, before.function_id);
    assert_eq!(after.function_version_id, before.function_version_id);
    assert_eq!(after.api_key, before.api_key);
    for region in ["us-east", "us-west", "eu-central"] {
        client.connect(region, again.client_address(region));
        let id = old.session();
        // If the worker couldn't report its exit, nodes wait for it as long as a call waits for its link.
        let call = wait::until(Duration::from_secs(30), "the session is over", || {
            let call = client.sum(region, &keys(&again, &[("nvcf-reqid", &id)]), 1);
            assert!([5, 14].contains(&call.code()), "{call:?}");
            (call.code() == 5).then_some(call)
        });
        call.fails(5, "no existing session found");
    }
    let new = client.sum("us-west", &keys(&again, &[]), 1);
    assert_eq!(new.answer()["sum"], 1);
    assert_ne!(new.session(), old.session());
    // The CLI still lists what was created before the restart.
    let functions = again.ask(&["function", "list"]);
    assert!(functions.to_string().contains(&before.function_id));
    let text = cli::run(&mut cli::pontoon(
        &again.admin(),
        &after.admin_token,
        &["key", "list"],
    ));
    assert!(!text.contains(&before.api_key), "a secret is shown once");
}
