//! The load generator of the call benchmarks: a gRPC client over HTTP/2 for unary calls and streams, and the loops that drive
//! clients and time their calls, either back to back (closed loop) or at a fixed rate (open loop).

use crate::error::Error;
use crate::net::{self, local};
use crate::part::{CALLS, FAR_WINDOW};
use bytes::Bytes;
use futures::future::try_join_all;
use futures::stream;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Body as _, Frame, Incoming};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use pontoon_net::clock::{self, Instant};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

/// The header with the session's id.
const REQUEST_ID: &str = "nvcf-reqid";

type Body = BoxBody<Bytes, !>;

/// Length of the warm-up before each measurement.
pub(super) const WARM: Duration = Duration::from_millis(300);

/// Number of streams that [`open_streams`] opens concurrently. rathole dials a connection for each, and its listener has a
/// backlog of 128. If that overflows, rathole loses connections, and nginx responds with 504.
const OPENING_MAX: u32 = 100;

/// The port to call, the headers of each call, and the settings of connections.
#[derive(Clone, Debug, Default)]
pub(in crate::bench) struct Endpoint {
    pub(in crate::bench) port: u16,
    /// The path of HTTP/1.1 requests.
    pub(in crate::bench) path: http::Uri,
    pub(in crate::bench) headers: HeaderMap,
    pub(in crate::bench) tls: Option<Arc<ClientConfig>>,
    /// Whether clients use large HTTP/2 windows, for a route with a long round trip.
    pub(in crate::bench) far: bool,
}

impl Endpoint {
    /// Calls a version of a function with this key, through the node at this port.
    pub(in crate::bench) fn of_function(
        port: u16,
        key: &str,
        function: &str,
        version: &str,
    ) -> Result<Self, Error> {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("authorization", &*format!("Bearer {key}")),
            ("function-id", function),
            ("function-version-id", version),
        ] {
            headers.insert(name, HeaderValue::from_str(value).map_err(failed)?);
        }
        Ok(Self {
            port,
            headers,
            ..Self::default()
        })
    }

    /// Calls as OpenAI's Python library does: the body's `model` names the function.
    pub(in crate::bench) fn of_openai(port: u16, key: &str) -> Result<Self, Error> {
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("accept-encoding", "gzip, deflate"),
            ("connection", "keep-alive"),
            ("accept", "application/json"),
            ("content-type", "application/json"),
            ("user-agent", "OpenAI/Python 2.8.1"),
            ("x-stainless-lang", "python"),
            ("x-stainless-package-version", "2.8.1"),
            ("x-stainless-os", "Linux"),
            ("x-stainless-arch", "x64"),
            ("x-stainless-runtime", "CPython"),
            ("x-stainless-runtime-version", "3.11.2"),
            ("authorization", &*format!("Bearer {key}")),
            ("x-stainless-async", "false"),
            ("x-stainless-retry-count", "0"),
            ("x-stainless-read-timeout", "600"),
        ] {
            headers.insert(name, HeaderValue::from_str(value).map_err(failed)?);
        }
        let path = http::Uri::from_static("/v1/chat/completions");
        Ok(Self {
            port,
            path,
            headers,
            ..Self::default()
        })
    }
}

/// A small request for [`Endpoint::of_openai`].
pub(in crate::bench) const CHAT: Bytes =
    Bytes::from_static(br#"{"messages":[{"role":"user","content":"Hello"}],"model":"demo"}"#);

/// The same with a prompt of about this number of bytes.
pub(in crate::bench) fn prompt(size: usize) -> Bytes {
    let line = "The quick brown fox jumps over the lazy dog, and says \"hello\" to it.\n";
    let content = line.repeat(size / line.len());
    serde_json::json!({"messages": [{"role": "user", "content": content}], "model": "demo"})
        .to_string()
        .into()
}

/// A client's connection.
#[derive(Clone, Debug)]
pub(in crate::bench) struct Caller {
    sender: SendRequest<Body>,
    uri: http::Uri,
    headers: HeaderMap,
}

impl Caller {
    pub(in crate::bench) async fn connect(endpoint: &Endpoint) -> Result<Self, Error> {
        let stream = net::dial(local(endpoint.port)).await.map_err(failed)?;
        let mut client = http2::Builder::new(TokioExecutor::new());
        if endpoint.far {
            client
                .initial_stream_window_size(FAR_WINDOW)
                .initial_connection_window_size(FAR_WINDOW);
        }
        let sender = match &endpoint.tls {
            None => {
                let made = client.handshake(TokioIo::new(stream)).await;
                let (sender, connection) = made.map_err(failed)?;
                drive(connection);
                sender
            }
            Some(tls) => {
                let name = ServerName::from(local(endpoint.port).ip());
                let connector = TlsConnector::from(Arc::clone(tls));
                let stream = connector.connect(name, stream).await.map_err(failed)?;
                let made = client.handshake(TokioIo::new(stream)).await;
                let (sender, connection) = made.map_err(failed)?;
                drive(connection);
                sender
            }
        };
        let scheme = if endpoint.tls.is_some() {
            "https"
        } else {
            "http"
        };
        let uri = format!("{scheme}://{}/bench.Echo/Call", local(endpoint.port));
        Ok(Self {
            sender,
            uri: uri.parse().map_err(failed)?,
            headers: endpoint.headers.clone(),
        })
    }

    /// Connects and completes a health check. If `session` is set, later calls use that session.
    pub(in crate::bench) async fn join(
        endpoint: &Endpoint,
        session: Option<&HeaderValue>,
    ) -> Result<Self, Error> {
        let mut caller = Self::connect(endpoint).await?;
        caller.check_health().await?;
        if let Some(session) = session {
            caller.headers.insert(REQUEST_ID, session.clone());
        }
        Ok(caller)
    }

    async fn send(&mut self, body: Body) -> Result<Response<Incoming>, Error> {
        let mut request = Request::post(self.uri.clone()).body(body).map_err(failed)?;
        let headers = request.headers_mut();
        *headers = self.headers.clone();
        headers.insert("content-type", HeaderValue::from_static("application/grpc"));
        headers.insert("te", HeaderValue::from_static("trailers"));
        self.sender.ready().await.map_err(failed)?;
        self.sender.send_request(request).await.map_err(failed)
    }

    /// Requests the health page, so that both sides know that the connection is established.
    async fn check_health(&mut self) -> Result<(), Error> {
        let uri = format!(
            "http://{}/health",
            self.uri.authority().map_or("", |at| at.as_str())
        );
        let request = Request::get(uri).body(Full::default().boxed());
        self.sender.ready().await.map_err(failed)?;
        let answer = self.sender.send_request(request.map_err(failed)?).await;
        let answer = answer.map_err(failed)?;
        let status = answer.status();
        answer.into_body().collect().await.map_err(failed)?;
        if status.is_success() {
            Ok(())
        } else {
            Err(Error(format!("the node's health check returned {status}")))
        }
    }

    /// Makes a call, which the worker must echo. Returns the session id, if there is one.
    pub(in crate::bench) async fn call(
        &mut self,
        message: &Bytes,
    ) -> Result<Option<HeaderValue>, Error> {
        Ok(self.exchange(message).await?.remove(REQUEST_ID))
    }

    /// Makes a call, which the worker must echo. Returns the response headers.
    async fn exchange(&mut self, message: &Bytes) -> Result<HeaderMap, Error> {
        let response = self.send(Full::new(message.clone()).boxed()).await?;
        let (head, body) = response.into_parts();
        check_status(&head.headers)?;
        let answer = body.collect().await.map_err(failed)?;
        check_status(answer.trailers().unwrap_or(&HeaderMap::new()))?;
        if answer.to_bytes().len() == message.len() {
            Ok(head.headers)
        } else {
            Err(Error("the response differs from the request".to_owned()))
        }
    }

    /// Makes sequential calls for `span`. Returns the latency of each in microseconds, and the number of calls at its worker
    /// when it arrived.
    pub(in crate::bench) async fn crowds(
        &mut self,
        message: &Bytes,
        span: Duration,
    ) -> Result<Vec<(u32, u32)>, Error> {
        let from = clock::now() + WARM;
        let mut seen = Vec::new();
        loop {
            let began = clock::now();
            if began >= from + span {
                return Ok(seen);
            }
            let headers = self.exchange(message).await?;
            let calls = headers.get(CALLS).and_then(|calls| calls.to_str().ok());
            let calls = calls.and_then(|calls| calls.parse().ok());
            let calls = calls.ok_or_else(|| Error(format!("a response has no {CALLS}")))?;
            if began >= from {
                seen.push((micros(began), calls));
            }
        }
    }

    /// Makes a call, and returns how long it took in microseconds, with the id of the session.
    pub(in crate::bench) async fn call_timed(
        &mut self,
        message: &Bytes,
    ) -> Result<(u32, HeaderValue), Error> {
        let began = clock::now();
        let id = self.call(message).await?;
        let took = micros(began);
        let id = id.ok_or_else(|| Error("a response has no session id".to_owned()))?;
        Ok((took, id))
    }

    /// Sends a request, and returns the response body once the headers have arrived.
    pub(in crate::bench) async fn ask(&mut self, message: &Bytes) -> Result<Incoming, Error> {
        let response = self.send(Full::new(message.clone()).boxed()).await?;
        check_status(response.headers())?;
        Ok(response.into_body())
    }

    /// Opens a stream, and exchanges a message on it. The stream stays open for as long as the result lives.
    pub(in crate::bench) async fn hold(&mut self, message: &Bytes) -> Result<Incoming, Error> {
        let first = stream::once(std::future::ready(Ok(Frame::data(message.clone()))));
        let frames = futures::StreamExt::chain(first, stream::pending());
        let response = self.send(StreamBody::new(frames).boxed()).await?;
        check_status(response.headers())?;
        let mut body = response.into_body();
        let mut missing = message.len();
        while missing > 0 {
            let frame = body.frame().await.transpose().map_err(failed)?;
            let data = frame.and_then(|frame| frame.into_data().ok());
            let data = data.ok_or_else(|| Error("a stream ended early".to_owned()))?;
            missing = missing.saturating_sub(data.len());
        }
        Ok(body)
    }

    /// Sends messages on one stream for a span, and returns the number of bytes that came back in it.
    pub(in crate::bench) async fn stream(
        &mut self,
        message: &Bytes,
        span: Duration,
    ) -> Result<u64, Error> {
        let stop = Arc::new(AtomicBool::new(false));
        let more = message.clone();
        let stopped = Arc::clone(&stop);
        let messages = stream::repeat_with(move || more.clone());
        let messages = futures::StreamExt::take_while(messages, move |_| {
            std::future::ready(!stopped.load(Ordering::Relaxed))
        });
        let frames = futures::StreamExt::map(messages, |message| Ok(Frame::data(message)));
        let response = self.send(StreamBody::new(frames).boxed()).await?;
        check_status(response.headers())?;
        let mut body = response.into_body();
        let from = clock::now() + WARM;
        let mut bytes = 0;
        let mut seen = 0;
        while let Some(frame) = body.frame().await {
            let frame = frame.map_err(failed)?;
            if let Some(trailers) = frame.trailers_ref() {
                check_status(trailers)?;
            }
            let length = frame.data_ref().map_or(0, Bytes::len) as u64;
            let now = clock::now();
            seen += length;
            if from <= now && now < from + span {
                bytes += length;
            }
            if now >= from + span {
                stop.store(true, Ordering::Relaxed);
            }
        }
        if seen % message.len() as u64 == 0 && body.is_end_stream() {
            Ok(bytes)
        } else {
            Err(Error("the stream ended within a message".to_owned()))
        }
    }
}

/// Runs a connection until it ends, or its last caller is dropped.
#[expect(
    clippy::disallowed_methods,
    reason = "the end of a benchmark's connection needs no action"
)]
pub(super) fn drive<C>(connection: C)
where
    C: Future<Output = hyper::Result<()>> + Send + 'static,
{
    tokio::spawn(connection);
}

/// The result of a closed loop.
#[derive(Clone, Debug)]
pub(in crate::bench) struct Counted<T> {
    /// Number of calls during the span.
    pub(in crate::bench) calls: u64,
    /// The reading at the start of the span.
    pub(in crate::bench) before: T,
    /// The reading at the end of the span.
    pub(in crate::bench) after: T,
}

/// A client that makes sequential calls.
pub(in crate::bench) trait Calls: Send + 'static {
    /// Makes a call, which the worker must echo.
    fn call(&mut self, message: &Bytes) -> impl Future<Output = Result<(), Error>> + Send;
}

impl Calls for Caller {
    async fn call(&mut self, message: &Bytes) -> Result<(), Error> {
        self.exchange(message).await.map(|_| ())
    }
}

/// Keeps `streams` calls in flight for `span`, spread over `callers`. Calls `read` at the start and the end of the span.
pub(in crate::bench) async fn closed_loop<T>(
    callers: &[Caller],
    streams: usize,
    message: &Bytes,
    span: Duration,
    read: impl Fn() -> T,
) -> Result<Counted<T>, Error> {
    let callers = (0..streams).map(|number| callers[number % callers.len()].clone());
    call_all(callers, message, span, read).await
}

/// Keeps one call per client in flight for `span`. Calls `read` at the start and the end of the span.
pub(in crate::bench) async fn call_all<C: Calls, T>(
    callers: impl IntoIterator<Item = C>,
    message: &Bytes,
    span: Duration,
    read: impl Fn() -> T,
) -> Result<Counted<T>, Error> {
    let stop = Arc::new(AtomicBool::new(false));
    let done = Arc::new(AtomicU64::new(0));
    let mut running = JoinSet::new();
    for mut caller in callers {
        let message = message.clone();
        let stop = Arc::clone(&stop);
        let done = Arc::clone(&done);
        running.spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                Calls::call(&mut caller, &message).await?;
                done.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<_, Error>(())
        });
    }
    let span = async {
        tokio::time::sleep(WARM).await;
        let first = (done.load(Ordering::Relaxed), read());
        tokio::time::sleep(span).await;
        let last = (done.load(Ordering::Relaxed), read());
        stop.store(true, Ordering::Relaxed);
        Counted {
            calls: last.0 - first.0,
            before: first.1,
            after: last.1,
        }
    };
    let ended = async {
        while let Some(ended) = running.join_next().await {
            ended.map_err(failed)??;
        }
        Ok(())
    };
    let (counted, ended) = tokio::join!(span, ended);
    ended.map(|()| counted)
}

/// Makes sequential calls for `span`. Returns the sorted latencies in microseconds.
pub(in crate::bench) async fn one_by_one(
    caller: &mut Caller,
    message: &Bytes,
    span: Duration,
) -> Result<Vec<u32>, Error> {
    let from = clock::now() + WARM;
    let mut took = Vec::new();
    loop {
        let began = clock::now();
        if began >= from + span {
            took.sort_unstable();
            return Ok(took);
        }
        caller.call(message).await?;
        if began >= from {
            took.push(micros(began));
        }
    }
}

/// Starts `rate` calls per second for `span`, without waiting for responses. Returns the sorted latencies in microseconds.
pub(in crate::bench) async fn open_loop(
    callers: &[Caller],
    rate: f64,
    message: &Bytes,
    span: Duration,
) -> Result<Vec<u32>, Error> {
    let began = clock::now();
    let mut ticks = tokio::time::interval(Duration::from_millis(1));
    let mut sent = 0;
    let mut running = JoinSet::new();
    loop {
        ticks.tick().await;
        let passed = began.elapsed();
        if passed >= WARM + span {
            break;
        }
        let due = (passed.as_secs_f64() * rate) as usize;
        while sent < due {
            let mut caller = callers[sent % callers.len()].clone();
            let message = message.clone();
            running.spawn(async move {
                let began = clock::now();
                caller.call(&message).await?;
                Ok::<_, Error>((passed >= WARM).then(|| micros(began)))
            });
            sent += 1;
        }
    }
    let mut took = Vec::new();
    while let Some(ended) = running.join_next().await {
        took.extend(ended.map_err(failed)??);
    }
    took.sort_unstable();
    Ok(took)
}

/// Opens `count` streams, in batches of [`OPENING_MAX`].
pub(in crate::bench) async fn open_streams<T, F>(
    count: u32,
    open: impl Fn(u32) -> F,
) -> Result<Vec<T>, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let mut streams = Vec::new();
    for first in (0..count).step_by(OPENING_MAX as usize) {
        let batch = first..count.min(first + OPENING_MAX);
        streams.extend(try_join_all(batch.map(&open)).await?);
    }
    Ok(streams)
}

/// Creates a gRPC message of this size.
pub(in crate::bench) fn message(bytes: usize) -> Bytes {
    let mut message = vec![0];
    message.extend((bytes as u32).to_be_bytes());
    message.resize(5 + bytes, 7);
    message.into()
}

pub(in crate::bench) fn micros(since: Instant) -> u32 {
    u32::try_from(since.elapsed().as_micros()).unwrap_or(u32::MAX)
}

/// Fails if these headers or trailers have an error status.
fn check_status(headers: &HeaderMap) -> Result<(), Error> {
    let text = |name: &str| {
        let value = headers.get(name)?;
        Some(String::from_utf8_lossy(value.as_bytes()).into_owned())
    };
    match text("grpc-status").filter(|status| status != "0") {
        None => Ok(()),
        Some(status) => {
            let why = text("grpc-message").unwrap_or_default();
            Err(Error(format!("gRPC status {status}: {why}")))
        }
    }
}

pub(in crate::bench) fn failed(error: impl std::fmt::Display) -> Error {
    Error(format!("benchmark client: {error}"))
}
