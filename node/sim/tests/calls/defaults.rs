//! Tests of the safe defaults of new versions, keys and trusts, and that stored ones keep their settings.

use crate::calls::support::{
    App, Fixture, NAME, NO_SESSION, ONE_NODE, Provider, text, trust, with_credential,
};
use pontoon_sim::{Cluster, Function, run};
use serde_json::json;

async fn catalog(fixture: &Fixture) -> String {
    fixture.nodes[0]
        .command(&["catalog", "show"])
        .await
        .expect("a file")
}

/// The status of a request to a management route.
async fn manage(fixture: &Fixture, caller: &Function) -> u16 {
    fixture.get(0, "/slots", &caller.headers(&[])).await.status
}

/// Proves C-RSM-9b and C-NAM-2c.
#[test]
fn second_user_enters_a_session_only_if_its_version_is_shared() {
    for (flags, target, by_id, by_name) in [
        (&[][..], "/", 404, None),
        (&["--private"], "/", 404, Some(false)),
        (&["--shared"], "/", 200, Some(true)),
        (
            &["--session-key", "query:room"],
            "/?room=a",
            200,
            Some(true),
        ),
    ] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
            let ada = fixture
                .create("app", &[&["--slots", "4"], flags].concat())
                .await;
            App::attach(&fixture, &ada, "app").await;
            let bob = ada.for_user(&fixture.cluster, "bob").await;
            let id = fixture
                .get(0, target, &ada.headers(&[(NAME, "a")]))
                .await
                .id();

            let resumed = fixture
                .get(2, target, &bob.headers(&[("nvcf-reqid", &id)]))
                .await;
            assert_eq!(resumed.status, by_id, "{flags:?}");
            assert_eq!(
                fixture.nodes[2].log().contains("--shared"),
                by_id == 404,
                "{flags:?}"
            );
            let named = fixture.get(1, target, &bob.headers(&[(NAME, "a")])).await;
            match by_name {
                Some(is_same) => assert_eq!(named.id() == id, is_same, "{flags:?}"),
                None => {
                    assert_eq!(named.status, 404);
                    for text in [NO_SESSION, "--shared", "--private"] {
                        assert!(named.body.contains(text), "{named:?}");
                    }
                }
            }
        });
    }
}

/// Proves C-TOK-5b.
#[test]
fn new_keys_and_trusts_manage_only_on_request() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &["--api", "openai"]).await;
        App::attach(&fixture, &llm, "llm").await;
        let provider = Provider::start(&sim);
        let jwt = with_credential(&llm, &provider.token("ada", json!({})));
        for (flags, status) in [(&[][..], 403), (&["--manage"], 200)] {
            fixture
                .admin(&trust("llm", &provider.url, "calls", flags))
                .await;
            for caller in [&fixture.with_key(&llm, flags).await, &jwt] {
                assert_eq!(manage(&fixture, caller).await, status, "{flags:?}");
            }
        }
        let published = fixture
            .admin(&["publish", "other", "--api", "openai"])
            .await;
        let other = Function {
            function: text(&published["function"]["id"]),
            version: text(&published["version"]["id"]),
            ..with_credential(&llm, &text(&published["api_key"]))
        };
        // The request is admitted, and finds no worker.
        assert_eq!(manage(&fixture, &other).await, 504);
    });
}

/// Proves C-KEY-6c.
#[test]
fn trust_in_every_customer_of_a_shared_issuer_must_be_explicit() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let (function, _sidecar) = fixture.serve("acme", &["--stateless"]).await;
        // With stored keys, the node never contacts the issuer.
        let file = fixture.file("jwks", &provider.jwks());
        let github = "https://token.actions.githubusercontent.com";
        let arguments = |options| {
            trust(
                "acme",
                github,
                "calls",
                &[&["--jwks-file", &*file][..], options].concat(),
            )
        };
        let token = provider.token("repo:stranger/app", json!({"iss": github}));
        for options in [&[][..], &["--function", "acme"], &["--subject", "repo:*"]] {
            let error = fixture.admin_error(&arguments(options)).await;
            assert!(error.contains("--subject '*'"), "{options:?}: {error}");
        }
        for (options, status) in [
            (&["--subject", "repo:acme/*"][..], 401),
            (&["--subject", "*"], 200),
        ] {
            assert!(!fixture.notes(&arguments(options)).await.contains("warning"));
            assert_eq!(fixture.post_as(&function, &token).await.status, status);
            assert_eq!(fixture.health(&["--strict"]).await.0, 0);
        }
    });
}

/// Proves O-UPG-2b and C-TOK-5b.
#[test]
fn stored_records_keep_their_settings_through_an_apply_and_an_import() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let policy = ["--name", "v1", "--shared", "--pin", "connection"];
        let app = fixture.create("app", &policy).await;
        fixture.with_key(&app, &["--manage"]).await;
        fixture
            .admin(&trust("app", &provider.url, "calls", &["--manage"]))
            .await;
        let stored = catalog(&fixture).await;
        let settings = ["shared = true", "pin = \"connection\"", "manage = true"];
        let mut without_them = stored.clone();
        for line in settings {
            assert!(stored.contains(line), "{stored}");
            without_them = without_them.replace(line, "");
        }
        let file = fixture.file("catalog.toml", &without_them);
        let node = &fixture.nodes[0];
        let applied = node.command(&["apply", "-f", &file]).await;
        assert_eq!(applied.expect("applied"), "no changes\n");

        let export = fixture.file("catalog.json", "");
        node.command(&["cluster", "export", &export, "--force"])
            .await
            .expect("an export");
        node.stop().await;
        node.wipe();
        fixture.cluster.start_all().await;
        fixture.admin(&["cluster", "import", &export]).await;
        assert_eq!(catalog(&fixture).await, stored);
    });
}
