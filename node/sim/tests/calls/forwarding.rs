//! Tests of forwarding from a node to a worker: headers, streams, cancellation and idle links.

use crate::calls::support::{Fixture, HOLD, ONE_NODE, cookie};
use futures::future::join_all;
use pontoon_sim::{Client, Cluster, ECHO, Exit, Sidecar, Worker, millis, run, secs};

const SLOTS: [&str; 2] = ["--slots", "16"];

/// All values of a header in the worker's latest call.
fn received(worker: &Worker, name: &str) -> Vec<String> {
    let call = worker.received().pop().expect("a call");
    let values = call.headers.get_all(name).iter();
    values
        .map(|value| value.to_str().expect("text").to_owned())
        .collect()
}

#[test]
fn c_fwd_1_c_fwd_2_c_fwd_3_worker_receives_identity_headers_and_no_credential() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, Sidecar { worker, .. }) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(0).await;
        let mut headers = function.headers(&[("x-mine", "kept")]);
        headers.extend(
            [
                "nvcf-ncaid",
                "nvcf-sub",
                "nvcf-function-name",
                "nvcf-region",
            ]
            .map(|name| (name, "forged")),
        );
        let id = connection.sum(&headers, 1).await.session();
        for (name, value) in [
            ("x-mine", "kept"),
            ("nvcf-reqid", &id),
            ("nvcf-ncaid", &function.tenant),
            ("nvcf-sub", "tester"),
            ("nvcf-function-id", &function.function),
            ("nvcf-function-version-id", &function.version),
            ("nvcf-function-name", "sums"),
            ("nvcf-region", "eu"),
        ] {
            assert_eq!(received(&worker, name), [value], "{name}");
        }
        assert!(received(&worker, "authorization").is_empty());

        let cookies = format!("theme=dark; {}", cookie(&id));
        let again = connection
            .sum(&function.headers(&[("cookie", &cookies)]), 1)
            .await;
        assert_eq!(again.session(), id);
        assert_eq!(received(&worker, "cookie"), ["theme=dark"]);
    });
}

#[test]
fn c_fwd_7_stalled_readers_add_no_latency_to_other_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(0).await;
        let headers = function.headers(&[]);
        connection.sum(&headers, 1).await.session();
        let alone = connection.sum(&headers, 1).await.elapsed;

        // The client reads no echo, so both directions of these streams fill their windows.
        let message = "x".repeat(1 << 20);
        let mut stalled = [(); 4].map(|()| connection.start(ECHO, &headers));
        for stream in &mut stalled {
            (0..8).for_each(|_| stream.send(&message));
        }
        sim.advance(secs(5)).await;
        for _ in 0..20 {
            let response = connection.sum(&headers, 1).await;
            assert!(
                response.is_ok() && response.elapsed <= alone,
                "{response:?}"
            );
            sim.advance(secs(3)).await;
        }

        for mut stream in stalled {
            stream.close();
            assert_eq!(stream.finish().await.messages.len(), 8);
        }
    });
}

#[test]
fn c_fwd_5_open_stream_does_not_delay_other_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("sums", &SLOTS).await;
        let connection = fixture.connect(0).await;
        let headers = function.headers(&[]);
        let mut stream = connection.start(ECHO, &headers);
        for sum in 1..=20 {
            assert_eq!(stream.exchange("tick").await.as_deref(), Some("tick"));
            let response = connection.sum(&headers, 1).await;
            assert_eq!(response.sum(), sum);
            assert!(response.elapsed < millis(10), "{response:?}");
            sim.advance(millis(500)).await;
        }
        stream.close();
        assert!(stream.finish().await.is_ok());
    });
}

#[test]
fn c_fwd_8_worker_sees_cancellation_within_one_second() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, Sidecar { worker, .. }) = fixture.serve("sums", &SLOTS).await;
        let await_in_flight = async |count: usize, what: &str| {
            sim.within(secs(1), what, async || {
                (worker.in_flight() == count).then_some(())
            })
            .await;
        };
        for node in &fixture.nodes {
            let client = Client::on_machine(&sim, "client", "eu");
            let connection = client.connect(node).await;
            let mut stream = connection.start(ECHO, &function.headers(&[]));
            assert_eq!(stream.exchange("one").await.as_deref(), Some("one"));
            let [unary, _last] = [1, 2].map(|add| connection.sum(&function.headers(&[HOLD]), add));
            await_in_flight(3, "the calls arrive").await;
            drop(stream);
            await_in_flight(2, "a cancelled stream ends").await;
            drop(unary);
            await_in_flight(1, "a call that is cancelled before its response ends").await;
            client.process.kill();
            await_in_flight(0, "the call of a closed connection ends").await;
        }
    });
}

#[test]
fn k_con_8_idle_links_are_used_replaced_and_closed() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.create("sums", &SLOTS).await;
        let sidecar = Sidecar::attach(
            &fixture.cluster,
            &function,
            "sums",
            "eu",
            &["--spare-tunnels", "2"],
        )
        .await;
        let await_spares = async |per_node: usize| {
            let check = async || {
                let row = sidecar.listed().await.unwrap_or_default();
                let expected = per_node * row["attached_at"].as_array().map_or(0, Vec::len);
                let spares = join_all(
                    fixture
                        .nodes
                        .iter()
                        .map(|node| node.metric("pontoon_spare_tunnels")),
                )
                .await;
                (spares.iter().sum::<f64>() == expected as f64)
                    .then_some(())
                    .ok_or(spares)
            };
            // A node checks its control streams every 2 s.
            sim.retry(
                millis(2_500),
                "each attached node has its idle links",
                check,
            )
            .await;
        };
        let entry = fixture.cluster.node(&sidecar.attached(2).await[0]);
        let assert_six_adopted = async || {
            for (result, count) in [("adopted", 6.0), ("refused", 0.0), ("broken", 0.0)] {
                let series = format!("pontoon_spare_tunnels_total{{result=\"{result}\"}}");
                assert_eq!(entry.metric(&series).await, count, "{result}");
            }
        };
        let open_tunnels = async || sidecar.metric("pontoon_sidecar_tunnels_open").await;

        let mut sessions = Vec::new();
        for _ in 0..6 {
            await_spares(2).await;
            let connection = fixture.client.connect(&entry).await;
            let id = connection.sum(&function.headers(&[]), 1).await.session();
            sessions.push((connection, id));
        }
        assert_six_adopted().await;
        for (connection, id) in &sessions {
            let next = connection.sum(&function.headers(&[]), 1).await;
            assert_eq!((next.session(), next.sum()), (id.clone(), 2));
        }
        assert_eq!(open_tunnels().await, 6.0);
        assert_six_adopted().await;

        for (_, id) in &sessions {
            fixture.end_session(id).await;
        }
        sim.within(secs(1), "the tunnels close", async || {
            (open_tunnels().await == 0.0).then_some(())
        })
        .await;
        // Their links are idle too, for 5 minutes.
        assert_eq!(entry.metric("pontoon_spare_tunnels").await, 8.0);
        sim.advance(secs(300)).await;
        await_spares(2).await;
        sidecar.process.terminate();
        assert_eq!(sidecar.process.exited().await, Exit::default());
        await_spares(0).await;
    });
}

#[test]
fn c_lsn_5b_only_listed_addresses_report_a_client_and_they_need_no_proxy_header() {
    run(async |sim| {
        let balancer = Client::on_machine(&sim, "balancer", "eu");
        let stranger = Client::on_machine(&sim, "stranger", "eu");
        let ip = |client: &Client| client.process.machine().ip().to_string();
        let cluster = Cluster::new(&sim, &ONE_NODE);
        cluster.set("listen.client_forwarded_from", vec![ip(&balancer)]);
        cluster.set("clients.forward_client_address", true);
        let fixture = Fixture::start_configured(cluster).await;
        let (function, sidecar) = fixture.serve("sums", &SLOTS).await;
        for header in [
            ("x-forwarded-for", "192.0.2.7"),
            ("forwarded", "for=192.0.2.7"),
        ] {
            for (client, expected) in [
                (&balancer, "192.0.2.7".to_owned()),
                (&stranger, ip(&stranger)),
            ] {
                let response = client.sum(&fixture.nodes[0], &function, &[header]).await;
                assert!(response.is_ok(), "{response:?}");
                assert_eq!(received(&sidecar.worker, "x-forwarded-for"), [expected]);
            }
        }
    });
}
