//! Tunnels that don't land where they are wanted: CONNECTs at other nodes, and sidecars that reach
//! nothing but a load balancer.
//!
//! All nodes advertise a worker port that nobody has, so a sidecar's only way to a node is the address
//! through which it is attached to one.

use crate::recorder::Recorder;
use crate::support::client::{Call, Client, keys};
use crate::support::cluster::{self, Cluster, Node, PONTOON, RECOVERED_WITHIN};
use crate::support::member::free;
use crate::support::ops::{self, series};
use crate::support::peer::relay_refused;
use crate::support::process::{Process, send};
use crate::support::worker::{Function, Sidecar, Worker, attached, find};
use crate::support::{cli, haproxy, raw, turn, wait};
use pontoon_proto::id::{NodeBoot, NodeId};
use pontoon_proto::ticket::Ticket;
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::time::Duration;

/// Where no sidecar can reach a node.
const NOWHERE: (&str, &str) = ("PONTOON__ADVERTISE__WORKER", "127.0.0.1:1");

/// How long counters may take to show what has happened.
const SHOWN_WITHIN: Duration = Duration::from_secs(10);

fn start(more: &[&str]) -> Cluster {
    let arguments = [&["--slots", "64"], more].concat();
    Cluster::start_with(&cluster::folder(), &arguments, &[NOWHERE])
}

/// A series, added up over nodes.
pub fn total(nodes: &[Node], name: &str) -> f64 {
    nodes.iter().map(|node| series(&node.ops, name)).sum()
}

/// Waits until no session's tunnel is left at any node, relayed or not.
#[track_caller]
fn nothing_is_left(nodes: &[Node], within: Duration) {
    let (mut carried, mut relayed, mut spare) = (0.0, 0.0, 0.0);
    let gone = wait::within(within, || {
        carried = total(nodes, "nvcf_grpc_proxy_service_worker_connections_active");
        relayed = total(nodes, "pontoon_relays_active");
        // Those that wait for a session may be relayed, too.
        spare = total(nodes, "pontoon_spare_tunnels");
        (carried == 0.0 && relayed <= spare).then_some(())
    });
    let left = format!("{carried} tunnels, {relayed} relays with {spare} spare tunnels");
    assert!(gone.is_some(), "still there: {left}");
}

/// What a CONNECT with this ticket is answered at a worker port.
#[track_caller]
fn present(node: &Node, ticket: &str, id: &str) -> String {
    let head = format!(
        "CONNECT /v1/proxy HTTP/1.1\r\nhost: x\r\nauthorization: Bearer {ticket}\r\n\
         x-request-id: {id}\r\n\r\n"
    );
    ops::exchange(&node.worker, &head).expect("an answer")
}

#[test]
fn k_con_3_a_connect_that_lands_on_another_node_reaches_the_right_worker() {
    let _turn = turn();
    let cluster = start(&["--workers-per-region", "2"]);
    let Some(client) = Client::start() else {
        return;
    };
    let nodes = &cluster.ready().nodes;
    let mut sessions = Vec::new();
    for node in nodes {
        for number in 0..8 {
            let channel = format!("{} {number}", node.name);
            client.connect(&channel, &node.client);
            let call = client.sum(&channel, &keys(&cluster, &[]), 1);
            let worker = call.answer()["worker"].as_str().expect("text").to_owned();
            sessions.push((call.session(), worker));
            client.close(&channel);
        }
    }
    for node in nodes {
        client.connect(&node.name, &node.client);
        for (id, worker) in &sessions {
            let call = client.sum(&node.name, &keys(&cluster, &[("nvcf-reqid", id)]), 1);
            assert_eq!(call.answer()["worker"], worker.as_str());
            assert_eq!(call.session(), *id);
        }
    }
    let last = keys(&cluster, &[("nvcf-reqid", &sessions[0].0)]);
    let call = client.sum(&nodes[0].name, &last, 1);
    assert_eq!(call.answer()["sum"], 5, "one worker counted all of it");
    let relayed = total(nodes, "pontoon_relays_total{result=\"ok\"}");
    assert!(relayed > 0.0, "nothing was relayed");
    for result in ["refused", "unreachable", "unknown_node", "limited"] {
        let name = format!("pontoon_relays_total{{result=\"{result}\"}}");
        assert_eq!(total(nodes, &name), 0.0, "{result}");
    }
    drop(client);
    // A tunnel waits for 10 s with a session that nobody uses. One that is cut with its session may end in another way.
    wait::until(2 * SHOWN_WITHIN, "a relay ends in good order", || {
        let ended = total(nodes, "pontoon_relays_closed_total{reason=\"finished\"}");
        (ended > 0.0).then_some(())
    });
    for (id, _) in &sessions {
        cluster.ask(&["session", "end", id]);
    }
    nothing_is_left(nodes, SHOWN_WITHIN);
}

#[test]
fn k_con_3_relays_work_between_nodes_with_tls() {
    let _turn = turn();
    let cluster = start(&["--tls"]);
    let Some(client) = Client::start() else {
        return;
    };
    let nodes = &cluster.ready().nodes;
    for node in nodes {
        client.connect(&node.name, &node.client);
        let call = client.sum(&node.name, &keys(&cluster, &[]), 1);
        assert_eq!(call.answer()["sum"], 1);
    }
    // One worker per region, each attached at two of the three nodes: open, and stay, until one is relayed.
    let mut channels = 0..;
    wait::until(RECOVERED_WITHIN, "a tunnel is relayed", || {
        let channel = format!("more {}", channels.next().unwrap_or_default());
        client.connect(&channel, &nodes[0].client);
        client.sum(&channel, &keys(&cluster, &[]), 1).answer();
        (total(nodes, "pontoon_relays_total{result=\"ok\"}") > 0.0).then_some(())
    });
}

/// A cluster with an echo worker that is attached through recorders at two nodes, and its function. Only its sessions have
/// tunnels: spare ones would be relayed, too.
struct Recorded {
    cluster: Cluster,
    function: Function,
    recorders: Vec<(String, Recorder)>,
    _sidecar: Process,
    _worker: Worker,
}

impl Recorded {
    /// `None` where there is no Python.
    fn start() -> Option<Recorded> {
        let cluster = start(&[]);
        cluster.stop_sidecars();
        let folder = cluster.data().join("logs");
        let worker = Worker::start("echo", &folder)?;
        let function = Function::create(&cluster, "echo", &["--slots", "8"]);
        let nodes = &cluster.ready().nodes[..2];
        let recorders: Vec<_> = nodes
            .iter()
            .map(|node| (node.name.clone(), Recorder::start(&node.worker)))
            .collect();
        let ways: Vec<&str> = recorders.iter().map(|(_, r)| r.address.as_str()).collect();
        // Of the entry node's region: on a busy machine that node takes others for far, and has them make its tunnels.
        let (region, key) = (&cluster.ready().nodes[2].region, &function.worker_key);
        let mut command = Sidecar::knowing(&ways, "echo", region, &worker.address, key);
        command.args(["--spare-tunnels", "0"]);
        let sidecar = Process::start("echo-sidecar", &folder, &mut command);
        attached(&cluster, "echo", 2);
        Some(Recorded {
            cluster,
            function,
            recorders,
            _sidecar: sidecar,
            _worker: worker,
        })
    }

    /// The node where the worker is not attached.
    fn entry(&self) -> &Node {
        &self.cluster.ready().nodes[2]
    }

    fn header(&self, id: &str, name: &str) -> String {
        let mut recorders = self.recorders.iter();
        let found = recorders.find_map(|(_, recorder)| recorder.header(id, name));
        found.expect("its CONNECT was seen")
    }
}

/// A session whose tunnel is relayed, with its client on the channel `entry`.
struct Begun {
    recorded: Recorded,
    client: Client,
    first: Call,
}

impl Begun {
    /// `None` where there is no Python.
    fn start() -> Option<Begun> {
        let recorded = Recorded::start()?;
        let client = Client::start()?;
        client.connect("entry", &recorded.entry().client);
        let first = client.echo("entry", &recorded.function.keys(&[]), "one");
        Some(Begun {
            recorded,
            client,
            first,
        })
    }
}

/// A later call is of the same session, at a worker that remembers the first.
#[track_caller]
fn goes_on(first: &Call, again: &Call) {
    assert_eq!(again.session(), first.session());
    let count = |call: &Call| call.json()["count"].as_i64();
    assert!(count(again) > count(first), "one memory");
}

#[test]
fn k_con_2_h_25_used_unknown_and_older_tickets_are_refused_through_a_relay() {
    let _turn = turn();
    let Some(recorded) = Recorded::start() else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let entry = recorded.entry();
    let (one, other) = (
        &recorded.cluster.ready().nodes[0],
        &recorded.cluster.ready().nodes[1],
    );
    client.connect("entry", &entry.client);
    let many = "x".repeat(1 << 20);
    let call = client.echo("entry", &recorded.function.keys(&[]), &many);
    assert_eq!(call.json()["message"], many.as_str(), "bytes both ways");
    let id = call.session();
    let ticket = recorded.header(&id, "Authorization");
    let issuer = Ticket::parse(&ticket).expect("a ticket").issuer;

    let refused = |answer: &str| {
        assert!(answer.starts_with("HTTP/1.1 403 "), "{answer}");
        let text = "HTTP CONNECT request is missing valid auth";
        assert!(answer.ends_with(text), "{answer}");
    };
    let counted = |label: &str| {
        let name = "nvcf_grpc_proxy_service_worker_connect_total";
        series(&entry.ops, &format!("{name}{{result=\"{label}\"}}"))
    };
    let before = (counted("used"), counted("rejected_token_unknown"));
    refused(&present(one, &ticket, &id));
    refused(&present(other, &ticket, &id));
    let made_up = |issuer| {
        let nonce = [7; 16];
        Ticket { issuer, nonce }.encode()
    };
    refused(&present(one, &made_up(issuer), &id));
    let after = (counted("used"), counted("rejected_token_unknown"));
    assert_eq!(after, (before.0 + 2.0, before.1 + 1.0));
    let boot = issuer.boot;
    let nobody = NodeBoot {
        node: NodeId(4_000),
        boot,
    };
    refused(&present(one, &made_up(nobody), &id));

    recorded.cluster.kill_node(&entry.name);
    let answer = wait::until(
        RECOVERED_WITHIN,
        "the entry node is known to be gone",
        || {
            let answer = present(one, &ticket, &id);
            answer.starts_with("HTTP/1.1 502 ").then_some(answer)
        },
    );
    assert!(answer.ends_with("can't be reached from here"), "{answer}");
    recorded.cluster.start_again(&entry.name);
    wait::until(RECOVERED_WITHIN, "the entry node judges again", || {
        let answer = present(one, &ticket, &id);
        answer.starts_with("HTTP/1.1 403 ").then_some(())
    });
    let unknown = series(
        &recorded.cluster.now().node(&entry.name).ops,
        "nvcf_grpc_proxy_service_worker_connect_total{result=\"rejected_token_unknown\"}",
    );
    assert!(unknown >= 1.0, "the new process does not know it");
}

#[test]
fn k_con_3_a_relay_goes_one_hop_and_never_on_to_the_node_that_issued_its_ticket() {
    let _turn = turn();
    let Some(Begun {
        recorded, first, ..
    }) = Begun::start()
    else {
        return;
    };
    let (cluster, entry, id) = (&recorded.cluster, recorded.entry(), first.session());
    let ticket = recorded.header(&id, "Authorization");
    let third = &cluster.ready().nodes[0];
    let judged = |node: &Node| {
        ["accepted", "used", "rejected_token_unknown"].map(|result| {
            let name = "nvcf_grpc_proxy_service_worker_connect_total";
            series(&node.ops, &format!("{name}{{result=\"{result}\"}}"))
        })
    };
    let [ok, used, unknown] = judged(entry);
    // Each judges it by its own table: the node that issued it, and one that would relay a CONNECT with it.
    assert_eq!(relay_refused(cluster, entry, &ticket, &id), "used");
    assert_eq!(judged(entry), [ok, used + 1.0, unknown]);
    assert_eq!(relay_refused(cluster, third, &ticket, &id), "unknown");
    assert_eq!(judged(entry), [ok, used + 1.0, unknown], "nobody asked it");
    let answer = present(third, &ticket, &id);
    assert!(answer.starts_with("HTTP/1.1 403 "), "{answer}");
    assert_eq!(
        judged(entry),
        [ok, used + 2.0, unknown],
        "a CONNECT goes on"
    );
}

#[test]
fn o_drn_1_a_node_that_is_told_to_stop_waits_for_the_streams_that_it_relays() {
    let _turn = turn();
    let Some(Begun {
        recorded,
        client,
        first,
    }) = Begun::start()
    else {
        return;
    };
    let (cluster, function) = (&recorded.cluster, &recorded.function);
    let id = first.session();
    let mut recorders = recorded.recorders.iter();
    let (relaying, _) = recorders
        .find(|(_, recorder)| recorder.header(&id, "Authorization").is_some())
        .expect("its CONNECT was seen");
    let relaying = cluster.ready().node(relaying);
    let keys = function.keys(&[("nvcf-reqid", &id)]);
    client.run(json!({
        "do": "stream_open", "channel": "entry", "stream": "s", "method": "/test.Echo/Bidi",
        "metadata": keys,
    }));
    let echoes = |message: &str| {
        client.run(json!({"do": "stream_send", "stream": "s", "message": message}));
        let echoed = client.run(json!({"do": "stream_next", "stream": "s"}));
        assert_eq!(echoed["message"], format!("echo {message}"));
    };
    echoes("a");

    send(relaying.pid, Signal::TERM);
    let token = &cluster.ready().admin_token;
    let entry = &recorded.entry().admin;
    wait::until(SHOWN_WITHIN, "it drains, and the entry node knows", || {
        let seen = cli::try_ask(entry, token, &["node", "show", &relaying.name])?;
        (seen["stage"] == "draining" && seen["relays"] == 1).then_some(())
    });
    // The next call of this session goes another way at once, and the stream stays where it is.
    wait::until(SHOWN_WITHIN, "new calls go another way", || {
        client.echo("entry", &keys, "two").answer();
        let (name, _) = recorded
            .recorders
            .iter()
            .find(|(name, _)| *name != relaying.name)?;
        let other = cluster.ready().node(name);
        (series(&other.ops, "pontoon_relays_active") > 0.0).then_some(())
    });
    echoes("b");
    assert!(cluster.runs(&relaying.name), "it waits");
    client.run(json!({"do": "stream_finish", "stream": "s"}));
    let ended = client.run(json!({"do": "stream_next", "stream": "s"}));
    assert_eq!(ended["code"], 0, "{ended}");
    // Far below its grace of 30 s.
    wait::until(SHOWN_WITHIN, "it ends", || {
        (!cluster.runs(&relaying.name)).then_some(())
    });
    goes_on(&first, &client.echo("entry", &keys, "three"));
    let retired =
        "nvcf_grpc_proxy_service_worker_connection_closed_total{reason=\"relay_leaving\"}";
    assert!(series(&recorded.entry().ops, retired) > 0.0);
}

#[test]
fn c_err_10_c_rsm_1_a_relaying_node_is_killed_and_only_the_stream_is_lost() {
    let _turn = turn();
    let Some(Begun {
        recorded,
        client,
        first,
    }) = Begun::start()
    else {
        return;
    };
    let (cluster, function) = (&recorded.cluster, &recorded.function);
    let id = first.session();
    let mut recorders = recorded.recorders.iter();
    let (relaying, _) = recorders
        .find(|(_, recorder)| recorder.header(&id, "Authorization").is_some())
        .expect("its CONNECT was seen");
    let keys = function.keys(&[("nvcf-reqid", &id)]);
    client.run(json!({
        "do": "stream_open", "channel": "entry", "stream": "s", "method": "/test.Echo/Bidi",
        "metadata": keys,
    }));
    client.run(json!({"do": "stream_send", "stream": "s", "message": "a"}));
    let echoed = client.run(json!({"do": "stream_next", "stream": "s"}));
    assert_eq!(echoed["message"], "echo a");

    cluster.kill_node(relaying);
    let ended = client.run(json!({"do": "stream_next", "stream": "s"}));
    // RST_STREAM with INTERNAL_ERROR, as grpcio shows it; never a clean end.
    assert_eq!(ended["code"], 13, "{ended}");
    let again = wait::until(RECOVERED_WITHIN, "the session goes on", || {
        let call = client.echo("entry", &keys, "two");
        (call.code() == 0).then_some(call)
    });
    goes_on(&first, &again);
}

#[test]
fn c_rsm_1_an_entry_node_is_killed_and_its_relays_end() {
    let _turn = turn();
    let Some(Begun {
        recorded,
        client,
        first,
    }) = Begun::start()
    else {
        return;
    };
    let (cluster, function) = (&recorded.cluster, &recorded.function);
    let entry = recorded.entry();
    let id = first.session();
    let others = &cluster.ready().nodes[..2];
    assert!(total(others, "pontoon_relays_active") >= 1.0);
    send(entry.pid, Signal::KILL);
    wait::until(SHOWN_WITHIN, "its relays end", || {
        (total(others, "pontoon_relays_active") == 0.0).then_some(())
    });
    let broke = total(
        others,
        "pontoon_relays_closed_total{reason=\"entry_broke\"}",
    );
    assert!(broke >= 1.0, "{broke}");
    client.connect("other", &others[1].client);
    let keys = function.keys(&[("nvcf-reqid", &id)]);
    let again = wait::until(RECOVERED_WITHIN, "the session resumes", || {
        let call = client.echo("other", &keys, "two");
        assert_ne!(call.code(), 5, "{call:?}");
        (call.code() == 0).then_some(call)
    });
    goes_on(&first, &again);
}

/// How many sessions go through the load balancers.
fn how_many() -> usize {
    let wanted = std::env::var("PONTOON_RELAYED_SESSIONS").ok();
    wanted.map_or(300, |text| text.parse().expect("a number"))
}

#[test]
fn k_att_2_c_rsm_1_sidecars_and_clients_that_reach_only_load_balancers_open_and_resume() {
    let _turn = turn();
    // Three of each when it is for long.
    let per_region = if how_many() > 300 { "3" } else { "2" };
    let cluster = start(&["--nodes-per-region", per_region]);
    let _logs = cluster.logs_on_panic();
    let folder = cluster.data().join("logs");
    let nodes = &cluster.ready().nodes;
    let regions: BTreeSet<&str> = nodes.iter().map(|node| node.region.as_str()).collect();
    let mut behind: Vec<Vec<&str>> = regions
        .iter()
        .map(|region| {
            let own = nodes.iter().filter(|node| node.region == *region);
            own.map(|node| node.worker.as_str()).collect()
        })
        .collect();
    behind.push(nodes.iter().map(|node| node.client.as_str()).collect());
    let fronts: Vec<String> = behind.iter().map(|_| free()).collect();
    let listed: Vec<_> = fronts.iter().map(String::as_str).zip(behind).collect();
    let Some(_haproxy) = haproxy::start_by("random", "haproxy", &folder, &listed) else {
        return;
    };
    let Some(client) = Client::start() else {
        return;
    };
    let (clients, workers) = fronts.split_last().expect("four fronts");
    let slots = how_many().div_ceil(regions.len()) + 16;
    let slots = slots.to_string();
    let function = Function::create(&cluster, "balanced", &["--slots", &slots]);
    let mut parts = Vec::new();
    let mut of_workers = Vec::new();
    for (region, front) in regions.iter().zip(workers) {
        let (name, address) = (format!("balanced-{region}"), free());
        let mut command = Command::new(PONTOON);
        command.args(["demo-worker", "--exit-with-stdin", "--listen", &address]);
        command.args(["--name", &name]);
        parts.push(Process::start(&name, &folder, &mut command));
        let (key, ops) = (&function.worker_key, free());
        let others = workers.iter().filter(|other| *other != front);
        let ways: Vec<&str> = [front]
            .into_iter()
            .chain(others)
            .map(String::as_str)
            .collect();
        let mut command = Sidecar::knowing(&ways, &name, region, &address, key);
        command.args(["--ops", &ops, "--on-end"]);
        command.arg(format!("http://{address}/session-ended"));
        let label = format!("{name}-sidecar");
        parts.push(Process::start(&label, &folder, &mut command));
        of_workers.push((name, address, ops));
    }
    for (name, ..) in &of_workers {
        attached(&cluster, name, 2);
    }

    let mut sessions: Vec<(String, String)> = Vec::new();
    let numbers: Vec<usize> = (0..how_many()).collect();
    for some in numbers.chunks(20) {
        let calls: Vec<_> = some
            .iter()
            .map(|number| {
                let channel = format!("open {number}");
                client.connect(&channel, clients);
                (client.begin_sum(&channel, &function.keys(&[]), 1), channel)
            })
            .collect();
        for (call, channel) in calls {
            let call = call.call();
            let worker = call.answer()["worker"].as_str().expect("text").to_owned();
            sessions.push((call.session(), worker));
            client.close(&channel);
        }
        // As many again resume at whatever node the load balancer gives them.
        let begun = sessions.len() - some.len();
        let calls: Vec<_> = (begun..sessions.len())
            .map(|at| {
                let channel = format!("resume {at}");
                client.connect(&channel, clients);
                let keys = function.keys(&[("nvcf-reqid", &sessions[at].0)]);
                (at, client.begin_sum(&channel, &keys, 1), channel)
            })
            .collect();
        for (at, call, channel) in calls {
            let call = call.call();
            let (id, worker) = &sessions[at];
            assert_eq!(call.answer()["worker"], worker.as_str(), "the right worker");
            assert_eq!(call.answer()["sum"], 2, "its own memory");
            assert_eq!(call.session(), *id);
            client.close(&channel);
            let keys = function.keys(&[("nvcf-reqid", id), ("x-nvcf-absorb", "true")]);
            let released = raw::exchange(clients, "DELETE", "/", &keys);
            assert_eq!(released.status.as_u16(), 200, "{released:?}");
        }
    }
    let ids: BTreeSet<&String> = sessions.iter().map(|(id, _)| id).collect();
    assert_eq!(ids.len(), how_many(), "each open has a session of its own");
    let mut by_worker: BTreeMap<&str, usize> = BTreeMap::new();
    for (_, worker) in &sessions {
        *by_worker.entry(worker).or_default() += 1;
    }
    let relayed = total(nodes, "pontoon_relays_total{result=\"ok\"}");
    println!("{relayed} tunnels were relayed; sessions by worker: {by_worker:?}");
    assert!(relayed > 0.0);
    for result in ["refused", "unreachable", "unknown_node", "limited"] {
        let name = format!("pontoon_relays_total{{result=\"{result}\"}}");
        assert_eq!(total(nodes, &name), 0.0, "{result}");
    }

    nothing_is_left(nodes, SHOWN_WITHIN);
    for (name, address, ops) in &of_workers {
        wait::until(SHOWN_WITHIN, "the worker forgets its sessions", || {
            let head = "GET /sessions HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
            let page = ops::exchange(address, head)?;
            let (_, body) = page.split_once("\r\n\r\n")?;
            let kept: Value = serde_json::from_str(body).ok()?;
            (kept["sessions"] == 0).then_some(())
        });
        wait::until(SHOWN_WITHIN, "no tunnel and no slot is in use", || {
            let worker = find(&cluster, name).expect("it is still there");
            let open = series(ops, "pontoon_sidecar_tunnels_open");
            (open == 0.0 && worker["slots_used"] == 0).then_some(())
        });
    }
}
