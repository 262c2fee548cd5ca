//! Tells a server from a port forwarder that has none behind it (K-HLT-7).
//!
//! Docker's proxy, socat and `ssh -L` accept every connection, and close it if their server isn't listening. A server that
//! rejects a request may close without a byte too, but it waits for the request first.

use super::target::Connection;
use pontoon_net::clock;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::io::{AsyncBufReadExt as _, AsyncRead, AsyncWrite, BufReader};
use tokio_util::io::InspectReader;

/// How long a connection without a request must stay open. It blocks a server that has one thread.
pub(super) const SILENCE: Duration = Duration::from_secs(1);

/// The same for a server that has been alive, and may have calls. A forwarder closes within one round trip.
pub(super) const SHORT_SILENCE: Duration = Duration::from_millis(100);

pub(super) const NO_SERVER: &str = "the port accepts connections and closes them, as a forwarder such as Docker's does while no \
                                    server listens behind it";

#[derive(Debug, thiserror::Error)]
#[error("{NO_SERVER}")]
struct NoServer;

/// A connection to the worker.
pub(super) trait Io: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Io for T {}

/// Whether an error of [`send`] means that the port has no server.
pub(super) fn has_no_server(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|error| error.is::<NoServer>())
}

/// Sends a request on a new connection. If that closes without a byte, a `second` one stays silent for `silence`, and then has
/// the request whose result counts.
pub(super) async fn send<T, F: Future<Output = io::Result<T>>>(
    first: Connection,
    second: impl Future<Output = io::Result<Connection>>,
    silence: Duration,
    request: impl Fn(Box<dyn Io>) -> F,
) -> io::Result<T> {
    let has_received = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&has_received);
    let first = InspectReader::new(first, move |data: &[u8]| {
        flag.fetch_or(!data.is_empty(), Ordering::Relaxed);
    });
    match request(Box::new(first)).await {
        Err(error)
            if error.kind() != io::ErrorKind::TimedOut && !has_received.load(Ordering::Relaxed) => {
        }
        result => return result,
    }
    request(stay_silent(second.await?, silence).await?).await
}

/// Sends nothing for `silence`, and fails if the connection closes meanwhile.
pub(super) async fn stay_silent(
    stream: impl Io + 'static,
    silence: Duration,
) -> io::Result<Box<dyn Io>> {
    let mut stream = BufReader::new(stream);
    // An HTTP/2 server sends its settings first.
    if let Some(Ok([]) | Err(_)) = clock::within(silence, stream.fill_buf()).await {
        return Err(io::Error::other(NoServer));
    }
    Ok(Box::new(stream))
}
