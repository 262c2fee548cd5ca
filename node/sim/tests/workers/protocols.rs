//! Tests that calls reach a server of the right protocol if gRPC and HTTP/1.1 are mixed: on two ports of one worker (K-CON-9),
//! on one port (K-CON-15), or on different workers of one version (C-ANY-7).

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, close_stream, open_stream};
use crate::workers::http_client::session_of;
use crate::workers::server::GatedServer;
use http::Version;
use pontoon_net::http1::{self, Read};
use pontoon_sim::{Cluster, ECHO, Function, SUM, Sidecar, Worker, millis, run, secs};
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

#[test]
fn k_con_15_call_uses_http2_only_if_it_needs_it_or_the_port_has_nothing_else() {
    let types = [
        ("application/json", false),
        ("application/grpc-web", true),
        ("application/connect+proto", true),
        ("text/plain", false),
    ];
    for policy in [&["--slots", "32"][..], &["--stateless", "--slots", "32"]] {
        for has_http1 in [true, false] {
            run(async |sim| {
                let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "us")]).await;
                sim.network().set_latency("eu", "us", millis(40));
                let function = fixture.function(policy).await;
                let start = if has_http1 {
                    Worker::start
                } else {
                    Worker::start_http2
                };
                let worker = start(&sim, "worker", "eu");
                let sidecar =
                    Sidecar::start_without_on_end(&fixture.cluster, &function, &worker, &[]);
                sidecar.attached(1).await;
                let version = || worker.received().pop().expect("a call").version;
                for node in fixture.nodes.iter().rev().cycle().take(4) {
                    let connection = fixture.client.connect(node).await;
                    let id = connection.sum(&function.headers(&[]), 1).await.session();
                    assert_eq!(version(), Version::HTTP_2);
                    // A speculative tunnel moves to a direct link, which is idle after this connection.
                    sim.advance(secs(2)).await;
                    drop(connection);
                    sim.advance(secs(2)).await;
                    let connection = fixture.client.connect(node).await;
                    for (content_type, needs_http2) in types {
                        let headers = function
                            .headers(&[("nvcf-reqid", &id), ("content-type", content_type)]);
                        let mut request = http::Request::post(SUM).header("host", "pontoon");
                        for (name, value) in headers {
                            request = request.header(name, value);
                        }
                        let request = request.body("\0\0\0\0\x011".into()).expect("valid headers");
                        let stream = fixture
                            .client
                            .dial(node.address("client"))
                            .await
                            .expect("a connection");
                        let response = http1::send(stream, request, Read::Body(1024)).await;
                        assert_eq!(response.expect("a response").status(), 200);
                        assert_eq!(
                            version() == Version::HTTP_2,
                            needs_http2 || !has_http1,
                            "{content_type}"
                        );
                    }
                    // A body of unknown length, over HTTP/2.
                    let mut call = connection
                        .start(ECHO, &function.headers(&[("content-type", "text/plain")]));
                    assert!(call.exchange("hello").await.is_some());
                    assert_eq!(version(), Version::HTTP_2);
                }
            });
        }
    }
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
