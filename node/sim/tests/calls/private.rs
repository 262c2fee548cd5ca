//! Tests of private sessions, which only their owners may resume or end (C-RSM-9).

use crate::calls::support::{
    ABSORB, Authority, Fixture, Headers, Http, NO_SESSION, Provider, Reply, any_version, cookie,
    trust, with_credential,
};
use pontoon_sim::{Cluster, Function, SUM, run};
use serde_json::json;

/// A caller of the tenant, with two credentials that both identify it.
struct Owner {
    kind: &'static str,
    first: Function,
    second: Function,
}

/// Callers of every kind. Most have the subject `ada`, which must not make them one owner.
async fn owners(fixture: &Fixture, function: &Function, authority: &Authority) -> Vec<Owner> {
    let tenant = function.tenant.as_str();
    let mut owners = Vec::new();
    let mut add = |kind, first: &str, second: &str| {
        let [first, second] =
            [first, second].map(|credential| with_credential(function, credential));
        owners.push(Owner {
            kind,
            first,
            second,
        });
    };
    let key = async |subject: &str| fixture.client_key(tenant, subject).await;
    for (kind, subject) in [("key", "ada"), ("key of bob", "bob")] {
        add(kind, &key(subject).await.secret, &key(subject).await.secret);
    }
    let unnamed = key("").await;
    for (kind, key) in [
        ("key without subject", &unnamed),
        ("second key without subject", &key("").await),
        ("key with a key id as subject", &key(&unnamed.id).await),
    ] {
        add(kind, &key.secret, &key.secret);
    }

    let [first, second, namesake] = [(); 3].map(|()| Provider::start(&fixture.sim));
    let file = fixture.file("namesake.json", &namesake.jwks());
    fixture
        .admin(&trust(tenant, &first.url, "calls", &[]))
        .await;
    fixture
        .admin(&trust(tenant, &second.url, "calls", &[]))
        .await;
    fixture
        .admin(&trust(tenant, &first.url, "own", &["--jwks-file", &file]))
        .await;
    for (kind, provider, subject, claims) in [
        ("token", &first, "ada", json!({})),
        ("token of bob", &first, "bob", json!({})),
        ("token of another issuer", &second, "ada", json!({})),
        (
            "token of a namesake",
            &namesake,
            "ada",
            json!({"iss": first.url, "aud": "own"}),
        ),
    ] {
        // ECDSA signatures are random, so these tokens differ.
        let [one, two] = [(); 2].map(|()| provider.token(subject, claims.clone()));
        add(kind, &one, &two);
    }

    for (kind, account, subject) in [
        ("account", "one", "ada"),
        ("account of bob", "one", "bob"),
        ("another account", "two", "ada"),
    ] {
        fixture
            .admin(&["tenant", "trust", tenant, "--account", account])
            .await;
        let keys = [1, 2].map(|number| format!("nvapi-{account}-{subject}-{number}"));
        for key in &keys {
            authority.accept(key, account, subject);
        }
        add(kind, &keys[0], &keys[1]);
    }
    owners
}

async fn get(connection: &Http, headers: Headers<'_>) -> Reply {
    connection.send("GET", SUM, headers).await
}

/// Asserts that a caller with these headers can neither use, find nor end a session.
async fn assert_hidden(connection: &Http, id: &str, caller: Headers<'_>, case: &str) {
    let cookie = cookie(id);
    let by_id = ("nvcf-reqid", id);
    let by_cookie = ("cookie", cookie.as_str());
    for (method, more) in [
        ("GET", &[by_id][..]),
        ("POST", &[by_id, ABSORB]),
        ("DELETE", &[by_id, ABSORB]),
        ("DELETE", &[by_cookie, ABSORB]),
    ] {
        let reply = connection.send(method, SUM, &[caller, more].concat()).await;
        assert_eq!(
            (reply.status, &*reply.body),
            (404, NO_SESSION),
            "{case}: {method} {more:?}"
        );
    }
    // A cookie that names none of the caller's sessions is either ignored or rejected (C-RID-4).
    let reply = get(connection, &[caller, &[by_cookie]].concat()).await;
    assert!(reply.status == 404 || reply.id() != id, "{case}");
}

#[test]
fn c_rsm_9_only_owner_resumes_or_ends_private_session() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let authority = Authority::start(&cluster);
        let fixture = Fixture::start_configured(cluster).await;
        let (function, _) = fixture
            .serve("acme", &["--private", "--slots", "256", "--idle", "10m"])
            .await;
        let owners = owners(&fixture, &function, &authority).await;

        // All callers share these connections, as behind a gateway.
        let opening = fixture.http(0).await;
        let remote = fixture.http(2).await;
        let mut ids = Vec::new();
        for owner in &owners {
            ids.push(get(&opening, &owner.first.headers(&[])).await.id());
        }
        for (owner, id) in owners.iter().zip(&ids) {
            assert_eq!(
                get(&opening, &owner.first.headers(&[])).await.id(),
                *id,
                "{} keeps its pin",
                owner.kind
            );
            for other in owners.iter().filter(|other| other.kind != owner.kind) {
                let case = format!("{} against {}", other.kind, owner.kind);
                for connection in [&opening, &remote] {
                    assert_hidden(connection, id, &other.first.headers(&[]), &case).await;
                }
            }
        }

        for (owner, id) in owners.iter().zip(&ids) {
            let third = fixture.http(1).await;
            let cookie = cookie(id);
            let by_id = ("nvcf-reqid", id.as_str());
            for (connection, header) in [(&remote, by_id), (&third, ("cookie", &cookie))] {
                assert_eq!(
                    get(connection, &owner.second.headers(&[header])).await.id(),
                    *id,
                    "{}",
                    owner.kind
                );
            }
            // The owner's resume has not opened the session to the connection's other callers.
            let other = owners
                .iter()
                .find(|other| other.kind != owner.kind)
                .expect("an owner");
            assert_hidden(&third, id, &other.first.headers(&[]), owner.kind).await;
            assert_eq!(
                third
                    .send("DELETE", "/", &owner.second.headers(&[by_id, ABSORB]))
                    .await
                    .status,
                200
            );
        }
    });
}

#[test]
fn c_rsm_9_private_version_does_not_affect_other_versions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (shared, _) = fixture.serve("acme", &["--slots", "8", "--shared"]).await;
        let private = shared
            .add_version(&fixture.cluster, &["--private", "--slots", "8"])
            .await;
        fixture.attach(&private, "private").await;
        let bob = with_credential(&shared, &fixture.client_key("acme", "bob").await.secret);
        let visible = fixture.post(0, &shared.headers(&[])).await.id();
        let hidden = fixture.post(0, &private.headers(&[])).await.id();
        for (index, node) in fixture.nodes.iter().enumerate() {
            let connection = fixture.http(index).await;
            assert_eq!(
                get(&connection, &any_version(&bob, &[("nvcf-reqid", &visible)]))
                    .await
                    .id(),
                visible
            );
            assert_hidden(&connection, &hidden, &any_version(&bob, &[]), &node.name).await;
        }
    });
}
