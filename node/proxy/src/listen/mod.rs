//! The client listeners: accept connections, limit their number, and serve HTTP on them.
//!
//! [`acceptor`] prepares each connection: the PROXY header and TLS if configured, then the HTTP version by ALPN or by
//! the first bytes. [`h2`] and [`h1`] serve it, and [`h2c`] upgrades from HTTP/1.1 to HTTP/2. Both use a lingering
//! close ([`pontoon_net::io::linger`]). [`guard`] detects HTTP/2 frame floods, [`pings`] and [`websocket`] detect silent clients,
//! and [`throttle`] slows down connections that send many unauthenticated calls. [`goaway`] times the move of a client to another region.

mod acceptor;
mod authority;
mod frames;
mod goaway;
mod guard;
mod h1;
mod h1_body;
mod h1_state;
mod h1_stream;
mod h2;
mod h2c;
mod pings;
mod presence;
mod protocol;
mod throttle;
mod websocket;

pub(crate) use throttle::Throttle;

use crate::call::{Connection, Context};
use crate::proxies::Proxies;
use crate::registry::Registry;
use crate::telemetry::close::CloseReason;
use acceptor::{Accepted, Acceptor};
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pontoon_net::clock;
use pontoon_net::cores::Cores;
use pontoon_net::descriptors;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::io::accept_queue::AcceptQueue;
use pontoon_net::on_wake::OnWake;
use pontoon_net::socket::{TcpListener, TcpStream};
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_net::traces;
use pontoon_proto::reload::report::Report;
use pontoon_scheduler::{SessionHandle, SessionService, Sessions};
use protocol::Protocol;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::Semaphore;

/// The delay after a failed `accept`. The process is most likely out of file descriptors, so an immediate retry would
/// spin.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a new connection may wait for an overloaded node.
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(60);

/// A listener for clients, with its settings.
pub struct Listener {
    /// The socket.
    pub listener: TcpListener,
    /// The certificates presented to clients; `None` for plaintext.
    pub tls: Option<FrontendTls>,
    /// The load balancers whose connections must begin with a PROXY header.
    pub proxies: Proxies,
}

/// Accepts and serves clients on several listeners, which share one limit on connections. Ends once the node drains and
/// every connection has ended.
///
/// The future is boxed here, so that the servers are compiled with this package and not again where it is polled.
pub fn serve(
    listeners: Vec<Listener>,
    cores: Cores,
    cx: Arc<Context<Sessions>>,
    registry: Arc<Registry<Sessions>>,
    draining: Draining,
) -> BoxFuture<'static, ()> {
    serve_with(listeners, cores, cx, registry, draining).boxed()
}

/// Like `serve`, but generic over the session service.
pub(crate) async fn serve_with<J: SessionService>(
    listeners: Vec<Listener>,
    cores: Cores,
    cx: Arc<Context<J>>,
    registry: Arc<Registry<J>>,
    draining: Draining,
) {
    let max = cx.limits.connections_max;
    let permits = Arc::new(Semaphore::new(max));
    let accepting = listeners.into_iter().map(|listener| {
        accept(
            listener,
            &cores,
            cx.clone(),
            &registry,
            draining.clone(),
            permits.clone(),
        )
    });
    futures::future::join_all(accepting).await;
    // With all permits back, no connection is left.
    let all = u32::try_from(max).unwrap_or(u32::MAX);
    let _all_back = permits.acquire_many(all).await;
}

async fn accept<J: SessionService>(
    listener: Listener,
    cores: &Cores,
    cx: Arc<Context<J>>,
    registry: &Arc<Registry<J>>,
    draining: Draining,
    permits: Arc<Semaphore>,
) {
    let Listener {
        listener,
        tls,
        proxies,
    } = listener;
    let mut listener = AcceptQueue::new(listener, ACCEPT_WAIT_MAX);
    let acceptor = Arc::new(Acceptor::new(tls, proxies, cx.limits.handshake));
    // At the clients' limit, sidecars and a CA still need their handshakes, which reveal that they are no clients.
    let handshakes = Arc::new(Semaphore::new(
        (cx.limits.connections_max / 8).clamp(64, 1024),
    ));
    let start = |(stream, peer): (TcpStream, SocketAddr)| {
        let permit = permits.clone().try_acquire_owned().ok();
        let permit = permit.filter(|_| descriptors::admit_client(&stream));
        let admits_clients = permit.is_some();
        let for_handshake = || {
            handshakes
                .clone()
                .try_acquire_owned()
                .ok()
                .filter(|_| acceptor.is_shared() && descriptors::admit_sidecar(&stream))
        };
        let Some(permit) = permit.or_else(for_handshake) else {
            cx.counters.closed(CloseReason::TooMany);
            return;
        };
        let number = registry.next_number.fetch_add(1, Ordering::Relaxed);
        let cx = cx.clone();
        let registry = registry.clone();
        let draining = draining.clone();
        let acceptor = acceptor.clone();
        let gauge = cx.counters.connections.enter();
        let serve = async move |stream| {
            cx.counters.connections_total.add();

            let began = clock::now();
            let mut span = traces::root("connection");
            let reason = connection(
                &acceptor,
                (cx.clone(), &registry),
                number,
                stream,
                peer,
                admits_clients,
                draining,
            )
            .await;
            span.set("pontoon.connection", number as i64);
            span.set("pontoon.reason", reason.label());
            tracing::debug!(connection = number, %peer, reason = reason.label(), "a client connection ended");
            cx.counters.closed(reason);
            cx.counters.connection_durations.observe(began.elapsed());
            drop((permit, gauge));
        };
        if let Err(error) = cores.serve("client connection", stream, serve) {
            tracing::warn!(%error, "could not serve a client connection");
        }
    };
    let mut leaving = draining.clone();
    let mut paused = pin!(cx.reload.paused.cancelled());
    loop {
        let accepted = tokio::select! {
            biased;
            () = leaving.reached(Stage::Draining) => return,
            () = &mut paused => return listener.close().for_each(start),
            accepted = listener.accept() => accepted,
        };
        match accepted {
            Ok(accepted) => start(accepted),
            Err(error) => {
                tracing::warn!(%error, "could not accept a client connection");
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Serves one connection from its first byte to its end.
async fn connection<J: SessionService>(
    acceptor: &Acceptor,
    (cx, registry): (Arc<Context<J>>, &Registry<J>),
    number: u64,
    stream: TcpStream,
    peer: SocketAddr,
    admits_clients: bool,
    draining: Draining,
) -> CloseReason {
    let counted_as_new = cx.counters.new_connections.enter();
    // Each stage is boxed separately, so that a connection holds only the memory of its current stage.
    let accepted = match Box::pin(prepare(
        acceptor,
        stream,
        peer,
        admits_clients,
        draining.clone(),
    ))
    .await
    {
        Ok(accepted) => accepted,
        Err(reason) => return reason,
    };
    let Accepted {
        stream,
        origin,
        protocol,
    } = accepted;
    let connection = Connection::new(number, origin, counted_as_new, cx.limits.handshake);
    if !cx.reload.admits_clients.is_cancelled() {
        Box::pin(cx.reload.admits_clients.cancelled()).await;
    }
    let mut listed = Listed::new(&cx, registry, Arc::clone(&connection));
    let reason = match protocol {
        Protocol::Http2 => {
            Box::pin(h2::serve(cx, connection.clone(), stream, draining.clone())).await
        }
        _ => Box::pin(h1::serve(cx, connection.clone(), stream, draining.clone())).await,
    };
    listed.reason = reason;
    if reason == CloseReason::Rebalanced {
        connection.linger(draining);
    }
    reason
}

/// A connection's entry in the registry. Dropping it removes the entry.
struct Listed<'a, J: SessionService> {
    registry: &'a Registry<J>,
    connection: Arc<Connection<J::Handle>>,
    reason: CloseReason,
}

impl<'a, J: SessionService> Listed<'a, J> {
    fn new(
        cx: &Context<J>,
        registry: &'a Registry<J>,
        connection: Arc<Connection<J::Handle>>,
    ) -> Self {
        let mut connections = registry.connections.lock();
        if let Some(reports) = &connections.reports {
            reports.send(Report::Opened(connection.retire(cx, reports, true)));
        }
        connections
            .own
            .insert(connection.number, Arc::clone(&connection));
        drop(connections);
        Self {
            registry,
            connection,
            reason: CloseReason::Broken,
        }
    }
}

impl<J: SessionService> Drop for Listed<'_, J> {
    fn drop(&mut self) {
        self.registry
            .connections
            .lock()
            .own
            .remove(&self.connection.number);
        self.connection.report_close(self.reason);
    }
}

/// Prepares a connection for HTTP. A drain waits for that, because clients don't retry a request whose handshake has failed.
async fn prepare(
    acceptor: &Acceptor,
    stream: TcpStream,
    peer: SocketAddr,
    admits_clients: bool,
    mut draining: Draining,
) -> Result<Accepted, CloseReason> {
    tokio::select! {
        biased;
        accepted = acceptor.accept(stream, peer, admits_clients) => accepted,
        () = draining.reached(Stage::Stopped) => Err(CloseReason::Drained),
    }
}

/// Returns when a drain asks a connection to close. A new one may send its first request before that (O-DRN-1f).
fn drain_signal<M: SessionHandle>(
    draining: &Draining,
    connection: &Arc<Connection<M>>,
) -> OnWake<dyn Future<Output = ()> + Send> {
    let mut draining = draining.clone();
    let connection = Arc::clone(connection);
    OnWake::boxed(Box::pin(async move {
        draining.reached(Stage::Draining).await;
        tokio::select! {
            biased;
            () = connection.wait_for_first_call() => {}
            () = draining.reached(Stage::Stopped) => {}
        }
    }))
}
