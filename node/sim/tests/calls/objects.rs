//! Tests that an OpenAI API request that names an object stored on one worker, such as `previous_response_id`, is routed to
//! that worker (C-OBJ).

use crate::calls::support::{App, Fixture, HOLD, Llm, ONE_NODE, bearer_only, text};
use bytes::Bytes;
use pontoon_sim::{Function, millis, run, secs};
use serde_json::json;

const OPENAI: [&str; 6] = ["--api", "openai", "--slots", "1", "--wait", "20s"];
const RESPONSES: &str = "/v1/responses";

async fn two_workers(fixture: &Fixture, name: &str) -> (Function, [Llm; 2]) {
    let function = fixture.create(name, &OPENAI).await;
    let workers = [
        Llm::attach(fixture, &function, &format!("{name}-a"), &[]).await,
        Llm::attach(fixture, &function, &format!("{name}-b"), &[]).await,
    ];
    (function, workers)
}

/// Proves C-API-4d and C-OBJ-2.
#[test]
fn c_obj_1_conversation_stays_on_its_worker_through_any_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu"), ("n3", "us")]).await;
        let (llm, workers) = two_workers(&fixture, "llm").await;
        let by_id = llm.headers(&[]);
        let by_model = bearer_only(&llm);
        let mut previous = json!(null);
        for turn in 0..12 {
            let (headers, body) = match turn % 4 {
                0 | 1 => (
                    &by_model[..],
                    json!({"model": "llm", "previous_response_id": previous}),
                ),
                2 => (&by_id[..], json!({"previous_response_id": previous})),
                _ => (&by_model[..], json!({"previous_response_id": previous})),
            };
            let connection = fixture.http(turn % 3).await;
            let reply = connection.post(RESPONSES, headers, body.to_string()).await;
            previous = reply.json()["id"].clone();
        }

        // While its worker is busy, a follow-up waits there, and polls and cancels don't.
        let connection = fixture.http(1).await;
        let id = text(&previous);
        let body = json!({"previous_response_id": id}).to_string();
        let held = connection.post(RESPONSES, &llm.headers(&[HOLD]), body.clone());
        sim.advance(secs(1)).await;
        let waiting = connection.post(RESPONSES, &by_id, body);
        let lookups = || workers.iter().map(|one| one.lookups().len()).sum::<usize>();
        sim.advance(secs(1)).await;
        let before = lookups();
        for (method, rest) in [("GET", ""), ("POST", "/cancel"), ("DELETE", "")] {
            let path = format!("{RESPONSES}/{id}{rest}");
            let reply = connection.send(method, &path, &by_model).await;
            assert!(
                reply.status == 200 && reply.elapsed < millis(200),
                "{reply:?}"
            );
        }
        assert_eq!(lookups() - before, 1, "only the poll itself");
        workers.iter().for_each(Llm::release);
        assert_eq!([held.await.status, waiting.await.status], [200, 200]);
    });
}

/// Proves C-OBJ-1c and C-OBJ-2b.
#[test]
fn c_obj_2_unclaimed_id_behaves_as_without_lookups_and_stays_in_its_tenant() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (llm, own) = two_workers(&fixture, "llm").await;
        let (host, foreign) = two_workers(&fixture, "host").await;
        fixture
            .admin(&["function", "share", &host.function, "--tenant", &llm.tenant])
            .await;
        let path = "/v1/responses/resp_unknown";
        assert_eq!(fixture.get(0, path, &bearer_only(&llm)).await.status, 400);
        assert_eq!(own.each_ref().map(Llm::lookups), [[path], [path]]);
        assert!(foreign.iter().all(|worker| worker.lookups().is_empty()));
        let reply = fixture.get(0, path, &llm.headers(&[])).await;
        assert!(
            reply.status == 404 && reply.body.contains("llm-"),
            "{reply:?}"
        );
    });
}

/// Proves C-OBJ-3b.
#[test]
fn c_obj_3_body_beyond_the_limits_of_the_buffer_is_streamed_unchanged() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (llm, _workers) = two_workers(&fixture, "llm").await;
        let connection = fixture.http(0).await;
        // The first is too slow, and the second too large.
        for (length, pause) in [(100 << 10, secs(30)), (33 << 20, secs(0))] {
            let whole: Bytes = (0..length).map(|at: u32| (at % 251) as u8).collect();
            let (mut body, reply) = connection.start(RESPONSES, &llm.headers(&[]));
            body.send_data(whole.slice(..70_000), false).expect("open");
            sim.advance(pause).await;
            body.send_data(whole.slice(70_000..), true).expect("open");
            assert_eq!(reply.await.json()["body"], App::hash(&whole));
        }
    });
}

#[test]
fn c_obj_1_workers_with_shared_storage_all_serve_follow_ups() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        // They respond to every `GET` with 200.
        let apps = [
            App::attach(&fixture, &llm, "a").await,
            App::attach(&fixture, &llm, "b").await,
        ];
        let connection = fixture.http(0).await;
        let body = r#"{"previous_response_id":"_a+b"}"#;
        let free = llm.headers(&[]);
        assert_eq!(connection.post(RESPONSES, &free, body).await.status, 200);
        let _held = [(); 2].map(|()| connection.post(RESPONSES, &llm.headers(&[HOLD]), body));
        sim.advance(secs(1)).await;
        assert_eq!(apps.each_ref().map(|app| app.held(RESPONSES)), [1, 1]);
    });
}

#[test]
fn c_obj_1c_only_functions_that_the_key_may_call_are_asked() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let first = fixture.create("first", &OPENAI).await;
        let second = fixture.create_sibling(&first, "second", &OPENAI).await;
        let third = fixture.create_sibling(&first, "third", &OPENAI).await;
        let workers = [
            Llm::attach(&fixture, &first, "a", &[]).await,
            Llm::attach(&fixture, &second, "b", &[]).await,
            Llm::attach(&fixture, &third, "c", &[]).await,
        ];
        let limited = fixture
            .with_key(&first, &["--function", "first", "--function", "second"])
            .await;
        let connection = fixture.http(0).await;
        let created = connection.post(RESPONSES, &third.headers(&[]), "{}").await;
        let path = format!("{RESPONSES}/{}", text(&created.json()["id"]));

        let denied = fixture.get(0, &path, &bearer_only(&limited)).await;
        assert_eq!(denied.status, 400, "{denied:?}");
        assert_eq!(workers.each_ref().map(|one| one.lookups().len()), [1, 1, 0]);
        let found = fixture.get(0, &path, &bearer_only(&first)).await;
        assert_eq!(found.json()["worker"], "c");
    });
}

/// Proves C-OBJ-2.
#[test]
fn c_obj_2b_unclaimed_object_goes_to_the_only_unresponsive_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        let fast = App::attach(&fixture, &llm, "fast").await;
        let slow = App::attach(&fixture, &llm, "slow").await;
        fast.release();
        sim.advance(secs(1)).await;
        let connection = fixture.http(0).await;
        // A lookup has the call's headers, so `fast` responds with 404 and `slow` holds it.
        let headers = llm.headers(&[HOLD, ("x-status", "404")]);
        let body = r#"{"previous_response_id":"resp_1"}"#;
        // Each worker has one slot, so two calls without an id would reach both.
        let calls = [(); 2].map(|()| connection.post(RESPONSES, &headers, body));
        sim.advance(secs(4)).await;
        assert_eq!([fast.held(RESPONSES), slow.held(RESPONSES)], [0, 0]);
        sim.advance(secs(3)).await;
        slow.release();
        for call in calls {
            let reply = call.await;
            assert!(reply.body.contains(r#""worker":"slow""#), "{reply:?}");
        }
    });
}
