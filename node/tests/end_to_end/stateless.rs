//! Functions that keep nothing between calls: each call goes to a free worker, and the others wait their turn.

use crate::support::client::Client;
use crate::support::cluster::{Cluster, PONTOON};
use crate::support::member::free;
use crate::support::raw::{self, Answer};
use crate::support::worker::{Function, Sidecar, Worker, find};
use crate::support::{cli, ops, process::Process, python, wait};
use pontoon_net::socket::{self, TcpListener};
use pontoon_net::tasks::{self, Kind};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::thread;
use std::time::Duration;

/// A server whose calls take some seconds each; `None` where there is no Python.
fn busy(cluster: &Cluster, name: &str, seconds: &str) -> Option<Worker> {
    let mut command = Command::new(python::interpreter()?);
    let script = python::scripts().join("busy_worker.py");
    command.arg(script).args([name, seconds]);
    Some(Worker::run(
        name,
        &cluster.data().join("logs"),
        &mut command,
    ))
}

/// One call over a connection of its own.
fn call(address: &str, function: &Function, more: &[(&str, &str)]) -> Answer {
    raw::exchange(address, "POST", "/work", &function.keys_of_any(more))
}

/// What a worker said of a call that it answered.
#[track_caller]
fn said(answer: &Answer) -> Value {
    assert_eq!(answer.status, 200, "{answer:?}");
    serde_json::from_str(answer.text()).expect("JSON")
}

#[test]
fn c_any_1_callers_beyond_the_slots_wait_their_turn_and_no_worker_gets_more_than_it_has_slots() {
    let cluster = Cluster::shared();
    let function = Function::create(cluster, "crowded", &["--slots", "2", "--stateless"]);
    let workers = [("crowded-1", "us-east"), ("crowded-2", "eu-central")];
    let mut kept = Vec::new();
    for (name, region) in workers {
        let Some(worker) = busy(cluster, name, "0.1") else {
            return;
        };
        let sidecar = Sidecar::attach(cluster, &function, name, region, &worker);
        kept.push((worker, sidecar));
    }
    let nodes = &cluster.ready().nodes;
    let answers: Vec<Answer> = thread::scope(|scope| {
        let callers = (0..30).map(|number: usize| {
            let (node, function) = (&nodes[number % nodes.len()], &function);
            scope.spawn(move || call(&node.client, function, &[]))
        });
        let callers: Vec<_> = callers.collect();
        let ended = callers.into_iter().map(|caller| caller.join());
        ended.map(|answer| answer.expect("an answer")).collect()
    });
    let (mut ids, mut served) = (BTreeSet::new(), BTreeMap::new());
    for answer in &answers {
        let said = said(answer);
        assert!(said["most"].as_u64() <= Some(2), "{said}");
        let id = answer.header("nvcf-reqid").to_owned();
        assert_eq!(said["call"], *id);
        assert_eq!(answer.header("set-cookie"), "");
        ids.insert(id);
        *served.entry(said["worker"].to_string()).or_insert(0) += 1;
    }
    assert_eq!((ids.len(), served.len()), (30, 2), "{served:?}");
    // Nothing of it is left.
    let sessions = cluster.ask(&["session", "list"]);
    let sessions = sessions.as_array().expect("a list").iter();
    let of_it = sessions.filter(|one| one["version_id"] == *function.version);
    assert_eq!(of_it.count(), 0);
    // An id of a call leads nowhere, and is no reason to refuse the next one.
    let id = ids.first().expect("ids");
    let again = call(&nodes[0].client, &function, &[("nvcf-reqid", id)]);
    assert_ne!(said(&again)["call"], **id);
}

#[test]
fn c_err_17_a_session_without_a_call_is_refused() {
    let cluster = Cluster::shared();
    let function = Function::create(cluster, "unkept", &["--stateless"]);
    let address = cluster.client_address("us-east");
    for method in ["POST", "DELETE"] {
        let keys = function.keys(&[("x-nvcf-absorb", "true")]);
        let absorbed = raw::exchange(address, method, "/", &keys);
        assert_eq!(absorbed.status, 400);
        assert_eq!(absorbed.text(), "this function keeps no sessions");
    }
}

#[test]
fn c_any_2_grpc_calls_of_all_kinds_go_to_any_worker() {
    let cluster = Cluster::shared();
    let logs = cluster.data().join("logs");
    let Some((worker, client)) = Worker::start("anywhere", &logs).zip(Client::start()) else {
        return;
    };
    let function = Function::create(cluster, "anywhere", &["--slots", "8", "--stateless"]);
    let _sidecar = Sidecar::attach(cluster, &function, "anywhere", "us-west", &worker);
    let mut ids = BTreeSet::new();
    for node in &cluster.ready().nodes {
        client.connect(&node.name, &node.client);
        for _ in 0..3 {
            let call = client.echo(&node.name, &function.keys(&[]), "hello");
            assert_eq!(call.json()["message"], "hello");
            ids.insert(call.session());
        }
        let stream = super::workers::Stream::open(&client, &node.name, &function.keys(&[]));
        stream.echoes("more");
        stream.ends_well();
    }
    assert_eq!(ids.len(), 3 * cluster.ready().nodes.len());
}

#[test]
fn c_any_3_a_killed_worker_costs_only_the_calls_that_had_reached_it() {
    let cluster = Cluster::shared();
    let function = Function::create(cluster, "mortal", &["--slots", "3", "--stateless"]);
    let start = |name: &str| {
        let worker = busy(cluster, name, "0.05")?;
        let sidecar = Sidecar::attach(cluster, &function, name, "us-east", &worker);
        Some((worker, sidecar))
    };
    let Some((first, second)) = start("mortal-1").zip(start("mortal-2")) else {
        return;
    };
    let (stop, nodes) = (AtomicBool::new(false), &cluster.ready().nodes);
    let served = |name: &str| {
        let worker = find(cluster, name).expect("it is attached");
        worker["slots_used"].as_u64() > Some(0)
    };
    let answered = &AtomicU32::new(0);
    let lost: u32 = thread::scope(|scope| {
        let callers = (0..10).map(|number: usize| {
            let (node, function, stop) = (&nodes[number % 2], &function, &stop);
            scope.spawn(move || {
                let mut lost = 0;
                while !stop.load(Ordering::Relaxed) {
                    match call(&node.client, function, &[]).status.as_u16() {
                        200 => drop(answered.fetch_add(1, Ordering::Relaxed)),
                        502 => lost += 1,
                        other => panic!("answered with {other}"),
                    }
                }
                lost
            })
        });
        let callers: Vec<_> = callers.collect();
        let busy = || (served("mortal-1") && served("mortal-2")).then_some(());
        wait::until(Duration::from_secs(20), "both have calls", busy);
        first.0.process().signal(Signal::KILL);
        wait::until(Duration::from_secs(20), "its death is known", || {
            let worker = find(cluster, "mortal-1");
            worker
                .is_none_or(|worker| worker["state"] != "ready")
                .then_some(())
        });
        let enough = answered.load(Ordering::Relaxed) + 50;
        let goes_on = || (answered.load(Ordering::Relaxed) > enough).then_some(());
        let went_on = wait::within(Duration::from_secs(20), goes_on);
        stop.store(true, Ordering::Relaxed);
        assert!(went_on.is_some(), "the other worker answers");
        let ended = callers.into_iter().map(|caller| caller.join());
        ended.map(|lost| lost.expect("a count")).sum()
    });
    // Its connections close one by one, and each slot may get one more call meanwhile.
    let answered = answered.load(Ordering::Relaxed);
    assert!(lost <= 2 * 3, "{answered} answered, {lost} lost");
    // One that was sent to another worker counts once.
    let series = format!(
        "function_request_total{{function_id=\"{}\",function_version_id=\"{}\",nca_id=\"{}\"}}",
        function.function, function.version, function.tenant
    );
    let counted = nodes.iter().map(|node| ops::series(&node.ops, &series));
    assert_eq!(counted.sum::<f64>(), f64::from(answered + lost));
    drop(second);
}

#[test]
fn c_any_4_a_sidecar_that_stops_costs_no_call() {
    let cluster = Cluster::shared();
    let function = Function::create(cluster, "leaving", &["--slots", "2", "--stateless"]);
    let start = |name: &str| {
        let worker = busy(cluster, name, "0.05")?;
        let sidecar = Sidecar::attach(cluster, &function, name, "us-east", &worker);
        Some((worker, sidecar))
    };
    let Some((leaves, _stays)) = start("leaving-1").zip(start("leaving-2")) else {
        return;
    };
    let (stop, node) = (AtomicBool::new(false), &cluster.ready().nodes[0]);
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| {
                while !stop.load(Ordering::Relaxed) {
                    let answer = call(&node.client, &function, &[]);
                    assert_eq!(answer.status, 200, "{answer:?}");
                }
            });
        }
        wait::hold_up(Duration::from_millis(500));
        leaves.1.process().signal(Signal::TERM);
        let ended = leaves.1.process().wait(Duration::from_secs(20));
        stop.store(true, Ordering::Relaxed);
        assert!(ended.success(), "{ended}");
    });
}

#[test]
fn c_any_5_calls_that_say_the_same_in_the_header_of_their_version_meet_the_same_worker() {
    let cluster = Cluster::shared();
    let affinity = ["--slots", "8", "--stateless", "--affinity", "header:X-User"];
    let function = Function::create(cluster, "cached", &affinity);
    let versions = cluster.ask(&["version", "list", "--function", &function.function]);
    assert_eq!(versions[0]["policy"]["affinity"], "header:x-user");
    let mut kept = Vec::new();
    for name in ["cached-1", "cached-2", "cached-3"] {
        let Some(worker) = busy(cluster, name, "0") else {
            return;
        };
        let sidecar = Sidecar::attach(cluster, &function, name, "us-east", &worker);
        kept.push((worker, sidecar));
    }
    let nodes = &cluster.ready().nodes;
    // The workers that serve a user's calls, which all say something else in the usual header.
    let meets = |user: &str| {
        let calls = (0..12).map(|turn: usize| {
            let keys = [("x-user", user), ("x-pontoon-affinity", &*turn.to_string())];
            let answer = call(&nodes[turn % nodes.len()].client, &function, &keys);
            said(&answer)["worker"].to_string()
        });
        calls.collect::<BTreeSet<String>>()
    };
    let long = "x".repeat(10_000);
    let users = [
        "ada", "bob", "cyd", "dan", "eve", "fay", "gus", "hal", &long,
    ];
    // A node that has just met the function may not know all workers.
    let meets_one = |user| {
        wait::until(Duration::from_secs(10), "one worker serves a user", || {
            let met = meets(user);
            (met.len() == 1).then_some(met)
        })
    };
    let met: BTreeSet<_> = users.into_iter().flat_map(meets_one).collect();
    assert!(met.len() > 1, "{met:?}");
    // Who says nothing is not kept together.
    assert!(meets("").len() > 1);
}

#[test]
fn a_core_that_has_many_calls_gets_a_tunnel_of_its_own() {
    let cluster = Cluster::shared();
    let logs = cluster.data().join("logs");
    let Some((worker, client)) = Worker::start("by-core", &logs).zip(Client::start()) else {
        return;
    };
    let function = Function::create(cluster, "by-core", &["--slots", "8", "--stateless"]);
    let _sidecar = Sidecar::attach(cluster, &function, "by-core", "us-east", &worker);
    let cores = thread::available_parallelism().map_or(1, usize::from);
    let (mut connections, mut tunnels) = (0, BTreeSet::new());
    // A node gives each connection to the core that has the fewest.
    wait::until(Duration::from_secs(30), "two cores have tunnels", || {
        connections += 1;
        let name = connections.to_string();
        client.connect(&name, &cluster.ready().nodes[0].client);
        for _ in 0..80 {
            let call = client.echo(&name, &function.keys(&[]), "hello");
            tunnels.insert(call.json()["peer"].to_string());
        }
        (tunnels.len() >= cores.min(2)).then_some(())
    });
}

/// A web server that speaks HTTP/2, and closes the connection of whoever asks for `/breaks` once it has answered. Others get
/// an answer that takes a second.
async fn fragile(listener: TcpListener) {
    while let Ok((stream, _)) = listener.accept().await {
        tasks::spawn(Kind::Worker, "connection", async move {
            let mut http2 = h2::server::handshake(stream).await.expect("HTTP/2");
            while let Some(Ok((request, mut respond))) = http2.accept().await {
                let breaks = request.uri().path() == "/breaks";
                let mut body = respond
                    .send_response(http::Response::new(()), breaks)
                    .expect("a caller");
                if breaks {
                    let gone = http2.accept();
                    let _flushed = tokio::time::timeout(Duration::from_millis(20), gone).await;
                    return;
                }
                tasks::spawn(Kind::Worker, "answer", async move {
                    let mut pace = tokio::time::interval(Duration::from_millis(100));
                    for part in 0..10 {
                        pace.tick().await;
                        let _or_gone = body.send_data("part ".into(), part == 9);
                    }
                });
            }
        });
    }
}

#[test]
fn a_web_server_that_closes_a_connection_for_one_call_costs_no_other_caller_its_own() {
    let cluster = Cluster::shared();
    let function = Function::create(cluster, "fragile", &["--slots", "8", "--stateless"]);
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let bound = runtime.block_on(socket::listen("a test", "127.0.0.1:0"));
    let listener = bound.expect("a port");
    let address = listener.local_addr().expect("its address").to_string();
    runtime.spawn(fragile(listener));
    let logs = cluster.data().join("logs");
    let key = &function.worker_key;
    let mut sidecar = Sidecar::command(cluster, "fragile", "us-east", &address, key);
    let _sidecar = Process::start("fragile-sidecar", &logs, &mut sidecar);
    let node = &cluster.ready().nodes[0].client;
    let ask = |path| raw::exchange(node, "GET", path, &function.keys_of_any(&[]));
    thread::scope(|scope| {
        let slow = scope.spawn(|| ask("/stays"));
        while !slow.is_finished() {
            assert_eq!(ask("/breaks").status, 200);
        }
        let slow = slow.join().expect("an answer");
        assert_eq!(slow.text(), "part ".repeat(10));
    });
}

#[test]
fn what_only_sessions_have_is_refused_with_the_reason() {
    let cluster = Cluster::shared();
    let function = Function::create(cluster, "plainly", &["--stateless"]);
    let create = |more: &[&str]| {
        let mut all = vec!["version", "create", "--stateless", "--function"];
        all.push(&function.function);
        all.extend_from_slice(more);
        cli::pontoon(&cluster.admin(), &cluster.ready().admin_token, &all)
    };
    for flags in [["--pin", "never"], ["--window", "60s"]] {
        let said = cli::fail(64, &mut create(&flags));
        assert!(
            said.contains(flags[0]) && said.contains("--stateless"),
            "{said}"
        );
    }
    let said = cli::fail(64, &mut create(&["--affinity", "header:keep-alive"]));
    assert!(said.contains("can't follow keep-alive"), "{said}");
    let logs = cluster.data().join("logs");
    let (worker, key) = (free(), &function.worker_key);
    let mut command = Sidecar::command(cluster, "recycled", "us-east", &worker, key);
    command.args([
        "--recycle",
        "--",
        PONTOON,
        "demo-worker",
        "--listen",
        &worker,
    ]);
    let sidecar = Process::start("recycled-sidecar", &logs, &mut command);
    sidecar.wait(Duration::from_secs(30));
    assert!(
        sidecar.output().contains("without --recycle"),
        "{}",
        sidecar.output()
    );
}
