//! Tests that `pontoon session end` ends the sessions and calls of a key or a subject at all nodes, or one stateless call by
//! its id.

use crate::calls::support::{
    Fixture, HOLD, NO_SESSION, NO_WORKER, bearer_only, text, with_credential,
};
use pontoon_sim::{Call, Cluster, ECHO, Function, SUM, run, secs};
use serde_json::{Value, json};

pub(super) async fn stream(fixture: &Fixture, node: usize, function: &Function) -> Call {
    let mut call = fixture
        .connect(node)
        .await
        .start(ECHO, &function.headers(&[]));
    assert_open(&mut call).await;
    call
}

pub(super) async fn assert_open(call: &mut Call) {
    assert_eq!(call.exchange("ping").await.as_deref(), Some("ping"));
}

pub(super) async fn assert_aborted(mut call: Call) {
    assert_eq!(call.receive().await, None);
    assert!(!call.finish().await.is_ok());
}

async fn end(fixture: &Fixture, options: &[&str]) -> Value {
    let started = fixture.sim.elapsed();
    let reply = fixture
        .admin(&[&["session", "end"], options].concat())
        .await;
    assert!(fixture.sim.elapsed() - started < secs(5));
    reply
}

pub(super) async fn token(fixture: &Fixture, minter: &Function, subject: &str) -> Function {
    let body = json!({"function": minter.function, "subject": subject}).to_string();
    let reply = fixture
        .http(0)
        .await
        .post("/.pontoon/tokens", &bearer_only(minter), body)
        .await;
    with_credential(minter, &text(&reply.json()["token"]))
}

/// Proves O-END-1b.
#[test]
fn o_end_1_key_and_subject_select_their_sessions_and_calls_at_all_nodes() {
    for options in [&["--slots", "8"][..], &["--slots", "8", "--stateless"]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
            let (other, _sidecar) = fixture.serve("app", options).await;
            let backend = fixture
                .with_key(&other, &["--may-mint", "--subject", "backend"])
                .await;
            let ada_key = fixture.with_key(&other, &["--subject", "ada"]).await;
            let ada = token(&fixture, &backend, "ada").await;
            let bob = token(&fixture, &backend, "bob").await;
            let of_ada = [
                stream(&fixture, 1, &ada).await,
                stream(&fixture, 2, &ada_key).await,
            ];
            let mut of_backend = [
                stream(&fixture, 0, &backend).await,
                stream(&fixture, 2, &bob).await,
            ];
            let mut kept = stream(&fixture, 1, &other).await;
            let sessions = if options.contains(&"--stateless") {
                0
            } else {
                2
            };

            let reply = end(&fixture, &["--tenant", "app", "--subject", "ada"]).await;
            assert_eq!(
                (&reply["session_count"], &reply["call_count"]),
                (&json!(sessions), &json!(2)),
                "{reply}"
            );
            for call in of_ada {
                assert_aborted(call).await;
            }
            let notes = fixture
                .notes(&["key", "revoke", &backend.key_id, "--keep-calls"])
                .await;
            assert!(
                notes.contains(&format!("pontoon session end --key {}", backend.key_id)),
                "{notes}"
            );
            let listed = end(&fixture, &["--key", &backend.key_id, "--dry-run"]).await;
            assert_eq!(
                (
                    &listed["calls"][0]["subject"],
                    &listed["calls"][1]["subject"]
                ),
                (&json!("backend"), &json!("bob"))
            );
            for call in &mut of_backend {
                assert_open(call).await;
            }
            assert_eq!(
                end(&fixture, &["--key", &backend.key_id]).await["session_count"],
                sessions
            );
            for call in of_backend {
                assert_aborted(call).await;
            }
            assert_open(&mut kept).await;
            assert_eq!(fixture.sessions().await.len(), sessions / 2);
        });
    }
}

#[test]
fn o_end_1_guest_in_a_session_loses_only_its_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (owner, _sidecar) = fixture.serve("app", &["--shared"]).await;
        let guest = fixture.with_key(&owner, &["--subject", "eve"]).await;
        let mut kept = stream(&fixture, 0, &owner).await;
        let id = kept.session().await.expect("a session");
        let mut joined = fixture
            .connect(1)
            .await
            .start(ECHO, &guest.headers(&[("nvcf-reqid", &id)]));
        assert_open(&mut joined).await;
        end(&fixture, &["--key", &guest.key_id]).await;
        assert_aborted(joined).await;
        assert_open(&mut kept).await;

        let expected = [json!("tester"), json!(owner.key_id)];
        let named = |record: &Value| [record["subject"].clone(), record["key_id"].clone()];
        assert_eq!(named(&fixture.sessions().await[0]), expected);
        assert_eq!(named(&fixture.session(&id).await), expected);
        assert_eq!(
            named(&fixture.admin(&["session", "explain", &id]).await),
            expected
        );
        end(&fixture, &["--key", &owner.key_id]).await;
        assert_eq!(
            named(&fixture.admin(&["session", "explain", &id]).await),
            expected
        );
        fixture
            .post(2, &guest.headers(&[("nvcf-reqid", &id)]))
            .await
            .assert_error(404, NO_SESSION);
    });
}

/// Proves O-END-1b and O-END-1c.
#[test]
fn o_end_1_stateless_call_ends_by_its_id_and_unreachable_nodes_are_named() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture
            .create("app", &["--stateless", "--slots", "2"])
            .await;
        let sidecar = fixture.attach(&function, "app").await;
        let mut call = stream(&fixture, 1, &function).await;
        let id = call.session().await.expect("an id");
        let held = fixture.hold(1, &function, &sidecar.worker).await;
        let queued = fixture
            .http(1)
            .await
            .send("POST", SUM, &function.headers(&[HOLD]));
        let other = fixture.with_key(&function, &[]).await;
        fixture.nodes[2].kill();
        sim.advance(secs(1)).await;

        assert_eq!(
            end(&fixture, &["--key", &function.key_id, "--dry-run"]).await["call_count"],
            3
        );
        let notes = fixture
            .notes(&["session", "end", "--key", &other.key_id])
            .await;
        assert!(
            notes.contains("did not respond") && notes.contains(&fixture.nodes[2].name),
            "{notes}"
        );
        assert_eq!(
            end(&fixture, &["--tenant", "app", "--subject", "tester"]).await["call_count"],
            3
        );
        held.await.assert_error(502, "worker connection lost");
        queued.await.assert_error(504, NO_WORKER);
        assert_aborted(call).await;
        sim.until("the worker's calls have ended", async || {
            (sidecar.worker.in_flight() == 0).then_some(())
        })
        .await;

        let mut calls = [
            stream(&fixture, 1, &other).await,
            stream(&fixture, 1, &other).await,
        ];
        assert_eq!(end(&fixture, &[&id]).await["call_count"], 0);
        let id = calls[0].session().await.expect("an id");
        assert_eq!(end(&fixture, &[&id]).await["calls"][0]["request_id"], id);
        let [ended, mut kept] = calls;
        assert_aborted(ended).await;
        assert_open(&mut kept).await;
    });
}
