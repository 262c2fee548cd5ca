//! Serves one HTTP/1.1 client connection, turning its requests into calls one at a time.
//!
//! hyper is the codec. This file decides when the connection closes (idle timeout, header timeout, drain), and handles
//! upgrades to WebSocket and HTTP/2.

use super::acceptor::ClientStream;
use super::h1_stream::{Signals, Stream};
use super::h2::{self, LAST_CALLS};
use super::h2c;
use crate::call::Limits;
use crate::call::exchange::body::Source;
use crate::call::exchange::responder::{Http1, Responder};
use crate::call::rewrite::headers;
use crate::call::{self, Connection, Context};
use crate::io::pipe::{self, Reader};
use crate::session::{SessionHandle, SessionService};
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
use pontoon_net::on_wake::OnWake;
use pontoon_net::tasks::{self, Kind};
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::Poll;
use tokio::sync::oneshot;

/// Makes hyper abort the connection, because the response can't be completed or the worker has reset it.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the request was aborted")]
struct Cut;

/// Serves a connection, and returns why it closed.
pub(super) async fn serve<J: SessionService>(
    cx: Arc<Context<J>>,
    connection: Arc<Connection<J::Handle>>,
    io: Box<dyn ClientStream>,
    mut draining: Draining,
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
        .max_headers(pontoon_net::http1::REQUEST_HEADERS_MAX)
        // `run` decides whether EOF means that the client has left.
        .half_close(true)
        .auto_date_header(false);
    let serving = builder.serve_connection(TokioIo::new(io), service);
    let serving = Box::pin(serving.with_upgrades());
    let (result, going) = match run(serving, &connection, &signals, &draining, limits).await {
        Ran::Over(result, going) => (result, going),
        Ran::Cut(CloseReason::Drained) => return close(&connection, CloseReason::Drained),
        Ran::Cut(reason) => return reason,
    };
    let http2 = http2.lock().take();
    if let Some(Http2 { upgrade, frames }) = http2
        && let Ok(io) = upgrade.await
    {
        let io = h2c::injected(TokioIo::new(io), frames);
        return h2::serve(cx, connection, Box::new(io), draining).await;
    }
    // An upgraded connection still counts as a call in flight.
    tokio::select! {
        () = connection.wait_idle() => {}
        () = draining.reached(Stage::Stopped) => return close(&connection, CloseReason::Drained),
    }
    let whole = result.is_ok() && connection.given_up() == 0;
    let reason = match going {
        Some(reason) => reason,
        None if result.is_err_and(|error| error.is_parse()) => CloseReason::Mute,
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
enum Ran {
    /// hyper finished, by itself or after a graceful shutdown for this reason.
    Over(hyper::Result<()>, Option<CloseReason>),
    /// We aborted the connection.
    Cut(CloseReason),
}

/// Drives the codec. Returning drops it, along with any request that is waiting for a response.
async fn run<J: SessionService>(
    mut serving: Pin<Box<http1::UpgradeableConnection<TokioIo<Stream>, Calls<J>>>>,
    connection: &Connection<J::Handle>,
    signals: &Signals,
    draining: &Draining,
    limits: Limits,
) -> Ran {
    let heard = &signals.heard;
    let mut going = None;
    // The deadline at which the connection is aborted even with a call in flight.
    let mut ends = None;
    let mut head_since = None;
    let mut sweep = clock::now();
    let mut drained = draining.at(Stage::Draining);
    loop {
        let now = clock::now();
        let (calls, idle_since) = connection.idle();
        if now >= sweep {
            sweep = connection.sweep(now, now + limits.idle);
        }
        head_since = if heard.load(Ordering::Relaxed) && calls == 0 {
            head_since.or(Some(now))
        } else {
            None
        };
        if head_since.is_some_and(|since| now >= since + limits.handshake) {
            return Ran::Cut(CloseReason::Mute);
        }
        if ends.is_some_and(|at| now >= at) {
            signals.cut.store(calls > 0, Ordering::Relaxed);
            return Ran::Cut(CloseReason::Drained);
        }
        // A client that has half-closed may still be waiting for the response, but only if it marked this request as
        // its last. Otherwise it has left.
        let ended = signals.ended.load(Ordering::Relaxed);
        if ended && calls > 0 && !signals.last.load(Ordering::Relaxed) {
            return Ran::Cut(
                going
                    .filter(|reason| *reason == CloseReason::Drained)
                    .unwrap_or(CloseReason::Broken),
            );
        }
        let served = signals.served.load(Ordering::Relaxed);
        let patience = if served {
            limits.idle_http1
        } else {
            limits.idle
        };
        let idle = going.is_none() && calls == 0 && head_since.is_none();
        if idle && now >= idle_since + patience {
            serving.as_mut().graceful_shutdown();
            going = Some(CloseReason::Idle);
        }
        let due = match head_since {
            Some(since) => since + limits.handshake,
            None if idle => idle_since + patience,
            // The end of a call doesn't wake this task, so it has to poll.
            None => ends.unwrap_or(now + limits.idle.min(patience)),
        };
        let other = OnWake::new(async move {
            tokio::select! {
                biased;
                () = signals.interim.news.notified() => Wake::Check,
                () = connection.sweep_soon.notified() => Wake::Sweep,
                () = tokio::time::sleep_until(due.min(sweep)) => Wake::Check,
            }
        });
        let expected = head_since.is_some();
        let turn = poll_fn(|task| {
            if let Poll::Ready(result) = serving.as_mut().poll(task) {
                return Poll::Ready(Some(result));
            }
            // Bytes that arrive during a call belong to that call.
            if connection.idle().0 > 0 {
                heard.store(false, Ordering::Relaxed);
            }
            // Request headers have started or completed, so a different timeout applies now.
            let same = heard.load(Ordering::Relaxed) == expected
                && signals.served.load(Ordering::Relaxed) == served;
            if same {
                Poll::Pending
            } else {
                Poll::Ready(None)
            }
        });
        tokio::select! {
            biased;
            () = &mut drained, if ends.is_none() => {
                if going == Some(CloseReason::Drained) {
                    ends = Some(clock::now() + LAST_CALLS);
                    continue;
                }
                // Responses have `connection: close` from here on.
                serving.as_mut().graceful_shutdown();
                going = Some(CloseReason::Drained);
                drained = draining.at(Stage::Stopped);
            }
            turn = turn => if let Some(result) = turn {
                signals.cut.store(result.is_err(), Ordering::Relaxed);
                return Ran::Over(result, going);
            },
            wake = other => if let Wake::Sweep = wake {
                sweep = clock::now();
            },
        }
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
    type Response = Response<Reader>;
    type Error = Cut;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Reader>, Cut>> + Send>>;

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        let signals = &self.signals;
        signals.heard.store(false, Ordering::Relaxed);
        signals.served.store(true, Ordering::Relaxed);
        let http10 = request.version() == Version::HTTP_10;
        let says = |what: &[u8]| {
            headers::items(request.headers(), &CONNECTION).any(|one| one.eq_ignore_ascii_case(what))
        };
        let last = says(b"close") || http10 && !says(b"keep-alive");
        signals.http10.store(http10, Ordering::Relaxed);
        signals.last.store(last, Ordering::Relaxed);
        request = match self.upgrade_to_http2(request) {
            Some(request) => request,
            None => {
                signals.switched.store(true, Ordering::Relaxed);
                return Box::pin(std::future::ready(Ok(switching())));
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
        Box::pin(async move {
            let answer = answer.await.map_err(|_dropped| Cut)?;
            let switches = answer.status() == StatusCode::SWITCHING_PROTOCOLS;
            signals.switched.store(switches, Ordering::Relaxed);
            Ok(answer)
        })
    }
}
