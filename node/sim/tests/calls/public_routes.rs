//! Tests public keys, as which requests without a credential run (C-PUB), and the keys that clients send in other places (C-KEY-7).

use crate::calls::support::{ABSORB, App, Fixture, Llm, ONE_NODE, Provider, text, trust};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use pontoon_sim::{Cluster, Function, Sim, run, secs};
use serde_json::{Value, json};

const THREE_REGIONS: [(&str, &str); 3] = [("n1", "eu"), ("n2", "us"), ("n3", "ap")];

async fn start(sim: &Sim, members: &[(&str, &str)]) -> Fixture {
    let cluster = Cluster::new(sim, members);
    cluster.set("clients.function_domain", "fn.test");
    Fixture::start_configured(cluster).await
}

pub fn url(function: &Function, target: &str) -> String {
    format!("https://{}.fn.test{target}", function.function)
}

pub fn create<'a>(function: &'a Function, more: &[&'a str]) -> Vec<&'a str> {
    let own = [
        "key",
        "create",
        "--public",
        "--subject",
        "carrier",
        "--tenant",
        &function.tenant,
        "--function",
        &function.function,
    ];
    [&own, more].concat()
}

/// Proves C-PUB-1b and C-PUB-5.
#[test]
fn c_pub_1_only_a_matching_request_without_a_secret_runs_as_the_public_key() {
    run(async |sim| {
        let fixture = start(&sim, &THREE_REGIONS).await;
        let bot = fixture
            .create("bot", &["--stateless", "--slots", "8"])
            .await;
        let other = fixture
            .create_sibling(&bot, "other", &["--stateless"])
            .await;
        App::attach(&fixture, &bot, "bot").await;
        let provider = Provider::start(&sim);
        fixture
            .admin(&trust("bot", &provider.url, "calls", &[]))
            .await;
        let created = fixture
            .admin(&create(&bot, &["--allow", "POST /voice"]))
            .await;
        let voice = url(&bot, "/voice");
        assert_eq!(
            (
                text(&created["secret"]),
                text(&created["public_routes"][0]["url"])
            ),
            (String::new(), voice.clone())
        );
        let status = fixture.nodes[0]
            .command(&["status"])
            .await
            .expect("a status");
        assert!(
            status.contains(&format!("Public       POST {voice} (bot)\n")),
            "{status}"
        );
        sim.advance(secs(1)).await;
        let connection = fixture.http(2).await;

        let foreign = format!(
            "Bearer {}",
            provider.token("x", json!({"iss": "https://carrier.test"}))
        );
        for own in ["Basic Y2FycmllcjpzZWNyZXQ=", "Bearer theirs", &foreign] {
            let headers = [
                ("authorization", own),
                ("x-pontoon-owner", "forged"),
                ("nvcf-sub", "ada"),
            ];
            let seen = connection
                .send("POST", &format!("{voice}?a=%20+"), &headers)
                .await
                .json();
            let header = |name| seen["headers"][name].as_str();
            assert_eq!(
                ["authorization", "nvcf-sub", "x-pontoon-owner"].map(header),
                [Some(own), Some("carrier"), None]
            );
            assert_eq!(seen["target"], "/voice?a=%20+");
        }
        let jwt = format!("Bearer {}", provider.token("ada", json!({})));
        let seen = connection
            .send("POST", &voice, &[("authorization", &jwt)])
            .await
            .json();
        assert_eq!(seen["headers"]["nvcf-sub"], "ada");

        let overriding = [("x-http-method-override", "DELETE")];
        let seen = connection.send("POST", &voice, &overriding).await.json();
        assert_eq!(seen["headers"]["nvcf-sub"], "carrier");
        assert!(seen["headers"][overriding[0].0].is_null(), "{seen}");

        let as_user = format!("Basic {}", STANDARD.encode("pnt_c_wrong:"));
        for (method, target, header) in [
            ("GET", &voice, ("accept", "*/*")),
            ("POST", &url(&bot, "/voice/../admin"), ("accept", "*/*")),
            (
                "POST",
                &url(&bot, "/voice?key=pnt_c_wrong"),
                ("accept", "*/*"),
            ),
            ("POST", &url(&bot, "/"), ABSORB),
            (
                "POST",
                &url(&other, "/voice"),
                ("function-id", &bot.function),
            ),
            (
                "POST",
                &"https://bot.fn.test/voice".to_owned(),
                ("accept", "*/*"),
            ),
            ("POST", &"/voice".to_owned(), ("function-id", &bot.function)),
            ("POST", &voice, ("function-id", "other")),
            ("POST", &voice, ("authorization", "Bearer pnt_c_wrong")),
            ("POST", &voice, ("authorization", &as_user)),
            ("POST", &voice, ("xi-api-key", "pnt_t_wrong")),
            (
                "POST",
                &voice,
                ("cookie", "__Host-pontoon-token=pnt_t_wrong"),
            ),
        ] {
            let reply = connection
                .send(method, target, &[header, ("content-length", "0")])
                .await;
            assert_eq!(reply.status, 401, "{method} {target} {header:?}");
        }
        let usage = fixture.admin(&["usage"]).await.to_string();
        assert!(usage.contains("carrier"), "{usage}");

        fixture.nodes[1].kill();
        fixture.nodes[2].kill();
        sim.advance(secs(5)).await;
        let reply = fixture
            .http(0)
            .await
            .send("POST", &voice, &[("authorization", &foreign)])
            .await;
        assert!(
            reply.status == 200 && reply.elapsed < secs(1),
            "without a quorum: {reply:?}"
        );
    });
}

/// Proves C-PUB-4.
#[test]
fn c_pub_3_strangers_get_no_session_version_list_or_server_key() {
    run(async |sim| {
        let fixture = start(&sim, &ONE_NODE).await;
        let notebook = fixture.create("bot", &["--slots", "4"]).await;
        App::attach(&fixture, &notebook, "sessions").await;
        let everything = create(&notebook, &["--allow", "* /*"]);
        assert!(
            fixture
                .admin_error(&everything)
                .await
                .contains("--stateless")
        );
        let version = fixture
            .admin(&["version", "create", "--function", "bot", "--stateless"])
            .await;
        let key = fixture
            .key(&["--kind", "worker", "--version", &text(&version["id"])])
            .await;
        let stateless = Function {
            version: text(&version["id"]),
            worker_key: key.secret,
            ..notebook.clone()
        };
        let file = fixture.file("server.key", "server");
        let guarded = Llm::with_flags(
            &fixture,
            &stateless,
            "guarded",
            &["--server-key-file", &file],
        );
        guarded.require_key("server");
        guarded.sidecar.attached(1).await;
        fixture.admin(&everything).await;
        let session = fixture.post(0, &notebook.headers(&[])).await.id();
        let connection = fixture.http(0).await;
        for header in [
            ("function-version-id", &*notebook.version),
            ("function-version-id", "x"),
            ("nvcf-reqid", &session),
            ("x-pontoon-session", "room"),
        ] {
            let reply = connection
                .send("POST", &url(&notebook, "/hook"), &[header])
                .await;
            let seen: Value = serde_json::from_str(&reply.body).expect("JSON");
            assert_eq!(
                (reply.status, seen),
                (401, json!({"worker": "guarded", "given": null})),
                "{header:?}"
            );
        }
        assert_ne!(
            connection
                .send("POST", &url(&notebook, "/"), &[ABSORB])
                .await
                .status,
            200
        );
        assert_eq!(fixture.sessions().await.len(), 1);

        let llm = fixture
            .create_sibling(&notebook, "llm", &["--api", "openai", "--models", "hidden"])
            .await;
        let server = Llm::with_flags(&fixture, &llm, "llm", &["--server-key-file", &file]);
        server.require_key("server");
        server.sidecar.attached(1).await;
        fixture.admin(&create(&llm, &["--allow", "* /*"])).await;
        for path in [
            "/v1/models",
            "/v1/models/hidden",
            "/V1/%6Dodels/",
            "/models",
            "/api/tags",
            "/api/ps",
            "/v1/files",
        ] {
            assert_eq!(
                connection.send("GET", &url(&llm, path), &[]).await.status,
                403,
                "{path}"
            );
        }
        let chat = |model: &str| {
            connection.post(
                &url(&llm, "/v1/chat/completions"),
                &[],
                json!({"model": model}).to_string(),
            )
        };
        assert_eq!(chat("hidden").await.status, 200);
        let unknown = chat("other").await;
        assert!(
            unknown.status == 404 && !unknown.body.contains("hidden"),
            "{unknown:?}"
        );
    });
}

#[test]
fn c_pub_6_public_calls_are_throttled_as_unauthenticated_and_end_with_their_key() {
    run(async |sim| {
        let fixture = start(&sim, &ONE_NODE).await;
        let bot = fixture
            .create("bot", &["--stateless", "--slots", "8"])
            .await;
        let app = App::attach(&fixture, &bot, "bot").await;
        let created = fixture.admin(&create(&bot, &["--allow", "POST /a"])).await;
        fixture
            .admin(&create(&bot, &["--allow", "POST /b", "--expires-in", "1m"]))
            .await;
        let connection = fixture.http(0).await;
        let began = sim.elapsed();
        for _ in 0..400 {
            assert_eq!(
                connection.send("POST", &url(&bot, "/b"), &[]).await.status,
                200
            );
        }
        assert!(sim.elapsed() - began > secs(2));
        sim.advance(secs(61)).await;
        assert_eq!(
            fixture
                .http(0)
                .await
                .send("POST", &url(&bot, "/b"), &[])
                .await
                .status,
            401
        );

        let held = fixture
            .http(0)
            .await
            .send("POST", &url(&bot, "/a"), &[("x-hold", "true")]);
        sim.until("the call", async || (app.held("/a") == 1).then_some(()))
            .await;
        fixture
            .admin(&["key", "revoke", &text(&created["key"]["id"])])
            .await;
        assert_eq!(held.await.status, 502);
        assert_eq!(
            fixture
                .http(0)
                .await
                .send("POST", &url(&bot, "/a"), &[])
                .await
                .status,
            401
        );
    });
}

/// Proves C-PUB-2b.
#[test]
fn c_pub_2_nothing_becomes_public_by_accident_and_files_and_exports_keep_the_key() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let bot = fixture.create("bot", &["--stateless"]).await;
        fixture
            .create_sibling(&bot, "second", &["--stateless"])
            .await;
        let guest = fixture.create("guest", &["--stateless"]).await;
        fixture
            .admin(&["function", "share", "bot/bot", "--tenant", "guest"])
            .await;
        let notes = fixture
            .notes(&create(&bot, &["--allow", "POST /voice/*"]))
            .await;
        assert!(
            notes.contains("--function-domain") && notes.contains("--per-user"),
            "{notes}"
        );
        let as_guest = Function {
            tenant: guest.tenant,
            ..bot.clone()
        };
        for (function, flags, expected) in [
            (&bot, &["--allow", "inference"][..], "a method and a path"),
            (
                &bot,
                &["--allow", "GET /a", "--function", "second"],
                "exactly one function",
            ),
            (&as_guest, &["--allow", "GET /a"], "its own tenant"),
            (&bot, &["--allow", "* /*/1"], "could match both"),
        ] {
            let error = fixture.admin_error(&create(function, flags)).await;
            assert!(error.contains(expected), "{error}");
        }

        let command = async |arguments: &[&str]| fixture.nodes[0].command(arguments).await;
        let shown = command(&["catalog", "show"]).await.expect("a file");
        let apply = async |text: &str, more: &[&str]| {
            command(
                &[
                    &["apply", "--file", &fixture.file("catalog.toml", text)],
                    more,
                ]
                .concat(),
            )
            .await
        };
        for setting in [
            "may_mint = true",
            "one_session = true",
            "user_header = \"x-user\"",
            "sha256 = \"00\"",
        ] {
            let with = shown.replace("public = true", &format!("public = true\n{setting}"));
            assert!(
                apply(&with, &["--prune", "--yes"]).await.is_err(),
                "{setting}"
            );
        }
        assert!(
            apply(&shown.replace("manage = false", "manage = true"), &[])
                .await
                .is_err()
        );
        apply(&shown, &["--prune", "--yes"])
            .await
            .expect("no change");
        let changed = shown.replace("POST /voice/*", "POST /voice/1");
        assert!(apply(&changed, &[]).await.is_err(), "the rules overlap");
        apply(&changed, &["--prune", "--yes"])
            .await
            .expect("a replacement");
        let error = apply(&shown, &["--prune", "--yes"])
            .await
            .expect_err("a revoked key");
        assert!(format!("{error:?}").contains("is revoked"), "{error:?}");
        let keys = fixture.admin(&["key", "list"]).await;
        let public = keys
            .as_array()
            .expect("keys")
            .iter()
            .filter(|key| key["public"] == true);
        assert_eq!(public.count(), 2, "{keys}");

        let export = sim.directory().join("export").display().to_string();
        command(&["cluster", "export", &export])
            .await
            .expect("an export");
        let other = Fixture::start(&sim, &[("m1", "eu")]).await;
        other.nodes[0]
            .command(&["cluster", "import", &export])
            .await
            .expect("an import");
        assert_eq!(
            other.nodes[0]
                .command(&["catalog", "show"])
                .await
                .expect("a file"),
            changed
        );
    });
}

#[test]
fn c_key_7_a_key_counts_where_speech_clients_put_it_and_reaches_no_worker() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let ears = fixture.create("ears", &["--stateless"]).await;
        App::attach(&fixture, &ears, "ears").await;
        let key = fixture
            .key(&["--function", "ears", "--may-mint"])
            .await
            .secret;
        let basic = STANDARD.encode(format!("hook:{key}"));
        for header in [
            ("authorization", format!("Token {key}")),
            ("authorization", format!("Basic {basic}")),
            ("xi-api-key", key.clone()),
        ] {
            let seen = fixture
                .get(
                    0,
                    "/listen?a=1",
                    &[(header.0, &header.1), ("x-api-key", "theirs")],
                )
                .await
                .json();
            assert!(
                seen["headers"][header.0].is_null() && seen["headers"]["x-api-key"] == "theirs",
                "{seen}"
            );
        }
        let minted = fixture
            .http(0)
            .await
            .post(
                "/.pontoon/tokens",
                &[("x-api-key", &key)],
                r#"{"subject": "ada"}"#,
            )
            .await
            .json();
        let target = format!("/ws?rate=8000&jwt={}", text(&minted["token"]));
        let upgrade = [("connection", "upgrade"), ("upgrade", "websocket")];
        let response = fixture
            .client
            .http1(
                fixture.nodes[0].address("client"),
                "GET",
                &target,
                &upgrade,
                "",
            )
            .await
            .expect("a response");
        let seen: Value = serde_json::from_slice(response.body()).expect("JSON");
        assert_eq!(
            [&seen["target"], &seen["headers"]["nvcf-sub"]],
            ["/ws?rate=8000", "ada"]
        );
        assert_eq!(fixture.get(0, &target, &[]).await.status, 401);
        let reply = fixture.get(0, &format!("/listen?token={key}"), &[]).await;
        assert!(
            reply.status == 401 && reply.body.contains("URLs get logged"),
            "{reply:?}"
        );
        assert!(
            !reply
                .header("www-authenticate")
                .unwrap_or_default()
                .contains("Basic")
        );
    });
}

/// Proves C-PUB-5b.
#[test]
fn c_pub_5_strangers_eject_no_worker_and_share_no_limit_with_a_key() {
    run(async |sim| {
        let fixture = start(&sim, &ONE_NODE).await;
        let bot = fixture
            .create(
                "bot",
                &[
                    "--stateless",
                    "--slots",
                    "2",
                    "--per-user",
                    "1",
                    "--queue",
                    "0s",
                ],
            )
            .await;
        let apps = [
            App::attach(&fixture, &bot, "a").await,
            App::attach(&fixture, &bot, "b").await,
        ];
        let namesake = fixture.with_key(&bot, &["--subject", "carrier"]).await;
        fixture.admin(&create(&bot, &["--allow", "POST /a"])).await;
        let connection = fixture.http(0).await;
        for _ in 0..40 {
            assert_eq!(
                connection
                    .send("POST", &url(&bot, "/a"), &[("x-status", "500")])
                    .await
                    .status,
                500
            );
        }
        sim.advance(secs(3)).await;
        let status = fixture.admin(&["status"]).await;
        assert_eq!(status["services"][0]["state"], "serving", "{status}");
        assert_eq!(status["services"][0]["machines"], json!(["a", "b"]));

        let _held = connection.send("POST", &url(&bot, "/a"), &[("x-hold", "true")]);
        sim.until("the call", async || {
            apps.iter().any(|app| app.held("/a") == 1).then_some(())
        })
        .await;
        assert_eq!(fixture.post(0, &namesake.headers(&[])).await.status, 200);
    });
}
