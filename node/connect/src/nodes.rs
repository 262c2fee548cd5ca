//! Keeps one HTTP/2 connection to a node, and replaces it if that node dies, drains or becomes unresponsive (C-LOC-2).

use crate::body::{self, AnyBody};
use futures::future::join_all;
use futures::stream::{FuturesUnordered, StreamExt as _};
use http::uri::{Authority, Scheme};
use http::{Request, Response, StatusCode, Uri};
use hyper::body::Incoming;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use pontoon_net::discovery::{self, address::Address};
use pontoon_net::forward_proxy::ForwardProxy;
use pontoon_net::tasks::{self, Executor, Kind};
use pontoon_net::tls::Stream;
use pontoon_net::tls::dial::Trust;
use pontoon_net::{clock, socket};
use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::io::InspectReader;

/// The idle time after which the connection is pinged.
const PING_AFTER: Duration = Duration::from_millis(500);

/// The time without a received byte, besides three round trips, after which new calls need another connection.
const SUSPECT_AFTER: Duration = Duration::from_millis(1_500);

/// The timeout of a ping, after which the streams of the connection are reset.
const PING_TIMEOUT: Duration = Duration::from_secs(10);

/// The timeout of a lookup, and of a dial with its handshakes and health check.
const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a lookup or a dial runs alone, before the last addresses or the next one are tried (RFC 8305 5).
const HEAD_START: Duration = Duration::from_millis(250);

/// How long an address that was left is tried after the others.
const AVOID_FOR: Duration = Duration::from_secs(60);

/// The flow-control window of a stream: 20 MB/s at a round trip of 100 ms. That of the connection is large enough for 512 stalled
/// streams.
const STREAM_WINDOW: u32 = 2 << 20;

/// The maximum size of a worker's headers or trailers, as at a node.
const HEADER_LIST_MAX: u32 = 1 << 20;

/// A URL of the cluster.
pub(crate) struct Url {
    scheme: Scheme,
    authority: Authority,
    /// `HOST:PORT`.
    address: String,
    /// The result of the last lookup.
    sockets: Mutex<Vec<SocketAddr>>,
}

impl Url {
    pub(crate) fn parse(text: &str, allows_plaintext: bool) -> Result<Self, String> {
        let malformed = || "a URL must be https://HOST[:PORT], without a path or a user".to_owned();
        let uri = text
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.path() == "/" && uri.query().is_none() && !text.contains('@'));
        let parts = uri.ok_or_else(malformed)?.into_parts();
        let (scheme, authority) = parts.scheme.zip(parts.authority).ok_or_else(malformed)?;
        let host = authority.host();
        let is_local = host.rsplit('.').next() == Some("localhost")
            || host
                .trim_matches(['[', ']'])
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_loopback());
        let address = match scheme.as_str() {
            "http" if !is_local && !allows_plaintext => {
                return Err(format!(
                    "{text} would get the credential in plaintext: use https://, or add --insecure"
                ));
            }
            "http" | "https" if authority.as_str() != host => authority.to_string(),
            "http" => format!("{host}:80"),
            "https" => format!("{host}:443"),
            _ => return Err(malformed()),
        };
        address.parse::<Address>()?;
        Ok(Self {
            scheme,
            authority,
            address,
            sockets: Mutex::default(),
        })
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.scheme == Scheme::HTTPS
    }

    pub(crate) fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.authority)
    }

    /// Its addresses, or the last known ones if the lookup is slow or fails.
    async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let timeout = if self.sockets.lock().is_empty() {
            DIAL_TIMEOUT
        } else {
            HEAD_START
        };
        let address = self.address.clone();
        // The lookup continues after the timeout, and fills the resolver's cache.
        let lookup = tasks::spawn(Kind::Worker, "lookup", async move {
            socket::resolve(&address).await
        });
        let found = clock::within(timeout, lookup).await.and_then(Result::ok);
        let mut known = self.sockets.lock();
        match found.unwrap_or_else(|| Err(std::io::ErrorKind::TimedOut.into())) {
            Ok(sockets) => *known = sockets,
            Err(error) if known.is_empty() => return Err(format!("{}: {error}", self.address)),
            Err(_) => {}
        }
        Ok(known.clone())
    }
}

/// A connection to a node.
pub(crate) struct Connection {
    pub(crate) url: Arc<Url>,
    /// `None` if the name was dialed through a proxy.
    socket: Option<SocketAddr>,
    sender: SendRequest<AnyBody>,
    last_read: Arc<Mutex<Instant>>,
    round_trip: Duration,
    is_retired: AtomicBool,
}

/// A request without a response.
pub(crate) struct SendError {
    pub(crate) cause: String,
    /// The node has certainly not processed it.
    pub(crate) is_unsent: bool,
    /// The node or the worker has reset the stream.
    pub(crate) reset: Option<h2::Reason>,
}

impl Connection {
    /// Sends a request, whose URI needs only a path.
    pub(crate) async fn send(
        &self,
        mut request: Request<AnyBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let mut uri = request.uri().clone().into_parts();
        uri.scheme = Some(self.url.scheme.clone());
        uri.authority = Some(self.url.authority.clone());
        uri.path_and_query
            .get_or_insert(http::uri::PathAndQuery::from_static("/"));
        *request.uri_mut() = Uri::from_parts(uri).unwrap_or_default();
        *request.version_mut() = http::Version::HTTP_2;
        self.sender
            .clone()
            .try_send_request(request)
            .await
            .map_err(|mut error| {
                let is_returned = error.take_message().is_some();
                let error = error.into_error();
                let cause = body::h2_cause(&error);
                let from_node = cause.filter(|cause| cause.is_remote());
                // A GOAWAY fails only the streams that it excludes.
                let is_excluded = from_node.is_some_and(|cause| {
                    cause.is_go_away() && cause.reason() == Some(h2::Reason::NO_ERROR)
                });
                if is_returned || is_excluded {
                    self.retire();
                }
                SendError {
                    is_unsent: is_returned
                        || is_excluded
                        || from_node.is_some_and(|cause| {
                            cause.reason() == Some(h2::Reason::REFUSED_STREAM)
                        }),
                    reset: body::reset_of(&error),
                    cause: cause.map_or_else(|| error.to_string(), ToString::to_string),
                }
            })
    }

    /// Makes new calls prefer another node. Those in flight continue.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_usable(&self) -> bool {
        !self.sender.is_closed()
            && !self.is_retired.load(Ordering::Relaxed)
            && self.last_read.lock().elapsed() < SUSPECT_AFTER + 3 * self.round_trip
    }
}

/// The nodes behind the URLs.
pub(crate) struct Nodes {
    urls: Vec<Arc<Url>>,
    trust: Option<Trust>,
    proxy: ForwardProxy,
    /// Locked during a dial, so that concurrent calls share it.
    state: tokio::sync::Mutex<State>,
}

#[derive(Default)]
struct State {
    current: Option<Arc<Connection>>,
    /// When each address was last left. `None` is the forward proxy.
    left: HashMap<Option<SocketAddr>, Instant>,
    /// The last failure to reach any node, which the calls that waited for it share.
    failure: Option<(Instant, String)>,
}

impl State {
    fn replace(&mut self, connection: Connection) -> Arc<Connection> {
        if self
            .current
            .as_ref()
            .is_some_and(|last| last.socket != connection.socket)
        {
            let address = connection.socket.map(tracing::field::display);
            tracing::info!(
                url = connection.url.origin(),
                address,
                "connected to another node"
            );
        }
        self.current.insert(Arc::new(connection)).clone()
    }
}

impl Nodes {
    pub(crate) fn new(urls: Vec<Url>, trust: Option<Trust>) -> Self {
        Self {
            urls: urls.into_iter().map(Arc::new).collect(),
            trust,
            proxy: ForwardProxy::from_environment(),
            state: Default::default(),
        }
    }

    /// The current connection, or a new one to the first node that is healthy. The error has the cause for each address.
    pub(crate) async fn connection(&self) -> Result<Arc<Connection>, String> {
        let arrived = clock::now();
        let state = &mut *self.state.lock().await;
        if let Some(connection) = state.current.as_ref().filter(|one| one.is_usable()) {
            return Ok(connection.clone());
        }
        if let Some((_, cause)) = state.failure.as_ref().filter(|(at, _)| *at > arrived) {
            return Err(cause.clone());
        }
        let last = state.current.as_ref().map(|last| last.socket);
        state.left.retain(|_, at| at.elapsed() < AVOID_FOR);
        state.left.extend(last.map(|socket| (socket, clock::now())));
        let dialed = self.dial_any(&state.left).await;
        let connection =
            dialed.inspect_err(|cause| state.failure = Some((clock::now(), cause.clone())))?;
        Ok(state.replace(connection))
    }

    /// A connection to the next node after `suspect`. Calls use it only after [`Nodes::adopt`].
    pub(crate) async fn alternative(&self, suspect: &Connection) -> Result<Connection, String> {
        let mut left = self.state.lock().await.left.clone();
        left.insert(suspect.socket, clock::now());
        let other = self.dial_any(&left).await?;
        self.state
            .lock()
            .await
            .left
            .insert(other.socket, clock::now());
        Ok(other)
    }

    pub(crate) async fn adopt(&self, connection: Connection) {
        let state = &mut *self.state.lock().await;
        state.left.remove(&connection.socket);
        state.left.extend(
            state
                .current
                .as_ref()
                .map(|last| (last.socket, clock::now())),
        );
        state.replace(connection);
    }

    async fn dial_any(
        &self,
        left: &HashMap<Option<SocketAddr>, Instant>,
    ) -> Result<Connection, String> {
        let mut errors = Vec::new();
        let mut targets = Vec::new();
        for (url, sockets) in self
            .urls
            .iter()
            .zip(join_all(self.urls.iter().map(|url| url.resolve())).await)
        {
            let sockets = sockets
                .map_err(|error| errors.push(error))
                .unwrap_or_default();
            targets.extend(sockets.into_iter().map(|socket| (url, Some(socket))));
            targets.extend(self.proxy.address_for(&url.address).map(|_| (url, None)));
            errors.extend(
                self.proxy
                    .unusable_for(&url.address)
                    .map(|why| format!("HTTPS_PROXY or ALL_PROXY is ignored: {why}")),
            );
        }
        targets.sort_by_key(|(_, socket)| left.get(socket));
        let mut targets = targets.into_iter();
        let mut dials = FuturesUnordered::new();
        loop {
            dials.extend(targets.next().map(|(url, socket)| self.dial(url, socket)));
            tokio::select! {
                biased;
                dialed = dials.next() => match dialed {
                    Some(Ok(connection)) => return Ok(connection),
                    Some(Err(error)) => errors.push(error),
                    None => return Err(errors.join("; ")),
                },
                () = sleep(HEAD_START), if targets.len() > 0 => {}
            }
        }
    }

    async fn dial(&self, url: &Arc<Url>, socket: Option<SocketAddr>) -> Result<Connection, String> {
        let connection = clock::within(DIAL_TIMEOUT, self.handshake(url, socket)).await;
        connection
            .unwrap_or_else(|| Err("timed out".to_owned()))
            .map_err(|cause| {
                discovery::report_failure(&url.address);
                format!(
                    "{}: {cause}",
                    socket.map_or_else(|| url.address.clone(), |socket| socket.to_string())
                )
            })
    }

    async fn handshake(
        &self,
        url: &Arc<Url>,
        socket: Option<SocketAddr>,
    ) -> Result<Connection, String> {
        let stream = match socket {
            Some(socket) => socket::dial(&socket.to_string(), DIAL_TIMEOUT).await,
            None => self.proxy.dial(&url.address, DIAL_TIMEOUT).await,
        };
        let stream = stream.map_err(|error| error.to_string())?;
        let stream = match self.trust.as_ref().filter(|_| url.has_tls()) {
            Some(trust) => trust.http2(stream, &url.address).await?,
            None => Stream::clear(stream),
        };
        let began = clock::now();
        let last_read = Arc::new(Mutex::new(began));
        let reader = last_read.clone();
        let stream = InspectReader::new(stream, move |_| *reader.lock() = clock::now());
        let (sender, connection) = Builder::new(Executor)
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(PING_TIMEOUT)
            .keep_alive_while_idle(true)
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(512 * STREAM_WINDOW)
            .max_header_list_size(HEADER_LIST_MAX)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| error.to_string())?;
        tasks::spawn(Kind::Worker, "node", async { drop(connection.await) });
        let mut connection = Connection {
            url: url.clone(),
            socket,
            sender,
            last_read,
            round_trip: Duration::ZERO,
            is_retired: false.into(),
        };
        let mut request = Request::new(body::whole(""));
        *request.uri_mut() = Uri::from_static("/health");
        let response = connection.send(request).await;
        let response = response.map_err(|error| {
            format!(
                "no HTTP/2 response ({}): check the URL's scheme and port",
                error.cause
            )
        })?;
        // On a function's own host, the request needs a credential.
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            return Err("the node is draining or not ready".to_owned());
        }
        connection.round_trip = began.elapsed();
        Ok(connection)
    }
}
