//! Serves one HTTP/1.1 client connection, turning its requests into calls one at a time.
//!
//! hyper is the codec, and [`h1_state`] decides when the connection closes. This file also handles upgrades to WebSocket and
//! HTTP/2.

use super::acceptor::ClientStream;
use super::h1_body::ResponseBody;
use super::h1_state::{self, Activity, Decision, Event, Input, Shutdown, State};
use super::h1_stream::{self, Signals, Stream};
use super::h2::{self, LAST_CALLS};
use super::{h2c, websocket};
use crate::call::Phase;
use crate::call::exchange::body::Source;
use crate::call::exchange::responder::{Http1, Responder};
use crate::call::exchange::responder::{IsPinned, SessionWebSocket};
use crate::call::rewrite::headers;
use crate::call::{self, Connection, Context};
use crate::telemetry::close::CloseReason;
use bytes::Bytes;
use http::header::{CONNECTION, HeaderValue, UPGRADE};
use http::{Request, Response, StatusCode, Version};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::Service;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::io::pipe;
use pontoon_net::io::pipe::Reader;
use pontoon_net::on_wake::OnWake;
use pontoon_net::tasks::{self, Kind};
use pontoon_scheduler::{SessionHandle, SessionService};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;
use tokio::sync::oneshot;

/// The most chunks that are forwarded for a client that has left. It keeps a fast response from delaying the cancellation.
const BUFFERED_CHUNKS_MAX: usize = 4096;

/// Makes hyper abort the connection, because the response can't be completed or the worker has reset it.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the request was aborted")]
struct Abort;

/// Serves a connection, and returns why it closed.
pub(super) async fn serve<J: SessionService>(
    cx: Arc<Context<J>>,
    connection: Arc<Connection<J::Handle>>,
    io: Box<dyn ClientStream>,
    draining: Draining,
) -> CloseReason {
    let limits = cx.limits;
    let http2 = Arc::new(Mutex::new(None));
    let signals = Arc::new(Signals::default());
    let io = Stream::new(io, Arc::clone(&signals));
    let service = Calls {
        cx: Arc::clone(&cx),
        connection: Arc::clone(&connection),
        draining: draining.clone(),
        signals: Arc::clone(&signals),
        clear: !connection.origin.tls,
        http2: Arc::clone(&http2),
        keep_alive: HeaderValue::try_from(format!("timeout={}", limits.idle_http1.as_secs())).ok(),
    };
    let mut builder = http1::Builder::new();
    builder
        .max_header_size(limits.header_list as usize)
        .max_buf_size(h1_stream::READ_MAX.max(limits.header_list as usize))
        .max_headers(pontoon_net::http1::REQUEST_HEADERS_MAX)
        // `run` decides whether EOF means that the client has left.
        .half_close(true)
        .auto_date_header(false);
    let serving = builder.serve_connection(TokioIo::new(io), service);
    let serving = Box::pin(serving.with_upgrades());
    let (result, going) = match run(serving, &cx, &connection, &signals, &draining).await {
        Http1End::Finished(result, going) => (result, going),
        Http1End::Aborted(CloseReason::Drained) => return close(&connection, CloseReason::Drained),
        Http1End::Aborted(reason) => return reason,
    };
    let http2 = http2.lock().take();
    if let Some(Http2 { upgrade, frames }) = http2
        && let Ok(io) = upgrade.await
    {
        let io = h2c::injected(TokioIo::new(io), frames);
        return h2::serve(cx, connection, Box::new(io), draining).await;
    }
    // An upgraded connection still counts as a call in flight.
    if connection.idle().0 > 0 {
        let mut stopping = draining.clone();
        tokio::select! {
            () = connection.wait_idle() => {}
            () = Box::pin(websocket::watch(&cx, &connection, &signals, &draining)) => return close(&connection, CloseReason::Drained),
            () = stopping.reached(Stage::Stopped) => return close(&connection, CloseReason::Drained),
        }
    }
    let whole = result.is_ok() && connection.given_up() == 0;
    let reason = match going {
        Some(reason) => reason,
        None if signals.set_silent(false) => CloseReason::Unresponsive,
        None if signals.state().is_rebalanced => CloseReason::Rebalanced,
        None if result.is_err_and(|error| error.is_parse()) => CloseReason::NoRequest,
        None if whole => CloseReason::Clean,
        None => CloseReason::Broken,
    };
    close(&connection, reason)
}

fn close<M: SessionHandle>(connection: &Connection<M>, reason: CloseReason) -> CloseReason {
    connection.close(reason);
    reason
}

/// How the HTTP/1.1 phase of a connection ended.
enum Http1End {
    /// hyper finished, by itself or after a graceful shutdown for this reason.
    Finished(hyper::Result<()>, Option<CloseReason>),
    /// We aborted the connection.
    Aborted(CloseReason),
}

/// Drives the codec. Returning drops it, along with any request that is waiting for a response.
async fn run<J: SessionService>(
    mut serving: Pin<Box<http1::UpgradeableConnection<TokioIo<Stream>, Calls<J>>>>,
    cx: &Context<J>,
    connection: &Arc<Connection<J::Handle>>,
    signals: &Signals,
    draining: &Draining,
) -> Http1End {
    let limits = &cx.limits;
    let mut shutdown = Shutdown::No;
    let mut headers_since = None;
    let mut sweep = clock::now();
    let mut drained = super::drain_signal(draining, connection);
    loop {
        let now = clock::now();
        let (calls, idle_since) = connection.idle();
        if now >= sweep {
            sweep = connection.sweep(now, now + limits.idle);
        }
        let state = signals.state();
        // A busy connection closes with its next response.
        if shutdown == Shutdown::No
            && calls == 0
            && cx.in_flight.has_reached(Phase::Retired)
            && connection.rebalance_due(cx).is_some()
            && connection.may_rebalance(cx, now)
        {
            serving.as_mut().graceful_shutdown();
            shutdown = Shutdown::Idle;
        }
        headers_since = headers_since
            .or(Some(now))
            .filter(|_| state.input == Input::Headers && calls == 0);
        let activity = match headers_since {
            Some(since) => Activity::Headers(since),
            None if calls == 0 => Activity::IdleSince(idle_since),
            None => Activity::Call,
        };
        let due = match h1_state::decide(state, activity, shutdown, limits, now) {
            Decision::WaitUntil(due) => due,
            Decision::CloseIdle => {
                serving.as_mut().graceful_shutdown();
                shutdown = Shutdown::Idle;
                continue;
            }
            Decision::Drop(reason) => {
                hand_over_buffered(serving).await;
                return Http1End::Aborted(reason);
            }
            Decision::Abort => {
                if calls > 0 {
                    signals.step(Event::Abort);
                }
                return Http1End::Aborted(CloseReason::Drained);
            }
        };
        let other = OnWake::new(async move {
            tokio::select! {
                biased;
                () = signals.interim.wake.notified() => Wake::Check,
                () = connection.sweep_soon.notified() => Wake::Sweep,
                () = tokio::time::sleep_until(due.min(sweep)) => Wake::Check,
            }
        });

        let turn = poll_fn(|task| {
            if let Poll::Ready(result) = serving.as_mut().poll(task) {
                return Poll::Ready(Some(result));
            }
            let mut new = signals.state();
            if new.input == Input::Headers && connection.idle().0 > 0 {
                signals.step(Event::InCall);
                new = signals.state();
            }
            // Request headers have started or completed, so a different timeout applies now.
            let State { input, request, .. } = new;
            let same = (input == Input::Headers) == headers_since.is_some()
                && request.is_some() == state.request.is_some();
            if same {
                Poll::Pending
            } else {
                Poll::Ready(None)
            }
        });
        tokio::select! {
            biased;
            () = &mut drained, if !matches!(shutdown, Shutdown::Stopping(_)) => {
                if shutdown == Shutdown::Draining {
                    shutdown = Shutdown::Stopping(clock::now() + LAST_CALLS);
                    continue;
                }
                serving.as_mut().graceful_shutdown();
                shutdown = Shutdown::Draining;
                drained = draining.at(Stage::Stopped);
            }
            turn = turn => if let Some(result) = turn {
                if result.is_err() {
                    signals.step(Event::Abort);
                }
                return Http1End::Finished(result, shutdown.reason());
            },
            wake = other => if let Wake::Sweep = wake {
                sweep = clock::now();
            },
        }
    }
}

/// Drives the codec for as long as it makes progress without waiting. It hands a call one chunk of its request at a time, so it
/// may hold further ones when the client's close is detected (C-FWD-8).
async fn hand_over_buffered(mut serving: impl Future + Unpin) {
    let was_polled = AtomicBool::new(false);
    let mut codec = OnWake::new(poll_fn(|task| {
        was_polled.store(true, Ordering::Relaxed);
        Pin::new(&mut serving).poll(task).map(drop)
    }));
    for _ in 0..BUFFERED_CHUNKS_MAX {
        if futures::poll!(&mut codec).is_ready() || !was_polled.swap(false, Ordering::Relaxed) {
            return;
        }
        tokio::task::yield_now().await;
    }
}

/// The reason, other than I/O and a drain, for which a connection's task has woken.
enum Wake {
    /// A timeout or a signal may need handling.
    Check,
    /// The connection's sessions are to be swept.
    Sweep,
}

/// The hyper service that turns a connection's requests into calls.
struct Calls<J: SessionService> {
    cx: Arc<Context<J>>,
    connection: Arc<Connection<J::Handle>>,
    draining: Draining,
    signals: Arc<Signals>,
    /// Whether the connection is plaintext, and so may upgrade to HTTP/2. TLS negotiates that with ALPN.
    clear: bool,
    http2: Arc<Mutex<Option<Http2>>>,
    keep_alive: Option<HeaderValue>,
}

/// A pending upgrade to HTTP/2. `frames` replace the request that asked for it.
struct Http2 {
    upgrade: OnUpgrade,
    frames: Bytes,
}

impl<J: SessionService> Calls<J> {
    /// Consumes an `h2c` upgrade request that can become stream 1. Returns any other request, to be served as HTTP/1.1.
    fn upgrade_to_http2(&self, request: Request<Incoming>) -> Option<Request<Incoming>> {
        if !self.clear || !asks_for_h2c(&request) {
            return Some(request);
        }
        let (parts, body) = request.into_parts();
        let frames = h2c::stream_1(&parts);
        let mut request = Request::from_parts(parts, body);
        let Ok(frames) = frames else {
            return Some(request);
        };
        let upgrade = hyper::upgrade::on(&mut request);
        let mut http2 = self.http2.lock();
        *http2 = Some(Http2 { upgrade, frames });
        None
    }
}

/// Whether `upgrade` offers `h2c` but not WebSocket, which takes precedence.
fn asks_for_h2c(request: &Request<Incoming>) -> bool {
    let offers = |what| {
        headers::items(request.headers(), &UPGRADE).any(|one| one.eq_ignore_ascii_case(what))
    };
    offers(b"h2c") && !offers(b"websocket")
}

/// Whether a response should be the connection's last, so that its client moves to another region (C-LSN-7), or leaves a retired process.
fn is_rebalanced_now<J: SessionService>(
    cx: &Context<J>,
    connection: &Connection<J::Handle>,
    response: &Response<Reader>,
) -> bool {
    if cx.in_flight.has_reached(Phase::Retired) {
        let reported = response
            .extensions()
            .get()
            .map(|IsPinned(is_pinned)| *is_pinned);
        return reported.or_else(|| connection.is_retired_and_pinned()) == Some(false);
    }
    connection.rebalance_due(cx).is_some_and(|due| {
        let now = clock::now();
        now >= due.from && connection.may_rebalance(cx, now)
    })
}

/// The 101 response that accepts the upgrade to HTTP/2.
fn switching() -> Response<Reader> {
    let mut response = Response::new(pipe::whole(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("h2c"));
    response
}

impl<J: SessionService> Service<Request<Incoming>> for Calls<J> {
    type Response = Response<ResponseBody>;
    type Error = Abort;
    type Future = Pin<Box<dyn Future<Output = Result<Self::Response, Abort>> + Send>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        let signals = &self.signals;

        let http10 = request.version() == Version::HTTP_10;
        let says = |what: &[u8]| {
            headers::items(request.headers(), &CONNECTION).any(|one| one.eq_ignore_ascii_case(what))
        };
        let last = says(b"close") || http10 && !says(b"keep-alive");
        signals.step(Event::Request(h1_state::Request {
            is_last: last,
            is_http10: http10,
        }));
        request = match self.upgrade_to_http2(request) {
            Some(request) => request,
            None => {
                signals.step(Event::Upgrade);
                let signals = Arc::clone(signals);
                let response = switching().map(|reader| ResponseBody { reader, signals });
                return Box::pin(std::future::ready(Ok(response)));
            }
        };
        self.cx.counters.calls_total.add();
        let upgrade = request.headers().contains_key(UPGRADE);
        let upgrade = upgrade.then(|| hyper::upgrade::on(&mut request));
        let (reply, answer) = oneshot::channel();
        let call = call::serve(
            Arc::clone(&self.cx),
            Arc::clone(&self.connection),
            self.draining.clone(),
            request.map(|body| Source::message(body, None)),
            Responder::H1(Http1 {
                reply: Some(reply),
                upgrade,
                interim: (!http10).then(|| Arc::clone(&signals.interim)),
                keep_alive: self.keep_alive.clone().filter(|_| !last),
            }),
        );
        tasks::spawn_boxed(Kind::Worker, "call", call);
        let signals = Arc::clone(signals);
        let cx = Arc::clone(&self.cx);
        let connection = Arc::clone(&self.connection);
        Box::pin(async move {
            let mut answer = answer.await.map_err(|_dropped| Abort)?;
            if answer.status() == StatusCode::SWITCHING_PROTOCOLS {
                signals.step(Event::Upgrade);
                let is_kept = answer.extensions().get::<SessionWebSocket>().is_some();
                signals.begins_websocket.store(is_kept, Ordering::Relaxed);
            } else if !last && is_rebalanced_now(&cx, &connection, &answer) {
                signals.step(Event::Rebalance);
                let headers = answer.headers_mut();
                headers.remove("keep-alive");
                headers.insert(CONNECTION, HeaderValue::from_static("close"));
                // hyper would add `keep-alive` to an HTTP/1.1 response for this client.
                if http10 {
                    *answer.version_mut() = Version::HTTP_10;
                }
            }
            Ok(answer.map(|reader| ResponseBody { reader, signals }))
        })
    }
}
