//! A persistent connection to another node, which reconnects in the background.
//!
//! ```text
//!            first use                connected
//!              │  ┌──────────────────────────────────────┐
//!              ▼  │                                      ▼
//!            Dialing ──── refused, no answer ───▶ Down ─▶ Up
//!                 ▲                                ▲ └─┐  │
//!                 │                                └───┘  │
//!                 └─────────── it broke ──────────────────┘
//! ```
//!
//! A dedicated task maintains the connection while the `Link` exists, so callers with short deadlines never cancel a dial, and
//! a dead connection is replaced before it is needed. In `Dialing`, callers wait. In `Down`, they fail immediately and know
//! that nothing was sent. Each channel serves one connection: if that breaks, the channel's queued requests fail as unsent.
//!
//! With TLS, the state is `Up` only after the peer has accepted our certificate. A certificate error, or TLS on only one side,
//! is logged once when it begins and once when it ends.

use super::questions::Questions;
use super::{CONNECTION_WINDOW, FRAME_MAX, HEADERS_MAX, KEEPALIVE_INTERVAL, STREAM_WINDOW};
use pontoon_net::discovery::{self, address::Address};
use pontoon_net::grpc;
use pontoon_net::log::RepeatFilter;
use pontoon_net::tls::{self, Tls};
use pontoon_net::{clock, random, socket, tasks};
use pontoon_proto::backoff::Backoff;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{oneshot, watch};
use tokio::task::AbortHandle;
use tokio::time::{Instant, sleep, timeout_at};
use tonic::transport::Channel;

/// The dial timeout: three round trips of 150 ms, plus an allowance for one lost SYN.
const DIAL_MAX: Duration = Duration::from_secs(1);

/// The additional timeout for the TLS handshake: two round trips, and four signatures on a busy machine.
const HANDSHAKE_MAX: Duration = Duration::from_secs(2);

/// The delays between dials: a node that returns is found within about 200 ms, and one that stays down costs five dials a second.
const REDIAL: Backoff = Backoff::new(Duration::from_millis(20), Duration::from_millis(160));

/// A connection that lived for at least this long is dialed again without a pause.
const SETTLED: Duration = Duration::from_secs(1);

/// The number of dials without a pause after such a connection. An exiting process may close its listener last: then the first
/// dial connects and is reset, and only the second is refused.
const IMMEDIATE_DIALS: u32 = 2;

/// An established connection.
#[derive(Clone)]
pub(super) struct Connection {
    pub(super) channel: Channel,
    pub(super) questions: Arc<Questions>,
}

#[derive(Clone)]
enum State {
    Dialing,
    Up(Connection),
    Down(DialError),
}

/// The reason why there is no connection.
#[derive(Clone)]
struct DialError {
    cause: Arc<str>,
    /// The connection was refused: no process listens at the address.
    refused: bool,
}

impl From<String> for DialError {
    fn from(cause: String) -> Self {
        Self {
            cause: cause.into(),
            refused: false,
        }
    }
}

/// A node's name and address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PeerAddress {
    /// The node's name, which its certificate must carry.
    pub name: String,
    /// Its peer listener: host:port, or an SRV name.
    pub address: String,
}

/// The settings for dialing peers.
#[derive(Clone)]
pub(super) struct Dialer {
    pub(super) tls: Option<Tls>,
    pub(super) said: Arc<RepeatFilter>,
    /// The keepalive timeout.
    pub(super) silence: Duration,
}

/// A persistent connection. It closes once the link is dropped and its in-flight requests have finished.
pub(super) struct Link {
    peer: Arc<PeerAddress>,
    state: watch::Receiver<State>,
    keeper: AbortHandle,
}

impl Link {
    /// Starts dialing.
    pub(super) fn open(peer: Arc<PeerAddress>, dialer: Dialer) -> Arc<Self> {
        let (publish, state) = watch::channel(State::Dialing);
        let task = tasks::spawn(
            tasks::Kind::Worker,
            "peer link",
            keep(peer.clone(), dialer, publish),
        );
        Arc::new(Self {
            peer,
            state,
            keeper: task.abort_handle(),
        })
    }

    /// The peer that this link dials.
    pub(super) fn peer(&self) -> &Arc<PeerAddress> {
        &self.peer
    }

    /// Returns the live connection. Fails immediately if the last dial failed, and at the deadline if the first dial is still
    /// in flight. After an error, nothing has been sent.
    pub(super) async fn connection(&self, deadline: Instant) -> Result<Connection, String> {
        let mut state = self.state.clone();
        let wait = async {
            loop {
                match &*state.borrow_and_update() {
                    State::Up(connection) => return Ok(connection.clone()),
                    State::Down(failure) => return Err(failure.cause.to_string()),
                    State::Dialing => {}
                }
                if state.changed().await.is_err() {
                    return Err("its address changed".into());
                }
            }
        };
        timeout_at(deadline, wait)
            .await
            .unwrap_or_else(|_| Err(format!("connection to {} timed out", self.peer.address)))
    }

    /// Returns when a dial to the peer is refused.
    pub(super) async fn refused(&self) {
        let is_refused = |state: &State| matches!(state, State::Down(failure) if failure.refused);
        if self.state.clone().wait_for(is_refused).await.is_err() {
            // The peer's address has changed, and another link has replaced this one.
            std::future::pending().await
        }
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.keeper.abort();
    }
}

async fn keep(peer: Arc<PeerAddress>, dialer: Dialer, publish: watch::Sender<State>) {
    let mut backoff = REDIAL;
    let mut immediate = 0;
    loop {
        match dialer.connect(&peer).await {
            Ok((channel, broken)) => {
                let since = clock::now();
                publish.send_replace(State::Up(Connection {
                    channel,
                    questions: Arc::default(),
                }));
                // `Err` means that the sender was dropped with the socket, without a specific cause.
                publish.send_replace(match broken.await {
                    Ok(cause) => State::Down(dialer.report_failure(&peer, cause.to_owned()).into()),
                    Err(_) => State::Dialing,
                });
                if since.elapsed() >= SETTLED {
                    backoff.reset();
                    dialer.report_recovery(&peer);
                    immediate = IMMEDIATE_DIALS;
                }
            }
            Err(cause) => {
                publish.send_replace(State::Down(cause));
            }
        }
        if immediate > 0 {
            immediate -= 1;
            continue;
        }
        let jitter = 0.75 + random::fraction() / 2.0;
        sleep(backoff.next_delay().mul_f64(jitter)).await;
    }
}

type Broken = oneshot::Receiver<&'static str>;

impl Dialer {
    /// Dials. Returns a channel over that one connection, and a receiver that completes when it closes.
    async fn connect(&self, peer: &PeerAddress) -> Result<(Channel, Broken), DialError> {
        let address = &peer.address;
        let socket = socket::dial(address, DIAL_MAX)
            .await
            .map_err(|error| DialError {
                cause: format!("cannot connect to {address}: {error}").into(),
                refused: error.kind() == io::ErrorKind::ConnectionRefused,
            })?;
        let stream = match &self.tls {
            None => tls::Stream::clear(socket),
            Some(tls) => {
                let handshake = tls.connect(socket, Some(&peer.name));
                let stream = tokio::time::timeout(HANDSHAKE_MAX, handshake)
                    .await
                    .unwrap_or_else(|_| Err("TLS handshake timed out".into()))
                    .map_err(|cause| {
                        // Another server may have taken over the node's old IP address.
                        discovery::report_failure(address);
                        self.report_failure(peer, cause)
                    })?;
                self.report_recovery(peer);
                stream
            }
        };
        let (held, broken) = oneshot::channel();
        let authority = address.parse::<Address>()?.authority();
        let socket = Socket {
            stream,
            unread: true,
            held: Some(held),
        };
        let channel = grpc::channel(socket, &authority, |endpoint| {
            endpoint
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(CONNECTION_WINDOW)
                .max_frame_size(FRAME_MAX)
                .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
                .keep_alive_timeout(self.silence)
                .keep_alive_while_idle(true)
                .http2_max_header_list_size(HEADERS_MAX)
                // Requests that time out reset their streams, which must never add up to a GOAWAY.
                .http2_max_local_error_reset_streams(None)
        });
        let channel = channel
            .await
            .map_err(|error| format!("{address}: {error}"))?;
        Ok((channel, broken))
    }

    /// Logs a TLS error unless it is a repeat, and returns the message for callers.
    fn report_failure(&self, peer: &PeerAddress, cause: String) -> String {
        let PeerAddress { name, address } = peer;
        if self.said.is_new(address, &cause) {
            tracing::warn!(node = %name, address, "cannot connect to a peer: {cause}");
        }
        format!("{name} at {address}: {cause}")
    }

    fn report_recovery(&self, peer: &PeerAddress) {
        let PeerAddress { name, address } = peer;
        if self.said.clear(address) {
            tracing::info!(node = %name, address, "peer connection restored");
        }
    }
}

/// The error of a plaintext node whose peer responds with TLS.
const PEER_USES_TLS: &str =
    "the peer uses TLS, but this node uses plaintext: configure [tls] on both nodes or on neither";

/// The first byte of a TLS alert (RFC 8446 5.1). An HTTP/2 server's first byte is a part of the
/// length of its SETTINGS, and 0.
const ALERT: u8 = 21;

/// A stream that signals its end by dropping `held`, and checks whether its first byte is a TLS alert.
struct Socket {
    stream: tls::Stream,
    unread: bool,
    held: Option<oneshot::Sender<&'static str>>,
}

impl AsyncRead for Socket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buf.filled().len();
        let poll = Pin::new(&mut self.stream).poll_read(cx, buf);
        if self.unread
            && let Some(first) = buf.filled().get(before)
        {
            self.unread = false;
            if *first == ALERT
                && let Some(held) = self.held.take()
            {
                // The link's task may have ended.
                let _ = held.send(PEER_USES_TLS);
            }
        }
        poll
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }
}
