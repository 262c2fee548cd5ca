//! Tests of routing by LLM model for versions with `--models`: calls go to the workers that list the requested model (C-MOD).

use crate::calls::support::{
    Fixture, HOLD, Llm, ONE_NODE, Reply, bearer_only, text, with_credential,
};
use pontoon_sim::{Function, millis, run, secs};
use serde_json::{Value, json};

const AUTO: [&str; 8] = [
    "--api", "openai", "--models", "auto", "--slots", "1", "--wait", "20s",
];
const CHAT: &str = "/v1/chat/completions";
const TWO_REGIONS: [(&str, &str); 3] = [("n1", "eu"), ("n2", "eu"), ("n3", "us")];

async fn post(fixture: &Fixture, node: usize, key: &Function, path: &str, body: Value) -> Reply {
    let connection = fixture.http(node).await;
    connection
        .post(path, &bearer_only(key), body.to_string())
        .await
}

async fn chat(fixture: &Fixture, key: &Function, model: &str) -> Reply {
    post(fixture, 0, key, CHAT, json!({"model": model})).await
}

async fn listed(fixture: &Fixture, key: &Function) -> Vec<String> {
    let list = fixture.get(0, "/v1/models", &bearer_only(key)).await.json();
    let data = list["data"].as_array().expect("a list");
    data.iter().map(|model| text(&model["id"])).collect()
}

async fn await_list(fixture: &Fixture, key: &Function, expected: &[&str]) {
    let began = fixture.sim.elapsed();
    let check = async || (listed(fixture, key).await == expected).then_some(());
    fixture.sim.until(&format!("{expected:?}"), check).await;
    assert!(fixture.sim.elapsed() - began < secs(15));
}

#[track_caller]
fn error(reply: &Reply) -> (u16, String) {
    let body: Value = serde_json::from_str(&reply.body).expect("JSON");
    (reply.status, text(&body["error"]["message"]))
}

/// Proves C-MOD-1c.
#[test]
fn c_mod_1_c_mod_2_k_mod_1_calls_reach_a_worker_with_their_model_from_any_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let llm = fixture.create("llm", &AUTO).await;
        let a = Llm::attach(&fixture, &llm, "a", &["small", "large:latest"]).await;
        let b = Llm::attach(&fixture, &llm, "b", &["small"]).await;
        await_list(&fixture, &llm, &["large:latest", "small"]).await;
        let limited = fixture.with_key(&llm, &["--function", "llm"]).await;
        for (node, key) in [(0, &llm), (2, &llm), (2, &limited)] {
            for path in [CHAT, "/api/chat", CHAT, "/tokenize"] {
                let reply = post(&fixture, node, key, path, json!({"model": "large"})).await;
                assert_eq!(reply.json()["worker"], "a");
            }
            let (status, message) = error(&chat(&fixture, key, "medium").await);
            assert_eq!(status, 404);
            assert!(message.ends_with("are large:latest, small"), "{message}");
        }
        let headers = [bearer_only(&llm)[0], ("anthropic-version", "2023-06-01")];
        let list = fixture.get(2, "/v1/models", &headers).await.json();
        let first = &list["data"][0];
        assert_eq!(
            [&first["max_model_len"], &first["type"], &list["has_more"]],
            [&json!(8192), &json!("model"), &json!(false)]
        );

        // A call that waits for the only worker with its model delays no other call.
        let connection = fixture.http(0).await;
        let held = [bearer_only(&llm)[0], HOLD];
        let large = || connection.post(CHAT, &held, r#"{"model":"large"}"#);
        let first = large();
        let second = large();
        sim.advance(secs(1)).await;
        let small = chat(&fixture, &llm, "small").await;
        assert!(small.json()["worker"] == "b" && small.elapsed < millis(100));
        a.release();
        assert_eq!([first.await.status, second.await.status], [200, 200]);

        b.set_models(&["pulled"]);
        await_list(&fixture, &llm, &["large:latest", "pulled", "small"]).await;
        sim.advance(secs(1)).await;
        assert_eq!(chat(&fixture, &llm, "pulled").await.json()["worker"], "b");
        let workers = fixture.admin(&["worker", "list"]).await.to_string();
        assert!(workers.contains(r#""models":["pulled"]"#), "{workers}");
    });
}

/// Proves C-MOD-4c.
#[test]
fn c_mod_4_c_sch_5_models_outlive_their_workers_and_a_restart() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let a = Llm::attach(&fixture, &llm, "a", &["first"]).await;
        let b = Llm::attach(&fixture, &llm, "b", &["second"]).await;
        await_list(&fixture, &llm, &["first", "second"]).await;
        // The `created` of each poll differs, which must cause no write.
        let applied = || {
            fixture.nodes[0]
                .groups()
                .expect("running")
                .catalog()
                .status()
                .applied
        };
        sim.advance(secs(60)).await;
        let before = applied();
        sim.advance(secs(60)).await;
        assert!(applied() - before < 4, "{} entries", applied() - before);

        b.sidecar.process.terminate();
        sim.advance(secs(15)).await;
        let reply = chat(&fixture, &llm, "second").await;
        assert_eq!(
            (reply.status, reply.header("x-pontoon-reason")),
            (504, Some("no worker"))
        );
        let health = fixture.health(&[]).await.1.to_string();
        assert!(
            health.contains("has no ready worker for model second"),
            "{health}"
        );
        let (_, page) = fixture.nodes[0].page("/metrics").await.expect("metrics");
        for (metric, labels) in [
            (
                "pontoon_model_calls_total",
                r#"model="second",status="unavailable"} 1"#,
            ),
            (
                "pontoon_function_failed_calls",
                r#"model="second",cause="no worker"} 1"#,
            ),
        ] {
            assert!(
                page.lines()
                    .any(|line| line.starts_with(metric) && line.ends_with(labels)),
                "{page}"
            );
        }
        let forget = async |model| {
            fixture.nodes[0]
                .try_admin(&["version", "forget-model", &llm.version, model])
                .await
        };
        assert!(forget("first").await.is_err(), "a worker lists it");
        forget("second").await.expect("forgotten");
        assert_eq!(chat(&fixture, &llm, "second").await.status, 404);
        a.sidecar.process.kill();
        sim.advance(secs(120)).await;
        fixture.nodes[0].kill();
        fixture.cluster.start_all().await;
        assert_eq!(listed(&fixture, &llm).await, ["first"]);

        let (reply, _c) = tokio::join!(chat(&fixture, &llm, "first"), async {
            sim.advance(secs(5)).await;
            Llm::attach(&fixture, &llm, "c", &["first", "third"]).await
        });
        assert_eq!(reply.json()["worker"], "c");
        await_list(&fixture, &llm, &["first", "third"]).await;
    });
}

#[test]
fn k_mod_3_call_for_an_unlisted_name_waits_for_a_server_that_loads() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let _small = Llm::loading(&fixture, &llm, "small", "small", secs(0));
        let _big = Llm::loading(&fixture, &llm, "big", "big", secs(15));
        sim.advance(secs(5)).await;
        let (big, unknown) =
            tokio::join!(chat(&fixture, &llm, "big"), chat(&fixture, &llm, "huge"));
        assert_eq!((big.header("x-worker"), unknown.status), (Some("big"), 404));

        // A rollout's new server loads the model that the old version remembers.
        let next = llm.add_version(&fixture.cluster, &AUTO).await;
        let _small = Llm::loading(&fixture, &next, "small-2", "small", secs(0));
        let _big = Llm::loading(&fixture, &next, "big-2", "big", secs(15));
        fixture
            .admin(&["version", "set", &llm.version, "--state", "inactive"])
            .await;
        sim.advance(secs(5)).await;
        assert_eq!(
            chat(&fixture, &llm, "big").await.header("x-worker"),
            Some("big-2")
        );
    });
}

#[test]
fn c_mod_1_worker_without_a_list_has_every_model() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let _silent = Llm::attach(&fixture, &llm, "silent", &[]).await;
        assert_eq!(chat(&fixture, &llm, "any").await.json()["worker"], "silent");
        assert_eq!(listed(&fixture, &llm).await, ["llm"]);
        let _lists = Llm::attach(&fixture, &llm, "lists", &["small"]).await;
        sim.advance(secs(10)).await;
        for _ in 0..8 {
            assert_eq!(chat(&fixture, &llm, "any").await.json()["worker"], "silent");
        }
    });
}

/// Proves C-API-2b, C-MOD-3b and C-MOD-3c.
#[test]
fn c_mod_3_explicit_list_rejects_every_other_way_to_a_model() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let flags = ["--api", "openai", "--models", "small,tiny"];
        let llm = fixture.create("llm", &flags).await;
        let _a = Llm::attach(&fixture, &llm, "a", &["small", "secret"]).await;
        await_list(&fixture, &llm, &["small", "tiny"]).await;
        let connection = fixture.http(0).await;
        let small = r#"{"model":"small"}"#;
        let json = ("content-type", "application/json");
        for (path, header, body, status) in [
            (CHAT, json, small, 200),
            ("/v1/files", json, "a file", 200),
            (CHAT, json, r#"{"model":"secret"}"#, 404),
            (CHAT, json, r#"{"model":"tiny"}"#, 504),
            ("/api/pull", json, r#"{"model":"secret"}"#, 404),
            (CHAT, json, "{}", 400),
            (CHAT, json, r#"{"name":"small"}"#, 400),
            ("/api/show", json, r#"{"name":"small"}"#, 200),
            (
                "/api/show",
                json,
                r#"{"name":"small","Name":"secret"}"#,
                404,
            ),
            ("/api/show", json, r#"{"name":"secret","name":null}"#, 400),
            (
                "/api/copy",
                json,
                r#"{"name":"small","source":"secret"}"#,
                400,
            ),
            (
                "/api/copy",
                json,
                r#"{"model":"small","source":"secret"}"#,
                400,
            ),
            ("/v1/batches", json, small, 400),
            (
                "/v1/videos",
                ("content-type", "application/x-www-form-urlencoded"),
                r#"{"model":"small","x":"&m%6fdel=secret&"}"#,
                400,
            ),
            (CHAT, json, r#"{"model":"small","Model":"secret"}"#, 400),
            ("/v1/chat/completions?model=secret", json, small, 400),
            ("/v1/files/../chat/completions", json, "{}", 400),
            (CHAT, ("content-encoding", "br"), small, 400),
        ] {
            let reply = connection.post(path, &llm.headers(&[header]), body).await;
            assert_eq!(reply.status, status, "{path} {body}: {}", reply.body);
        }
        let as_grpc = llm.headers(&[("content-type", "application/grpc")]);
        let reply = connection
            .post(CHAT, &as_grpc, r#"{"model":"secret"}"#)
            .await;
        assert_eq!(reply.header("grpc-status"), Some("3"));
        let list = fixture.get(0, "/v1/models", &llm.headers(&[])).await;
        assert!(list.body.contains("small") && !list.body.contains("secret"));

        let auto = fixture.create("auto", &AUTO).await;
        let _b = Llm::attach(&fixture, &auto, "b", &["small"]).await;
        await_list(&fixture, &auto, &["small"]).await;
        let pull = connection.post("/api/pull", &bearer_only(&auto), r#"{"model":"new"}"#);
        assert_eq!(pull.await.status, 200);
        let gzip = [bearer_only(&auto)[0], ("content-encoding", "gzip")];
        let (status, message) = error(&connection.post(CHAT, &gzip, "\x1f").await);
        assert!(status == 400 && message.contains("compressed"), "{message}");
    });
}

#[test]
fn c_mod_1_follow_up_with_another_model_goes_to_a_worker_that_lists_it() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let _a = Llm::attach(&fixture, &llm, "a", &["big"]).await;
        let _b = Llm::attach(&fixture, &llm, "b", &["small"]).await;
        await_list(&fixture, &llm, &["big", "small"]).await;
        let connection = fixture.http(0).await;
        let headers = bearer_only(&llm);
        let first = connection
            .post("/v1/responses", &headers, r#"{"model":"big"}"#)
            .await;
        for (model, worker) in [("big", "a"), ("small", "b"), ("big", "a")] {
            let body = json!({"model": model, "previous_response_id": first.json()["id"]});
            let reply = connection
                .post("/v1/responses", &headers, body.to_string())
                .await;
            let body: Value = serde_json::from_str(&reply.body).expect("JSON");
            assert_eq!(body["worker"], worker, "{model}: {body}");
        }
    });
}

/// Proves C-MOD-5c.
#[test]
fn c_mod_5_listed_models_take_no_calls_from_names_or_other_tenants() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let one = fixture.create("one", &AUTO).await;
        let two = fixture.create_sibling(&one, "two", &AUTO).await;
        let named = fixture.create_sibling(&one, "named", &AUTO[..2]).await;
        let host = fixture.create("host", &AUTO).await;
        fixture
            .admin(&["function", "share", &host.function, "--tenant", &one.tenant])
            .await;
        let _workers = [
            Llm::attach(&fixture, &one, "one", &["own", "both", "named"]).await,
            Llm::attach(&fixture, &two, "two", &["both"]).await,
            Llm::attach(&fixture, &named, "named", &[]).await,
            Llm::attach(&fixture, &host, "host", &["own", "named", "shared"]).await,
        ];
        await_list(&fixture, &one, &["named", "own", "shared"]).await;
        for (model, worker) in [("own", "one"), ("named", "named"), ("shared", "host")] {
            assert_eq!(chat(&fixture, &one, model).await.json()["worker"], worker);
        }
        let (status, message) = error(&chat(&fixture, &one, "both").await);
        assert!(
            status == 404 && (message.contains("one, two") || message.contains("two, one")),
            "{message}"
        );
        // An own function whose list is unknown may have been serving any model.
        let unknown = fixture.create_sibling(&one, "unknown", &AUTO).await;
        let _silent = Llm::attach(&fixture, &unknown, "unknown", &[]).await;
        assert_eq!(
            chat(&fixture, &one, "shared").await.json()["worker"],
            "unknown"
        );
        // Its only server decides about a name that only its guest has (C-MOD-8).
        let reply = chat(&fixture, &host, "both").await;
        assert_eq!(
            (reply.status, reply.header("x-worker")),
            (404, Some("host"))
        );
    });
}

#[test]
fn k_mod_2_localhost_is_applied_with_models_and_advised_without() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let auto = fixture.create("auto", &AUTO).await;
        let _a = Llm::start(&fixture, &auto, "a", &["small"], true).await;
        assert_eq!(chat(&fixture, &auto, "small").await.status, 200);

        let plain = fixture.create("plain", &AUTO[..2]).await;
        let b = Llm::start(&fixture, &plain, "b", &[], true).await;
        assert_eq!(chat(&fixture, &plain, "plain").await.status, 403);
        assert!(b.sidecar.process.log().contains("add `--host localhost`"));
    });
}

/// Proves C-MOD-5b and C-MOD-5c.
#[test]
fn c_mod_5_function_with_an_unknown_list_keeps_the_models_that_it_has_served() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let private = fixture.create("private", &AUTO).await;
        let rented = fixture.create_sibling(&private, "rented", &AUTO).await;
        Llm::attach(&fixture, &private, "own", &[]).await;
        let other = Llm::attach(&fixture, &rented, "other", &["small"]).await;
        await_list(&fixture, &private, &["private", "small"]).await;
        assert_eq!(
            chat(&fixture, &private, "kept").await.json()["worker"],
            "own"
        );
        other.set_models(&["kept", "new"]);
        await_list(&fixture, &private, &["kept", "new", "private"]).await;
        for (model, worker) in [("kept", "own"), ("kept:latest", "own"), ("new", "other")] {
            assert_eq!(
                chat(&fixture, &private, model).await.json()["worker"],
                worker,
                "{model}"
            );
        }

        let third = fixture.create_sibling(&private, "third", &AUTO).await;
        Llm::attach(&fixture, &third, "third", &["new"]).await;
        sim.advance(secs(15)).await;
        let warnings = fixture.health(&[]).await.1["warnings"].to_string();
        assert!(warnings.contains("list the model new"), "{warnings}");
    });
}

/// Proves C-MOD-5b and C-MOD-5d.
#[test]
fn c_mod_5_server_without_a_list_gets_only_the_names_that_no_other_has() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let llm = fixture.create("llm", &AUTO).await;
        let ears = fixture.create_sibling(&llm, "ears", &AUTO).await;
        let server = Llm::attach(&fixture, &llm, "llm", &["small"]).await;
        Llm::attach(&fixture, &ears, "ears", &[]).await;
        await_list(&fixture, &llm, &["ears", "small"]).await;
        server.set_models(&["small", "pulled"]);
        for (model, worker) in [
            ("pulled", "llm"),
            ("SMALL", "llm"),
            ("small-alias", "llm"),
            ("whisper-1", "ears"),
        ] {
            assert_eq!(
                chat(&fixture, &llm, model).await.header("x-worker"),
                Some(worker),
                "{model}"
            );
        }

        let voice = fixture.create_sibling(&llm, "voice", &AUTO).await;
        sim.advance(secs(6)).await;
        for node in 0..3 {
            let reply = post(&fixture, node, &llm, CHAT, json!({"model": "whisper-1"})).await;
            assert_eq!(
                reply.header("x-worker"),
                Some("ears"),
                "the other has never had a worker"
            );
        }
        Llm::attach(&fixture, &voice, "voice", &[]).await;
        server.set_models(&["whisper-1"]);
        await_list(&fixture, &llm, &["ears", "voice", "whisper-1"]).await;
        let (status, message) = error(&chat(&fixture, &llm, "whisper-1").await);
        assert!(
            status == 404 && message.contains("--models NAME"),
            "{message}"
        );
        for node in 0..3 {
            let reply = post(&fixture, node, &llm, CHAT, json!({"model": "tts-1"})).await;
            assert!(error(&reply).1.contains("--models NAME"), "{reply:?}");
        }
    });
}

/// Proves C-MOD-6b.
#[test]
fn c_mod_6_other_names_and_new_models_reach_their_worker_from_any_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let llm = fixture.create("llm", &AUTO).await;
        let a = Llm::attach(&fixture, &llm, "a", &["small"]).await;
        Llm::attach(&fixture, &llm, "b", &["large"]).await;
        await_list(&fixture, &llm, &["large", "small"]).await;
        let limited = fixture.with_key(&llm, &["--function", "llm"]).await;
        for (node, key) in [(0, &llm), (2, &llm), (2, &limited)] {
            // The mock accepts only its exact names, so its status doesn't count.
            let worker = async |path, body| {
                let reply = post(&fixture, node, key, path, body).await;
                text(&serde_json::from_str::<Value>(&reply.body).expect("JSON")["worker"])
            };
            assert_eq!(worker(CHAT, json!({"model": "LARGE"})).await, "b");
            assert_eq!(worker(CHAT, json!({"model": "small-alias"})).await, "a");
            assert_eq!(worker(CHAT, json!({"model": "llm"})).await.len(), 1);
            let pulled = format!("pulled-{}", sim.elapsed().as_micros());
            a.set_models(&["small", &pulled]);
            assert_eq!(worker(CHAT, json!({"model": pulled})).await, "a");
        }
    });
}

/// Proves C-MOD-7b.
#[test]
fn c_mod_7_c_obj_1_ollamas_lists_cover_the_pool_and_requests_follow_their_model_or_file() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let key = fixture
            .with_key(&llm, &["--function", "llm", "--manage"])
            .await;
        let tags = async || fixture.get(0, "/api/tags", &bearer_only(&key)).await.json();
        Llm::attach(&fixture, &llm, "a", &["both", "small"]).await;
        assert_eq!(tags().await["worker"], "a");
        Llm::attach(&fixture, &llm, "b", &["both", "large"]).await;
        await_list(&fixture, &llm, &["both", "large", "small"]).await;
        // The node adds a worker to its pool up to 50 ms after the previous one.
        sim.advance(millis(100)).await;
        let mut names = Vec::from_iter(
            tags().await["models"]
                .as_array()
                .expect("a list")
                .iter()
                .map(|one| text(&one["name"])),
        );
        names.sort();
        assert_eq!(names, ["both", "large", "small"]);
        let send = async |path, body| post(&fixture, 0, &key, path, body).await.json();
        for (path, field) in [
            ("/api/show", "name"),
            ("/api/delete", "model"),
            ("/api/copy", "source"),
        ]
        .repeat(4)
        {
            assert_eq!(
                send(path, json!({field: "large"})).await["worker"],
                "b",
                "{path}"
            );
            let file = send("/v1/files", json!({})).await;
            assert_eq!(
                send("/v1/batches", json!({"input_file_id": file["id"]})).await["worker"],
                file["worker"]
            );
        }
    });
}

#[test]
fn c_que_3_o_log_2_error_and_log_name_the_reason_and_the_model() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        Llm::attach(&fixture, &llm, "a", &["small"]).await;
        await_list(&fixture, &llm, &["small"]).await;
        let connection = fixture.http(0).await;
        let _held = connection.post(CHAT, &[bearer_only(&llm)[0], HOLD], r#"{"model":"small"}"#);
        sim.advance(secs(1)).await;
        let (status, message) = error(&chat(&fixture, &llm, "small").await);
        assert!(
            status == 504 && message.ends_with(": all slots busy"),
            "{message}"
        );
        sim.advance(secs(1)).await;
        assert!(fixture.nodes[0].log().contains(r#"model="small""#));
    });
}

/// Proves C-ANY-12b and C-ANY-12c.
#[test]
fn c_any_12_chosen_worker_gets_the_call_or_none_does() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let llm = fixture.create("llm", &AUTO).await;
        let a = Llm::attach(&fixture, &llm, "a", &["small", "large"]).await;
        let b = Llm::attach(&fixture, &llm, "b", &["small"]).await;
        await_list(&fixture, &llm, &["large", "small"]).await;
        let connection = fixture.http(2).await;
        let send =
            |key: &Function, worker: &str, path: &str, model: &str, more: &[(&str, &str)]| {
                let headers =
                    [&bearer_only(key)[..], &[("x-pontoon-worker", worker)], more].concat();
                connection.post(path, &headers, json!({"model": model}).to_string())
            };
        let id = text(&b.sidecar.listed().await.expect("a worker")["id"]);
        for (worker, path, model, expected) in [
            ("a", CHAT, "small", "a"),
            (&id, CHAT, "small", "b"),
            ("b", "/api/pull", "large", "b"),
            ("b", CHAT, "llm", "b"),
        ] {
            let reply = send(&llm, worker, path, model, &[]).await;
            assert!(
                reply.body.contains(&format!(r#""worker":"{expected}""#)),
                "{reply:?}"
            );
        }
        assert_eq!(error(&send(&llm, "b", CHAT, "large", &[]).await).0, 404);
        assert_eq!(error(&send(&llm, "c", CHAT, "small", &[]).await).0, 404);
        b.set_models(&["small", "large"]);
        assert_eq!(
            send(&llm, "b", CHAT, "large", &[]).await.json()["worker"],
            "b"
        );

        let limited = fixture.with_key(&llm, &["--allow", "* /v1/*"]).await;
        fixture.admin(&["tenant", "create", "guest"]).await;
        fixture
            .admin(&["function", "share", "llm", "--tenant", "guest"])
            .await;
        let guest = with_credential(&llm, &fixture.client_key("guest", "eve").await.secret);
        for key in [&limited, &guest] {
            assert_eq!(send(key, "a", CHAT, "small", &[]).await.status, 403);
        }

        // Neither a full worker nor a drained one is replaced by the other.
        let held = send(&llm, "a", CHAT, "small", &[HOLD]);
        sim.advance(secs(1)).await;
        assert_eq!(send(&llm, "a", CHAT, "small", &[]).await.status, 504);
        a.release();
        assert_eq!(held.await.status, 200);
        fixture.admin(&["worker", "drain", "a"]).await;
        sim.advance(secs(1)).await;
        assert_eq!(send(&llm, "a", CHAT, "small", &[]).await.status, 504);
    });
}

#[test]
fn o_sta_1_status_has_each_model_with_its_machines_and_waiting_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let llm = fixture.create("llm", &AUTO).await;
        let _a = Llm::attach(&fixture, &llm, "a", &["small", "large:latest"]).await;
        let _b = Llm::attach(&fixture, &llm, "b", &["small"]).await;
        fixture.create("speech", &[]).await;
        await_list(&fixture, &llm, &["large:latest", "small"]).await;
        let connection = fixture.http(2).await;
        let _held = [(); 3]
            .map(|()| connection.post(CHAT, &[bearer_only(&llm)[0], HOLD], r#"{"model":"large"}"#));
        sim.advance(secs(5)).await;
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("a status");
        let status = status.split_whitespace().collect::<Vec<_>>().join(" ");
        let rows = "large llm/llm busy 1 of 1 2 a small llm/llm serving 1 of 2 0 a, b - speech/speech no worker 0 of 0 0 -";
        assert!(
            status.contains(rows) && status.contains("Fix: start more workers"),
            "{status}"
        );
    });
}

#[test]
fn c_sch_1_waiting_call_moves_to_a_version_that_lists_its_model_later() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let old = fixture.create("llm", &AUTO).await;
        let a = Llm::attach(&fixture, &old, "a", &["small"]).await;
        await_list(&fixture, &old, &["small"]).await;
        let new = old.add_version(&fixture.cluster, &AUTO).await;
        a.sidecar.process.terminate();
        sim.advance(secs(20)).await;
        let connection = fixture.http(0).await;
        let waiting = connection.post(CHAT, &bearer_only(&old), r#"{"model":"small"}"#);
        sim.advance(secs(1)).await;
        let _b = Llm::attach(&fixture, &new, "b", &["small"]).await;
        assert_eq!(waiting.await.status, 200);
    });
}

#[test]
fn c_sch_4_wait_for_a_busy_model_does_not_take_the_users_limit() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let policy = "--api openai --models auto --slots 4 --per-user 4 --wait 60s";
        let llm = fixture
            .create("llm", &Vec::from_iter(policy.split(' ')))
            .await;
        let colleague = fixture.with_key(&llm, &["--subject", "bob"]).await;
        let large = Llm::attach(&fixture, &llm, "a", &["large"]).await;
        let small = Llm::attach(&fixture, &llm, "b", &["small"]).await;
        await_list(&fixture, &llm, &["large", "small"]).await;
        let connections = [fixture.http(0).await, fixture.http(1).await];
        let hold = |node: usize, key: &Function, model: &str| {
            let body = json!({"model": model}).to_string();
            connections[node].post(CHAT, &[bearer_only(key)[0], HOLD], body)
        };
        let _busy = [(); 4].map(|()| hold(1, &colleague, "large"));
        sim.advance(secs(1)).await;
        let waiting = hold(1, &llm, "large");
        sim.advance(secs(20)).await;

        let at_limit = [(); 4].map(|()| hold(0, &llm, "small"));
        sim.advance(secs(3)).await;
        small.release();
        for call in at_limit {
            assert_eq!(call.await.status, 200);
        }
        let next = chat(&fixture, &llm, "small").await;
        assert!(next.status == 200 && next.elapsed < millis(100), "{next:?}");
        large.release();
        assert_eq!(waiting.await.status, 200);
    });
}

#[test]
fn c_any_12_waiting_call_follows_its_worker_through_a_restart() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let function = fixture.create("app", &["--stateless"]).await;
        let sidecar = fixture.attach(&function, "a").await;
        let _held = fixture.hold(0, &function, &sidecar.worker).await;
        let headers = function.headers(&[("x-pontoon-worker", "a")]);
        let waiting = fixture.connect(0).await.sum(&headers, 1);
        sim.advance(secs(1)).await;
        fixture.admin(&["worker", "drain", "a"]).await;
        sidecar.worker.restart();
        let response = waiting.await;
        assert!(response.is_ok(), "{response:?}");
    });
}

/// Proves O-STA-1b.
#[test]
fn o_sta_1_status_omits_what_calls_cannot_reach() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &TWO_REGIONS).await;
        let old = fixture.create("llm", &AUTO).await;
        let new = old.add_version(&fixture.cluster, &AUTO).await;
        let _a = Llm::attach(&fixture, &old, "a", &["large"]).await;
        let _b = Llm::attach(&fixture, &new, "b", &["small"]).await;
        await_list(&fixture, &old, &["large", "small"]).await;
        let connection = fixture.http(0).await;
        let _held = [r#"{"model":"small"}"#, r#"{"model":"large"}"#]
            .map(|body| connection.post(CHAT, &[bearer_only(&old)[0], HOLD], body));
        sim.advance(secs(1)).await;
        fixture.admin(&["worker", "drain", "b"]).await;
        fixture
            .admin(&["function", "weigh", "llm", &format!("{}=1", new.version)])
            .await;
        sim.advance(secs(3)).await;
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("a status");
        assert!(
            status.contains("0 of 0")
                && status.contains("b (finishing 1)")
                && !status.contains("large")
                && !status.contains("a (finishing"),
            "{status}"
        );

        for version in [&old.version, &new.version] {
            fixture
                .admin(&["version", "set", version, "--state", "inactive"])
                .await;
        }
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("a status");
        assert!(
            status.contains("a (finishing 1), b (finishing 1)"),
            "{status}"
        );
    });
}
