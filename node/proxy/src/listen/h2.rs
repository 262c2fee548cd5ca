//! Serves one HTTP/2 client connection: turns its streams into calls, sends keepalive PINGs, and closes it with GOAWAY
//! when it is idle, should move to another region, or the node drains. A client that misses a PING is *silent*, and stays connected only if it has a session.
//!
//! One task polls the connection, which does the I/O of all its streams. Each call runs in its own task.

use super::acceptor::ClientStream;
use super::goaway::{Goaway, Step};
use super::guard::{Alarm, Guard, Violation};
use super::pings::{Check, Pings};
use super::presence;
use crate::call::exchange::body::Source;
use crate::call::exchange::responder::Responder;
use crate::call::{self, Connection, Context};
use crate::telemetry::close::CloseReason;
use bytes::Bytes;
use h2::server::SendResponse;
use h2::{Ping, PingPong, Reason, RecvStream, server};
use http::Request;
use pontoon_net::clock;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::http2;
use pontoon_net::io::coalescer::Coalescer;
use pontoon_net::io::gather::Gather;
use pontoon_net::io::window;
use pontoon_net::io::window::Window;
use pontoon_net::on_wake::OnWake;
use pontoon_net::tasks::{self, Kind};
use pontoon_scheduler::SessionService;
use pontoon_tunnel::Hold;
use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::time::Instant;

/// The timeout for flushing the final GOAWAY of an aborted connection.
const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

/// How long calls that are waiting for a worker get to send their drain error after the grace period (C-ERR-12).
pub(super) const LAST_CALLS: Duration = Duration::from_millis(250);

/// The codec of a client connection.
type Http2 = server::Connection<Gather<Guard>, Bytes>;

/// Why a connection closes, and the code of its GOAWAY if the node aborts it.
type Close = (CloseReason, Option<Reason>);

/// A request, and the means to respond to it.
type NewStream = (Request<RecvStream>, SendResponse<Bytes>);

/// The result of polling the codec.
#[expect(
    clippy::large_enum_variant,
    reason = "a box would cost each request an allocation"
)]
enum Input {
    /// A request, an error, or the end of the connection.
    Accepted(Option<Result<NewStream, h2::Error>>),
    /// A silent client has sent something.
    Returned,
    /// Enough data that a round trip should be measured.
    MuchData,
    /// The connection's window has grown.
    Resized,
}

/// The state of the task that polls a connection.
struct Driver<'a, J: SessionService> {
    cx: &'a Arc<Context<J>>,
    connection: &'a Arc<Connection<J::Handle>>,
    alarm: &'a Alarm,
    draining: &'a Draining,
    ping_pong: Option<PingPong>,
    pings: Pings,
    window: Window,
    /// While the client is silent: the number of bytes that it has sent.
    silent_at: Option<u64>,
    /// While it is silent: when the state of its machine is next read.
    presence_at: Option<Instant>,
    /// Its tunnels, while that machine acknowledges nothing.
    holds: Vec<Hold>,
    /// The reason for the graceful shutdown, once it has begun.
    going: Option<CloseReason>,
    /// Set while the connection should move to another region.
    goaway: Option<Box<Goaway>>,
    /// When the connection next leaves its idle sessions.
    sweep_at: Instant,
    /// When enlarged flow-control windows are next checked.
    window_at: Option<Instant>,
    /// When a connection without calls is aborted after a graceful GOAWAY.
    abort_at: Option<Instant>,
    /// When it is aborted even with calls in flight.
    stop_at: Option<Instant>,
}

/// Serves a connection, and returns why it closed. A connection upgraded from HTTP/1.1 keeps its sessions.
pub(super) async fn serve<J: SessionService>(
    cx: Arc<Context<J>>,
    connection: Arc<Connection<J::Handle>>,
    io: Box<dyn ClientStream>,
    draining: Draining,
) -> CloseReason {
    let limits = cx.limits;
    let (io, alarm) = Guard::new(io, limits.handshake, connection.wasted_calls.clone());
    let settings = http2::server_builder(limits.streams_max, limits.header_list);
    let handshake = tokio::time::timeout(
        limits.handshake,
        settings.handshake::<_, Bytes>(Gather::server(io)),
    );
    // The codec is boxed before the next wait, or this future would keep room for it.
    let h2 = Box::pin(handshake).await.map(|h2| h2.map(Box::new));
    let reason = match h2 {
        Ok(Ok(mut h2)) => {
            let mut driver = Driver::new(&cx, &connection, &alarm, &draining, h2.ping_pong());
            let (reason, goaway) = driver.run(&mut h2).await;
            if let Some(code) = goaway {
                cut(h2, code).await;
            }
            reason
        }
        Ok(Err(_)) | Err(_) => CloseReason::NoRequest,
    };
    connection.close(reason);
    reason
}

impl<'a, J: SessionService> Driver<'a, J> {
    fn new(
        cx: &'a Arc<Context<J>>,
        connection: &'a Arc<Connection<J::Handle>>,
        alarm: &'a Alarm,
        draining: &'a Draining,
        ping_pong: Option<PingPong>,
    ) -> Self {
        let now = clock::now();
        Self {
            cx,
            connection,
            alarm,
            draining,
            ping_pong,
            pings: Pings::new(now, &cx.limits),
            window: Window::new(connection.streams.clone(), None),
            silent_at: None,
            presence_at: None,
            holds: Vec::new(),
            going: None,
            goaway: None,
            sweep_at: now,
            window_at: None,
            abort_at: None,
            stop_at: None,
        }
    }

    async fn run(&mut self, h2: &mut Http2) -> Close {
        let mut coalescer = Coalescer::default();
        let mut timer = pin!(tokio::time::sleep_until(self.sweep_at));
        let mut drained = super::drain_signal(self.draining, self.connection);
        let mut raised = OnWake::new(self.alarm.raised());
        loop {
            let due = match self.apply_timers(h2, clock::now()) {
                Ok(due) => due,
                Err(close) => return close,
            };
            if timer.deadline() != due || timer.is_elapsed() {
                timer.as_mut().reset(due);
            }
            let input = poll_fn(|cx| {
                if self.window.follow(cx, h2) && self.window.has_grown() {
                    return Poll::Ready(Input::Resized);
                }
                let accepted = coalescer.poll(cx, |cx| h2.poll_accept(cx));
                match accepted {
                    Poll::Ready(accepted) => Poll::Ready(Input::Accepted(accepted)),
                    _ if self.silent_at.is_some_and(|at| self.alarm.received() > at) => {
                        Poll::Ready(Input::Returned)
                    }
                    _ if !self.pings.is_pending() && self.window.is_due(self.alarm.received()) => {
                        Poll::Ready(Input::MuchData)
                    }
                    _ => Poll::Pending,
                }
            });
            tokio::select! {
                biased;
                () = &mut drained, if self.stop_at.is_none() => {
                    if self.going == Some(CloseReason::Drained) {
                        self.stop_at = Some(clock::now() + LAST_CALLS);
                        continue;
                    }
                    h2.graceful_shutdown();
                    self.going = Some(CloseReason::Drained);
                    drained = self.draining.at(Stage::Stopped);
                }
                violation = &mut raised => {
                    let reason = match violation {
                        Violation::Flood => CloseReason::Flood,
                        Violation::HeaderTimeout => CloseReason::HeaderTimeout,
                    };
                    return (reason, Some(Reason::ENHANCE_YOUR_CALM));
                }
                input = input => if let Some(reason) = self.handle(input) {
                    return (reason, None);
                },
                () = answered(&mut self.ping_pong), if self.pings.is_pending() => {
                    self.pings.acknowledged(clock::now(), &self.cx.limits);
                    if let Some(goaway) = &mut self.goaway {
                        goaway.record_pong(clock::now());
                    }
                    self.window.answered(self.alarm.received(), h2);
                    self.alarm.allow_pause(false);
                }
                () = self.connection.sweep_soon.notified() => self.sweep_at = clock::now(),
                () = timer.as_mut() => if let Err(close) = self.check_ping(clock::now()) {
                    return close;
                },
            }
        }
    }

    /// Does what is due, and returns when something is due next.
    fn apply_timers(&mut self, h2: &mut Http2, now: Instant) -> Result<Instant, Close> {
        let limits = &self.cx.limits;
        let abort = |reason| Err((reason, Some(Reason::NO_ERROR)));
        if now >= self.sweep_at {
            self.sweep_at = self.connection.sweep(now, now + limits.idle);
        }
        if self.window_at.take_if(|at| now >= *at).is_some() {
            self.window.check(h2);
        }
        if self.window.has_grown() {
            self.window_at.get_or_insert(now + window::CHECK_INTERVAL);
        }
        if self.connection.given_up() > limits.resets_max {
            return Err((CloseReason::Flood, Some(Reason::ENHANCE_YOUR_CALM)));
        }
        let is_silent = self.silent_at.is_some();
        if self.presence_at.take_if(|at| now >= *at).is_some() {
            let is_gone = is_silent && self.alarm.peer_state().is_some_and(presence::is_gone);
            self.connection
                .hold_tunnels(self.cx, is_gone, &mut self.holds);
        }
        if is_silent {
            // The first interval lets the cancellations of the suspension pass.
            self.presence_at
                .get_or_insert(now + presence::CHECK_INTERVAL);
        }
        if self.stop_at.is_some_and(|at| now >= at)
            || is_silent && self.going == Some(CloseReason::Drained)
        {
            return abort(CloseReason::Drained);
        }
        let (calls, idle_since) = self.connection.idle();
        let rebalance_at = self.rebalance(h2, (calls == 0).then_some(idle_since), now);
        let mut idle_until = None;
        if self.going.is_none() && calls == 0 {
            idle_until = self.idle_until(idle_since, now);
            if idle_until.is_none() {
                h2.graceful_shutdown();
                self.going = Some(CloseReason::Idle);
            }
        }
        self.abort_at = match (self.going, self.abort_at) {
            // A silent client may not have read its last responses yet.
            _ if calls > 0 || is_silent => None,
            (Some(reason), Some(at)) if now >= at => return abort(reason),
            (Some(_), at) => at.or(Some(now + limits.goaway_timeout)),
            (None, _) => None,
        };
        let optional = [
            rebalance_at,
            idle_until,
            self.window_at,
            self.presence_at,
            self.abort_at,
            self.stop_at,
        ];
        let next = self.sweep_at.min(self.pings.due);
        Ok(optional.into_iter().flatten().fold(next, Instant::min))
    }

    /// Sends a GOAWAY if the client should move to another region now. Otherwise returns when to check again, if that is known.
    fn rebalance(
        &mut self,
        h2: &mut Http2,
        idle_since: Option<Instant>,
        now: Instant,
    ) -> Option<Instant> {
        let connection = self.connection;
        let is_active = self.going.is_none() && self.silent_at.is_none();
        let due = connection.rebalance_due(self.cx).filter(|_| is_active);
        let Some(due) = due.filter(|due| now >= due.from) else {
            self.goaway = None;
            return due.map(|due| due.from);
        };
        if self.goaway.is_none() {
            connection.age_calls();
            if !self.pings.is_pending() {
                self.send_ping();
            }
        }
        let goaway = self
            .goaway
            .get_or_insert_with(|| Box::new(Goaway::new(now)));
        if let Step::WaitUntil(at) = goaway.step(due, idle_since, || connection.age_calls(), now) {
            return Some(at);
        }
        if connection.may_rebalance(self.cx, now) {
            h2.graceful_shutdown();
            self.going = Some(CloseReason::Rebalanced);
        }
        None
    }

    /// Until when a connection without calls stays open; `None` if that time has passed (C-LSN-4).
    fn idle_until(&self, idle_since: Instant, now: Instant) -> Option<Instant> {
        let limits = &self.cx.limits;
        let mut until = idle_since + limits.idle;
        if limits.keeps_pinned && now >= until {
            until = self
                .connection
                .pinned_until(self.cx.has_spare_connections());
        }
        (now < until).then_some(until)
    }

    /// Returns why the connection has closed, if it has.
    fn handle(&mut self, input: Input) -> Option<CloseReason> {
        match input {
            Input::MuchData => self.send_ping(),
            Input::Returned => self.end_silence(),
            Input::Resized => {}
            Input::Accepted(Some(Ok((request, responder)))) => {
                self.end_silence();
                if let Some(goaway) = &mut self.goaway {
                    let (calls, idle_since) = self.connection.idle();
                    goaway.record_call(
                        request.headers(),
                        idle_since.elapsed() * u32::from(calls == 0),
                    );
                }
                self.start_call(request, Responder::H2(responder));
            }
            Input::Accepted(Some(Err(error))) => {
                return Some(match error.reason() {
                    // One of h2's own limits: header fragments, resets, or small frames.
                    Some(Reason::ENHANCE_YOUR_CALM) if error.is_library() => CloseReason::Flood,
                    // A client that closes on GOAWAY with a frame unread resets the connection.
                    _ if self.going == Some(CloseReason::Drained) => CloseReason::Drained,
                    _ if self.going == Some(CloseReason::Rebalanced) => CloseReason::Rebalanced,
                    _ if self.silent_at.is_some() => CloseReason::Unresponsive,
                    _ => CloseReason::Broken,
                });
            }
            Input::Accepted(None) => {
                return Some(match self.going {
                    Some(reason) => reason,
                    None if self.connection.idle().0 == 0 => CloseReason::Clean,
                    None => CloseReason::Broken,
                });
            }
        }
        None
    }

    fn start_call(&self, request: Request<RecvStream>, mut responder: Responder) {
        let cx = self.cx;
        let connection = self.connection;
        cx.counters.calls_total.add();
        if responder.is_gone() {
            // The stream was reset before it started. Only counting it keeps a flood of these cheap.
            cx.counters.calls_cancelled.add();
            connection.wasted_calls.grows();
            return connection.begin_call().end(true, cx.limits.resets_max);
        }
        let draining = self.draining.clone();
        let request = request.map(Source::H2);
        let call = call::serve(cx.clone(), connection.clone(), draining, request, responder);
        tasks::spawn_boxed(Kind::Worker, "call", call);
    }

    fn check_ping(&mut self, now: Instant) -> Result<(), Close> {
        if now < self.pings.due {
            return Ok(());
        }
        let limits = &self.cx.limits;
        let has_session = self.connection.has_session(self.cx);
        let check = self
            .pings
            .check(now, self.alarm.heard(), has_session, limits);
        self.alarm.allow_pause(has_session && check != Check::Send);
        match check {
            Check::Send => self.send_ping(),
            Check::Missed if !has_session => {
                return Err((CloseReason::Unresponsive, Some(Reason::NO_ERROR)));
            }
            Check::Missed => {
                self.silent_at.get_or_insert(self.alarm.received());
                self.connection.suspend(self.cx);
            }
            Check::Late => {}
        }
        Ok(())
    }

    fn send_ping(&mut self) {
        if let Some(ping_pong) = &mut self.ping_pong {
            // This fails only on a closed connection, which `accept` reports.
            let _closed = ping_pong.send_ping(Ping::opaque());
        }
        self.pings
            .sent(clock::now(), self.alarm.written(), &self.cx.limits);
        self.window.asks(self.alarm.received());
    }

    fn end_silence(&mut self) {
        if self.silent_at.take().is_some() {
            self.holds.clear();
            self.connection.wake();
            self.sweep_at = clock::now();
        }
    }
}

/// Aborts a connection and its open streams, and briefly tries to flush the GOAWAY.
async fn cut(mut h2: Box<Http2>, reason: Reason) {
    h2.abrupt_shutdown(reason);
    let flushed = poll_fn(|cx| h2.poll_closed(cx));
    let _said_or_not = tokio::time::timeout(GOAWAY_TIMEOUT, flushed).await;
}

/// Returns when the peer has acknowledged our PING. Never returns if the connection is closed.
async fn answered(pings: &mut Option<PingPong>) {
    match pings {
        Some(pings) => {
            if poll_fn(|cx| pings.poll_pong(cx)).await.is_err() {
                std::future::pending::<()>().await;
            }
        }
        None => std::future::pending().await,
    }
}
