//! Tests of network outages between a sidecar and the nodes: an unreachable worker keeps its sessions for the grace period
//! (K-ATT-6), and control streams are replaced on failed paths but kept on slow ones (K-ATT-7).

use crate::workers::fixture::{ABSORB, Fixture, ONE_NODE, PROMPTLY, worker_ports};
use crate::workers::load_balancer::LoadBalancer;
use pontoon_sim::{Cluster, Firewall, Function, Sidecar, Worker, millis, run, secs};
use tonic::Code;

const LOST: &str = "lost contact with the cluster";
const RESTORED: &str = "contact with the cluster is restored";
const ATTACHED: &str = "a sidecar has attached";

impl Fixture {
    fn set_uplink(&self, sidecar: &Sidecar, is_up: bool) {
        self.sim
            .network()
            .set_isolated(sidecar.worker.machine().ip(), !is_up);
    }

    /// Opens a session whose sum is 1, and closes its connection.
    pub async fn left_session(&self, function: &Function) -> String {
        self.open(&self.nodes[0], function).await.1
    }

    async fn worker_metric(&self, sidecar: &Sidecar, name: &str) -> f64 {
        let row = sidecar.listed().await.expect("a listed worker");
        let series = format!(
            "{name}{{worker_id={},worker={},host={}}}",
            row["id"], row["name"], row["host"]
        );
        self.nodes[0].metric(&series).await
    }

    fn attaches(&self) -> usize {
        self.nodes
            .iter()
            .map(|node| node.log().matches(ATTACHED).count())
            .sum()
    }
}

#[test]
fn k_att_6_k_att_7_session_survives_outages_and_its_worker_returns_within_2_s() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--grace", "60s"]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let worker = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        let id = fixture.left_session(&function).await;
        for (round, outage) in [15, 30, 55].into_iter().enumerate() {
            fixture.set_uplink(&sidecar, false);
            sim.advance(secs(outage) + millis(sim.below(1_000) as u64))
                .await;
            fixture
                .await_worker(&sidecar, "unreachable", PROMPTLY)
                .await;
            assert_eq!(
                fixture
                    .worker_metric(&sidecar, "pontoon_worker_unreachable")
                    .await,
                1.0
            );
            fixture.set_uplink(&sidecar, true);
            assert_eq!(
                fixture.await_worker(&sidecar, "ready", secs(2)).await,
                worker
            );
            let sum = fixture.resume(&fixture.nodes[round], &function, &id).await;
            assert_eq!(sum, round as i64 + 2);
            sidecar.attached(3).await;
        }
        let log = sidecar.process.log();
        assert_eq!(
            [LOST, RESTORED].map(|line| log.matches(line).count()),
            [3, 3],
            "{log}"
        );
        assert!(
            log.lines()
                .all(|line| !line.contains(RESTORED) || line.contains("sessions=1")),
            "{log}"
        );
        assert!(sidecar.worker.ended().is_empty());
    });
}

#[test]
fn c_abs_2_delete_waits_for_a_sidecar_that_redials() {
    for members in [&ONE_NODE[..], &Cluster::THREE_REGIONS] {
        // The control streams fail before the DELETE, or while it waits for the confirmation.
        for reset_after in [None, Some(millis(600))] {
            run(async |sim| {
                let fixture = Fixture::start(&sim, members).await;
                let function = fixture.function(&[]).await;
                let sidecar = fixture.attach(&function, "worker", &[]).await;
                let id = fixture.left_session(&function).await;
                let ports = worker_ports(&fixture.nodes);
                let reset = || {
                    let all = sim.network().connections().into_iter();
                    all.filter(|connection| ports.contains(&connection.to()))
                        .for_each(|connection| connection.reset());
                };
                if reset_after.is_none() {
                    reset();
                }
                fixture.set_uplink(&sidecar, false);
                sim.advance(millis(300)).await;

                let entry = fixture.nodes[members.len() - 1].address("client");
                let headers = function.headers(&[ABSORB, ("nvcf-reqid", &id)]);
                let delete = fixture.send(entry, "DELETE", "/", &headers);
                sim.advance(reset_after.unwrap_or(millis(500))).await;
                assert!(!delete.is_finished());
                fixture.set_uplink(&sidecar, true);
                if reset_after.is_some() {
                    reset();
                }
                delete.returns(200).await;
            });
        }
    }
}

/// Proves K-ATT-6b.
#[test]
fn k_att_6_resume_waits_for_an_unreachable_worker_and_new_sessions_avoid_it() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let policy = ["--grace", "60s", "--slots", "4", "--wait", "15s"];
        let node = &fixture.nodes[0];
        let function = fixture.function(&policy).await;
        let sidecar = fixture.attach(&function, "remote", &[]).await;
        let id = fixture.left_session(&function).await;
        fixture.set_uplink(&sidecar, false);
        fixture.await_worker(&sidecar, "unreachable", secs(6)).await;
        fixture.assert_no_slot(&function).await;

        for (timeout, limit) in [("3S", 3), ("20S", 20)] {
            let headers = [("nvcf-reqid", &*id), ("grpc-timeout", timeout)];
            let response = fixture.client.sum(node, &function, &headers).await;
            response.assert_error(Code::DeadlineExceeded, "failed to establish link to worker");
            assert!(
                response.elapsed.abs_diff(secs(limit)) < millis(500),
                "{response:?}"
            );
        }
        let (sum, ()) = tokio::join!(fixture.resume(node, &function, &id), async {
            sim.advance(secs(12)).await;
            fixture.set_uplink(&sidecar, true);
        });
        assert_eq!(sum, 2, "no call that timed out has reached the worker");
    });
}

#[test]
fn k_att_6_clean_close_by_a_proxy_is_not_a_death() {
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--grace", "60s"]).await;
        let mut proxy = LoadBalancer::start(&sim, "proxy", &worker_ports(&fixture.nodes));
        let worker = Worker::start(&sim, "worker", "eu");
        fixture
            .sidecar_via(&function, &worker, &[proxy.address])
            .attached(1)
            .await;
        let id = fixture.left_session(&function).await;
        proxy.process.kill();
        let (sum, ()) = tokio::join!(fixture.resume(&fixture.nodes[0], &function, &id), async {
            sim.advance(secs(20)).await;
            proxy.restart();
        });
        assert_eq!(sum, 2);
    });
}

#[test]
fn c_rsm_5_grace_period_of_9_s_ends_on_time_and_a_late_worker_logs_the_flag() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&[]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let id = fixture.left_session(&function).await;
        fixture.set_uplink(&sidecar, false);
        sim.advance(millis(7_900)).await;
        assert_eq!(fixture.session(&id).await["state"], "held");
        fixture.await_not_found(&function, &id, secs(2)).await;

        fixture.set_uplink(&sidecar, true);
        sidecar.attached(1).await;
        for log in [sidecar.process.log(), fixture.nodes[0].log()] {
            assert!(log.contains("--grace"), "{log}");
        }
        assert_eq!(sidecar.worker.ended().len(), 1);
    });
}

#[test]
fn version_grace_validates_its_value_and_applies_to_attached_workers() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&[]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let id = fixture.left_session(&function).await;
        for wrong in ["0s", "4s", "2h"] {
            let file = sim.directory().join("catalog.toml");
            let text = format!("[tenants.a.functions.b.versions.c]\ngrace = '{wrong}'\n");
            std::fs::write(&file, text).expect("a writable directory");
            let error = node
                .try_admin(&["apply", "-f", &file.to_string_lossy()])
                .await;
            let error = format!("{:?}", error.unwrap_err());
            assert!(error.contains("5s") && error.contains("1h"), "{error}");
        }
        let versions = node.admin(&["version", "list"]).await;
        assert_eq!(versions.as_array().map(Vec::len), Some(1));
        assert_eq!(versions[0]["policy"]["grace_ms"], 9_000);

        let changed = node
            .admin(&["version", "set", &function.version, "--grace", "20s"])
            .await;
        assert_eq!(changed["policy"]["grace_ms"], 20_000);
        sim.advance(secs(3)).await;
        fixture.set_uplink(&sidecar, false);
        sim.advance(millis(18_900)).await;
        assert_eq!(fixture.session(&id).await["state"], "held");
        fixture.await_not_found(&function, &id, secs(2)).await;
        assert!(sidecar.process.log().contains("grace=20s"));
    });
}

#[test]
fn k_att_7_control_streams_are_replaced_within_4_s_after_a_nat_change() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&[]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        sidecar.attached(3).await;
        let id = fixture.left_session(&function).await;
        let before = fixture.attaches();
        for connection in sim.network().connections() {
            if connection.client() == "worker-sidecar" && connection.server() != "worker" {
                connection.drop_silently();
            }
        }
        fixture
            .wait(secs(4), "three new streams", async || {
                fixture.attaches() == before + 3
            })
            .await;
        for node in &fixture.nodes {
            assert!(node.log().contains("replaced"), "{}", node.log());
        }
        sim.advance(secs(15)).await;
        assert_eq!(fixture.attaches(), before + 3, "the new streams are stable");
        assert_eq!(sidecar.metric("pontoon_sidecar_attached_nodes").await, 3.0);
        assert_eq!(fixture.resume(&fixture.nodes[1], &function, &id).await, 2);
    });
}

#[test]
fn k_att_7_suspect_stream_stays_in_use_if_no_replacement_comes_up() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&[]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        sim.network()
            .set_firewall(None, node.address("worker"), pontoon_sim::Firewall::Drop);
        node.process().pause();
        let log = || sidecar.process.log();
        fixture
            .wait(secs(3), "the stream is suspect", async || {
                log().contains(LOST)
            })
            .await;
        node.process().resume();
        fixture
            .wait(PROMPTLY, "it works again", async || {
                log().contains(RESTORED)
            })
            .await;
        sim.advance(secs(10)).await;
        assert_eq!(
            (fixture.attaches(), sidecar.attached(1).await.len()),
            (1, 1)
        );
    });
}

/// Proves K-ATT-7b.
#[test]
fn k_att_7_slow_paths_keep_their_control_streams_and_report_their_round_trip() {
    for round_trip in [700, 1_100] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture.function(&[]).await;
            let worker = Worker::start(&sim, "worker", "eu");
            sim.network()
                .set_delay(worker.machine().ip(), millis(round_trip / 2));
            let sidecar = Sidecar::start(
                &fixture.cluster,
                &function,
                &worker,
                &["--spare-tunnels", "0"],
            );
            sidecar.attached(1).await;
            let response = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
            assert!(
                response.is_ok() && response.elapsed < millis(5 * round_trip),
                "{response:?}"
            );

            sim.advance(secs(20)).await;
            let row = sidecar.listed().await.expect("a listed worker");
            let listed = row["round_trip_ms"].as_f64().expect("a number");
            assert!((listed / round_trip as f64 - 1.0).abs() < 0.05, "{row}");
            let metric = fixture
                .worker_metric(&sidecar, "pontoon_worker_round_trip_seconds")
                .await;
            assert!((1_000.0 * metric - listed).abs() < 1.0, "{metric}");
            assert_eq!(fixture.attaches(), 1);
            assert!(!sidecar.process.log().contains(LOST));
        });
    }
}

#[test]
fn c_err_7_failed_dial_is_retried_until_the_wait_ends() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--wait", "10s"]).await;
        let worker = Worker::new(&sim, "worker", "eu");
        let server = crate::workers::server::GatedServer::start(&worker, Worker::ADDRESS);
        let sidecar = Sidecar::start_without_on_end(&fixture.cluster, &function, &worker, &[]);
        sidecar.attached(1).await;
        let id = crate::workers::http_client::session_of(
            &fixture.post(node, &function, "/", &[]).returns(200).await,
        );
        let call = |path: &str| fixture.post(node, &function, path, &[("nvcf-reqid", &id)]);
        let set = |firewall| {
            sim.network()
                .set_firewall(None, node.address("worker"), firewall)
        };

        set(Firewall::Reject);
        // More than there are idle links.
        let paths: Vec<String> = (0..12).map(|number| format!("/held/{number}")).collect();
        let calls: Vec<_> = paths.iter().map(|path| call(path)).collect();
        sim.advance(secs(2)).await;
        set(Firewall::Allow);
        let arrived = async || paths.iter().all(|path| server.holds(path));
        fixture
            .wait(secs(2), "all calls reach the worker", arrived)
            .await;

        set(Firewall::Reject);
        let started = sim.elapsed();
        call("/late").returns(504).await;
        assert_eq!(
            ((sim.elapsed() - started).as_secs(), server.count("/late")),
            (10, 0)
        );
        for (path, call) in paths.iter().zip(calls) {
            server.release(path);
            call.returns(200).await;
        }
    });
}
