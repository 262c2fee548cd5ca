//! Tests of isolation between tenants and between users: in browsers, in shared caches, and at the worker.

use crate::calls::support::{
    App, Fixture, NAME, NOT_AUTHORIZED, ONE_NODE, Provider, Reply, bearer_only, text, trust,
    with_credential,
};
use pontoon_sim::{Cluster, Function, Sim, run};
use serde_json::{Value, json};

/// A function with a worker, called with a key that may mint.
async fn start(sim: &Sim, options: &[&str]) -> (Fixture, Function) {
    let cluster = Cluster::new(sim, &ONE_NODE);
    cluster.set("clients.function_domain", "fn.test");
    let fixture = Fixture::start_configured(cluster).await;
    let function = fixture
        .create("app", &[&["--slots", "64"], options].concat())
        .await;
    App::attach(&fixture, &function, "app").await;
    let function = fixture
        .with_key(&function, &["--may-mint", "--manage"])
        .await;
    (fixture, function)
}

async fn request_token(fixture: &Fixture, minter: &Function, mut body: Value) -> Reply {
    body["function"] = minter.function.as_str().into();
    fixture
        .http(0)
        .await
        .post("/.pontoon/tokens", &bearer_only(minter), body.to_string())
        .await
}

async fn token(fixture: &Fixture, minter: &Function) -> String {
    text(
        &request_token(fixture, minter, json!({"subject": "ada"}))
            .await
            .json()["token"],
    )
}

#[test]
fn c_fun_3_host_of_a_function_serves_no_other_to_browsers_or_strangers() {
    run(async |sim| {
        let (fixture, victim) = start(&sim, &[]).await;
        let stranger = fixture.create("stranger", &["--slots", "64"]).await;
        let sibling = fixture
            .create_sibling(&victim, "sibling", &["--slots", "64"])
            .await;
        App::attach(&fixture, &stranger, "stranger").await;
        App::attach(&fixture, &sibling, "sibling").await;
        let limited = fixture
            .with_key(&stranger, &["--function", "stranger"])
            .await;
        let host = format!("{}.fn.test", victim.function);
        let url = format!("https://{host}/app.js");
        let item = format!("function-id.{}", stranger.function);
        // The first call fills the connection's cache of authorizations.
        let connection = fixture.http(0).await;
        assert_eq!(
            connection
                .send("GET", "/", &stranger.headers(&[]))
                .await
                .status,
            200
        );
        let key = ("authorization", &*stranger.bearer);
        for (target, headers) in [
            (url.clone(), stranger.headers(&[])),
            (url.clone(), vec![key, ("function-id", "stranger")]),
            (url.clone(), vec![key, ("sec-websocket-protocol", &item)]),
            (
                url.clone(),
                vec![("authorization", &limited.bearer), ("function-id", "")],
            ),
            (
                format!("https://{}.:443/", host.to_uppercase()),
                stranger.headers(&[]),
            ),
            ("/".to_owned(), stranger.headers(&[("host", &host)])),
            (
                url.clone(),
                sibling.headers(&[("origin", "https://other.test")]),
            ),
            (
                url.clone(),
                sibling.headers(&[("sec-fetch-site", "same-origin")]),
            ),
        ] {
            connection
                .send("GET", &target, &headers)
                .await
                .assert_error(403, NOT_AUTHORIZED);
        }
        for (target, headers, worker) in [
            (&*url, sibling.headers(&[]), "sibling"),
            (
                &url,
                victim.headers(&[("origin", "https://other.test")]),
                "app",
            ),
            ("https://app.fn.test/", stranger.headers(&[]), "stranger"),
        ] {
            assert_eq!(
                connection.send("GET", target, &headers).await.json()["worker"],
                worker
            );
        }
    });
}

#[test]
fn c_rsp_4_shared_caches_get_no_response_that_authorization_would_protect() {
    run(async |sim| {
        let (fixture, function) = start(&sim, &["--stateless"]).await;
        let token = token(&fixture, &function).await;
        let url = format!("https://{}.fn.test/file", function.function);
        let bearer = format!("Bearer {token}");
        let cookie = format!("__Host-pontoon-token={token}");
        let item = format!("authorization.{token}");
        for (credential, by_default, if_public) in [
            (("authorization", &*bearer), None, "public"),
            (
                ("x-pontoon-authorization", &bearer),
                Some("private"),
                "public",
            ),
            (("x-api-key", &token), Some("private"), "public"),
            (("sec-websocket-protocol", &item), Some("private"), "public"),
            (("cookie", &cookie), Some("private"), "private"),
        ] {
            let headers = [
                credential,
                ("sec-fetch-site", "same-origin"),
                ("x-respond", "cache-control=public"),
            ];
            let plain = fixture.get(0, &url, &headers[..2]).await;
            let public = fixture.get(0, &url, &headers).await;
            assert_eq!(
                (plain.status, plain.header("cache-control")),
                (200, by_default),
                "{credential:?}"
            );
            assert_eq!(
                public.header("cache-control"),
                Some(if_public),
                "{credential:?}"
            );
        }
    });
}

#[test]
fn c_fwd_13_ambiguous_names_and_subjects_are_rejected() {
    run(async |sim| {
        let (fixture, function) = start(&sim, &["--session-key", "query:room"]).await;
        for room in ["board%20", "+board", "board%C2%A0"] {
            let reply = fixture
                .get(0, &format!("/?room={room}"), &function.headers(&[]))
                .await;
            assert!(
                reply.status == 400 && reply.body.starts_with("malformed session name"),
                "{reply:?}"
            );
        }
        let inner = fixture
            .get(0, "/?room=a+board", &function.headers(&[]))
            .await;
        assert_eq!(inner.json()["headers"][NAME], "a board");
        let named = request_token(
            &fixture,
            &function,
            json!({"subject": "eve", "name": "board "}),
        )
        .await;
        assert_eq!(named.status, 400, "{named:?}");

        let provider = Provider::start(&sim);
        fixture
            .admin(&trust(&function.tenant, &provider.url, "calls", &[]))
            .await;
        for subject in ["ada ", "j%C3%BCrgen"] {
            assert_eq!(
                request_token(&fixture, &function, json!({"subject": subject}))
                    .await
                    .status,
                400
            );
            let create = [
                "key",
                "create",
                "--kind",
                "client",
                "--tenant",
                &function.tenant,
                "--subject",
                subject,
            ];
            for command in [&create[..], &["link", "app", "--subject", subject]] {
                assert!(fixture.admin_error(command).await.contains("whitespace"));
            }
            assert_eq!(
                fixture
                    .post_as(&function, &provider.token(subject, json!({})))
                    .await
                    .status,
                401
            );
        }
        let reply = fixture
            .post_as(&function, &provider.token("jürgen", json!({})))
            .await;
        assert_eq!(reply.json()["headers"]["nvcf-sub"], "j%C3%BCrgen");
    });
}

#[test]
fn c_tok_5_management_routes_need_a_key() {
    run(async |sim| {
        let (fixture, function) = start(&sim, &["--api", "openai"]).await;
        let visitor = with_credential(&function, &token(&fixture, &function).await);
        let connection = fixture.http(0).await;
        for (caller, path, status) in [
            (&visitor, "/v1/chat/completions", 200),
            (&visitor, "/api/pull", 403),
            (&visitor, "/v1/%6Coad_lora_adapter/", 403),
            (&function, "/api/pull", 200),
        ] {
            assert_eq!(
                connection
                    .post(path, &caller.headers(&[]), "{}")
                    .await
                    .status,
                status,
                "{path}"
            );
        }
    });
}

#[test]
fn c_tok_5_only_the_owners_keys_manage_the_server_and_list_its_objects() {
    run(async |sim| {
        let (fixture, function) = start(&sim, &["--api", "openai"]).await;
        let visitor = with_credential(&function, &token(&fixture, &function).await);
        fixture.admin(&["tenant", "create", "partner"]).await;
        fixture
            .admin(&["function", "share", "app", "--tenant", "partner"])
            .await;
        let guest = with_credential(
            &function,
            &fixture.client_key("partner", "bob").await.secret,
        );
        for (caller, status) in [(&function, 200), (&visitor, 403), (&guest, 403)] {
            for (path, status) in [
                ("/slots", status),
                ("/v1/files", status),
                ("/v1/files/file-1", 200),
            ] {
                assert_eq!(
                    fixture.get(0, path, &caller.headers(&[])).await.status,
                    status,
                    "{path}"
                );
            }
        }
    });
}

#[test]
fn c_key_6_empty_restriction_is_an_error() {
    run(async |sim| {
        let (fixture, _) = start(&sim, &[]).await;
        for key in ["subjects", "claims", "functions"] {
            let trust = format!(
                "[[tenants.app.trusts]]\nissuer = 'https://gitlab.com'\naudience = 'a'\n{key} = []"
            );
            let error = fixture
                .admin_error(&["apply", "-f", &fixture.file("catalog.toml", &trust)])
                .await;
            assert!(
                error.contains(&format!("{key}: must be")) && error.contains("at least one"),
                "{error}"
            );
        }
        assert_eq!(fixture.admin(&["tenant", "trusts"]).await, json!([]));
        let open = fixture.file(
            "catalog.toml",
            "[[tenants.app.trusts]]\nissuer = 'https://gitlab.com'\naudience = 'a'",
        );
        let error = fixture.admin_error(&["apply", "-f", &open]).await;
        assert!(error.contains("`subjects = [\"*\"]`"), "{error}");
    });
}
