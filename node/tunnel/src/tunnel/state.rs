//! The state of one tunnel, shared by its task, its calls and the pool. Holding it does not keep the tunnel open.

use super::close::{CloseReason, Closing};
use super::destination::{Destination, Target};
use super::metered::Meter;
use super::transport::Overrides;
use super::transport::Transport;
use super::waits::Waits;
use parking_lot::Mutex;
use pontoon_health::HealthCell;
use pontoon_net::io::streams::Streams;
use pontoon_net::link::{Backlog, Handle};
use pontoon_net::movable::Movable;
use pontoon_peer::relay::DeliveryState;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::trace::Trace;
use pontoon_raft::directory::command::EndReason;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, ThreadId};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

/// Holds back a tunnel's writes until it is dropped, so that its worker gets no response to its own pings (C-LSN-4f).
pub struct Hold(Arc<TunnelState>);

impl Drop for Hold {
    fn drop(&mut self) {
        self.0.meter.set_held(false);
    }
}

/// The state of one tunnel.
#[derive(Debug)]
pub struct TunnelState {
    /// Unique within this process. The access log names tunnels by it.
    pub(super) number: u64,
    destination: Mutex<Destination>,
    /// The worker's protocol, if its sidecar has reported it.
    pub protocol: Option<WorkerProtocol>,
    /// The requirements of its worker.
    pub overrides: Overrides,
    /// The resumable byte stream that it runs on.
    pub link: Handle,
    /// Whether a speculative call has reached the worker.
    pub delivery: Arc<DeliveryState>,
    /// The worker's health.
    pub health: HealthCell,
    /// The thread of the tunnel's task.
    pub(super) thread: Mutex<ThreadId>,
    /// That task, if the tunnel follows its calls from core to core.
    pub(crate) task: OnceLock<Movable>,
    pub(super) closing: Closing,
    /// Cancelled to abort the tunnel.
    pub(super) close: CancellationToken,
    pub(super) closed: AtomicBool,
    retired: AtomicBool,
    /// Notifies the task of [`Self::retire`].
    pub(super) retiring: Notify,
    /// Notifies the task of the end of an HTTP/1.1 exchange.
    pub(super) freed: Notify,
    pub(super) meter: Arc<Meter>,
    /// The HTTP/2 streams of its responses.
    pub(super) streams: Streams,
    pub(super) waits: Waits,
    /// The number of calls so far.
    pub(super) calls: AtomicU64,
    /// The number of HTTP/2 streams that were given to calls other than gRPC.
    pub(super) plain_calls: AtomicUsize,
    /// The number of calls in flight.
    pub(super) active: AtomicUsize,
    /// Its latest HTTP/1.1 response is a stream, and has announced no close.
    pub(super) has_streamed: AtomicBool,
    /// The trace of the first call that had one.
    pub(super) trace: OnceLock<Trace>,
}

impl TunnelState {
    pub(super) fn new(
        number: u64,
        destination: Destination,
        transport: &Transport,
        link: Handle,
    ) -> Arc<Self> {
        Arc::new(Self {
            number,
            destination: Mutex::new(destination),
            protocol: transport.protocol,
            overrides: transport.overrides.clone(),
            link,
            delivery: Arc::clone(&transport.delivery),
            health: HealthCell::default(),
            thread: Mutex::new(thread::current().id()),
            task: OnceLock::new(),
            closing: Closing::default(),
            close: CancellationToken::new(),
            closed: AtomicBool::new(false),
            retired: AtomicBool::new(false),
            retiring: Notify::new(),
            freed: Notify::new(),
            meter: Arc::default(),
            streams: Streams::default(),
            waits: Waits::default(),
            calls: AtomicU64::new(0),
            plain_calls: AtomicUsize::new(0),
            active: AtomicUsize::new(0),
            trace: OnceLock::new(),
            has_streamed: AtomicBool::new(false),
        })
    }

    /// The session or stateless worker that it leads to.
    pub fn destination(&self) -> Destination {
        *self.destination.lock()
    }

    /// Records the binding of a session that was still opening.
    pub fn bind(&self, target: Target) {
        *self.destination.lock() = Destination::Session(target);
    }

    /// Aborts the tunnel and its calls. The first reason counts.
    pub fn close(&self, reason: CloseReason) {
        self.closing.record(reason, None, "");
        self.close.cancel();
    }

    /// Whether the tunnel has closed or is about to.
    pub fn is_closed(&self) -> bool {
        self.close.is_cancelled() || self.closed.load(Ordering::Acquire)
    }

    /// Whether this node has aborted the tunnel for a reason that says nothing about its worker.
    pub fn was_ended_here(&self) -> bool {
        let reason = self.closing.get().map(|close| close.reason);
        matches!(
            reason,
            Some(CloseReason::SessionEnded(_) | CloseReason::NodeStopping | CloseReason::Released)
        )
    }

    /// Whether it was aborted because an operator, or the operator's `--max-age`, has ended its session.
    pub fn was_ended_by_operator(&self) -> bool {
        let reason = self.closing.get().map(|close| close.reason);
        matches!(
            reason,
            Some(CloseReason::SessionEnded(Some(
                EndReason::Operator | EndReason::Discarded | EndReason::MaxAge
            )))
        )
    }

    /// Whether this node has aborted it.
    pub fn was_aborted(&self) -> bool {
        self.close.is_cancelled()
    }

    /// Whether it was aborted because this node stops.
    pub fn was_stopped(&self) -> bool {
        matches!(self.closing.get(), Some(close) if close.reason == CloseReason::NodeStopping)
    }

    /// Accepts no new calls, and closes after the last one in flight.
    pub(crate) fn retire(&self, reason: CloseReason) {
        self.closing.record(reason, None, "");
        self.take_no_calls();
    }

    /// The same without a reason, so that a later failure still counts as one.
    pub(super) fn take_no_calls(&self) {
        self.retired.store(true, Ordering::Release);
        self.retiring.notify_one();
    }

    pub(crate) fn is_retired(&self) -> bool {
        self.retired.load(Ordering::Acquire)
    }

    /// `None` if the tunnel is held already, or serves other clients too.
    pub fn hold(self: &Arc<Self>) -> Option<Hold> {
        if self.is_held() || matches!(self.destination(), Destination::Stateless(..)) {
            return None;
        }
        self.meter.set_held(true);
        Some(Hold(Arc::clone(self)))
    }

    /// Whether a [`Hold`] exists.
    pub fn is_held(&self) -> bool {
        self.meter.is_held()
    }

    /// Whether the tunnel waits for a working link.
    pub(crate) fn is_suspended(&self) -> bool {
        self.link.is_suspended()
    }

    /// The evidence that a new call would wait behind the data of others. While the tunnel has calls, a recent backlog counts
    /// as current, because their transfer may be between two frames.
    pub(crate) fn backlog(&self) -> Backlog {
        match self.link.backlog() {
            Backlog::Recent if self.is_active() => Backlog::Current,
            backlog => backlog,
        }
    }

    /// Whether a request has had no credit from the worker for a while, so that a new one may get none either.
    pub(crate) fn is_congested(&self) -> bool {
        self.waits.is_congested()
    }

    /// The number of bytes that the worker had received when it closed the tunnel.
    pub fn delivered(&self) -> Option<u64> {
        self.link.delivered()
    }

    /// Records that the worker has closed the HTTP/1.1 connection.
    pub(super) fn note_worker_close(&self) {
        if let Some(worker) = self
            .health
            .get()
            .filter(|_| self.has_streamed.load(Ordering::Relaxed))
        {
            worker.closes_after_streams.store(true, Ordering::Relaxed);
        }
    }

    /// Whether the worker is known to close the connection after its latest response.
    pub(super) fn is_about_to_close(&self) -> bool {
        self.has_streamed.load(Ordering::Relaxed)
            && self
                .health
                .get()
                .is_some_and(|worker| worker.closes_after_streams.load(Ordering::Relaxed))
    }

    /// Whether calls are in flight.
    pub fn is_active(&self) -> bool {
        self.active.load(Ordering::Relaxed) > 0
    }

    /// The number of bytes sent towards the worker.
    pub fn sent(&self) -> u64 {
        self.meter.sent()
    }
}
