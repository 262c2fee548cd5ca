//! Sends one HTTP/1.1 request over a connection of its own, and has the limits of proxied HTTP/1.1.

use crate::io::prefixed::ByteStream;
use bytes::Bytes;
use futures::future::BoxFuture;
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper_util::rt::TokioIo;
use std::io;
use std::time::Duration;

/// The maximum number of header lines in a client's request; more get a 431. Each costs 32 bytes while the headers are parsed.
pub const REQUEST_HEADERS_MAX: usize = 512;

/// The same for a worker's response. A page may set hundreds of cookies.
pub const RESPONSE_HEADERS_MAX: usize = 1024;

/// See [`Read::Start`].
pub const START_TIMEOUT: Duration = Duration::from_millis(500);

/// How much of a response is read.
#[derive(Clone, Copy, Debug)]
pub enum Read {
    /// The body is not awaited, and is returned empty.
    Headers,
    /// About this many bytes from the start of the body, as far as they arrive within [`START_TIMEOUT`].
    Start(usize),
    /// A body of more than this many bytes is an error.
    Body(usize),
}

/// Sends the request, and closes the connection after the response. The caller sets the timeout.
///
/// # Errors
///
/// If the connection fails, or the response is malformed or too long.
pub fn send(
    stream: impl ByteStream,
    request: Request<Bytes>,
    read: Read,
) -> BoxFuture<'static, io::Result<Response<Bytes>>> {
    boxed_send(Box::new(stream), request, read)
}

/// Not generic, so that hyper's client is compiled once.
fn boxed_send(
    stream: Box<dyn ByteStream>,
    request: Request<Bytes>,
    read: Read,
) -> BoxFuture<'static, io::Result<Response<Bytes>>> {
    Box::pin(exchange(stream, request, read))
}

async fn exchange(
    stream: Box<dyn ByteStream>,
    request: Request<Bytes>,
    read: Read,
) -> io::Result<Response<Bytes>> {
    let handshake = hyper::client::conn::http1::handshake(TokioIo::new(stream));
    let (mut sender, connection) = handshake.await.map_err(io::Error::other)?;
    let exchange = async {
        let response = sender.send_request(request.map(Full::new)).await;
        let (parts, mut body) = response.map_err(io::Error::other)?.into_parts();
        let max = match read {
            Read::Headers => return Ok(Response::from_parts(parts, Bytes::new())),
            Read::Start(length) => {
                let mut start = Vec::new();
                let read = async {
                    while start.len() < length
                        && let Some(Ok(frame)) = body.frame().await
                    {
                        start.extend(frame.into_data().unwrap_or_default());
                    }
                };
                let _or_partial = crate::clock::within(START_TIMEOUT, read).await;
                return Ok(Response::from_parts(parts, start.into()));
            }
            Read::Body(max) => max,
        };
        let body = Limited::new(body, max).collect().await;
        let body =
            body.map_err(|error| io::Error::other(format!("cannot read the response: {error}")))?;
        Ok(Response::from_parts(parts, body.to_bytes()))
    };
    // The connection may end before the exchange has taken the response from it.
    let drive = async {
        let _reported_by_the_exchange = connection.await;
        std::future::pending().await
    };
    tokio::select! {
        response = exchange => response,
        never = drive => never,
    }
}
