//! Sessions whose directory has lost its quorum, with one node killed in each region: their sidecars confirm them.

use crate::support::client::{Client, keys};
use crate::support::cluster::{self, Cluster, Node, RECOVERED_WITHIN};
use crate::support::load::Promise;
use crate::support::worker::{Function, Sidecar, Worker};
use crate::support::{cli, groups, turn, wait};

/// The region whose group loses its quorum.
const HOME: &str = "us-east";

/// How long a resume may take once all know that there is no quorum: some milliseconds, and a busy machine.
const RESUMES_WITHIN: f64 = 1.0;

/// Nine nodes in three regions, and those of them to kill: a voter of [`HOME`]'s group in each region.
fn start() -> (Cluster, Vec<Node>, Vec<Node>) {
    let size = ["--nodes-per-region", "3", "--slots", "64"];
    let cluster = Cluster::start_in(&cluster::folder(), &size);
    let ready = cluster.ready();
    let settled = groups::settle(&cluster.admin(), &ready.admin_token, "five voters", |all| {
        all[HOME].connected && all[HOME].voters.len() == 5
    });
    let mut regions = Vec::new();
    let (killed, living) = ready.nodes.iter().cloned().partition(|node| {
        let first = settled[HOME].voters.contains(&node.name) && !regions.contains(&node.region);
        if first {
            regions.push(node.region.clone());
        }
        first
    });
    assert_eq!(regions.len(), 3, "{settled:#?}");
    (cluster, killed, living)
}

fn kill(cluster: &Cluster, nodes: &[Node]) {
    for node in nodes {
        cluster.kill_node(&node.name);
    }
}

/// All at once: `dev start` returns when its node is ready, which takes a quorum.
fn start_again(cluster: &Cluster, nodes: &[Node]) {
    std::thread::scope(|scope| {
        for node in nodes {
            scope.spawn(|| cluster.start_again(&node.name));
        }
    });
}

/// Waits until a node's replica has a session: its open is answered before that.
fn learns_of(cluster: &Cluster, node: &Node, id: &str) {
    let token = &cluster.ready().admin_token;
    cli::ask(&node.admin, token, &["session", "show", id]);
}

#[test]
fn c_rsm_8_sessions_resume_with_one_node_killed_in_each_region_but_not_at_one_that_was_restarted() {
    let _turn = turn();
    let (cluster, mut killed, living) = start();
    let Some(client) = Client::start() else {
        return;
    };
    let home = living.iter().find(|node| node.region == HOME);
    let home = home.expect("two of three live");
    let call = |channel: &str, node: &Node, id: Option<&str>| {
        client.connect(channel, &node.client);
        let mut more = vec![("x-nvcf-reconnect-window-secs", "300")];
        more.extend(id.map(|id| ("nvcf-reqid", id)));
        let call = client.sum(channel, &keys(&cluster, &more), 1);
        client.close(channel);
        call
    };
    let mut promises: Vec<Promise> = (0..4)
        .map(|number| Promise::of(&call(&format!("open {number}"), home, None)))
        .collect();
    for node in &living {
        learns_of(&cluster, node, &promises[3].id);
    }
    kill(&cluster, &killed);
    wait::until(RECOVERED_WITHIN, "nobody has a quorum", || {
        let lost = |node: &Node| {
            let seen = groups::seen(&node.admin, &cluster.ready().admin_token);
            seen.is_some_and(|seen| !seen[HOME].connected)
        };
        living.iter().all(lost).then_some(())
    });

    let mut slowest = 0.0;
    for node in &living {
        let channel = format!("resumes at {}", node.name);
        for promise in &mut promises {
            wait::until(RECOVERED_WITHIN, "a session resumes", || {
                let resumed = call(&channel, node, Some(&promise.id));
                let judged = promise.judge(&resumed);
                judged.unwrap_or_else(|wrong| panic!("{wrong}"));
                (resumed.code() == 0).then_some(())
            });
        }
        for promise in &mut promises {
            let resumed = call(&channel, node, Some(&promise.id));
            assert_eq!(promise.judge(&resumed), Ok(()));
            slowest = resumed.seconds().max(slowest);
            assert!(
                resumed.code() == 0 && resumed.seconds() < RESUMES_WITHIN,
                "{resumed:?}"
            );
        }
    }

    println!(
        "the slowest of {} resumes took {slowest:.3} s",
        living.len() * promises.len()
    );

    // It may have forgotten what happened since its last entry, a revoked key for instance.
    let again = living.iter().find(|node| node.region != HOME);
    let again = again.expect("four of six live");
    cluster.kill_node(&again.name);
    std::thread::scope(|scope| {
        scope.spawn(|| cluster.start_again(&again.name));
        wait::until(RECOVERED_WITHIN, "the restarted node answers", || {
            let refused = call("restarted", again, Some(&promises[0].id));
            assert_eq!(refused.code(), 14, "{refused:?}");
            (refused.details() == "session directory unavailable").then_some(())
        });
        start_again(&cluster, &killed);
    });
    killed.extend(living);
    for node in &killed {
        for promise in &mut promises {
            wait::until(
                RECOVERED_WITHIN,
                "a session resumes with its quorum",
                || {
                    let resumed = call("with a quorum", node, Some(&promise.id));
                    let judged = promise.judge(&resumed);
                    judged.unwrap_or_else(|wrong| panic!("{wrong}"));
                    (resumed.code() == 0).then_some(())
                },
            );
        }
    }
}

#[test]
fn c_rsm_8_a_resume_outlives_its_old_hold() {
    let _turn = turn();
    let (cluster, killed, living) = start();
    let Some(client) = Client::start() else {
        return;
    };
    let function = Function::create(&cluster, "one", &["--slots", "1"]);
    let Some(worker) = Worker::start("one-worker", &cluster.data()) else {
        return;
    };
    let _sidecar = Sidecar::attach(&cluster, &function, "one", HOME, &worker);
    for (channel, node) in [
        ("first", &living[0]),
        ("back", &living[1]),
        ("next", &living[2]),
    ] {
        client.connect(channel, &node.client);
    }
    let asks = [("x-nvcf-reconnect-window-secs", "8")];
    let first = client.echo("first", &function.keys(&asks), "first");
    let id = first.session();
    learns_of(&cluster, &living[1], &id);
    client.close("first");
    kill(&cluster, &killed);
    let back = function.keys(&[("nvcf-reqid", &id)]);
    let mut calls = 1;
    wait::until(RECOVERED_WITHIN, "it resumes without a quorum", || {
        let call = client.echo("back", &back, "back");
        assert!([0, 14].contains(&call.code()), "{call:?}");
        calls += i64::from(call.code() == 0);
        let seen = groups::seen(&living[1].admin, &cluster.ready().admin_token)?;
        (call.code() == 0 && !seen[HOME].connected).then_some(())
    });

    start_again(&cluster, &killed);
    // Another client waits for the only slot for longer than the old window has left.
    wait::until(RECOVERED_WITHIN, "the group takes opens again", || {
        let next = client.begin_echo("next", "Unary", &function.keys(&[]), "next", 20.0);
        let next = next.call();
        assert!([4, 14].contains(&next.code()), "{next:?}");
        (next.code() == 4).then_some(())
    });
    let call = client.echo("back", &back, "still");
    assert_eq!(call.json()["count"], calls + 1, "{call:?}");
    assert_eq!(call.session(), id);
    let session = cluster.ask(&["session", "show", &id]);
    assert_eq!(session["entered_at"], serde_json::json!([living[1].name]));
}
