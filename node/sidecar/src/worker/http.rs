//! The HTTP client for the sidecar's own requests to its worker, for health checks, models, `--on-end` and `--on-drain`. Over
//! HTTP/1.1 each has its own connection.

use super::forwarder;
use super::target::Target;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
pub(crate) use pontoon_net::http1::Read;
use pontoon_net::io::prefixed::ByteStream;
use pontoon_net::{clock, http1, known_servers, socket};
use pontoon_proto::connect::WorkerProtocol;
use std::io;
use std::time::Duration;

/// The path at which llama-server, vLLM and others return 503 while they load their model, and after their engine has failed.
pub(crate) const HEALTH_PATH: &str = "/health";

/// The part of a response to [`HEALTH_PATH`] by which its server is recognized.
pub(crate) const HEALTH_START: Read = Read::Start(16 * 1024);

/// The path that shows the health of a worker's engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HealthPath {
    /// [`HEALTH_PATH`] has returned 200, or the server is known to need this path instead.
    Present(&'static str),
    Absent,
    /// The request has timed out, reached no server, or returned 503.
    Unknown,
}

impl HealthPath {
    /// Interprets the result of a request for [`HEALTH_PATH`].
    pub(crate) fn of(result: &io::Result<Response<Bytes>>) -> Self {
        let response = match result {
            Ok(response) => response,
            Err(error) if error.kind() == io::ErrorKind::TimedOut => return Self::Unknown,
            Err(error) if forwarder::has_no_server(error) => return Self::Unknown,
            Err(_) => return Self::Absent,
        };
        if let Some((server, path)) = known_servers::other_health_path(response.body()) {
            tracing::info!(server, "polling {path} instead of {HEALTH_PATH}");
            return Self::Present(path);
        }
        match response.status() {
            StatusCode::OK => Self::Present(HEALTH_PATH),
            StatusCode::SERVICE_UNAVAILABLE => Self::Unknown,
            _ => Self::Absent,
        }
    }
}

/// Begins a GET request, with the key of the worker's server.
fn request(worker: &Target, uri: &str) -> http::request::Builder {
    match &worker.server_key {
        Some(key) => {
            Request::get(uri).header(header::AUTHORIZATION, format!("Bearer {}", key.current()))
        }
        None => Request::get(uri),
    }
}

pub(crate) fn has_timed_out(result: &io::Result<StatusCode>) -> bool {
    matches!(result, Err(error) if error.kind() == io::ErrorKind::TimedOut)
}

/// As [`fetch`], on an open HTTP/2 connection.
pub(crate) async fn fetch_over_open(
    sender: h2::client::SendRequest<Bytes>,
    worker: &Target,
    path: &str,
    read: Read,
    within: Duration,
) -> io::Result<Response<Bytes>> {
    let request = request(worker, &format!("http://{}{path}", worker.host()));
    let request = request.body(()).map_err(io::Error::other)?;
    tokio::time::timeout(within, exchange_over_http2(sender, request, read)).await?
}

/// As [`fetch`] for the worker's own host; returns the status.
pub(crate) async fn get_any(
    worker: &Target,
    protocol: WorkerProtocol,
    path: &str,
    within: Duration,
) -> io::Result<StatusCode> {
    let response = fetch(worker, protocol, worker.host(), path, Read::Headers, within);
    Ok(response.await?.status())
}

/// Sends a GET request for `host` on a new connection in the worker's protocol.
pub(crate) async fn fetch(
    worker: &Target,
    protocol: WorkerProtocol,
    host: &str,
    path: &str,
    read: Read,
    within: Duration,
) -> io::Result<Response<Bytes>> {
    let run = async {
        let stream = worker.dial(within, protocol).await?;
        fetch_on(stream, worker, protocol, host, path, read).await
    };
    in_time(within, run).await
}

/// As [`fetch`] for the worker's own host. It also detects a port without a server, which takes more time than `within`.
pub(super) async fn fetch_health(
    worker: &Target,
    protocol: WorkerProtocol,
    path: &str,
    read: Read,
    within: Duration,
) -> io::Result<Response<Bytes>> {
    let dial = || worker.dial(within, protocol);
    let fetch = |stream| fetch_on(stream, worker, protocol, worker.host(), path, read);
    forwarder::send(dial().await?, dial(), forwarder::SILENCE, |stream| {
        in_time(within, fetch(stream))
    })
    .await
}

async fn fetch_on(
    stream: impl ByteStream,
    worker: &Target,
    protocol: WorkerProtocol,
    host: &str,
    path: &str,
    read: Read,
) -> io::Result<Response<Bytes>> {
    if protocol == WorkerProtocol::Http2 {
        let request = request(worker, &format!("http://{host}{path}")).body(());
        return fetch_over_http2(stream, request.map_err(io::Error::other)?, read).await;
    }
    let request = request(worker, path).header(header::HOST, host);
    let request = request.body(Bytes::new()).map_err(io::Error::other)?;
    http1::send(stream, request, read).await
}

async fn in_time<T>(within: Duration, run: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let result = clock::within(within, run).await;
    result.unwrap_or_else(|| Err(io::Error::new(io::ErrorKind::TimedOut, "request timed out")))
}

async fn fetch_over_http2(
    stream: impl ByteStream,
    request: Request<()>,
    read: Read,
) -> io::Result<Response<Bytes>> {
    let handshake = h2::client::handshake(stream).await;
    let (sender, connection) = handshake.map_err(io::Error::other)?;
    tokio::select! {
        biased;
        response = exchange_over_http2(sender.clone(), request, read) => response,
        _ = connection => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

async fn exchange_over_http2(
    sender: h2::client::SendRequest<Bytes>,
    request: Request<()>,
    read: Read,
) -> io::Result<Response<Bytes>> {
    let response = async { sender.ready().await?.send_request(request, true)?.0.await };
    let (parts, mut stream) = response.await.map_err(io::Error::other)?.into_parts();
    let mut body = Vec::new();
    let mut read_up_to = async |max| {
        while let Some(data) = stream.data().await {
            let data = data.map_err(io::Error::other)?;
            body.extend_from_slice(&data);
            if body.len() > max {
                return Err(io::Error::other("the response is too long"));
            }
            let released = stream.flow_control().release_capacity(data.len());
            released.map_err(io::Error::other)?;
        }
        Ok(())
    };
    match read {
        Read::Headers => {}
        Read::Start(length) => drop(clock::within(http1::START_TIMEOUT, read_up_to(length)).await),
        Read::Body(max) => read_up_to(max).await?,
    }
    Ok(Response::from_parts(parts, body.into()))
}

/// Sends JSON to an `http` URL; returns the status.
pub(crate) async fn send_json(
    method: Method,
    to: &http::Uri,
    json: String,
    within: Duration,
) -> io::Result<StatusCode> {
    let host = to.host().unwrap_or_default();
    let address = format!("{host}:{}", to.port_u16().unwrap_or(80));
    let path = to.path_and_query().map_or("/", |path| path.as_str());
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::HOST, &address)
        .header(header::CONTENT_TYPE, "application/json")
        .body(Bytes::from(json))
        .map_err(io::Error::other)?;
    let run = async {
        let stream = socket::dial(&address, within).await?;
        Ok(http1::send(stream, request, Read::Headers).await?.status())
    };
    in_time(within, run).await
}
