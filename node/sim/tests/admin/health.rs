//! Tests of the problems that `pontoon cluster health` reports, and of the liveness and readiness probes of a node's ops port.

use crate::admin::support::{assert_contains, await_log, deploy, fails};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Client, Cluster, Function, Node, Sim, millis, run, secs};
use std::time::Duration;

const HEALTH: [&str; 2] = ["cluster", "health"];

/// The default of `node_lost_after_ms`.
const NODE_LOST_AFTER: Duration = secs(5);

async fn await_healthy(sim: &Sim, node: &Node) -> String {
    sim.retry(secs(30), "the cluster is healthy", async || {
        node.command(&HEALTH).await
    })
    .await
}

#[test]
fn o_liv_1_running_nodes_are_live_and_ready() {
    run(async |sim| {
        for node in Cluster::start(&sim, &Cluster::ONE_REGION).await.nodes() {
            for path in ["/livez", "/readyz", "/metrics"] {
                let (status, page) = node.page(path).await.expect("a response");
                assert_eq!(status, 200, "{path}: {page}");
            }
        }
    });
}

/// Proves O-WRN-1b.
#[test]
#[ignore = "slow"]
fn o_wrn_1_health_names_a_function_while_its_calls_wait_or_fail() {
    check_function_without_workers(&Cluster::THREE_REGIONS);
}

#[test]
fn o_wrn_1_health_names_a_function_whose_calls_wait_or_fail_at_the_only_node() {
    check_function_without_workers(&Cluster::THREE_REGIONS[..1]);
}

fn check_function_without_workers(members: &[(&str, &str)]) {
    run(async |sim| {
        let cluster = Cluster::start(&sim, members).await;
        let entry = cluster.node(members[0].0);
        let other = cluster.node(members[1 % members.len()].0);
        let client = Client::new(&sim);
        let await_warning = async |name: &str, counts: &str| {
            let warning =
                format!("warning: function {name} has no ready worker: {counts} in 5 min");
            let is_named = async || {
                await_healthy(&sim, &other)
                    .await
                    .contains(&warning)
                    .then_some(())
            };
            sim.within(secs(5), &warning, is_named).await;
        };
        // With a second tenant, a function is named with its tenant.
        for (name, shown, flag) in [
            ("sessions", "sessions", "--private"),
            ("calls", "calls/calls", "--stateless"),
        ] {
            let function = Function::create(&cluster, name, &[flag, "--wait", "8s"]).await;
            let headers = function.headers(&[]);
            let call = client.http1(entry.address("client"), "GET", "/", &headers, "");
            let (response, ()) = tokio::join!(call, await_warning(shown, "1 call waits, 0 failed"));
            assert_eq!(response.expect("a response").status(), 504);
            await_warning(shown, "0 calls wait, 1 failed").await;
        }
        sim.advance(secs(6 * 60)).await;
        other
            .command(&["cluster", "health", "--strict"])
            .await
            .expect("the warnings have ended");
    });
}

#[test]
fn health_reports_a_dead_node_until_it_restarts() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        deploy(&cluster).await;
        let node = cluster.node("us-west-1");
        assert_eq!(
            await_healthy(&sim, &node).await,
            "healthy: 3 nodes, 4 groups, 1 workers\n"
        );
        let reachable = r#"pontoon_node_reachable{node="us-east-1",region="us-east"}"#;
        let tolerance = r#"pontoon_group_failure_tolerance{group="catalog"}"#;
        assert_eq!(
            [node.metric(reachable).await, node.metric(tolerance).await],
            [1.0, 1.0]
        );

        cluster.node("us-east-1").kill();
        let reported = async || {
            let failure = node.command(&HEALTH).await.err()?;
            failure
                .output
                .contains("node us-east-1 is not reachable: start it")
                .then_some(failure.code)
        };
        assert_eq!(
            sim.within(NODE_LOST_AFTER, "the node is reported", reported)
                .await,
            Code::NotNow
        );
        assert_eq!(node.metric(reachable).await, 0.0);
        let exhausted = async || (node.metric(tolerance).await == 0.0).then_some(());
        sim.within(NODE_LOST_AFTER, "no fault tolerance is left", exhausted)
            .await;
        await_log(
            &sim,
            &node.process(),
            &["peer is unresponsive node=us-east-1"],
        )
        .await;

        cluster.start_all().await;
        await_healthy(&sim, &node).await;
    });
}

#[test]
fn leader_transfers_are_not_reported_as_problems() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let nodes = cluster.nodes();
        for node in &nodes {
            await_healthy(&sim, node).await;
        }
        for target in &nodes {
            let transfer = ["group", "transfer-leader", "catalog", "--to", &target.name];
            // Covers the election and each node's next two heartbeats.
            let watch = async {
                let until = sim.elapsed() + secs(2);
                while sim.elapsed() < until {
                    for node in &nodes {
                        node.command(&HEALTH).await.expect("a healthy cluster");
                    }
                    sim.advance(millis(100)).await;
                }
            };
            let (group, ()) = tokio::join!(target.admin(&transfer), watch);
            assert_eq!(group["leader"], *target.name);
        }
    });
}

#[test]
fn health_without_checks_whether_a_node_may_stop() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let node = cluster.node("n2");
        let without = |name| ["cluster", "health", "--without", name];
        await_healthy(&sim, &node).await;
        node.command(&without("n1")).await.expect("n1 may stop");
        assert_contains(
            &fails(&node, Code::Other, &without("unknown")).await,
            &["n1"],
        );

        cluster.node("n1").kill();
        sim.advance(NODE_LOST_AFTER).await;
        fails(&node, Code::NotNow, &without("n2")).await;
        node.command(&without("n1"))
            .await
            .expect("the dead node may be replaced");
    });
}
