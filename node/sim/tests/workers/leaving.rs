//! Tests of how sessions end by preemption, release or worker loss, as seen by the client, the worker and the directory.

use crate::workers::fixture::{
    ABSORB, Fixture, ONE_NODE, PROMPTLY, close_stream, open_stream, slots_used,
};
use crate::workers::http_client::session_of;
use crate::workers::server::GatedServer;
use pontoon_sim::{Client, Cluster, Function, SUM, Sidecar, Sim, Worker, millis, run, secs};
use serde_json::{Value, json};
use std::time::Duration;

/// The time limit of C-RSM-5.
const NOT_FOUND_WITHIN: Duration = secs(10);

/// The time for a few messages and commits within a region.
const MARGIN: Duration = millis(50);

/// The path of an `--on-end` receiver that responds only when the test releases it.
const HELD_END: &str = "/held/ended";

/// The reasons with which the end of a session was reported to its worker.
fn reasons(sidecar: &Sidecar, id: &str) -> Vec<String> {
    let ended = sidecar.worker.ended().into_iter();
    ended
        .filter(|(other, _)| other == id)
        .map(|(_, reason)| reason)
        .collect()
}

/// Asserts that a session has lost its slot, and that its worker was notified once.
async fn assert_preempted(fixture: &Fixture, function: &Function, sidecar: &Sidecar, id: &str) {
    assert_eq!(fixture.session(id).await["state"], "ended (preempted)");
    // The tunnel of the slot's next session may reach the sidecar before the end does.
    let reasons = reasons(sidecar, id);
    assert!(
        reasons == ["preempted"] || reasons == ["superseded"],
        "{reasons:?}"
    );
    fixture.assert_not_found(function, id).await;
}

/// Attaches a worker whose `--on-end` is [`HELD_END`] of the returned server.
async fn attach_with_held_ends(fixture: &Fixture, function: &Function) -> (Sidecar, GatedServer) {
    let url = format!("http://127.0.0.1:8002{HELD_END}");
    let sidecar = fixture
        .attach(function, "worker", &["--on-end", &url])
        .await;
    let ends = GatedServer::start(&sidecar.worker, "127.0.0.1:8002");
    (sidecar, ends)
}

/// Proves C-RSM-6b and C-SCH-2d.
#[test]
fn c_rsm_6_k_end_1_only_cleanly_closed_sessions_are_preempted_oldest_first() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let nodes = &fixture.nodes;
        let function = fixture
            .function(&["--slots", "5", "--window", "60s", "--wait", "60s"])
            .await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;

        let window = [("x-nvcf-reconnect-window-secs", "60")];
        let with_window = fixture
            .client
            .sum(&nodes[1], &function, &window)
            .await
            .session();
        let doomed = Client::on_machine(&sim, "doomed", "");
        let connection = doomed.connect(&nodes[1]).await;
        let broken = connection.sum(&function.headers(&[]), 1).await.session();
        let _stream = open_stream(&connection, &function.headers(&[])).await;
        doomed.process.kill();
        let absorbed = session_of(
            &fixture
                .post(&nodes[0], &function, "/", &[ABSORB])
                .response()
                .await,
        );
        let clean = [
            fixture.open(&nodes[2], &function).await,
            fixture.open(&nodes[0], &function).await,
        ];
        for id in [&with_window, &broken, &absorbed] {
            fixture.await_session(id, "held", PROMPTLY).await;
        }
        let mut victims = Vec::new();
        for (connection, id) in clean {
            drop(connection);
            fixture.await_session(&id, "held", PROMPTLY).await;
            victims.push((fixture.session(&id).await["slot"].clone(), id));
        }
        assert_eq!(slots_used(&sidecar).await, 3);

        let mut successors = Vec::new();
        for (slot, id) in &victims {
            let start = sim.elapsed();
            let (connection, successor) = fixture.open(&nodes[1], &function).await;
            assert!(
                sim.elapsed() - start < 2 * MARGIN,
                "it has waited for a slot"
            );
            assert_eq!(fixture.session(&successor).await["slot"], *slot);
            assert_preempted(&fixture, &function, &sidecar, id).await;
            successors.push(connection);
        }

        // The other sessions have been held for longer, but are protected.
        fixture.assert_no_slot(&function).await;
        for (id, sum) in [(&with_window, 2), (&broken, 2), (&absorbed, 1)] {
            assert_eq!(fixture.session(id).await["state"], "held");
            assert_eq!(fixture.resume(&nodes[2], &function, id).await, sum);
            assert_eq!(reasons(&sidecar, id), [""; 0]);
        }
        assert_eq!(slots_used(&sidecar).await, 5);
    });
}

#[test]
fn c_rsm_1_k_end_1_session_outlasts_its_window_until_its_slot_is_needed() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture
            .function(&["--slots", "1", "--window", "2s", "--wait", "2s"])
            .await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let (_, id) = fixture.open(&fixture.nodes[0], &function).await;
        fixture.await_session(&id, "held", PROMPTLY).await;

        for (node, sum) in fixture.nodes[1..].iter().zip(2..) {
            assert_eq!(fixture.resume(node, &function, &id).await, sum);
            // A session that was resumed keeps its slot for 5 s.
            sim.advance(secs(5) - MARGIN).await;
            assert_eq!(slots_used(&sidecar).await, 1);
            fixture
                .wait(PROMPTLY, "its slot is free", async || {
                    slots_used(&sidecar).await == 0
                })
                .await;
            assert_eq!(fixture.session(&id).await["state"], "held");
        }
        let successor = fixture.client.sum(&fixture.nodes[0], &function, &[]).await;
        assert!(
            successor.sum() == 1 && successor.elapsed < MARGIN,
            "{successor:?}"
        );
        assert_preempted(&fixture, &function, &sidecar, &id).await;
    });
}

/// The duration of a call that preempts a session, if the worker responds to `--on-end` after `delay`.
async fn handover_time(sim: &Sim, delay: Duration) -> Duration {
    let fixture = Fixture::start(sim, &ONE_NODE).await;
    let node = &fixture.nodes[0];
    let function = fixture.function(&["--slots", "1"]).await;
    let (_sidecar, ends) = attach_with_held_ends(&fixture, &function).await;
    let (_, id) = fixture.open(node, &function).await;
    fixture.await_session(&id, "held", PROMPTLY).await;

    let connection = fixture.client.connect(node).await;
    let (next, ()) = tokio::join!(connection.sum(&function.headers(&[]), 1), async {
        sim.advance(delay).await;
        ends.release(HELD_END);
    });
    assert_eq!(next.sum(), 1);
    let reports = ends.bodies(HELD_END);
    assert!(
        reports.len() == 1 && reports[0].contains(&id),
        "{reports:?}"
    );
    next.elapsed
}

/// Proves K-SLOT-1b.
#[test]
fn k_end_1_k_slot_1_next_session_begins_when_the_worker_has_acknowledged_the_end() {
    run(async |sim| {
        let took = handover_time(&sim, millis(700)).await;
        assert!(
            (millis(700)..millis(700) + MARGIN).contains(&took),
            "{took:?}"
        );
    });
}

/// Proves K-END-1d.
#[test]
fn next_session_waits_for_a_slow_notification() {
    run(async |sim| {
        let took = handover_time(&sim, secs(3)).await;
        assert!((secs(3)..secs(3) + MARGIN).contains(&took), "{took:?}");
    });
}

/// Proves K-END-1d.
#[test]
fn open_that_waits_for_a_failing_notification_preempts_one_session_and_is_served() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", "2", "--wait", "30s"]).await;
        let (sidecar, ends) = attach_with_held_ends(&fixture, &function).await;
        let mut ids = Vec::new();
        for node in &fixture.nodes[..2] {
            let (_, id) = fixture.open(node, &function).await;
            fixture.await_session(&id, "held", PROMPTLY).await;
            ids.push(id);
        }
        let next = fixture.client.sum(&fixture.nodes[2], &function, &[]).await;
        assert_eq!(next.sum(), 1);
        assert!((secs(15)..secs(20)).contains(&next.elapsed), "{next:?}");
        let reports = ends.bodies(HELD_END);
        assert!(
            reports.len() == 3 && reports.iter().all(|report| report.contains(&ids[0])),
            "{reports:?}"
        );
        assert_eq!(
            fixture.resume(&fixture.nodes[1], &function, &ids[1]).await,
            2
        );
        fixture.await_worker(&sidecar, "ready", MARGIN).await;
    });
}

/// Proves K-END-1d.
#[test]
fn unused_slot_does_not_wait_for_the_notification_of_another() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--slots", "2", "--window", "1s"]).await;
        let (_sidecar, ends) = attach_with_held_ends(&fixture, &function).await;
        let (_connection, id) = fixture.open(node, &function).await;
        let _release = fixture.send(
            node.address("client"),
            "DELETE",
            "/",
            &function.headers(&[ABSORB, ("nvcf-reqid", &id)]),
        );
        fixture
            .wait(PROMPTLY, "the worker is notified", async || {
                ends.bodies(HELD_END).len() == 1
            })
            .await;
        let connection = fixture.client.connect(node).await;
        let next = connection.sum(&function.headers(&[]), 1).await;
        assert!(
            next.sum() == 1 && next.elapsed < secs(1) + MARGIN,
            "{next:?}"
        );
        let third = fixture.post(node, &function, SUM, &[]);
        sim.advance(secs(3)).await;
        assert!(!third.is_finished());
        ends.release(HELD_END);
        third.returns(200).await;
    });
}

#[test]
fn c_abs_2_k_end_1_release_returns_when_the_worker_has_acknowledged_the_end() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", "2"]).await;
        let (sidecar, ends) = attach_with_held_ends(&fixture, &function).await;
        let (connection, id) = fixture.open(&fixture.nodes[1], &function).await;
        let stream = open_stream(&connection, &function.headers(&[])).await;
        let headers = function.headers(&[ABSORB, ("nvcf-reqid", &id)]);
        let send = |method| fixture.send(fixture.nodes[2].address("client"), method, "/", &headers);
        send("POST").returns(200).await;

        let release = send("DELETE");
        assert!(!stream.finish().await.is_ok());
        // A node waits 5 s for the sidecar.
        sim.advance(secs(4)).await;
        assert_eq!(sidecar.worker.in_flight(), 0);
        assert_eq!(fixture.session(&id).await["state"], "ended (released)");
        assert!(!release.is_finished());
        ends.release(HELD_END);
        sim.advance(MARGIN).await;
        assert!(release.is_finished());
        assert_eq!(release.returns(200).await.body(), "");

        for method in ["DELETE", "POST"] {
            assert_eq!(
                send(method).returns(404).await.body(),
                "no existing session found"
            );
        }
        fixture.assert_not_found(&function, &id).await;
        let reports = ends.bodies(HELD_END).into_iter();
        let reports: Vec<Value> = reports.map(|body| body.parse().expect("JSON")).collect();
        assert_eq!(reports, [json!({"request_id": id, "reason": "released"})]);
        assert_eq!(slots_used(&sidecar).await, 0);
    });
}

#[test]
fn c_rsm_5_h_21_killed_sidecar_ends_its_sessions_and_its_successor_is_a_new_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", "1", "--wait", "60s"]).await;
        let sidecar = fixture.attach(&function, "worker", &[]).await;
        let before = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        let (connection, id) = fixture.open(&fixture.nodes[1], &function).await;
        let stream = open_stream(&connection, &function.headers(&[])).await;
        let waiting = fixture.post(&fixture.nodes[2], &function, SUM, &[]);
        fixture.await_queued().await;

        sidecar.process.kill();
        let (ended, ()) = tokio::join!(
            stream.finish(),
            fixture.await_not_found(&function, &id, NOT_FOUND_WITHIN)
        );
        assert!(!ended.is_ok());
        assert_eq!(sidecar.worker.in_flight(), 0);
        assert_eq!(fixture.session(&id).await["state"], "ended (worker lost)");
        fixture.await_queued().await;

        // The worker's process is the same, and still has its memory.
        Sidecar::start(&fixture.cluster, &function, &sidecar.worker, &[]);
        let served = session_of(&waiting.response().await);
        assert_ne!(served, id);
        assert_ne!(fixture.session(&served).await["worker_id"], *before);
        fixture.await_not_found(&function, &id, PROMPTLY).await;
    });
}

/// Two workers with free slots. The returned one has one session, and gets the next one because it has fewer.
async fn two_workers(fixture: &Fixture) -> (Function, Sidecar, String) {
    let function = fixture.function(&["--slots", "4", "--window", "60s"]).await;
    fixture.attach(&function, "survivor", &[]).await;
    let open = async || {
        let window = [("x-nvcf-reconnect-window-secs", "60")];
        fixture
            .client
            .sum(&fixture.nodes[0], &function, &window)
            .await
    };
    for _ in 0..3 {
        assert_eq!(open().await.worker(), "survivor");
    }
    let worker = Worker::start(&fixture.sim, "doomed", "eu");
    let doomed = Sidecar::start(&fixture.cluster, &function, &worker, &[]);
    doomed.attached(3).await;
    let first = open().await;
    assert_eq!(first.worker(), "doomed");
    (function, doomed, first.session())
}

#[test]
fn s_6_c_rsm_5_open_succeeds_at_another_worker_when_its_worker_is_killed() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, doomed, id) = two_workers(&fixture).await;
        doomed.worker.process().kill();
        let next = fixture.client.sum(&fixture.nodes[2], &function, &[]).await;
        assert_eq!(next.worker(), "survivor");
        assert!(next.elapsed < secs(3), "{next:?}");
        fixture
            .await_not_found(&function, &id, NOT_FOUND_WITHIN - next.elapsed)
            .await;
    });
}

#[test]
fn s_6_c_rsm_5_open_succeeds_at_another_worker_when_its_machine_fails() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, doomed, id) = two_workers(&fixture).await;
        let connection = fixture.client.connect(&fixture.nodes[1]).await;
        doomed.process.power_off();
        doomed.worker.process().kill();
        let (next, used) = tokio::join!(connection.sum(&function.headers(&[]), 1), async {
            sim.advance(MARGIN).await;
            slots_used(&doomed).await
        });
        assert_eq!(used, 2, "the session was bound to the failed worker");
        assert_eq!((&*next.worker(), next.sum()), ("survivor", 1));
        // A node waits 400 ms on an idle link, and then 2 s for a dial.
        assert!(
            (millis(2400)..millis(2400) + 2 * MARGIN).contains(&next.elapsed),
            "{next:?}"
        );
        fixture
            .await_not_found(&function, &id, NOT_FOUND_WITHIN - next.elapsed)
            .await;
    });
}

#[test]
fn c_pin_1_idle_session_is_held_and_the_next_call_enters_it_again() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", "1", "--idle", "1s"]).await;
        fixture.attach(&function, "worker", &[]).await;
        let (connection, id) = fixture.open(&fixture.nodes[1], &function).await;
        sim.advance(secs(1) - MARGIN).await;
        assert_eq!(fixture.session(&id).await["state"], "bound");
        fixture.await_session(&id, "held", PROMPTLY).await;
        assert_eq!(fixture.session(&id).await["entered_at"], json!([]));
        let again = connection.sum(&function.headers(&[]), 1).await;
        assert_eq!((&again.session(), again.sum()), (&id, 2));

        // A call in flight keeps it bound, even without messages.
        let stream = open_stream(&connection, &function.headers(&[])).await;
        for _ in 0..6 {
            sim.advance(millis(500)).await;
            let session = fixture.session(&id).await;
            assert!(
                session["state"] == "bound" && session["entered_at"] == json!(["n2"]),
                "{session}"
            );
        }
        close_stream(stream).await;
        fixture.await_session(&id, "held", secs(1) + PROMPTLY).await;
        assert_eq!(fixture.resume(&fixture.nodes[2], &function, &id).await, 3);
    });
}
