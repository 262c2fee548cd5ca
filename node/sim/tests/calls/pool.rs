//! Tests that a pool of LLM servers behaves like one server, and the keys of colleagues. `routing.txt` has more single requests.

use crate::calls::session_tokens::mint;
use crate::calls::support::{
    App, Fixture, HOLD, Llm, ONE_NODE, Ollama, Pull, Reply, any_version, bearer_only,
};
use pontoon_sim::{Function, millis, run, secs};
use serde_json::{Value, json};

const AUTO: [&str; 6] = ["--api", "openai", "--models", "auto", "--slots", "1"];
const NODES: [(&str, &str); 3] = [("n1", "eu"), ("n2", "eu"), ("n3", "us")];

async fn post(fixture: &Fixture, node: usize, key: &Function, path: &str, body: Value) -> Reply {
    let method = if path == "/api/delete" {
        "DELETE"
    } else {
        "POST"
    };
    let connection = fixture.http(node).await;
    connection
        .send_body(method, path, &bearer_only(key), body.to_string())
        .await
}

/// Three servers, of which the first two have `small`.
async fn three_servers(fixture: &Fixture, policy: &[&str]) -> (Function, [Ollama; 3]) {
    let llm = fixture.create("llm", policy).await;
    let servers = [
        Ollama::attach(fixture, &llm, "a", &["small"]).await,
        Ollama::attach(fixture, &llm, "b", &["small", "base"]).await,
        Ollama::attach(fixture, &llm, "c", &["large"]).await,
    ];
    fixture.sim.advance(secs(15)).await;
    (
        fixture
            .with_key(&llm, &["--function", "llm", "--manage"])
            .await,
        servers,
    )
}

/// Proves C-MOD-3c, C-MOD-9b and C-MOD-9d.
#[test]
#[ignore = "slow"]
fn c_mod_9_pull_succeeds_only_once_every_worker_with_its_model_has_succeeded() {
    check_pulls(
        &[&["--models", "auto"], &["--models", "small,large"], &[]],
        &Vec::from_iter(0..8),
    );
}

#[test]
fn c_mod_9_pull_reports_the_result_of_its_slowest_worker() {
    check_pulls(&[&["--models", "auto"]], &[1, 6]);
}

fn check_pulls(model_flags: &[&[&str]], cases: &[usize]) {
    for &models in model_flags {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &NODES).await;
            let (llm, servers) =
                three_servers(&fixture, &[&["--api", "openai"], models].concat()).await;
            let revisions = || servers.each_ref().map(|server| server.revision("small"));
            // Either of the two may be the one whose response the client gets.
            for &case in cases {
                let pull = Pull {
                    takes: secs(40),
                    fails: case & 1 == 1,
                };
                let slow = case >> 1 & 1;
                let is_stream = case >> 2 == 1;
                servers[slow].set_pull(pull);
                servers[1 - slow].set_pull(Pull::default());
                let mut expected = revisions();
                for (index, revision) in expected.iter_mut().enumerate() {
                    *revision =
                        revision.map(|before| before + u32::from(index != slow || !pull.fails));
                }
                let body = json!({"model": "", "name": "small", "stream": is_stream});
                let reply = post(&fixture, case % 3, &llm, "/api/pull", body).await;
                assert_eq!(revisions(), expected, "{models:?} {case}");
                assert_eq!(
                    reply.status,
                    if pull.fails && !is_stream { 500 } else { 200 },
                    "{reply:?}"
                );
                assert_eq!(reply.body.contains("success"), !pull.fails, "{reply:?}");
                assert_eq!(
                    reply.body.contains("no space left"),
                    pull.fails,
                    "{reply:?}"
                );
                assert_eq!(
                    reply.body.matches("pulling").count(),
                    usize::from(is_stream)
                );
            }
            let chosen = any_version(&llm, &[("x-pontoon-worker", "a")]);
            let connection = fixture.http(0).await;
            let before = revisions();
            connection
                .post("/api/pull", &chosen, r#"{"model":"small"}"#)
                .await;
            assert_eq!(revisions(), [before[0].map(|one| one + 1), before[1], None]);
            let deleted = post(&fixture, 2, &llm, "/api/delete", json!({"model": "small"})).await;
            assert_eq!((deleted.status, revisions()), (200, [None; 3]));
        });
    }
}

#[test]
#[ignore = "slow"]
fn c_mod_9_concurrent_pulls_in_any_spelling_all_finish_with_one_slot_per_user() {
    check_concurrent_pulls(&["--per-user", "1"]);
}

#[test]
fn c_mod_9_concurrent_pulls_in_any_spelling_all_finish_with_one_slot_per_worker() {
    check_concurrent_pulls(&[]);
}

fn check_concurrent_pulls(limit: &[&str]) {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &NODES).await;
        let (llm, servers) =
            three_servers(&fixture, &[&AUTO, limit, &["--queue", "5m"]].concat()).await;
        let slow = Pull {
            takes: secs(20),
            fails: false,
        };
        servers.iter().for_each(|server| server.set_pull(slow));
        let names = ["small", "SMALL:latest", "registry.ollama.ai/library/small"];
        let pulls = (0..6).map(|number| {
            post(
                &fixture,
                number % 2 * 2,
                &llm,
                "/api/pull",
                json!({"model": names[number % 3]}),
            )
        });
        for reply in futures::future::join_all(pulls).await {
            assert!(reply.body.contains("success"), "{reply:?}");
        }
        assert_eq!(
            servers.each_ref().map(|server| server.revision("small")),
            [Some(6), Some(6), None]
        );
    });
}

/// Proves C-MOD-9c.
#[test]
fn c_mod_9_change_whose_model_can_not_be_read_is_rejected() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (llm, _servers) = three_servers(&fixture, &AUTO).await;
        let connection = fixture.http(0).await;
        let twice = connection
            .post(
                "/api/pull",
                &bearer_only(&llm),
                r#"{"model":"large","model":"small"}"#,
            )
            .await;
        assert_eq!(twice.status, 400, "{twice:?}");
    });
}

/// Proves C-MOD-9e.
#[test]
fn c_mod_9_change_reaches_every_ready_worker_that_lists_its_name_or_none() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &NODES).await;
        let (llm, servers) = three_servers(&fixture, &AUTO).await;
        let revisions = || servers.each_ref().map(|server| server.revision("small"));
        let files = json!({"model": "small", "files": {"a.gguf": "sha256:1"}});
        let copy = |source| json!({"source": source, "destination": "small"});
        for (node, (path, body, status)) in [
            (
                "/api/create",
                json!({"model": "small", "from": "small"}),
                200,
            ),
            ("/api/create", json!({"name": "small", "from": "base"}), 409),
            ("/api/create", files.clone(), 409),
            ("/api/copy", copy("small"), 200),
            ("/api/copy", copy("base"), 409),
            ("/api/copy", copy("none"), 404),
        ]
        .into_iter()
        .enumerate()
        {
            let expected = revisions().map(|one| Some(one? + u32::from(status == 200)));
            let reply = post(&fixture, node % 3, &llm, path, body.clone()).await;
            assert_eq!(
                (reply.status, revisions()),
                (status, expected),
                "{body}: {reply:?}"
            );
            assert_eq!(reply.body.contains("`ollama rm small`"), status == 409);
        }
        for worker in ["a", "b"] {
            let header = [("x-pontoon-worker", worker)];
            let chosen = any_version(&llm, &header);
            fixture
                .http(0)
                .await
                .post("/api/blobs/sha256:1", &chosen, "1")
                .await;
        }
        assert_eq!(
            post(&fixture, 1, &llm, "/api/create", files).await.status,
            200
        );
        assert_eq!(revisions(), [Some(3), Some(3), None]);

        fixture.admin(&["worker", "drain", "b"]).await;
        sim.advance(secs(2)).await;
        let reply = post(
            &fixture,
            0,
            &llm,
            "/api/pull",
            json!({"model": "small", "stream": false}),
        )
        .await;
        assert_eq!((reply.status, revisions()), (200, [Some(4), Some(3), None]));
    });
}

/// Proves C-MOD-9f.
#[test]
fn c_mod_9_unload_of_a_colleague_reaches_every_worker_and_takes_no_slot() {
    for models in [&["--models", "auto"][..], &["--models", "small,large"], &[]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let policy = [&["--api", "openai", "--slots", "1"], models].concat();
            let (llm, servers) = three_servers(&fixture, &policy).await;
            let bob = fixture
                .with_key(&llm, &["--function", "llm", "--allow", "inference"])
                .await;
            let connection = fixture.http(0).await;
            let mut chats = Vec::new();
            for server in &servers {
                server.end_chats_with(json!({"done": true}));
                chats.push(connection.post(
                    "/api/chat",
                    &bearer_only(&llm),
                    r#"{"model":"small"}"#,
                ));
            }
            sim.advance(millis(200)).await;
            let body = r#"{"model":"small","prompt":"","keep_alive":"0s"}"#;
            let length = body.len().to_string();
            let headers = [bearer_only(&bob)[0], ("content-length", &length)];
            let reply = connection.post("/api/generate", &headers, body).await;
            assert!(reply.status == 200 && reply.elapsed < secs(1), "{reply:?}");
            let unloads = servers.each_ref().map(|server| server.revision("small"));
            assert_eq!(unloads, [Some(1), Some(1), None], "{models:?}");
        });
    }
}

/// Proves C-API-4d.
#[test]
fn c_api_4_one_pull_per_worker_takes_no_slot() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (llm, servers) = three_servers(&fixture, &AUTO).await;
        let slow = Pull {
            takes: secs(20),
            fails: false,
        };
        servers.iter().for_each(|server| server.set_pull(slow));
        let connection = fixture.http(0).await;
        let mut pulls = Vec::new();
        for waits in [false, true] {
            pulls.push(connection.post("/api/pull", &bearer_only(&llm), r#"{"model":"small"}"#));
            sim.advance(secs(1)).await;
            let chat = post(&fixture, 0, &llm, "/api/chat", json!({"model": "small"})).await;
            assert_eq!((chat.status, chat.elapsed > millis(100)), (200, waits));
        }
    });
}

/// Proves C-API-4f.
#[test]
fn c_api_4_counting_tokens_takes_no_slot_at_any_size() {
    for models in [&["--models", "auto"][..], &[]] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let llm = fixture
                .create(
                    "llm",
                    &[&["--api", "openai", "--slots", "1"], models].concat(),
                )
                .await;
            Llm::attach(&fixture, &llm, "a", &["small"]).await;
            let connection = fixture.http(0).await;
            let _held = connection.post(
                "/v1/chat/completions",
                &any_version(&llm, &[HOLD]),
                r#"{"model":"small"}"#,
            );
            sim.advance(secs(1)).await;
            let body = json!({"model": "small", "content": "word ".repeat(100_000)});
            let reply = connection
                .post("/tokenize", &any_version(&llm, &[]), body.to_string())
                .await;
            assert!(reply.status == 200 && reply.elapsed < secs(1), "{reply:?}");
        });
    }
}

/// Proves C-MOD-7c.
#[test]
fn c_mod_7_creation_finds_its_upload_or_its_base_through_any_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &NODES).await;
        let (llm, _servers) = three_servers(&fixture, &AUTO).await;
        Llm::attach(&fixture, &llm, "other", &["other"])
            .await
            .lack("/api/");
        for number in 0..12 {
            let user = fixture
                .with_key(&llm, &["--subject", &format!("user-{number}"), "--manage"])
                .await;
            let digest = format!("sha256:{number}");
            let upload = post(
                &fixture,
                number % 3,
                &user,
                &format!("/api/blobs/{digest}"),
                json!(1),
            )
            .await;
            assert_eq!(upload.status, 200);
            for body in [
                json!({"model": format!("own-{number}"), "files": {"a.gguf": digest}}),
                json!({"model": format!("derived-{number}"), "from": "base"}),
            ] {
                let reply = post(&fixture, (number + 1) % 3, &user, "/api/create", body).await;
                assert_eq!(reply.status, 200, "{reply:?}");
            }
        }
    });
}

/// Proves C-API-4c and C-API-6b.
#[test]
fn c_api_4_c_api_6_read_reaches_a_server_that_has_it_in_the_only_llm_function() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (one, _servers) = three_servers(&fixture, &AUTO).await;
        Llm::attach(&fixture, &one, "other", &["other"])
            .await
            .lack("/api/");
        fixture.create_sibling(&one, "notebook", &[]).await;
        let llm = fixture.with_key(&one, &[]).await;
        let get = async |path| fixture.get(0, path, &bearer_only(&llm)).await.status;
        for path in ["/api/version", "/props"].repeat(10) {
            assert_eq!(get(path).await, 200, "{path}");
        }
        assert_eq!(get("/.pontoon/tokens").await, 400);
        fixture.create_sibling(&one, "second", &AUTO).await;
        assert_eq!(get("/api/version").await, 400);
    });
}

/// Proves C-MOD-1b.
#[test]
fn c_mod_1_worker_without_a_list_gets_only_names_that_no_connected_worker_lists() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let listing = Llm::attach(&fixture, &llm, "listing", &["small"]).await;
        Llm::attach(&fixture, &llm, "plain", &[]).await;
        sim.advance(secs(15)).await;
        let worker = async |model| {
            post(&fixture, 0, &llm, "/v1/embeddings", json!({"model": model}))
                .await
                .json()["worker"]
                .take()
        };
        for _ in 0..10 {
            assert_eq!(
                [worker("small").await, worker("bge").await],
                ["listing", "plain"]
            );
        }
        listing.sidecar.process.kill();
        sim.advance(secs(1)).await;
        assert_eq!(worker("small").await, "plain");
    });
}

#[test]
fn c_mod_8_identical_servers_decide_about_a_name_also_without_a_quorum() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &NODES[..2]).await;
        let llm = fixture.create("llm", &AUTO).await;
        Llm::attach(&fixture, &llm, "a", &["small"]).await;
        let second = Llm::attach(&fixture, &llm, "b", &["small"]).await;
        let is_forwarded = async |path| {
            let reply = post(&fixture, 0, &llm, path, json!({"model": "gpt-4"})).await;
            assert_eq!(reply.status, 404);
            reply.header("x-worker").is_some()
        };
        for (models, expected) in [(&["small", "large"][..], false), (&["small"], true)] {
            second.set_models(models);
            sim.advance(secs(15)).await;
            assert_eq!(is_forwarded("/v1/chat/completions").await, expected);
        }
        assert!(!is_forwarded("/no/row").await);
        sim.advance(secs(3)).await;
        let usage = fixture.admin(&["usage", "--by", "model"]).await.to_string();
        assert!(!usage.contains("gpt-4"), "{usage}");
        fixture.nodes[1].kill();
        sim.advance(secs(5)).await;
        assert!(is_forwarded("/v1/chat/completions").await);
    });
}

/// Proves C-MOD-8b.
#[test]
fn c_mod_8_unknown_name_reaches_the_server_that_replaces_the_last_one() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        let outcome = async |model| {
            let reply = post(
                &fixture,
                0,
                &llm,
                "/v1/chat/completions",
                json!({"model": model}),
            )
            .await;
            (reply.status, reply.header("x-worker").is_some())
        };
        let old = Llm::attach(&fixture, &llm, "a", &["old"]).await;
        old.sidecar.process.terminate();
        sim.advance(secs(500)).await;
        assert_eq!(outcome("default").await, (504, false));
        sim.advance(secs(100)).await;
        assert_eq!(outcome("default").await, (404, false));

        Llm::attach(&fixture, &llm, "b", &["new"]).await;
        assert_eq!(outcome("default").await, (404, true));
        assert_eq!(outcome("old").await, (504, false));
        let notes = fixture
            .notes(&["version", "forget-model", &llm.version, "old"])
            .await;
        assert!(!notes.contains("may respond"), "{notes}");
        for forgotten in ["old", "OLD"] {
            assert_eq!(outcome(forgotten).await, (404, false));
        }
        fixture.nodes[0].stop().await;
        fixture.cluster.start_all().await;
        sim.advance(secs(10)).await;
        assert_eq!(outcome("old").await, (404, false));
        assert_eq!(outcome("default").await, (404, true));
    });
}

/// Proves C-KEY-8c.
#[test]
fn c_key_8_inference_allows_the_routes_of_a_guest_on_openai_versions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &AUTO).await;
        Llm::attach(&fixture, &llm, "a", &["org/small"]).await;
        let app = fixture.create_sibling(&llm, "app", &[]).await;
        App::attach(&fixture, &app, "app").await;
        let key = fixture
            .with_key(
                &llm,
                &[
                    "--allow",
                    "inference",
                    "--allow",
                    "GET /metrics",
                    "--may-mint",
                    "--manage",
                ],
            )
            .await;
        let export = fixture.file("catalog.json", "");
        fixture.nodes[0]
            .command(&["cluster", "export", &export, "--force"])
            .await
            .expect("an export");
        fixture
            .admin(&["cluster", "import", &export, "--dry-run"])
            .await;
        let token = mint(&fixture, &key, "visitor", json!({})).await;
        let connection = fixture.http(0).await;
        for (method, path, of_key, of_token) in [
            ("POST", "/v1/chat/completions", 200, 200),
            ("GET", "/v1/models/org%2Fsmall", 200, 200),
            ("GET", "/metrics", 200, 403),
            ("GET", "/server_info", 403, 403),
            ("GET", "/v1/files", 403, 403),
            ("POST", "/v1/unload_lora_adapter", 403, 403),
            ("DELETE", "/API//delete", 403, 403),
        ] {
            for (caller, status) in [(&key, of_key), (&token, of_token)] {
                let reply = connection.send(method, path, &bearer_only(caller)).await;
                assert_eq!(reply.status, status, "{method} {path}");
            }
        }
        let other = [bearer_only(&key)[0], ("function-id", "app")];
        assert_eq!(connection.send("GET", "/", &other).await.status, 403);
        assert_eq!(fixture.open(0, &other).await.status, 403);
    });
}
