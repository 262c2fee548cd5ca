//! Tests of the sidecar's health checks (K-HLT-1): a worker gets work only while it passes its check, which may be on another
//! port, and an unresponsive worker is declared dead.

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, offline_sidecar};
use crate::workers::http_client::session_of;
use crate::workers::server::{GatedServer, RequestHeaders, Stream, listen, respond};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Response};
use pontoon_sim::{Cluster, Process, SUM, Sidecar, Sim, Worker, millis, run, secs};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const NOT_SERVING: &str = "draining (health)";

/// The interval of checks, and the time to commit the result.
const NOTICED_WITHIN: Duration = millis(2_100);

const HEALTH_ADDRESS: &str = "127.0.0.1:8002";
const HTTP_CHECK: &str = "http://127.0.0.1:8002/ready?full=1";

/// Whether a model has been loaded, and servers that report it.
#[derive(Clone, Default)]
struct Model(Arc<AtomicBool>);

impl Model {
    fn set_ready(&self, ready: bool) {
        self.0.store(ready, Ordering::Relaxed);
    }

    fn is_ready(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// Responds to `/ready?full=1` with 200 or 503, and to all other paths with 200 and the state.
    fn serve_http(&self, worker: &Worker, address: &str) -> Process {
        let serve = async |model: Model, mut stream: Stream| -> io::Result<()> {
            loop {
                let request = RequestHeaders::read(&mut stream).await?;
                let (status, body) = match (model.is_ready(), request.path()) {
                    (true, _) => (200, "ready"),
                    (false, "/ready?full=1") => (503, "loading"),
                    (false, _) => (200, "loading"),
                };
                respond(&mut stream, status, body).await?;
            }
        };
        let model = self.clone();
        listen(worker, address, move |stream| serve(model.clone(), stream))
    }

    /// Serves gRPC health checks at [`HEALTH_ADDRESS`]. All services other than `service` are always serving.
    fn serve_grpc(&self, worker: &Worker, service: &'static str) -> Process {
        let model = self.clone();
        listen(worker, HEALTH_ADDRESS, move |stream| {
            let checks = model.clone().grpc_checks(stream, service);
            async { checks.await.map_err(io::Error::other) }
        })
    }

    async fn grpc_checks(self, stream: Stream, service: &str) -> Result<(), h2::Error> {
        let mut connection = h2::server::handshake(stream).await?;
        while let Some((request, mut responder)) = connection.accept().await.transpose()? {
            // The sidecar writes the headers and the message together.
            let message = request
                .into_body()
                .data()
                .await
                .transpose()?
                .unwrap_or_default();
            let name = message.get(7..).unwrap_or_default();
            let is_serving = name != service.as_bytes() || self.is_ready();
            let status = if is_serving { 1 } else { 2 };
            let mut body = responder.send_response(Response::new(()), false)?;
            body.send_data(Bytes::from(vec![0, 0, 0, 0, 2, 0x08, status]), false)?;
            let name = "grpc-status".parse().expect("a name");
            body.send_trailers(HeaderMap::from_iter([(name, HeaderValue::from(0))]))?;
        }
        Ok(())
    }
}

#[test]
fn k_hlt_1_unhealthy_worker_keeps_its_sessions_and_gets_new_ones_after_it_recovers() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", "4", "--wait", "60s"]).await;
        let worker = Worker::start(&sim, "worker", "eu");
        let sidecar = Sidecar::start(
            &fixture.cluster,
            &function,
            &worker,
            &["--health", "http:/health"],
        );
        let before = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        let (connection, id) = fixture.open(&fixture.nodes[0], &function).await;

        worker.set_healthy(false);
        fixture
            .await_worker(&sidecar, NOT_SERVING, NOTICED_WITHIN)
            .await;
        assert_eq!(connection.sum(&function.headers(&[]), 1).await.sum(), 2);
        assert_eq!(fixture.resume(&fixture.nodes[1], &function, &id).await, 3);
        fixture.assert_no_slot(&function).await;
        let waiting = fixture.post(&fixture.nodes[2], &function, SUM, &[]);
        fixture.await_queued().await;

        worker.set_healthy(true);
        assert_eq!(
            fixture
                .await_worker(&sidecar, "ready", NOTICED_WITHIN)
                .await,
            before
        );
        assert_ne!(session_of(&waiting.response().await), id);
        assert_eq!(connection.sum(&function.headers(&[]), 1).await.sum(), 4);
    });
}

/// Pauses the process that responds to a worker's check for longer than `--dead-after`.
async fn check_dead_after(fixture: &Fixture, worker: &Worker, check: &str, checked: &Process) {
    let node = &fixture.nodes[0];
    let function = fixture.function(&["--slots", "2", "--wait", "60s"]).await;
    let flags = ["--health", check, "--dead-after", "8"];
    let sidecar = Sidecar::start(&fixture.cluster, &function, worker, &flags);
    let before = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
    let (_connection, id) = fixture.open(node, &function).await;

    checked.pause();
    fixture.sim.advance(millis(7_900)).await;
    assert_eq!(
        fixture.session(&id).await["state"],
        "bound",
        "it may only be busy"
    );
    // The next check times out within 2 s, and the directory waits 3 s for another attachment.
    fixture
        .await_session(&id, "ended (worker lost)", millis(5_200))
        .await;
    fixture.assert_not_found(&function, &id).await;
    let waiting = fixture.post(node, &function, SUM, &[]);
    fixture.sim.advance(secs(10)).await;
    fixture.await_queued().await;
    assert_eq!(worker.received().len(), 1);

    checked.resume();
    let served = session_of(&waiting.response().await);
    assert_ne!(fixture.session(&served).await["worker_id"], *before);
}

#[test]
fn k_hlt_1_h_21_unresponsive_worker_is_dead_and_returns_under_a_new_id() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let worker = Worker::start(&sim, "worker", "eu");
        check_dead_after(&fixture, &worker, "auto", &worker.process()).await;
    });
}

/// Proves K-HLT-1c.
#[test]
fn k_hlt_1_hung_check_on_another_port_takes_the_worker_out_of_service() {
    for check in [HTTP_CHECK, "grpc://127.0.0.1:8002"] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.function(&["--slots", "2"]).await;
            let model = Model::default();
            let worker = Worker::start(&sim, "worker", "eu");
            model.set_ready(true);
            let health = match check {
                HTTP_CHECK => model.serve_http(&worker, HEALTH_ADDRESS),
                _ => model.serve_grpc(&worker, ""),
            };
            let sidecar =
                Sidecar::start(&fixture.cluster, &function, &worker, &["--health", check]);
            let id = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;

            health.pause();
            // The timeout of a check is 2 s.
            fixture
                .await_worker(&sidecar, NOT_SERVING, NOTICED_WITHIN + secs(2))
                .await;
            fixture.assert_no_slot(&function).await;
            health.resume();
            assert_eq!(
                fixture
                    .await_worker(&sidecar, "ready", NOTICED_WITHIN)
                    .await,
                id
            );
            fixture.open(&fixture.nodes[0], &function).await;
        });
    }
}

/// Lets a call wait at every node, and then attaches a worker that is still loading.
async fn check_waiting_calls(sim: &Sim, policy: &[&str]) {
    let fixture = Fixture::start(sim, &Cluster::ONE_REGION).await;
    let function = fixture
        .function(&[&["--slots", "8", "--wait", "60s"], policy].concat())
        .await;
    let calls: Vec<_> = fixture
        .nodes
        .iter()
        .map(|node| fixture.post(node, &function, "/", &[]))
        .collect();
    let waits = format!(
        "pontoon_session_waits_total{{function_id={:?},function_version_id={:?},nca_id={:?}}}",
        function.function, function.version, function.tenant
    );
    fixture
        .wait(PROMPTLY, "all calls wait", async || {
            fixture.total(&waits).await == 3.0
        })
        .await;

    let model = Model::default();
    let worker = Worker::new(sim, "worker", "eu");
    model.serve_http(&worker, Worker::ADDRESS);
    let sidecar = Sidecar::start(
        &fixture.cluster,
        &function,
        &worker,
        &["--health", "http:/ready?full=1"],
    );
    fixture.await_worker(&sidecar, NOT_SERVING, PROMPTLY).await;
    sim.advance(secs(3)).await;
    model.set_ready(true);
    for call in calls {
        assert_eq!(call.returns(200).await.body(), "ready");
    }
}

#[test]
fn k_hlt_1_waiting_sessions_are_not_sent_to_a_loading_worker() {
    run(async |sim| check_waiting_calls(&sim, &[]).await);
}

#[test]
fn k_hlt_1_waiting_stateless_calls_are_not_sent_to_a_loading_worker() {
    run(async |sim| check_waiting_calls(&sim, &["--stateless"]).await);
}

#[test]
fn k_hlt_1_check_on_another_port_decides_whether_the_worker_serves() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let base = fixture.function(&[]).await;
        let checks = [
            (HTTP_CHECK, None),
            ("grpc://127.0.0.1:8002", Some("")),
            ("grpc://127.0.0.1:8002/asr.Model", Some("asr.Model")),
        ];
        for (number, (check, service)) in checks.into_iter().enumerate() {
            for is_grpc in [false, true] {
                // On its own port, the worker passes every check.
                let worker = Worker::new(&sim, &format!("worker-{number}-{is_grpc}"), "eu");
                if is_grpc {
                    worker.restart()
                } else {
                    drop(GatedServer::start(&worker, Worker::ADDRESS))
                }
                let model = Model::default();
                match service {
                    Some(service) => model.serve_grpc(&worker, service),
                    None => model.serve_http(&worker, HEALTH_ADDRESS),
                };
                let function = base.add_version(&fixture.cluster, &["--slots", "2"]).await;
                let sidecar =
                    Sidecar::start(&fixture.cluster, &function, &worker, &["--health", check]);

                let id_after_next_check = async |state: &str| {
                    sim.advance(NOTICED_WITHIN).await;
                    let row = sidecar.listed().await.expect("the worker is listed");
                    assert_eq!(row["state"], state, "{row}");
                    row["id"].clone()
                };
                let id = id_after_next_check(NOT_SERVING).await;

                model.set_ready(true);
                assert_eq!(id_after_next_check("ready").await, id);
                if is_grpc {
                    assert_eq!(
                        fixture.client.sum(node, &function, &[]).await.worker(),
                        worker.name
                    )
                } else {
                    assert_eq!(
                        fixture
                            .post(node, &function, "/", &[])
                            .returns(200)
                            .await
                            .body(),
                        "done"
                    )
                }
                model.set_ready(false);
                assert_eq!(id_after_next_check(NOT_SERVING).await, id);
                sidecar.process.kill();
            }
        }
    });
}

#[test]
fn k_hlt_1_closed_health_port_drains_the_worker_and_keeps_its_id() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--slots", "2"]).await;
        let model = Model::default();
        let worker = Worker::start(&sim, "worker", "eu");
        model.set_ready(true);
        let health = model.serve_grpc(&worker, "");
        let sidecar = Sidecar::start(
            &fixture.cluster,
            &function,
            &worker,
            &["--health", "grpc://127.0.0.1:8002"],
        );
        let id = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        health.kill();
        assert_eq!(
            fixture
                .await_worker(&sidecar, NOT_SERVING, NOTICED_WITHIN)
                .await,
            id
        );
    });
}

#[test]
fn k_hlt_1_unreachable_health_port_is_reported_after_worker_wait() {
    run(async |sim| {
        let worker = Worker::start(&sim, "worker", "eu");
        let sidecar = offline_sidecar(
            &sim,
            &worker,
            &["--worker-wait", "2", "--health", HTTP_CHECK],
        );
        let exit = sidecar.process.exited().await;
        assert_eq!(exit.code, 69);
        assert!(
            exit.text.contains(HEALTH_ADDRESS) && exit.text.contains("refuses"),
            "{exit:?}"
        );
        assert!(
            (secs(2)..millis(2_600)).contains(&sim.elapsed()),
            "{:?}",
            sim.elapsed()
        );
    });
}

#[test]
fn k_hlt_1_malformed_health_urls_are_usage_errors() {
    run(async |sim| {
        let worker = Worker::new(&sim, "worker", "eu");
        for value in [
            "http://",
            "http:///ready",
            "http://127.0.0.1:port/ready",
            "http://127.0.0.1:65536/ready",
            "http://127.0.0.1:1/not ready",
            // The CA is missing.
            "https://127.0.0.1:1/ready",
            "grpc://",
            "grpc://127.0.0.1",
            "grpc:127.0.0.1:1",
            "grpc://127.0.0.1:1/service/method",
            "grpcs://127.0.0.1:1",
            "tcp://127.0.0.1:1",
            "127.0.0.1:1/ready",
        ] {
            let sidecar =
                offline_sidecar(&sim, &worker, &["--worker-wait", "1", "--health", value]);
            let exit = sidecar.process.exited().await;
            assert!(
                exit.code == 64 && exit.text.contains("--health"),
                "{value}: {exit:?}"
            );
        }
    });
}
