//! Tests of `pontoon function share`, which lets another tenant (a guest) call a function: separate sessions, the guest's
//! limits, and unsharing.

use crate::calls::support::{
    ABSORB, Fixture, Headers, NO_FUNCTION, NO_SESSION, ONE_NODE, any_version, text, with_credential,
};
use futures::future::join_all;
use pontoon_sim::{Cluster, Connection, ECHO, Function, run};
use serde_json::{Value, json};
use tonic::Code;

const POLICY: [&str; 4] = ["--slots", "20", "--window", "60s"];

/// Creates the tenant `guest`, and returns the function with its key. It does not share the function.
pub async fn guest(fixture: &Fixture, function: &Function) -> Function {
    let tenant = text(&fixture.admin(&["tenant", "create", "guest"]).await["id"]);
    let key = fixture.client_key(&tenant, "guest").await;
    Function {
        tenant,
        key_id: key.id,
        ..with_credential(function, &key.secret)
    }
}

/// Runs `function share` or `function unshare`, and returns the guests.
async fn command(fixture: &Fixture, verb: &str, options: &[&str]) -> Value {
    let arguments = [&["function", verb, "owner", "--tenant", "guest"], options].concat();
    fixture.admin(&arguments).await["shared_with"].take()
}

async fn assert_not_found(connections: &[Connection], headers: Headers<'_>, details: &str) {
    for response in join_all(
        connections
            .iter()
            .map(|connection| connection.sum(headers, 1)),
    )
    .await
    {
        response.assert_error(Code::NotFound, details);
    }
}

#[test]
fn c_err_6_guest_and_owner_have_separate_sessions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let (owner, sidecar) = fixture.serve("owner", &POLICY).await;
        let guest = guest(&fixture, &owner).await;
        let connections = join_all((0..3).map(|node| fixture.connect(node))).await;
        assert_not_found(&connections, &guest.headers(&[]), NO_FUNCTION).await;
        command(&fixture, "share", &["--dry-run"]).await;
        assert_not_found(&connections, &any_version(&guest, &[]), NO_FUNCTION).await;

        // All nodes have applied the change when the command returns.
        assert_eq!(command(&fixture, "share", &[]).await, json!([guest.tenant]));
        let responses = join_all(
            connections
                .iter()
                .map(|connection| connection.sum(&guest.headers(&[]), 1)),
        )
        .await;
        assert!(responses.iter().all(|response| response.sum() == 1));
        assert!(
            sidecar
                .worker
                .received()
                .iter()
                .all(|call| call.headers["nvcf-ncaid"] == guest.tenant)
        );
        let of_guest = responses[0].session();
        let session = fixture.session(&of_guest).await;
        assert_eq!(session["tenant_id"], guest.tenant);
        assert_eq!(session["function_id"], owner.function);

        let of_owner = connections[0].sum(&owner.headers(&[]), 1).await.session();
        assert!(
            responses
                .iter()
                .all(|response| response.session() != of_owner)
        );
        for (caller, id) in [(&owner, &of_guest), (&guest, &of_owner)] {
            assert_not_found(
                &connections,
                &caller.headers(&[("nvcf-reqid", id)]),
                NO_SESSION,
            )
            .await;
            let headers = caller.headers(&[("nvcf-reqid", id), ABSORB]);
            fixture
                .http(2)
                .await
                .send("DELETE", "/", &headers)
                .await
                .assert_error(404, NO_SESSION);
            assert_eq!(fixture.session(id).await["state"], "bound");
        }
    });
}

#[test]
fn guest_sessions_count_against_the_guests_limit() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let (owner, _) = fixture.serve("owner", &POLICY).await;
        let guest = guest(&fixture, &owner).await;
        command(&fixture, "share", &[]).await;
        fixture
            .admin(&["tenant", "limit", "guest", "--sessions", "1"])
            .await;
        for (caller, status) in [(&guest, 200), (&guest, 429), (&owner, 200)] {
            assert_eq!(fixture.open(0, &caller.headers(&[])).await.status, status);
        }
    });
}

#[test]
fn c_err_5_unsharing_rejects_new_calls_and_keeps_streams_and_sessions() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let (owner, _) = fixture.serve("owner", &POLICY).await;
        let guest = guest(&fixture, &owner).await;
        command(&fixture, "share", &[]).await;
        let connections = join_all((0..3).map(|node| fixture.connect(node))).await;
        let id = connections[0].sum(&guest.headers(&[]), 1).await.session();
        let by_id = guest.headers(&[("nvcf-reqid", &id)]);
        let mut stream = connections[0].start(ECHO, &guest.headers(&[]));
        assert_eq!(stream.exchange("before").await.as_deref(), Some("before"));

        assert_eq!(command(&fixture, "unshare", &[]).await, json!([]));
        for headers in [&guest.headers(&[]), &any_version(&guest, &[]), &by_id] {
            assert_not_found(&connections, headers, NO_FUNCTION).await;
        }
        assert_eq!(stream.exchange("after").await.as_deref(), Some("after"));
        assert_eq!(connections[0].sum(&owner.headers(&[]), 1).await.sum(), 1);

        command(&fixture, "share", &[]).await;
        let resumed = connections[1].sum(&by_id, 1).await;
        assert_eq!((resumed.session(), resumed.sum()), (id.clone(), 2));
    });
}
