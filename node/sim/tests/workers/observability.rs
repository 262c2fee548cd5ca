//! Tests of a sidecar's probes and metrics, of the reasons that nodes report for closed tunnels and control streams, and of
//! trace ids in the log.

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, text};
use futures::future::join_all;
use pontoon_sim::{Cluster, Node, Sidecar, Worker, run};
use serde_json::Value;
use std::collections::BTreeSet;

/// The status of `/readyz`, and the number of attached nodes.
async fn readiness(sidecar: &Sidecar) -> Option<(u16, u64)> {
    let (status, body) = sidecar.page("/readyz").await?;
    let body: Value = body.parse().expect("JSON");
    assert_eq!(body["ready"], status == 200, "{body}");
    Some((status, body["attached"].as_u64()?))
}

#[test]
fn k_ops_1_sidecar_reports_liveness_readiness_and_metrics() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        for node in &fixture.nodes {
            let page = fixture.client.get(node.address("worker"), "/health").await;
            assert_eq!(page.map(|(status, _)| status), Some(200));
        }
        let function = fixture.function(&["--slots", "4"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        let sidecar = Sidecar::start(&fixture.cluster, &function, &worker, &[]);
        let await_readiness = async |expected| {
            let matches = async || readiness(&sidecar).await == Some(expected);
            fixture
                .wait(PROMPTLY, &format!("/readyz shows {expected:?}"), matches)
                .await;
        };
        let metrics = async || {
            let names = [
                "worker_lives_total",
                "tunnels_open",
                "tunnels_opened_total",
                "sessions_ended_total",
            ];
            let names = names.map(|name| format!("pontoon_sidecar_{name}"));
            join_all(names.iter().map(|name| sidecar.metric(name))).await
        };
        await_readiness((503, 0)).await;
        assert_eq!(
            sidecar.page("/livez").await,
            Some((200, r#"{"alive":true}"#.to_owned()))
        );
        assert_eq!(sidecar.page("/").await.map(|(status, _)| status), Some(404));
        assert_eq!(metrics().await, [0.0; 4]);

        worker.restart();
        await_readiness((200, 3)).await;
        let (_connection, id) = fixture.open(&fixture.nodes[0], &function).await;
        assert_eq!(metrics().await, [1.0, 1.0, 1.0, 0.0]);
        fixture.cluster.admin(&["session", "end", &id]).await;
        fixture
            .wait(PROMPTLY, "the tunnel closes", async || {
                metrics().await == [1.0, 0.0, 1.0, 1.0]
            })
            .await;

        worker.process().kill();
        await_readiness((503, 0)).await;
        worker.restart();
        await_readiness((200, 3)).await;
        assert_eq!(metrics().await[0], 2.0);
    });
}

/// Proves K-CLS-1b.
#[test]
fn k_cls_1_every_node_reports_why_tunnels_and_control_streams_have_closed() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let nodes = &fixture.nodes;
        let function = fixture.function(&["--slots", "4"]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        sidecar.attached(3).await;
        let worker = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        let (_first, ended) = fixture.open(&nodes[0], &function).await;
        let (_second, lost) = fixture.open(&nodes[1], &function).await;
        let closes = async |node: &Node, flag: &str, id: &str| {
            let closes = node.admin(&["worker", "closes", flag, id]).await;
            closes.as_array().expect("a list").clone()
        };
        for node in nodes {
            assert_eq!(closes(node, "--worker", &worker).await, [Value::Null; 0]);
        }

        fixture.cluster.admin(&["session", "end", &ended]).await;
        sim.advance(PROMPTLY).await;
        sidecar.worker.process().kill();
        sim.advance(PROMPTLY).await;
        let all = closes(&nodes[2], "--worker", &worker).await;
        let column = |what: &str, field: &str| -> Vec<String> {
            let rows = all.iter().filter(|row| row["what"] == what);
            rows.map(|row| text(&row[field])).collect()
        };
        assert_eq!(column("tunnel", "request_id"), [&*lost, &*ended]);
        assert_eq!(column("tunnel", "node"), ["n2", "n1"]);
        let reasons = column("tunnel", "reason");
        // The close of the worker's socket races with the report of its death.
        assert!(
            ["worker_closed", "broken", "session_ended"].contains(&&*reasons[0]),
            "{all:?}"
        );
        assert_eq!(reasons[1], "session_ended");
        let reasons = column("sidecar", "reason");
        assert!(
            reasons.iter().any(|reason| reason == "worker_dead"),
            "{all:?}"
        );
        assert!(
            reasons
                .iter()
                .all(|reason| reason == "worker_dead" || reason == "sidecar_closed"),
            "{all:?}"
        );
        assert_eq!(
            (
                reasons.len(),
                BTreeSet::from_iter(column("sidecar", "node")).len()
            ),
            (3, 3)
        );

        for node in nodes {
            let rows = closes(node, "--session", &ended).await;
            assert!(
                rows.len() == 1 && rows[0]["reason"] == "session_ended",
                "{rows:?}"
            );
            assert!(rows[0]["lasted_ms"].as_u64() > Some(0), "{rows:?}");
        }
        let table = nodes[0]
            .command(&["worker", "closes", "--session", &ended])
            .await;
        assert!(table.expect("a table").contains("session_ended"));
    });
}

/// A field of a log line.
fn field<'a>(line: &'a str, name: &str) -> Option<&'a str> {
    let mut words = line.split_whitespace();
    words.find_map(|word| {
        Some(
            word.strip_prefix(name)?
                .strip_prefix('=')?
                .trim_matches('"'),
        )
    })
}

/// Proves O-LOG-1b and O-LOG-1c.
#[test]
fn o_log_1_trace_reaches_the_worker_unchanged_and_links_calls_to_their_tunnel() {
    const TRACE: &str = "4bf92f3577b34da6a3ce929d0e0e4736";
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--slots", "2"]).await;
        let worker = fixture.attach(&function, "worker", &[]).await.worker;
        let connection = fixture.client.connect(node).await;
        let spans = ["00f067aa0ba902b7", "b7ad6b7169203331"];
        let [first, second] = spans.map(|span| format!("00-{TRACE}-{span}-01"));
        for (parent, sum) in [&*first, &*second, "00-malformed"].into_iter().zip(1..) {
            let context = [("traceparent", parent), ("tracestate", "vendor=1")];
            assert_eq!(
                connection.sum(&function.headers(&context), 1).await.sum(),
                sum
            );
            let received = worker.received().pop().expect("a call").headers;
            for (name, value) in context {
                assert_eq!(Vec::from_iter(received.get_all(name)), [value]);
            }
        }
        let id = &worker.received()[0].session;
        fixture.cluster.admin(&["session", "end", id]).await;
        sim.advance(PROMPTLY).await;

        let log = node.log();
        let column = |message: &str, name: &str| -> Vec<Option<&str>> {
            let lines = log
                .lines()
                .filter(|line| line.contains(message) && field(line, "session") == Some(id));
            lines.map(|line| field(line, name)).collect()
        };
        assert_eq!(column(": call ", "trace"), [Some(TRACE), Some(TRACE), None]);
        assert_eq!(
            column(": call ", "span"),
            [Some(spans[0]), Some(spans[1]), None]
        );
        assert_eq!(column("tunnel closed", "calls"), [Some("3")]);
        assert_eq!(column("tunnel closed", "trace"), [Some(TRACE)]);
        let tunnel = column("tunnel closed", "tunnel")[0].expect("its number");
        assert_eq!(column(": call ", "tunnel"), [Some(tunnel); 3]);
    });
}
