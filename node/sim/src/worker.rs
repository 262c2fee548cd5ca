//! A worker for tests: an ordinary HTTP/2 and HTTP/1.1 server that keeps a sum per session, and records what it receives.
//!
//! Two request headers delay its response: `x-delay-ms`, and `x-hold`, which waits for [`Worker::release`]. It echoes any WebSocket.

use crate::machine::{Machine, Process};
use crate::millis;
use crate::sim::Sim;
use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, Version};
use http_body_util::combinators::UnsyncBoxBody;
use http_body_util::{BodyExt as _, BodyStream, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::socket::TcpListener;
use pontoon_net::tasks::{self, Executor, Kind};
use pontoon_proto::head::REQUEST_ID;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// Adds the number in the request to the session's sum, and responds with the JSON `{"worker", "session", "sum"}`.
pub const SUM: &str = "/sim.Worker/Sum";

/// Sends the response headers first, and then each part of the request body back as it arrives.
pub const ECHO: &str = "/sim.Worker/Echo";

/// The method that gRPC's libraries call for their health checks. The worker treats it as [`SUM`].
pub const WATCH: &str = "/grpc.health.v1.Health/Watch";

type Body = UnsyncBoxBody<Bytes, hyper::Error>;

/// A message with gRPC's length prefix.
pub(crate) fn frame(message: &[u8]) -> Bytes {
    [&[0], &(message.len() as u32).to_be_bytes()[..], message]
        .concat()
        .into()
}

fn is_grpc(headers: &HeaderMap) -> bool {
    headers
        .get("content-type")
        .is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// A request to [`SUM`] or [`ECHO`], as the worker has received it.
#[derive(Clone, Debug)]
pub struct Received {
    /// Its `nvcf-reqid`; empty without one.
    pub session: String,
    /// Its headers.
    pub headers: HeaderMap,
    /// The HTTP version of its connection.
    pub version: Version,
}

/// A session, as its worker has seen it.
#[derive(Clone, Debug, Default)]
pub struct Lifetime {
    /// The time of its first call.
    pub began: Option<Instant>,
    /// The time and the reason of its end.
    pub ended: Option<(Instant, String)>,
}

/// The state of a worker's engine. Its health check passes in each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Condition {
    /// Calls succeed.
    #[default]
    Good,
    /// Calls fail immediately, with status 500 or gRPC's INTERNAL.
    Failing,
    /// Calls get their response headers, and nothing else.
    Hung,
    /// Calls take this much longer.
    Slow(Duration),
}

/// A worker on a machine of its own. Clones share it.
#[derive(Clone)]
pub struct Worker {
    /// Its name.
    pub name: String,
    /// Its region.
    pub region: String,
    machine: Machine,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    process: Option<Process>,
    sums: BTreeMap<String, i64>,
    received: Vec<Received>,
    /// The ids and reasons that the sidecar has posted.
    ended: Vec<(String, String)>,
    lifetimes: BTreeMap<String, Lifetime>,
    restart_time: Duration,
    restarts_until: Option<Instant>,
    in_flight: usize,
    peak: usize,
    released: CancellationToken,
    /// Stops the latest process gracefully.
    stop: CancellationToken,
    condition: Condition,
    is_unhealthy: bool,
    /// The only HTTP version that it supports.
    only: Option<Version>,
    has_keepalive: bool,
}

/// Counts a call until its response is complete or cancelled.
struct InFlight(Arc<Mutex<State>>);

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.lock().in_flight -= 1;
    }
}

impl Worker {
    /// The address on its machine.
    pub const ADDRESS: &str = "127.0.0.1:8001";

    /// The path for `--on-end`.
    pub const ENDED: &str = "/session-ended";

    /// The path for `--health http:/health`.
    pub const HEALTH: &str = "/health";

    /// Starts a worker that supports HTTP/2 and HTTP/1.1.
    pub fn start(sim: &Sim, name: &str, region: &str) -> Worker {
        let worker = Worker::new(sim, name, region);
        worker.restart();
        worker
    }

    /// Starts a worker that supports only HTTP/1.1.
    pub fn start_http1(sim: &Sim, name: &str, region: &str) -> Worker {
        let worker = Worker::new(sim, name, region);
        worker.state.lock().only = Some(Version::HTTP_11);
        worker.restart();
        worker
    }

    /// Starts a worker that supports only HTTP/2, as gRPC's servers do.
    pub fn start_http2(sim: &Sim, name: &str, region: &str) -> Worker {
        let worker = Worker::new(sim, name, region);
        worker.state.lock().only = Some(Version::HTTP_2);
        worker.restart();
        worker
    }

    /// Starts a worker that pings each HTTP/2 connection every 10 s, and closes it after 5 s without a response.
    pub fn start_with_keepalive(sim: &Sim, name: &str, region: &str) -> Worker {
        let worker = Worker::new(sim, name, region);
        worker.state.lock().has_keepalive = true;
        worker.restart();
        worker
    }

    /// A worker without a process. A test can also run a server of its own at [`Worker::ADDRESS`] of this machine.
    pub fn new(sim: &Sim, name: &str, region: &str) -> Worker {
        Worker {
            name: name.into(),
            region: region.into(),
            machine: sim.machine(name, region),
            state: Arc::default(),
        }
    }

    /// Kills its process if there is one, and starts one that has no sums.
    pub fn restart(&self) {
        let previous = self.state.lock().process.take();
        previous.iter().for_each(Process::kill);
        self.start_successor();
    }

    /// Closes its port and its idle connections, and finishes its calls, as most servers do after SIGTERM.
    pub fn stop_gracefully(&self) {
        std::mem::take(&mut self.state.lock().stop).cancel();
    }

    /// Starts a process that has no sums. An earlier one must have closed its port.
    pub fn start_successor(&self) {
        let stop = self.state.lock().stop.clone();
        let process = self.machine.process(&self.name);
        let address = Self::ADDRESS.parse().expect("an address");
        let listener = process.host().enter(|| TcpListener::bind(address));
        process.spawn(self.clone().serve(listener.expect("a free port"), stop));
        let mut state = self.state.lock();
        state.sums.clear();
        state.process = Some(process);
    }

    /// Its machine.
    pub fn machine(&self) -> &Machine {
        &self.machine
    }

    /// Its latest process.
    pub fn process(&self) -> Process {
        self.state
            .lock()
            .process
            .clone()
            .expect("the worker was started")
    }

    /// All calls so far, in order.
    pub fn received(&self) -> Vec<Received> {
        self.state.lock().received.clone()
    }

    /// The id and the reason of each session whose end the sidecar has reported.
    pub fn ended(&self) -> Vec<(String, String)> {
        self.state.lock().ended.clone()
    }

    /// All sessions so far, by their ids.
    pub fn lifetimes(&self) -> BTreeMap<String, Lifetime> {
        self.state.lock().lifetimes.clone()
    }

    /// Makes [`Worker::HEALTH`] fail for this long after the end of each session, like a process that `--recycle` has restarted.
    pub fn set_restart_time(&self, time: Duration) {
        self.state.lock().restart_time = time;
    }

    pub(crate) fn edit_sum<T>(&self, session: &str, edit: impl FnOnce(&mut i64) -> T) -> T {
        edit(
            self.state
                .lock()
                .sums
                .entry(session.to_owned())
                .or_default(),
        )
    }

    /// The number of calls in flight.
    pub fn in_flight(&self) -> usize {
        self.state.lock().in_flight
    }

    /// The highest number of concurrent calls so far.
    pub fn peak(&self) -> usize {
        self.state.lock().peak
    }

    /// Responds to the calls with `x-hold` that have arrived. Later ones are held again.
    pub fn release(&self) {
        std::mem::take(&mut self.state.lock().released).cancel();
    }

    /// Sets what happens to the calls that arrive from now on.
    pub fn set_condition(&self, condition: Condition) {
        self.state.lock().condition = condition;
    }

    /// Sets whether [`Worker::HEALTH`] returns 200 or 503.
    pub fn set_healthy(&self, healthy: bool) {
        self.state.lock().is_unhealthy = !healthy;
    }

    async fn serve(self, listener: TcpListener, stop: CancellationToken) {
        let mut server = auto::Builder::new(Executor);
        server
            .http2()
            .max_concurrent_streams(1024)
            // As in gRPC's servers, a stream that the handler doesn't read must not use up the connection's window.
            .initial_connection_window_size(1 << 30)
            .max_local_error_reset_streams(None);
        server.http2().auto_date_header(false);
        if self.state.lock().has_keepalive {
            server
                .http2()
                .timer(TokioTimer::new())
                .keep_alive_interval(millis(10_000))
                .keep_alive_timeout(millis(5_000));
        }
        let only = self.state.lock().only;
        server = match only {
            Some(Version::HTTP_2) => server.http2_only(),
            Some(_) => server.http1_only(),
            None => server,
        };
        while let Some(Ok((stream, _))) = stop.run_until_cancelled(listener.accept()).await {
            let worker = self.clone();
            let service =
                hyper::service::service_fn(move |request| worker.clone().respond(request));
            let stream = TokioIo::new(stream);
            let stop = stop.clone();
            // With upgrades, the builder ignores that restriction.
            if only.is_some() {
                let connection = server.serve_connection(stream, service).into_owned();
                tasks::spawn(
                    Kind::Worker,
                    "connection",
                    run(connection, stop, |one| one.graceful_shutdown()),
                );
            } else {
                let connection = server
                    .serve_connection_with_upgrades(stream, service)
                    .into_owned();
                tasks::spawn(
                    Kind::Worker,
                    "connection",
                    run(connection, stop, |one| one.graceful_shutdown()),
                );
            }
        }
    }

    async fn respond(self, request: Request<Incoming>) -> Result<Response<Body>, hyper::Error> {
        if request.headers().contains_key(http::header::UPGRADE) {
            self.state.lock().in_flight += 1;
            return Ok(crate::websocket_echo::echo(request, InFlight(self.state)));
        }
        let status = match request.uri().path() {
            SUM | ECHO => return self.call(request).await,
            WATCH => return self.call(request).await,
            path if path.starts_with("/inference.") => return self.call(request).await,
            Self::HEALTH if self.state.lock().is_unhealthy => StatusCode::SERVICE_UNAVAILABLE,
            Self::HEALTH if self.state.lock().restarts_until > Some(clock::now()) => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::HEALTH => StatusCode::OK,
            Self::ENDED => {
                let body = request.into_body().collect().await?.to_bytes();
                let ended: Value = serde_json::from_slice(&body).expect("JSON");
                let field = |name| ended[name].as_str().expect("a string").to_owned();
                let mut state = self.state.lock();
                state.ended.push((field("request_id"), field("reason")));
                state
                    .lifetimes
                    .entry(field("request_id"))
                    .or_default()
                    .ended
                    .get_or_insert((clock::now(), field("reason")));
                state.restarts_until = Some(clock::now() + state.restart_time);
                StatusCode::NO_CONTENT
            }
            _ => StatusCode::NOT_FOUND,
        };
        let mut response = Response::new(Body::default());
        *response.status_mut() = status;
        Ok(response)
    }

    async fn call(self, request: Request<Incoming>) -> Result<Response<Body>, hyper::Error> {
        let (parts, body) = request.into_parts();
        let header = |name| {
            parts
                .headers
                .get(name)
                .and_then(|value| value.to_str().ok())
        };
        let grpc = is_grpc(&parts.headers);
        let session = header(REQUEST_ID).unwrap_or_default().to_owned();
        let (released, condition) = {
            let mut state = self.state.lock();
            state.received.push(Received {
                session: session.clone(),
                headers: parts.headers.clone(),
                version: parts.version,
            });
            state
                .lifetimes
                .entry(session.clone())
                .or_default()
                .began
                .get_or_insert_with(clock::now);
            state.in_flight += 1;
            state.peak = state.peak.max(state.in_flight);
            (state.released.clone(), state.condition)
        };
        let in_flight = InFlight(Arc::clone(&self.state));
        if condition == Condition::Failing {
            body.collect().await?;
            return Ok(failure(grpc, &self.name));
        }
        let mut data = if parts.uri.path() == ECHO {
            futures::StreamExt::boxed(BodyStream::new(body))
        } else {
            let body = body.collect().await?.to_bytes();
            let number =
                String::from_utf8_lossy(body.get(if grpc { 5 } else { 0 }..).unwrap_or_default());
            let mut state = self.state.lock();
            let sum = state.sums.entry(session.clone()).or_default();
            *sum += number.parse::<i64>().unwrap_or_default();
            let json = json!({ "worker": self.name, "session": session, "sum": sum }).to_string();
            stream::iter([Ok(Frame::data(if grpc {
                frame(json.as_bytes())
            } else {
                json.into()
            }))])
            .boxed()
        };
        match condition {
            Condition::Hung => data = stream::pending().boxed(),
            Condition::Slow(delay) => tokio::time::sleep(delay).await,
            Condition::Good | Condition::Failing => {}
        }
        if header("x-hold").is_some() {
            released.cancelled().await;
        }
        if let Some(delay) = header("x-delay-ms") {
            tokio::time::sleep(millis(delay.parse().expect("a number"))).await;
        }
        let trailers =
            HeaderMap::from_iter([("grpc-status".parse().expect("a name"), HeaderValue::from(0))]);
        let end = stream::once(async move {
            drop(in_flight);
            stream::iter(grpc.then(|| Ok(Frame::trailers(trailers))))
        });
        let mut response = Response::new(Body::new(StreamBody::new(data.chain(end.flatten()))));
        if grpc {
            response
                .headers_mut()
                .insert("content-type", HeaderValue::from_static("application/grpc"));
        }
        Ok(response)
    }
}

/// Serves a connection, and shuts it down gracefully at `stop`.
async fn run<C: Future>(connection: C, stop: CancellationToken, shut_down: fn(Pin<&mut C>)) {
    let mut connection = pin!(connection);
    if stop
        .run_until_cancelled(connection.as_mut())
        .await
        .is_none()
    {
        shut_down(connection.as_mut());
        drop(connection.await);
    }
}

/// The response of [`Condition::Failing`].
fn failure(is_grpc: bool, worker: &str) -> Response<Body> {
    let response = if is_grpc {
        let head = Response::builder().header("content-type", "application/grpc");
        head.header("grpc-status", 13)
            .header("grpc-message", worker)
            .body(Body::default())
    } else {
        let body = Full::new(format!("{worker} has failed").into()).map_err(|never| match never {});
        Response::builder().status(500).body(Body::new(body))
    };
    response.expect("valid headers")
}
