//! Runs one tunnel: drives its HTTP connection, sends liveness probes, and records why it closed.
//!
//! Only HTTP/2 has probes. They find a worker that hangs; a link detects a dead path by itself.
//!
//! A probe is an unchanged SETTINGS frame, not a PING. RFC 9113 6.5.3 makes the peer acknowledge both immediately, but gRPC
//! servers count PINGs between which they sent no data, and respond to the third with GOAWAY `too_many_pings`. That would abort
//! every call that is idle for 12 s.

use super::close::{Close, CloseReason};
use super::destination::Destination;
use super::handle::{CallKind, IdleSender, Sender, Tunnel};
use super::late_end::LateEnd;
use super::liveness::{Liveness, LivenessAction};
use super::metered::Metered;
use super::state::TunnelState;
use super::transport::Transport;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use h2::client::Connection;
use h2::{Ping, PingPong};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::http2::{CONNECTION_WINDOW, FRAME_MAX, STREAM_WINDOW};
use pontoon_net::io::window::Window;
use pontoon_net::link::Handle;
use pontoon_net::on_wake::OnWake;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;
use tokio_util::sync::CancellationToken;

/// The codec's size limit for a response's headers or trailers. The limit for forwarding them is lower, so that the call
/// detects an oversized response itself.
const HEADERS_SIZE_MAX: u32 = 2 << 20;

/// How often a tunnel's liveness is checked while it has calls; its end is noticed at most this much late.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The same for an HTTP/2 tunnel without calls.
const CHECK_INTERVAL_IDLE: Duration = Duration::from_secs(15);

/// Starts HTTP on a transport, whose stream `link` controls. Returns the tunnel, and the future that runs it until it has closed; `None` if the transport
/// broke immediately. `distance` is the round trip to the relaying node.
pub(crate) async fn handshake(
    number: u64,
    destination: Destination,
    kind: CallKind,
    mut transport: Transport,
    link: Handle,
    distance: Option<Duration>,
) -> Option<(Tunnel, BoxFuture<'static, Close>)> {
    transport.stream.settle();
    let state = TunnelState::new(number, destination, &transport, link);
    let http2 = kind.uses_http2(state.protocol);
    let io = Metered::new(Box::new(transport.stream), Arc::clone(&state.meter));
    let driver = |sender: &Arc<Sender>| Driver {
        state: Arc::clone(&state),
        sender: Arc::downgrade(sender),
    };
    // The connection is boxed, because an `async fn` keeps each of its arguments twice.
    let (sender, running) = if http2 {
        let io = LateEnd::http2(io, Arc::clone(&state));
        let mut settings = settings();
        if let Some(limit) = state.overrides.streams_max {
            settings.initial_max_send_streams(limit.get() as usize);
        }
        let (sender, connection) = settings.handshake::<_, Bytes>(io).await.ok()?;
        let sender = Arc::new(Sender::H2(Mutex::new(Some(sender))));
        let running = driver(&sender).http2(Box::new(connection), distance);
        (sender, running.boxed())
    } else {
        let io = io.cut_by(state.close.clone());
        let gone = io.dropped();
        let io = TokioIo::new(LateEnd::http1(io, Arc::clone(&state)));
        let (sender, connection) = http1_settings().handshake(io).await.ok()?;
        let sender = Arc::new(Sender::H1(IdleSender::new(sender)));
        let running = driver(&sender).http1(Box::new(connection.with_upgrades()), gone);
        (sender, running.boxed())
    };
    Some((Tunnel { sender, state }, running))
}

/// The HTTP/1.1 client settings of a tunnel. Response headers may be as large as over HTTP/2.
fn http1_settings() -> http1::Builder {
    let mut builder = http1::Builder::new();
    builder
        .max_buf_size(HEADERS_SIZE_MAX as usize)
        .max_headers(pontoon_net::http1::RESPONSE_HEADERS_MAX)
        // A proxy must remove the space in `X-A : b` (RFC 9112 5.1).
        .allow_spaces_after_header_name_in_responses(true)
        // A proxy unfolds multi-line headers (RFC 9112 5.2).
        .allow_obsolete_multiline_headers_in_responses(true);
    builder
}

/// The HTTP/2 client settings of a tunnel.
///
/// A tunnel must survive any number of cancelled calls, so frames that the worker still sends for them are not limited. By
/// default, the 1,025th would close the tunnel and all its calls. 4,096 reset streams are remembered for 1 s, so that frames in
/// flight are ignored.
fn settings() -> h2::client::Builder {
    let mut builder = h2::client::Builder::new();
    builder
        .enable_push(false)
        .initial_window_size(STREAM_WINDOW)
        .initial_connection_window_size(CONNECTION_WINDOW)
        .max_frame_size(FRAME_MAX)
        .max_header_list_size(HEADERS_SIZE_MAX)
        .max_concurrent_reset_streams(4096)
        .max_local_error_reset_streams(None)
        .reset_stream_duration(pontoon_net::http2::reset_memory())
        .max_send_buffer_size(STREAM_WINDOW as usize)
        .data_frame_budget(CONNECTION_WINDOW as usize);
    builder
}

/// The next event for the task of an HTTP/2 tunnel.
enum Step {
    /// The connection has ended.
    Ended(Result<(), h2::Error>),
    /// A round trip measurement is due.
    Measure,
    /// The worker has acknowledged its PING.
    Measured,
    /// An idle tunnel has calls again.
    Watch,
    /// The tunnel takes no more calls.
    Retire,
    /// The check of its windows and its liveness is due.
    Check,
}

/// The task of a running tunnel.
struct Driver {
    state: Arc<TunnelState>,
    /// Dangling once the last [`Tunnel`] is dropped.
    sender: Weak<Sender>,
}

impl Driver {
    async fn http2(
        self,
        mut connection: Box<Connection<LateEnd<Metered>, Bytes>>,
        distance: Option<Duration>,
    ) -> Close {
        let started = clock::now();
        let state = &self.state;

        let mut liveness = Liveness::default();
        let mut window = Window::new(state.streams.clone(), distance);
        let mut pings = connection.ping_pong();
        let mut watched = false;
        let mut look = pin!(tokio::time::sleep(CHECK_INTERVAL_IDLE));
        let mut closed = OnWake::new(state.close.cancelled());
        let ended = loop {
            let is_asking = window.is_asking();
            let step = poll_fn(|cx| {
                window.follow(cx, &mut *connection);
                match connection.poll_unpin(cx) {
                    Poll::Ready(result) => Poll::Ready(Step::Ended(result)),
                    _ if !watched && state.is_active() => Poll::Ready(Step::Watch),
                    _ if window.is_due(state.meter.received()) => Poll::Ready(Step::Measure),
                    _ => Poll::Pending,
                }
            });
            let step = tokio::select! {
                () = &mut closed => break None,
                step = step => step,
                () = answered(&mut pings), if is_asking => Step::Measured,
                () = state.retiring.notified() => Step::Retire,
                () = look.as_mut() => Step::Check,
            };
            match step {
                Step::Ended(result) => break Some(result),
                // gRPC servers count PINGs, but not those between which they have sent data.
                Step::Measure => {
                    if let Some(pings) = &mut pings {
                        let _closed = pings.send_ping(Ping::opaque());
                    }
                    window.asks(state.meter.received());
                }
                Step::Measured => window.answered(state.meter.received(), &mut *connection),
                Step::Watch => {
                    watched = true;
                    look.as_mut().reset(clock::now() + CHECK_INTERVAL);
                }
                Step::Retire => self.retire(),
                Step::Check => {
                    if window.has_grown() {
                        window.check(&mut *connection);
                    }
                    watched = state.is_active();
                    let pause = if watched || window.has_grown() {
                        CHECK_INTERVAL
                    } else {
                        CHECK_INTERVAL_IDLE
                    };
                    look.as_mut().reset(clock::now() + pause);
                    if state.is_suspended() || state.is_held() {
                        liveness = Liveness::default();
                        continue;
                    }
                    match liveness.check(started.elapsed(), state.meter.received(), watched) {
                        LivenessAction::Alive => {}
                        LivenessAction::Probe => {
                            // This fails only while an earlier SETTINGS is unacknowledged, which serves as the probe.
                            let _or_asked = connection.set_initial_window_size(window.stream());
                        }
                        LivenessAction::Dead => {
                            let cause = "liveness probe timed out";
                            state.closing.record(CloseReason::Unresponsive, None, cause);
                            break None;
                        }
                    }
                }
            }
        };
        if let Some(result) = ended {
            let is_released = self.sender.strong_count() == 0 || state.is_retired();
            record(state, result, is_released);
        }
        drop((connection, closed));
        self.closed()
    }

    /// `dropped` is cancelled when the byte stream is dropped, by the connection or by what it was
    /// upgraded to.
    async fn http1(
        self,
        connection: impl Future<Output = hyper::Result<()>>,
        gone: CancellationToken,
    ) -> Close {
        let state = &self.state;
        let retires = async {
            loop {
                tokio::select! {
                    () = state.retiring.notified() => {}
                    () = self.may_expire() => {}
                }
                self.retire();
            }
        };
        let closed = OnWake::new(state.close.run_until_cancelled(retires));
        let ended = tokio::select! {
            _ = closed => None,
            result = connection => Some(result),
        };
        let released = self.sender.strong_count() == 0 && !state.meter.is_finished();
        if state.meter.is_finished() {
            state.note_worker_close();
        }
        match ended {
            None => {}
            Some(Ok(())) if gone.is_cancelled() => {
                let reason = if released {
                    CloseReason::Released
                } else {
                    CloseReason::WorkerClosed
                };
                state.closing.record(reason, None, "");
            }
            Some(Ok(())) => {
                // The connection was upgraded. Its new owner drops the stream when the tunnel is aborted.
                gone.cancelled().await;
                state.closing.record(CloseReason::Released, None, "");
            }
            Some(Err(error)) => {
                let reason = if error.is_parse() || error.is_parse_too_large() {
                    CloseReason::Protocol
                } else {
                    CloseReason::Broken
                };
                state.closing.failed(reason, None, &error);
            }
        }
        self.closed()
    }

    /// Returns when an idle HTTP/1.1 tunnel reaches its keep-alive timeout, or when a busy one finishes its exchange.
    async fn may_expire(&self) {
        let expires = self
            .sender
            .upgrade()
            .and_then(|sender| sender.http1()?.expires());
        match expires {
            Some(at) => tokio::time::sleep_until(at).await,
            None => self.state.freed.notified().await,
        }
    }

    /// Drops the sender of a retired tunnel between exchanges, or that of an HTTP/1.1 tunnel past its keep-alive timeout.
    fn retire(&self) {
        let Some(sender) = self.sender.upgrade() else {
            return;
        };
        if self.state.is_retired() {
            sender.retire();
        } else if let Some(idle) = sender.http1() {
            idle.expire();
        }
    }

    fn closed(self) -> Close {
        self.state.closed.store(true, Ordering::Release);
        let close = self.state.closing.get().cloned();
        close.unwrap_or_else(|| Close::from(CloseReason::Broken))
    }
}

/// Returns when the worker has acknowledged our PING. Never returns if the connection is closed.
async fn answered(pings: &mut Option<PingPong>) {
    if let Some(pings) = pings
        && poll_fn(|cx| pings.poll_pong(cx)).await.is_ok()
    {
        return;
    }
    std::future::pending().await
}

fn record(state: &TunnelState, result: Result<(), h2::Error>, released: bool) {
    let finished = state.meter.is_finished();
    let closing = &state.closing;
    match result {
        Ok(()) if released && !finished => closing.record(CloseReason::Released, None, ""),
        Ok(()) => closing.record(CloseReason::WorkerClosed, None, ""),
        Err(error) if error.is_io() => closing.failed(CloseReason::Broken, None, &error),
        Err(error) => {
            let code = error.reason().map(u32::from);
            let reason = match (error.is_go_away() && error.is_remote(), code) {
                (true, Some(0)) => CloseReason::WorkerClosed,
                (true, _) => CloseReason::WorkerGoAway,
                (false, _) => CloseReason::Protocol,
            };
            closing.failed(reason, code, &error);
        }
    }
}

/// Logs one wide event for a closed tunnel.
pub(crate) fn log_close(state: &TunnelState, close: &Close, lasted: Duration) {
    let destination = state.destination();
    let binding = destination.target().map(|target| target.binding);
    tracing::info!(
        session = %destination.id(),
        worker = %destination.worker(),
        slot = binding.map_or(0, |binding| binding.slot),
        binding = binding.map_or(0, |binding| binding.index),
        reason = close.reason.label(),
        code = close.code,
        text = close.text,
        tunnel = state.number,
        calls = state.calls.load(Ordering::Relaxed),
        trace = state.trace.get().map(tracing::field::display),
        received = state.meter.received(),
        sent = state.meter.sent(),
        seconds = lasted.as_secs_f64(),
        "tunnel closed"
    );
}

#[cfg(test)]
mod tests {
    use super::*;
    use http::Request;
    use pontoon_net::tasks;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    #[tokio::test]
    async fn obsolete_response_header_syntax_is_accepted() {
        let (near, mut far) = tokio::io::duplex(1 << 16);
        let (mut sender, connection) = http1_settings()
            .handshake(TokioIo::new(near))
            .await
            .unwrap();
        tasks::spawn(tasks::Kind::Worker, "connection", connection);
        let request = Request::new(pontoon_net::io::pipe::whole(Bytes::new()));
        let answer = sender.send_request(request);
        let worker = async {
            let mut head = [0; 256];
            assert!(far.read(&mut head).await.unwrap() > 0);
            let answer = "HTTP/1.1 200 OK\r\nX-A : b\r\nX-L: c,\r\n d\r\nContent-Length: 0\r\n\r\n";
            far.write_all(answer.as_bytes()).await.unwrap();
        };
        let (answer, ()) = tokio::join!(answer, worker);
        let answer = answer.unwrap();
        let header = |name| answer.headers()[name].to_str().unwrap();
        assert_eq!(header("x-a"), "b");
        let items: Vec<&str> = header("x-l").split_whitespace().collect();
        assert_eq!(items, ["c,", "d"]);
    }
}
