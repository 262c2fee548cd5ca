//! Tests that calls reach a server of the right protocol if gRPC and HTTP/1.1 are mixed: on two ports of one worker (K-CON-9),
//! or on different workers of one version (C-ANY-7).

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, close_stream, open_stream};
use crate::workers::http_client::session_of;
use crate::workers::server::GatedServer;
use pontoon_sim::{Cluster, Function, SUM, Sidecar, Worker, millis, run, secs};
use tonic::Code;

const REST: &str = "127.0.0.1:8002";
const TWO_PORTS: [&str; 4] = ["--worker", REST, "--grpc-worker", Worker::ADDRESS];

const POLICIES: [&[&str]; 2] = [&["--slots", "1"], &["--stateless", "--slots", "1"]];

#[test]
fn k_con_9_each_call_reaches_the_port_of_its_protocol() {
    for policy in [&["--slots", "16"][..], &["--stateless", "--slots", "16"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "us")]).await;
            sim.network().set_latency("eu", "us", millis(40));
            let function = fixture.function(policy).await;
            let worker = Worker::start(&sim, "worker", "eu");
            let rest = GatedServer::start(&worker, REST);
            Sidecar::start(&fixture.cluster, &function, &worker, &TWO_PORTS)
                .attached(1)
                .await;

            // The second round finds idle tunnels, and sends remote calls speculatively.
            for node in fixture.nodes.iter().cycle().take(4) {
                let id = fixture.client.sum(node, &function, &[]).await.session();
                let session = [("nvcf-reqid", id.as_str())];
                let response = fixture
                    .post(node, &function, "/rest", &session)
                    .returns(200)
                    .await;
                assert_eq!(response.body(), "done");
                for more in [&session[..], &[]] {
                    let web = [more, &[("content-type", "application/grpc-web")]].concat();
                    let response = fixture.post(node, &function, SUM, &web).returns(200).await;
                    assert_eq!(response.headers()["content-type"], "application/grpc-web");
                }
                let again = fixture.client.sum(node, &function, &session).await;
                assert!(again.is_ok(), "{again:?}");
            }
            assert_eq!((rest.count("/rest"), rest.count(SUM)), (4, 0));
            assert_eq!(worker.received().len(), 16);
        });
    }
}

#[test]
fn k_con_9_worker_serves_only_while_its_grpc_port_is_open() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--slots", "4"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        GatedServer::start(&worker, REST);
        let sidecar = Sidecar::start(&fixture.cluster, &function, &worker, &TWO_PORTS);
        sim.advance(secs(5)).await;
        assert_eq!(sidecar.listed().await, None);

        worker.restart();
        let id = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        worker.process().kill();
        assert_eq!(
            fixture
                .await_worker(&sidecar, "draining (health)", secs(3))
                .await,
            id
        );
    });
}

async fn attach_http1(fixture: &Fixture, function: &Function, name: &str) {
    let worker = Worker::start_http1(&fixture.sim, name, "eu");
    Sidecar::start(&fixture.cluster, function, &worker, &[])
        .attached(1)
        .await;
}

#[test]
fn c_any_7_grpc_calls_wait_for_the_http2_worker_while_other_calls_pass() {
    for policy in POLICIES {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let function = fixture.function(policy).await;
            attach_http1(&fixture, &function, "rest-1").await;
            attach_http1(&fixture, &function, "rest-2").await;
            fixture.attach(&function, "grpc", &[]).await;
            for node in fixture.nodes.iter().cycle().take(6) {
                assert_eq!(
                    fixture.client.sum(node, &function, &[]).await.worker(),
                    "grpc"
                );
            }

            let node = &fixture.nodes[0];
            let headers = function.headers(&[]);
            let first = fixture.client.connect(node).await;
            let second = fixture.client.connect(node).await;
            let stream = open_stream(&first, &headers).await;
            let waiting = fixture.client.process.spawn(second.sum(&headers, 1));
            sim.advance(secs(2)).await;
            session_of(&fixture.post(node, &function, SUM, &[]).response().await);
            assert!(!waiting.is_finished());
            close_stream(stream).await;
            drop(first);
            assert_eq!(waiting.await.expect("no panic").worker(), "grpc");
        });
    }
}

#[test]
fn c_any_7_c_err_15_grpc_call_fails_promptly_if_all_workers_are_http1() {
    for policy in POLICIES {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.function(policy).await;
            attach_http1(&fixture, &function, "rest-1").await;
            attach_http1(&fixture, &function, "rest-2").await;
            for _ in 0..3 {
                let response = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
                assert_eq!(response.code, Code::Unimplemented, "{response:?}");
                assert!(response.elapsed < PROMPTLY, "{response:?}");
            }
        });
    }
}
