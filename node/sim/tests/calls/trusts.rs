//! Tests of a tenant's trusts in identity providers: their restrictions and signing keys, and the token formats of common
//! providers.

use crate::calls::support::{
    Fixture, INVALID_CREDENTIAL, NO_SESSION, ONE_NODE, Provider, trust, with_credential,
};
use pontoon_ctl::exit::Code;
use pontoon_net::clock;
use pontoon_sim::{ECHO, Function, SUM, run, secs};
use serde_json::json;

const STATELESS: [&str; 3] = ["--stateless", "--slots", "8"];

async fn status(fixture: &Fixture, function: &Function, token: &str) -> u16 {
    fixture.post_as(function, token).await.status
}

#[test]
fn c_key_6_restrictions_limit_a_trust_until_replaced() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let (allowed, sidecar) = fixture.serve("allowed", &STATELESS).await;
        let other = fixture.create_sibling(&allowed, "other", &STATELESS).await;
        fixture.attach(&other, "other").await;
        let try_set = async |options: &[&str]| {
            fixture.nodes[0]
                .try_admin(&trust("allowed", &provider.url, "calls", options))
                .await
        };
        let set = async |options: &[&str]| try_set(options).await.expect("a trust");
        let token = |subject| {
            provider.token(
                subject,
                json!({"groups": ["dev", "ml"], "scope": "read invoke"}),
            )
        };
        let member = token("repo:acme/app");

        // Restrictions also apply to a token that the node has accepted before, on the same connection.
        set(&[]).await;
        let connection = fixture.http(0).await;
        let stranger = with_credential(&allowed, &token("repo:acme-evil/app"));
        assert_eq!(
            connection
                .send("GET", SUM, &stranger.headers(&[]))
                .await
                .status,
            200
        );
        let subjects = ["--subject", "repo:acme/*", "--subject", "ada"];
        let claims = ["--claim", "groups=ml", "--claim", "scope=invoke"];
        let restricted = set(&[&subjects[..], &claims, &["--function", "allowed"]].concat()).await;
        assert_eq!(restricted["subjects"], json!(["repo:acme/*", "ada"]));
        assert_eq!(restricted["function_ids"], json!([allowed.function]));
        assert_eq!(set(&[]).await, restricted);
        assert_eq!(
            fixture.admin(&["tenant", "trusts"]).await,
            json!([restricted])
        );
        assert_eq!(
            connection
                .send("GET", SUM, &stranger.headers(&[]))
                .await
                .status,
            401
        );

        assert_eq!(status(&fixture, &allowed, &member).await, 200);
        assert_eq!(
            sidecar.worker.received()[1].headers["nvcf-sub"],
            "repo:acme/app"
        );
        assert_eq!(status(&fixture, &allowed, &token("ada")).await, 200);
        assert_eq!(status(&fixture, &other, &member).await, 403);
        for rejected in [
            token("adam"),
            token("x:repo:acme/app"),
            provider.token("ada", json!({"groups": ["dev"], "scope": "read"})),
            provider.token("ada", json!({"scope": "invoke"})),
        ] {
            assert_eq!(
                status(&fixture, &allowed, &rejected).await,
                401,
                "{rejected}"
            );
        }

        // A rejected command leaves the trust as it was.
        for invalid in [["--claim", "groups"], ["--function", "typo"]] {
            assert!(try_set(&invalid).await.is_err(), "{invalid:?}");
        }
        set(&["--subject", "*", "--dry-run"]).await;
        assert_eq!(
            fixture.admin(&["tenant", "trusts"]).await,
            json!([restricted])
        );

        set(&["--subject", "bob", "--clear", "claims,functions"]).await;
        assert_eq!(status(&fixture, &allowed, &member).await, 401);
        assert_eq!(
            status(&fixture, &other, &provider.token("bob", json!({}))).await,
            200
        );
    });
}

/// Proves C-KEY-6b.
#[test]
fn c_key_6_signing_keys_of_a_trust_verify_no_other_trust() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        // Three providers use one issuer name. Only the first has discovery under it.
        let providers = [(); 3].map(|()| Provider::start(&sim));
        let [public, by_file, by_uri] = &providers;
        let file = fixture.file("jwks", &by_file.jwks());
        let uri = format!("{}/keys", by_uri.url);
        let mut functions = Vec::new();
        for (name, options) in [
            ("public", &[][..]),
            ("file", &["--jwks-file", &file]),
            ("uri", &["--jwks-uri", &uri]),
        ] {
            functions.push((name, fixture.serve(name, &STATELESS).await.0));
            fixture
                .admin(&trust(name, &public.url, name, options))
                .await;
        }
        std::fs::remove_file(file).expect("the file exists");

        let token = |signer: &Provider, audience| {
            signer.token("ada", json!({"iss": public.url, "aud": audience}))
        };
        for (signed, signer) in providers.iter().enumerate() {
            for (called, (name, function)) in functions.iter().enumerate() {
                let actual = status(&fixture, function, &token(signer, json!(name))).await;
                assert_eq!(
                    actual,
                    if signed == called { 200 } else { 401 },
                    "key {signed} for {name}"
                );
            }
        }
        assert!(by_uri.requested_paths().iter().all(|path| path == "/keys"));

        // A valid audience does not open another one, in another tenant or in the same.
        let function = &functions[1].1;
        fixture
            .admin(&trust("file", &public.url, "second", &["--jwks-uri", &uri]))
            .await;
        fixture
            .admin(&trust("file", &public.url, "second", &["--subject", "bob"]))
            .await;
        for audiences in [["uri", "file"], ["file", "uri"], ["second", "file"]] {
            assert_eq!(
                status(&fixture, function, &token(by_uri, json!(audiences))).await,
                401,
                "{audiences:?}"
            );
        }
        let bob = by_uri.token("bob", json!({"iss": public.url, "aud": ["file", "second"]}));
        assert_eq!(status(&fixture, function, &bob).await, 200);

        let old = token(by_file, json!("file"));
        let next = Provider::start(&sim);
        assert_eq!(status(&fixture, function, &old).await, 200);
        let file = fixture.file("jwks", &next.jwks());
        fixture
            .admin(&trust("file", &public.url, "file", &["--jwks-file", &file]))
            .await;
        assert_eq!(status(&fixture, function, &old).await, 401);
        assert_eq!(
            status(&fixture, function, &token(&next, json!("file"))).await,
            200
        );
    });
}

#[test]
fn c_key_6_unusable_key_file_creates_no_trust() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        fixture.admin(&["tenant", "create", "acme"]).await;
        let secret = "dGhlIHByaXZhdGUgcGFydA";
        let mut private = provider.key.public();
        private["d"] = json!(secret);
        for (content, reason) in [
            (json!({"keys": [private]}).to_string(), "private or secret"),
            (private.to_string(), "not a JWK Set"),
            (
                format!("-----BEGIN PRIVATE KEY-----\n{secret}"),
                "not a JWK Set",
            ),
            (provider.jwks()[..40].to_owned(), "not a JWK Set"),
            (
                json!({"keys": [{"kty": "EC"}]}).to_string(),
                "no signing key",
            ),
            (String::new(), "empty"),
            (" ".repeat(200_000), "larger than"),
        ] {
            let options = ["--jwks-file", &fixture.file("jwks", &content)];
            let result = fixture.nodes[0]
                .command(&trust("acme", &provider.url, "calls", &options))
                .await;
            let failure = result.expect_err(reason);
            assert_eq!(failure.code, Code::Usage);
            assert!(
                failure.text.contains(reason) && !failure.text.contains(secret),
                "{failure}"
            );
        }
        assert_eq!(fixture.admin(&["tenant", "trusts"]).await, json!([]));
    });
}

#[test]
fn c_key_3_kubernetes_cognito_and_partly_malformed_jwk_set_are_supported() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (function, _) = fixture.serve("acme", &STATELESS).await;
        let providers = [(); 3].map(|()| Provider::start(&sim));
        let [kubernetes, cognito, malformed] = &providers;
        kubernetes.require_jwk_set_media_type();
        malformed.publish(json!({"kty": "RSA", "kid": 7}));
        for provider in &providers {
            fixture
                .admin(&trust("acme", &provider.url, "calls", &[]))
                .await;
        }
        let logout = json!({"alg": "ES256", "kid": "key", "typ": "logout+jwt"});
        for (token, expected) in [
            (
                kubernetes.token("system:serviceaccount:ml:app", json!({"aud": ["calls"]})),
                200,
            ),
            (
                cognito.token("ada", json!({"aud": null, "client_id": "calls"})),
                200,
            ),
            (malformed.token("ada", json!({})), 200),
            (
                cognito.token("ada", json!({"aud": "other", "client_id": "calls"})),
                401,
            ),
            (cognito.key.sign_as(&logout, &cognito.claims("ada")), 401),
        ] {
            assert_eq!(
                status(&fixture, &function, &token).await,
                expected,
                "{token}"
            );
        }
    });
}

#[test]
fn c_key_6_rejection_reason_is_only_logged() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let function = fixture.create("acme", &[]).await;
        let assert_reason = async |credential: &str, reason: &str| {
            let before = fixture.nodes[0].log().len();
            fixture
                .post_as(&function, credential)
                .await
                .assert_error(401, INVALID_CREDENTIAL);
            // Only three rejected calls per second are logged.
            sim.advance(secs(1)).await;
            let log = fixture.nodes[0].log().split_off(before);
            assert!(!log.contains(credential));
            let line = log.lines().find(|line| line.contains("fault="));
            let logged = line.and_then(|line| line.split_once("reason="));
            assert!(
                logged.is_some_and(|(_, text)| text.contains(reason)),
                "{reason}: {log}"
            );
        };
        fixture
            .admin(&trust("acme", &provider.url, "calls", &[]))
            .await;
        let forged = Provider::start(&sim).token("ada", json!({"iss": provider.url}));
        assert_reason(&forged, "wrong signature").await;
        for (changes, reason) in [
            (json!({"exp": 1_000_000_000}), "expired"),
            (json!({"aud": "other"}), "audience"),
            (json!({"iss": "other"}), "issuer"),
        ] {
            assert_reason(&provider.token("ada", changes), reason).await;
        }
        fixture
            .admin(&trust(
                "acme",
                &provider.url,
                "calls",
                &["--subject", "ada", "--claim", "hd=acme.com"],
            ))
            .await;
        assert_reason(&provider.token("bob", json!({})), "no subject").await;
        assert_reason(&provider.token("ada", json!({})), "a claim").await;
        let key = fixture.client_key("acme", "ada").await;
        fixture.admin(&["key", "revoke", &key.id]).await;
        assert_reason(&key.secret, "revoked key").await;
    });
}

#[test]
fn c_key_6_c_rsm_9_restrictions_are_enforced_after_import() {
    run(async |sim| {
        let source = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let function = source.create("acme", &["--private", "--slots", "8"]).await;
        // This issuer has no discovery, so only the stored keys can verify a token.
        let issuer = "kubernetes/serviceaccount";
        let file = source.file("jwks", &provider.jwks());
        let options = [
            "--jwks-file",
            &file,
            "--subject",
            "a*",
            "--function",
            "acme",
        ];
        source
            .admin(&trust("acme", issuer, "calls", &options))
            .await;
        let export = format!("{file}-export");
        source.admin(&["cluster", "export", &export]).await;

        let target = Fixture::start(&sim, &[("target", "eu")]).await;
        target.admin(&["cluster", "import", &export]).await;
        assert_eq!(
            target.admin(&["tenant", "trusts"]).await,
            source.admin(&["tenant", "trusts"]).await
        );
        target.attach(&function, "acme").await;
        let token = |subject| provider.token(subject, json!({"iss": issuer}));
        assert_eq!(status(&target, &function, &token("bob")).await, 401);
        let id = target.post_as(&function, &token("ada")).await.id();
        target
            .post(0, &function.headers(&[("nvcf-reqid", &id)]))
            .await
            .assert_error(404, NO_SESSION);
    });
}

#[test]
fn c_key_3b_stream_continues_after_its_jwt_has_expired() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let (function, _sidecar) = fixture.serve("echo", &["--slots", "8"]).await;
        fixture
            .admin(&trust("echo", &provider.url, "calls", &[]))
            .await;
        let token = provider.token("ada", json!({"exp": clock::unix_seconds() + 10}));
        let caller = with_credential(&function, &token);
        let connection = fixture.connect(0).await;
        let mut stream = connection.start(ECHO, &caller.headers(&[]));
        assert_eq!(stream.exchange("before").await.as_deref(), Some("before"));

        // This exceeds the leeway of 30 s for clock skew.
        sim.advance(secs(60)).await;
        assert_eq!(status(&fixture, &function, &token).await, 401);
        assert_eq!(stream.exchange("after").await.as_deref(), Some("after"));
        stream.close();
        assert!(stream.finish().await.is_ok());
    });
}
