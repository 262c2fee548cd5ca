//! Tests whether an address forwards tunnels, and chooses the framing for it (K-CON-6).
//!
//! HTTP proxies forward control streams, which are gRPC, but reject CONNECT. A sidecar therefore attaches only through addresses
//! that have passed a probe.

use super::{ConnectError, ConnectOptions, Framing, Step, Transport};
use pontoon_net::clock;
use pontoon_net::tls::Stream;
use pontoon_proto::connect::{PROBED, printable};
use std::io;
use std::pin::pin;
use std::time::Duration;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::Notify;
use tokio::time::sleep;

/// How long a probe's result is reused. With a probe before every control stream, a round-robin load balancer of two nodes would
/// send all control streams to one of them. The selector retries such an address within 10 s.
const VALID_FOR: Duration = Duration::from_secs(30);

/// The delay before a WebSocket is tried while the raw probe has no response, as behind a proxy that ignores CONNECT.
const FALLBACK_DELAY: Duration = Duration::from_secs(1);

/// The maximum number of remembered addresses, about 100 bytes each: twice as many as the selector knows. Beyond it, expired
/// results are removed.
const PROBED_MAX: usize = 2048;

/// The longest response that is read, in bytes.
const RESPONSE_MAX: usize = 4096;

/// A successful probe.
pub(crate) struct Probed {
    pub(crate) framing: Framing,
    /// The connection, for the transfer of `PROBE_TRANSFER`.
    pub(crate) stream: Stream,
}

impl Transport {
    /// Probes an address unless it has passed recently. `options.timeout` applies to the connection, and again to the response.
    ///
    /// # Errors
    ///
    /// The cause, and what to do.
    pub(crate) async fn verify(
        &self,
        address: &str,
        options: ConnectOptions<'_>,
    ) -> Result<(), String> {
        let before = self.probed.lock().get(address).copied();
        if before.is_some_and(|(_, at)| at.elapsed() < VALID_FOR) {
            return Ok(());
        }
        self.verify_now(address, options).await
    }

    /// Whether the framing for an address is known.
    pub(crate) fn has_probed(&self, address: &str) -> bool {
        self.probed.lock().contains_key(address)
    }

    /// As [`Self::verify`], without relying on an earlier result.
    pub(crate) async fn verify_now(
        &self,
        address: &str,
        options: ConnectOptions<'_>,
    ) -> Result<(), String> {
        let before = self.probed.lock().get(address).copied();
        let framing = match Box::pin(self.probe(address, options)).await {
            Ok(probed) => probed.framing,
            Err(error) if error.step == Step::Tls && error.has_timed_out() => {
                return Err("the TLS handshake timed out; `pontoon sidecar --check` tests whether the MTU is the cause".to_owned());
            }
            Err(error) if error.step <= Step::Tls => return Err(error.cause),
            Err(error) => {
                return Err(format!(
                    "no tunnel: {error}; {}",
                    self.tunnel_advice(address)
                ));
            }
        };
        let was_raw = before.is_none_or(|(framing, _)| framing == Framing::Raw);
        if was_raw && framing == Framing::WebSocket && !self.is_https(address) {
            tracing::info!(
                address,
                "CONNECT does not reach a node at this address; using WebSockets"
            );
        }
        Ok(())
    }

    /// What to do if an address accepts connections, but no tunnel reaches a node.
    pub(crate) fn tunnel_advice(&self, address: &str) -> &'static str {
        match (self.is_https(address), self.trust_for(address)) {
            (true, _) => {
                "the ingress must forward WebSocket upgrades for this host and path to the worker port (10086 by default) of \
                 the nodes: see docs/guides/worker-networks.md"
            }
            (false, Some(_)) => {
                "either this is not the worker port (10086 by default), or a proxy in front of it must forward \
                 WebSocket upgrades to the nodes: see docs/guides/worker-networks.md"
            }
            (false, None) => {
                "either this is not the worker port (10086 by default), or it needs TLS (--ca-file for a node, \
                 --nodes https://HOST for an ingress), or a proxy in front of it must forward WebSocket upgrades: see \
                 docs/guides/worker-networks.md"
            }
        }
    }

    /// Probes an address, and remembers its framing for [`Transport::connect`].
    pub(crate) async fn probe(
        &self,
        address: &str,
        options: ConnectOptions<'_>,
    ) -> Result<Probed, ConnectError> {
        // Without TLS, only a probe shows that another server has the address.
        let attempt = pontoon_net::discovery::Attempt::new(self.tcp_address(address));
        let probed = if self.is_https(address) {
            let probed = self
                .probe_with(address, Framing::WebSocket, options, || ())
                .await;
            probed.map_err(|error| match error.step {
                Step::WebSocket => ConnectError {
                    cause: format!("WebSocket: {error}"),
                    ..error
                },
                _ => error,
            })?
        } else {
            self.probe_with_fallback(address, options).await?
        };
        attempt.succeeded();
        let mut known = self.probed.lock();
        if known.len() >= PROBED_MAX {
            known.retain(|_, (_, at)| at.elapsed() < VALID_FOR);
        }
        known.insert(address.to_owned(), (probed.framing, clock::now()));
        Ok(probed)
    }

    async fn probe_with_fallback(
        &self,
        address: &str,
        options: ConnectOptions<'_>,
    ) -> Result<Probed, ConnectError> {
        let sent = Notify::new();
        let mut raw = pin!(self.probe_with(address, Framing::Raw, options, || sent.notify_one()));
        let mut fallback = pin!(self.probe_with(address, Framing::WebSocket, options, || ()));
        let delayed = async {
            // A second connection would not help if a busy node is slow at the handshake.
            sent.notified().await;
            sleep(FALLBACK_DELAY).await;
            fallback.as_mut().await
        };
        let (raw, fallback) = tokio::select! {
            biased;
            result = &mut raw => match result {
                Err(error) if error.step > Step::Tcp => (Err(error), fallback.await),
                result => return result,
            },
            result = delayed => match result {
                Ok(probed) => return Ok(probed),
                Err(error) => (raw.await, Err(error)),
            },
        };
        match (raw, fallback) {
            (Ok(probed), _) | (_, Ok(probed)) => Ok(probed),
            (Err(raw), Err(fallback)) if raw.step > fallback.step && fallback.step <= Step::Tls => {
                Err(raw)
            }
            (Err(_), Err(fallback)) if fallback.step <= Step::Tls => Err(fallback),
            (Err(raw), Err(fallback)) => Err(ConnectError {
                cause: format!("CONNECT: {raw}; WebSocket: {fallback}"),
                ..fallback
            }),
        }
    }

    async fn probe_with(
        &self,
        address: &str,
        framing: Framing,
        options: ConnectOptions<'_>,
        on_connected: impl FnOnce(),
    ) -> Result<Probed, ConnectError> {
        let options = ConnectOptions {
            http2: false,
            ..options
        };
        let stream = self.open(address, framing, options).await?;
        on_connected();
        let authority = self.authority(address);
        let mut timeout = options.timeout;
        let stream = Step::Tunnel
            .run(&mut timeout, request(stream, &authority))
            .await?;
        Ok(Probed { framing, stream })
    }
}

/// Sends the probe, and validates the response.
async fn request(mut stream: Stream, authority: &str) -> io::Result<Stream> {
    let request = format!("CONNECT /v1/probe HTTP/1.1\r\nHost: {authority}\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    stream.flush().await?;
    let mut response = Vec::with_capacity(256);
    loop {
        let is_closed = stream.read_buf(&mut response).await? == 0;
        if response == PROBED.as_bytes() {
            return Ok(stream);
        }
        let may_be_node = PROBED.as_bytes().starts_with(&response);
        if is_closed || !may_be_node || response.len() >= RESPONSE_MAX {
            return Err(io::Error::other(describe(&response)));
        }
    }
}

fn describe(response: &[u8]) -> String {
    let response = String::from_utf8_lossy(response);
    match response.lines().next().map(|line| line.split_once(' ')) {
        None => "the connection was closed".to_owned(),
        Some(Some((version, status))) if version.starts_with("HTTP/") => {
            format!("status {}", printable(status))
        }
        Some(_) => "the response is not HTTP/1.1".to_owned(),
    }
}
