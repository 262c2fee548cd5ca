//! Which way a tunnel takes where there are several: straight to its node, also in a burst, unless a relay is faster.

use crate::recorder::Recorder;
use crate::relays::total;
use crate::support::client::{Client, keys};
use crate::support::cluster::{self, Cluster, Node};
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, Worker, attached};
use crate::support::{all_turns, raw, turn, wait};
use pontoon_net::clock;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

/// How long the direct way must have been slow before a sidecar tries a relay.
const FAR_FOR: Duration = Duration::from_secs(10);

/// The number of clients that come at once.
const HUNDREDS: usize = 300;

/// Calls from this many clients at once, each in its session or in a new one; the sessions.
#[track_caller]
fn come_at_once(cluster: &Cluster, at: &Node, sessions: &[String]) -> Vec<String> {
    std::thread::scope(|all| {
        let calls = sessions.iter().map(|session| {
            all.spawn(move || {
                let of_session = [("nvcf-reqid", session.as_str())];
                let more: &[_] = if session.is_empty() { &[] } else { &of_session };
                let keys = keys(cluster, more);
                let answer = raw::exchange(&at.client, "GET", "/v2/health/live", &keys);
                assert_eq!(answer.status, 200, "{answer:?}");
                answer.header("nvcf-reqid").to_owned()
            })
        });
        let calls: Vec<_> = calls.collect();
        let calls = calls.into_iter().map(|call| call.join().expect("a call"));
        calls.collect()
    })
}

#[test]
fn tunnels_of_hundreds_who_come_at_once_are_direct() {
    let _turns = all_turns();
    let slots = HUNDREDS.to_string();
    let cluster = Cluster::start_in(&cluster::folder(), &["--tls", "--slots", &slots]);
    let nodes = &cluster.ready().nodes;
    come_at_once(&cluster, &nodes[0], &vec![String::new(); HUNDREDS]);
    assert_eq!(total(nodes, "pontoon_relays_total{result=\"ok\"}"), 0.0);
}

#[test]
fn c_rsm_1_hundreds_whose_node_dies_resume_at_once_in_a_region_far_away() {
    let _turn = turn();
    let slots = HUNDREDS.to_string();
    let more = ["--rtt", "80ms", "--slots", &slots];
    let cluster = Cluster::start_in(&cluster::folder(), &more);
    let _logs = cluster.logs_on_panic();
    let nodes = &cluster.ready().nodes;
    let sessions = come_at_once(&cluster, &nodes[0], &vec![String::new(); HUNDREDS]);
    cluster.kill_node(&nodes[0].name);
    let resumed = come_at_once(&cluster, &nodes[1], &sessions);
    assert_eq!(resumed, sessions);
    // A few tunnels may try whether the way through the third region is shorter.
    let detours = total(&nodes[2..], "pontoon_relays_total{result=\"ok\"}");
    assert!(detours < HUNDREDS as f64 / 10.0, "{detours} go through it");
}

/// A cluster without sidecars. The address that all nodes advertise leads to the third one, by the way that is returned.
fn with_a_way_to_the_third_node(more: &[&str]) -> (Cluster, Recorder) {
    let target = Arc::new(OnceLock::new());
    let direct = Recorder::towards(&target);
    let advertised = ("PONTOON__ADVERTISE__WORKER", &*direct.address);
    let cluster = Cluster::start_with(&cluster::folder(), more, &[advertised]);
    cluster.stop_sidecars();
    let third = cluster.ready().nodes[2].worker.clone();
    target.set(third).expect("set once");
    (cluster, direct)
}

#[test]
fn k_con_3_a_node_that_is_slow_for_a_moment_gets_its_tunnels_directly() {
    let _turn = turn();
    let (cluster, direct) = with_a_way_to_the_third_node(&["--tls"]);
    let (nodes, logs) = (&cluster.ready().nodes, cluster.data().join("logs"));
    let Some((worker, client)) = Worker::start("patient", &logs).zip(Client::start()) else {
        return;
    };
    let function = Function::create(&cluster, "patient", &["--slots", "16"]);
    let relays = [&*nodes[0].worker, &*nodes[1].worker];
    let (region, key) = (&nodes[2].region, &function.worker_key);
    let mut command = Sidecar::knowing(&relays, "patient", region, &worker.address, key);
    command.args(["--spare-tunnels", "0", "--ca-file"]);
    let _sidecar = Process::start("patient-sidecar", &logs, command.arg(cluster.ca()));
    attached(&cluster, "patient", 2);
    let relayed = || total(nodes, "pontoon_relays_total{result=\"ok\"}");
    let before = relayed();
    // After the first tunnel, the handshake of TLS takes longer than the head start.
    for (channel, slow_ms) in [("first", 0), ("second", 100), ("third", 100)] {
        direct.slow(Duration::from_millis(slow_ms));
        client.connect(channel, &nodes[2].client);
        client.echo(channel, &function.keys(&[]), "?").session();
        assert_eq!(relayed(), before, "{channel}");
    }
}

/// By which way the tunnels of so many new sessions at the third node come, from the first that is relayed: `direct`, or a
/// relaying node's name. The sidecar is a fresh one, whose bytes take so long to the first two nodes.
fn ways(
    cluster: &Cluster,
    client: &Client,
    direct: &Recorder,
    name: &str,
    to_relays: Duration,
    count: usize,
) -> Option<Vec<String>> {
    let folder = cluster.data().join("logs");
    let worker = Worker::start(name, &folder)?;
    let function = Function::create(cluster, name, &["--slots", "256"]);
    let (relays, entry) = cluster.ready().nodes.split_at(2);
    let recorders: Vec<Recorder> = relays
        .iter()
        .map(|node| Recorder::start(&node.worker))
        .collect();
    for recorder in &recorders {
        recorder.slow(to_relays);
    }
    let known: Vec<&str> = recorders.iter().map(|one| &*one.address).collect();
    let (region, key) = (&relays[0].region, &function.worker_key);
    let mut command = Sidecar::knowing(&known, name, region, &worker.address, key);
    // They try ways as well, and are not counted here.
    command.args(["--spare-tunnels", "0"]);
    let _sidecar = Process::start(&format!("{name}-sidecar"), &folder, &mut command);
    // At both relays and at the entry node: it reaches no others.
    attached(cluster, name, 3);
    let came_by = |number: usize| {
        let channel = format!("{name} {number}");
        client.connect(&channel, &entry[0].client);
        let id = client.echo(&channel, &function.keys(&[]), "?").session();
        let seen = |recorder: &Recorder| recorder.header(&id, "X-Request-ID").is_some();
        let relayed = recorders.iter().position(seen);
        assert_ne!(seen(direct), relayed.is_some(), "one way only");
        relayed.map_or("direct".to_owned(), |at| relays[at].name.clone())
    };
    let (began, mut numbers) = (clock::now(), 0..);
    let first = wait::until(3 * FAR_FOR, "a relay is tried", || {
        numbers.next().map(came_by).filter(|way| way != "direct")
    });
    assert!(began.elapsed() >= FAR_FOR, "{:?}", began.elapsed());
    let later = numbers.map(came_by);
    Some(std::iter::once(first).chain(later).take(count).collect())
}

#[test]
fn k_con_3_measured_round_trips_decide_between_the_direct_way_and_a_relay() {
    let _turn = turn();
    // Within a region no node has another one make its tunnels, however far a busy machine makes it seem.
    let (cluster, direct) = with_a_way_to_the_third_node(&["--nodes-per-region", "3"]);
    let Some(client) = Client::start() else {
        return;
    };
    let nodes = &cluster.ready().nodes;
    let near = Duration::ZERO;
    let (far, farther) = (Duration::from_millis(75), Duration::from_millis(250));

    // The node itself is far and the relays are not.
    direct.slow(farther);
    let Some(came) = ways(&cluster, &client, &direct, "relays-near", near, 5) else {
        return;
    };
    println!("the direct way is slow: {came:?}");
    assert!(came.iter().all(|way| way != "direct"), "{came:?}");
    assert!(total(&nodes[..2], "pontoon_relays_total{result=\"ok\"}") >= 5.0);

    // The other way round: each relay is tried once, and is no better.
    direct.slow(far);
    let Some(came) = ways(&cluster, &client, &direct, "relays-far", farther, 5) else {
        return;
    };
    println!("the relays are slow: {came:?}");
    for relay in &nodes[..2] {
        assert!(came[..2].contains(&relay.name), "{came:?}");
    }
    assert_eq!(came[2..], ["direct", "direct", "direct"], "{came:?}");
}
