//! Opens a tunnel: connects to the worker and to the entry node, sends CONNECT, and copies bytes both ways
//! ([`splice`]). If the tunnel's link fails, its [`keeper`] resumes it with a [`redial`].

mod keeper;
mod redial;
mod splice;

use crate::incarnation::WorkerIncarnation;
use futures::future::BoxFuture;
use pontoon_net::on_wake::OnWake;

use super::routes::Route;
use crate::timeouts;
use crate::transport::ConnectOptions;
use crate::worker::identity::{DialCheck, Layout, Observation, Platform, Verdict};
use crate::worker::protocol::Support;
use crate::worker::reuse_port::{self, Wanted};
use crate::worker::target::Connection;
use bytes::BytesMut;
use futures::StreamExt as _;
use futures::future::OptionFuture;
use futures::stream::FuturesUnordered;
use pontoon_net::clock;

use super::attempts::Attempt;
use super::links::{NodeLink, Registration};
use futures::FutureExt;
use pontoon_net::link::{self, Link};
use pontoon_net::socket;
use pontoon_net::tls::Stream;
use pontoon_proto::connect::WorkerProtocol;
use pontoon_proto::connect::printable;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_proto::link::{Frame, RoundTrip};
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::OpenTunnel;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// Maximum length of the response to a CONNECT, in bytes.
const RESPONSE_MAX: usize = 16 * 1024;

/// The responses to a CONNECT after which there is certainly no tunnel. After any other failure there may be one whose
/// 200 was lost.
const REJECTED: [u16; 5] = [400, 401, 403, 502, 503];

/// The error for a request without `OpenTunnel.resume`.
pub(crate) const NO_SECRET: &str = "the tunnel request has no secret";

/// A tunnel that a node has requested.
pub(crate) struct TunnelRequest {
    pub(crate) id: RequestId,
    pub(crate) worker: WorkerId,
    pub(crate) ticket: String,
    pub(crate) urls: Vec<String>,
    /// The worker's protocol.
    pub(crate) protocol: WorkerProtocol,
    /// The detection that this is from.
    pub(crate) support: Support,
    /// The tunnel is for gRPC calls.
    pub(crate) is_grpc: bool,
    /// The node uses HTTP/2 if the port supports both versions.
    pub(crate) prefers_http2: bool,
    /// The slot of the session; `None` if there is no session.
    pub(crate) slot: Option<u32>,
    /// The CONNECT begins a link.
    pub(crate) is_link: bool,
    /// The secret with which the tunnel is resumed; `None` for a probe, an idle link or a credit stream.
    pub(crate) secret: Option<Ticket>,
    /// It is for one stateless call without a credit.
    pub(crate) unslotted: bool,
    /// The number of its open, if that is pipelined.
    pub(crate) pipelined: Option<u64>,
}

impl TunnelRequest {
    pub(crate) fn new(incarnation: &WorkerIncarnation, id: RequestId, open: &OpenTunnel) -> Self {
        let has_session =
            !open.probe && !open.idle_link && open.credits == 0 && open.lease.is_none();
        let secret = Ticket::parse(&open.resume);
        let support = *incarnation.worker.support.borrow();
        Self {
            id,
            worker: incarnation.id,
            ticket: open.ticket.clone(),
            urls: open.urls.clone(),
            protocol: match incarnation.settings.grpc_worker {
                Some(_) => WorkerProtocol::Http1AndGrpc,
                None if open.prefers_http2.is_some() => support.versions(),
                None => support.protocol,
            },
            support,
            is_grpc: open.grpc,
            prefers_http2: open.grpc || open.prefers_http2 == Some(true),
            slot: has_session.then_some(open.slot),
            is_link: open.idle_link || secret.is_some(),
            unslotted: open.unslotted,
            pipelined: open.pipelined.map(|open| open.number),
            secret,
        }
    }

    /// Whether the node sends HTTP/2 on the tunnel; `None` if it may do either, as for an upgrade.
    fn is_http2(&self) -> Option<bool> {
        match self.protocol {
            WorkerProtocol::Both => Some(self.prefers_http2),
            WorkerProtocol::Http2 => self.is_grpc.then_some(true),
            WorkerProtocol::Http1 | WorkerProtocol::Http1AndGrpc => Some(self.is_grpc),
        }
    }

    pub(crate) fn session(&self) -> Option<RequestId> {
        self.slot.map(|_| self.id)
    }

    /// Whether the tunnel may be resumed if its CONNECT gets no response. A speculative one may not: another node has issued its
    /// ticket, and may have reported a failure, after which the call is retried.
    fn may_resume_unconfirmed(&self) -> bool {
        let issuers = Ticket::parse(&self.ticket).zip(self.secret);
        issuers.is_some_and(|(ticket, secret)| ticket.issuer.node == secret.issuer.node)
    }

    /// The request for another link of this tunnel.
    fn for_resume(&self, secret: &Ticket, urls: Vec<String>) -> Self {
        Self {
            ticket: secret.encode(),
            urls,
            slot: None,
            ..*self
        }
    }
}

/// A connection whose CONNECT a node has accepted.
pub(crate) struct NodeConnection {
    pub(crate) stream: Stream,
    /// The bytes that followed the response.
    pub(crate) read_ahead: BytesMut,
    address: String,
    /// The first estimate: the duration of the CONNECT.
    round_trip: RoundTrip,
    /// The sidecar's instance, with which a link begins.
    instance: u64,
    support: Support,
}

impl NodeConnection {
    pub(crate) fn into_link(self) -> NodeLink {
        let mut link = Link::dialed(Box::new(self.stream), &self.read_ahead, self.round_trip);
        link.send(&Frame::Instance(self.instance));
        NodeLink {
            link,
            address: self.address.into(),
            support: self.support,
        }
    }
}

/// The first link of a resumable tunnel.
pub(crate) enum FirstLink {
    Confirmed(Box<NodeLink>),
    /// The CONNECT to this address got no response. The node may have accepted it, so the tunnel begins with a resume.
    Unconfirmed(Arc<str>),
}

/// Both sides of a tunnel that is up.
pub(crate) struct Dialed<'a> {
    pub(crate) registration: Registration<'a>,
    pub(crate) link: FirstLink,
    pub(crate) worker: Connection,
}

/// The status of a rejected CONNECT.
#[derive(Debug, thiserror::Error)]
#[error("CONNECT failed with status {0}")]
struct Status(u16);

impl Status {
    fn of(error: &io::Error) -> Option<u16> {
        let Self(code) = error.get_ref()?.downcast_ref::<Self>()?;
        Some(*code)
    }
}

impl<'a> Dialed<'a> {
    /// Copies bytes until the tunnel ends or `cut` aborts it. Then closes the worker's connection, and calls `closed`.
    /// The link may need longer to deliver the last bytes.
    ///
    /// The future is boxed, so that it holds no copy of its arguments.
    pub(crate) fn forward(
        self,
        incarnation: &'a WorkerIncarnation,
        order: &'a TunnelRequest,
        (attempt, cut): (Option<&'a Attempt>, &'a CancellationToken),
        closed: impl FnOnce() + Send + 'a,
    ) -> BoxFuture<'a, ()> {
        let (stream, driver) = link::tunnel(link::Side::Sidecar);
        let handle = driver.handle().clone();
        let keeper = keeper::keep(incarnation, order, self.registration, driver, self.link).boxed();
        let splice = splice::splice(incarnation, stream, self.worker, order, attempt).boxed();
        let cancelled = OnWake::new(cut.cancelled());
        let copy = async move {
            tokio::select! {
                biased;
                () = splice, if !cut.is_cancelled() => {}
                () = cancelled => {}
            }
        };
        link::drive(handle, copy.map(|()| closed()), keeper).boxed()
    }
}

/// Connects to the worker and to the node, and closes both connections immediately.
pub(crate) async fn probe(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
) -> Result<(), String> {
    let _worker = dial_worker(incarnation, order).await?;
    dial_node(incarnation, order).await.map(drop)
}

/// Connects to both sides: first to the worker, so that no CONNECT is sent while it can't be reached.
///
/// # Errors
///
/// Which side failed, and why.
pub(crate) async fn dial<'a>(
    incarnation: &'a WorkerIncarnation,
    order: &TunnelRequest,
) -> Result<Dialed<'a>, String> {
    let secret = order.secret.ok_or(NO_SECRET)?;
    let worker = dial_worker(incarnation, order).await?;
    let registration = incarnation.links.register(secret, &order.urls)?;
    let mut unconfirmed = None;
    let dialed = try_routes_in_time(incarnation, order, &mut unconfirmed).await;
    let link = match (dialed, unconfirmed) {
        (Ok(node), _) => FirstLink::Confirmed(Box::new(node.into_link())),
        (Err(cause), Some(address)) if order.may_resume_unconfirmed() => {
            tracing::info!(session = %order.id, cause, "a CONNECT got no response; resuming its tunnel");
            FirstLink::Unconfirmed(address)
        }
        (Err(cause), _) => return Err(cause),
    };
    Ok(Dialed {
        registration,
        link,
        worker,
    })
}

/// Connects to the worker.
pub(crate) async fn dial_worker(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
) -> Result<Connection, String> {
    if incarnation.lock().ended {
        return Err("the worker is dead".to_owned());
    }
    if order.is_grpc && order.protocol == WorkerProtocol::Http1 {
        incarnation.worker.doubt();
    }
    incarnation.model_reads.finished().await;
    let dial = async {
        let connection = dial_port(incarnation, order).await.map_err(of_worker)?;
        if was_restarted(incarnation, order.session()).await {
            return Err("the worker was restarted".to_owned());
        }
        Ok(connection)
    };
    clock::within(timeouts::DIAL, dial)
        .await
        .ok_or_else(|| "connection to the worker timed out".to_owned())?
}

/// Connects to the port for this kind of tunnel. The server chooses the process, except as in [`reuse_port`].
async fn dial_port(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
) -> io::Result<Connection> {
    let worker = &incarnation.worker;
    let grpc_port = incarnation.settings.grpc_worker.as_ref();
    let (port, protocol) = match grpc_port {
        Some(port) if order.is_grpc => (port, WorkerProtocol::Http2),
        Some(_) => (&worker.target, WorkerProtocol::Http1),
        None if order.protocol == WorkerProtocol::Both && !order.prefers_http2 => {
            (&worker.target, WorkerProtocol::Http1)
        }
        None => (&worker.target, worker.protocol()),
    };
    let identity = incarnation.identity();
    let Some((id, own)) = order.session().zip(identity.own_sockets()) else {
        return port.dial_in_turn(timeouts::DIAL, protocol).await;
    };
    let processes = identity.owners();
    let has_session = |process| incarnation.settle(id, process);
    let wanted = if grpc_port.is_some() && order.is_grpc {
        let find = || reuse_port::own_sockets(port, processes);
        Wanted::Any(incarnation.grpc_sockets.get_or_init(find))
    } else if identity.layout() == Layout::Separate {
        Wanted::One(&has_session)
    } else {
        Wanted::Any(own)
    };
    reuse_port::dial(port, protocol, processes, wanted).await
}

/// Detects a restart since the last health check.
async fn was_restarted(incarnation: &WorkerIncarnation, session: Option<RequestId>) -> bool {
    let worker = &incarnation.worker;
    let is_due = match worker.identity.dial_check() {
        DialCheck::None => false,
        DialCheck::ContinuedSessions => {
            session.is_some_and(|id| !incarnation.record_connection(id))
        }
        DialCheck::All => true,
    };
    if !is_due {
        return false;
    }
    let sockets = worker.target.list_sockets().await;
    let accepted = Observation::Accepted {
        sockets: sockets.as_ref(),
        has_broken: false,
    };
    worker.identity.judge(Platform::current(), accepted) != Verdict::Same
}

fn of_worker(error: io::Error) -> String {
    printable(&format!("cannot connect to the worker: {error}"))
}

/// Connects to the node, within [`timeouts::DIAL`].
pub(crate) async fn dial_node(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
) -> Result<NodeConnection, String> {
    try_routes_in_time(incarnation, order, &mut None).await
}

/// Notifies on drop. A node's timeout is shorter than the sidecar's, so a dial that hangs is usually cancelled.
struct ReportFailure<'a>(Option<&'a Notify>);

impl Drop for ReportFailure<'_> {
    fn drop(&mut self) {
        self.0.inspect(|failed| failed.notify_one());
    }
}

async fn try_routes_in_time(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
    unconfirmed: &mut Option<Arc<str>>,
) -> Result<NodeConnection, String> {
    let mut report = ReportFailure(Some(&incarnation.links.dial_failed));
    let dial = try_routes(incarnation, order, unconfirmed);
    let dialed = clock::within(incarnation.dial_timeout(timeouts::DIAL), dial).await;
    let connection = dialed.ok_or("timed out opening the tunnel")??;
    report.0.take();
    Ok(connection)
}

/// Tries the routes in order: the next one when the previous one has failed or its head start is over. Only one CONNECT is in
/// flight at a time, because a ticket works once. `unconfirmed` is the address of the last one that the node may have accepted.
async fn try_routes(
    incarnation: &WorkerIncarnation,
    order: &TunnelRequest,
    unconfirmed: &mut Option<Arc<str>>,
) -> Result<NodeConnection, String> {
    let started = clock::now();
    let routes = incarnation.routes().order(incarnation.age(), &order.urls);
    let node = order.urls.first().map_or("", String::as_str);
    let accepted: Vec<_> = routes.iter().map(|_| AtomicBool::new(false)).collect();
    let mut waiting = routes.iter().zip(&accepted);
    let mut dialed: Vec<&String> = Vec::new();
    let mut dials = FuturesUnordered::new();
    let mut causes = Vec::new();
    loop {
        let next = waiting.next();
        if let Some((Route { address, .. }, accepted)) = next {
            dialed.push(address);
            dials.push(async move {
                let began = clock::now();
                let reached = reach(
                    incarnation,
                    address,
                    order.protocol,
                    connect_options(incarnation, accepted),
                );
                (address, began, reached.await)
            });
        } else if dials.is_empty() {
            break;
        }
        let (url, began, reached) = tokio::select! {
            // If this process was so busy that both branches are ready, the completed dial wins.
            biased;
            Some(reached) = dials.next() => reached,
            Some(()) = OptionFuture::from(next.map(head_start_over)) => continue,
        };
        let ahead = dialed.iter().take_while(|other| **other != url).count();
        dialed.retain(|other| *other != url);
        let connected = match reached {
            Ok(stream) => {
                incarnation.routes().reached(url);
                if order
                    .slot
                    .is_some_and(|slot| !incarnation.offer(order.id, slot))
                {
                    *unconfirmed = None;
                    return Err("the session has ended".to_owned());
                }
                let earlier = unconfirmed.replace(url.as_str().into());
                let connected = connect(incarnation, stream, url, order).await;
                // 504 is a relay's timeout.
                if connected
                    .as_ref()
                    .err()
                    .and_then(Status::of)
                    .is_some_and(|code| code != 504)
                {
                    *unconfirmed = earlier;
                }
                connected
            }
            Err(error) => {
                incarnation.routes().failed(incarnation.age(), url);
                Err(error)
            }
        };
        match connected {
            Ok(tunnel) => {
                let mut routes = incarnation.routes();
                let now = incarnation.age();
                // Dials that began earlier were slower; later ones had too little time to tell.
                for slow in dialed.into_iter().take(ahead) {
                    routes.overtaken(now, node, slow);
                }
                routes.measured(now, node, url, began.elapsed());
                drop(routes);
                let took = started.elapsed();
                tracing::debug!(session = %order.id, url, ?took, "a tunnel is open");
                return Ok(tunnel);
            }
            Err(error) => {
                causes.push(format!("{url}: {error}"));
                // Only its issuer rejects the ticket of a link, and all routes lead there.
                if order.is_link
                    && Status::of(&error) == Some(403)
                    && incarnation.routes().is_proven(incarnation.age(), node, url)
                {
                    break;
                }
            }
        }
    }
    if causes.is_empty() {
        causes.push("the node sent no URL".to_owned());
    }
    Err(printable(&causes.join("; ")))
}

/// Returns when the route's head start has expired, so that the next route is dialed in parallel.
async fn head_start_over((route, accepted): (&Route, &AtomicBool)) {
    sleep(route.head_start).await;
    if accepted.load(Ordering::Relaxed) {
        sleep(route.handshake).await;
    }
}

/// Connects to a node's worker port, with TLS where it is configured. Sets `accepted` before the handshake.
async fn reach(
    incarnation: &WorkerIncarnation,
    url: &str,
    protocol: WorkerProtocol,
    options: ConnectOptions<'_>,
) -> io::Result<Stream> {
    let stream = incarnation.settings.transport.connect(url, options).await?;
    socket::keep_alive(stream.socket())?;
    if protocol == WorkerProtocol::Http2 {
        socket::set_user_timeout(stream.socket())?;
    }
    Ok(stream)
}

fn connect_options<'a>(
    incarnation: &WorkerIncarnation,
    accepted: &'a AtomicBool,
) -> ConnectOptions<'a> {
    ConnectOptions {
        accepted: Some(accepted),
        ..ConnectOptions::new(incarnation.dial_timeout(timeouts::CONNECT))
    }
}

/// Sends CONNECT, and waits for the response.
async fn connect(
    incarnation: &WorkerIncarnation,
    stream: Stream,
    url: &str,
    order: &TunnelRequest,
) -> io::Result<NodeConnection> {
    let response = clock::within(
        incarnation.dial_timeout(timeouts::CONNECT_RESPONSE),
        exchange(incarnation, stream, url, order),
    )
    .await;
    response.unwrap_or_else(|| Err(io::Error::new(io::ErrorKind::TimedOut, "CONNECT timed out")))
}

async fn exchange(
    incarnation: &WorkerIncarnation,
    mut stream: Stream,
    url: &str,
    order: &TunnelRequest,
) -> io::Result<NodeConnection> {
    let authority = incarnation.settings.transport.authority(url);
    let host = incarnation.host();
    let host = host.map_or(String::new(), |host| format!("X-Worker-Host: {host}\r\n"));
    let key = incarnation
        .server_key
        .as_ref()
        .map_or(String::new(), |key| format!("X-Server-Key: {key}\r\n"));
    let streams = order.support.streams_max;
    let streams = streams.map_or(String::new(), |max| format!("X-Worker-Streams: {max}\r\n"));
    let link = if order.is_link { "X-Link: 1\r\n" } else { "" };
    let head = format!(
        "CONNECT /v1/proxy HTTP/1.1\r\nHost: {authority}\r\nAuthorization: Bearer {}\r\n\
         X-Request-ID: {}\r\nX-Worker-ID: {}\r\nX-Worker-Protocol: {}\r\n{host}{key}{streams}{link}\r\n",
        order.ticket,
        order.id,
        order.worker,
        order.protocol.label()
    );
    let sent = clock::now();
    stream.write_all(head.as_bytes()).await?;
    stream.flush().await?;
    let mut read = BytesMut::with_capacity(1024);
    let length = loop {
        if stream.read_buf(&mut read).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let mut headers = [httparse::EMPTY_HEADER; 32];
        let mut response = httparse::Response::new(&mut headers);
        match response.parse(&read).map_err(io::Error::other)? {
            httparse::Status::Complete(length) => match response.code {
                Some(200) => break length,
                code => {
                    let code = code.unwrap_or(0);
                    if let Some(slot) = order.slot.filter(|_| REJECTED.contains(&code)) {
                        incarnation.retract(order.id, slot);
                    }
                    return Err(io::Error::other(Status(code)));
                }
            },
            httparse::Status::Partial if read.len() < RESPONSE_MAX => {}
            httparse::Status::Partial => {
                return Err(io::Error::other("the response to CONNECT is too long"));
            }
        }
    };
    Ok(NodeConnection {
        stream,
        read_ahead: read[length..].into(),
        address: url.to_owned(),
        round_trip: RoundTrip::of_connect(sent.elapsed(), incarnation.round_trip()),
        instance: incarnation.instance,
        support: order.support,
    })
}
