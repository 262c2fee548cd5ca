//! Detects the worker's protocol: it supports HTTP/2 if it responds to the HTTP/2 preface with SETTINGS.
//!
//! This is tested on a separate connection, because an HTTP/1.1 server responds with an error and closes it. [`has_http1`] then
//! tests whether the port of an HTTP/2 server supports HTTP/1.1 too.

use super::forwarder;
use super::identity::processes;
use super::target::{self, Target};
use bytes::Bytes;
use http::header::HOST;
use http::{Request, Version};
use pontoon_net::http1::{self, Read};
use pontoon_proto::connect::PREFACE;
use pontoon_proto::connect::WorkerProtocol;
use std::collections::BTreeSet;
use std::io;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

/// Timeout of the test. It is short, because the worker has just accepted the connection.
const WITHIN: Duration = Duration::from_secs(1);

/// The empty SETTINGS frame that follows the client's preface (RFC 9113 3.4).
const EMPTY_SETTINGS: &[u8; HEAD] = &[0, 0, 0, SETTINGS, 0, 0, 0, 0, 0];

/// The length of a frame header, and the type of a SETTINGS frame (RFC 9113 4.1, 6.5).
const HEAD: usize = 9;
const SETTINGS: u8 = 4;

/// The id of `SETTINGS_MAX_CONCURRENT_STREAMS`, and the length of a setting (RFC 9113 6.5.1).
const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
const SETTING: usize = 6;

/// The way in which a worker takes calls. Each CONNECT reports it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Support {
    /// The highest version that its port supports.
    pub(crate) protocol: WorkerProtocol,
    /// Whether that port supports HTTP/1.1; `None` until that is known.
    pub(crate) has_http1: Option<bool>,
    /// Its limit of concurrent HTTP/2 streams, if it has one.
    pub(crate) streams_max: Option<u32>,
}

impl Support {
    pub(super) const HTTP1: Self = Self {
        protocol: WorkerProtocol::Http1,
        has_http1: Some(true),
        streams_max: None,
    };

    /// The versions that its port supports.
    pub(crate) fn versions(self) -> WorkerProtocol {
        match (self.protocol, self.has_http1) {
            (WorkerProtocol::Http2, Some(true)) => WorkerProtocol::Both,
            (protocol, _) => protocol,
        }
    }
}

/// The result of [`detect`].
pub(super) struct Detection {
    /// The address that responds.
    pub(super) target: Target,
    /// `None` after a timeout, because the worker may be busy.
    pub(super) support: Option<Support>,
    /// The detection has needed a silent connection.
    pub(super) was_silent: bool,
}

/// Detects which of the worker's addresses responds, and its protocol. `silence` is as in [`forwarder::send`].
///
/// # Errors
///
/// If no connection is established `within` that time, or the port has no server.
pub(super) async fn detect(
    target: &Target,
    within: Duration,
    silence: Duration,
) -> io::Result<Detection> {
    let dial = |protocol| target.dial(within, protocol);
    let connection = match dial(WorkerProtocol::Http2).await {
        Ok(connection) => connection,
        Err(error) if !target.has_tls() => return Err(error),
        // A TLS server may reject a protocol that it doesn't support, or it may have just begun to listen.
        Err(_) => {
            let http1 = match dial(WorkerProtocol::Http1).await {
                Ok(http1) => http1,
                // A forwarder without a server fails the handshake.
                Err(error) if error.kind() == io::ErrorKind::Other => {
                    forwarder::stay_silent(target.connect(within).await?, silence).await?;
                    return Err(error);
                }
                Err(error) => return Err(error),
            };
            match dial(WorkerProtocol::Http2).await {
                Ok(connection) => connection,
                Err(_) => {
                    return Ok(Detection {
                        target: target.pinned(&http1),
                        support: Some(Support::HTTP1),
                        was_silent: false,
                    });
                }
            }
        }
    };
    let pinned = target.pinned(&connection);
    let mut is_listening = true;
    let mut was_silent = false;
    let second = async {
        was_silent = true;
        let dialed = pinned.dial(within, WorkerProtocol::Http2).await;
        is_listening = dialed.is_ok();
        dialed
    };
    let request = |stream| async { timeout(WITHIN, send_preface(stream, 0)).await? };
    let support = match forwarder::send(connection, second, silence, request).await {
        Ok(support) => Some(support),
        Err(error) if !is_listening || forwarder::has_no_server(&error) => return Err(error),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => None,
        // Some HTTP/1.1 servers close without a response.
        Err(_) => Some(Support::HTTP1),
    };
    Ok(Detection {
        target: pinned,
        support,
        was_silent,
    })
}

/// Tests whether the port of an HTTP/2 server supports HTTP/1.1 too; `None` if it is too busy to tell.
pub(super) async fn has_http1(target: &Target) -> Option<bool> {
    let test = async {
        let stream = target.dial(WITHIN, WorkerProtocol::Http1).await?;
        // No server runs a model for this method.
        let request = Request::options("/").header(HOST, target.host());
        let request = request.body(Bytes::new()).map_err(io::Error::other)?;
        http1::send(stream, request, Read::Headers).await
    };
    match timeout(WITHIN, test).await.ok()? {
        // Servers that need HTTP/2 may say so in HTTP/1: Kestrel with 400, and Node.js with TLS in HTTP/1.0.
        Ok(response) => Some(
            response.version() == Version::HTTP_11
                && !matches!(response.status().as_u16(), 400 | 426 | 505),
        ),
        Err(error) if error.kind() == io::ErrorKind::TimedOut => None,
        Err(_) => Some(false),
    }
}

/// Finds the processes that accept a few connections in a row, among these and their children. Stops at the second one.
///
/// # Errors
///
/// If a connection fails, or is not accepted in time.
pub(super) async fn find_acceptors(
    target: &Target,
    protocol: WorkerProtocol,
    among: &[u32],
) -> io::Result<BTreeSet<u32>> {
    const CONNECTIONS: usize = 6;
    let mut acceptors = BTreeSet::new();
    for _ in 0..CONNECTIONS {
        if acceptors.len() < 2 {
            acceptors.extend(find_acceptor(target, protocol, among).await?);
        }
    }
    Ok(acceptors)
}

async fn find_acceptor(
    target: &Target,
    protocol: WorkerProtocol,
    among: &[u32],
) -> io::Result<Option<u32>> {
    let mut connection = target.dial(WITHIN, protocol).await?;
    // uWSGI accepts only a connection that has data, and a server may close one as soon as it has the whole request.
    connection.write_all(&PREFACE[..1]).await?;
    connection.flush().await?;
    let socket = timeout(WITHIN, processes::accepted_socket(target::tcp(&connection))).await?;
    let acceptor = socket.and_then(|one| processes::holder(one, processes::with_children(among)));
    let _or_closed = timeout(WITHIN, send_preface(connection, 1)).await;
    Ok(acceptor)
}

/// Sends the preface, except for the bytes that were `sent` before, and interprets the response.
async fn send_preface(
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    sent: usize,
) -> io::Result<Support> {
    let request = [&PREFACE[sent..], EMPTY_SETTINGS].concat();
    stream.write_all(&request).await?;
    stream.flush().await?;
    let mut head = [0; HEAD];
    stream.read_exact(&mut head).await?;
    // Checks the frame type and the stream id, where an HTTP/1.1 status line has text.
    if head[3] != SETTINGS || head[5..] != [0; 4] {
        return Ok(Support::HTTP1);
    }
    let mut settings = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
    stream.read_exact(&mut settings).await?;
    let mut settings = settings.as_chunks::<SETTING>().0.iter();
    let limit = settings.rfind(|setting| setting.starts_with(&MAX_CONCURRENT_STREAMS));
    Ok(Support {
        protocol: WorkerProtocol::Http2,
        has_http1: None,
        streams_max: limit.map(|[_, _, value @ ..]| u32::from_be_bytes(*value)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_net::socket;

    #[tokio::test]
    async fn k_hlt_1_settings_response_to_the_preface_means_http2() {
        let http2 = |streams_max| Support {
            protocol: WorkerProtocol::Http2,
            has_http1: None,
            streams_max,
        };
        for (answer, support) in [
            (&b"\0\0\0\x04\0\0\0\0\0"[..], Some(http2(None))),
            (
                b"\0\0\x0c\x04\0\0\0\0\0\0\x04\0\0\0\x03\0\x03\0\0\0\x64",
                Some(http2(Some(100))),
            ),
            (b"HTTP/1.1 400 Bad Request\r\n\r\n", Some(Support::HTTP1)),
            (b"", None),
        ] {
            let listener = socket::listen("test", "127.0.0.1:0").await.unwrap();
            let address = listener.local_addr().unwrap().to_string();
            let answers = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                stream.write_all(answer).await.unwrap();
                let mut read = [0; PREFACE.len()];
                let _all = stream.read_exact(&mut read).await;
            };
            let asks = async {
                let stream = socket::dial(&address, WITHIN).await.unwrap();
                send_preface(stream, 0).await
            };
            let (found, ()) = tokio::join!(asks, answers);
            assert_eq!(found.ok(), support);
        }
    }
}
