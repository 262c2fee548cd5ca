//! A mock OpenAI-compatible LLM server that serves as a worker: it lists its models, rejects others, and stores the responses
//! that it creates.
//!
//! It holds a request with `x-hold` until [`Llm::release`].

use super::{App, Fixture, server};
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_sim::{Function, Sidecar, Worker};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub struct Llm {
    server: Server,
    pub sidecar: Sidecar,
}

#[derive(Clone)]
struct Server {
    name: String,
    state: Arc<Mutex<State>>,
    released: CancellationToken,
}

#[derive(Default)]
struct State {
    /// Without a list, it serves every model.
    models: Option<Vec<String>>,
    only_localhost: bool,
    /// The key that it requires for everything but its health.
    key: Option<String>,
    stored: Vec<String>,
    /// The paths of `GET` requests for responses.
    lookups: Vec<String>,
    polls: u64,
    /// The prefix of the paths that it lacks.
    lacks: Option<&'static str>,
    /// It behaves like llama-server: it returns 503 until this time, and then runs its model for any name.
    loaded_at: Option<Instant>,
}

impl Llm {
    /// Starts it with a sidecar in the region of the first node. Without models, it has no list.
    pub async fn attach(
        fixture: &Fixture,
        function: &Function,
        name: &str,
        models: &[&str],
    ) -> Llm {
        Llm::start(fixture, function, name, models, false).await
    }

    /// With `only_localhost`, it rejects other hosts as Ollama does.
    pub async fn start(
        fixture: &Fixture,
        function: &Function,
        name: &str,
        models: &[&str],
        only_localhost: bool,
    ) -> Llm {
        let llm = Llm::with_flags(fixture, function, name, &[]);
        llm.server.state.lock().only_localhost = only_localhost;
        if !models.is_empty() {
            llm.set_models(models);
        }
        llm.sidecar.attached(fixture.nodes.len().min(2)).await;
        llm
    }

    /// Starts it with these flags of its sidecar, and doesn't wait.
    pub fn with_flags(fixture: &Fixture, function: &Function, name: &str, flags: &[&str]) -> Llm {
        let server = Server {
            name: name.to_owned(),
            state: Arc::default(),
            released: CancellationToken::new(),
        };
        let worker = Worker::new(&fixture.sim, name, &fixture.nodes[0].region);
        let address = Worker::ADDRESS.parse().expect("an address");
        let serving = server.clone();
        server::serve(worker.machine(), name, address, move |request| {
            serving.clone().respond(request)
        });
        let sidecar = Sidecar::start_without_on_end(&fixture.cluster, function, &worker, flags);
        Llm { server, sidecar }
    }

    /// Starts a server that loads one model for this long, and doesn't wait.
    pub fn loading(
        fixture: &Fixture,
        function: &Function,
        name: &str,
        model: &str,
        time: Duration,
    ) -> Llm {
        let llm = Llm::with_flags(fixture, function, name, &["--health", "tcp"]);
        llm.set_models(&[model]);
        llm.server.state.lock().loaded_at = Some(clock::now() + time);
        llm
    }

    pub fn require_key(&self, key: &str) {
        self.server.state.lock().key = Some(format!("Bearer {key}"));
    }

    pub fn set_models(&self, models: &[&str]) {
        self.server.state.lock().models = Some(models.iter().map(|name| (*name).into()).collect());
    }

    pub fn lack(&self, prefix: &'static str) {
        self.server.state.lock().lacks = Some(prefix);
    }

    pub fn lookups(&self) -> Vec<String> {
        self.server.state.lock().lookups.clone()
    }

    pub fn release(&self) {
        self.server.released.cancel();
    }
}

impl Server {
    async fn respond(self, request: Request<Incoming>) -> Result<Response<Full<Bytes>>, !> {
        let (parts, body) = request.into_parts();
        let body = body.collect().await.map(|body| body.to_bytes());
        if parts.headers.contains_key("x-hold") && parts.method == Method::POST {
            self.released.cancelled().await;
        }
        let (status, mut value) = self.result(&parts, &body.unwrap_or_default());
        let mut response = Response::builder()
            .status(status)
            .header("x-worker", &self.name);
        if let Some(id) = parts.headers.get("x-own-id") {
            response = response.header("x-request-id", id);
        }
        value["worker"] = self.name.into();
        Ok(response.body(value.to_string().into()).expect("a response"))
    }

    fn result(&self, parts: &http::request::Parts, body: &[u8]) -> (u16, Value) {
        let mut state = self.state.lock();
        let path = parts.uri.path();
        let host = parts
            .headers
            .get("host")
            .and_then(|host| host.to_str().ok());
        let host = parts.uri.host().or(host).unwrap_or_default();
        if state.only_localhost && !host.starts_with("localhost") && !host.starts_with("127.") {
            return (403, json!({}));
        }
        if state.loaded_at.is_some_and(|at| clock::now() < at) {
            return (503, json!({}));
        }
        let given = parts
            .headers
            .get("authorization")
            .and_then(|value| value.to_str().ok());
        if path != "/health" && state.key.as_deref().is_some_and(|key| Some(key) != given) {
            return (401, json!({"given": given}));
        }
        assert!(!parts.headers.contains_key("x-pontoon-worker"));
        if state.lacks.is_some_and(|prefix| path.starts_with(prefix)) {
            return (404, json!({}));
        }
        if path == "/v1/models" {
            state.polls += 1;
            let entry = |id| json!({"id": id, "created": state.polls, "max_model_len": 8192, "aliases": [format!("{id}-alias")]});
            return state.models.as_ref().map_or((404, json!({})), |models| {
                (
                    200,
                    json!({"data": models.iter().map(entry).collect::<Vec<_>>()}),
                )
            });
        }
        if let ("/api/tags", Some(models)) = (path, &state.models) {
            return (
                200,
                json!({"models": Vec::from_iter(models.iter().map(|name| json!({"name": name})))}),
            );
        }
        let request: Value = serde_json::from_slice(body).unwrap_or_default();
        let in_path = path
            .strip_prefix("/v1/responses/")
            .or(path.strip_prefix("/v1/files/"));
        if in_path.is_some() && parts.method == Method::GET {
            state.lookups.push(path.to_owned());
        }
        let in_path = in_path.and_then(|rest| rest.split('/').next());
        let object = in_path
            .or(request["previous_response_id"].as_str())
            .or(request["input_file_id"].as_str());
        let lacks = |model: &str| {
            let has = |name: &String| name == model || *name == format!("{model}:latest");
            state
                .models
                .as_ref()
                .is_some_and(|all| !all.iter().any(has))
        };
        if object.is_some_and(|id| !state.stored.iter().any(|stored| stored == id))
            || path != "/api/pull"
                && state.loaded_at.is_none()
                && request["model"].as_str().is_some_and(lacks)
        {
            return (404, json!({}));
        }
        let id = format!("resp_{}_{}", self.name, state.stored.len());
        if matches!(path, "/v1/responses" | "/v1/files") {
            state.stored.push(id.clone());
        }
        // A test chooses the counts.
        (
            200,
            json!({"id": id, "body": App::hash(body), "usage": request["reports"]}),
        )
    }
}
