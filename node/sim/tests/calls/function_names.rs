//! Tests how a call names its function (id, name, alias, host or credential), and API key headers other than `authorization`.

use crate::calls::support::{
    App, Fixture, NO_FUNCTION, NOT_AUTHORIZED, ONE_NODE, Provider, bearer_only, trust,
    with_credential,
};
use pontoon_sim::{Cluster, Function, run};

const STATELESS: [&str; 3] = ["--stateless", "--slots", "8"];

/// The worker that serves a call with this `function-id`, or the error.
async fn worker_of(fixture: &Fixture, caller: &Function, name: &str) -> String {
    let reply = fixture
        .get(
            0,
            "/",
            &[("authorization", &caller.bearer), ("function-id", name)],
        )
        .await;
    match reply.status {
        200 => crate::calls::support::text(&reply.json()["worker"]),
        _ => reply.body,
    }
}

#[test]
fn c_fun_2_function_id_takes_name_or_alias_and_own_function_wins() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let vendor = fixture.create("llm", &STATELESS).await;
        let guest = fixture.create("guest", &STATELESS).await;
        App::attach(&fixture, &vendor, "shared").await;
        assert_eq!(worker_of(&fixture, &guest, "llm").await, NO_FUNCTION);
        fixture
            .admin(&["function", "share", "llm", "--tenant", "guest"])
            .await;
        fixture
            .admin(&["function", "alias", "llm", "org/model:7.1b"])
            .await;
        for name in ["llm", "org/model:7.1b"] {
            assert_eq!(worker_of(&fixture, &guest, name).await, "shared");
        }

        let own = fixture.create_sibling(&guest, "llm", &STATELESS).await;
        App::attach(&fixture, &own, "own").await;
        assert_eq!(worker_of(&fixture, &guest, "llm").await, "own");
        let limited = fixture
            .with_key(&guest, &["--function", &vendor.function])
            .await;
        assert_eq!(worker_of(&fixture, &limited, "llm").await, "shared");
        assert_eq!(worker_of(&fixture, &limited, "guest").await, NOT_AUTHORIZED);

        fixture
            .admin(&["function", "rename", &own.function, &vendor.function])
            .await;
        assert_eq!(
            worker_of(&fixture, &guest, &vendor.function).await,
            "shared",
            "a UUID is always an id"
        );
        fixture
            .admin(&["function", "rename", &own.function, "guest"])
            .await;
        assert_eq!(
            worker_of(&fixture, &guest, "guest").await,
            NO_FUNCTION,
            "two functions have this name"
        );
        fixture
            .admin(&["function", "alias", "llm", "org/model:7.1b", "--remove"])
            .await;
        assert_eq!(
            worker_of(&fixture, &guest, "org/model:7.1b").await,
            NO_FUNCTION
        );
        fixture
            .admin(&["function", "unshare", "llm", "--tenant", "guest"])
            .await;
        assert_eq!(worker_of(&fixture, &guest, "llm").await, NO_FUNCTION);
    });
}

#[test]
fn alias_must_be_unambiguous() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let first = fixture.create("first", &[]).await;
        fixture.create_sibling(&first, "second", &[]).await;
        fixture
            .admin(&["function", "alias", "first", "model"])
            .await;
        for (alias, problem) in [
            ("model", "has this name or alias"),
            ("first", "has this name or alias"),
            (&*first.function, "must not be a UUID"),
            ("", "1 to 128"),
        ] {
            let error = fixture
                .admin_error(&["function", "alias", "second", alias])
                .await;
            assert!(error.contains(problem), "{error}");
        }
    });
}

#[test]
fn c_fun_1_function_comes_from_header_then_host_then_credential() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &ONE_NODE);
        let provider = Provider::start(&sim);
        cluster.set("clients.function_domain", "fn.test");
        let fixture = Fixture::start_configured(cluster).await;
        let first = fixture.create("first", &STATELESS).await;
        let second = fixture.create_sibling(&first, "Second", &STATELESS).await;
        App::attach(&fixture, &first, "first").await;
        App::attach(&fixture, &second, "second").await;
        let worker = async |target: &str, headers: &[(&str, &str)]| {
            fixture.get(0, target, headers).await.json()["worker"].clone()
        };
        assert_eq!(
            worker("http://second.fn.test/", &bearer_only(&first)).await,
            "second"
        );
        assert_eq!(
            worker("http://second.fn.test/", &first.headers(&[])).await,
            "first"
        );

        fixture
            .admin(&trust(
                "first",
                &provider.url,
                "calls",
                &["--function", "Second"],
            ))
            .await;
        let token = with_credential(&first, &provider.token("ada", serde_json::json!({})));
        for limited in [
            fixture.with_key(&first, &["--function", "Second"]).await,
            token,
        ] {
            assert_eq!(worker("/", &bearer_only(&limited)).await, "second");
            assert_eq!(
                worker("/v1/models", &bearer_only(&limited)).await,
                "second",
                "it has no --api openai"
            );
            fixture
                .get(0, "http://first.fn.test/", &bearer_only(&limited))
                .await
                .assert_error(403, NOT_AUTHORIZED);
            assert_eq!(worker("/health", &bearer_only(&limited)).await, "second");
        }
        for unlimited in [
            first.clone(),
            fixture
                .with_key(&first, &["--function", "first", "--function", "Second"])
                .await,
        ] {
            let reply = fixture.get(0, "/", &bearer_only(&unlimited)).await;
            reply.assert_error(400, "no function-id was passed in the metadata");
        }
    });
}

#[test]
fn c_key_7_api_key_headers_hold_the_credential_only_as_a_last_resort() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let function = fixture.create("acme", &STATELESS).await;
        App::attach(&fixture, &function, "app").await;
        fixture
            .admin(&trust("acme", &provider.url, "calls", &[]))
            .await;
        let jwt = format!("Bearer {}", provider.token("jwt", serde_json::json!({})));
        let bearer = function.bearer.as_str();
        let other = fixture.client_key("acme", "other").await.secret;
        let key = &bearer["Bearer ".len()..];
        let other = other.as_str();
        let connection = fixture.http(0).await;
        for header in ["x-api-key", "api-key"] {
            // `authorization` and the header; then the subject, and whether the worker receives each of the two.
            for (authorization, value, subject, forwarded) in [
                ("", key, "tester", [false, false]),
                (bearer, key, "tester", [false, false]),
                (bearer, "the worker's", "tester", [false, true]),
                (bearer, other, "tester", [false, true]),
                (&jwt, key, "jwt", [false, true]),
                ("Bearer the-workers", key, "tester", [true, false]),
                ("token the-workers", other, "other", [true, false]),
            ] {
                let mut headers = vec![
                    ("function-id", &*function.function),
                    (header, value),
                    ("authorization", authorization),
                ];
                headers.retain(|(_, value)| !value.is_empty());
                let received =
                    connection.send("GET", "/", &headers).await.json()["headers"].clone();
                assert_eq!(received["nvcf-sub"], subject, "{headers:?}");
                assert_eq!(
                    [
                        received["authorization"] == authorization,
                        received[header] == value
                    ],
                    forwarded,
                    "{headers:?}"
                );
            }
            for credentials in [
                &[(header, "the worker's")][..],
                &[(header, "pnt_c_cut")],
                &[(header, key), ("authorization", "Bearer pnt_c_cut")],
            ] {
                assert_eq!(
                    connection
                        .send(
                            "GET",
                            "/",
                            &[credentials, &[("function-id", "acme")]].concat()
                        )
                        .await
                        .status,
                    401
                );
            }
        }
    });
}
