//! Tests the users whom a front end names in a header, and the metadata by which an MCP client finds its issuer.

use crate::calls::support::{Fixture, ONE_NODE, Provider, trust, with_credential};
use pontoon_sim::{SUM, run};
use serde_json::json;

const USER: &str = "x-user";

/// Proves C-ERR-26.
#[test]
fn c_usr_6_c_usr_7_each_request_names_its_own_user_within_its_key() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (web, sidecar) = fixture.serve("web", &["--slots", "16", "--private"]).await;
        let front = fixture
            .with_key(
                &web,
                &["--subject", "front", "--user-header", USER, "--may-mint"],
            )
            .await;
        let second = fixture
            .with_key(&web, &["--subject", "second", "--user-header", USER])
            .await;
        let plain = fixture.with_key(&web, &["--subject", "ada"]).await;
        let connection = fixture.http(0).await;
        let minted = connection
            .post(
                "/.pontoon/tokens",
                &[("authorization", &front.bearer)],
                json!({"function": "web", "subject": "ada"}).to_string(),
            )
            .await;
        let token = with_credential(&web, minted.json()["token"].as_str().expect("a token"));

        let mut seen = Vec::new();
        let mut sessions = Vec::new();
        for (key, user) in [
            (&front, "ada"),
            (&front, "bob"),
            (&front, "ada"),
            (&front, ""),
            (&second, "ada"),
            (&plain, "bob"),
            (&token, "bob"),
        ] {
            let headers = key.headers(&[]).into_iter().chain([
                (USER, user),
                ("x-pontoon-owner", "forged"),
                ("x_pontoon_owner", "forged"),
            ]);
            sessions.push(
                connection
                    .send("POST", SUM, &Vec::from_iter(headers))
                    .await
                    .id(),
            );
            let headers = sidecar.worker.received().pop().expect("a call").headers;
            assert!(
                !headers.values().any(|value| value == "forged"),
                "{headers:?}"
            );
            seen.push(
                ["nvcf-sub", "x-pontoon-owner"]
                    .map(|name| headers[name].to_str().expect("text").to_owned()),
            );
        }
        assert_eq!(
            Vec::from_iter(seen.iter().map(|[name, _]| name)),
            ["ada", "bob", "ada", "front", "ada", "ada", "ada"]
        );
        let first_with_owner = seen
            .iter()
            .map(|[_, owner]| seen.iter().position(|other| other[1] == *owner));
        assert_eq!(
            Vec::from_iter(first_with_owner),
            [0, 1, 0, 3, 4, 5, 0].map(Some)
        );
        assert!(sessions[0] == sessions[2] && sessions[0] != sessions[1]);
        for (user, status) in [("ada", 200), ("bob", 404)] {
            assert_eq!(
                fixture
                    .post(
                        0,
                        &front.headers(&[(USER, user), ("nvcf-reqid", &sessions[0])])
                    )
                    .await
                    .status,
                status
            );
        }
        let ended = fixture
            .admin(&["session", "end", "--tenant", "web", "--subject", "bob"])
            .await;
        assert_eq!(ended["session_count"], 1, "{ended}");

        let long = "a".repeat(257);
        for values in [&["ada", "ada"][..], &[&long], &["j%C3%BCrgen"]] {
            let headers = front
                .headers(&[])
                .into_iter()
                .chain(values.iter().map(|value| (USER, *value)));
            let reply = connection.send("POST", SUM, &Vec::from_iter(headers)).await;
            assert!(
                reply.status == 400 && reply.body.starts_with("malformed user"),
                "{reply:?}"
            );
        }
        let error = fixture
            .admin_error(&[
                "key",
                "create",
                "--tenant",
                "web",
                "--user-header",
                "Authorization",
            ])
            .await;
        assert!(error.contains("carries credentials"), "{error}");
    });
}

#[test]
fn c_mcp_1_only_a_trusted_url_has_metadata_and_its_401s_name_it() {
    const WELL_KNOWN: &str = "/.well-known/oauth-protected-resource";
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let (tools, _sidecar) = fixture.serve("tools", &["--stateless"]).await;
        let keys = fixture.file("keys.json", &provider.jwks());
        for (audience, options) in [
            (
                "https://GW.test:443/mcp",
                &["--claim", "scope=tools", "--claim", "groups=ml"][..],
            ),
            ("https://gw.test/stored", &["--jwks-file", &keys]),
        ] {
            fixture
                .admin(&trust(
                    "tools",
                    &provider.url,
                    audience,
                    &[&["--function", "tools"], options].concat(),
                ))
                .await;
        }
        let get = async |url: &str, headers: &[(&str, &str)]| fixture.get(0, url, headers).await;

        let named = format!(
            "Bearer resource_metadata=\"https://GW.test:443{WELL_KNOWN}/mcp\", scope=\"tools\""
        );
        for (url, challenge) in [
            ("gw.test/mcp", &*named),
            ("gw.test/mcp/a?b", &named),
            ("gw.test/mcp2", "Bearer"),
            ("gw.test/stored", "Bearer"),
            ("other.test/mcp", "Bearer"),
        ] {
            let reply = get(&format!("http://{url}"), &[]).await;
            assert_eq!(
                (reply.status, reply.header("www-authenticate")),
                (401, Some(challenge)),
                "{url}"
            );
        }
        let url = format!("http://gw.test{WELL_KNOWN}/mcp");
        let document = get(&url, &[]).await.json();
        assert_eq!(
            (&document["resource"], &document["authorization_servers"]),
            (&json!("https://GW.test:443/mcp"), &json!([provider.url]))
        );
        assert_eq!(document["scopes_supported"], json!(["tools"]));
        for path in ["", "/mcp/a", "/stored"] {
            assert_eq!(
                get(&format!("http://gw.test{WELL_KNOWN}{path}"), &[])
                    .await
                    .status,
                401,
                "{path}"
            );
        }
        let forwarded = get(&url, &tools.headers(&[])).await;
        assert!(forwarded.header("nvcf-reqid").is_some(), "{forwarded:?}");

        fixture
            .admin(&[
                "tenant",
                "distrust",
                "tools",
                "--issuer",
                &provider.url,
                "--audience",
                "https://GW.test:443/mcp",
            ])
            .await;
        assert_eq!(get(&url, &[]).await.status, 401);
    });
}

#[test]
fn c_mcp_2_token_that_lacks_only_a_scope_learns_all_of_them() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let provider = Provider::start(&sim);
        let _served = fixture.serve("tools", &["--stateless"]).await;
        let audience = "https://gw.test/mcp";
        let options = [
            "--function",
            "tools",
            "--claim",
            "scp=mcp tools",
            "--claim",
            "groups=ml",
        ];
        fixture
            .admin(&trust("tools", &provider.url, audience, &options))
            .await;
        for (scopes, group, status) in [
            (json!(["mcp"]), "ml", 403),
            (json!("mcp"), "web", 401),
            // The worker has no such path.
            (json!(["tools", "mcp"]), "ml", 404),
        ] {
            let token = provider.token(
                "ada",
                json!({"aud": audience, "scp": scopes, "groups": group}),
            );
            let bearer = format!("Bearer {token}");
            let headers = [("authorization", &*bearer)];
            let reply = fixture.get(0, "http://gw.test/mcp", &headers).await;
            let challenge = reply.header("www-authenticate").unwrap_or_default();
            assert_eq!(
                (
                    reply.status,
                    challenge.ends_with("scope=\"mcp tools\""),
                    challenge.starts_with("Bearer error=\"insufficient_scope\""),
                    reply.header("nvcf-reqid").is_some()
                ),
                (status, status != 404, status == 403, status == 404),
                "{challenge}"
            );
        }
    });
}
