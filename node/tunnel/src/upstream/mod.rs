//! Gives a call a stream to its worker.
//!
//! A call takes its stream from a [`TunnelSet`]: that of its connection's session, or that of a [`StatelessWorker`]. If the set
//! has none, it asks for another tunnel. For a session that is [`Upstream::tunnel`], which tries the [`route`]s of the request's
//! [`Purpose`] in order: the [`pool`], a [`remote`] node, a link ([`connect`], [`dials`]). A [`keeper`] holds each tunnel while its link is
//! replaced, and [`watch`] closes the tunnels of sessions that have ended.

mod connect;
mod dials;
mod keeper;
mod pool;
mod remote;
mod route;
mod set;
mod stateless;
#[cfg(test)]
pub(crate) mod tests;
mod watch;

pub use pool::ResumeChance;
pub use remote::SpeculativeTunnel;
pub use route::{Purpose, Reuse, TunnelRequest};
pub use set::{Scope, TunnelSet};
pub use stateless::StatelessWorker;

use crate::port::{DialFor, WorkerPort, session_order};
use crate::timeouts;
use crate::tunnel::close::{Close, CloseReason};
use crate::tunnel::{
    CallKind, Destination, Target, Transport, Tunnel, TunnelError, TunnelState, driver,
};
use futures::FutureExt;
use keeper::Keeper;
use pontoon_net::io::coalescer::Coalescer;
use pontoon_net::link;
use pontoon_net::movable::Movable;
use pontoon_net::socket::UnixStream;
use pontoon_net::{clock, tasks};
use pontoon_peer::relay::Rejection;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::id::RequestId;
use pontoon_proto::id::WorkerId;
use pontoon_proto::reload::{CloseTunnels, close_tunnels::Of, id_bytes, order::Order};
use pontoon_proto::worker::node_message::Message;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::EndReason;
use pool::{Dialing, Pool};
use remote::ProtocolCache;
use route::Route;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::timeout;

/// The tunnels of this node.
pub struct Upstream {
    /// The worker port, which requests the links.
    pub port: Arc<WorkerPort>,
    pool: Pool,
    dials: dials::Dials,
    protocols: ProtocolCache,
    /// The number of the last tunnel.
    last: AtomicU64,
}

impl Upstream {
    /// Starts the task that keeps tunnels and sidecars consistent with the directories.
    pub fn start(port: Arc<WorkerPort>) -> Arc<Self> {
        let upstream = Arc::new(Self {
            port,
            pool: Pool::default(),
            dials: dials::Dials::default(),
            protocols: ProtocolCache::default(),
            last: AtomicU64::new(0),
        });
        let watch = watch::run(Arc::clone(&upstream));
        tasks::spawn(tasks::Kind::Critical, "tunnels-watch", watch);
        upstream
    }

    /// A tunnel to a session's worker, by the first route that yields one. It may not be confirmed yet.
    pub async fn tunnel(
        self: &Arc<Self>,
        target: &Target,
        request: TunnelRequest,
    ) -> Result<Tunnel, TunnelError> {
        for route in request.purpose.routes() {
            let tunnel = match route {
                Route::Parked => self.pool.take(target, request.kind),
                Route::Remote
                    if request.purpose != Purpose::Open && self.port.is_restoring(target) =>
                {
                    None
                }
                Route::Remote => self.through_remote(target, request).await,

                Route::Link => return self.over_link(target, request).await,
            };
            if let Some(tunnel) = tunnel {
                return Ok(tunnel);
            }
        }
        Err(TunnelError::NoDial)
    }

    /// The first tunnel of a new session, once it is confirmed. If the first call was sent on a `speculative` tunnel, that one
    /// is tried first, and its outcome is awaited beyond the request's timeout: the worker may have begun the call (C-ERR-7).
    pub async fn first_tunnel(
        self: &Arc<Self>,
        target: &Target,
        request: TunnelRequest,
        speculative: Option<SpeculativeTunnel>,
    ) -> Result<Tunnel, TunnelError> {
        let (tunnel, confirm_timeout) = match &speculative {
            Some(speculative) => {
                let dial = self
                    .port
                    .dial_timeout(target.worker(), timeouts::FIRST_TUNNEL);
                let tunnel = speculative.bind(*target);
                tunnel.state.health.mark_new_session();
                tunnel
                    .state
                    .health
                    .set(self.port.health.worker(target.binding.worker));
                (tunnel, request.timeout.max(dial))
            }
            None => {
                let request = TunnelRequest {
                    purpose: Purpose::Open,
                    ..request
                };
                (self.tunnel(target, request).await?, request.timeout)
            }
        };
        match timeout(confirm_timeout, tunnel.state.delivery.settled()).await {
            Ok(Ok(())) => {
                if let Some(speculative) = speculative {
                    speculative.keep();
                    self.move_to_direct_link(&tunnel);
                }
                Ok(tunnel)
            }
            Ok(Err(Rejection::Unreachable)) => Err(TunnelError::NoDial),
            Ok(Err(Rejection::Retry)) | Err(_) => {
                drop(speculative);
                let purpose = Purpose::Open;
                self.over_link(target, TunnelRequest { purpose, ..request })
                    .await
            }
        }
    }

    /// Returns a session's tunnel after its client connection has left. It waits for the next one, or closes.
    pub fn park(&self, tunnel: Tunnel, chance: ResumeChance) {
        if !self.port.is_retired() {
            self.pool.park(tunnel, chance);
        }
    }

    /// Tells a session's sidecar that it has a client here, on each of its tunnels.
    pub fn report_in_use(&self, id: RequestId) {
        self.pool
            .tunnels_of(id)
            .iter()
            .for_each(|tunnel| tunnel.link.report_in_use());
        self.port
            .order_retired(Some(id), || Order::InUse(id_bytes(id.to_bytes())));
    }

    /// Closes the tunnels of a session that has ended.
    pub fn end(&self, id: RequestId, reason: Option<EndReason>) {
        self.pool.end(id, CloseReason::SessionEnded(reason));
        if reason != Some(EndReason::WorkerLost) {
            self.port.history.ended(id);
        }
        self.port.order_retired(Some(id), || {
            close_order(
                Of::Session(id_bytes(id.to_bytes())),
                CloseReason::SessionEnded(reason),
            )
        });
    }

    /// Closes all tunnels to a worker.
    fn end_worker(&self, worker: WorkerId, reason: CloseReason) {
        self.pool.end_all(Some(worker), reason);
        self.port.order_retired(None, || {
            close_order(Of::Worker(id_bytes(worker.to_bytes())), reason)
        });
    }

    /// In a retired process, carries out an order of the active one about tunnels.
    pub fn obey(&self, order: &Order, stream: Option<UnixStream>) {
        match (order, stream) {
            (Order::Link(open), Some(stream)) => self.port.accept_link(open, stream),
            (Order::InUse(id), _) => RequestId::from_slice(id)
                .into_iter()
                .for_each(|id| self.report_in_use(id)),
            (Order::CloseTunnels(close), _) => {
                let reason = if close.is_key_revoked {
                    CloseReason::KeyRevoked
                } else {
                    CloseReason::SessionEnded(EndReason::from_label(&close.end_reason))
                };
                match &close.of {
                    Some(Of::Session(id)) => RequestId::from_slice(id)
                        .into_iter()
                        .for_each(|id| self.pool.end(id, reason)),
                    Some(Of::Worker(id)) => WorkerId::from_slice(id)
                        .into_iter()
                        .for_each(|id| self.pool.end_all(Some(id), reason)),
                    None => {}
                }
            }
            _ => {}
        }
    }

    /// A new tunnel to a session's worker, on an idle link or a new one.
    async fn over_link(
        self: &Arc<Self>,
        target: &Target,
        request: TunnelRequest,
    ) -> Result<Tunnel, TunnelError> {
        let mut order = session_order(target, request.returning);
        let is_restoring = self.port.is_restoring(target);
        if is_restoring {
            order.state = Box::pin(self.port.state_to_restore(target)).await;
        }
        if let Purpose::Retry {
            unless_delivered: Some(attempt),
        } = request.purpose
        {
            order.unless = attempt.get();
        }
        let message = match request.purpose {
            Purpose::NoQuorum => Message::OpenWithoutQuorum,
            _ => Message::OpenTunnel,
        };
        let dial = |order| {
            self.port
                .request_dial(target.id, target.worker(), order, message, request.timeout)
        };
        let reason = match request.purpose {
            Purpose::Open => DialFor::NewSession,
            _ => DialFor::Call,
        };
        let directories = &self.port.directories;
        let is_named = |replica: Arc<Directory>| replica.name_of(target.id).is_some();
        // An idle link would bypass the node of a provisional control stream, which must reject named sessions.
        let reuse = if directories.has_lost_quorum(target.region)
            && directories.replica(target.region).is_some_and(is_named)
        {
            Reuse::Never
        } else if is_restoring && request.purpose.reuse() == Reuse::Pipelined {
            Reuse::Confirmed
        } else {
            request.purpose.reuse()
        };
        let to = (Destination::Session(*target), request.kind);
        let tunnel = self
            .connect(to, order, (reuse, reason, request.timeout), dial)
            .await?;
        if let Some(version) = self.version_of(target) {
            self.protocols.learn(version, &tunnel.state);
        }
        Ok(tunnel)
    }

    /// Starts a tunnel on a transport. Every route ends here.
    async fn run(
        self: &Arc<Self>,
        dialing: Dialing<'_>,
        kind: CallKind,
        transport: Transport,
        keeper: Keeper,
    ) -> Result<Tunnel, TunnelError> {
        if kind == CallKind::Grpc && transport.protocol == Some(WorkerProtocol::Http1) {
            return Err(TunnelError::Http1Only);
        }
        let number = self.last.fetch_add(1, Ordering::Relaxed) + 1;
        let distance = transport
            .relay
            .and_then(|node| self.port.nodes.distance(node));
        let handshake = driver::handshake(
            number,
            dialing.destination,
            kind,
            transport,
            keeper.handle(),
            distance,
        );
        let (tunnel, running) = handshake.await.ok_or(TunnelError::NoDial)?;
        let worker = dialing.destination.worker_ref();
        tunnel
            .state
            .health
            .set(worker.and_then(|to| self.port.health.worker(to.worker)));
        if !dialing.finish(&tunnel) {
            return Err(TunnelError::NoDial);
        }
        self.port.metrics.worker_connection_opened.add();
        let active = self.port.metrics.worker_connections_active.enter();
        let upstream = Arc::clone(self);
        let state = Arc::clone(&tunnel.state);
        let is_http2 = tunnel.supports(CallKind::Grpc);
        let task = async move {
            let started = clock::now();
            let http = running.map(|close| {
                drop(active);
                upstream.closed(&state, &close, started.elapsed());
            });
            let mut whole =
                link::drive(keeper.handle(), http, keeper.run(&upstream.port, &state)).boxed();
            let mut coalescer = Coalescer::default();
            poll_fn(|cx| {
                if is_http2 {
                    coalescer.poll(cx, |cx| whole.poll_unpin(cx))
                } else {
                    whole.poll_unpin(cx)
                }
            })
            .await;
        };
        // Such a tunnel has one call at a time, but of any client.
        if matches!(kind, CallKind::Plain | CallKind::Duplex)
            && matches!(tunnel.state.destination(), Destination::Stateless(..))
        {
            tunnel
                .state
                .task
                .get_or_init(|| Movable::spawn("tunnel", task.boxed()));
        } else {
            tasks::spawn(tasks::Kind::Worker, "tunnel", task);
        }
        Ok(tunnel)
    }

    /// Removes a tunnel that has closed, and records why.
    fn closed(&self, state: &Arc<TunnelState>, close: &Close, lasted: Duration) {
        self.pool.remove(state);
        let metrics = &self.port.metrics;
        metrics.worker_connection_closed.add(close.metric_reason());
        metrics
            .worker_connection_close_code
            .add(close.metric_code());
        metrics.worker_connection_duration.observe(lasted);
        self.port.history.tunnel(state.destination(), close, lasted);
        driver::log_close(state, close, lasted);
    }
}

fn close_order(of: Of, reason: CloseReason) -> Order {
    let end_reason = match reason {
        CloseReason::SessionEnded(Some(reason)) => reason.label().to_owned(),
        _ => String::new(),
    };
    Order::CloseTunnels(CloseTunnels {
        of: Some(of),
        end_reason,
        is_key_revoked: reason == CloseReason::KeyRevoked,
    })
}
