//! Accepts connections on the worker port, with or without TLS, and dispatches them by their first bytes.
//!
//! Control streams (HTTP/2) go to the gRPC service in [`super::attach`]. A CONNECT is validated here and handed to its waiter,
//! or relayed to the node that issued its ticket ([`super::relaying`]). A WebSocket is terminated here, and its byte stream is
//! dispatched like a new connection.

use super::attach::Attach;
use super::confirm::confirm;
use super::quorum::QuorumService;
use super::unauthenticated::Unauthenticated;
use super::{WorkerPort, relaying};
use crate::tunnel::Overrides;
use crate::tunnel::Transport;
use bytes::BytesMut;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use pontoon_net::io::accept_queue::AcceptQueue;
use pontoon_net::io::prefixed::Prefixed;
use pontoon_net::log::RepeatFilter;
use pontoon_net::socket::{self, TcpListener, TcpStream};
use pontoon_net::tasks;
use pontoon_net::tls::Stream;
use pontoon_net::tls::accept::Port;
use pontoon_net::websocket;
use pontoon_net::{descriptors, grpc};
use pontoon_proto::connect::{
    self, HEAD_MAX, PROBE_TRANSFER, Parsed, Protocol, Refusal, Request, WorkerProtocol,
};
use pontoon_proto::peer::RelayOpen;
use pontoon_proto::ticket::Ticket;
use pontoon_proto::worker::quorum_server::QuorumServer;
use pontoon_proto::worker::worker_server::WorkerServer;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::service::Routes;

/// How long a connection may take to send its preface or request headers, those inside a WebSocket included.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum number of unauthenticated connections; more wait in the listener's backlog. Each costs a header buffer, so
/// 64 MiB at worst.
const UNAUTHENTICATED_MAX: usize = 4096;

/// For how long and how much a rejected peer may still send, so that the close does not reset the connection before the peer
/// has read the response.
const LINGER: (Duration, u64) = (Duration::from_secs(1), 64 * 1024);

/// The interval and timeout of HTTP/2 keepalive pings: a dead connection closes within 15 s, with or without a control stream.
const KEEPALIVE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(5));

/// How long to pause when the machine is out of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// How long a new connection may wait for an overloaded node. A sidecar's dial times out by then.
const ACCEPT_WAIT_MAX: Duration = Duration::from_secs(5);

/// The largest message of a sidecar, in bytes: all sessions of a worker with the most slots are 600 KiB.
const MESSAGE_MAX: usize = 1 << 20;

/// The length of the queue of HTTP/2 connections for the gRPC server. If it is full, they wait.
const ATTACHING_MAX: usize = 64;

type ControlSender = mpsc::Sender<io::Result<Unauthenticated<Prefixed<Stream>>>>;

/// Serves the worker port until the node stops. `tls` chooses between TLS, clear text and both, and `use_bbr` is
/// `listen.worker_bbr`. `shared` has the connections that sidecars have made to the client port, after their handshakes.
///
/// The future is boxed here, so that the server is compiled with this package and not again where it is polled.
pub fn serve(
    listener: TcpListener,
    shared: mpsc::Receiver<Stream>,
    tls: Port,
    use_bbr: bool,
    port: Arc<WorkerPort>,
) -> BoxFuture<'static, ()> {
    run(listener, shared, tls, use_bbr, port).boxed()
}

async fn run(
    listener: TcpListener,
    shared: mpsc::Receiver<Stream>,
    tls: Port,
    use_bbr: bool,
    port: Arc<WorkerPort>,
) {
    let (control, attaching) = mpsc::channel(ATTACHING_MAX);
    let service = WorkerServer::new(Attach(port.clone())).max_decoding_message_size(MESSAGE_MAX);
    let quorum = QuorumServer::new(QuorumService(port.clone())).max_decoding_message_size(HEAD_MAX);
    let mut server = grpc::Server::new(Routes::new(service).add_service(quorum));
    server
        .http2
        .max_concurrent_streams(16)
        .keep_alive_interval(KEEPALIVE.0)
        .keep_alive_timeout(KEEPALIVE.1)
        .max_header_list_size(HEAD_MAX as u32);
    let stop = port.stop.clone();
    tokio::select! {
        () = stop.cancelled() => {}
        // Control streams end by themselves when the node stops.
        () = server.serve(ReceiverStream::new(attaching), CancellationToken::new()) => {}
        () = accept(listener, shared, tls, use_bbr, control, port) => {}
    }
}

/// A new connection.
enum Incoming {
    Socket(TcpStream),
    /// From the client port.
    Shared(Stream),
}

async fn accept(
    listener: TcpListener,
    mut shared: mpsc::Receiver<Stream>,
    tls: Port,
    use_bbr: bool,
    control: ControlSender,
    port: Arc<WorkerPort>,
) {
    let mut listener = AcceptQueue::new(listener, ACCEPT_WAIT_MAX);
    let log_filter = RepeatFilter::every(Duration::from_secs(60));
    let permits = Arc::new(Semaphore::new(UNAUTHENTICATED_MAX));
    loop {
        let Ok(permit) = Arc::clone(&permits).acquire_owned().await else {
            return;
        };
        let accepted = tokio::select! {
            biased;
            Some(stream) = shared.recv() => Ok(Incoming::Shared(stream)),
            accepted = listener.accept() => accepted.map(|(stream, _)| Incoming::Socket(stream)),
        };
        let stream = match accepted {
            Ok(Incoming::Socket(socket)) if !descriptors::admit_sidecar(&socket) => {
                if log_filter.is_due(&()) {
                    tracing::warn!(
                        "closing new connections to the worker port: raise the limit on open files"
                    );
                }
                continue;
            }
            Ok(stream) => stream,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a connection on the worker port");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        match &stream {
            Incoming::Socket(socket) => socket.tune_for_wan(use_bbr),
            Incoming::Shared(stream) => stream.socket().tune_for_wan(use_bbr),
        };
        let tls = tls.clone();
        let control = control.clone();
        let port = port.clone();
        tasks::spawn(tasks::Kind::Worker, "worker-connection", async move {
            let served = serve_connection(stream, permit, &tls, &control, &port);
            let _or_timed_out = tokio::time::timeout(HEADERS_TIMEOUT + LINGER.0, served).await;
        });
    }
}

async fn serve_connection(
    stream: Incoming,
    permit: OwnedSemaphorePermit,
    tls: &Port,
    control: &ControlSender,
    port: &Arc<WorkerPort>,
) -> io::Result<()> {
    let stream = match stream {
        Incoming::Socket(socket) => tls.greet(socket).await,
        Incoming::Shared(mut stream) => stream.settle().map(|()| Some(stream))?,
    };
    let Some(stream) = stream else {
        return Ok(());
    };
    // Closes a dead connection on which nothing is sent.
    socket::keep_alive(stream.socket())?;
    let (mut stream, mut read, parsed) =
        tokio::time::timeout(HEADERS_TIMEOUT, read_request(stream)).await??;
    match parsed {
        None => {
            let source = stream.socket().peer_addr().ok().map(|peer| peer.ip());
            let stream = Unauthenticated::new(Prefixed::new(read.freeze(), stream), permit, source);
            let _or_stopping = control.send(Ok(stream)).await;
            Ok(())
        }
        Some(Parsed::Complete(Request::Health, _)) => respond(stream, &connect::healthy()).await,
        Some(Parsed::Complete(Request::Probe, _)) => serve_probe(stream).await,
        // Nested WebSockets have no use.
        Some(Parsed::Complete(Request::WebSocket { .. }, _)) => {
            respond(stream, &Refusal::NotServed.answer()).await
        }
        Some(Parsed::Complete(
            Request::Connect {
                ticket,
                id,
                worker,
                speaks,
                host,
                server_key,
                streams_max,
                is_link,
            },
            length,
        )) => {
            let host = host.unwrap_or_default();
            let server_key = server_key.unwrap_or_default();
            let surplus = read.split_off(length).freeze();
            let protocol = speaks.as_deref().and_then(WorkerProtocol::parse);
            let issuer = Ticket::parse(&ticket).map(|ticket| ticket.issuer.node);
            let describe = || RelayOpen {
                ticket: ticket.clone(),
                request_id: id.to_bytes().to_vec().into(),
                worker: worker
                    .map(|worker| worker.to_bytes().to_vec())
                    .unwrap_or_default()
                    .into(),
                speaks: speaks.clone().unwrap_or_default(),
                host: host.clone(),
                server_key: server_key.clone(),
                streams_max,
                is_link,
                ..RelayOpen::default()
            };
            if let Some(entry) = issuer.filter(|issuer| *issuer != port.at().node) {
                let source = stream.socket().peer_addr().ok().map(|peer| peer.ip());
                return match relaying::open(port, entry, source, id, describe()).await {
                    Ok(relay) => relay.start(port, Prefixed::new(surplus, stream)).await,
                    Err(refusal) => respond(stream, &refusal.answer()).await,
                };
            }
            if let Some(process) = port.retired_issuer(&ticket) {
                let Some(process) = port.present_to_retired(&process, &describe()).await? else {
                    return respond(stream, &Refusal::InvalidAuth.answer()).await;
                };
                confirm(&mut stream).await?;
                port.pass_link(Prefixed::new(surplus, stream), process);
                return Ok(());
            }
            let Ok(waiter) = port.tickets.present(&ticket, id, worker) else {
                return respond(stream, &Refusal::InvalidAuth.answer()).await;
            };
            let responded = confirm(&mut stream).await;
            // The tunnel of a broken link is resumed.
            if !is_link {
                responded?;
            }
            let stream = Box::new(Prefixed::new(surplus, stream));
            // If the waiter was just cancelled, the sidecar sees its tunnel close.
            let _or_cancelled = waiter.send(Transport::new(
                stream,
                protocol,
                Overrides::parse(&host, &server_key, streams_max),
            ));
            Ok(())
        }
        Some(Parsed::Refused(refusal)) => {
            port.metrics.connected(refusal.label(), None);
            respond(stream, &refusal.answer()).await
        }
        Some(Parsed::Incomplete) => Ok(()),
    }
}

/// Reads the first request, or the first one inside its WebSocket. Also returns the bytes that were read from that stream.
async fn read_request(mut stream: Stream) -> io::Result<(Stream, BytesMut, Option<Parsed>)> {
    let mut read = BytesMut::with_capacity(1024);
    let mut parsed = read_headers(&mut stream, &mut read).await?;
    if let Some(Parsed::Complete(Request::WebSocket { key }, length)) = &parsed {
        stream = Stream::websocket(websocket::accept(stream, key, &mut read[*length..]).await?);
        read.clear();
        parsed = read_headers(&mut stream, &mut read).await?;
    }
    Ok((stream, read, parsed))
}

/// Reads the request headers; `None` for the HTTP/2 preface, `Incomplete` if the peer closed.
async fn read_headers(stream: &mut Stream, read: &mut BytesMut) -> io::Result<Option<Parsed>> {
    loop {
        match connect::protocol(read) {
            Protocol::Http2 => return Ok(None),
            Protocol::Unclear => {}
            Protocol::Http1 => match connect::parse(read) {
                Parsed::Incomplete => {}
                parsed => return Ok(Some(parsed)),
            },
        }
        if stream.read_buf(read).await? == 0 {
            return Ok(Some(Parsed::Incomplete));
        }
    }
}

/// Confirms a probe, and serves the transfer of [`PROBE_TRANSFER`] unless the sidecar closes the connection.
async fn serve_probe(mut stream: Stream) -> io::Result<()> {
    stream.write_all(connect::PROBED.as_bytes()).await?;
    stream.flush().await?;
    let mut upload = (&mut stream).take(PROBE_TRANSFER);
    if tokio::io::copy(&mut upload, &mut tokio::io::sink()).await? < PROBE_TRANSFER {
        return Ok(());
    }
    stream.write_u8(0).await?;
    stream.flush().await?;
    stream.read_u8().await?;
    tokio::io::copy(&mut tokio::io::repeat(0).take(PROBE_TRANSFER), &mut stream).await?;
    respond(stream, "").await
}

async fn respond(mut stream: Stream, text: &str) -> io::Result<()> {
    stream.write_all(text.as_bytes()).await?;
    stream.shutdown().await?;
    let mut rest = stream.take(LINGER.1);
    let _or_timed_out =
        tokio::time::timeout(LINGER.0, tokio::io::copy(&mut rest, &mut tokio::io::sink())).await;
    Ok(())
}
