//! TCP sockets of the operating system or of a [`simulated`] network, as one type each.

use super::simulated;
use crate::platform::{self, AsSocket, PeerState};
use socket2::{SockRef, TcpKeepalive};
use std::future::poll_fn;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{self as os, TcpSocket};

/// The number of connections that may wait to be accepted. If the queue is full, a client retries after a second, and after
/// a node's failure thousands connect at the same time. The usual 128 are too few; Linux allows 4,096 by default.
const BACKLOG: u32 = 4_096;

/// The limit of unsent bytes in the kernel on a wide-area connection: 50 ms at 10 Mbit/s, and half a millisecond at 1 Gbit/s,
/// which is enough for the writer to wake up. Without it, megabytes queue ahead of a small response.
const UNSENT_MAX: u32 = 64 * 1024;

/// The largest vectored write that is copied into one buffer, in bytes. `send` bypasses the file layer that `writev` goes
/// through, which costs more than the copy.
const COPIED_MAX: usize = 1 << 10;

fn os_socket(address: SocketAddr) -> io::Result<TcpSocket> {
    match address {
        SocketAddr::V4(_) => TcpSocket::new_v4(),
        SocketAddr::V6(_) => TcpSocket::new_v6(),
    }
}

fn set_keepalive(socket: &impl AsSocket, (idle, interval): (Duration, Duration)) -> io::Result<()> {
    let keepalive = TcpKeepalive::new()
        .with_time(idle)
        .with_interval(interval)
        .with_retries(TcpTimeouts::PROBES);
    platform::set_keepalive(socket, &keepalive)
}

/// A listener on `[::]` reports IPv4 peers in IPv6 form.
fn canonical(address: SocketAddr) -> SocketAddr {
    match address.ip().to_canonical() {
        ip @ IpAddr::V4(_) => SocketAddr::new(ip, address.port()),
        IpAddr::V6(_) => address,
    }
}

/// A listening socket.
#[derive(Debug)]
pub enum TcpListener {
    /// A socket of the operating system.
    Os(os::TcpListener),
    /// A socket of a simulated host.
    Simulated(Arc<dyn simulated::Listener>),
}

impl TcpListener {
    /// Binds an address. [`super::listen`] has errors for operators.
    pub fn bind(address: SocketAddr) -> io::Result<Self> {
        Self::bind_with(address, |_| Ok(()))
    }

    /// As [`Self::bind`]. `prepare` sets further options before the bind.
    pub fn bind_with(
        address: SocketAddr,
        prepare: impl FnOnce(SockRef<'_>) -> io::Result<()>,
    ) -> io::Result<Self> {
        if let Some(network) = simulated::network() {
            return network.listen(address).map(Self::Simulated);
        }
        let is_dual_stack = address.ip() == Ipv6Addr::UNSPECIFIED;
        let socket = match os_socket(address) {
            // The kernel has no IPv6.
            Err(error)
                if is_dual_stack
                    && error.raw_os_error()
                        == Some(rustix::io::Errno::AFNOSUPPORT.raw_os_error()) =>
            {
                return Self::bind_with((Ipv4Addr::UNSPECIFIED, address.port()).into(), prepare);
            }
            socket => socket?,
        };
        if is_dual_stack {
            // The default depends on net.ipv6.bindv6only.
            SockRef::from(&socket).set_only_v6(false)?;
        }
        platform::allow_rebind(&socket)?;
        // Accepted connections inherit these options, which saves five system calls for each.
        socket.set_nodelay(true)?;
        set_keepalive(&socket, TcpTimeouts::ACCEPTED_KEEPALIVE)?;
        prepare(SockRef::from(&socket))?;
        socket.bind(address)?;
        socket.listen(BACKLOG).map(Self::Os)
    }

    /// Waits for the next connection, and returns it with the peer's address. It has TCP_NODELAY and keepalive. Cancel safe.
    pub async fn accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        match self {
            Self::Os(listener) => {
                let (stream, peer) = listener.accept().await?;
                Ok((stream.into(), canonical(peer)))
            }
            Self::Simulated(listener) => {
                let stream = listener.accept().await;
                stream.set_timeouts(TcpTimeouts {
                    keepalive: Some(TcpTimeouts::ACCEPTED_KEEPALIVE),
                    user_timeout: None,
                });
                let (_, peer) = stream.addresses();
                Ok((TcpStream::Simulated(stream), peer))
            }
        }
    }

    /// Accepts the connections that wait in the kernel, without waiting for more.
    pub fn backlog(&self) -> Vec<(TcpStream, SocketAddr)> {
        let Self::Os(listener) = self else {
            return Vec::new();
        };
        // Tokio's `accept` would rely on the runtime having seen the socket's readiness.
        let accept = |_| {
            let (socket, peer) = SockRef::from(listener).accept().ok()?;
            socket.set_nonblocking(true).ok()?;
            Some((
                os::TcpStream::from_std(socket.into()).ok()?.into(),
                canonical(peer.as_socket()?),
            ))
        };
        (0..=BACKLOG).map_while(accept).collect()
    }

    /// The bound address.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(listener) => listener.local_addr(),
            Self::Simulated(listener) => Ok(listener.address()),
        }
    }

    /// The socket of the operating system; an error for a simulated one.
    pub fn into_os(self) -> io::Result<os::TcpListener> {
        match self {
            Self::Os(listener) => Ok(listener),
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Moves the socket to the caller's runtime. Otherwise the runtime that bound it has to wake the caller for each connection.
    pub fn on_current_runtime(self) -> Self {
        self.try_clone().unwrap_or(self)
    }

    /// Another handle of the same socket. A connection goes to the handle that accepts it first.
    pub fn try_clone(&self) -> io::Result<Self> {
        match self {
            Self::Os(listener) => {
                os::TcpListener::from_std(SockRef::from(listener).try_clone()?.into()).map(Self::Os)
            }
            Self::Simulated(listener) => Ok(Self::Simulated(Arc::clone(listener))),
        }
    }
}

/// The timeouts with which the kernel detects a dead peer, see tcp(7). `None` leaves a setting as it is.
#[derive(Clone, Copy, Debug, Default)]
pub struct TcpTimeouts {
    /// The idle time before the first probe, and the interval between probes.
    pub keepalive: Option<(Duration, Duration)>,
    /// How long data or probes may stay unacknowledged. Zero restores the kernel's own limits.
    pub user_timeout: Option<Duration>,
}

impl TcpTimeouts {
    /// The number of unacknowledged probes that end a connection without a `user_timeout`.
    pub const PROBES: u32 = 6;

    /// The timeout for an HTTP/2 client that acknowledges nothing (C-LSN-4).
    pub const HTTP2_CLIENT: Duration = Duration::from_secs(120);

    /// The keepalive with which an accepted connection begins. It is that of an HTTP/2 client, which thus needs no further system calls.
    pub const ACCEPTED_KEEPALIVE: (Duration, Duration) = Self::keepalive_within(Self::HTTP2_CLIENT);

    /// The timeouts with which an HTTP/2 client begins.
    pub const ACTIVE_CLIENT: Self = Self {
        keepalive: Some(Self::ACCEPTED_KEEPALIVE),
        user_timeout: Some(Self::HTTP2_CLIENT),
    };

    /// Those of one that has a session, and is late with a PING (C-LSN-4d). A full window may stay closed indefinitely, and data is
    /// retransmitted for about 15 minutes. A user timeout would have to be twice the gap, because the delays double. Without data, the
    /// probes outlast a gap of 4 minutes.
    pub const PAUSED_CLIENT: Self = Self {
        keepalive: Some((Duration::from_secs(48), Duration::from_secs(48))),
        user_timeout: Some(Duration::ZERO),
    };

    /// The keepalive that sends three probes before `timeout` expires.
    pub(super) const fn keepalive_within(timeout: Duration) -> (Duration, Duration) {
        const fn fifths(timeout: Duration, count: u64) -> Duration {
            let seconds = timeout.as_secs() * count / 5;
            // The kernel counts whole seconds, and rejects 0.
            Duration::from_secs(if seconds == 0 { 1 } else { seconds })
        }
        (fifths(timeout, 2), fifths(timeout, 1))
    }
}

/// Reads the kernel's view of a connection's peer, without access to the socket. It returns `None` once the connection has
/// closed, and if the platform doesn't support that.
pub type PeerMonitor = Box<dyn Fn() -> Option<PeerState> + Send + Sync>;

/// A connection.
#[derive(Debug)]
pub enum TcpStream {
    /// A socket of the operating system.
    Os(os::TcpStream),
    /// A socket of a simulated host.
    Simulated(Box<dyn simulated::Stream>),
}

/// Evaluates the same expression for either kind of stream.
macro_rules! either {
    ($socket:expr, $stream:ident => $body:expr) => {
        match $socket {
            TcpStream::Os($stream) => $body,
            TcpStream::Simulated($stream) => $body,
        }
    };
}

impl From<os::TcpStream> for TcpStream {
    fn from(stream: os::TcpStream) -> Self {
        Self::Os(stream)
    }
}

impl TcpStream {
    /// Connects to one address. [`super::dial`] resolves names and has a timeout.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        Self::connect_with(address, None).await
    }

    /// As [`Self::connect`]. `max_segment` sets TCP_MAXSEG, in bytes: the SYN announces it, so it limits both directions.
    pub async fn connect_with(address: SocketAddr, max_segment: Option<u32>) -> io::Result<Self> {
        if let Some(network) = simulated::network() {
            return network.connect(address).await.map(Self::Simulated);
        }
        let socket = os_socket(address)?;
        if let Some(bytes) = max_segment {
            platform::set_max_segment(&socket, bytes)?;
        }
        let stream = socket.connect(address).await?;
        if let Some(bytes) = max_segment {
            // BSD kernels accept the value only now, when it limits only what this side sends.
            platform::set_max_segment(&stream, bytes)?;
        }
        Ok(Self::Os(stream))
    }

    /// Tests whether a port accepts connections, without completing one. The last packet of the handshake is delayed, and a reset
    /// is sent in its place. So the server sees nothing, and the queue of a busy one does not fill. Other systems than Linux
    /// complete the connection before the reset.
    pub async fn probe(address: SocketAddr) -> io::Result<()> {
        let stream = match simulated::network() {
            Some(network) => Self::Simulated(network.connect(address).await?),
            None => {
                let socket = os_socket(address)?;
                platform::delay_acks(&socket)?;
                Self::Os(socket.connect(address).await?)
            }
        };
        stream.set_reset_on_close(true)
    }

    /// The socket of the operating system; an error for a simulated one.
    pub fn into_os(self) -> io::Result<os::TcpStream> {
        match self {
            Self::Os(stream) => Ok(stream),
            Self::Simulated(_) => Err(io::ErrorKind::Unsupported.into()),
        }
    }

    /// Moves the socket to the caller's runtime, which then reports its readiness.
    pub fn move_to_current_runtime(&mut self) -> io::Result<()> {
        if let Self::Os(stream) = self {
            *stream = os::TcpStream::from_std(SockRef::from(&*stream).try_clone()?.into())?;
        }
        Ok(())
    }

    /// Pending only if a read would be.
    pub(crate) fn poll_readable(&self, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            Self::Os(stream) => stream.poll_read_ready(cx),
            Self::Simulated(_) => Poll::Ready(Ok(())),
        }
    }

    /// The address of this end.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(stream) => stream.local_addr(),
            Self::Simulated(stream) => Ok(stream.addresses().0),
        }
    }

    /// The address of the other end.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Os(stream) => stream.peer_addr().map(canonical),
            Self::Simulated(stream) => Ok(stream.addresses().1),
        }
    }

    /// Whether the peer has a loopback address.
    pub fn is_to_loopback(&self) -> bool {
        self.peer_addr()
            .is_ok_and(|peer| peer.ip().to_canonical().is_loopback())
    }

    /// Waits for data, and copies it without consuming it. Returns 0 at the end of the stream.
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(buffer);
        poll_fn(|cx| either!(self, stream => stream.poll_peek(cx, &mut buffer).map_ok(drop)))
            .await?;
        Ok(buffer.filled().len())
    }

    /// Sets TCP_NODELAY.
    pub fn set_nodelay(&self, nodelay: bool) -> io::Result<()> {
        match self {
            Self::Os(stream) => stream.set_nodelay(nodelay),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Selects BBR, which keeps its throughput under packet loss. Call it after connecting, because a route can override an
    /// earlier choice.
    ///
    /// # Errors
    ///
    /// `NotFound` if the kernel has not loaded BBR, `PermissionDenied` if this process may not select it, `Unsupported` on
    /// other systems than Linux.
    pub fn select_bbr(&self) -> io::Result<()> {
        match self {
            Self::Os(stream) => platform::select_bbr(stream),
            Self::Simulated(_) => Ok(()),
        }
    }

    /// Sets the options of a connection between a sidecar and a node: TCP_NOTSENT_LOWAT, and BBR if it is wanted and allowed.
    /// The connection works without them.
    pub fn tune_for_wan(&self, use_bbr: bool) {
        if let Self::Os(stream) = self {
            let _or_unsupported = platform::limit_unsent(stream, UNSENT_MAX);
        }
        if use_bbr {
            let _or_not_allowed = self.select_bbr();
        }
    }

    /// Chooses whether closing the socket resets the connection (SO_LINGER of 0), also if the process is killed.
    pub fn set_reset_on_close(&self, reset: bool) -> io::Result<()> {
        match self {
            Self::Os(stream) => {
                SockRef::from(stream).set_linger(reset.then_some(Duration::ZERO))?
            }
            Self::Simulated(stream) => stream.set_reset_on_close(reset),
        }
        Ok(())
    }

    /// See [`PeerMonitor`].
    pub fn monitor(&self) -> PeerMonitor {
        if let Self::Simulated(stream) = self {
            return stream.monitor();
        }
        let ends = self.local_addr().ok().zip(self.peer_addr().ok());
        Box::new(move || {
            ends.and_then(|(ours, theirs)| platform::peer_state(canonical(ours), theirs))
        })
    }

    /// Keeps the keepalive's times, but lets the connection outlast this many unacknowledged probes, up to 127. A full window may then
    /// stay closed indefinitely, and data is retransmitted for about 15 minutes.
    pub fn outlast_probes(&self, count: u32) -> io::Result<()> {
        match self {
            Self::Os(stream) => {
                platform::set_keepalive(stream, &TcpKeepalive::new().with_retries(count))?
            }
            Self::Simulated(stream) => stream.set_probes(count),
        }
        self.set_timeouts(TcpTimeouts {
            keepalive: None,
            user_timeout: Some(Duration::ZERO),
        })
    }

    /// Makes the kernel end the connection if the peer stops responding.
    pub fn set_timeouts(&self, timeouts: TcpTimeouts) -> io::Result<()> {
        let stream = match self {
            Self::Os(stream) => stream,
            Self::Simulated(stream) => {
                stream.set_timeouts(timeouts);
                return Ok(());
            }
        };
        if let Some(keepalive) = timeouts.keepalive {
            set_keepalive(stream, keepalive)?;
        }
        if let Some(timeout) = timeouts.user_timeout {
            platform::set_user_timeout(stream, timeout)?;
        }
        Ok(())
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_read(cx, buffer))
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_write(cx, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = slices.iter().map(|slice| slice.len()).sum();
        if length > COPIED_MAX {
            return either!(self.get_mut(), stream => Pin::new(stream).poll_write_vectored(cx, slices));
        }
        let mut buffer = [0; COPIED_MAX];
        let mut buffer = ReadBuf::new(&mut buffer);
        slices.iter().for_each(|slice| buffer.put_slice(slice));
        self.poll_write(cx, buffer.filled())
    }

    fn is_write_vectored(&self) -> bool {
        either!(self, stream => stream.is_write_vectored())
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_flush(cx))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self.get_mut(), stream => Pin::new(stream).poll_shutdown(cx))
    }
}
