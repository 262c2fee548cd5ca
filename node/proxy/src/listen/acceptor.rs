//! Prepares an accepted client socket: reads the PROXY header, completes the TLS handshake, and detects the HTTP
//! version.

use super::protocol::{DETECT_MAX, Protocol};
use crate::call::Origin;
use crate::proxies::Proxies;
use crate::telemetry::close::CloseReason;
use bytes::BytesMut;
use pontoon_net::io::prefixed::{ByteStream, Prefixed};
use pontoon_net::log::RepeatFilter;
use pontoon_net::socket::{self, TcpStream, TcpTimeouts};
use pontoon_net::tls;
use pontoon_net::tls::frontend::FrontendTls;
use pontoon_proto::proxy_header::{self, Parsed};
use std::net::SocketAddr;
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt as _};

/// The read size during protocol detection. It fits the headers of most HTTP/1.1 requests.
const FIRST_READ: usize = 1024;

/// A connection that can be served.
pub(super) struct Accepted {
    /// Boxed, so that the HTTP stacks are compiled once for plaintext, TLS and upgrades.
    pub(super) stream: Box<dyn ClientStream>,
    pub(super) origin: Origin,
    pub(super) protocol: Protocol,
}

/// The stream of a client connection.
pub(super) trait ClientStream: ByteStream {
    /// Its socket, unless that is out of reach.
    fn socket(&self) -> Option<&TcpStream>;

    /// Makes closing the stream send a TCP reset.
    fn reset_on_close(&self) {
        let _or_gone = self.socket().map(|socket| socket.set_reset_on_close(true));
    }

    fn set_timeouts(&self, timeouts: TcpTimeouts) {
        let _or_gone = self.socket().map(|socket| socket.set_timeouts(timeouts));
    }
}

impl ClientStream for Prefixed<TcpStream> {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self.get_ref())
    }
}

impl ClientStream for Prefixed<tls::Stream> {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self.get_ref().socket())
    }
}

/// Prepares the connections of one listener.
pub(super) struct Acceptor {
    tls: Option<FrontendTls>,
    proxies: Proxies,
    /// The timeout of each step: the PROXY header, the TLS handshake, and the first bytes.
    within: Duration,
    log_filter: RepeatFilter,
}

impl Acceptor {
    pub(super) fn new(tls: Option<FrontendTls>, proxies: Proxies, within: Duration) -> Self {
        Self {
            tls,
            proxies,
            within,
            log_filter: RepeatFilter::default(),
        }
    }

    /// Whether other peers than clients may connect now.
    pub(super) fn is_shared(&self) -> bool {
        self.tls.as_ref().is_some_and(FrontendTls::is_shared)
    }

    /// Prepares a new connection from `peer`.
    ///
    /// # Errors
    /// [`CloseReason::NoRequest`], [`CloseReason::Header`], [`CloseReason::NoClient`], or [`CloseReason::TooMany`] unless `admits_clients`.
    pub(super) async fn accept(
        &self,
        mut stream: TcpStream,
        peer: SocketAddr,
        admits_clients: bool,
    ) -> Result<Accepted, CloseReason> {
        let mut read = BytesMut::with_capacity(FIRST_READ);
        let (client, came_by_tls) = if self.proxies.include(peer.ip()) {
            self.read_proxy_header(&mut stream, &mut read, peer).await?
        } else {
            (peer, false)
        };
        let origin = Origin {
            peer: client,
            tls: self.tls.is_some() || came_by_tls,
        };
        let Some(tls) = &self.tls else {
            let protocol = self.detect(&mut stream, &mut read, peer).await?;
            socket::detect_dead_peer(&stream, vanished_within(protocol));
            return Ok(Accepted {
                stream: Box::new(Prefixed::new(read.freeze(), stream)),
                origin,
                protocol,
            });
        };
        let handshake = tls.accept(stream, &read, admits_clients);
        let mut stream = match tokio::time::timeout(self.within, handshake).await {
            Ok(Ok(Some(stream))) => stream,
            Ok(Ok(None)) => return Err(CloseReason::NoClient),
            Ok(Err(_)) | Err(_) if !admits_clients => return Err(CloseReason::TooMany),
            Ok(Err(error)) => {
                tracing::debug!(%peer, %error, "a client's TLS handshake failed");
                return Err(CloseReason::NoRequest);
            }
            Err(_) => return Err(CloseReason::NoRequest),
        };
        let mut read = BytesMut::new();
        let protocol = match stream.get_ref().1.alpn_protocol() {
            Some(b"h2") => Protocol::Http2,
            Some(_) => Protocol::Http1,
            None => {
                read.reserve(FIRST_READ);
                self.detect(&mut stream, &mut read, peer).await?
            }
        };
        socket::detect_dead_peer(stream.get_ref().0, vanished_within(protocol));
        let stream = tls::Stream::tls(stream.into());
        Ok(Accepted {
            stream: Box::new(Prefixed::new(read.freeze(), stream)),
            origin,
            protocol,
        })
    }

    /// Reads the PROXY header that this peer must send. Returns the client's address, and whether the client uses TLS
    /// to the peer. Bytes after the header stay in `read`.
    async fn read_proxy_header(
        &self,
        stream: &mut TcpStream,
        read: &mut BytesMut,
        peer: SocketAddr,
    ) -> Result<(SocketAddr, bool), CloseReason> {
        let header = read_until(stream, read, proxy_header::LENGTH_MAX, |bytes| {
            let parsed = proxy_header::parse(bytes);
            (parsed != Parsed::NeedsMore).then_some(parsed)
        });
        match tokio::time::timeout(self.within, header).await {
            Ok(Some(Parsed::Complete {
                length,
                addresses,
                tls,
            })) => {
                let _header = read.split_to(length);
                Ok((addresses.map_or(peer, |addresses| addresses.source), tls))
            }
            Ok(Some(Parsed::Malformed(why))) => {
                let why = why.to_string();
                if self.log_filter.is_new(&peer.ip().to_string(), &why) {
                    tracing::warn!(
                        from = %peer.ip(),
                        "closed a connection from an address in proxy_from: {why}; configure the load balancer to \
                         send PROXY headers, or remove its address from the list; send health checks without a PROXY \
                         header to /readyz on the ops port (listen.ops)"
                    );
                }
                Err(CloseReason::Header)
            }
            // A load balancer's TCP health check, or a timeout.
            Ok(_) | Err(_) => Err(CloseReason::NoRequest),
        }
    }

    /// Detects the HTTP version from the first bytes, which stay in `read`.
    async fn detect<IO: AsyncRead + Unpin>(
        &self,
        io: &mut IO,
        read: &mut BytesMut,
        peer: SocketAddr,
    ) -> Result<Protocol, CloseReason> {
        let protocol = read_until(io, read, DETECT_MAX, Protocol::detect);
        match tokio::time::timeout(self.within, protocol).await {
            Ok(Some(http @ (Protocol::Http1 | Protocol::Http2))) => Ok(http),
            Ok(Some(Protocol::Proxy)) => {
                if self.log_filter.is_new(&peer.ip().to_string(), "PROXY") {
                    tracing::warn!(
                        from = %peer.ip(),
                        "closed a connection that sent a PROXY header: its address is not in this listener's proxy_from"
                    );
                }
                Err(CloseReason::Header)
            }
            Ok(Some(Protocol::Tls)) => {
                if self.log_filter.is_new(&peer.ip().to_string(), "TLS") {
                    tracing::info!(
                        from = %peer.ip(),
                        "a client sent TLS to the plaintext port; the TLS port is listen.client_tls"
                    );
                }
                Err(CloseReason::NoRequest)
            }
            Ok(None) | Err(_) => Err(CloseReason::NoRequest),
        }
    }
}

/// The timeout for a client that acknowledges no data (C-LSN-4). It is longer for HTTP/2, so that readers may pause:
/// there a PING detects most dead clients sooner.
fn vanished_within(protocol: Protocol) -> Duration {
    if protocol == Protocol::Http2 {
        TcpTimeouts::HTTP2_CLIENT
    } else {
        Duration::from_secs(25)
    }
}

/// Reads until `decided` has a result; `None` when the stream ends first, or `most` bytes are not enough.
async fn read_until<IO: AsyncRead + Unpin, T>(
    io: &mut IO,
    read: &mut BytesMut,
    most: usize,
    decided: impl Fn(&[u8]) -> Option<T>,
) -> Option<T> {
    loop {
        if let Some(decision) = decided(read) {
            return Some(decision);
        }
        if read.len() >= most || io.read_buf(read).await.ok()? == 0 {
            return None;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::IpAddr;
    use tokio::io::AsyncWriteExt as _;

    const WITHIN: Duration = Duration::from_millis(200);

    /// Sends `says` to a listener that trusts `proxies`, and returns the result.
    async fn accepted(
        proxies: &[&str],
        says: &[u8],
    ) -> Result<(Origin, Protocol, Vec<u8>), CloseReason> {
        let listener = socket::listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = TcpStream::connect(address).await.unwrap();
        let (stream, peer) = listener.accept().await.unwrap();
        client.write_all(says).await.unwrap();
        client.shutdown().await.unwrap();
        let ranges = proxies.iter().map(|range| range.parse().unwrap()).collect();
        let acceptor = Acceptor::new(None, Proxies::new(ranges), WITHIN);
        let mut accepted = acceptor.accept(stream, peer, true).await?;
        let mut rest = Vec::new();
        accepted.stream.read_to_end(&mut rest).await.unwrap();
        Ok((accepted.origin, accepted.protocol, rest))
    }

    const REQUEST: &[u8] = b"GET / HTTP/1.1\r\nHost: x\r\n\r\n";
    const HEADER: &[u8] = b"PROXY TCP4 192.0.2.7 198.51.100.1 56324 443\r\n";

    #[tokio::test(start_paused = true)]
    async fn c_lsn_1_bytes_read_for_detection_are_replayed() {
        pontoon_testing::advance_time_when_idle();
        let preface = pontoon_proto::connect::PREFACE;
        for (says, wanted) in [(REQUEST, Protocol::Http1), (preface, Protocol::Http2)] {
            let (origin, protocol, rest) = accepted(&[], says).await.unwrap();
            assert_eq!((protocol, &rest[..]), (wanted, says));
            assert_eq!(origin.peer.ip(), IpAddr::from([127, 0, 0, 1]));
            assert!(!origin.tls);
        }
        for says in [&b""[..], b"PRI * HTTP", b"\x16\x03\x01"] {
            assert_eq!(
                accepted(&[], says).await.unwrap_err(),
                CloseReason::NoRequest
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn c_lsn_5_proxy_header_from_listed_address_sets_client_address() {
        pontoon_testing::advance_time_when_idle();
        let says = [HEADER, REQUEST].concat();
        let (origin, protocol, rest) = accepted(&["127.0.0.0/8"], &says).await.unwrap();
        assert_eq!(origin.peer, "192.0.2.7:56324".parse().unwrap());
        assert_eq!((protocol, &rest[..]), (Protocol::Http1, REQUEST));
        let says = [&b"PROXY UNKNOWN\r\n"[..], REQUEST].concat();
        let (origin, ..) = accepted(&["127.0.0.1"], &says).await.unwrap();
        assert_eq!(origin.peer.ip(), IpAddr::from([127, 0, 0, 1]));
        let mut v2 = b"\r\n\r\n\0\r\nQUIT\n\x21\x11\x0c\xdc".to_vec();
        let mut tlvs = vec![0; 3280];
        v2.extend([203, 0, 113, 9, 127, 0, 0, 1, 0x12, 0x34, 0, 1]);
        v2.append(&mut tlvs);
        v2.extend(REQUEST);
        let (origin, _, rest) = accepted(&["127.0.0.1"], &v2).await.unwrap();
        assert_eq!(origin.peer, "203.0.113.9:4660".parse().unwrap());
        assert_eq!(rest, REQUEST);
    }

    #[tokio::test(start_paused = true)]
    async fn c_lsn_5_a_header_is_demanded_from_listed_addresses_and_refused_from_others() {
        pontoon_testing::advance_time_when_idle();
        let bad = accepted(&["127.0.0.1"], REQUEST).await.unwrap_err();
        assert_eq!(bad, CloseReason::Header);
        let says = [HEADER, REQUEST].concat();
        for proxies in [&[][..], &["127.0.0.2"]] {
            let bad = accepted(proxies, &says).await.unwrap_err();
            assert_eq!(bad, CloseReason::Header);
        }
        // Unlisted addresses need no header.
        assert!(accepted(&["127.0.0.2"], REQUEST).await.is_ok());
        let mute = accepted(&["127.0.0.1"], b"PROXY TCP4").await.unwrap_err();
        assert_eq!(mute, CloseReason::NoRequest);
        let twice = [HEADER, HEADER, REQUEST].concat();
        let bad = accepted(&["127.0.0.1"], &twice).await.unwrap_err();
        assert_eq!(bad, CloseReason::Header);
    }
}
