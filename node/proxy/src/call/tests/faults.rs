//! Tests of rejected calls: their errors, the order of the checks, and which rejections need a linearizable read.

use super::world::{F, NEW, Plan, World, until};
use pontoon_proto::fault::Fault;
use pontoon_proto::key::{self, KeyClass};
use pontoon_raft::catalog::command::Version;
use std::sync::atomic::Ordering;

#[tokio::test]
async fn c_key_1_the_credential_comes_first_then_the_function_then_the_rest() {
    let world = World::new().await;
    let mut client = world.connect().await;
    let mut bad = vec![
        ("authorization", "nonsense"),
        ("function-id", ""),
        ("function-version-id", "nope"),
    ];
    let status = "16";
    let text = "no authorization was passed in the metadata";
    assert_eq!(client.unary(&bad).await.fault(), (status, text));
    bad[0].1 = "Bearer garbage";
    assert_eq!(
        client.unary(&bad).await.fault(),
        ("16", "invalid credential")
    );
    bad.remove(0);
    let text = "no function-id was passed in the metadata";
    assert_eq!(client.unary(&bad).await.fault(), ("3", text));
    bad[0].1 = "no\tname";
    assert_eq!(
        client.unary(&bad).await.fault(),
        ("3", "malformed function-id")
    );
    bad.remove(0);
    let text = "malformed function-version-id";
    assert_eq!(client.unary(&bad).await.fault(), ("3", text));
    assert!(world.sessions.events().is_empty());
}

#[tokio::test]
async fn c_err_1_plain_http_gets_a_status_and_a_challenge() {
    let world = World::new().await;
    let mut client = world.connect().await;
    let request = http::Request::builder().uri("http://gateway.test/");
    let answer = client.send(request, b"").await.unwrap();
    assert_eq!(answer.head.status(), 401);
    assert_eq!(answer.get("www-authenticate"), "Bearer");
    assert_eq!(answer.get("cache-control"), "no-store");
    assert_eq!(answer.body, "no authorization was passed in the metadata");
}

#[tokio::test]
async fn c_err_2_and_h_7_unknown_key_is_rejected_only_after_a_catalog_read() {
    let world = World::new().await;
    let client = world.connect().await;
    let answer = client.with_key(&world.keys.fresh).unary(&[]).await;
    assert_eq!(
        answer.get("grpc-status"),
        "0",
        "another node has just made it"
    );
    assert_eq!(world.catalog.reads.load(Ordering::Relaxed), 1);

    let nobody = key::mint(KeyClass::Client, [99; key::RANDOM_LEN]);
    let answer = client.with_key(nobody.expose()).unary(&[]).await;
    assert_eq!(answer.fault(), ("16", "invalid credential"));
    assert_eq!(world.catalog.reads.load(Ordering::Relaxed), 2);

    let answer = client.with_key("pnt_c_mistyped").unary(&[]).await;
    assert_eq!(answer.fault(), ("16", "invalid credential"));
    assert_eq!(world.catalog.reads.load(Ordering::Relaxed), 2, "unasked");
}

#[tokio::test]
async fn h_7_c_rsm_4_session_of_a_version_unknown_to_the_replica_is_resumed() {
    let world = World::new().await;
    let mut client = world.connect().await;
    let version = NEW.0.to_string();
    let opened = client.unary(&[("function-version-id", &version)]).await;
    let session = opened.session();
    let mut other = world.connect().await;
    let answer = other.unary(&[("nvcf-reqid", &session.to_string())]).await;
    assert_eq!(answer.fault(), ("0", ""));
    assert_eq!(answer.session(), session);
}

#[tokio::test]
async fn c_err_3_a_scope_that_does_not_cover_the_function() {
    let world = World::new().await;
    let client = world.connect().await;
    let answer = client.with_key(&world.keys.scoped).unary(&[]).await;
    assert_eq!(answer.fault(), ("7", "not authorized to invoke function"));
}

#[tokio::test]
async fn c_err_5_a_function_that_the_tenant_does_not_have() {
    let world = World::new().await;
    let mut client = world.connect().await;
    let text = ("5", "function not found");
    let answer = client.with_key(&world.keys.stranger).unary(&[]).await;
    assert_eq!(answer.fault(), text);
    let other = uuid::Uuid::from_bytes([9; 16]).to_string();
    assert_eq!(client.unary(&[("function-id", &other)]).await.fault(), text);
    let headers = [("function-version-id", &*other)];
    assert_eq!(client.unary(&headers).await.fault(), text);
    // A version of another function counts as unknown.
    let of_g = "3f3f3f3f-3f3f-3f3f-3f3f-3f3f3f3f3f3f";
    let headers = [("function-version-id", of_g)];
    assert_eq!(client.unary(&headers).await.fault(), text);
    assert_eq!(world.catalog.reads.load(Ordering::Relaxed), 4);
}

#[tokio::test(start_paused = true)]
async fn c_err_7_no_worker_within_the_deadline() {
    pontoon_testing::advance_time_when_idle();
    let world = World::with(Plan {
        opens: 0,
        policy: Version {
            wait_ms: 200,
            ..super::world::standard_version()
        },
        ..Plan::default()
    })
    .await;
    let mut client = world.connect().await;
    let text = ("4", "failed to establish link to worker");
    assert_eq!(client.unary(&[("grpc-timeout", "50m")]).await.fault(), text);
    assert_eq!(client.unary(&[("grpc-timeout", "1H")]).await.fault(), text);
}

#[tokio::test]
async fn c_err_8_full_queue_sets_retry_after() {
    let world = World::new().await;
    let mut client = world.connect().await;
    world
        .sessions
        .fail_opens
        .lock()
        .unwrap()
        .push(Fault::RateExceeded);
    let answer = client.unary(&[]).await;
    assert_eq!(answer.fault(), ("8", "exceeded rate limit"));
    assert_eq!(answer.get("retry-after"), "1");
    assert_eq!(answer.get("nvcf-reqid"), "", "it is bound to nothing");
}

#[tokio::test]
async fn c_err_11_unknown_key_or_function_without_quorum_is_unavailable() {
    let world = World::new().await;
    world.catalog.reachable.store(false, Ordering::Relaxed);
    let mut client = world.connect().await;
    let text = ("14", "session directory unavailable");
    let fresh = client.with_key(&world.keys.fresh).unary(&[]).await;
    assert_eq!(fresh.fault(), text);
    assert_eq!(fresh.get("retry-after"), "1");
    let other = uuid::Uuid::from_bytes([9; 16]).to_string();
    assert_eq!(client.unary(&[("function-id", &other)]).await.fault(), text);
    assert_eq!(
        client.unary(&[]).await.get("grpc-status"),
        "0",
        "known: unasked"
    );
}

#[tokio::test]
async fn c_err_14_connect_is_not_supported() {
    let world = World::new().await;
    let mut client = world.connect().await;
    let request = http::Request::builder()
        .method("CONNECT")
        .uri("example.com:443");
    let answer = client.send(request, b"").await.unwrap();
    assert_eq!(answer.head.status(), 501);
    assert_eq!(answer.body, "not supported");
}

#[tokio::test]
async fn rejected_calls_are_all_counted_but_their_log_is_limited() {
    let world = World::new().await;
    let mut client = world.connect().await;
    for _ in 0..100 {
        let request = http::Request::builder().uri("http://gateway/");
        assert_eq!(client.send(request, b"").await.unwrap().head.status(), 401);
    }
    until("all are counted", || {
        let mut faults = world.counters.faults();
        faults.any(|(fault, count)| fault == Fault::NoCredential && count == 100)
    })
    .await;
    // The log is limited to three lines a second, and these calls take milliseconds.
    assert!(world.counters.calls_unlogged.get() > 0);
}

#[tokio::test]
async fn c_hlt_health_and_info_are_served_locally_without_a_credential() {
    let world = World::new().await;
    let mut client = world.connect().await;
    let get = |path: &str| http::Request::builder().uri(format!("http://gateway.test{path}"));
    let answer = client.send(get("/info"), b"").await.unwrap();
    assert_eq!(answer.get("content-type"), "application/json");
    assert_eq!(
        client
            .send(get("/health"), b"")
            .await
            .unwrap()
            .head
            .status(),
        200
    );
    let check = get("/grpc.health.v1.Health/Check")
        .method("POST")
        .header("content-type", "application/grpc");
    let answer = client.send(check, &[0, 0, 0, 0, 0]).await.unwrap();
    assert_eq!(answer.body[..], [0, 0, 0, 0, 2, 8, 1]);
    assert_eq!(answer.trailers["grpc-status"], "0");

    let with_function = get("/health").header("function-id", F.to_string());
    let answer = client.send(with_function, b"").await.unwrap();
    assert_eq!(answer.head.status(), 401, "this one goes to a worker");
}

#[tokio::test]
async fn faults_are_counted_by_their_label() {
    let world = World::new().await;
    let mut client = world.connect().await;
    client.unary(&[("authorization", "")]).await;
    client.unary(&[("authorization", "Bearer x")]).await;
    client.unary(&[("authorization", "Bearer x")]).await;
    super::world::until("all are counted", || {
        let count = |wanted| {
            let mut all = world.counters.faults();
            all.find(|(fault, _)| *fault == wanted).unwrap().1
        };
        count(Fault::NoCredential) == 1 && count(Fault::InvalidCredential) == 2
    })
    .await;
}
