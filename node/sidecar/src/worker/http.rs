//! The sidecar's own HTTP requests, for health checks, `--on-end` and `--on-drain`. Over HTTP/1.1 each has its own connection.

use super::target::Target;
use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use pontoon_net::{http1, socket};
use pontoon_proto::connect::Speaks;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite};

/// Sends a GET request to a worker; returns the status.
pub(crate) async fn get(worker: &Target, path: &str, within: Duration) -> io::Result<StatusCode> {
    let request = Request::get(path)
        .header(header::HOST, worker.host())
        .body(Bytes::new())
        .map_err(io::Error::other)?;
    exchange(worker.dial(within, Speaks::Http1), request, within).await
}

/// As [`get`], on an open HTTP/2 connection.
pub(crate) async fn get_over_http2(
    sender: h2::client::SendRequest<Bytes>,
    worker: &Target,
    path: &str,
    within: Duration,
) -> io::Result<StatusCode> {
    let request = Request::get(format!("http://{}{path}", worker.host()));
    let request = request.body(()).map_err(io::Error::other)?;
    let response = async { sender.ready().await?.send_request(request, true)?.0.await };
    let response = tokio::time::timeout(within, response).await?;
    Ok(response.map_err(io::Error::other)?.status())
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
    exchange(socket::dial(&address, within), request, within).await
}

async fn exchange(
    dial: impl Future<Output = io::Result<impl AsyncRead + AsyncWrite + Unpin>>,
    request: Request<Bytes>,
    within: Duration,
) -> io::Result<StatusCode> {
    let run = async {
        let response = http1::send(dial.await?, request, http1::Read::Headers).await?;
        Ok(response.status())
    };
    tokio::time::timeout(within, run)
        .await
        .map_err(|_| io::Error::new(io::ErrorKind::TimedOut, "request timed out"))?
}
