//! Sets the TCP socket options that only Linux has, or that behave differently elsewhere (tcp(7)).

use rustix::net::sockopt;
use socket2::{SockFilter, SockRef, TcpKeepalive};
use std::io;
use std::os::fd::AsFd;
use std::time::Duration;

/// A socket filter of one instruction, `BPF_RET | BPF_K` with 0: it keeps no byte of any packet (socket(7), SO_ATTACH_FILTER).
const DROP_ALL: SockFilter = SockFilter::new(0x06, 0, 0, 0);

/// Sets TCP_MAXSEG. It has an effect only on a socket that is not connected yet.
pub fn set_max_segment(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(socket).set_tcp_mss(bytes)
}

/// Enables keepalive, with these times and this number of probes.
pub fn set_keepalive(socket: &impl AsFd, keepalive: &TcpKeepalive) -> io::Result<()> {
    SockRef::from(socket).set_tcp_keepalive(keepalive)
}

/// Clears TCP_QUICKACK, which also delays the last packet of the handshake.
pub fn delay_acks(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).set_tcp_quickack(false)
}

/// Selects BBR as the congestion control.
pub fn select_bbr(socket: &impl AsFd) -> io::Result<()> {
    Ok(sockopt::set_tcp_congestion(socket, "bbr")?)
}

/// Sets TCP_NOTSENT_LOWAT.
pub fn limit_unsent(socket: &impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(socket).set_tcp_notsent_lowat(bytes)
}

/// Sets TCP_USER_TIMEOUT.
pub fn set_user_timeout(socket: &impl AsFd, timeout: Duration) -> io::Result<()> {
    Ok(sockopt::set_tcp_user_timeout(
        socket,
        timeout.as_millis() as u32,
    )?)
}

/// Makes the kernel drop every packet for this socket, without acknowledging it. Since Linux's commit 5d39580f68e6, this
/// needs CAP_NET_ADMIN.
pub fn drop_packets(socket: &impl AsFd) -> io::Result<()> {
    SockRef::from(socket).attach_filter(&[DROP_ALL])
}
