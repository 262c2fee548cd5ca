//! Tests of outlier ejection: workers whose calls fail are ejected, and `--retry` hides their failures (C-EJE).

use crate::calls::support::{BOTH_KINDS, Fixture, ONE_NODE, text};
use futures::future::join_all;
use pontoon_sim::{Cluster, Condition, Function, Sidecar, millis, run, secs};

/// Makes calls of 50 ms, four at a time. Returns the number that have failed.
async fn failures(fixture: &Fixture, node: usize, function: &Function, calls: usize) -> usize {
    let caller = async |_| {
        let mut failed = 0;
        for _ in 0..calls / 4 {
            let reply = fixture
                .post(node, &function.headers(&[("x-delay-ms", "50")]))
                .await;
            assert!(matches!(reply.status, 200 | 500), "{reply:?}");
            failed += usize::from(reply.status == 500);
        }
        failed
    };
    join_all((0..4).map(caller)).await.into_iter().sum()
}

async fn state(fixture: &Fixture, sidecar: &Sidecar) -> [String; 2] {
    // Ejection reports are piggybacked on the nodes' pings.
    fixture.sim.advance(secs(2)).await;
    let row = sidecar.listed().await.expect("the worker is listed");
    ["state", "problem"].map(|field| row[field].as_str().expect("text").to_owned())
}

/// Proves C-EJE-1b, C-EJE-1c, C-EJE-1e, C-SCH-6b and O-LOG-2c.
#[test]
fn c_eje_1_a_failing_worker_is_ejected_and_tried_with_one_call() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let (function, [broken, ..]) = fixture.pool::<3>(&["--slots", "2", kind]).await;
            // Otherwise the node may never need this worker's credits.
            let slow = function.headers(&[("x-delay-ms", "50")]);
            join_all((0..6).map(|_| fixture.post(2, &slow))).await;
            broken.worker.set_condition(Condition::Failing);
            let failed = failures(&fixture, 2, &function, 100).await;
            assert!((5..=7).contains(&failed), "{failed}");
            let reason = format!("{failed} consecutive failures, the last with status 500");
            assert_eq!(state(&fixture, &broken).await, ["ejected", &reason]);
            let (_, health) = fixture.health(&[]).await;
            let host = text(&fixture.admin(&["worker", "list"]).await[0]["host"]);
            let warning = format!("worker w0 of function pool on {host} is ejected: {reason}");
            assert!(health.to_string().contains(&warning), "{health}");
            let log = fixture.nodes[2].log();
            assert!(
                log.contains("worker_name=\"w0\" worker_problem=\"5 consecutive failures"),
                "{log}"
            );

            // The first ejection lasts 10 s, and the second 20 s.
            for (pause, trials) in [(10, 1), (12, 0), (8, 1)] {
                sim.advance(secs(pause)).await;
                assert_eq!(
                    failures(&fixture, 2, &function, 20).await,
                    trials,
                    "{kind} {pause}"
                );
            }
            broken.worker.set_condition(Condition::Good);
            sim.advance(secs(40)).await;
            let before = broken.worker.received().len();
            assert_eq!(failures(&fixture, 2, &function, 60).await, 0);
            assert!(broken.worker.received().len() > before + 5);
            assert_eq!(state(&fixture, &broken).await, ["ready", ""]);
        });
    }
}

/// Proves C-EJE-1f.
#[test]
fn c_eje_1_errors_in_a_session_that_has_had_a_success_eject_nothing() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, broken) = fixture.serve("broken", &["--slots", "4"]).await;
        let session = fixture.connect(0).await;
        let sum = async || session.sum(&function.headers(&[]), 1).await;
        assert_eq!(sum().await.sum(), 1);
        fixture.attach(&function, "good").await;
        broken.worker.set_condition(Condition::Failing);
        for _ in 0..5 {
            assert!(!sum().await.is_ok());
        }
        assert_eq!(state(&fixture, &broken).await, ["ready", ""]);
        // Each of these is a new session.
        for _ in 0..3 {
            join_all((0..7).map(|_| fixture.client.sum(&fixture.nodes[0], &function, &[]))).await;
        }
        assert_eq!(state(&fixture, &broken).await[0], "ejected");
        broken.worker.set_condition(Condition::Good);
        assert_eq!(sum().await.sum(), 2, "its sessions continue");
    });
}

#[test]
fn c_eje_2_at_most_half_are_ejected_and_none_if_it_is_turned_off() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecars) = fixture.pool::<3>(&["--slots", "2", "--stateless"]).await;
        for sidecar in &sidecars {
            sidecar.worker.set_condition(Condition::Failing);
        }
        let ejected = async || {
            let states = join_all(sidecars.iter().map(|one| state(&fixture, one))).await;
            states
                .iter()
                .filter(|[state, _]| state == "ejected")
                .count()
        };
        assert_eq!(failures(&fixture, 0, &function, 100).await, 100);
        assert_eq!(ejected().await, 1);
        fixture
            .admin(&["version", "set", &function.version, "--eject", "off"])
            .await;
        assert_eq!(failures(&fixture, 0, &function, 20).await, 20);
        assert_eq!(ejected().await, 0);
    });
}

#[test]
fn c_eje_2_an_ejected_worker_gets_the_calls_that_no_other_may_serve() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let (function, [broken, _]) = fixture.pool::<2>(&["--slots", "2", kind]).await;
            broken.worker.set_condition(Condition::Failing);
            failures(&fixture, 0, &function, 40).await;
            broken.worker.set_condition(Condition::Good);
            fixture.admin(&["worker", "drain", "w1"]).await;
            sim.advance(millis(500)).await;
            let reply = fixture.post(0, &function.headers(&[])).await;
            assert!(
                reply.json()["worker"] == "w0" && reply.elapsed < millis(100),
                "{reply:?}"
            );
        });
    }
}

#[test]
fn k_hlt_3_a_later_503_of_the_default_check_ejects_at_every_node_until_it_passes() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let (function, [sick, _]) = fixture.pool::<2>(&["--slots", "2", kind]).await;
            sick.worker.set_healthy(false);
            sim.advance(secs(10)).await;
            assert_eq!(
                state(&fixture, &sick).await,
                ["ejected", "GET /health returns 503"]
            );
            for node in 0..3 {
                failures(&fixture, node, &function, 12).await;
                sim.advance(secs(5)).await;
            }
            assert_eq!(sick.worker.received().len(), 0);
            sick.worker.set_healthy(true);
            sim.advance(secs(12)).await;
            assert_eq!(state(&fixture, &sick).await, ["ready", ""]);
            failures(&fixture, 2, &function, 12).await;
            assert!(!sick.worker.received().is_empty());
        });
    }
}

/// Proves C-ANY-8c.
#[test]
fn c_any_8_a_failed_call_is_retried_once_on_another_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let policy = ["--slots", "2", "--stateless", "--retry", "--eject", "off"];
        let (function, broken) = fixture.serve("broken", &policy).await;
        broken.worker.set_condition(Condition::Failing);
        let first = fixture.post(0, &function.headers(&[])).await;
        assert_eq!((first.status, &*first.body), (500, "broken has failed"));
        assert!(first.elapsed < millis(100) && broken.worker.received().len() == 1);

        let other = fixture.attach(&function, "other").await;
        sim.advance(secs(1)).await;
        assert_eq!(failures(&fixture, 0, &function, 40).await, 0);
        for _ in 0..10 {
            assert_eq!(
                fixture
                    .client
                    .sum(&fixture.nodes[0], &function, &[])
                    .await
                    .sum(),
                1
            );
        }
        assert!(broken.worker.received().len() > 10);

        other.worker.set_condition(Condition::Failing);
        let calls = || broken.worker.received().len() + other.worker.received().len();
        let before = calls();
        assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 500);
        assert_eq!(calls(), before + 2);
    });
}

/// Proves C-ANY-8c.
#[test]
fn c_any_8_a_lost_call_is_retried_and_never_reported_as_not_run() {
    for (has_free_slot, status) in [(true, 200), (false, 502)] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let policy = ["--slots", "1", "--stateless", "--retry", "--wait", "2s"];
            let (function, [killed]) = fixture.pool::<1>(&policy).await;
            let lost = fixture.hold(0, &function, &killed.worker).await;
            let other = fixture.attach_http1(&function, "other", "eu").await;
            let _busy = if has_free_slot {
                None
            } else {
                Some(fixture.hold(0, &function, &other.worker).await)
            };
            // The call outlasts its wait.
            sim.advance(secs(3)).await;
            killed.worker.process().kill();
            sim.advance(secs(1)).await;
            if has_free_slot {
                other.worker.release();
            }
            assert_eq!(lost.await.status, status);
        });
    }
}

/// Proves C-SCH-3b.
#[test]
fn c_sch_3_a_crash_fails_no_queued_call() {
    for kills_sidecar in [false, true] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture
                .create("pool", &["--slots", "4", "--stateless"])
                .await;
            let victim = fixture.attach_http1(&function, "victim", "eu").await;
            let other = fixture.attach_http1(&function, "other", "eu").await;
            sim.advance(secs(5)).await;
            let headers = function.headers(&[("x-delay-ms", "2000")]);
            let (replies, ()) = tokio::join!(
                join_all((0..16).map(|_| fixture.post(0, &headers))),
                async {
                    sim.advance(secs(1)).await;
                    victim.worker.process().kill();
                    if kills_sidecar {
                        sim.advance(millis(1)).await;
                        victim.process.kill();
                    }
                }
            );
            let succeeded = replies.iter().filter(|reply| reply.status == 200).count();
            assert_eq!((succeeded, other.worker.received().len()), (12, 12));
        });
    }
}

#[test]
fn c_sch_1_queued_open_uses_a_worker_that_has_failed_only_at_another_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, [doubted, other]) = fixture.pool::<2>(&["--slots", "1"]).await;
        doubted.worker.set_condition(Condition::Failing);
        failures(&fixture, 0, &function, 40).await;
        doubted.worker.set_condition(Condition::Good);
        let _held = fixture.hold(0, &function, &other.worker).await;
        let ending = fixture.hold(1, &function, &doubted.worker).await;
        let headers = function.headers(&[]);
        let second = async {
            sim.advance(millis(200)).await;
            let release = async {
                sim.advance(millis(200)).await;
                doubted.worker.release();
                ending.await
            };
            tokio::join!(fixture.post(1, &headers), release).0
        };
        let reply = tokio::select! {
            biased;
            reply = second => reply,
            reply = fixture.post(0, &headers) => panic!("the ejected worker has got {reply:?}"),
        };
        assert!(reply.status == 200 && reply.elapsed < secs(2), "{reply:?}");
    });
}

#[test]
fn c_eje_1f_one_session_whose_calls_all_fail_ejects_nothing() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, broken) = fixture.serve("broken", &["--slots", "4"]).await;
        broken.worker.set_condition(Condition::Failing);
        let connection = fixture.connect(0).await;
        let headers = function.headers(&[]);
        let id = connection.sum(&headers, 1).await.session();
        // A function's only worker is never ejected for failures.
        fixture.attach(&function, "good").await;
        for _ in 0..10 {
            let response = connection.sum(&headers, 1).await;
            assert!(!response.is_ok(), "{response:?}");
            assert_eq!(response.session(), id);
        }
        assert_eq!(state(&fixture, &broken).await, ["ready", ""]);
    });
}
