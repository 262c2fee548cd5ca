//! Tests of workers behind a port forwarder such as Docker's, and of a detection that turns out wrong (K-HLT-7).

use crate::workers::fixture::{Fixture, ONE_NODE};
use crate::workers::http_client::session_of;
use crate::workers::server::{GatedServer, RequestHeaders, listen, respond};
use pontoon_net::socket::TcpStream;
use pontoon_sim::{Function, SUM, Sidecar, Worker, run, secs};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use tokio::io::{AsyncBufReadExt as _, copy_bidirectional};

const FORWARDER: &str = "127.0.0.1:8080";
const OTHER: &str = "127.0.0.1:8002";

/// Forwards to [`Worker::ADDRESS`], or to [`OTHER`] once the result is set.
fn start_forwarder(worker: &Worker) -> Arc<AtomicBool> {
    let is_switched = Arc::<AtomicBool>::default();
    let flag = Arc::clone(&is_switched);
    listen(worker, FORWARDER, move |mut client| {
        let address = [Worker::ADDRESS, OTHER][usize::from(flag.load(Ordering::Relaxed))];
        async move {
            let mut server = TcpStream::connect(address.parse().expect("an address")).await?;
            copy_bidirectional(&mut client, &mut server).await.map(drop)
        }
    });
    is_switched
}

fn start_sidecar(
    fixture: &Fixture,
    function: &Function,
    worker: &Worker,
    more: &[&str],
) -> Sidecar {
    let flags = [&["--worker", FORWARDER], more].concat();
    Sidecar::start_without_on_end(&fixture.cluster, function, worker, &flags)
}

#[test]
fn k_hlt_7_forwarder_without_a_server_is_not_ready_and_decides_no_protocol() {
    for check in ["auto", "tcp"] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.function(&[]).await;
            let worker = Worker::new(&sim, "worker", "eu");
            start_forwarder(&worker);
            for (flags, code, line) in [
                (&["--check"][..], 69, "FAILED"),
                (&["--check", "--any-node"], 0, "warning"),
            ] {
                let process = start_sidecar(&fixture, &function, &worker, flags).process;
                assert_eq!(process.exited().await.code, code);
                let line = format!("{line:<8}health    the port accepts connections and closes");
                assert!(process.log().contains(&line), "{}", process.log());
            }

            let sidecar = start_sidecar(&fixture, &function, &worker, &["--health", check]);
            sim.advance(secs(30)).await;
            assert_eq!(sidecar.listed().await, None);
            worker.restart();
            sidecar.attached(1).await;
            let response = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
            assert!(response.is_ok(), "{response:?}");
        });
    }
}

#[test]
fn k_hlt_7_calls_wait_while_the_server_behind_a_forwarder_restarts() {
    for (policy, is_http1) in [
        ("--stateless", true),
        ("--stateless", false),
        ("--window=1m", true),
    ] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let node = &fixture.nodes[0];
            let function = fixture.function(&[policy, "--slots", "4"]).await;
            let start = if is_http1 {
                Worker::start_http1
            } else {
                Worker::start
            };
            let worker = start(&sim, "worker", "eu");
            start_forwarder(&worker);
            start_sidecar(&fixture, &function, &worker, &["--health", "tcp"])
                .attached(1)
                .await;
            let before = fixture.post(node, &function, SUM, &[]).returns(200).await;

            worker.process().kill();
            sim.advance(secs(3)).await;
            // This call reveals the restart. It is not repeated, and its new session ends.
            let status = if policy == "--stateless" { 502 } else { 504 };
            fixture
                .post(node, &function, SUM, &[])
                .returns(status)
                .await;
            sim.advance(secs(1)).await;
            let waiting = fixture.post(node, &function, SUM, &[]);
            sim.advance(secs(10)).await;
            assert!(!waiting.is_finished());
            worker.restart();
            waiting.returns(200).await;
            assert_eq!(worker.received().len(), 2);
            if policy != "--stateless" {
                let session = [("nvcf-reqid", &*session_of(&before))];
                fixture
                    .post(node, &function, SUM, &session)
                    .returns(404)
                    .await;
            }
        });
    }
}

#[test]
fn k_hlt_7_server_that_closes_on_every_own_request_works_and_gets_few_silent_connections() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&[]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        let silent = Arc::<AtomicUsize>::default();
        let count = Arc::clone(&silent);
        listen(&worker, FORWARDER, move |mut stream| {
            let count = Arc::clone(&count);
            async move {
                let began = pontoon_net::clock::now();
                let is_call = stream.fill_buf().await?.starts_with(b"POST");
                assert!(began.elapsed() < secs(2));
                count.fetch_add(usize::from(began.elapsed() >= secs(1)), Ordering::Relaxed);
                if !is_call {
                    return Err(io::ErrorKind::Unsupported.into());
                }
                RequestHeaders::read(&mut stream).await?;
                respond(&mut stream, 200, "done").await
            }
        });
        start_sidecar(&fixture, &function, &worker, &[])
            .attached(1)
            .await;
        sim.advance(secs(60)).await;
        fixture
            .post(&fixture.nodes[0], &function, "/", &[])
            .returns(200)
            .await;
        // One for the protocol, and one for the health path.
        assert_eq!(silent.load(Ordering::Relaxed), 2);

        // A client's unknown request causes no further one.
        fixture
            .send(
                fixture.nodes[0].address("client"),
                "DELETE",
                "/favicon.ico",
                &function.headers(&[]),
            )
            .returns(502)
            .await;
        sim.advance(secs(10)).await;
        assert_eq!(silent.load(Ordering::Relaxed), 2);
    });
}

#[test]
fn k_hlt_7_server_that_is_briefly_at_its_limit_of_connections_keeps_its_sessions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--protect", "1m"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        let is_full = Arc::<AtomicBool>::default();
        let flag = Arc::clone(&is_full);
        listen(&worker, FORWARDER, move |mut stream| {
            let is_full = flag.load(Ordering::Relaxed);
            async move {
                if is_full {
                    return Ok(());
                }
                RequestHeaders::read(&mut stream).await?;
                respond(&mut stream, 200, "done").await
            }
        });
        start_sidecar(&fixture, &function, &worker, &["--health", "http:/ready"])
            .attached(1)
            .await;
        let id = session_of(&fixture.post(node, &function, "/", &[]).returns(200).await);
        sim.advance(secs(10)).await;
        is_full.store(true, Ordering::Relaxed);
        sim.advance(secs(4)).await;
        is_full.store(false, Ordering::Relaxed);
        sim.advance(secs(5)).await;
        fixture
            .post(node, &function, "/", &[("nvcf-reqid", &id)])
            .returns(200)
            .await;
    });
}

/// Proves K-HLT-7b.
#[test]
fn k_hlt_7_protocol_is_detected_again_and_sessions_continue() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--window", "1m", "--slots", "4"]).await;
        let worker = Worker::start(&sim, "worker", "eu");
        GatedServer::start(&worker, OTHER);
        let is_switched = start_forwarder(&worker);
        is_switched.store(true, Ordering::Relaxed);
        start_sidecar(&fixture, &function, &worker, &[])
            .attached(1)
            .await;
        let id = session_of(&fixture.post(node, &function, "/", &[]).returns(200).await);

        is_switched.store(false, Ordering::Relaxed);
        let session = [("nvcf-reqid", &*id)];
        assert!(!fixture.client.sum(node, &function, &session).await.is_ok());
        sim.advance(secs(1)).await;
        assert_eq!(
            fixture
                .client
                .sum(node, &function, &session)
                .await
                .session(),
            id
        );
    });
}

/// Proves K-HLT-7b.
#[test]
fn k_hlt_7_grpc_server_that_listens_long_before_it_serves_gets_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&[]).await;
        let worker = Worker::start(&sim, "worker", "eu");
        worker.process().pause();
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(1)
            .await;
        worker.process().resume();
        sim.advance(secs(7)).await;
        let response = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
        assert!(response.is_ok(), "{response:?}");
    });
}
