//! Dials, listens, and sets TCP timeouts. This is the only module that uses `tokio::net`. `tcp` has the socket types,
//! and [`simulated`] is the interface of an in-memory network.

mod reset;
pub mod simulated;
mod tcp;

pub use reset::ResetLatch;
pub use tcp::{PeerMonitor, TcpListener, TcpStream, TcpTimeouts};

pub use platform::{UnixStream, connect_unix};
pub use tokio::net::{TcpListener as OsListener, TcpStream as OsStream, UdpSocket};
#[cfg(unix)]
pub use tokio::net::{UnixDatagram, UnixListener};

use crate::{clock, discovery, platform};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};

use std::time::Duration;

/// How long a connection attempt runs alone before the next address is tried as well: Happy Eyeballs, RFC 8305 5.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The TCP segment size on wide-area paths, in bytes. It fits the minimum MTU of IPv6, 1,280 bytes.
///
/// VPNs and PPPoE lines with filtered ICMP silently drop larger packets. A post-quantum ClientHello has more than 1,400 bytes, so
/// not even a TLS handshake would pass.
pub const WAN_SEGMENT: u32 = 1200;

/// Connects to an address, which may be a name, see [`discovery`]. If a name has several addresses, the first
/// connection that succeeds is used. Sets TCP_NODELAY.
pub async fn dial(address: &str, within: Duration) -> io::Result<TcpStream> {
    dial_with(address, within, None).await
}

/// As [`dial`], with segments of at most [`WAN_SEGMENT`] in both directions. Use this for every connection to a node.
pub async fn dial_wan(address: &str, within: Duration) -> io::Result<TcpStream> {
    dial_with(address, within, Some(WAN_SEGMENT)).await
}

/// Resolves an address as [`dial`] does.
pub async fn resolve(address: &str) -> io::Result<Vec<SocketAddr>> {
    match simulated::network() {
        Some(network) => network.resolve(address),
        None => discovery::resolve(address).await,
    }
}

/// The sockets that listen on a port of this machine: the address and the inode of each.
pub fn listeners(port: u16) -> BTreeSet<(IpAddr, u64)> {
    match simulated::network() {
        Some(network) => network.listeners(port),
        None => platform::listeners(port),
    }
}

/// As [`dial`], with the `max_segment` of [`TcpStream::connect_with`].
pub(crate) async fn dial_with(
    address: &str,
    within: Duration,
    max_segment: Option<u32>,
) -> io::Result<TcpStream> {
    let reached = async { first(&resolve(address).await?, max_segment).await };
    let attempt = discovery::Attempt::new(address);
    let stream = clock::within(within, reached)
        .await
        .ok_or_else(|| io::Error::new(io::ErrorKind::TimedOut, "connection timed out"))??;
    attempt.succeeded();
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// Connects to the first of these addresses that accepts. The next is tried if one fails or is slow.
async fn first(sockets: &[SocketAddr], max_segment: Option<u32>) -> io::Result<TcpStream> {
    let mut left = sockets.iter();
    let mut dialed = FuturesUnordered::new();
    let mut last = io::Error::from(io::ErrorKind::NotFound);
    loop {
        let next = left.next();
        match next {
            Some(socket) => dialed.push(TcpStream::connect_with(*socket, max_segment)),
            None if dialed.is_empty() => return Err(last),
            None => {}
        }
        let patience = async {
            match next {
                Some(_) if left.len() > 0 => tokio::time::sleep(ATTEMPT_DELAY).await,
                _ => std::future::pending().await,
            }
        };
        tokio::select! {
            Some(answer) = dialed.next() => match answer {
                Ok(stream) => return Ok(stream),
                Err(error) => last = error,
            },
            () = patience => {}
        }
    }
}

/// Binds a TCP listener. `what` names its purpose in the error, which also says what to do.
pub async fn listen(what: &str, address: &str) -> io::Result<TcpListener> {
    let bound = async {
        let mut last = io::ErrorKind::AddrNotAvailable.into();
        for address in tokio::net::lookup_host(address).await? {
            match TcpListener::bind(address) {
                Ok(listener) => return Ok(listener),
                Err(error) => last = error,
            }
        }
        Err(last)
    };
    bound
        .await
        .map_err(|error| cannot_listen(what, address, &error))
}

/// Binds a UDP socket, like [`listen`].
pub async fn bind_udp(what: &str, address: &str) -> io::Result<UdpSocket> {
    UdpSocket::bind(address)
        .await
        .map_err(|error| cannot_listen(what, address, &error))
}

fn cannot_listen(what: &str, address: &str, error: &io::Error) -> io::Error {
    let hint = match error.kind() {
        io::ErrorKind::AddrInUse => {
            "another process uses this port: stop it, or choose another port"
        }
        io::ErrorKind::AddrNotAvailable => "this machine has no such address",
        io::ErrorKind::PermissionDenied => "ports below 1024 need root or CAP_NET_BIND_SERVICE",
        _ => "check the address",
    };
    io::Error::new(
        error.kind(),
        format!("cannot listen on {address} for {what}: {error}; {hint}"),
    )
}

/// Enables dead peer detection on an accepted connection: the kernel probes an idle peer, and closes the connection if nothing is acknowledged
/// for `within`.
///
/// The kernel also counts data that a full window holds back as unacknowledged (tcp(7), TCP_USER_TIMEOUT), so this also
/// disconnects a peer that reads nothing for that long.
pub fn detect_dead_peer(stream: &TcpStream, within: Duration) {
    let timeouts = TcpTimeouts {
        keepalive: Some(TcpTimeouts::keepalive_within(within))
            .filter(|times| *times != TcpTimeouts::ACCEPTED_KEEPALIVE),
        user_timeout: Some(within),
    };
    if let Err(error) = stream.set_timeouts(timeouts) {
        tracing::debug!(%error, "cannot enable TCP keepalive: a dead peer will be detected late");
    }
}

/// Enables TCP keepalive, which detects a dead peer within 60 s on an idle connection. With data in flight, only the
/// retransmission timeout of 15 minutes applies. A live peer may stop reading indefinitely.
pub fn keep_alive(stream: &TcpStream) -> io::Result<()> {
    stream.set_timeouts(TcpTimeouts {
        keepalive: Some((Duration::from_secs(30), Duration::from_secs(5))),
        user_timeout: None,
    })
}

/// Makes the kernel close a connection on which no data was acknowledged or read for 60 s. Only for peers that always
/// read, as in HTTP/2.
pub fn set_user_timeout(stream: &TcpStream) -> io::Result<()> {
    stream.set_timeouts(TcpTimeouts {
        keepalive: None,
        user_timeout: Some(Duration::from_secs(60)),
    })
}

#[cfg(test)]
#[cfg(not(target_os = "linux"))]
#[test]
#[ignore = "needs Linux"]
fn socket_options_reach_the_kernel() {
    panic!("the tests of this module read options that only Linux has");
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use futures::future::try_join_all;
    use rustix::net::sockopt;

    #[tokio::test(start_paused = true)]
    async fn backlog_holds_hundreds_of_concurrent_connections() {
        pontoon_testing::advance_time_when_idle();
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let clients = (0..500).map(|_| TcpStream::connect(address));
        // A client that finds the backlog full would retry only after a second.
        let all = clock::within(Duration::from_millis(900), try_join_all(clients)).await;
        assert_eq!(all.unwrap().unwrap().len(), 500);
    }

    #[tokio::test]
    async fn c_rsm_7_probe_reaches_no_server_and_detects_a_closed_port() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        TcpStream::probe(address).await.unwrap();
        let client = TcpStream::connect(address).await.unwrap();
        assert_eq!(
            listener.accept().await.unwrap().1,
            client.local_addr().unwrap()
        );
        // No listener has the port of a client.
        let refused = TcpStream::probe(client.local_addr().unwrap()).await;
        assert_eq!(
            refused.unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }

    /// Proves K-CON-7b.
    #[tokio::test]
    async fn k_con_7_socket_options_reach_the_kernel() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        for use_bbr in [false, true] {
            let client = dial_wan(&address, Duration::from_secs(5)).await.unwrap();
            let server = listener.accept().await.unwrap().0;
            let is_allowed = server.select_bbr().is_ok();
            let client = client.into_os().unwrap();
            sockopt::set_tcp_congestion(&client, "reno").unwrap();
            let client = TcpStream::from(client);
            client.tune_for_wan(use_bbr);

            let client = client.into_os().unwrap();
            let server = server.into_os().unwrap();
            let expected = if use_bbr && is_allowed { "bbr" } else { "reno" };
            assert_eq!(sockopt::tcp_congestion(&client).unwrap(), expected);
            assert_eq!(
                socket2::SockRef::from(&client).tcp_notsent_lowat().unwrap(),
                64 * 1024
            );
            assert!(socket2::SockRef::from(&server).tcp_mss().unwrap() <= 1200);
        }
    }

    #[tokio::test]
    async fn c_lsn_4_accepted_connection_inherits_its_options() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let _client = TcpStream::connect(listener.local_addr().unwrap())
            .await
            .unwrap();
        let stream = listener.accept().await.unwrap().0.into_os().unwrap();
        assert!(stream.nodelay().unwrap() && sockopt::socket_keepalive(&stream).unwrap());
        let times = (
            sockopt::tcp_keepidle(&stream).unwrap(),
            sockopt::tcp_keepintvl(&stream).unwrap(),
        );
        assert_eq!(times, TcpTimeouts::ACCEPTED_KEEPALIVE);
    }

    /// Proves C-LSN-4b.
    #[tokio::test]
    async fn c_lsn_4_keepalive_detects_a_dead_client_within_30_s() {
        let listener = listen("a test", "127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let stream = dial(&address, Duration::from_secs(5)).await.unwrap();
        detect_dead_peer(&stream, Duration::from_secs(25));
        let stream = stream.into_os().unwrap();
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        let silent = sockopt::tcp_keepidle(&stream).unwrap();
        let probes = sockopt::tcp_keepintvl(&stream).unwrap();
        let given_up = Duration::from_millis(sockopt::tcp_user_timeout(&stream).unwrap().into());
        // The connection closes at the first probe that is due after the timeout.
        assert!(silent + probes <= given_up);
        assert!(given_up + probes <= Duration::from_secs(30));
    }
}
