//! Tests of keys that `--allow` limits to certain methods and paths (C-KEY-8). Also tests browser requests with a session
//! token: CORS allows their origin, and a token in a WebSocket subprotocol is hidden from the worker.

use crate::calls::support::{App, Fixture, ONE_NODE, bearer_only, text, with_credential};
use pontoon_sim::{Function, run};

async fn mint(fixture: &Fixture, minter: &Function) -> Function {
    let connection = fixture.http(0).await;
    let request = r#"{"function":"app","subject":"ada"}"#;
    let reply = connection.post("/.pontoon/tokens", &bearer_only(minter), request);
    with_credential(minter, &text(&reply.await.json()["token"]))
}

/// Proves C-KEY-8b and C-KEY-8d.
#[test]
fn c_key_8_rules_limit_a_key_and_its_tokens_on_a_cached_connection() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let app = fixture.create("app", &["--stateless"]).await;
        App::attach(&fixture, &app, "app").await;
        let flags = [
            "--may-mint",
            "--allow",
            "POST /v1/chat/*",
            "--allow",
            "GET /info",
        ];
        let key = fixture.with_key(&app, &flags).await;
        for caller in [&key, &mint(&fixture, &key).await] {
            let connection = fixture.http(0).await;
            for (method, path, status) in [
                ("POST", "/v1/chat/completions", 200),
                ("GET", "/info?a=b", 200),
                ("POST", "/info", 403),
                ("POST", "/api/pull", 403),
                ("POST", "/v1/chat/../../api/pull", 403),
            ] {
                let reply = connection.send(method, path, &caller.headers(&[])).await;
                assert_eq!(reply.status, status, "{method} {path}");
            }
        }
        let create = ["key", "create", "--kind", "client", "--tenant", &app.tenant];
        let error = fixture
            .admin_error(&[&create[..], &["--allow", "/v1/chat"]].concat())
            .await;
        assert!(error.contains("such as `POST /v1/chat/*`"), "{error}");
    });
}

#[test]
fn c_cor_4_c_wsp_3_page_with_a_token_reads_the_response_and_hides_the_token() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let app = fixture.create("app", &["--stateless"]).await;
        App::attach(&fixture, &app, "app").await;
        let token = mint(&fixture, &fixture.with_key(&app, &["--may-mint"]).await).await;
        let page = "https://page.test";
        let own = "access-control-max-age=1";
        for (caller, respond, allowed) in [
            (&token, "x=y", Some(page)),
            (&token, own, None),
            (&app, "x=y", None),
        ] {
            let headers = caller.headers(&[]);
            let headers = [&headers[..], &[("origin", page), ("x-respond", respond)]].concat();
            let reply = fixture.get(0, "/", &headers).await;
            assert_eq!(reply.header("access-control-allow-origin"), allowed);
            assert_eq!(reply.header("access-control-allow-credentials"), None);
        }

        let secret = token.bearer.trim_start_matches("Bearer ");
        let offered = format!("realtime, openai-insecure-api-key.{secret}");
        let reply = fixture
            .get(0, "/", &[("sec-websocket-protocol", &offered)])
            .await;
        assert_eq!(
            reply.json()["headers"]["sec-websocket-protocol"],
            "realtime"
        );
        // A key that is meant for the worker is forwarded unchanged.
        let foreign = ("sec-websocket-protocol", "openai-insecure-api-key.sk-1");
        let reply = fixture.get(0, "/", &app.headers(&[foreign])).await;
        assert_eq!(reply.json()["headers"][foreign.0], foreign.1);
    });
}
