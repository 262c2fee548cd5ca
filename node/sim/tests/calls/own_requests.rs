//! Tests that Pontoon's own requests don't harm the servers that are known to suffer from them (K-OWN-1).

use crate::calls::support::{Fixture, HOLD, Llm, ONE_NODE, bearer_only, serve};
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::Full;
use hyper::body::Incoming;
use parking_lot::Mutex;
use pontoon_sim::{Function, Sidecar, Worker, millis, run, secs};
use serde_json::json;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;

const AUTO: [&str; 4] = ["--api", "openai", "--models", "auto"];
const CHAT: &str = "/v1/chat/completions";

/// A server with fixed responses to `GET`. A `POST` with [`HOLD`] takes a minute.
#[derive(Clone, Default)]
struct Server {
    /// The delay and the body for each path.
    pages: Arc<Mutex<BTreeMap<&'static str, (Duration, String)>>>,
    requested: Arc<Mutex<Vec<String>>>,
}

impl Server {
    async fn attach(&self, fixture: &Fixture, function: &Function) -> Sidecar {
        self.attach_with(fixture, function, &[]).await
    }

    async fn attach_with(&self, fixture: &Fixture, function: &Function, flags: &[&str]) -> Sidecar {
        let worker = Worker::new(&fixture.sim, "gpu", "eu");
        let server = self.clone();
        let address = Worker::ADDRESS.parse().expect("an address");
        serve(worker.machine(), "gpu", address, move |request| {
            let server = server.clone();
            async move { Ok(server.respond(request).await) }
        });
        let sidecar = Sidecar::start_without_on_end(&fixture.cluster, function, &worker, flags);
        sidecar.attached(1).await;
        sidecar
    }

    async fn respond(self, request: Request<Incoming>) -> Response<Full<Bytes>> {
        let path = request.uri().path();
        let page = if request.method() == Method::POST && path == CHAT {
            let is_held = request.headers().contains_key(HOLD.0);
            Some((secs(60) * u32::from(is_held), "{}".to_owned()))
        } else {
            self.pages.lock().get(path).cloned()
        };
        self.requested.lock().push(path.to_owned());
        let status = if page.is_some() { 200 } else { 404 };
        let (delay, body) = page.unwrap_or_default();
        sleep(delay).await;
        let response = Response::builder().status(status);
        response.body(body.into()).expect("a response")
    }

    fn set(&self, path: &'static str, delay: Duration, body: impl ToString) {
        self.pages.lock().insert(path, (delay, body.to_string()));
    }

    /// The number of requests for a path since the last call.
    fn take_count(&self, path: &str) -> usize {
        let mut requested = self.requested.lock();
        requested.extract_if(.., |one| one == path).count()
    }
}

/// Proves K-OWN-1b.
#[test]
fn k_own_1_list_that_interrupts_streams_is_read_only_on_request_and_between_calls() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture
            .create("llm", &[&AUTO[..], &["--slots", "2"]].concat())
            .await;
        let other = fixture.create_sibling(&llm, "other", &AUTO).await;
        let _other = Llm::attach(&fixture, &other, "other", &["large"]).await;
        let server = Server::default();
        let load = |id| {
            let entry = json!({"id": id, "owned_by": "me", "permissions": []});
            server.set("/v1/models", Duration::ZERO, json!({"data": [entry]}));
        };
        load("first");
        let _sidecar = server.attach(&fixture, &llm).await;
        sim.advance(secs(3)).await;
        server.take_count("/v1/models");
        let chat = async |model: &str, more: &[(&str, &str)]| {
            let headers = [&bearer_only(&llm)[..], more].concat();
            let body = json!({"model": model}).to_string();
            fixture
                .http(0)
                .await
                .post(CHAT, &headers, body)
                .await
                .status
        };
        sim.advance(secs(60)).await;
        load("second");
        let lookup = async {
            sim.advance(secs(1)).await;
            assert_eq!(chat("second", &[]).await, 404);
            sim.advance(secs(55)).await;
            assert_eq!(server.take_count("/v1/models"), 0);
        };
        assert_eq!(tokio::join!(chat("first", &[HOLD]), lookup).0, 200);
        sim.advance(secs(60)).await;
        assert_eq!(server.take_count("/v1/models"), 1);
        assert_eq!(chat("second", &[]).await, 200);
    });
}

/// Proves K-SLOT-1c.
#[test]
fn k_slot_1_server_that_ends_a_stream_for_another_call_has_one_slot_unless_its_sidecar_says_otherwise()
 {
    for (api, flags, slots) in [
        (&AUTO[..], &[][..], 1),
        (&AUTO, &["--slots", "2"], 2),
        (&["--api", "openai"], &[], 1),
    ] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let policy = [api, &["--slots", "8", "--queue", "5m"]].concat();
            let llm = fixture.create("llm", &policy).await;
            let server = Server::default();
            let entry = json!({"id": "small", "owned_by": "me", "permissions": []});
            server.set("/v1/models", millis(300), json!({"data": [entry]}));
            let chat = async || {
                let body = json!({"model": "small"}).to_string();
                let http = fixture.http(0).await;
                http.post(CHAT, &llm.headers(&[HOLD]), body).await.status
            };
            // The calls wait already when the worker attaches.
            let attach = async {
                sim.advance(secs(1)).await;
                let sidecar = server.attach_with(&fixture, &llm, flags).await;
                sim.advance(secs(10)).await;
                assert_eq!(server.take_count(CHAT), slots);
                assert_eq!(sidecar.listed().await.expect("a row")["slots"], slots);
                assert_eq!(
                    sidecar.process.log().contains("offering one slot"),
                    slots == 1
                );
            };
            assert_eq!(
                tokio::join!(chat(), chat(), chat(), attach),
                (200, 200, 200, ())
            );
        });
    }
}

#[test]
fn k_own_1_health_path_that_buys_completions_is_requested_at_most_twice() {
    // The timeouts of the first and of the second request lie between these delays.
    for delay in [0, 5, 60] {
        run(async |sim| {
            let fixture = Fixture::start(&sim, &ONE_NODE).await;
            let llm = fixture.create("llm", &AUTO).await;
            let server = Server::default();
            server.set("/health", secs(delay), json!({"healthy_endpoints": []}));
            server.set("/health/liveliness", Duration::ZERO, json!("I'm alive!"));
            let _sidecar = server.attach(&fixture, &llm).await;
            sim.advance(secs(120)).await;
            assert!(server.take_count("/health") <= 2);
            assert!(server.take_count("/health/liveliness") >= 6);
        });
    }
}
