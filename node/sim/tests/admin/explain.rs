//! Tests of `pontoon session explain`, which shows a session's history and why it ended (O-WHY-1).

use crate::admin::support::{assert_contains, deploy, fails, rows, single_node, text};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Client, Cluster, Node, Sidecar, Sim, millis, run, secs};
use serde_json::{Value, json};

/// Lets the nodes process the last event, and explains a session.
async fn explain(sim: &Sim, node: &Node, id: &str) -> Value {
    sim.advance(millis(500)).await;
    node.admin(&["session", "explain", id]).await
}

/// The events in order, each with its node.
fn events(explained: &Value) -> Vec<(&str, &str)> {
    let events = rows(&explained["happenings"]).iter();
    events
        .map(|event| (text(&event["what"]), text(&event["node"])))
        .collect()
}

#[test]
fn o_why_1_explain_shows_the_history_of_a_session() {
    const HISTORY: [(&str, &str); 7] = [
        ("opened", ""),
        ("entered", "us-east-1"),
        ("left", "us-east-1"),
        ("entered", "us-west-1"),
        ("left", "us-west-1"),
        ("ended", ""),
        ("refused", "us-west-1"),
    ];
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = deploy(&cluster).await;
        let client = Client::new(&sim);
        let east = cluster.node("us-east-1");
        let west = cluster.node("us-west-1");
        let id = client.sum(&east, &function, &[]).await.session();
        let held = explain(&sim, &east, &id).await;
        assert_eq!(held["state"], "held");
        assert_eq!(events(&held), HISTORY[..3]);
        assert_eq!(
            held["happenings"][1]["client"],
            sim.process().machine().ip().to_string()
        );
        for field in ["region", "worker", "worker_id", "function", "tenant"] {
            assert_ne!(text(&held[field]), "", "{field} in {held}");
        }
        assert!(held["slot"].is_u64(), "{held}");

        let resume = [("nvcf-reqid", &*id)];
        assert_eq!(client.sum(&west, &function, &resume).await.sum(), 2);
        let held = explain(&sim, &east, &id).await;
        assert_eq!(held["state"], "held");
        assert_eq!(events(&held), HISTORY[..5]);

        east.admin(&["session", "end", &id]).await;
        sim.advance(millis(500)).await;
        assert_eq!(
            client.sum(&west, &function, &resume).await.code,
            tonic::Code::NotFound
        );
        let ended = explain(&sim, &east, &id).await;
        assert_eq!(events(&ended), HISTORY);
        assert!(
            ended["state"] == "ended" && ended["reason"] == "operator",
            "{ended}"
        );
        let table = east
            .command(&["session", "explain", &id])
            .await
            .expect("a table");
        assert!(table.starts_with("It ended "), "{table}");
        assert_contains(&table, &["an operator ended it"]);

        east.kill();
        let partial = explain(&sim, &west, &id).await;
        assert_eq!(partial["unheard"], json!(["us-east-1"]));
        assert_eq!(events(&partial), [&HISTORY[..1], &HISTORY[3..]].concat());
        assert_eq!(partial["reason"], "operator");
    });
}

#[test]
fn o_why_1_explain_reports_a_lost_worker() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, sidecar) = deploy(&cluster).await;
        let id = Client::new(&sim).sum(&node, &function, &[]).await.session();
        sidecar.process.kill();
        sim.advance(secs(10)).await;
        assert_eq!(explain(&sim, &node, &id).await["state"], "dormant");
        Client::new(&sim)
            .sum(&node, &function, &[("nvcf-reqid", &id)])
            .await;
        let lost = async || {
            let explained = explain(&sim, &node, &id).await;
            if text(&explained["summary"]).contains("unreachable for longer than --grace") {
                Ok(())
            } else {
                Err(explained)
            }
        };
        sim.retry(secs(30), "the loss is explained", lost).await;
        Sidecar::start(&cluster, &function, &sidecar.worker, &[])
            .attached(1)
            .await;
        node.command(&["cluster", "health"])
            .await
            .expect("a healthy cluster");
    });
}

#[test]
fn o_why_1_explain_classifies_unknown_ids() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        // The ids name region 1, no region, and a region that this cluster lacks.
        for (id, expected) in [
            (
                "0ee5e93c-6a4c-8001-8f5d-000000000000",
                "more than an hour ago",
            ),
            (
                "0ee5e93c-6a4c-4001-8f5d-000000000000",
                "the client generated it",
            ),
            ("0ee5e93c-6a4c-8fff-8f5d-000000000000", "another cluster"),
        ] {
            let unknown = explain(&sim, &node, id).await;
            assert_eq!(unknown["state"], "unknown", "{unknown}");
            assert_contains(text(&unknown["summary"]), &[expected]);
            Client::new(&sim)
                .sum(&node, &function, &[("nvcf-reqid", id)])
                .await;
            let rejected = explain(&sim, &node, id).await;
            assert_eq!(rejected["state"], "refused", "{rejected}");
            assert_eq!(events(&rejected), [("refused", "n1")]);
        }
        assert_contains(
            &fails(&node, Code::Usage, &["session", "explain", "no-uuid"]).await,
            &["not a UUID"],
        );
    });
}
