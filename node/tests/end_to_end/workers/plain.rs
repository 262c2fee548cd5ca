//! Tests that unmodified Node.js and Python servers serve HTTP, WebSockets and gRPC as workers, with HAProxy between clients
//! and nodes, and between sidecars and nodes.

use super::{Stream, relayed, shared};
use crate::support::client::Client;
use crate::support::cluster::Cluster;
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, Worker, attached};
use crate::support::{cli, haproxy, node, skipped};
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The timeout of a client program.
const ENDS_WITHIN: Duration = Duration::from_secs(60);

/// Load balancers in front of all worker ports and of all client ports.
struct Fronts {
    workers: String,
    clients: String,
    _haproxy: Process,
}

impl Fronts {
    /// Returns `None` if HAProxy isn't installed.
    fn start(cluster: &Cluster, name: &str) -> Option<Fronts> {
        let nodes = &cluster.ready().nodes;
        let workers = free();
        let clients = free();
        let fronts = [
            (&*workers, nodes.iter().map(|node| &*node.worker).collect()),
            (&*clients, nodes.iter().map(|node| &*node.client).collect()),
        ];
        let haproxy = haproxy::start(name, &cluster.data().join("logs"), &fronts)?;
        Some(Fronts {
            workers,
            clients,
            _haproxy: haproxy,
        })
    }
}

/// Makes one HTTP/1.1 call with curl. Returns the response headers, and the worker's report of the request.
#[track_caller]
fn curl(
    method: &str,
    address: &str,
    function: &Function,
    body: &Path,
    more: &[(&str, &str)],
) -> (String, Value) {
    let mut command = Command::new("curl");
    command.args([
        "-sS",
        "-i",
        "--http1.1",
        "--max-time",
        "30",
        "--noproxy",
        "*",
    ]);
    command.args(["-H", "expect:", "-X", method]);
    for (name, value) in function.keys(more) {
        command.arg("-H").arg(format!("{name}: {value}"));
    }
    command
        .arg("--data-binary")
        .arg(format!("@{}", body.display()));
    let said = cli::run(command.arg(format!("http://{address}/some/path?a=b")));
    let (head, body) = said.split_once("\r\n\r\n").expect("a head");
    assert!(head.starts_with("HTTP/1.1 200 "), "{said}");
    (head.to_owned(), serde_json::from_str(body).expect("JSON"))
}

/// The value of a response header that must occur exactly once.
#[track_caller]
fn header(head: &str, name: &str) -> String {
    let lines = head.lines().filter_map(|line| line.split_once(": "));
    let mut found = lines.filter(|(known, _)| known.eq_ignore_ascii_case(name));
    let (_, value) = found.next().expect("the header is there");
    assert!(found.next().is_none(), "{name} comes once: {head}");
    value.to_owned()
}

#[test]
fn c_fwd_6_k_con_4_a_plain_node_server_serves_curl_and_websockets_through_load_balancers() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let Some((mut serves, mut calls)) = node::command().zip(node::command()) else {
        return;
    };
    let Some(fronts) = Fronts::start(cluster, "plain-node-front") else {
        return;
    };
    if Command::new("curl").arg("--version").output().is_err() {
        skipped("there is no curl");
        return;
    }
    let worker = Worker::run("plain-node", &logs, serves.arg("plain_worker.js"));
    let function = Function::create(cluster, "plain-node", &["--slots", "64", "--window", "60s"]);
    let key = &function.worker_key;
    let mut command = Sidecar::command_with_nodes(
        &[&fronts.workers],
        "plain-node",
        "us-west",
        &worker.address,
        key,
    );
    command.args(["--health", "http:/health"]);
    let _sidecar = Process::start("plain-node-sidecar", &logs, &mut command);
    attached(cluster, "plain-node", 2);
    let before = relayed(cluster);

    let body = logs.join("plain-body");
    std::fs::write(&body, vec![b'x'; 300_000]).expect("written");
    let (head, first) = curl(
        "PUT",
        &fronts.clients,
        &function,
        &body,
        &[("x-mine", "kept")],
    );
    let id = header(&head, "nvcf-reqid");
    assert_eq!(header(&head, "x-worker"), "plain");
    let asked = &first["headers"];
    for (seen, wanted) in [
        (&first["method"], "PUT"),
        (&first["url"], "/some/path?a=b"),
        (&asked["x-mine"], "kept"),
        (&asked["host"], &fronts.clients),
        (&asked["nvcf-reqid"], &id),
    ] {
        assert_eq!(seen, wanted, "{first}");
    }
    assert_eq!(
        (&first["length"], &first["count"]),
        (&300_000.into(), &1.into())
    );
    // The balancer gives each of these to the next node.
    for count in 2..=7 {
        // A body of unknown length, with a method that rarely has a body.
        let more = [("nvcf-reqid", &*id), ("transfer-encoding", "chunked")];
        let (head, again) = curl("GET", &fronts.clients, &function, &body, &more);
        assert_eq!(header(&head, "nvcf-reqid"), id);
        assert_eq!(again["length"], 300_000, "{again}");
        assert_eq!(
            (&again["count"], &again["pid"]),
            (&count.into(), &first["pid"])
        );
    }

    // Twelve concurrent calls on one new connection. With an HTTP/1.1 worker, each needs its own tunnel.
    let mut command = Command::new("h2load");
    command.args(["-n", "12", "-c", "1", "-m", "12", "-T", "30s"]);
    for (name, value) in function.keys(&[("nvcf-reqid", &id)]) {
        command.arg("-H").arg(format!("{name}: {value}"));
    }
    let said = cli::run(command.arg(format!("http://{}/at/once", fronts.clients)));
    assert!(said.contains("status codes: 12 2xx"), "{said}");
    let more = [("nvcf-reqid", &*id)];
    let (_, again) = curl("GET", &fronts.clients, &function, &body, &more);
    assert_eq!(again["count"], 20, "{again}");

    let (_, key) = function.bearer.split_once(' ').expect("a scheme and a key");
    calls
        .arg("ws.js")
        .env("CASE_TARGET", &fronts.clients)
        .env("CASE_KEY", key)
        .env("CASE_FUNCTION", &function.function);
    let program = Process::start("plain-node-client", &logs, &mut calls);
    let status = program.wait(ENDS_WITHIN);
    let said = program.output();
    assert!(
        status.success() && said.matches("ok ").count() >= 6,
        "{said}"
    );
    assert!(relayed(cluster) > before, "nothing was relayed");
}

#[test]
fn c_fwd_5_k_con_4_a_plain_python_server_serves_all_kinds_of_calls_through_load_balancers() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let Some((worker, client)) = Worker::start("plain-python", &logs).zip(Client::start()) else {
        return;
    };
    let Some(fronts) = Fronts::start(cluster, "plain-python-front") else {
        return;
    };
    let function = Function::create(
        cluster,
        "plain-python",
        &["--slots", "64", "--window", "60s"],
    );
    let key = &function.worker_key;
    let mut command = Sidecar::command_with_nodes(
        &[&fronts.workers],
        "plain-python",
        "us-east",
        &worker.address,
        key,
    );
    let _sidecar = Process::start("plain-python-sidecar", &logs, &mut command);
    attached(cluster, "plain-python", 2);
    let before = relayed(cluster);

    let many = "x".repeat(1 << 20);
    let mut ids = Vec::new();
    for number in 0..6 {
        let channel = format!("open {number}");
        client.connect(&channel, &fronts.clients);
        let call = client.echo(&channel, &function.keys(&[]), &many);
        assert_eq!(call.json()["message"], many.as_str(), "bytes both ways");
        ids.push(call.session());
    }
    // Each node gets two of the six connections. Their concurrent streams must not mix.
    let channels: Vec<String> = (0..6).map(|number| format!("open {number}")).collect();
    let streams: Vec<Stream> = channels
        .iter()
        .map(|channel| Stream::open(&client, channel, &function.keys(&[])))
        .collect();
    for (number, stream) in streams.iter().enumerate() {
        for round in 0..20 {
            stream.echoes(&format!("{round} of {number}"));
        }
    }
    for (number, id) in ids.iter().enumerate() {
        let channel = format!("resume {number}");
        client.connect(&channel, &fronts.clients);
        let call = client.echo(&channel, &function.keys(&[("nvcf-reqid", id)]), "again");
        assert_eq!(call.session(), *id);
        // The first call, the stream, and this call.
        assert_eq!(call.json()["count"], 3, "one memory");
    }
    for stream in &streams {
        stream.assert_ends_ok();
    }
    assert!(relayed(cluster) > before, "nothing was relayed");
}
