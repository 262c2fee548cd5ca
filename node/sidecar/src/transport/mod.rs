//! Connections to the nodes' worker ports. [`Transport::connect`] makes all of them.
//!
//! | address | layers |
//! | --- | --- |
//! | `HOST:PORT` or an SRV name | TCP, TLS with `--ca-file`, and a WebSocket if the last [`probe`] of the address needed one |
//! | `https://HOST[/PATH]` ([`ingress`]) | TCP, TLS and a WebSocket |
//!
//! TCP may pass a forward proxy. The result is a byte stream that the node handles in the same way in all cases.

mod ingress;
mod probe;

pub(crate) use probe::Probed;

use futures::TryFutureExt;
use ingress::{Ingress, WEBSOCKET_PATH};
use parking_lot::Mutex;
use pontoon_net::discovery::{self, address::Address};
use pontoon_net::forward_proxy::ForwardProxy;
use pontoon_net::tls::Stream;
use pontoon_net::tls::dial::Trust;
use pontoon_net::{clock, socket, websocket};
use pontoon_proto::connect::printable;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::io;

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The cause of a step that timed out.
pub(crate) const TIMED_OUT: &str = "request timed out";

/// The options of one connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectOptions<'a> {
    /// The timeout for all handshakes together: one round trip each for TCP, a forward proxy, TLS 1.3 and a WebSocket.
    pub(crate) timeout: Duration,
    /// Whether the connection is for a control stream. TLS announces HTTP/2 then, unless there is a WebSocket.
    pub(crate) http2: bool,
    /// A TLS handshake that times out is retried in its short form, which doubles the time until the error.
    pub(crate) has_fallback: bool,
    /// TCP_MAXSEG in bytes.
    pub(crate) max_segment: u32,
    /// Is set when the TCP connection is established.
    pub(crate) accepted: Option<&'a AtomicBool>,
}

impl ConnectOptions<'_> {
    /// The options for an HTTP/1.1 request.
    pub(crate) fn new(timeout: Duration) -> Self {
        Self {
            timeout,
            http2: false,
            has_fallback: true,
            max_segment: socket::WAN_SEGMENT,
            accepted: None,
        }
    }
}

/// The steps of connecting, in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// DNS, TCP and the forward proxy.
    Tcp,
    Tls,
    WebSocket,
    /// The probe's request.
    Tunnel,
}

/// A failed connection.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{cause}")]
pub(crate) struct ConnectError {
    pub(crate) step: Step,
    /// Printable text.
    pub(crate) cause: String,
    /// `TimedOut`, the error of the TCP connection, or `Other`.
    kind: io::ErrorKind,
}

impl ConnectError {
    pub(crate) fn has_timed_out(&self) -> bool {
        self.kind == io::ErrorKind::TimedOut
    }
}

impl From<ConnectError> for io::Error {
    fn from(error: ConnectError) -> Self {
        io::Error::new(error.kind, error)
    }
}

impl Step {
    fn failed(self, cause: impl Display) -> ConnectError {
        let cause = printable(&cause.to_string());
        ConnectError {
            step: self,
            cause,
            kind: io::ErrorKind::Other,
        }
    }

    /// Runs this step with a timeout, and deducts the time that it took.
    async fn run<T>(
        self,
        timeout: &mut Duration,
        work: impl Future<Output = Result<T, impl Display>>,
    ) -> Result<T, ConnectError> {
        let started = clock::now();
        let before = *timeout;
        let result = clock::within(before, work).await;
        // A pause of this process must leave time for the next step.
        *timeout = before.saturating_sub(started.elapsed()).max(before / 10);
        let result = result.ok_or_else(|| ConnectError {
            kind: io::ErrorKind::TimedOut,
            ..self.failed(TIMED_OUT)
        })?;
        result.map_err(|cause| self.failed(cause))
    }
}

/// How the byte stream is sent over TCP or TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    Raw,
    WebSocket,
}

/// The settings for connections to nodes, and the results of probes.
#[derive(Debug)]
pub struct Transport {
    proxy: ForwardProxy,
    /// The CAs of `--ca-file` or the worker token; `None` for plaintext.
    trust: Option<Trust>,
    /// The system's CAs and those of `--ca-file`, if there is an ingress.
    ingress_trust: Option<Trust>,
    /// The `https://` addresses of `--nodes`.
    ingresses: BTreeMap<String, Ingress>,
    use_bbr: bool,
    /// The result and the time of each address's last successful probe.
    probed: Mutex<BTreeMap<String, (Framing, Instant)>>,
}

impl Transport {
    /// Validates the addresses of `--nodes`. `trust` has the cluster's CAs; `None` means plaintext.
    ///
    /// # Errors
    ///
    /// One line that begins with the wrong option.
    pub fn new(
        nodes: &[String],
        trust: Option<Trust>,
        proxy: ForwardProxy,
        use_bbr: bool,
    ) -> Result<Self, String> {
        let invalid = |why: &str| format!("--nodes: {why}");
        let (urls, others): (Vec<_>, Vec<_>) = nodes.iter().partition(|node| node.contains("://"));
        let mut ingresses = BTreeMap::new();
        for url in urls {
            ingresses.insert(url.clone(), Ingress::parse(url).map_err(invalid)?);
        }
        for address in others {
            address.parse::<Address>().map_err(|why| invalid(&why))?;
            if !ingresses.is_empty() && trust.is_none() {
                return Err(invalid(&format!(
                    "{address} would be dialed in plaintext, unlike the https:// addresses: remove it, or set --ca-file"
                )));
            }
        }

        let ingress_trust = (!ingresses.is_empty()).then(|| Trust::with_system(trust.as_ref()));
        let for_sidecar = |trust: Option<Result<Trust, _>>| {
            let trust = trust.map(|trust| trust.and_then(|trust| trust.for_sidecar()));
            trust.transpose().map_err(|problem| invalid(&problem.0))
        };
        Ok(Self {
            proxy,
            trust: for_sidecar(trust.map(Ok))?,
            ingress_trust: for_sidecar(ingress_trust)?,
            ingresses,
            use_bbr,
            probed: Mutex::default(),
        })
    }

    /// Connects to a node's worker port. `address` is one of `--nodes`, or one that a node has sent.
    pub(crate) async fn connect(
        &self,
        address: &str,
        options: ConnectOptions<'_>,
    ) -> Result<Stream, ConnectError> {
        let probed = self.probed.lock().get(address).copied();
        let framing = match probed {
            _ if self.is_https(address) => Framing::WebSocket,
            Some((framing, _)) => framing,
            None => Framing::Raw,
        };
        self.open(address, framing, options).await
    }

    async fn open(
        &self,
        address: &str,
        framing: Framing,
        options: ConnectOptions<'_>,
    ) -> Result<Stream, ConnectError> {
        if !self.may_dial(address) {
            return Err(Step::Tcp.failed("not dialed without --ca-file"));
        }
        let open = |trust| Box::pin(self.open_once(address, framing, trust, options));
        match self.trust_for(address) {
            Some(trust) if !options.has_fallback => open(Some(trust.without_fallback())).await,
            Some(trust) => {
                trust
                    .with_fallback(address, |trust| open(Some(trust)))
                    .await
            }
            None => open(None).await,
        }
    }

    async fn open_once(
        &self,
        address: &str,
        framing: Framing,
        trust: Option<Trust>,
        options: ConnectOptions<'_>,
    ) -> Result<Stream, ConnectError> {
        let target = self.tcp_address(address);
        let mut timeout = options.timeout;
        let attempt = discovery::Attempt::new(target);
        let dial = self.proxy.dial_with(target, timeout, options.max_segment);
        let mut kind = io::ErrorKind::TimedOut;
        let dial = dial.inspect_err(|error| kind = error.kind());
        let socket = Step::Tcp.run(&mut timeout, dial).await;
        let socket = socket.map_err(|error| ConnectError { kind, ..error })?;
        if let Some(accepted) = options.accepted {
            accepted.store(true, Ordering::Relaxed);
        }
        socket.tune_for_wan(self.use_bbr);
        let handshake = async {
            match (&trust, framing) {
                (None, _) => Ok(Stream::clear(socket)),
                (Some(trust), Framing::WebSocket) => trust.ingress(socket, target).await,
                (Some(trust), Framing::Raw) if options.http2 => trust.http2(socket, target).await,
                (Some(trust), Framing::Raw) => trust.http1(socket, target).await,
            }
        };
        let stream = Step::Tls.run(&mut timeout, Box::pin(handshake)).await?;
        if framing == Framing::Raw {
            attempt.succeeded();
            return Ok(stream);
        }
        let authority = self.authority(address);
        // Some proxies match the header literally, and browsers omit the default port.
        let host = authority.strip_suffix(":443").unwrap_or(&authority);
        let path = self
            .ingress(address)
            .map_or(WEBSOCKET_PATH, |ingress| &ingress.path);
        let upgrade = Box::pin(websocket::connect(stream, host, path));
        let upgraded = Step::WebSocket.run(&mut timeout, upgrade).await?;
        attempt.succeeded();
        Ok(Stream::websocket(upgraded))
    }

    /// Whether this address may be dialed. A sidecar with an `https://` address never uses plaintext.
    pub(crate) fn may_dial(&self, address: &str) -> bool {
        self.ingresses.is_empty() || self.trust_for(address).is_some()
    }

    /// The `Host` of requests to this address.
    pub(crate) fn authority(&self, address: &str) -> String {
        let address = self.tcp_address(address);
        let parsed = address.parse::<Address>();
        parsed.map_or_else(|_| printable(address), |parsed| parsed.authority())
    }

    /// The `HOST:PORT` or SRV name behind an address.
    pub(crate) fn tcp_address<'a>(&'a self, address: &'a str) -> &'a str {
        self.ingress(address)
            .map_or(address, |ingress| &ingress.address)
    }

    /// Whether this address is an ingress of `--nodes`.
    pub(crate) fn is_https(&self, address: &str) -> bool {
        self.ingress(address).is_some()
    }

    /// The CAs for this address; `None` for plaintext.
    pub(crate) fn trust_for(&self, address: &str) -> Option<&Trust> {
        if self.is_https(address) {
            self.ingress_trust.as_ref()
        } else {
            self.trust.as_ref()
        }
    }

    /// The CAs of the nodes, if connections to them use TLS.
    pub(crate) fn trust(&self) -> Option<&Trust> {
        self.trust.as_ref()
    }

    /// The CAs to reload when `--ca-file` changes.
    pub(crate) fn reloadable(&self) -> impl Iterator<Item = &Trust> {
        let ingress = self.trust.as_ref().and(self.ingress_trust.as_ref());
        self.trust.iter().chain(ingress)
    }

    pub(crate) fn proxy(&self) -> &ForwardProxy {
        &self.proxy
    }

    pub(crate) fn uses_bbr(&self) -> bool {
        self.use_bbr
    }

    /// Nodes may advertise the ingress, as `HOST:PORT`.
    fn ingress(&self, address: &str) -> Option<&Ingress> {
        let advertised = || {
            self.ingresses
                .values()
                .find(|ingress| ingress.address == address)
        };
        self.ingresses.get(address).or_else(advertised)
    }
}
