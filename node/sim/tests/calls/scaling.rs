//! Tests of the settings for scaling workers: changing a running version's slots and `--wait`, packing sessions onto few
//! workers, and draining a worker.

use crate::calls::support::{Fixture, HOLD, ONE_NODE, serve, text};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Empty};
use hyper::body::Incoming;
use pontoon_ctl::exit::Code;
use pontoon_sim::{Cluster, Function, SUM, Sidecar, run, secs};
use serde_json::Value;
use std::sync::{Arc, Mutex};

async fn set_slots(fixture: &Fixture, function: &Function, sidecar: &Sidecar, slots: u32) {
    fixture
        .admin(&[
            "version",
            "set",
            &function.version,
            "--slots",
            &slots.to_string(),
        ])
        .await;
    let has_them = async || (sidecar.listed().await?["slots"] == slots).then_some(());
    fixture
        .sim
        .within(secs(10), "the worker has the slots", has_them)
        .await;
}

async fn open_sessions(fixture: &Fixture, function: &Function, count: usize) -> Vec<String> {
    let mut ids = Vec::new();
    for _ in 0..count {
        let reply = fixture.post(0, &function.headers(&[])).await;
        assert_eq!(reply.status, 200, "{}", reply.body);
        ids.push(reply.id());
    }
    ids
}

async fn resume(fixture: &Fixture, function: &Function, id: &str) -> u16 {
    fixture
        .post(0, &function.headers(&[("nvcf-reqid", id)]))
        .await
        .status
}

async fn attach_workers(fixture: &Fixture, function: &Function, names: &[&str]) -> Vec<Sidecar> {
    let mut sidecars = Vec::new();
    for name in names {
        sidecars.push(fixture.attach(function, name).await);
    }
    sidecars
}

fn sorted(counts: impl Iterator<Item = usize>) -> Vec<usize> {
    let mut counts: Vec<_> = counts.collect();
    counts.sort_unstable();
    counts
}

/// Sessions keep their slots between calls, and a call without a slot fails soon.
const KEPT: [&str; 6] = ["--window", "5m", "--protect", "5m", "--wait", "1s"];

#[test]
fn k_slot_1_worker_has_the_smaller_of_its_versions_and_its_sidecars_slots() {
    for (of_version, of_sidecar) in [("2", "4"), ("4", "2")] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let function = fixture
                .create("llm", &[&["--slots", of_version], &KEPT[..]].concat())
                .await;
            let flags = ["--slots", of_sidecar];
            let sidecar = Sidecar::attach(&fixture.cluster, &function, "llm", "eu", &flags).await;
            assert_eq!(sidecar.listed().await.expect("a worker")["slots"], 2);

            open_sessions(&fixture, &function, 2).await;
            assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 504);
        });
    }
}

#[test]
fn k_slot_2_changed_slots_reach_an_attached_worker_and_end_no_session() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, sidecar) = fixture
            .serve("llm", &[&["--slots", "2"], &KEPT[..]].concat())
            .await;
        let is_full =
            async || assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 504);
        let mut ids = open_sessions(&fixture, &function, 2).await;
        is_full().await;

        set_slots(&fixture, &function, &sidecar, 4).await;
        ids.extend(open_sessions(&fixture, &function, 2).await);
        is_full().await;

        set_slots(&fixture, &function, &sidecar, 1).await;
        while let Some(id) = ids.pop() {
            is_full().await;
            assert_eq!(resume(&fixture, &function, &id).await, 200);
            fixture.end_session(&id).await;
        }
        open_sessions(&fixture, &function, 1).await;
        is_full().await;
    });
}

#[test]
fn k_slot_2_changed_slots_apply_to_stateless_calls_and_end_none() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar) = fixture
            .serve("llm", &["--stateless", "--slots", "1", "--wait", "1m"])
            .await;
        let worker = &sidecar.worker;
        let await_in_flight = async |count| {
            sim.within(secs(10), "the calls are in flight", async || {
                (worker.in_flight() == count).then_some(())
            })
            .await;
            sim.advance(secs(3)).await;
            assert_eq!(worker.in_flight(), count);
        };
        let mut replies = Vec::new();
        for node in [0, 1, 2, 0, 1, 2] {
            let http = fixture.http(node).await;
            replies.push(http.send("POST", SUM, &function.headers(&[HOLD])));
        }
        await_in_flight(1).await;
        set_slots(&fixture, &function, &sidecar, 4).await;
        await_in_flight(4).await;
        set_slots(&fixture, &function, &sidecar, 1).await;
        await_in_flight(4).await;
        for _ in 0..2 {
            worker.release();
            sim.advance(secs(1)).await;
            await_in_flight(1).await;
        }
        worker.release();
        for reply in replies {
            assert_eq!(reply.await.status, 200);
        }
    });
}

#[test]
fn a_changed_wait_applies_to_the_next_call() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create("llm", &["--name", "blue", "--wait", "1m"])
            .await;
        fixture
            .admin(&["version", "set", "llm/blue", "--wait", "2s"])
            .await;
        crate::calls::support::assert_took(
            fixture.post(0, &function.headers(&[])).await.elapsed,
            secs(2),
        );
    });
}

#[test]
fn pack_fills_one_worker_before_the_next() {
    for (placement, expected) in [("spread", [1, 1, 2]), ("pack", [0, 1, 3])] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let policy = ["--slots", "3", "--placement", placement];
            let sessions = fixture
                .create("sessions", &[&policy[..], &KEPT].concat())
                .await;
            let sidecars = attach_workers(&fixture, &sessions, &["s1", "s2", "s3"]).await;
            open_sessions(&fixture, &sessions, 4).await;
            assert_eq!(
                sorted(
                    sidecars
                        .iter()
                        .map(|sidecar| sidecar.worker.received().len())
                ),
                expected
            );

            let calls = fixture
                .create("calls", &[&policy[..], &["--stateless"]].concat())
                .await;
            let sidecars = attach_workers(&fixture, &calls, &["c1", "c2", "c3"]).await;
            let mut held = Vec::new();
            for _ in 0..4 {
                held.push(
                    fixture
                        .http(0)
                        .await
                        .send("POST", SUM, &calls.headers(&[HOLD])),
                );
                sim.advance(secs(1)).await;
            }
            let in_flight = sorted(sidecars.iter().map(|sidecar| sidecar.worker.in_flight()));
            assert_eq!(in_flight == [0, 1, 3], placement == "pack", "{in_flight:?}");
        });
    }
}

#[test]
fn k_drn_1_a_drained_worker_finishes_its_sessions_and_is_notified() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let requests = Arc::new(Mutex::new(Vec::new()));
        let hook = sim.machine("hook", "eu");
        let seen = Arc::clone(&requests);
        serve(
            &hook,
            "hook",
            hook.address(80),
            move |request: Request<Incoming>| {
                let seen = Arc::clone(&seen);
                async move {
                    let method = request.method().to_string();
                    let body = request
                        .into_body()
                        .collect()
                        .await
                        .expect("a body")
                        .to_bytes();
                    let reason =
                        serde_json::from_slice::<Value>(&body).expect("JSON")["reason"].to_string();
                    let mut seen = seen.lock().expect("no panic");
                    // The first request fails, so it must be repeated.
                    let status = if seen.is_empty() { 503 } else { 204 };
                    seen.push(format!("{method} {reason}"));
                    Ok(Response::builder()
                        .status(status)
                        .body(Empty::<Bytes>::new())
                        .expect("a response"))
                }
            },
        );
        let function = fixture
            .create(
                "llm",
                &[&["--slots", "8", "--placement", "pack"], &KEPT[..]].concat(),
            )
            .await;
        let url = format!("http://{}/drain", hook.ip());
        let first = Sidecar::attach(
            &fixture.cluster,
            &function,
            "gpu-1",
            "eu",
            &["--on-drain", &url],
        )
        .await;
        let old = open_sessions(&fixture, &function, 1).await.remove(0);
        let second = fixture.attach(&function, "gpu-2").await;

        let failure = fixture.nodes[1]
            .command(&["worker", "drain", "gpu-1", "--wait", "--timeout", "5s"])
            .await
            .expect_err("a session is left");
        assert_eq!(failure.code, Code::NotNow, "{failure:?}");
        open_sessions(&fixture, &function, 2).await;
        assert_eq!(resume(&fixture, &function, &old).await, 200);
        assert_eq!(
            [&first, &second].map(|sidecar| sidecar.worker.received().len()),
            [2, 2]
        );

        let end_later = async {
            sim.advance(secs(20)).await;
            fixture.end_session(&old).await;
        };
        let (drained, ()) = tokio::join!(
            fixture.admin(&["worker", "drain", "gpu-1", "--wait"]),
            end_later
        );
        assert_eq!(drained["slots_used"], 0, "{drained}");

        fixture
            .admin(&["worker", "undrain", &text(&drained["id"])])
            .await;
        fixture.admin(&["worker", "drain", "gpu-2"]).await;
        open_sessions(&fixture, &function, 1).await;
        assert_eq!(first.worker.received().len(), 3);
        sim.advance(secs(10)).await;
        assert_eq!(
            *requests.lock().expect("no panic"),
            [r#"POST "operator""#, r#"POST "operator""#, "DELETE null"]
        );
    });
}

#[test]
fn k_drn_1_drain_waits_for_stateless_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar) = fixture
            .serve("llm", &["--stateless", "--slots", "4", "--wait", "1s"])
            .await;
        let held = fixture.hold(2, &function, &sidecar.worker).await;
        let drain = async {
            fixture.admin(&["worker", "drain", "llm", "--wait"]).await;
            assert_eq!(sidecar.worker.in_flight(), 0);
        };
        let finish = async {
            sim.advance(secs(20)).await;
            assert_eq!(fixture.post(2, &function.headers(&[])).await.status, 504);
            sidecar.worker.release();
            assert_eq!(held.await.status, 200);
        };
        tokio::join!(drain, finish);
    });
}
