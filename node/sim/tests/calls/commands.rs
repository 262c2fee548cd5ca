//! Tests of the admin commands that grant and revoke access: their notes, warnings and audit entries, and that ids and names
//! select the same records.

use crate::calls::support::{Fixture, ONE_NODE, Provider, trust};
use pontoon_raft::catalog::command::{Command, TrustField, TrustedParty};
use pontoon_sim::{Cluster, run, secs};
use serde_json::{Value, json};

const UNCHANGED: &str = "nothing was changed";

/// Proves O-REV-1b.
#[test]
fn o_rev_1_withdrawal_without_effect_is_reported_with_alternatives() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let function = fixture.create("acme", &[]).await;
        let spare = function.add_version(&fixture.cluster, &[]).await;
        for guest in ["guest", "partner"] {
            fixture.admin(&["tenant", "create", guest]).await;
            fixture
                .admin(&["function", "share", "acme", "--tenant", guest])
                .await;
        }
        let issuer = provider.url.as_str();
        fixture.admin(&trust("acme", issuer, "calls", &[])).await;
        fixture
            .admin(&["tenant", "trust", "acme", "--account", "one"])
            .await;
        let leaked = fixture.client_key("acme", "ada").await;
        let assert_unchanged = async |arguments: &[&str], listed: &str| {
            let notes = fixture.notes(arguments).await;
            let (first, list) = notes.split_once('\n').unwrap_or_default();
            assert!(
                first.contains(UNCHANGED) && list.contains(listed),
                "{arguments:?}: {notes}"
            );
        };

        for typo in [
            &["--issuer", &format!("{issuer}/"), "--audience", "calls"][..],
            &["--issuer", issuer, "--audience", "call"],
            &["--account", "One"],
        ] {
            let arguments = [&["tenant", "distrust", "acme"], typo].concat();
            assert_unchanged(&arguments, &format!("{issuer} with audience calls")).await;
        }

        // Each of these changes something the first time only.
        for (arguments, listed) in [
            (
                &["tenant", "distrust", "acme", "--account", "one"][..],
                issuer,
            ),
            (
                &["function", "unshare", "acme", "--tenant", "guest"],
                "partner",
            ),
            (&["key", "revoke", &leaked.id], &function.key_id),
            (&["tenant", "suspend", "guest"], "partner"),
            (
                &["version", "set", &function.version, "--state", "inactive"],
                &spare.version,
            ),
        ] {
            let notes = fixture.notes(arguments).await;
            assert!(!notes.contains(UNCHANGED), "{arguments:?}: {notes}");
            assert_unchanged(arguments, listed).await;
        }
    });
}

/// Proves C-KEY-6c.
#[test]
fn o_wrn_1_stored_open_trust_in_shared_issuer_warns_and_fails_only_strict_health() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let (function, _) = fixture.serve("acme", &["--stateless"]).await;
        let exit_codes = async || {
            [
                fixture.health(&[]).await.0,
                fixture.health(&["--strict"]).await.0,
            ]
        };
        // With stored keys, the node never contacts the issuer.
        let file = fixture.file("jwks", &provider.jwks());
        let google = "https://accounts.google.com";
        let restrict = trust(
            "acme",
            google,
            "calls",
            &["--jwks-file", &file, "--claim", "hd=acme.com"],
        );
        fixture.admin(&restrict).await;
        fixture
            .admin(&trust("acme", &provider.url, "calls", &[]))
            .await;
        assert_eq!(exit_codes().await, [0, 0]);

        // An earlier release may have stored a trust without restrictions.
        let command = Command::ChangeTrust {
            party: TrustedParty::Issuer {
                issuer: google.to_owned(),
                audience: "calls".to_owned(),
            },
            fields: vec![TrustField::Claims(Vec::new())],
            actor: "0.8.0".to_owned(),
        };
        let node = &fixture.nodes[0];
        let catalog = node.groups().expect("the node runs").catalog().clone();
        let proposed = node
            .process()
            .spawn(async move { catalog.propose(command, secs(5)).await });
        proposed.await.expect("no panic").expect("a quorum");
        assert_eq!(exit_codes().await, [0, 75]);
        let table = node
            .command(&["cluster", "health"])
            .await
            .expect("a report");
        assert!(table.contains("\nwarning: tenant acme trusts"), "{table}");
        let viewer = format!("Bearer {}", fixture.key(&["--kind", "viewer"]).await.secret);
        let headers = [("authorization", viewer.as_str())];
        let console = fixture
            .client
            .http1(node.address("ops"), "GET", "/console/look", &headers, "")
            .await;
        let console: Value =
            serde_json::from_slice(console.expect("a response").body()).expect("JSON");
        assert!(
            console["warnings"].to_string().contains(google),
            "{console}"
        );
        let token = provider.token("stranger", json!({"iss": google}));
        assert_eq!(fixture.post_as(&function, &token).await.status, 200);

        fixture.admin(&restrict).await;
        assert_eq!(exit_codes().await, [0, 0]);
    });
}

#[test]
fn admin_keys_are_audited_with_their_kind_before_the_cluster_settles() {
    run(async |sim| {
        let node = Cluster::new(&sim, &ONE_NODE).node("n1");
        node.start();
        for kind in ["viewer", "operator", "admin"] {
            let create = async || node.try_admin(&["key", "create", "--kind", kind]).await;
            let created = sim
                .retry(secs(10), "the node accepts a write", create)
                .await;
            let id = created["key"]["id"].as_str().expect("an id");
            let audit = node.admin(&["audit", "list"]).await.to_string();
            assert!(audit.contains(&format!("{kind} key {id}")), "{audit}");
        }
    });
}

#[test]
fn ids_and_names_select_the_same_records_in_every_command() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (app, _sidecar) = fixture.serve("app", &["--session-key", "query:room"]).await;
        let other = fixture.create("other", &[]).await;
        fixture.create_sibling(&other, "app", &[]).await;
        let tenant = &*app.tenant.to_uppercase();
        let function = &*app.function;
        let file = fixture.file(
            "catalog.toml",
            &format!(
                "[tenants.{tenant}.functions.new]\nshared_with = ['{}']",
                other.tenant
            ),
        );
        for command in [
            &["publish", function, "--tenant", tenant][..],
            &["tenant", "create", tenant, "--if-not-exists"],
            &[
                "function",
                "create",
                function,
                "--tenant",
                tenant,
                "--if-not-exists",
            ],
            &["apply", "-f", &file],
        ] {
            fixture.admin(command).await;
        }
        let count = async |noun| {
            fixture
                .admin(&[noun, "list"])
                .await
                .as_array()
                .expect("a list")
                .len()
        };
        assert_eq!((count("tenant").await, count("function").await), (2, 4));
        let key = fixture
            .admin(&[
                "key",
                "create",
                "--kind",
                "client",
                "--tenant",
                tenant,
                "--function",
                "app",
            ])
            .await;
        assert_eq!(key["key"]["function_ids"][0], function);

        let id = fixture
            .open(0, &app.headers(&[("x-pontoon-session", "room")]))
            .await
            .id();
        assert_eq!(fixture.session("room").await["request_id"], id);
        fixture.end_session("room").await;
        fixture
            .admin(&["worker", "closes", "--worker", "app"])
            .await;
        fixture.admin(&["worker", "evict", "app"]).await;
    });
}
