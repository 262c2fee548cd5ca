//! Tests of fair queueing: users take turns, `--per-user` limits their slots, and a queue timeout reports its reason (C-QUE).
//! Also tests affinity and worker utilization when stateless calls arrive at several nodes (C-ANY).

use crate::calls::support::{BOTH_KINDS, Fixture, NO_WORKER, ONE_NODE, Reply, any_version};
use futures::future::join_all;
use pontoon_sim::{Cluster, Condition, Function, Sidecar, Worker, millis, run, secs};

/// Runs `other` one second into a flood of calls of 500 ms at one node.
async fn during_flood<T>(
    fixture: &Fixture,
    node: usize,
    function: &Function,
    other: impl Future<Output = T>,
) -> T {
    let headers = function.headers(&[("x-delay-ms", "500")]);
    tokio::select! {
        biased;
        _ = join_all((0..100).map(|_| fixture.post(node, &headers))) => panic!("the flood has ended first"),
        result = async { fixture.sim.advance(secs(1)).await; other.await } => result,
    }
}

/// Proves C-ANY-1b.
#[test]
fn c_que_1_another_user_overtakes_a_flood_at_any_node() {
    for (kind, has_ejected) in BOTH_KINDS
        .into_iter()
        .flat_map(|kind| [(kind, false), (kind, true)])
    {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let (function, [first, _]) = fixture.pool::<2>(&["--slots", "2", kind]).await;
            let colleague = fixture.with_key(&function, &["--subject", "bob"]).await;
            if has_ejected {
                // Its slots are free, so new sessions wait at their nodes.
                first.worker.set_healthy(false);
                first.worker.set_condition(Condition::Hung);
                sim.advance(secs(13)).await;
            }
            let calls = async {
                for node in 0..3 {
                    let reply = fixture.post(node, &colleague.headers(&[])).await;
                    assert!(
                        reply.status == 200 && reply.elapsed < secs(2),
                        "{kind} {node} {reply:?}"
                    );
                }
            };
            during_flood(&fixture, 0, &function, calls).await;
        });
    }
}

/// Checks that a user's calls at two of the first three nodes get turns during the same user's flood at the other one.
fn check_turns(members: &[(&str, &str)], prepare: impl AsyncFn(&Fixture, &Function, &[&str])) {
    // The directory's leader learns first that a session has ended, so each node gets the flood once.
    for (kind, flooded) in BOTH_KINDS
        .into_iter()
        .flat_map(|kind| [0, 1, 2].map(|node| (kind, node)))
    {
        run(async |sim| {
            let fixture = Fixture::start(&sim, members).await;
            let policy = ["--slots", "8", "--per-user", "1", kind];
            let (function, [_sidecar]) = fixture.pool::<1>(&policy).await;
            prepare(&fixture, &function, &policy).await;
            let calls = async {
                for node in [1, 2, 1, 2].map(|step| (flooded + step) % 3) {
                    let reply = fixture.post(node, &any_version(&function, &[])).await;
                    assert!(
                        reply.status == 200 && reply.elapsed < secs(5),
                        "{kind} {node} {reply:?}"
                    );
                }
            };
            during_flood(&fixture, flooded, &function, calls).await;
        });
    }
}

#[test]
fn c_sch_4_nodes_take_turns_at_a_users_limit() {
    check_turns(&Cluster::ONE_REGION, async |_, _, _| {});
}

#[test]
fn c_sch_4_turns_continue_beside_a_version_without_workers() {
    check_turns(&Cluster::ONE_REGION, async |fixture, function, policy| {
        function.add_version(&fixture.cluster, policy).await;
    });
}

#[test]
fn c_sch_4_turns_continue_while_another_region_has_no_quorum() {
    let members = [&Cluster::ONE_REGION[..], &[("n4", "us")]].concat();
    check_turns(&members, async |fixture, _, _| {
        fixture.admin(&["region", "survive", "us", "zone"]).await;
        fixture.sim.advance(secs(10)).await;
        fixture.nodes[3].kill();
        fixture.sim.advance(secs(5)).await;
        let regions = fixture.nodes[0].groups().expect("running").regions();
        assert!(regions.iter().any(|(_, group)| !group.connected()));
    });
}

#[test]
fn c_sch_4_wait_at_one_versions_limit_does_not_block_another_version() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let policy = ["--slots", "2", "--per-user", "1"];
        let (old, [sidecar]) = fixture.pool::<1>(&policy).await;
        let new = old.add_version(&fixture.cluster, &policy).await;
        let _other = fixture.attach(&new, "new").await;
        let _held = fixture.hold(0, &old, &sidecar.worker).await;
        let pinned = old.headers(&[]);
        let unpinned = async {
            sim.advance(secs(5)).await;
            fixture.post(2, &pinned[..2]).await
        };
        tokio::select! {
            reply = fixture.post(1, &pinned) => panic!("it did not wait: {reply:?}"),
            reply = unpinned => assert!(reply.status == 200 && reply.elapsed < secs(1), "{reply:?}"),
        }
    });
}

#[test]
fn c_que_3_user_without_a_slot_is_not_told_of_its_limit() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let policy = ["--slots", "1", "--per-user", "1", "--wait", "3s", kind];
            let (function, [sidecar]) = fixture.pool::<1>(&policy).await;
            let colleague = fixture.with_key(&function, &["--subject", "bob"]).await;
            let _held = fixture.hold(0, &function, &sidecar.worker).await;
            let headers = colleague.headers(&[]);
            let (first, _second) = tokio::join!(fixture.post(0, &headers), async {
                sim.advance(secs(1)).await;
                fixture.post(0, &headers).await
            });
            assert_reason(&first, "all slots busy");
        });
    }
}

#[test]
fn c_que_2_a_user_holds_at_most_its_limit_at_all_nodes() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
            let policy = ["--slots", "8", "--per-user", "2", "--wait", "3s", kind];
            let (function, [sidecar]) = fixture.pool::<1>(&policy).await;
            let colleague = fixture.with_key(&function, &["--subject", "bob"]).await;
            let held = [
                fixture.hold(0, &function, &sidecar.worker).await,
                fixture.hold(0, &function, &sidecar.worker).await,
            ];
            sim.advance(secs(2)).await;
            for node in 0..2 {
                assert_reason(
                    &fixture.post(node, &function.headers(&[])).await,
                    "per-user limit",
                );
            }
            assert_eq!(fixture.post(0, &colleague.headers(&[])).await.status, 200);
            assert_eq!(sidecar.worker.received().len(), 3);
            sidecar.worker.release();
            join_all(held).await;

            let headers = function.headers(&[("x-delay-ms", "200")]);
            let replies = join_all((0..10).map(|_| fixture.post(0, &headers))).await;
            assert!(replies.iter().all(|reply| reply.status == 200));
            assert!(replies.iter().any(|reply| reply.elapsed >= secs(1)));
            assert_eq!(sidecar.worker.peak(), 3);
        });
    }
}

#[track_caller]
fn assert_reason(reply: &Reply, reason: &str) {
    reply.assert_error(504, NO_WORKER);
    assert_eq!(reply.header("x-pontoon-reason"), Some(reason));
}

/// Proves C-QUE-3b.
#[test]
fn c_que_3_a_timeout_in_the_queue_has_its_reason_in_a_header_and_in_the_log() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "us")]).await;
            let function = fixture
                .create("work", &["--slots", "1", "--wait", "1s", kind])
                .await;
            let call = async || fixture.post(0, &function.headers(&[])).await;
            assert_reason(&call().await, "no worker");
            let sidecar = fixture.attach(&function, "worker").await;
            let _held = fixture.hold(0, &function, &sidecar.worker).await;
            assert_reason(&call().await, "all slots busy");
            let log = fixture.nodes[0].log();
            let line = log
                .lines()
                .find(|line| line.contains("reason=\"all slots busy\""));
            assert!(
                line.is_some_and(|line| line.contains("queue_us=100")),
                "{log}"
            );
            fixture
                .admin(&["version", "set", &function.version, "--regions", "us"])
                .await;
            assert_reason(&call().await, "no worker in the allowed regions");
        });
    }
}

#[test]
fn c_any_5_affinity_holds_for_the_first_call_at_each_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _sidecars) = fixture.pool::<4>(&["--slots", "1", "--stateless"]).await;
        for user in ["ada", "bob", "eve"] {
            let mut workers = Vec::new();
            for node in [2, 1, 0, 2] {
                let reply = fixture
                    .post(node, &function.headers(&[("x-pontoon-affinity", user)]))
                    .await;
                workers.push(reply.json()["worker"].clone());
                sim.advance(millis(100)).await;
            }
            workers.dedup();
            assert_eq!(workers.len(), 1, "{workers:?}");
        }
    });
}

#[test]
fn c_any_1_three_nodes_keep_a_distant_worker_as_busy_as_one() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture
            .create("work", &["--slots", "1", "--stateless"])
            .await;
        let worker = Worker::start_http1(&sim, "worker", "eu");
        sim.network().set_delay(worker.machine().ip(), millis(40));
        Sidecar::start(&fixture.cluster, &function, &worker, &[])
            .attached(2)
            .await;
        let headers = function.headers(&[("x-delay-ms", "200")]);
        let duration = async |nodes: usize| {
            let caller = async |number| {
                for _ in 0..5 {
                    assert_eq!(fixture.post(number % nodes, &headers).await.status, 200);
                }
            };
            let began = sim.elapsed();
            join_all((0..12).map(caller)).await;
            (sim.elapsed() - began).as_secs_f64()
        };
        let one = duration(1).await;
        let three = duration(3).await;
        assert!(one / three > 0.9 && worker.peak() == 1, "{one} {three}");
    });
}

/// Proves C-ANY-6b.
#[test]
fn c_any_6_a_flood_that_fills_the_queue_loses_its_last_call_to_another_user() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create("work", &["--stateless", "--wait", "2s"])
            .await;
        let colleague = fixture.with_key(&function, &["--subject", "bob"]).await;
        let mut flood = Vec::new();
        for _ in 0..10 {
            let connection = fixture.http(0).await;
            flood.extend(
                (0..100).map(|_| connection.send("POST", pontoon_sim::SUM, &function.headers(&[]))),
            );
        }
        sim.advance(millis(100)).await;
        assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 429);
        assert_eq!(fixture.post(0, &colleague.headers(&[])).await.status, 504);
        let replies = join_all(flood).await;
        assert_eq!(
            replies.iter().filter(|reply| reply.status == 429).count(),
            1
        );
    });
}

#[test]
fn c_que_4_calls_wait_longer_for_a_busy_worker_than_for_an_absent_one() {
    for kind in BOTH_KINDS {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let policy = ["--slots", "1", "--wait", "6s", "--queue", "40s", kind];
            let function = fixture.create("work", &policy).await;
            // Later calls of a connection skip the admission.
            let connection = fixture.http(0).await;
            let times_out = async |reason, after| {
                let reply = connection
                    .post("/", &function.headers(&[]), String::new())
                    .await;
                assert_reason(&reply, reason);
                assert_eq!(reply.elapsed.as_secs(), after, "{kind}");
            };
            times_out("no worker", 6).await;
            let sidecar = fixture.attach(&function, "worker").await;
            let _held = fixture.hold(0, &function, &sidecar.worker).await;
            times_out("all slots busy", 40).await;
        });
    }
}

#[test]
fn c_any_1d_calls_at_any_node_get_the_last_slot_of_a_large_pool_and_their_turn() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecars) = fixture.pool::<24>(&["--slots", "1", "--stateless"]).await;
        let colleague = fixture.with_key(&function, &["--subject", "bob"]).await;
        let at_each_node = async |limit| {
            for node in [1, 2, 0, 2, 1] {
                let reply = fixture.post(node, &colleague.headers(&[])).await;
                assert!(
                    reply.status == 200 && reply.elapsed < limit,
                    "{node} {reply:?}"
                );
            }
        };
        let long = function.headers(&[("x-delay-ms", "15000")]);
        let held = join_all((0..23).map(|number| fixture.post(number % 3, &long)));
        let calls = async {
            sim.advance(secs(2)).await;
            at_each_node(millis(100)).await;
            during_flood(&fixture, 0, &function, at_each_node(secs(2))).await;
        };
        let (held, ()) = tokio::join!(held, calls);
        assert!(held.iter().all(|reply| reply.status == 200));
        assert!(sidecars.iter().all(|one| one.worker.peak() == 1));
    });
}
