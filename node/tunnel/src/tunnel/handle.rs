//! `Tunnel`, the handle of a running HTTP connection to a worker, and the `WorkerStream`s on which calls send their requests:
//! many at a time over HTTP/2, one over HTTP/1.1.

use super::credit::Credit;
use super::state::TunnelState;
use super::transport::Overrides;
use bytes::Bytes;
use http::header::{CONNECTION, TRANSFER_ENCODING};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::client::conn::TrySendError;
use hyper::client::conn::http1;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_net::io::pipe::Reader;
use pontoon_net::io::streams::Share;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::head;
use pontoon_proto::trace::Trace;
use pontoon_proto::worker::OpenTunnel;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};
use std::thread;
use std::time::Duration;
use tokio::time::{Instant, timeout};

/// How long an idle HTTP/1.1 tunnel is reused if the worker states no keep-alive timeout. gunicorn closes after 2 s, and a
/// request that races with the close may be lost.
const KEEP_ALIVE: Duration = Duration::from_millis(1500);

/// How long an HTTP/1.1 tunnel may take to become ready after an exchange. Its task only has to be scheduled.
const READY_TIMEOUT: Duration = Duration::from_millis(50);

/// The maximum number of concurrent calls of an HTTP/2 tunnel. Their default windows are half of the largest connection window.
const STREAMS_MAX: usize = 4_096;

/// The number of calls other than gRPC after which an HTTP/2 tunnel is retired. Hypercorn runs a further one, and then closes the
/// connection without its response.
const PLAIN_CALLS_MAX: usize = 1_000;

/// The kinds of calls, by the protocol that they need.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallKind {
    /// A gRPC call: always HTTP/2.
    Grpc,
    /// An exchange that may stream in both directions: HTTP/2 if the worker's port supports it.
    Duplex,
    /// Any other exchange: HTTP/1.1 if the worker's port supports it.
    Plain,
    /// An upgrade: always HTTP/1.1. It consumes the tunnel.
    Upgrade,
}

impl CallKind {
    /// Whether such a call uses HTTP/2 with a worker of this protocol (K-CON-15).
    pub(crate) fn uses_http2(self, protocol: Option<WorkerProtocol>) -> bool {
        use WorkerProtocol::{Both, Http2};
        match self {
            Self::Grpc => true,
            Self::Duplex => matches!(protocol, Some(Http2 | Both)),
            Self::Plain => protocol == Some(Http2),
            Self::Upgrade => false,
        }
    }

    /// Sets the fields by which the sidecar chooses the worker's port, and the protocol of its TLS handshake.
    pub(crate) fn describe(self, order: &mut OpenTunnel) {
        order.grpc = self == Self::Grpc;
        order.prefers_http2 = Some(self.uses_http2(Some(WorkerProtocol::Both)));
    }
}

/// A running tunnel. It closes when the last clone is dropped and its calls have ended.
#[derive(Clone)]
pub struct Tunnel {
    pub(super) sender: Arc<Sender>,
    /// The state that its task and its calls share.
    pub state: Arc<TunnelState>,
}

/// The sending half of a tunnel's HTTP connection.
pub(super) enum Sender {
    /// `None` once the tunnel is retired.
    H2(Mutex<Option<h2::client::SendRequest<Bytes>>>),
    H1(IdleSender),
}

impl Sender {
    /// Drops the sender unless an exchange has it. The connection then ends with its last call.
    pub(super) fn retire(&self) {
        match self {
            Self::H2(sender) => drop(sender.lock().take()),
            Self::H1(idle) => drop(idle.sender.lock().take()),
        }
    }

    pub(super) fn http1(&self) -> Option<&IdleSender> {
        match self {
            Self::H2(_) => None,
            Self::H1(idle) => Some(idle),
        }
    }
}

impl Tunnel {
    /// A stream for one call; `None` if the tunnel is full or retired. It is not checked for liveness: the call finds out why
    /// a new tunnel has failed. `limit` is the worker's last known stream limit, for a new tunnel whose sidecar reports none.
    pub async fn stream(&self, kind: CallKind, limit: &AtomicUsize) -> Option<WorkerStream> {
        match &*self.sender {
            Sender::H2(_) => self.h2_stream(self.h2()?, kind, limit),
            Sender::H1(idle) => Lease::acquire(self, idle).await.map(WorkerStream::H1),
        }
    }

    /// The same if this is a live HTTP/2 tunnel.
    pub(crate) fn live_h2_stream(
        &self,
        kind: CallKind,
        limit: &AtomicUsize,
    ) -> Option<WorkerStream> {
        self.h2_stream(self.if_live_h2(|sender| sender.clone())?, kind, limit)
    }

    fn h2_stream(
        &self,
        sender: h2::client::SendRequest<Bytes>,
        kind: CallKind,
        limit: &AtomicUsize,
    ) -> Option<WorkerStream> {
        let stated = match sender.current_max_send_streams() {
            usize::MAX => limit.load(Ordering::Relaxed),
            // Until the worker's SETTINGS arrive, it may be only an assumption.
            stated if self.state.meter.received() == 0 => stated,
            stated => {
                limit.store(stated, Ordering::Relaxed);
                stated
            }
        };
        let before = self.state.active.fetch_add(1, Ordering::Relaxed);
        let permit = StreamPermit(Arc::clone(&self.state));
        // A worker that allows no streams at present may soon, so one call waits for that.
        if before >= stated.clamp(1, STREAMS_MAX) {
            return None;
        }
        if kind != CallKind::Grpc
            && self.state.plain_calls.fetch_add(1, Ordering::Relaxed) + 1 >= PLAIN_CALLS_MAX
        {
            self.state.take_no_calls();
        }
        Some(WorkerStream::H2(sender, permit))
    }

    /// The HTTP/2 sender; `None` over HTTP/1.1 and once retired.
    pub fn h2(&self) -> Option<h2::client::SendRequest<Bytes>> {
        match &*self.sender {
            Sender::H2(sender) => sender.lock().clone(),
            Sender::H1(_) => None,
        }
    }

    fn if_live_h2<T>(&self, then: impl FnOnce(&h2::client::SendRequest<Bytes>) -> T) -> Option<T> {
        let Sender::H2(sender) = &*self.sender else {
            return None;
        };
        let mut sender = sender.lock();
        let sender = sender.as_mut().filter(|_| self.accepts_calls())?;
        let ready = sender.poll_ready(&mut Context::from_waker(Waker::noop()));
        (!matches!(ready, Poll::Ready(Err(_)))).then(|| then(sender))
    }

    fn accepts_calls(&self) -> bool {
        !self.state.is_closed() && !self.state.is_retired() && !self.state.is_suspended()
    }

    /// Whether a new call could begin. False for an HTTP/1.1 tunnel during an exchange.
    pub(crate) fn is_live(&self) -> bool {
        match self.sender.http1() {
            None => self.if_live_h2(|_| ()).is_some(),
            Some(idle) => self.accepts_calls() && idle.is_free(),
        }
    }

    /// Whether the tunnel's protocol can carry this kind of call.
    pub(crate) fn supports(&self, kind: CallKind) -> bool {
        kind.uses_http2(self.state.protocol) == matches!(*self.sender, Sender::H2(_))
    }

    /// Whether its task runs on this core, so that a call need not wake another one.
    pub(crate) fn is_local(&self) -> bool {
        *self.state.thread.lock() == thread::current().id()
    }

    /// Moves its task and its socket to this core, if it is one that follows its calls. Its connection to the worker stays the same.
    pub(crate) async fn move_here(&self) {
        if let Some(task) = self.state.task.get().filter(|_| !self.is_local()) {
            *self.state.thread.lock() = thread::current().id();
            self.state.link.settle();
            task.move_here();
            // Until the task has run here, a request would wake its previous core.
            tokio::task::yield_now().await;
        }
    }
}

/// One call's stream to its worker, ready for the request.
pub enum WorkerStream {
    /// HTTP/2: wait until the sender is ready, then send. The call holds the permit until it ends.
    H2(h2::client::SendRequest<Bytes>, StreamPermit),
    /// HTTP/1.1.
    H1(Lease),
}

impl WorkerStream {
    /// The state of its tunnel.
    pub fn state(&self) -> &Arc<TunnelState> {
        match self {
            Self::H2(_, permit) => &permit.0,
            Self::H1(lease) => &lease.tunnel.state,
        }
    }

    /// The requirements of its worker.
    pub fn overrides(&self) -> &Overrides {
        &self.state().overrides
    }

    /// Whether the worker serves gRPC on a port of its own.
    pub fn has_grpc_port(&self) -> bool {
        self.state().protocol == Some(WorkerProtocol::Http1AndGrpc)
    }

    /// Whether the tunnel had another call before the one that was counted last.
    pub fn is_reused(&self) -> bool {
        self.state().calls.load(Ordering::Relaxed) > 1
    }

    /// Counts a call of this trace. Returns the tunnel's number, for the access log.
    pub fn count_call(&self, trace: Option<Trace>) -> u64 {
        let state = self.state();
        state.calls.fetch_add(1, Ordering::Relaxed);
        if let Some(trace) = trace {
            state.trace.get_or_init(|| trace);
        }
        state.number
    }
}

/// Counts one call against the worker's stream limit. A call beyond it would wait for another, so it gets another tunnel.
#[derive(Debug)]
pub struct StreamPermit(Arc<TunnelState>);

impl StreamPermit {
    /// Counts the call's response towards the tunnel's window.
    pub fn share(&self) -> Share {
        self.0.streams.add()
    }

    /// Reports the waits of the call's request to the tunnel.
    pub fn credit(&self) -> Credit {
        Credit::new(&self.0)
    }
}

impl Drop for StreamPermit {
    fn drop(&mut self) {
        self.0.active.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Holds the sender of an HTTP/1.1 tunnel between exchanges.
#[derive(Debug)]
pub(super) struct IdleSender {
    /// With the time when it became idle.
    sender: Mutex<Option<(http1::SendRequest<Reader>, Instant)>>,
    keep_alive_ms: AtomicU64,
}

impl IdleSender {
    pub(super) fn new(sender: http1::SendRequest<Reader>) -> Self {
        Self {
            sender: Mutex::new(Some((sender, clock::now()))),
            keep_alive_ms: AtomicU64::new(KEEP_ALIVE.as_millis() as u64),
        }
    }

    /// Drops the sender if the worker may be about to close the idle connection.
    pub(super) fn expire(&self) {
        self.sender
            .lock()
            .take_if(|(_, since)| since.elapsed() >= self.keep_alive());
    }

    /// When the idle sender expires; `None` during an exchange.
    pub(super) fn expires(&self) -> Option<Instant> {
        Some(self.sender.lock().as_ref()?.1 + self.keep_alive())
    }

    fn keep_alive(&self) -> Duration {
        Duration::from_millis(self.keep_alive_ms.load(Ordering::Relaxed))
    }

    fn is_free(&self) -> bool {
        let sender = self.sender.lock();
        sender
            .as_ref()
            .is_some_and(|(sender, _)| !sender.is_closed())
    }
}

/// The exclusive use of an HTTP/1.1 tunnel for one exchange. Dropping it frees the tunnel.
pub struct Lease {
    sender: Option<http1::SendRequest<Reader>>,
    tunnel: Tunnel,
    /// The number of bytes that earlier exchanges have sent.
    sent_before: u64,
}

impl Lease {
    /// `None` if the tunnel is in use or can't take another exchange.
    async fn acquire(tunnel: &Tunnel, idle: &IdleSender) -> Option<Self> {
        idle.expire();
        let (mut sender, _) = idle.sender.lock().take()?;
        if tunnel.state.is_about_to_close() {
            return None;
        }
        if !sender.is_ready() {
            // Boxed to keep the future of every call small.
            let ready = Box::pin(timeout(READY_TIMEOUT, sender.ready()));
            ready.await.ok()?.ok()?;
        }

        tunnel.state.active.fetch_add(1, Ordering::Relaxed);
        Some(Self {
            sender: Some(sender),
            tunnel: tunnel.clone(),
            sent_before: tunnel.state.sent(),
        })
    }

    /// The connection has ended before the response to this exchange.
    pub fn note_close(&self) {
        if !self.tunnel.state.was_ended_here() {
            self.tunnel.state.note_worker_close();
        }
    }

    /// Whether the worker has certainly seen nothing of an exchange that has failed.
    pub fn is_undelivered(&self) -> bool {
        let state = &self.tunnel.state;
        // A worker that closes a new connection would close the next one too.
        let is_stale = self.sent_before > 0
            && state
                .delivered()
                .is_some_and(|count| count <= self.sent_before);
        is_stale || state.delivery.is_rejected()
    }

    /// Applies the `keep-alive: timeout=N` of a response, and records whether it is a stream.
    pub fn note_keep_alive(&self, headers: &HeaderMap) {
        let is_stream = headers.contains_key(TRANSFER_ENCODING)
            && headers
                .get(CONNECTION)
                .is_none_or(|value| !value.as_bytes().eq_ignore_ascii_case(b"close"));
        self.tunnel
            .state
            .has_streamed
            .store(is_stream, Ordering::Relaxed);
        let seconds = headers.get(head::KEEP_ALIVE).and_then(|value| {
            let mut parameters = value.to_str().ok()?.split(',');
            parameters.find_map(|one| one.trim().strip_prefix("timeout=")?.parse::<u32>().ok())
        });
        if let (Some(seconds), Some(idle)) = (seconds, self.tunnel.sender.http1()) {
            // The margin keeps a request in flight from racing with the close.
            let stated = Duration::from_secs(seconds.into());
            let usable = stated.saturating_sub((stated / 2).min(Duration::from_secs(1)));
            idle.keep_alive_ms
                .store(usable.as_millis() as u64, Ordering::Relaxed);
        }
    }

    /// Sends the request, and returns the future of its response; `None` if the connection has ended before.
    pub fn send(
        &mut self,
        request: Request<Reader>,
    ) -> Option<
        impl Future<Output = Result<Response<Incoming>, TrySendError<Request<Reader>>>> + use<>,
    > {
        let response = self.sender.as_mut()?.try_send_request(request);
        // If the connection ends on another thread at this moment, the request can stay in hyper's queue, and only dropping the
        // sender fails it.
        self.sender.take_if(|sender| sender.is_closed());
        Some(response)
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.tunnel.state.active.fetch_sub(1, Ordering::Relaxed);
        if let Some(sender) = self.sender.take()
            && !sender.is_closed()
            && !self.tunnel.state.is_about_to_close()
            && let Some(idle) = self.tunnel.sender.http1()
        {
            *idle.sender.lock() = Some((sender, clock::now()));
            self.tunnel.state.freed.notify_one();
        }
    }
}

impl StreamPermit {
    /// A permit for a stream whose HTTP/2 connection a test runs itself.
    pub fn detached() -> Self {
        use super::{Destination, Transport};
        use pontoon_net::link;
        use pontoon_proto::id::RequestId;

        let transport =
            Transport::new(Box::new(tokio::io::duplex(1).0), None, Overrides::default());
        let destination = Destination::Opening(RequestId::from_random([0; 16]));
        let (_, driver) = link::tunnel(link::Side::Node);
        let state = TunnelState::new(0, destination, &transport, driver.handle().clone());
        state.active.store(1, Ordering::Relaxed);
        Self(state)
    }
}
