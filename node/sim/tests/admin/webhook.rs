//! Tests of the signed webhook that reports calls waiting for a worker, and the events of sessions (O-WHY-3).

use crate::admin::support::{ONE_NODE, text};
use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::{Request, Response, StatusCode};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pontoon_net::socket::TcpListener;
use pontoon_sim::{Client, Cluster, Function, Sidecar, Sim, millis, run, secs};
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

const SECRET: [u8; 32] = [7; 32];

const PORT: u16 = 8080;

/// A request with a valid signature.
#[derive(Debug)]
struct Message {
    /// Since the start of the run.
    received_at: Duration,
    id: String,
    kind: Value,
    path: String,
    data: Value,
}

/// Verifies the signature as the Standard Webhooks specification defines it.
async fn verify(sim: &Sim, request: Request<Incoming>) -> Message {
    let (parts, body) = request.into_parts();
    let body = body.collect().await.expect("a body").to_bytes();
    let header = |name| parts.headers[name].to_str().expect("ASCII");
    let signature = header("webhook-signature")
        .strip_prefix("v1,")
        .expect("version 1");
    let prefix = format!("{}.{}.", header("webhook-id"), header("webhook-timestamp"));
    let key = hmac::Key::new(hmac::HMAC_SHA256, &SECRET);
    assert_eq!(
        signature,
        STANDARD.encode(hmac::sign(&key, &[prefix.as_bytes(), &body].concat()))
    );
    let mut json: Value = serde_json::from_slice(&body).expect("JSON");
    Message {
        id: header("webhook-id").to_owned(),
        kind: json["type"].take(),
        received_at: sim.elapsed(),
        path: parts.uri.path().to_owned(),
        data: json["data"].take(),
    }
}

/// Starts a receiver on the machine of the test. It responds to the first request with 500, and to later ones with 204.
fn start_receiver(sim: &Sim) -> Arc<Mutex<Vec<Message>>> {
    let listener = TcpListener::bind(sim.process().machine().address(PORT)).expect("a free port");
    let messages: Arc<Mutex<Vec<Message>>> = Arc::default();
    let process = sim.process();
    let sim = sim.clone();
    let received = Arc::clone(&messages);
    process.spawn(async move {
        let sim = &sim;
        let received = &received;
        let respond = |request| async move {
            let message = verify(sim, request).await;
            let mut received = received.lock();
            let status = if received.is_empty() {
                StatusCode::INTERNAL_SERVER_ERROR
            } else {
                StatusCode::NO_CONTENT
            };
            received.push(message);
            Response::builder().status(status).body(String::new())
        };
        while let Ok((stream, _)) = listener.accept().await {
            http1::Builder::new()
                .serve_connection(TokioIo::new(stream), service_fn(respond))
                .await
                .ok();
        }
    });
    messages
}

/// Starts a cluster whose webhook is at [`PORT`].
async fn start_cluster(sim: &Sim, layout: &[(&str, &str)], events: &[&str]) -> Cluster {
    let secret_file = sim.directory().join("webhook-secret");
    std::fs::write(&secret_file, format!("whsec_{}\n", STANDARD.encode(SECRET)))
        .expect("a writable directory");
    let url = format!(
        "http://{}/scale/{{function_version_id}}",
        sim.process().machine().address(PORT)
    );
    let cluster = Cluster::new(sim, layout);
    cluster
        .set("webhook.url", url)
        .set("webhook.secret_file", &*secret_file.to_string_lossy());
    if !events.is_empty() {
        cluster.set("webhook.events", events.to_vec());
    }
    cluster.start_all().await;
    cluster
}

#[test]
fn o_why_3_named_events_arrive_once_in_order_and_a_repeat_has_the_same_id() {
    run(async |sim| {
        let messages = start_receiver(&sim);
        let cluster = start_cluster(
            &sim,
            &Cluster::THREE_REGIONS,
            &["session.opened", "session.ended", "session.failed"],
        )
        .await;
        let function = Function::create(
            &cluster,
            "lab",
            &["--slots=1", "--protect=1m", "--wait=800ms"],
        )
        .await;
        let gus = function.for_user(&cluster, "gus").await;
        Sidecar::attach(&cluster, &function, "gpu", "us-west", &[]).await;
        let client = Client::new(&sim);
        let node = cluster.node("us-east-1");
        let id = client
            .sum(&node, &gus, &[("x-pontoon-session", "room")])
            .await
            .session();
        sim.advance(secs(3)).await;
        assert!(!client.sum(&node, &gus, &[]).await.is_ok());
        sim.advance(secs(3)).await;
        node.admin(&["session", "end", &id]).await;
        sim.advance(secs(30)).await;

        let mut messages = messages.lock();
        messages.retain(|one| one.kind != "version.waiting");
        let [rejected, opened, failed, ended] = &messages[..] else {
            panic!("{messages:#?}")
        };
        assert_eq!(
            [opened, failed, ended].map(|one| text(&one.kind)),
            ["session.opened", "session.failed", "session.ended"]
        );
        assert!(rejected.id == opened.id && rejected.data == opened.data && opened.id != ended.id);
        for message in [opened, ended] {
            let fields = ["request_id", "name", "user", "function", "worker"];
            assert_eq!(
                fields.map(|field| text(&message.data[field])),
                [&id, "room", "gus", "lab", "gpu"]
            );
        }
        assert_eq!(
            [&ended.data["reason"], &failed.data["cause"]],
            ["operator", "busy"]
        );
    });
}

#[test]
fn o_why_3_status_warns_at_every_node_while_deliveries_fail() {
    run(async |sim| {
        let cluster = start_cluster(&sim, &Cluster::ONE_REGION, &[]).await;
        let function = Function::create(&cluster, "idle", &["--slots=1", "--wait=5m"]).await;
        let connection = Client::new(&sim).connect(&cluster.node("n1")).await;
        let _waiting = connection.sum(&function.headers(&[]), 1);
        let await_warning = async |is_shown| {
            for node in cluster.nodes() {
                let check = async || {
                    (node
                        .admin(&["status"])
                        .await
                        .to_string()
                        .contains("webhook")
                        == is_shown)
                        .then_some(())
                        .ok_or(is_shown)
                };
                sim.retry(secs(60), "the warning", check).await;
            }
        };
        await_warning(true).await;
        start_receiver(&sim);
        await_warning(false).await;
    });
}

#[test]
fn webhook_reports_waiting_calls_and_retries_after_an_error() {
    run(async |sim| {
        let messages = start_receiver(&sim);
        let cluster = start_cluster(&sim, &ONE_NODE, &[]).await;
        let function = Function::create(&cluster, "idle", &["--slots", "1", "--wait", "8s"]).await;

        let client = Client::new(&sim);
        let start = sim.elapsed();
        let response = client
            .http1(
                cluster.node("n1").address("client"),
                "GET",
                "/",
                &function.headers(&[]),
                "",
            )
            .await;
        assert_eq!(response.expect("a response").status(), 504);
        let end = sim.elapsed();
        assert_eq!((end - start).as_secs(), 8);
        sim.advance(secs(15)).await;

        let messages = messages.lock();
        let [failed, retried, last] = &messages[..] else {
            panic!("{messages:#?}")
        };
        for (message, waiting) in [(failed, 1), (retried, 1), (last, 0)] {
            assert_eq!(message.kind, "version.waiting");
            assert_eq!(message.path, format!("/scale/{}", function.version));
            assert_eq!(text(&message.data["function_version_id"]), function.version);
            assert_eq!(message.data["waiting"], waiting);
        }
        // The node checks its queues once per second, and retries at the first check after a backoff of 1 s.
        let period = secs(1);
        let transit = millis(50);
        assert!(failed.received_at <= start + period + transit, "{failed:?}");
        let backoff = retried.received_at - failed.received_at;
        assert!(
            (period..=2 * period + transit).contains(&backoff),
            "{backoff:?}"
        );
        assert!(
            retried.data["waited_ms"].as_u64() >= Some(1000),
            "{retried:?}"
        );
        assert!(last.received_at <= end + period + transit, "{last:?}");
    });
}
