//! Tests of session tokens: restricted credentials that a backend mints with its key (C-TOK).

use crate::calls::support::{
    ABSORB, App, Fixture, INVALID_CREDENTIAL, NAME, NO_FUNCTION, NO_SESSION, NOT_AUTHORIZED,
    ONE_NODE, Reply, bearer_only, cookie, text, with_credential,
};
use pontoon_net::clock;
use pontoon_sim::{Cluster, Function, run, secs};
use serde_json::{Value, json};

async fn request(fixture: &Fixture, minter: &Function, body: &Value) -> Reply {
    fixture
        .http(0)
        .await
        .post("/.pontoon/tokens", &bearer_only(minter), body.to_string())
        .await
}

/// The function, called with a new token. `more` has further fields of the request.
pub async fn mint(
    fixture: &Fixture,
    minter: &Function,
    subject: &str,
    mut more: Value,
) -> Function {
    more["function"] = minter.function.as_str().into();
    more["subject"] = subject.into();
    with_credential(
        minter,
        &text(&request(fixture, minter, &more).await.json()["token"]),
    )
}

/// A function with a worker, called with a key that may mint.
async fn backend(fixture: &Fixture, options: &[&str]) -> Function {
    let function = fixture
        .create("app", &[&["--slots", "32"], options].concat())
        .await;
    App::attach(fixture, &function, "app").await;
    fixture
        .with_key(&function, &["--may-mint", "--subject", "backend"])
        .await
}

/// Proves C-TOK-1b.
#[test]
fn c_tok_1_only_a_minting_key_mints_and_only_within_its_own_rights() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let backend = backend(&fixture, &[]).await;
        let sibling = fixture.create_sibling(&backend, "sibling", &[]).await;
        let foreign = fixture.create("foreign", &[]).await;
        let token = mint(&fixture, &backend, "ada", json!({})).await;
        let limited = fixture
            .with_key(
                &backend,
                &["--may-mint", "--function", "app", "--expires-in", "60s"],
            )
            .await;
        for (minter, function, status, error) in [
            (
                &fixture.with_key(&backend, &[]).await,
                "app",
                403,
                NOT_AUTHORIZED,
            ),
            (&token, "app", 403, NOT_AUTHORIZED),
            (&limited, "sibling", 403, NOT_AUTHORIZED),
            (&backend, &foreign.function, 404, NO_FUNCTION),
            (&backend, "foreign", 404, NO_FUNCTION),
        ] {
            request(
                &fixture,
                minter,
                &json!({"function": function, "subject": "ada"}),
            )
            .await
            .assert_error(status, error);
        }
        let minted = request(
            &fixture,
            &limited,
            &json!({"subject": "ada", "expires_in": 86_400}),
        )
        .await;
        assert_eq!(minted.header("cache-control"), Some("no-store"));
        assert!(minted.json()["expires_at"].as_u64() <= Some(clock::unix_seconds() + 61));
        for (body, problem) in [
            (json!({"function": "app"}), "send a JSON object"),
            (json!({"subject": "ada"}), "send a JSON object"),
            (
                json!({"function": "app", "subject": "ada", "sesion": "typo"}),
                "send a JSON object",
            ),
            (
                json!({"function": "app", "subject": "a\r\nb"}),
                "subject must",
            ),
            (
                json!({"function": "app", "subject": "ada", "expires_in": 86_401}),
                "expires_in must",
            ),
            (
                json!({"function": "app", "subject": "ada", "session": ""}),
                "session must",
            ),
            (
                json!({"function": "app", "subject": "ada", "name": ""}),
                "name must",
            ),
        ] {
            let reply = request(&fixture, &backend, &body).await;
            assert!(
                reply.status == 400 && reply.body.contains(problem),
                "{body}: {reply:?}"
            );
        }
        let other = Function {
            bearer: token.bearer,
            ..sibling
        };
        fixture
            .get(0, "/", &other.headers(&[]))
            .await
            .assert_error(403, NOT_AUTHORIZED);
    });
}

#[test]
fn c_tok_2_token_reaches_only_sessions_of_its_subject() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let backend = backend(&fixture, &["--shared"]).await;
        let rival = fixture
            .with_key(&backend, &["--may-mint", "--subject", "rival"])
            .await;
        // All callers share this connection, as behind a gateway.
        let connection = fixture.http(1).await;
        let send = async |caller: &Function, method, more: &[(&str, &str)]| {
            connection
                .send(method, "/", &[&bearer_only(caller), more].concat())
                .await
        };
        let ada = mint(&fixture, &backend, "ada", json!({})).await;
        let own = send(&ada, "GET", &[]).await;
        assert!(
            own.json()["headers"]["nvcf-sub"] == "ada"
                && own.json()["headers"]["authorization"].is_null()
        );
        let own = own.id();
        let room = send(&ada, "GET", &[(NAME, "room")]).await.id();
        let of_key = connection
            .send("GET", "/", &backend.headers(&[]))
            .await
            .id();

        let renewed = mint(&fixture, &backend, "ada", json!({"expires_in": 60})).await;
        assert_eq!(
            fixture
                .get(2, "/", &renewed.headers(&[("nvcf-reqid", &own)]))
                .await
                .id(),
            own
        );
        assert_eq!(send(&renewed, "GET", &[(NAME, "room")]).await.id(), room);
        assert_eq!(
            connection
                .send("GET", "/", &backend.headers(&[("nvcf-reqid", &own)]))
                .await
                .id(),
            own
        );
        for (minter, subject) in [(&backend, "bob"), (&backend, "backend"), (&rival, "ada")] {
            let stranger = mint(&fixture, minter, subject, json!({})).await;
            for header in [
                ("nvcf-reqid", &*own),
                ("nvcf-reqid", &of_key),
                (NAME, "room"),
            ] {
                send(&stranger, "GET", &[header])
                    .await
                    .assert_error(404, NO_SESSION);
                send(&stranger, "POST", &[header, ABSORB])
                    .await
                    .assert_error(404, NO_SESSION);
                send(&stranger, "DELETE", &[header, ABSORB])
                    .await
                    .assert_error(404, NO_SESSION);
            }
            let pinned = send(&stranger, "GET", &[]).await.id();
            assert!(![&own, &room, &of_key].contains(&&pinned));
            assert_eq!(
                send(&stranger, "GET", &[("cookie", &cookie(&own))])
                    .await
                    .id(),
                pinned
            );
        }
    });
}

#[test]
fn c_tok_2_c_rid_5_token_for_a_session_or_name_reaches_nothing_else() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let backend = backend(&fixture, &["--shared"]).await;
        let open = async |name| {
            fixture
                .get(0, "/", &backend.headers(&[(NAME, name)]))
                .await
                .id()
        };
        let room = open("room").await;
        let secret = open("secret").await;
        let by_id = mint(&fixture, &backend, "ada", json!({"session": room})).await;
        let by_name = mint(&fixture, &backend, "bob", json!({"name": "room"})).await;
        for token in [&by_id, &by_name] {
            for other in [
                ("nvcf-reqid", &*secret),
                (NAME, "secret"),
                ("cookie", &cookie(&secret)),
            ] {
                let reply = fixture.get(0, "/", &token.headers(&[other])).await;
                assert!(
                    reply.id() == room && reply.json()["headers"][NAME] != "secret",
                    "{reply:?}"
                );
            }
        }
        fixture.end_session(&room).await;
        let navigation = [("sec-fetch-mode", "navigate")];
        fixture
            .get(0, "/", &by_id.headers(&navigation))
            .await
            .assert_error(404, NO_SESSION);
        assert_eq!(
            fixture.get(0, "/", &by_name.headers(&[])).await.id(),
            open("room").await
        );
    });
}

#[test]
fn c_tok_2_token_never_reaches_a_private_session_that_its_key_cannot() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let backend = backend(&fixture, &["--private"]).await;
        let ada = fixture.with_key(&backend, &["--subject", "ada"]).await;
        for (owner, status) in [(&backend, 200), (&ada, 404)] {
            let id = fixture.get(0, "/", &owner.headers(&[])).await.id();
            let token = mint(&fixture, &backend, "ada", json!({"session": id})).await;
            assert_eq!(
                fixture.get(0, "/", &token.headers(&[])).await.status,
                status
            );
            let token = mint(&fixture, &backend, "ada", json!({})).await;
            assert_eq!(
                fixture
                    .get(0, "/", &token.headers(&[("nvcf-reqid", &id)]))
                    .await
                    .status,
                404
            );
        }
    });
}

/// Proves C-TOK-3b and C-TOK-4b.
#[test]
fn c_tok_3_c_tok_4_token_ends_with_its_time_its_key_or_the_secret_at_every_node() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let backend = backend(&fixture, &[]).await;
        let doomed = fixture.with_key(&backend, &["--may-mint"]).await;
        let tokens = [
            mint(&fixture, &backend, "brief", json!({"expires_in": 5})).await,
            mint(&fixture, &doomed, "revoked", json!({})).await,
            mint(&fixture, &backend, "rotated", json!({})).await,
        ];
        let connections = futures::future::join_all([0, 1, 2].map(|node| fixture.http(node))).await;
        let assert_rejected = async |count: usize| {
            for (index, token) in tokens.iter().enumerate() {
                let text = &token.bearer["Bearer ".len()..];
                let item = format!("authorization.{text}");
                for (connection, header) in connections.iter().zip([
                    bearer_only(token)[0],
                    ("x-api-key", text),
                    ("sec-websocket-protocol", &item),
                ]) {
                    let reply = connection.send("GET", "/", &[header]).await;
                    if index < count {
                        reply.assert_error(401, INVALID_CREDENTIAL)
                    } else {
                        assert!(!reply.json().to_string().contains(text))
                    }
                }
            }
        };
        assert_rejected(0).await;
        sim.advance(secs(6)).await;
        assert_rejected(1).await;
        fixture.admin(&["key", "revoke", &doomed.key_id]).await;
        assert_rejected(2).await;
        fixture.admin(&["cluster", "rotate-token-secret"]).await;
        assert_rejected(3).await;

        let fresh = mint(&fixture, &backend, "fresh", json!({})).await;
        let id = fixture.get(2, "/", &fresh.headers(&[])).await.id();
        let (_, secret) = fixture.nodes[0]
            .groups()
            .expect("groups")
            .catalog()
            .state()
            .token_secret()
            .expect("a secret");
        let export = fixture.nodes[0]
            .command(&["cluster", "export", "-"])
            .await
            .expect("an export");
        let written = sim.log() + &export + &fixture.admin(&["audit", "list"]).await.to_string();
        let hex = hex::encode(secret.0);
        for secret in [
            "pnt_t_".to_owned(),
            hex,
            json!(secret.0).to_string(),
            format!("{:?}", secret.0),
        ] {
            assert!(!written.contains(&secret));
        }

        // Verification needs no quorum.
        fixture.nodes[0].kill();
        fixture.nodes[1].kill();
        assert_eq!(
            fixture
                .get(2, "/", &fresh.headers(&[("nvcf-reqid", &id)]))
                .await
                .id(),
            id
        );
    });
}

#[test]
fn c_abs_4c_c_abs_4e_keepalive_of_an_ended_session_neither_opens_nor_joins_its_successor() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let backend = backend(&fixture, &[]).await;
        let token = mint(&fixture, &backend, "ada", json!({"name": "room"})).await;
        let old = fixture.get(0, "/", &token.headers(&[])).await.id();
        let keepalive = token.headers(&[("x-pontoon-keepalive", "true"), ("nvcf-reqid", &old)]);
        assert_eq!(fixture.open(0, &keepalive).await.id(), old);
        assert_eq!(fixture.get(0, "/", &keepalive).await.id(), old);
        let assert_not_found = async || {
            fixture
                .open(0, &keepalive)
                .await
                .assert_error(404, NO_SESSION);
            fixture
                .get(0, "/", &keepalive)
                .await
                .assert_error(404, NO_SESSION);
        };

        fixture.end_session(&old).await;
        assert_not_found().await;
        assert!(fixture.sessions().await.is_empty());

        assert_ne!(fixture.get(0, "/", &token.headers(&[])).await.id(), old);
        assert_not_found().await;
    });
}
