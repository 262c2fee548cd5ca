//! End-to-end test of OIDC tokens, with an identity provider that the nodes reach over TLS.

use crate::support::cluster::{self, Cluster};
use crate::support::raw::{self, Answer};
use crate::support::{ops, turn};
use pontoon_testing::{Algorithm, Ca, FailureMode, Issuer, SigningKey};
use serde_json::Value;
use std::fs;

/// Opens a session of the demo function with `x-nvcf-absorb`, and ends it. Returns the response to the open.
fn visit(cluster: &Cluster, region: &str, credential: &str) -> Answer {
    let address = cluster.client_address(region);
    let bearer = format!("Bearer {credential}");
    let headers = [
        ("authorization", bearer.as_str()),
        ("function-id", cluster.ready().function_id.as_str()),
        ("x-nvcf-absorb", "true"),
    ];
    let answer = raw::exchange(address, "POST", "/", &headers);
    if answer.status == 200 {
        let id = [("nvcf-reqid", answer.header("nvcf-reqid"))];
        let ended = raw::exchange(address, "DELETE", "/", &[&headers[..], &id].concat());
        assert_eq!(ended.status, 200, "{ended:?}");
    }
    answer
}

#[track_caller]
fn refused(answer: &Answer, status: u16, text: &str) {
    assert_eq!((answer.status.as_u16(), answer.text()), (status, text));
}

/// Asserts that no log or metric of the cluster contains any of these secrets.
#[track_caller]
fn appear_nowhere(cluster: &Cluster, secrets: &[&str]) {
    let logs = fs::read_dir(cluster.data().join("logs")).expect("logs");
    let mut texts: Vec<String> = logs
        .flatten()
        .map(|log| fs::read_to_string(log.path()).unwrap_or_default())
        .collect();
    assert!(
        texts.iter().any(|text| text.contains("fault=")),
        "no call is in a log"
    );
    for node in &cluster.ready().nodes {
        let (_, page) = ops::page(&node.ops, "/metrics").expect("metrics");
        texts.push(page);
    }
    for secret in secrets {
        assert!(secret.len() > 10);
        assert!(!texts.iter().any(|text| text.contains(secret)), "{secret}");
    }
}

#[test]
fn c_key_3_an_identity_providers_tokens_open_sessions_on_every_node_while_they_are_trusted() {
    let _turn = turn();
    let ca = Ca::new();
    let first = SigningKey::new("first", Algorithm::Rs256);
    let second = SigningKey::new("second", Algorithm::Es256);
    let issuer = Issuer::start_tls(vec![first.clone()], &ca);
    let folder = cluster::folder();
    let pem = ca.pem();
    let trusted = [("SSL_CERT_FILE", pem.to_str().expect("a path"))];
    let cluster = Cluster::start_with(&folder, &["--slots", "64"], &trusted);
    let good = first.sign(&issuer.claims("alice", "calls"));
    refused(
        &visit(&cluster, "us-east", &good),
        401,
        "invalid credential",
    );

    let tenant = cluster.ready().tenant.as_str();
    let of = ["--issuer", issuer.url.as_str(), "--audience", "calls"];
    let trust = |verb| cluster.ask(&[&["tenant", verb, tenant], &of[..]].concat());
    let trusted = trust("trust");
    assert_eq!(
        (&trusted["issuer"], &trusted["problem"]),
        (&issuer.url.as_str().into(), &"".into())
    );
    let slash = format!("{}/", issuer.url);
    let slip = [
        "tenant",
        "trust",
        tenant,
        "--issuer",
        &slash,
        "--audience",
        "calls",
        "--dry-run",
    ];
    let slip = cluster.ask(&slip);
    let why = slip["problem"].as_str().expect("text");
    assert!(why.contains("use that issuer in the trust"), "{why}");
    for region in ["us-east", "eu-central"] {
        assert_eq!(visit(&cluster, region, &good).status, 200);
    }
    let wrong_audience = first.sign(&issuer.claims("alice", "others"));
    let mut old = issuer.claims("alice", "calls");
    old["exp"] = Value::from(1_000_000_000);
    let expired = first.sign(&old);
    let stranger = Issuer::start(vec![first.clone()]);
    let other_issuer = first.sign(&stranger.claims("alice", "calls"));
    for wrong in [&wrong_audience, &expired, &other_issuer] {
        refused(
            &visit(&cluster, "us-east", wrong),
            401,
            "invalid credential",
        );
    }
    assert_eq!(stranger.asked(), Vec::<String>::new(), "nobody trusts it");

    // The provider rotates its key, and then goes down.
    issuer.publish(vec![second.clone()]);
    let later = second.sign(&issuer.claims("bob", "calls"));
    assert_eq!(visit(&cluster, "us-east", &later).status, 200);
    issuer.set(FailureMode::Down);
    assert_eq!(visit(&cluster, "us-east", &later).status, 200);
    let another = second.sign(&issuer.claims("carol", "calls"));
    assert_eq!(visit(&cluster, "us-east", &another).status, 200);
    let unknown = SigningKey::new("third", Algorithm::EdDsa).sign(&issuer.claims("dave", "calls"));
    let unchecked = "the credential can't be checked at present";
    refused(&visit(&cluster, "us-east", &unknown), 503, unchecked);

    trust("distrust");
    refused(
        &visit(&cluster, "us-east", &later),
        401,
        "invalid credential",
    );
    appear_nowhere(
        &cluster,
        &[
            &good,
            &wrong_audience,
            &expired,
            &other_issuer,
            &later,
            &unknown,
        ],
    );
}
