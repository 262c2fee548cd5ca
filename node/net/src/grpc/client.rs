//! Makes a gRPC channel over a connection that is already open, with TLS if it needs any.
//!
//! The channel does not reconnect: it ends with that connection.

use crate::tasks::Executor;
use hyper_util::rt::TokioIo;
use std::future::{Ready, ready};
use std::io;
use std::task::{Context, Poll};
use tokio::io::{AsyncRead, AsyncWrite};
use tonic::codegen::Service;
use tonic::codegen::http::Uri;
use tonic::transport::{Channel, Endpoint};

/// Makes the channel. `configure` sets timeouts and HTTP/2 options.
///
/// # Errors
///
/// A text for operators, if `authority` is invalid or the HTTP/2 handshake fails.
pub async fn channel(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    authority: &str,
    configure: impl FnOnce(Endpoint) -> Endpoint,
) -> Result<Channel, String> {
    // With `https`, tonic would add TLS of its own.
    let endpoint = Endpoint::from_shared(format!("http://{authority}"))
        .map_err(|error| format!("{authority} is not a valid address: {error}"))?;
    let connector = Connected(Some(TokioIo::new(stream)));
    let endpoint = endpoint
        .executor(Executor)
        .http2_reset_stream_duration(crate::http2::reset_memory());
    let channel = configure(endpoint).connect_with_connector(connector).await;
    channel.map_err(|error| format!("the HTTP/2 handshake failed: {}", root_cause(&error)))
}

/// The innermost source of an error. The outer ones of tonic only say "transport error".
fn root_cause(error: &dyn std::error::Error) -> String {
    let causes = std::iter::successors(Some(error), |error| error.source());
    causes.last().unwrap_or(error).to_string()
}

/// Gives tonic an existing connection, once.
struct Connected<T>(Option<TokioIo<T>>);

impl<T> Service<Uri> for Connected<T> {
    type Response = TokioIo<T>;
    type Error = io::Error;
    type Future = Ready<io::Result<TokioIo<T>>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: Uri) -> Self::Future {
        ready(
            self.0
                .take()
                .ok_or_else(|| io::Error::new(io::ErrorKind::NotConnected, "connection lost")),
        )
    }
}
