//! Tests of draining a node with `pontoon node drain` or SIGTERM (O-DRN-1): it hands over its Raft groups and sidecars, lets
//! calls finish, and aborts the remaining streams at its deadline.

use crate::failures::groups;
use crate::failures::setup::{
    Setup, assert_at_most, assert_between, assert_echoes, await_readiness, command_error, text,
};
use pontoon_ctl::exit::Code as ExitCode;
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_sim::{
    Client, Cluster, Exit, Function, Node, SUM, Sidecar, Sim, Worker, millis, run, secs,
};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::timeout;

/// Waits until `node show` of `node` at `observer` satisfies a condition, and returns it.
async fn await_node(
    sim: &Sim,
    observer: &Node,
    node: &Node,
    condition: impl Fn(&Value) -> bool,
) -> Value {
    let check = async || {
        let shown = observer.admin(&["node", "show", &node.name]).await;
        if condition(&shown) {
            Ok(shown)
        } else {
            Err(shown)
        }
    };
    sim.retry(secs(10), "the node's state", check).await
}

/// Waits until `observer` lists all nodes as ready. Until its next pings it may reject a drain as that of the last ready node.
async fn await_all_ready(sim: &Sim, observer: &Node) {
    let check = async || {
        let nodes = observer.admin(&["node", "list"]).await;
        nodes
            .as_array()?
            .iter()
            .all(|node| node["ready"] == true)
            .then_some(())
    };
    sim.within(secs(5), "all nodes are listed as ready", check)
        .await;
}

async fn stage(node: &Node) -> Value {
    node.admin(&["node", "show", &node.name]).await["stage"].clone()
}

/// The status and the JSON of `/readyz`.
async fn readiness(node: &Node) -> (u16, Value) {
    let (status, body) = node.page("/readyz").await.expect("a response");
    (status, serde_json::from_str(&body).expect("JSON"))
}

/// Starts a drain with a deadline of 1 s, and asserts that `--wait` reports the missed deadline.
async fn drain_past_deadline(node: &Node) {
    let drain = ["node", "drain", &node.name, "--deadline", "1s", "--wait"];
    let error = command_error(node, ExitCode::Other, &drain).await;
    assert!(error.contains("the deadline expired"), "{error}");
}

#[test]
fn o_drn_1_drain_hands_over_groups_and_sidecars_and_waits_for_streams() {
    run(async |sim| {
        let setup = Setup::start(&sim, &Cluster::THREE_REGIONS, &[]).await;
        let [node, other] = ["us-east-1", "us-west-1"].map(|name| setup.cluster.node(name));
        let (mut stream, _) = setup.stream(&setup.client.connect(&node).await).await;
        let is_busy = |shown: &Value| shown["groups_led"].as_u64() > Some(0) && shown["calls"] == 1;
        let shown = await_node(&sim, &other, &node, is_busy).await;
        assert_eq!(
            (&shown["stage"], &shown["ready"]),
            (&json!("serving"), &json!(true))
        );

        await_all_ready(&sim, &other).await;
        let drain = ["node", "drain", &node.name, "--deadline", "120s", "--wait"];
        let mut waiting = Box::pin(other.admin(&drain));
        let while_draining = async {
            let only_the_stream_is_left = |shown: &Value| {
                shown["stage"] == "draining"
                    && shown["groups_led"] == 0
                    && shown["sidecars_only_here"] == 0
                    && shown["calls"] == 1
            };
            await_node(&sim, &other, &node, only_the_stream_is_left).await;
            let (status, page) = readiness(&node).await;
            assert_eq!((status, &page["ready"]), (503, &json!(false)));
            assert_eq!(page["drain"]["stage"], "draining", "{page}");
            assert_eq!(page["drain"]["calls"], 1, "{page}");
            assert!(setup.client.dial(node.address("client")).await.is_err());
            let is_attached_elsewhere = async || {
                let worker = setup.sidecar.listed().await.unwrap();
                assert_eq!(worker["state"], "ready", "{worker}");
                let nodes = worker["attached_at"].as_array()?.iter();
                (nodes.filter(|name| **name != *node.name).count() >= 2).then_some(())
            };
            sim.within(
                secs(5),
                "the sidecar has two other nodes",
                is_attached_elsewhere,
            )
            .await;
            sim.advance(secs(5)).await;
            assert_echoes(&mut stream, "while draining").await;
        };
        tokio::select! {
            shown = &mut waiting => panic!("drained with a stream in flight: {shown}"),
            () = while_draining => {}
        }

        stream.close();
        assert!(stream.finish().await.is_ok());
        let finished = sim.elapsed();
        assert_eq!(waiting.await["stage"], "drained");
        assert_at_most(sim.elapsed() - finished, secs(2));
        let progress = sim.process().log();
        assert!(progress.contains("draining; 1 calls"), "{progress}");
        let (status, page) = readiness(&node).await;
        assert_eq!((status, &page["drain"]["stage"]), (503, &json!("drained")));
    });
}

/// Proves O-DRN-1c.
#[test]
fn o_drn_1_drained_node_keeps_running_and_serves_after_undrain() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [node, other, _] = setup.leader_first("eu").await;
        let mut sessions = [setup.open(&node).await];
        await_all_ready(&sim, &other).await;
        // A second drain changes nothing.
        for _ in 0..2 {
            other
                .admin(&["node", "drain", &node.name, "--deadline", "120s", "--wait"])
                .await;
            assert_eq!(stage(&node).await, "drained");
        }
        setup.assert_resume(&other, &mut sessions).await;

        other.admin(&["node", "undrain", &node.name]).await;
        await_readiness(&sim, &node, 200).await;
        assert_eq!(readiness(&node).await.1.get("drain"), None);
        setup.assert_resume(&node, &mut sessions).await;
        let serves = |shown: &Value| shown["stage"] == "serving" && shown["sidecars"] == 1;
        await_node(&sim, &other, &node, serves).await;

        let audit = other.admin(&["audit", "list"]).await;
        let entries = audit.as_array().unwrap().iter();
        let by_operator = entries.filter(|entry| entry["actor"] != "autopilot");
        let lines: Vec<_> = by_operator.map(|entry| text(&entry["what"])).collect();
        let name = &node.name;
        for line in [
            format!("drain node {name} within 120s"),
            format!("undrain node {name}"),
        ] {
            assert!(lines.contains(&line), "{lines:?}");
        }
    });
}

/// Proves O-DRN-1c.
#[test]
fn o_drn_1_deadline_aborts_streams_and_keeps_their_sessions() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [node, other, _] = setup.leader_first("eu").await;
        let (stream, id) = setup.stream(&setup.client.connect(&node).await).await;

        await_all_ready(&sim, &node).await;
        let start = sim.elapsed();
        tokio::join!(drain_past_deadline(&node), async {
            let response = stream.finish().await;
            assert!(
                !response.is_ok(),
                "an aborted stream must not look complete"
            );
            // Calls that wait for a worker get another 250 ms to report the drain.
            assert_between(sim.elapsed() - start, secs(1), millis(1_400));
        });
        assert_eq!(stage(&node).await, "drained (cut)");

        // A drained node has nothing to wait for.
        let terminated = sim.elapsed();
        assert_eq!(node.stop().await, Exit::default());
        assert_at_most(sim.elapsed() - terminated, millis(100));
        let resumed = setup.call(&other, &id).await;
        assert_eq!((resumed.session(), resumed.sum()), (id, 1));
    });
}

/// Reads the headers of an HTTP/1.1 message; `None` if the connection ends first.
async fn read_headers(stream: &mut TcpStream) -> Option<String> {
    let mut headers = String::new();
    while !headers.ends_with("\r\n\r\n") {
        headers.push(stream.read_u8().await.ok()?.into());
    }
    Some(headers)
}

/// Accepts a WebSocket upgrade and keeps the connection open, or responds with 200.
async fn serve_websocket(mut stream: TcpStream) -> Option<()> {
    let request = read_headers(&mut stream).await?.to_lowercase();
    if !request.contains("upgrade: websocket") {
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
        return stream.write_all(response).await.ok();
    }
    let response =
        b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
        sec-websocket-accept: s3pPLMBiTxaQ9kYGzzhZRbK+xOo=\r\n\r\n";
    stream.write_all(response).await.ok()?;
    stream.read_to_end(&mut Vec::new()).await.ok().map(drop)
}

#[test]
fn o_drn_1_deadline_aborts_websockets_over_http_1_1() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let function = Function::create(&cluster, "sockets", &[]).await;
        let worker = Worker::new(&sim, "sockets", "eu");
        let server = worker.machine().process("sockets");
        server.clone().spawn(async move {
            let listener = TcpListener::bind(Worker::ADDRESS.parse().unwrap()).unwrap();
            while let Ok((stream, _)) = listener.accept().await {
                server.spawn(serve_websocket(stream));
            }
        });
        let sidecar = Sidecar::start(&cluster, &function, &worker, &["--health", "http:/health"]);
        sidecar.attached(2).await;

        let node = cluster.node("n1");
        let mut socket = Client::new(&sim)
            .dial(node.address("client"))
            .await
            .unwrap();
        let mut request = String::from(
            "GET / HTTP/1.1\r\nHost: sockets\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\
             Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n",
        );
        for (name, value) in function.headers(&[]) {
            request += &format!("{name}: {value}\r\n");
        }
        request += "\r\n";
        socket.write_all(request.as_bytes()).await.unwrap();
        let response = read_headers(&mut socket).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 101 "), "{response}");

        await_all_ready(&sim, &node).await;
        let start = sim.elapsed();
        tokio::join!(drain_past_deadline(&node), async {
            let closed = timeout(secs(5), socket.read_to_end(&mut Vec::new())).await;
            assert!(closed.is_ok(), "the connection is still open");
            assert_between(sim.elapsed() - start, secs(1), millis(1_200));
        });
        assert!(node.is_running());
    });
}

#[test]
fn o_drn_1_drain_rejects_viewers_and_unknown_nodes() {
    run(async |sim| {
        let node = Cluster::start(&sim, &[("n1", "eu")]).await.node("n1");
        let viewer = node.admin(&["key", "create", "--kind", "viewer"]).await;
        let denied = node
            .command_as(&text(&viewer["secret"]), &["node", "drain", "n1"])
            .await;
        assert_eq!(denied.unwrap_err().code, ExitCode::Permission);
        let error = command_error(&node, ExitCode::Other, &["node", "drain", "unknown"]).await;
        assert!(error.contains("there is no node"), "{error}");
        assert!(node.is_ready().await);
    });
}

#[test]
fn o_drn_1_last_ready_node_is_drained_only_with_force() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        groups::await_voters(&cluster, 3).await;
        let last = cluster.node("n3");
        await_all_ready(&sim, &last).await;
        for name in ["n1", "n2"] {
            last.admin(&["node", "drain", name, "--dry-run"]).await;
            assert!(cluster.node(name).is_ready().await);
            last.admin(&["node", "drain", name, "--wait"]).await;
        }
        let error = command_error(&last, ExitCode::Other, &["node", "drain", "n3"]).await;
        assert!(error.contains("no other node is ready"), "{error}");
        last.admin(&["node", "drain", "n3", "--force"]).await;
        assert_eq!(readiness(&last).await.0, 503);

        for node in cluster.nodes() {
            last.admin(&["node", "undrain", &node.name]).await;
        }
        cluster.settle().await;
    });
}

/// HTTP/2 frame types and flags (RFC 9113, section 6).
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

async fn write_frame(socket: &mut TcpStream, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    let length = (payload.len() as u32).to_be_bytes();
    let frame = [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat();
    socket.write_all(&frame).await.expect("an open connection");
}

/// Skips frames until one has this type and these flags, and returns its payload.
async fn read_frame(socket: &mut TcpStream, kind: u8, flags: u8) -> Vec<u8> {
    loop {
        let mut header = [0; 9];
        socket.read_exact(&mut header).await.expect("a frame");
        let length = u32::from_be_bytes([0, header[0], header[1], header[2]]);
        let mut payload = vec![0; length as usize];
        socket.read_exact(&mut payload).await.expect("its payload");
        if header[3] == kind && header[4] & flags == flags {
            return payload;
        }
    }
}

/// A literal header without indexing (RFC 7541, section 6.2.2). Lengths are integers with a 7-bit prefix.
fn hpack_literal((name, value): (&str, &str)) -> Vec<u8> {
    let mut bytes = vec![0];
    for text in [name, value] {
        match text.len() {
            short @ 0..127 => bytes.push(short as u8),
            long => bytes.extend([127, (long - 127) as u8 | 128, ((long - 127) >> 7) as u8]),
        }
        bytes.extend(text.as_bytes());
    }
    bytes
}

/// Proves C-LSN-4c.
#[test]
fn o_drn_1_call_that_crosses_the_goaway_is_served() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [node, other, _] = setup.leader_first("eu").await;
        let socket = &mut setup.client.dial(node.address("client")).await.unwrap();
        socket
            .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n")
            .await
            .unwrap();
        write_frame(socket, SETTINGS, 0, 0, &[]).await;
        read_frame(socket, SETTINGS, ACK).await;

        node.process().terminate();
        read_frame(socket, GOAWAY, 0).await;
        // The node accepts new streams until this PING is acknowledged.
        let ping = read_frame(socket, PING, 0).await;
        await_node(&sim, &other, &node, |shown| shown["stage"] == "draining").await;
        let headers = [
            (":method", "POST"),
            (":scheme", "http"),
            (":path", SUM),
            (":authority", "pontoon"),
            ("content-type", "application/grpc"),
            ("te", "trailers"),
        ];
        let headers = headers.into_iter().chain(setup.headers());
        let block: Vec<u8> = headers.flat_map(hpack_literal).collect();
        write_frame(socket, HEADERS, END_HEADERS, 1, &block).await;
        write_frame(socket, DATA, END_STREAM, 1, b"\0\0\0\0\x017").await;
        let message = read_frame(socket, DATA, 0).await;
        let message: Value = serde_json::from_slice(&message[5..]).unwrap();
        assert_eq!(message["sum"], 7);

        write_frame(socket, PING, ACK, 0, &ping).await;
        let acknowledged = sim.elapsed();
        socket.read_to_end(&mut Vec::new()).await.expect("no reset");
        socket.shutdown().await.unwrap();
        assert_eq!(node.process().exited().await, Exit::default());
        assert_at_most(sim.elapsed() - acknowledged, secs(1));
    });
}

/// Proves O-DRN-1b and O-DRN-1d.
#[test]
fn o_drn_1_c_hlt_only_node_serves_after_sigterm_until_no_call_is_in_flight() {
    for ends_after in [100, 130] {
        run(async |sim| {
            let cluster = Cluster::new(&sim, &[("n1", "eu")]);
            cluster
                .set("limits.drain_deadline_ms", 120_000)
                .start_all()
                .await;
            let setup = Setup::attach(&cluster, "eu", &["--stateless", "--slots", "8"]).await;
            let node = cluster.node("n1");
            let (mut stream, _) = setup.stream(&setup.client.connect(&node).await).await;
            let _silent = setup.client.dial(node.address("client")).await.unwrap();
            node.process().terminate();
            let began = sim.elapsed();
            while sim.elapsed() - began < secs(100) {
                assert!(node.is_ready().await);
                assert_eq!(
                    setup
                        .client
                        .get(node.address("client"), "/health")
                        .await
                        .unwrap()
                        .0,
                    200
                );
                assert!(
                    setup
                        .client
                        .connect(&node)
                        .await
                        .sum(&setup.headers(), 1)
                        .await
                        .is_ok()
                );
                sim.advance(secs(5)).await;
            }
            assert_echoes(&mut stream, "still open").await;
            if ends_after < 120 {
                stream.close();
                assert!(stream.finish().await.is_ok());
            }
            let expected = (sim.elapsed() - began).max(secs(ends_after.min(120)));
            assert_eq!(node.process().exited().await, Exit::default());
            assert_between(sim.elapsed() - began, expected, expected + secs(3));
        });
    }
}

/// Proves O-DRN-1b.
#[test]
fn o_drn_1_nodes_that_all_get_sigterm_serve_until_their_deadline() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        cluster
            .set("limits.drain_deadline_ms", 30_000)
            .start_all()
            .await;
        let setup = Setup::attach(&cluster, "eu", &["--slots", "32"]).await;
        let nodes = cluster.nodes();
        let mut streams = Vec::new();
        for node in &nodes {
            await_all_ready(&sim, node).await;
            streams.push(setup.stream(&setup.client.connect(node).await).await.0);
        }
        nodes.iter().for_each(|node| node.process().terminate());
        let began = sim.elapsed();
        sim.advance(secs(3)).await;
        for (node, stream) in nodes.iter().zip(&mut streams) {
            assert!(node.is_ready().await);
            assert!(
                setup
                    .client
                    .connect(node)
                    .await
                    .sum(&setup.headers(), 1)
                    .await
                    .is_ok()
            );
            assert_echoes(stream, "still open").await;
        }

        // Once one has restarted, the others drain.
        drop(streams.remove(0));
        nodes[0].process().exited().await;
        nodes[0].start();
        sim.advance(secs(10)).await;
        assert_eq!(
            [nodes[0].is_ready().await, nodes[1].is_ready().await],
            [true, false]
        );
        assert_eq!(nodes[1].process().exited().await, Exit::default());
        assert_between(sim.elapsed() - began, secs(30), secs(33));
    });
}

/// Proves O-DRN-1d.
#[test]
fn o_drn_1_sigterm_does_not_shorten_a_drain() {
    run(async |sim| {
        let setup = Setup::one_region(&sim, "8").await;
        let [node, other, _] = setup.leader_first("eu").await;
        let (mut stream, _) = setup.stream(&setup.client.connect(&node).await).await;
        await_all_ready(&sim, &other).await;
        other
            .admin(&["node", "drain", &node.name, "--deadline", "10m"])
            .await;
        node.process().terminate();
        sim.advance(secs(100)).await;
        assert_echoes(&mut stream, "still open").await;
        stream.close();
        assert!(stream.finish().await.is_ok());
        assert_eq!(node.process().exited().await, Exit::default());
    });
}
