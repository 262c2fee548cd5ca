//! Tests of the routes that are open without `--manage` (C-TOK-5), and of the headers that would name another route.

use crate::calls::ending::token;
use crate::calls::support::{App, Fixture, HOLD, ONE_NODE, Provider, trust, with_credential};
use pontoon_sim::{run, secs};
use serde_json::json;

const OPENAI: [&str; 4] = ["--api", "openai", "--slots", "4"];

#[test]
fn c_tok_5d_exact_rule_opens_a_route_for_its_own_key_only() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        App::attach(&fixture, &llm, "llm").await;
        let exact = ["--allow", "inference", "--allow", "POST /spend/logs"];
        let opened = fixture
            .with_key(&llm, &[&exact[..], &["--may-mint"]].concat())
            .await;
        fixture.admin(&["tenant", "create", "guest"]).await;
        fixture
            .admin(&["function", "share", "llm", "--tenant", "guest"])
            .await;
        let guest = fixture
            .key(&[&["--tenant", "guest", "--manage"], &exact[..]].concat())
            .await;
        let advice = "--allow inference --allow 'POST /spend/logs'";
        for (caller, status, has_advice) in [
            (fixture.with_key(&llm, &["--manage"]).await, 200, false),
            (opened.clone(), 200, false),
            (fixture.with_key(&llm, &[]).await, 403, true),
            (fixture.with_key(&llm, &exact[..2]).await, 403, true),
            (
                fixture.with_key(&llm, &["--allow", "POST /*"]).await,
                403,
                true,
            ),
            (token(&fixture, &opened, "ada").await, 403, false),
            (with_credential(&llm, &guest.secret), 403, false),
        ] {
            let connection = fixture.http(0).await;
            let post = async |path| connection.post(path, &caller.headers(&[]), "{}").await;
            assert_eq!(post("/v1/chat/completions").await.status, 200);
            let reply = post("/spend/logs").await;
            assert_eq!(
                (reply.status, reply.body.contains(advice)),
                (status, has_advice),
                "{}",
                reply.body
            );
        }
    });
}

#[test]
fn c_key_8e_headers_that_name_another_route_reach_no_worker_of_a_limited_caller() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        let app = fixture.create("app", &["--stateless"]).await;
        App::attach(&fixture, &llm, "llm").await;
        App::attach(&fixture, &app, "app").await;
        for (function, flags, is_kept) in [
            (&llm, &["--manage"][..], true),
            (&llm, &[], false),
            (&app, &[], true),
            (&app, &["--allow", "GET /props"], false),
        ] {
            let caller = fixture.with_key(function, flags).await;
            for name in ["x-original-url", "x_http_method_override"] {
                let reply = fixture
                    .get(0, "/props", &caller.headers(&[(name, "/admin")]))
                    .await;
                assert_eq!(
                    reply.json()["headers"][name] == "/admin",
                    is_kept,
                    "{flags:?} {name}"
                );
            }
        }
    });
}

/// Proves C-USR-4d.
#[test]
fn c_tok_5_responses_websocket_lists_nothing_and_evades_no_budget() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        // It ignores the upgrade.
        App::attach(&fixture, &llm, "llm").await;
        let bob = fixture.with_key(&llm, &[]).await;
        let headers = bob.headers(&[("connection", "upgrade"), ("upgrade", "websocket")]);
        for (limit, is_limited) in [("none", false), ("1k/day", true)] {
            fixture
                .admin(&["tenant", "limit", "llm", "--user-tokens", limit])
                .await;
            let response = fixture
                .client
                .http1(
                    fixture.nodes[0].address("client"),
                    "GET",
                    "/v1/responses",
                    &headers,
                    "",
                )
                .await
                .expect("a response");
            let body = String::from_utf8_lossy(response.body());
            assert_eq!(
                (response.status().as_u16(), body.contains("token limit")),
                (403, is_limited),
                "{body}"
            );
            assert!(!body.contains("target"), "{body}");
        }
    });
}

#[test]
fn c_key_10_losing_manage_aborts_only_the_calls_that_need_it() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let llm = fixture.create("llm", &OPENAI).await;
        let app = App::attach(&fixture, &llm, "llm").await;
        fixture
            .admin(&trust("llm", &provider.url, "calls", &["--manage"]))
            .await;
        let ada = with_credential(&llm, &provider.token("ada", json!({})));
        let connection = fixture.http(0).await;
        let [chat, other] = ["/v1/completions", "/key/generate"]
            .map(|path| connection.post(path, &ada.headers(&[HOLD]), "{}"));
        sim.advance(secs(2)).await;
        fixture
            .admin(&trust("llm", &provider.url, "calls", &["--manage=off"]))
            .await;
        sim.advance(secs(3)).await;
        app.release();
        assert_eq!([chat.await.status, other.await.status], [200, 502]);
    });
}
