//! Tests of calls with external credentials: an identity provider's tokens, and keys that NVIDIA Cloud Functions (the
//! *authority*) validates.

use super::world::{F, NEW, Plan, V, World};
use pontoon_auth::Authority;
use pontoon_net::external::ExternalServer;
use pontoon_raft::catalog::command::TrustedParty;
use pontoon_testing::{Algorithm, AuthorityServer, Issuer, SigningKey};
use serde_json::json;
use std::sync::atomic::Ordering;
use std::time::Duration;

#[tokio::test]
async fn c_key_3_and_h_7_a_token_of_a_trusted_issuer_calls_for_its_tenant_with_its_subject() {
    let key = SigningKey::new("one", Algorithm::Es256);
    let issuer = Issuer::start(vec![key.clone()]);
    let party = TrustedParty::Issuer {
        issuer: issuer.url.clone(),
        audience: "calls".to_owned(),
    };
    let world = World::with(Plan {
        parties: vec![party],
        ..Plan::default()
    });
    let world = world.await;
    let client = world.connect().await;
    let token = key.sign(&issuer.claims("alice@example.com", "calls"));
    let answer = client.with_key(&token).unary(&[]).await;
    assert_eq!(
        answer.fault(),
        ("0", ""),
        "another node was just told to trust it"
    );
    let head = world.sessions.seen.last_head();
    assert_eq!(head.headers()["nvcf-sub"], "alice@example.com");
    assert!(!head.headers().contains_key("authorization"));

    let refused = ("16", "invalid credential");
    let mut both = issuer.claims("alice", "calls");
    both["aud"] = json!(["calls", "others"]);
    let good = client.with_key(&key.sign(&both)).unary(&[]).await;
    assert_eq!(good.fault(), ("0", ""));
    for claims in [
        issuer.claims("alice", "others"),
        json!({"iss": "https://id.example", "sub": "alice", "aud": "calls", "exp": 1}),
    ] {
        let answer = client.with_key(&key.sign(&claims)).unary(&[]).await;
        assert_eq!(answer.fault(), refused);
    }
    // A credential that is not a token is rejected without a catalog read.
    let reads = world.catalog.reads.load(Ordering::Relaxed);
    for garbage in ["nvapi-1234", "a.b.c", "e30.e30.e30"] {
        let answer = client.with_key(garbage).unary(&[]).await;
        assert_eq!(answer.fault(), refused);
    }
    assert_eq!(world.catalog.reads.load(Ordering::Relaxed), reads);
}

#[tokio::test]
async fn c_key_4_another_systems_credential_calls_for_the_tenant_that_trusts_its_account() {
    let server = AuthorityServer::start("of-the-node");
    server.allow(&[&V.to_string()]);
    server.know("nvapi-alice", Ok(("nca-1", "alice")));
    server.know("nvapi-eve", Ok(("nca-2", "eve")));
    let token = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(token.path(), "of-the-node").unwrap();
    let authority = Authority::new(pontoon_auth::AuthoritySettings {
        endpoint: ExternalServer::parse(&server.url, false).unwrap(),
        credential_file: token.path().to_owned(),
        timeout: Duration::from_secs(5),
        cache: Duration::from_secs(600),
    });
    let world = World::with(Plan {
        parties: vec![TrustedParty::Account("nca-1".to_owned())],
        authority: Some(authority),
        ..Plan::default()
    });
    let world = world.await;
    let client = world.connect().await;
    let mut alice = client.with_key("nvapi-alice");
    assert_eq!(alice.unary(&[]).await.fault(), ("0", ""));
    let head = world.sessions.seen.last_head();
    assert_eq!(head.headers()["nvcf-sub"], "alice");
    // The authority has not approved this version, so the catalog's knowledge of it doesn't matter.
    let new = NEW.to_string();
    let answer = alice.unary(&[("function-version-id", &new)]).await;
    assert_eq!(answer.fault(), ("5", "function not found"));
    let answer = alice.unary(&[("function-id", "")]).await;
    assert_eq!(answer.fault().0, "3", "it can't be judged without one");

    let refused = client.with_key("nvapi-eve").unary(&[]).await;
    assert_eq!(refused.fault(), ("7", "not authorized to invoke function"));
    let refused = client.with_key("nvapi-nobody").unary(&[]).await;
    assert_eq!(refused.fault(), ("16", "invalid credential"));
    assert_eq!(server.asked()[0].function_id, F.to_string());
}
