//! Tests that a client without metadata keeps its session through `pontoon connect`, while nodes fail (C-LOC).

use crate::calls::session_tokens::mint;
use crate::calls::support::{Fixture, NO_SESSION, NO_WORKER, ONE_NODE};

use pontoon_sim::{Client, Connect, ECHO, Function, SUM, Sidecar, Worker, millis, run, secs};
use tonic::Code;

/// `pontoon connect` on a machine of its own, for all nodes.
pub(super) struct Local(Connect);

impl std::ops::Deref for Local {
    type Target = Connect;

    fn deref(&self) -> &Connect {
        &self.0
    }
}

impl Local {
    pub(super) async fn start(
        fixture: &Fixture,
        function: &Function,
        name: &str,
        flags: &[&str],
    ) -> Local {
        let client = Client::on_machine(&fixture.sim, name, &fixture.nodes[0].region);
        let started =
            Connect::start(&fixture.sim, &client, &fixture.nodes, function, name, flags).await;
        Local(started.expect("connect listens"))
    }

    pub(super) async fn add(&self, number: i64) -> pontoon_sim::Response {
        self.connect().await.sum(&[], number).await
    }
}

/// Proves C-LOC-2b, C-LOC-2c and C-LOC-2f.
#[test]
#[ignore = "slow"]
fn c_loc_2_state_survives_random_failures_and_no_call_runs_twice() {
    check_random_failures(12);
}

#[test]
fn c_loc_2_state_survives_two_failures_of_the_entry_node() {
    check_random_failures(2);
}

fn check_random_failures(rounds: usize) {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "us"), ("n3", "asia")]).await;
        let (function, sidecar) = fixture
            .serve(
                "sums",
                &[
                    "--slots",
                    "1",
                    "--grace",
                    "60s",
                    "--per-user",
                    "1",
                    "--wait",
                    "15m",
                ],
            )
            .await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        let mut sum = local.add(0).await.sum();
        for round in 0..rounds {
            let entered = &fixture.sessions().await[0]["entered_at"][0];
            let node = fixture
                .nodes
                .iter()
                .find(|node| *entered == node.name)
                .expect("an entry node");
            let fault = (round + sim.below(2)) % 6;
            // The same user's other client waits for the slot, at another node.
            let others =
                Vec::from_iter(fixture.nodes.iter().filter(|other| other.name != node.name));
            let rival = fixture
                .client
                .connect(others[0])
                .await
                .start(ECHO, &function.headers(&[]));
            let mut cut = Vec::from_iter(others.iter().map(|other| other.ip()));
            cut.extend((fault == 5).then(|| sidecar.process.machine().ip()));
            let mut stream = local.connect().await.start(ECHO, &[]);
            assert!(stream.exchange("hello").await.is_some());
            // The call in flight may or may not run, and has its own digit.
            let in_flight = local.connect().await.sum(&[], 1_000_000);
            sim.advance(millis(sim.below(3) as u64)).await;
            match fault {
                0 => node.kill(),
                1 => node.process().power_off(),
                2 => node.process().pause(),
                4 | 5 => sim.network().partition(&[node.ip()], &cut),
                _ => drop(
                    node.admin(&["node", "drain", &node.name, "--deadline", "20s"])
                        .await,
                ),
            }
            sim.advance(millis([10, 2_000, 2_000, 10, 60_000, 60_000][fault]))
                .await;
            let next = local.add(1).await;
            assert!(
                next.is_ok() && (fault != 0 || next.elapsed < secs(1)),
                "fault {fault}: {next:?}"
            );
            let in_flight = in_flight.await;
            stream.close();
            let ended = stream.finish().await;
            let expected = match fault {
                3 | 4 => Code::Ok,
                _ => Code::Unavailable,
            };
            assert_eq!(ended.code, expected, "fault {fault}: {ended:?}");
            match fault {
                0 | 1 => drop(node.start()),
                2 => node.process().resume(),
                4 | 5 => sim.network().heal(),
                _ => drop(node.admin(&["node", "undrain", &node.name]).await),
            }
            sim.advance(secs(30)).await;
            let now = local.add(0).await.sum();
            assert!(
                now == sum + 1_000_001 || now == sum + 1 && !in_flight.is_ok(),
                "fault {fault}: {sum}, then {now}"
            );
            sum = now;
            drop(rival);
        }
    });
}

/// Proves C-LOC-1c.
#[test]
fn c_loc_1_idle_session_keeps_its_slot_until_the_exit_unless_it_has_a_name() {
    for flags in [&[][..], &["--session", "room"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let (function, _sidecar) = fixture
                .serve(
                    "sums",
                    &[
                        "--slots", "1", "--idle", "1s", "--window", "0s", "--wait", "15m",
                    ],
                )
                .await;
            let local = Local::start(&fixture, &function, "ada", flags).await;
            assert_eq!(local.add(40).await.sum(), 40);
            assert_eq!(
                fixture
                    .post(0, &function.headers(&[("grpc-timeout", "11M")]))
                    .await
                    .status,
                504
            );
            assert_eq!(local.add(2).await.sum(), 42);
            local.process.terminate();
            assert_eq!(local.process.exited().await.code, 0);
            assert_eq!(fixture.sessions().await.len(), flags.len() / 2);
        });
    }
}

/// Proves C-LOC-2d.
#[test]
fn c_loc_2_one_call_gets_the_loss_of_the_session_and_the_next_a_new_one() {
    for (flags, pause) in [(&[][..], millis(10)), (&["--session", "room"], secs(60))] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let (function, _sidecar) = fixture.serve("sums", &[]).await;
            let local = Local::start(&fixture, &function, "ada", flags).await;
            fixture.end_session(&local.add(40).await.session()).await;
            sim.advance(pause).await;
            local.add(1).await.assert_error(Code::NotFound, NO_SESSION);
            let (one, other) = tokio::join!(local.add(1), local.add(1));
            assert_eq!(
                (one.session(), one.sum().max(other.sum())),
                (other.session(), 2)
            );
            assert_eq!(
                local.process.log().matches("the session is lost").count(),
                1
            );
        });
    }
}

#[test]
fn c_loc_1_works_with_a_stateless_function_a_limited_key_and_a_late_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        for (name, policy, rules, sessions) in [
            ("a", &["--stateless"][..], &[][..], 0),
            ("d", &["--stateless"], &["--allow", "POST /sim.Worker/*"], 0),
            ("b", &[], &[], 1),
            ("c", &[], &["--allow", "POST /sim.Worker/*"], 2),
        ] {
            let function = fixture.create(name, policy).await;
            let local = Local::start(
                &fixture,
                &fixture.with_key(&function, rules).await,
                &format!("user-{name}"),
                &[],
            )
            .await;
            let _sidecar = fixture.attach(&function, name).await;
            assert!(local.add(1).await.is_ok());
            sim.advance(secs(90)).await;
            assert_eq!(
                local.add(1).await.sum(),
                if sessions == 0 { 1 } else { 2 },
                "{name}"
            );
            assert_eq!(fixture.sessions().await.len(), sessions);
        }
    });
}

#[test]
fn c_loc_1_concurrent_first_calls_share_one_wait_for_a_slot() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("sums", &["--wait", "20s"]).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        for response in futures::future::join_all((0..4).map(|_| local.add(1))).await {
            assert!(response.elapsed < secs(21), "{response:?}");
            response.assert_error(Code::DeadlineExceeded, NO_WORKER);
            assert_eq!(response.header("x-pontoon-reason"), Some("no worker"));
        }
    });
}

/// Proves C-EJE-1g and C-LOC-2c.
#[test]
fn c_loc_2_open_skips_a_node_without_a_quorum_and_resumes_are_no_usage() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "eu")]).await;
        let (function, sidecar) = fixture.serve("sums", &["--grace", "60s"]).await;
        let ips = Vec::from_iter(fixture.nodes.iter().map(|node| node.ip()));
        sim.network().partition(&ips[..1], &ips[1..]);
        sim.advance(secs(15)).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        assert_eq!(local.add(0).await.sum(), 0);
        sim.network().heal();
        for is_isolated in [true, false] {
            sim.network()
                .set_isolated(sidecar.process.machine().ip(), is_isolated);
            sim.advance(secs(25)).await;
        }
        assert_eq!(local.add(1).await.sum(), 1);
        let usage = fixture.admin(&["usage"]).await;
        // Only the open at the first node has failed.
        assert!(usage["rows"][0]["failures"].as_u64() <= Some(1), "{usage}");
    });
}

#[test]
fn c_loc_2_session_of_a_limited_key_survives_a_drain_and_a_pause_while_another_call_waits() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "eu")]).await;
        let (function, _sidecar) = fixture
            .serve("sums", &["--slots", "1", "--wait", "5m"])
            .await;
        let limited = fixture
            .with_key(&function, &["--allow", "POST /sim.Worker/*"])
            .await;
        let local = Local::start(&fixture, &limited, "ada", &[]).await;
        assert_eq!(local.add(40).await.sum(), 40);
        let _rival = fixture.connect(1).await.start(ECHO, &function.headers(&[]));
        fixture.admin(&["node", "drain", "n1"]).await;
        sim.advance(secs(120)).await;
        assert_eq!(local.add(2).await.sum(), 42);
    });
}

/// Proves C-LOC-2e.
#[test]
fn c_loc_2_another_users_key_ends_a_private_session_only_after_the_window() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("sums", &["--slots", "2", "--private"]).await;
        let other = fixture.with_key(&function, &["--subject", "bob"]).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        let use_key = async |of: &Function, seconds| {
            fixture.file("ada", of.bearer.trim_start_matches("Bearer "));
            sim.advance(secs(seconds)).await;
        };
        assert_eq!(local.add(40).await.sum(), 40);
        use_key(&other, 10).await;
        assert!(!local.add(1).await.is_ok());
        use_key(&function, 5).await;
        assert_eq!(local.add(2).await.sum(), 42);
        use_key(&other, 120).await;
        assert!(!local.add(1).await.is_ok());
        assert_eq!(local.add(1).await.sum(), 1);
    });
}

#[test]
fn c_loc_2_token_for_a_name_keeps_its_session_beside_a_stateless_version() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (old, _sidecar) = fixture.serve("sums", &["--slots", "1"]).await;
        let minter = fixture.with_key(&old, &["--may-mint"]).await;
        let token = mint(
            &fixture,
            &minter,
            "ada",
            serde_json::json!({"name": "room"}),
        )
        .await;
        let first = Local::start(&fixture, &token, "ada", &[]).await;
        assert_eq!(first.add(40).await.sum(), 40);
        let new = old.add_version(&fixture.cluster, &["--stateless"]).await;
        let _stateless = fixture.attach(&new, "new").await;
        let second = Local::start(&fixture, &token, "ada-laptop", &[]).await;
        assert!(
            !second.process.log().contains("stateless"),
            "{}",
            second.process.log()
        );
        // A rival would take the slot of a session that is no longer resumed.
        sim.advance(secs(120)).await;
        assert_eq!(fixture.post(0, &old.headers(&[])).await.status, 504);
        assert_eq!(first.add(1).await.sum(), 41);
        assert_eq!(second.add(1).await.sum(), 42);

        // No call runs in the name's next session before its client knows of the loss.
        fixture.end_session(&second.add(0).await.session()).await;
        first.add(1).await.assert_error(Code::NotFound, NO_SESSION);
        assert_eq!(first.add(0).await.sum(), 0);
    });
}

/// Proves C-LOC-1d.
#[test]
fn c_loc_1_keeps_the_session_of_a_function_that_was_stateless_at_its_start() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "eu")]).await;
        let (old, _stateless) = fixture.serve("sums", &["--stateless"]).await;
        let local = Local::start(&fixture, &old, "ada", &[]).await;
        let named = Local::start(&fixture, &old, "bob", &["--session", "room"]).await;
        let new = old.add_version(&fixture.cluster, &["--slots", "2"]).await;
        // The stateless version serves for as long as it gets new calls.
        assert!(local.add(1).await.is_ok());
        assert!(named.add(1).await.is_ok());
        let late = Local::start(&fixture, &old, "eve", &[]).await;
        assert!(late.add(1).await.is_ok());
        let _sidecar = fixture.attach(&new, "new").await;
        fixture
            .admin(&["version", "set", &old.version, "--state", "inactive"])
            .await;
        sim.advance(secs(1)).await;
        assert_eq!(local.add(40).await.sum(), 40);
        assert_eq!(named.add(7).await.sum(), 7);
        fixture.admin(&["node", "drain", "n1"]).await;
        sim.advance(secs(10)).await;
        assert_eq!(local.add(2).await.sum(), 42);
        assert_eq!(named.add(1).await.sum(), 8);
    });
}

/// Proves C-LOC-1b.
#[test]
fn c_loc_1_only_a_call_that_still_waits_gets_a_session() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("sums", &["--protect", "8h"]).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        let cancelled = local.connect().await.sum(&[], 1);
        sim.advance(secs(1)).await;
        drop(cancelled);
        let _sidecar = fixture.attach(&function, "late").await;
        let _unused = Local::start(&fixture, &function, "bob", &["--session", "room"]).await;
        sim.advance(secs(10)).await;
        assert_eq!(fixture.sessions().await.len(), 0);

        let session = local.add(1).await.session();
        assert!(
            local
                .process
                .log()
                .contains(&format!("In session {session}"))
        );
    });
}

/// Proves C-ABS-4d and C-LOC-1f.
#[test]
fn c_abs_4_exit_leaves_a_session_that_the_credential_has_selected() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (personal, _one) = fixture
            .serve("personal", &["--session-key", "subject"])
            .await;
        let (rooms, _other) = fixture.serve("rooms", &["--slots", "2"]).await;
        let minter = fixture.with_key(&rooms, &["--may-mint"]).await;
        let by_name = mint(
            &fixture,
            &minter,
            "ada",
            serde_json::json!({"name": "room"}),
        )
        .await;
        let own = mint(&fixture, &minter, "bob", serde_json::Value::Null).await;
        for (name, function, left) in [("a", &own, 0), ("b", &personal, 1), ("c", &by_name, 2)] {
            let local = Local::start(&fixture, function, name, &[]).await;
            assert!(local.add(1).await.is_ok());
            local.process.terminate();
            local.process.exited().await;
            assert_eq!(fixture.sessions().await.len(), left, "{name}");
        }
    });
}

/// Proves C-RSM-6c.
#[test]
fn c_abs_4_sleeping_laptop_keeps_its_slot_for_the_window_and_protection_of_its_version() {
    for flag in ["--protect", "--window"] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let (function, _sidecar) = fixture
                .serve("sums", &["--slots", "1", flag, "4m", "--wait", "200s"])
                .await;
            let local = Local::start(&fixture, &function, "ada", &[]).await;
            assert_eq!(local.add(40).await.sum(), 40);
            local.process.pause();
            assert_eq!(
                fixture.post(0, &function.headers(&[])).await.status,
                504,
                "{flag}"
            );
            local.process.resume();
            sim.advance(secs(1)).await;
            assert_eq!(local.add(2).await.sum(), 42);
        });
    }
}

/// Proves C-ABS-4e.
#[test]
fn c_abs_4_idle_session_delays_a_stopping_sidecar_only_by_its_idle_time_and_window() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.create("sums", &[]).await;
        let sidecar = Sidecar::start(
            &fixture.cluster,
            &function,
            &Worker::start(&sim, "gpu", "eu"),
            &["--drain-timeout", "900"],
        );
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        assert!(local.add(1).await.is_ok());
        sidecar.process.terminate();
        sim.advance(secs(50)).await;
        assert!(!local.process.log().contains("is lost"));
        sim.within(secs(20), "the sidecar exits", async || {
            sidecar.process.exit()
        })
        .await;
    });
}

/// Proves C-LOC-2d.
#[test]
fn c_loc_2_poll_does_not_hide_the_loss_from_another_connection() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("sums", &[]).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        let program = local.connect().await;
        fixture
            .end_session(&program.sum(&[], 40).await.session())
            .await;
        local.add(0).await.assert_error(Code::NotFound, NO_SESSION);
        assert!(local.add(0).await.is_ok());

        program
            .sum(&[], 2)
            .await
            .assert_error(Code::NotFound, NO_SESSION);
        assert_eq!(program.sum(&[], 2).await.sum(), 2);
    });
}

/// Both clients are on one machine, so they have the same gaps. The direct one is told its session's id.
/// Proves C-LOC-2b and C-LOC-2c.
#[test]
#[ignore = "slow"]
fn c_loc_2_calls_that_survive_gaps_directly_survive_them_through_connect() {
    assert!(check_gaps(30) > 0);
}

#[test]
fn c_loc_2_calls_that_survive_a_few_gaps_directly_survive_them_through_connect() {
    check_gaps(5);
}

/// Returns the number of long gaps that all calls have survived.
fn check_gaps(gaps: usize) -> usize {
    let mut survived_long_gaps = 0;
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _sidecar) = fixture.serve("sums", &["--slots", "2"]).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        let laptop = local.process.machine().ip();
        let session = fixture.open(0, &function.headers(&[])).await.id();
        for _ in 0..gaps {
            let gap = millis(sim.below(24_000) as u64);
            let delays = [(); 3].map(|()| {
                (
                    millis(sim.below(30_000) as u64),
                    sim.below(30_000).to_string(),
                )
            });
            let connections = [
                local.client.connect(&fixture.nodes[0]).await,
                local.connect().await,
            ];
            let headers = [function.headers(&[("nvcf-reqid", &session)]), Vec::new()];
            let client = async |way: usize| {
                let mut stream = connections[way].start(ECHO, &headers[way]);
                assert!(stream.exchange("before").await.is_some());
                let calls = delays.iter().map(async |(start, delay)| {
                    sim.advance(*start).await;
                    let headers = [&headers[way][..], &[("x-delay-ms", delay)]].concat();
                    connections[way].unary(SUM, &headers, "1").await.is_ok()
                });
                let mut outcomes = futures::future::join_all(calls).await;
                outcomes.push(stream.exchange("after").await.is_some());
                outcomes
            };
            let outage = async {
                sim.advance(millis(100 + sim.below(20_000) as u64)).await;
                sim.network().set_isolated(laptop, true);
                sim.advance(gap).await;
                sim.network().set_isolated(laptop, false);
            };
            let (direct, through, ()) = tokio::join!(client(0), client(1), outage);
            let is_worse = direct
                .iter()
                .zip(&through)
                .any(|(direct, through)| direct > through);
            assert!(
                !is_worse,
                "after a gap of {gap:?}: {direct:?} directly, but {through:?}"
            );
            survived_long_gaps += usize::from(gap > secs(12) && !direct.contains(&false));
            // The node closes the idle connection of `connect`, so that its pings on the next two are in phase.
            drop(connections);
            sim.advance(secs(45)).await;
        }
    });
    survived_long_gaps
}

/// Proves C-EJE-1g.
#[test]
fn c_eje_1_keepalives_that_fail_are_no_failed_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, sidecar) = fixture.serve("sums", &["--grace", "5m"]).await;
        let local = Local::start(&fixture, &function, "ada", &[]).await;
        assert_eq!(local.add(1).await.sum(), 1);
        let machine = sidecar.worker.machine().ip();
        sim.network().set_isolated(machine, true);
        sim.advance(secs(200)).await;
        sim.network().set_isolated(machine, false);
        assert_eq!(local.add(1).await.sum(), 2);
        sim.advance(secs(5)).await;
        let (code, health) = fixture.health(&["--strict"]).await;
        assert_eq!(code, 0, "{health}");
    });
}
