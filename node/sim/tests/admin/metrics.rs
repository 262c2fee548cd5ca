//! Tests of a node's `/metrics`: call counters under the names that dashboards use, and queue gauges.

use crate::admin::support::{deploy, single_node};
use pontoon_sim::{Client, Cluster, Function, SUM, Sidecar, millis, run, secs};

/// The prefix of the names that existing dashboards use.
const PREFIX: &str = "nvcf_grpc_proxy_service_";

#[test]
fn o_met_1_calls_are_counted_under_dashboard_names() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        let client = Client::new(&sim);
        let opened = client.sum(&node, &function, &[]).await;
        assert_eq!(
            client
                .sum(&node, &function, &[("nvcf-reqid", &opened.session())])
                .await
                .sum(),
            2
        );
        assert_eq!(
            client
                .get(node.address("client"), "/")
                .await
                .expect("a response")
                .0,
            401
        );
        sim.advance(millis(100)).await;

        let Function {
            function,
            version,
            tenant,
            ..
        } = function;
        let labels = format!(
            r#"function_id="{function}",function_version_id="{version}",nca_id="{tenant}""#
        );
        for (series, expected) in [
            (format!("{PREFIX}client_connection_opened_total"), 3.0),
            (
                format!("{PREFIX}client_connection_duration_seconds_count"),
                3.0,
            ),
            (
                format!(r#"{PREFIX}session_init_seconds_total_count{{is_reconnect="false"}}"#),
                1.0,
            ),
            (
                format!(r#"{PREFIX}session_init_seconds_total_count{{is_reconnect="true"}}"#),
                1.0,
            ),
            (format!("{PREFIX}active_connections_total"), 0.0),
            (format!("{PREFIX}active_http_requests_total"), 0.0),
            (format!("function_request_total{{{labels}}}"), 1.0),
            ("pontoon_calls_total".into(), 3.0),
            (
                r#"pontoon_call_faults_total{fault="no_credential",blame="client"}"#.into(),
                1.0,
            ),
        ] {
            assert_eq!(node.metric(&series).await, expected, "{series}");
        }
        let seconds = node
            .metric(&format!(
                r#"{PREFIX}session_init_seconds_total_sum{{is_reconnect="false"}}"#
            ))
            .await;
        assert!(
            seconds > 0.0 && seconds <= opened.elapsed.as_secs_f64(),
            "{seconds} s"
        );
    });
}

/// Fills the only slot of a version and queues a second call at one node, and reads the gauges at another node.
fn check_queue_gauges(policy: &[&str]) {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let function = Function::create(&cluster, "busy", policy).await;
        let worker = Sidecar::attach(&cluster, &function, "w1", "us-east", &[])
            .await
            .worker;
        let observer = cluster.node("us-east-1");
        let entry = cluster.node("eu-central-1");
        let await_gauges = async |slots_free: u32, waiting: u32| {
            let labels = format!(
                r#"{{function_id="{}",function_version_id="{}"}}"#,
                function.function, function.version
            );
            let lines = [
                format!("pontoon_version_slots_free{labels} {slots_free}\n"),
                format!("pontoon_version_waiting{labels} {waiting}\n"),
            ];
            let shown = async || {
                let (_, page) = observer.page("/metrics").await?;
                lines.iter().all(|line| page.contains(line)).then_some(())
            };
            sim.within(secs(5), &format!("{lines:?}"), shown).await;
        };
        await_gauges(1, 0).await;
        let client = Client::new(&sim);
        let headers = function.headers(&[("x-hold", "true")]);
        let call = async || {
            let response = client
                .http1(entry.address("client"), "POST", SUM, &headers, "1")
                .await;
            assert_eq!(response.expect("a response").status(), 200);
        };
        let observe = async {
            await_gauges(0, 1).await;
            for count in [1, 2] {
                sim.until("the call arrives", async || {
                    (worker.received().len() == count).then_some(())
                })
                .await;
                worker.release();
            }
        };
        tokio::join!(call(), call(), observe);
        await_gauges(1, 0).await;
    });
}

#[test]
fn gauges_show_queued_sessions_at_other_nodes() {
    check_queue_gauges(&["--slots", "1"]);
}

#[test]
fn gauges_show_queued_stateless_calls_at_other_nodes() {
    check_queue_gauges(&["--slots", "1", "--stateless"]);
}
