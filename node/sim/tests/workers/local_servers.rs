//! Tests of workers that are designed for localhost: they check `host` and `origin`, and listen before their model is loaded.

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY};
use crate::workers::server::{RequestHeaders, Stream, listen, respond};
use pontoon_sim::{SUM, Sidecar, Worker, millis, run, secs};
use std::io;
use std::time::Duration;
use tokio::io::AsyncWriteExt as _;

const LOADING: &str = "draining (health)";

/// The interval of checks, and the time to commit the result.
const NOTICED_WITHIN: Duration = millis(2_100);

/// Rejects other hosts and origins than its own, and redirects all other requests.
async fn redirect(mut stream: Stream) -> io::Result<()> {
    loop {
        let request = RequestHeaders::read(&mut stream).await?;
        match (request.get("host"), request.get("origin")) {
            (Some("localhost:8001"), None | Some("http://localhost:8001")) => {
                let response = "HTTP/1.1 307 Moved\r\nlocation: http://localhost:8001/next?a\r\ncontent-length: 0\r\n\r\n";
                stream.write_all(response.as_bytes()).await?;
            }
            (_, origin) => respond(&mut stream, 403, origin.unwrap_or_default()).await?,
        }
    }
}

#[test]
fn c_fwd_12_host_option_translates_origin_and_location() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--stateless"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        listen(&worker, Worker::ADDRESS, redirect);
        let flags = ["--host", "localhost:8001"];
        Sidecar::start(&fixture.cluster, &function, &worker, &flags)
            .attached(1)
            .await;

        let own = format!("http://{}", node.address("client"));
        let response = fixture
            .post(node, &function, "/", &[("origin", &own)])
            .returns(307)
            .await;
        assert_eq!(response.headers()["location"], format!("{own}/next?a"));
        let foreign = "http://other.example";
        let response = fixture
            .post(node, &function, "/", &[("origin", foreign)])
            .returns(403)
            .await;
        assert_eq!(response.body(), foreign);
    });
}

#[test]
fn k_hlt_2_loading_worker_gets_no_calls_until_its_first_pass() {
    for start in [Worker::start_http1, Worker::start] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.function(&["--stateless", "--slots", "4"]).await;
            let worker = start(&sim, "worker", "eu");
            worker.set_healthy(false);
            let sidecar = Sidecar::start(&fixture.cluster, &function, &worker, &[]);
            // A server that closes on HTTP/2's preface is first told from a forwarder (K-HLT-7).
            fixture
                .await_worker(&sidecar, LOADING, PROMPTLY + secs(1))
                .await;
            let waiting = fixture.post(&fixture.nodes[0], &function, SUM, &[]);
            sim.advance(secs(10)).await;
            assert!(worker.received().is_empty());

            worker.set_healthy(true);
            fixture
                .await_worker(&sidecar, "ready", NOTICED_WITHIN)
                .await;
            waiting.returns(200).await;
            worker.set_healthy(false);
            sim.advance(secs(10)).await;
            // It is no longer loading (K-HLT-3).
            fixture.await_worker(&sidecar, "ejected", PROMPTLY).await;
        });
    }
}

#[test]
fn k_hlt_2_only_503_under_the_default_check_means_loading() {
    #[derive(Clone, Copy)]
    enum Health {
        Status(u16),
        Close,
        Timeout,
    }
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--slots", "4"]).await;
        for (name, health, check) in [
            ("not-found", Health::Status(404), "auto"),
            ("error", Health::Status(500), "auto"),
            ("close", Health::Close, "auto"),
            ("timeout", Health::Timeout, "auto"),
            ("tcp", Health::Status(503), "tcp"),
        ] {
            let worker = Worker::new(&sim, name, "eu");
            listen(&worker, Worker::ADDRESS, move |mut stream| async move {
                RequestHeaders::read(&mut stream).await?;
                match health {
                    Health::Status(status) => respond(&mut stream, status, "").await,
                    Health::Close => Ok(()),
                    Health::Timeout => std::future::pending().await,
                }
            });
            let sidecar =
                Sidecar::start(&fixture.cluster, &function, &worker, &["--health", check]);
            fixture.await_worker(&sidecar, "ready", secs(3)).await;
        }
    });
}
