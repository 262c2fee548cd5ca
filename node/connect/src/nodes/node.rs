//! The connections to one node.
//!
//! Pings and the session's requests use a *control* connection. Calls have another, with only the traffic of a direct one: a
//! ping that is lost in a gap of the network would delay everything behind it until TCP's next retransmission. Each upgrade has an
//! HTTP/1.1 connection, because proxies such as nginx don't support extended CONNECT (RFC 8441).

use super::liveness::{LOST_AFTER_MAX, Liveness};
use super::url::{DIAL_TIMEOUT, Url};
use crate::body::{self, AnyBody};
use http::header::HOST;
use http::uri::PathAndQuery;
use http::{HeaderValue, Request, Response, StatusCode, Uri, Version};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::client::conn::http2::{Builder, SendRequest};
use hyper::rt::Executor as _;
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use pontoon_net::forward_proxy::ForwardProxy;
use pontoon_net::http1::RESPONSE_HEADERS_MAX;
use pontoon_net::socket::TcpTimeouts;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::tls::Stream;
use pontoon_net::tls::dial::Trust;
use pontoon_net::{clock, socket};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use tokio_util::io::InspectReader;
use tokio_util::sync::CancellationToken;

/// The idle time after which the control connection is pinged.
const PING_AFTER: Duration = Duration::from_millis(500);

/// The kernel's probes of an idle connection, which find one that the node has closed during a gap. They last as long as
/// [`LOST_AFTER_MAX`].
const PROBES: TcpTimeouts = TcpTimeouts {
    keepalive: Some((Duration::from_secs(30), Duration::from_secs(60))),
    user_timeout: None,
};

/// The flow-control window of a stream: 20 MB/s at a round trip of 100 ms. That of the connection is large enough for 512 stalled
/// streams.
const STREAM_WINDOW: u32 = 2 << 20;

/// The maximum size of a worker's headers or trailers, as at a node.
const HEADER_LIST_MAX: u32 = 1 << 20;

/// An address of a node, with the means to dial it.
#[derive(Clone)]
pub(super) struct Route {
    pub(super) url: Arc<Url>,
    /// `None` if the name is dialed through `proxy`.
    pub(super) socket: Option<SocketAddr>,
    pub(super) trust: Option<Trust>,
    pub(super) proxy: Arc<ForwardProxy>,
}

impl Route {
    async fn dial(&self, version: Version) -> Result<Stream, String> {
        let dial = |trust| self.within(self.dial_once(version, trust));
        match self.trust.as_ref().filter(|_| self.url.has_tls()) {
            Some(trust) => {
                trust
                    .with_fallback(&self.url.address, |trust| dial(Some(trust)))
                    .await
            }
            None => dial(None).await,
        }
    }

    async fn dial_once(&self, version: Version, trust: Option<Trust>) -> Result<Stream, String> {
        let address = &self.url.address;
        let stream = match self.socket {
            Some(socket) => socket::dial_wan(&socket.to_string(), DIAL_TIMEOUT).await,
            None => self.proxy.dial(address, DIAL_TIMEOUT).await,
        };
        let stream = stream.map_err(|error| error.to_string())?;
        let _or_closed = stream.set_timeouts(PROBES);
        match trust {
            Some(trust) if version == Version::HTTP_2 => trust.ingress_http2(stream, address).await,
            Some(trust) => trust.ingress(stream, address).await,
            None => Ok(Stream::clear(stream)),
        }
    }

    /// Limits the time of a dial, and adds the address to its error.
    async fn within<T>(&self, dial: impl Future<Output = Result<T, String>>) -> Result<T, String> {
        let result = clock::within(DIAL_TIMEOUT, dial).await;
        result
            .unwrap_or_else(|| Err("timed out".to_owned()))
            .map_err(|cause| match self.socket {
                Some(socket) => format!("{socket}: {cause}"),
                None => format!("{}: {cause}", self.url.address),
            })
    }
}

/// Runs the tasks of a node's connections, until the node is lost.
#[derive(Clone, Default)]
struct Tasks(CancellationToken);

impl<F: Future + Send + 'static> hyper::rt::Executor<F> for Tasks {
    fn execute(&self, task: F) {
        let is_lost = self.0.clone();
        tasks::spawn(Kind::Worker, "node", async move {
            drop(is_lost.run_until_cancelled(task).await)
        });
    }
}

/// A request without a response.
pub(crate) struct SendError {
    pub(crate) cause: String,
    /// The node has certainly not processed it.
    pub(crate) is_unsent: bool,
    /// The node or the worker has reset the stream.
    pub(crate) reset: Option<h2::Reason>,
}

/// A node that has passed its health check.
pub(crate) struct Node {
    pub(super) route: Route,
    control: SendRequest<AnyBody>,
    /// Locked during its dial.
    calls: tokio::sync::Mutex<Option<SendRequest<AnyBody>>>,
    liveness: Arc<Mutex<Liveness>>,
    tasks: Tasks,
    is_retired: AtomicBool,
}

impl Node {
    pub(super) async fn connect(route: Route) -> Result<Self, String> {
        let stream = route.dial(Version::HTTP_2).await?;
        route.within(Self::handshake(route.clone(), stream)).await
    }

    async fn handshake(route: Route, stream: Stream) -> Result<Self, String> {
        let began = clock::now();
        let liveness = Arc::new(Mutex::new(Liveness {
            last_read: began,
            round_trip: Duration::ZERO,
            replaced: None,
        }));
        let tasks = Tasks::default();
        let reads = liveness.clone();
        let stream = InspectReader::new(stream, move |_| reads.lock().last_read = clock::now());
        let (control, connection) = Builder::new(tasks.clone())
            .timer(TokioTimer::new())
            .keep_alive_interval(PING_AFTER)
            .keep_alive_timeout(2 * LOST_AFTER_MAX)
            .keep_alive_while_idle(true)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(|error| error.to_string())?;
        tasks.execute(watch(connection, liveness.clone(), tasks.clone()));

        let node = Self {
            route,
            control,
            calls: Default::default(),
            liveness,
            tasks,
            is_retired: false.into(),
        };
        node.check_health().await?;
        node.liveness.lock().round_trip = began.elapsed();
        Ok(node)
    }

    pub(super) async fn check_health(&self) -> Result<(), String> {
        let response = self.send_control(health_request()).await.map_err(|error| {
            format!("no HTTP/2 response ({}): check the URL's scheme and port; nginx needs `http2` in its `listen`", error.cause)
        })?;
        // On a function's own host, the request needs a credential.
        if response.status() == StatusCode::SERVICE_UNAVAILABLE {
            return Err("the node is draining or not ready".to_owned());
        }
        Ok(())
    }

    pub(crate) fn origin(&self) -> String {
        self.route.url.origin()
    }

    /// Sends a request of `connect` itself. As in the following functions, its URI needs only a path.
    pub(crate) async fn send_control(
        &self,
        request: Request<AnyBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let response = self.send_on(self.control.clone(), request).await;
        response.inspect_err(|error| {
            if error.is_unsent {
                self.retire();
            }
        })
    }

    pub(crate) async fn send_call(
        &self,
        request: Request<AnyBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let response = self.send_on(self.calls().await?, request).await;
        if response.as_ref().is_err_and(|error| error.is_unsent) {
            *self.calls.lock().await = None;
        }
        response
    }

    /// Sends an HTTP/1.1 request that may switch protocols.
    pub(crate) async fn send_upgrade(
        &self,
        mut request: Request<AnyBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let handshake = async {
            let stream = self.dial(Version::HTTP_11).await?;
            let mut builder = http1::Builder::new();
            builder
                .max_headers(RESPONSE_HEADERS_MAX)
                .max_buf_size(HEADER_LIST_MAX as usize);
            builder
                .handshake(stream)
                .await
                .map_err(|error| error.to_string())
        };
        let (mut sender, connection) = handshake.await.map_err(|cause| self.unreachable(cause))?;
        self.tasks.execute(connection.with_upgrades());
        *request.uri_mut() = path_of(&request).into();
        *request.version_mut() = Version::HTTP_11;
        let host = HeaderValue::from_str(self.route.url.authority.as_str());
        request.headers_mut().extend(host.map(|host| (HOST, host)));
        let response = sender.send_request(request).await;
        response.map_err(|error| SendError {
            cause: error.to_string(),
            is_unsent: false,
            reset: None,
        })
    }

    /// Runs a task that ends if the node is lost.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.execute(task);
    }

    /// The connection for calls, which is dialed when a call needs it.
    async fn calls(&self) -> Result<SendRequest<AnyBody>, SendError> {
        let mut calls = self.calls.lock().await;
        if let Some(sender) = calls.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        if self.is_retired() {
            return Err(self.unreachable("the node has failed".to_owned()));
        }
        let handshake = async {
            let mut builder = Builder::new(self.tasks.clone());
            builder
                .initial_stream_window_size(STREAM_WINDOW)
                .initial_connection_window_size(crate::CONNECTION_WINDOW)
                // The frames that are in flight for cancelled calls must not close the connection.
                .max_concurrent_reset_streams(crate::STREAMS_MAX as usize)
                .max_local_error_reset_streams(None)
                .max_header_list_size(HEADER_LIST_MAX);
            builder
                .handshake(self.dial(Version::HTTP_2).await?)
                .await
                .map_err(|error| error.to_string())
        };
        let (sender, connection) = handshake.await.map_err(|cause| self.unreachable(cause))?;
        self.tasks.execute(connection);
        Ok(calls.insert(sender).clone())
    }

    /// Dials a connection for calls. The control connection stays open for as long as this one, to detect the node's loss.
    async fn dial(
        &self,
        version: Version,
    ) -> Result<TokioIo<InspectReader<Stream, impl FnMut(&[u8]) + use<>>>, String> {
        let shared = (self.liveness.clone(), self.control.clone());
        let note_read = move |_: &[u8]| {
            let (liveness, _control) = &shared;
            liveness.lock().last_read = clock::now();
        };
        Ok(TokioIo::new(InspectReader::new(
            self.route.dial(version).await?,
            note_read,
        )))
    }

    fn unreachable(&self, cause: String) -> SendError {
        self.retire();
        SendError {
            cause,
            is_unsent: true,
            reset: None,
        }
    }

    async fn send_on(
        &self,
        mut sender: SendRequest<AnyBody>,
        mut request: Request<AnyBody>,
    ) -> Result<Response<Incoming>, SendError> {
        let url = &self.route.url;
        let uri = Uri::builder()
            .scheme(url.scheme.clone())
            .authority(url.authority.clone())
            .path_and_query(path_of(&request));
        *request.uri_mut() = uri.build().unwrap_or_default();
        *request.version_mut() = Version::HTTP_2;
        sender.try_send_request(request).await.map_err(|mut error| {
            let is_returned = error.take_message().is_some();
            let error = error.into_error();
            let cause = body::h2_cause(&error);
            // A GOAWAY fails only the streams that it excludes.
            let is_rejected = cause
                .filter(|cause| cause.is_remote())
                .is_some_and(|cause| {
                    let unprocessed = if cause.is_go_away() {
                        h2::Reason::NO_ERROR
                    } else {
                        h2::Reason::REFUSED_STREAM
                    };
                    cause.reason() == Some(unprocessed)
                });
            SendError {
                is_unsent: is_returned || is_rejected,
                reset: body::reset_of(&error),
                cause: cause.map_or_else(|| error.to_string(), ToString::to_string),
            }
        })
    }

    /// Makes new calls prefer another node. Those in flight continue.
    pub(crate) fn retire(&self) {
        self.is_retired.store(true, Ordering::Relaxed);
    }

    fn is_retired(&self) -> bool {
        self.is_retired.load(Ordering::Relaxed)
    }

    /// Whether it has rejected a request or is unresponsive. One that has only closed its connection may be dialed again.
    pub(super) fn has_failed(&self) -> bool {
        self.is_retired()
            || !self.control.is_closed() && self.liveness.lock().is_suspect(clock::now())
    }

    pub(super) fn is_usable(&self) -> bool {
        !self.control.is_closed() && !self.has_failed()
    }

    /// Whether it has sent anything since then, however slowly, and still takes calls.
    pub(super) fn has_responded_since(&self, since: Instant) -> bool {
        !self.control.is_closed() && !self.is_retired() && self.liveness.lock().last_read > since
    }

    pub(super) fn has_call_connection(&self) -> bool {
        self.calls
            .try_lock()
            .is_ok_and(|calls| calls.as_ref().is_some_and(|sender| !sender.is_closed()))
    }

    /// New calls go elsewhere now, and would have shown the node that this machine is back after a gap. A request does so instead.
    pub(super) fn mark_replaced(self: &Arc<Self>) {
        self.liveness.lock().replaced = Some(clock::now());
        if let Some(calls) = self.calls.try_lock().ok().and_then(|calls| calls.clone()) {
            let node = self.clone();
            self.spawn(async move { drop(node.send_on(calls, health_request()).await) });
        }
    }
}

fn health_request() -> Request<AnyBody> {
    let mut request = Request::new(body::whole(""));
    *request.uri_mut() = Uri::from_static("/health");
    request
}

fn path_of(request: &Request<AnyBody>) -> PathAndQuery {
    request
        .uri()
        .path_and_query()
        .cloned()
        .unwrap_or(PathAndQuery::from_static("/"))
}

/// Drives the control connection. While it is open, the node must respond to its pings, or all its connections are aborted.
async fn watch(control: impl Future, liveness: Arc<Mutex<Liveness>>, tasks: Tasks) {
    let is_lost = async {
        while !liveness.lock().is_lost(clock::now()) {
            sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        biased;
        _ = control => {}
        () = is_lost => tasks.0.cancel(),
    }
}
