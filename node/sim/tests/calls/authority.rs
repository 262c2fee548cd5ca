//! Tests of credentials that nodes validate with an external authorization service, the *authority*: trusted accounts and their
//! restrictions, outages of the service, and expiry of the nodes' own token.

use crate::calls::support::{
    ABSORB, Authority, Fixture, INVALID_CREDENTIAL, NO_SESSION, NOT_AUTHORIZED, ONE_NODE,
    any_version, assert_took, with_credential,
};
use pontoon_net::clock;
use pontoon_sim::{Cluster, Function, Sim, millis, run, secs};
use pontoon_testing::{Algorithm, SigningKey};
use serde_json::json;
use tonic::Code;

const UNCHECKED: &str = "the credential can't be checked at present";

const ACCOUNT: &str = "an account, with words";
const TRUST: [&str; 5] = ["tenant", "trust", "acme", "--account", ACCOUNT];

/// The authority accepts these keys of [`ACCOUNT`].
const ADA: &str = "nvapi-ada-0123456789";
const BOB: &str = "nvapi-bob-0123456789";

const UNKNOWN: &str = "nvapi-unknown-0123456789";

/// Starts nodes with a timeout of 1 s for the authority, and the function `acme`, whose tenant has no trust yet.
async fn start(
    sim: &Sim,
    members: &[(&str, &str)],
    cache_ms: i64,
) -> (Fixture, Authority, Function) {
    let cluster = Cluster::new(sim, members);
    cluster
        .set("authority.timeout_ms", 1_000)
        .set("authority.cache_ms", cache_ms);
    let authority = Authority::start(&cluster);
    authority.accept(ADA, ACCOUNT, "ada");
    authority.accept(BOB, ACCOUNT, "bob");
    let fixture = Fixture::start_configured(cluster).await;
    let (function, _) = fixture.serve("acme", &["--slots", "16", "--shared"]).await;
    (fixture, authority, function)
}

async fn assert_not_leaked(fixture: &Fixture, secrets: &[&str]) {
    let mut output = fixture.sim.log();
    assert!(output.contains("fault="), "rejected calls are logged");
    for node in &fixture.nodes {
        output += &node.page("/metrics").await.expect("metrics").1;
    }
    for secret in secrets {
        assert!(!output.contains(secret), "{secret}");
    }
}

#[test]
fn c_key_4_authority_validates_keys_of_trusted_accounts() {
    run(async |sim| {
        let (fixture, authority, function) = start(&sim, &ONE_NODE, 600_000).await;
        fixture
            .post_as(&function, ADA)
            .await
            .assert_error(403, NOT_AUTHORIZED);
        fixture.admin(&TRUST).await;
        assert_eq!(fixture.post_as(&function, ADA).await.status, 200);
        assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 200);
        authority.reject(BOB, Code::PermissionDenied);
        fixture
            .post_as(&function, BOB)
            .await
            .assert_error(403, NOT_AUTHORIZED);
        fixture
            .post_as(&function, UNKNOWN)
            .await
            .assert_error(401, INVALID_CREDENTIAL);
        assert_not_leaked(&fixture, &[ADA, BOB, UNKNOWN, Authority::TOKEN]).await;
    });
}

#[test]
fn c_err_19_authority_outage_fails_only_uncached_keys() {
    run(async |sim| {
        let (fixture, authority, function) = start(&sim, &Cluster::ONE_REGION, 600_000).await;
        fixture.admin(&TRUST).await;
        assert_eq!(fixture.post_as(&function, ADA).await.status, 200);
        let assert_outage = async || {
            assert_eq!(fixture.post_as(&function, ADA).await.status, 200);
            let at_other_node = fixture
                .post(1, &with_credential(&function, ADA).headers(&[]))
                .await;
            at_other_node.assert_error(503, UNCHECKED);
            let uncached = fixture.post_as(&function, BOB).await;
            uncached.assert_error(503, UNCHECKED);
            // A node caches the failure for 1 s.
            sim.advance(secs(1)).await;
            uncached.elapsed
        };
        authority.set_unavailable(true);
        // Three attempts, 100 ms apart.
        assert!((millis(200)..millis(250)).contains(&assert_outage().await));
        authority.set_unavailable(false);

        sim.network().set_isolated(authority.machine.ip(), true);
        assert_took(assert_outage().await, secs(1));
        sim.network().heal();
        assert_eq!(fixture.post_as(&function, BOB).await.status, 200);
        assert_not_leaked(&fixture, &[ADA, BOB, Authority::TOKEN]).await;
    });
}

/// A token with a lifetime of 12 hours, issued this many hours ago.
fn token_of_age(hours: u64) -> String {
    let issued = clock::unix_seconds() - hours * 3_600;
    SigningKey::new("key", Algorithm::EdDsa)
        .sign(&json!({"iat": issued, "exp": issued + 12 * 3_600}))
}

/// Waits until `cluster health` has this exit code, and reports the token in this list or in none.
async fn await_health(fixture: &Fixture, code: u8, list: Option<&str>) {
    let check = async || {
        let (actual, report) = fixture.health(&[]).await;
        let has_token = |list: &&str| report[list].to_string().contains("token");
        let found = ["problems", "warnings"].into_iter().find(has_token);
        ((actual, found) == (code, list))
            .then_some(())
            .ok_or(report)
    };
    // A node reads its file every 2 s.
    fixture
        .sim
        .retry(secs(3), "health reports the token's state", check)
        .await;
}

#[test]
fn c_err_19_expiring_node_token_is_reported_and_not_blamed_on_callers() {
    run(async |sim| {
        let (fixture, authority, function) = start(&sim, &ONE_NODE, 0).await;
        fixture.admin(&TRUST).await;
        let statuses = async || {
            [
                fixture.post_as(&function, ADA).await.status,
                fixture.post_as(&function, UNKNOWN).await.status,
            ]
        };
        let assert_logged = |level: &str, text: &str| {
            let log = fixture.nodes[0].log();
            assert!(
                log.lines()
                    .any(|line| line.contains(level) && line.contains(text)),
                "{text}"
            );
        };
        let [fresh, expiring, expired, renewed] = [1, 11, 13, 0].map(token_of_age);
        authority.write_credential_file(&fresh);
        authority.expect_token(&fresh);
        assert_eq!(statuses().await, [200, 401]);
        await_health(&fixture, 0, None).await;

        // The node notices this without a call.
        authority.write_credential_file(&expiring);
        authority.expect_token(&expiring);
        await_health(&fixture, 0, Some("warnings")).await;
        assert_logged("WARN", "expires soon");
        assert_eq!(statuses().await, [200, 401]);

        authority.write_credential_file(&expired);
        assert_eq!(statuses().await, [503, 503]);
        await_health(&fixture, 75, Some("problems")).await;
        assert_logged("ERROR", "has expired");
        assert_eq!(fixture.post(0, &function.headers(&[])).await.status, 200);

        authority.write_credential_file(&format!(
            "{:#}",
            json!({"other": "unused", "nvcfApiToken": renewed})
        ));
        authority.expect_token(&renewed);
        assert_eq!(statuses().await, [200, 401]);
        await_health(&fixture, 0, None).await;
        assert_not_leaked(&fixture, &[&fresh, &expiring, &expired, &renewed]).await;
    });
}

#[test]
fn c_key_6_account_trust_is_restricted_by_subject_and_function() {
    run(async |sim| {
        let (fixture, _, allowed) = start(&sim, &ONE_NODE, 0).await;
        let other = fixture.create_sibling(&allowed, "other", &[]).await;
        fixture
            .admin(&[&TRUST[..], &["--subject", "a*", "--function", "acme"]].concat())
            .await;
        for (function, key, status) in [
            (&allowed, ADA, 200),
            (&allowed, BOB, 403),
            (&other, ADA, 403),
        ] {
            assert_eq!(fixture.post_as(function, key).await.status, status);
        }
    });
}

#[test]
fn c_err_6_session_on_a_version_that_is_not_approved_is_not_found() {
    run(async |sim| {
        let (fixture, authority, function) = start(&sim, &ONE_NODE, 0).await;
        fixture.admin(&TRUST).await;
        let id = fixture.post(0, &function.headers(&[])).await.id();
        let approved = function.add_version(&fixture.cluster, &[]).await;
        authority.set_default_version(&approved.version);
        let ada = with_credential(&function, ADA);
        let more = [("nvcf-reqid", &*id), ABSORB];
        for (method, more) in [("POST", &more[..1]), ("DELETE", &more[..])] {
            let reply = fixture
                .http(0)
                .await
                .send(method, "/", &any_version(&ada, more))
                .await;
            reply.assert_error(404, NO_SESSION);
        }
        assert_eq!(fixture.post(0, &ada.headers(&more[..1])).await.id(), id);
    });
}
