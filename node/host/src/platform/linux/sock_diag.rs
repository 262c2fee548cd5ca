//! Queries the inodes and the state of this machine's TCP sockets over netlink (sock_diag(7)). Needs no privileges.
//!
//! `/proc/net/tcp` has the same information, but costs a walk over all connections of the machine: 30 ms when ten thousand
//! closed ones are in it.

use crate::platform::PeerState;
use rustix::fd::OwnedFd;
use rustix::io::Errno;
use rustix::net::{
    AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink, recv, send, socket_with,
};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::time::Duration;

/// Types of messages: TCPDIAG_GETSOCK, SOCK_DIAG_BY_FAMILY, NLMSG_ERROR and NLMSG_DONE.
const ALL_FAMILIES: u16 = 18;
const BY_FAMILY: u16 = 20;
const ERROR: u16 = 2;
const DONE: u16 = 3;

/// Request flags: NLM_F_REQUEST for one socket, with NLM_F_DUMP for all that match.
const ONE: u16 = 1;
const ALL: u16 = 0x301;

/// The address families AF_INET and AF_INET6.
const IPV4: u8 = 2;
const IPV6: u8 = 10;

/// The state TCP_LISTEN of a socket.
const LISTENS: u8 = 10;

/// The offsets of a message's length and type, and of the socket's family, state, port, address, user and inode. A header of
/// 16 bytes comes first, then family, state, timer and retransmissions (4), the addresses (48), expiry, both queues and
/// the user (16).
const LENGTH: Range<usize> = 0..4;
const TYPE: Range<usize> = 4..6;
const FAMILY: usize = 16;
const STATE: usize = 17;
const PORT: Range<usize> = 20..22;
const ADDRESS: Range<usize> = 24..40;
const USER: Range<usize> = 80..84;
const INODE: Range<usize> = 84..88;

/// The attribute INET_DIAG_INFO, which is a `tcp_info`. Attributes follow the inode.
const INFO: u16 = 2;

/// Offsets in `tcp_info`, which has had these fields since Linux 4.6. Its times are in milliseconds.
const RETRANSMITS: usize = 2;
const PROBES: usize = 3;
const UNACKED: usize = 24;
const LAST_DATA_SENT: usize = 44;
const LAST_DATA_RECV: usize = 52;
const LAST_ACK_RECV: usize = 56;
const NOTSENT_BYTES: usize = 144;

/// Maximum size of one response datagram, in bytes.
const PIECE: usize = 32 * 1024;

/// The protocol IPPROTO_TCP.
const TCP: u8 = 6;

thread_local! {
    /// The socket of this thread's last query, if its whole response was read.
    static KERNEL: Cell<Option<OwnedFd>> = const { Cell::new(None) };
}

/// The inode of the socket that is connected from one address to another; `None` until a process has accepted it.
///
/// # Errors
///
/// If the kernel does not support the request, or has neither the connection nor a listener at `from`. It reports both as `ENOENT`.
pub(super) fn connected(from: SocketAddr, to: SocketAddr) -> Result<Option<u64>, Errno> {
    let mut buffer = [0; 512];
    let response = lookup([from, to], 0, &mut buffer)?;
    Ok(response.and_then(inode))
}

/// The user of the socket that is connected from one address to another, or else of the listener at `from`. `None` if no process has it.
///
/// # Errors
///
/// As [`connected`].
pub(super) fn user(from: SocketAddr, to: SocketAddr) -> Result<Option<u32>, Errno> {
    let mut buffer = [0; 512];
    let response = lookup_any([from, to], 0, &mut buffer)?;
    Ok(inode(response).and_then(|_| number(response, USER)))
}

/// The state of the peer of the socket that is connected from one address to another.
pub(super) fn peer_state(from: SocketAddr, to: SocketAddr) -> Option<PeerState> {
    let mut buffer = [0; 2048];
    let response = lookup([from, to], 1 << (INFO - 1), &mut buffer).ok()??;
    let info = attribute(response.get(INODE.end..)?, INFO)?;
    let field = |at| number(info, at..at + 4);
    let time = |at| Some(Duration::from_millis(field(at)?.into()));
    let is_blocked = field(UNACKED)? == 0 && field(NOTSENT_BYTES)? > 0;
    Some(PeerState {
        since_packet: time(LAST_ACK_RECV)?.min(time(LAST_DATA_RECV)?),
        since_data: time(LAST_DATA_RECV)?,
        unacknowledged: info[RETRANSMITS].max(info[PROBES]),
        window_closed_for: time(LAST_DATA_SENT)? * u32::from(is_blocked),
    })
}

/// The value of an attribute. Each begins with its length and its type, and is padded to four bytes.
fn attribute(mut attributes: &[u8], wanted: u16) -> Option<&[u8]> {
    loop {
        let [a, b, c, d] = *attributes.first_chunk()?;
        let length = usize::from(u16::from_ne_bytes([a, b]));
        let value = attributes.get(4..length)?;
        if u16::from_ne_bytes([c, d]) == wanted {
            return Some(value);
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

/// The message about one connection, with the attributes of the bits in `extensions`.
fn lookup(
    ends: [SocketAddr; 2],
    extensions: u8,
    buffer: &mut [u8],
) -> Result<Option<&[u8]>, Errno> {
    let response = lookup_any(ends, extensions, buffer)?;
    Ok((response.get(STATE) != Some(&LISTENS)).then_some(response))
}

/// As [`lookup`], but without such a connection it returns the listener at the first address.
fn lookup_any(ends: [SocketAddr; 2], extensions: u8, buffer: &mut [u8]) -> Result<&[u8], Errno> {
    let family = if ends[0].is_ipv4() { IPV4 } else { IPV6 };
    let any_state = u32::MAX.to_ne_bytes();
    let kernel = ask(
        BY_FAMILY,
        ONE,
        &[&[family, TCP, extensions, 0], &any_state, &socket_id(ends)],
    )?;
    let (length, _) = recv(&kernel, &mut buffer[..], RecvFlags::DONTWAIT)?;
    KERNEL.set(Some(kernel));
    let response = &buffer[..length];
    if kind(response) != Some(BY_FAMILY) {
        return Err(Errno::NOENT);
    }
    Ok(response)
}

/// The sockets that listen on a port: the address and the inode of each.
///
/// # Errors
///
/// If the kernel does not support the request, as in some sandboxes.
pub(super) fn listeners(port: u16) -> Result<BTreeSet<(IpAddr, u64)>, Errno> {
    let ends = [port, 0].map(|port| SocketAddr::from((Ipv4Addr::UNSPECIFIED, port)));
    let states = (1u32 << LISTENS).to_ne_bytes();
    // The older request, `inet_diag_req`, lists IPv4 and IPv6 in one walk of the kernel's table.
    let kernel = ask(
        ALL_FAMILIES,
        ALL,
        &[&[0; 4], &socket_id(ends), &states, &[0; 4]],
    )?;
    let mut found = BTreeSet::new();
    let mut room = vec![0; PIECE];
    loop {
        let (length, _) = recv(&kernel, &mut room[..], RecvFlags::DONTWAIT)?;
        if take(&room[..length], port, &mut found)? {
            KERNEL.set(Some(kernel));
            return Ok(found);
        }
    }
}

/// Adds the listeners in one response datagram to `found`. Returns whether it was the last one.
fn take(mut piece: &[u8], port: u16, found: &mut BTreeSet<(IpAddr, u64)>) -> Result<bool, Errno> {
    while let Some(kind) = kind(piece) {
        match kind {
            DONE => return Ok(true),
            ERROR => return Err(Errno::NOTSUP),
            _ if piece.get(PORT) == Some(&port.to_be_bytes()) => {
                found.extend(address(piece).zip(inode(piece)));
            }
            _ => {}
        }
        let length = number(piece, LENGTH).ok_or(Errno::BADMSG)? as usize;
        let next = length.next_multiple_of(4).max(4);
        piece = piece.get(next..).unwrap_or_default();
    }
    Ok(false)
}

fn kind(message: &[u8]) -> Option<u16> {
    let kind = message.get(TYPE)?.try_into().ok()?;
    Some(u16::from_ne_bytes(kind))
}

fn number(message: &[u8], at: Range<usize>) -> Option<u32> {
    let number = message.get(at)?.try_into().ok()?;
    Some(u32::from_ne_bytes(number))
}

/// The address in a message.
fn address(message: &[u8]) -> Option<IpAddr> {
    let bytes: [u8; 16] = message.get(ADDRESS)?.try_into().ok()?;
    match *message.get(FAMILY)? {
        IPV4 => bytes.first_chunk::<4>().map(|bytes| IpAddr::from(*bytes)),
        _ => Some(IpAddr::from(bytes).to_canonical()),
    }
}

/// The inode in a message; a socket that is being closed has none any more.
fn inode(message: &[u8]) -> Option<u64> {
    number(message, INODE)
        .filter(|inode| *inode != 0)
        .map(u64::from)
}

/// Encodes `inet_diag_sockid`. In a dump, port 0 matches any port.
fn socket_id(ends: [SocketAddr; 2]) -> Vec<u8> {
    let mut message = Vec::with_capacity(48);
    message.extend(ends.iter().flat_map(|end| end.port().to_be_bytes()));
    for end in ends {
        match end.ip() {
            IpAddr::V4(ip) => message.extend(ip.octets().into_iter().chain([0; 12])),
            IpAddr::V6(ip) => message.extend(ip.octets()),
        }
    }
    let any_interface = 0u32;
    message.extend(any_interface.to_ne_bytes());
    let no_cookie = [u32::MAX; 2];
    message.extend(no_cookie.iter().flat_map(|half| half.to_ne_bytes()));
    message
}

/// Sends a request that consists of these fields, and returns the socket with the response.
fn ask(kind: u16, flags: u16, fields: &[&[u8]]) -> Result<OwnedFd, Errno> {
    let request = fields.concat();
    let length = (FAMILY + request.len()) as u32;
    // The sequence number and the port are not used.
    let message = [
        &length.to_ne_bytes()[..],
        &kind.to_ne_bytes(),
        &flags.to_ne_bytes(),
        &[0; 8],
        &request,
    ]
    .concat();
    let kernel = match KERNEL.take() {
        Some(kernel) => kernel,
        None => socket_with(
            AddressFamily::NETLINK,
            SocketType::RAW,
            SocketFlags::CLOEXEC,
            Some(netlink::SOCK_DIAG),
        )?,
    };
    // The response is ready when this returns.
    send(&kernel, &message, SendFlags::empty())?;
    Ok(kernel)
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::fd::AsFd;
    use std::net::{TcpListener, TcpStream};

    /// Its inode, as its own process sees it. Others may listen on the same port of other addresses.
    fn own(socket: impl AsFd) -> u64 {
        rustix::fs::fstat(socket).unwrap().st_ino
    }

    #[test]
    fn both_ends_of_a_connection_are_told_apart_from_its_listener() {
        let mut all = vec![TcpListener::bind("127.0.0.1:0").unwrap()];
        // Some machines have no IPv6.
        all.extend(TcpListener::bind("[::1]:0"));
        all.extend(TcpListener::bind("[::ffff:127.0.0.1]:0"));
        for listener in all {
            let bound = listener.local_addr().unwrap();
            let at = SocketAddr::new(bound.ip().to_canonical(), bound.port());
            let client = TcpStream::connect(at).unwrap();
            let from = client.local_addr().unwrap();
            assert_eq!(connected(at, from), Ok(None), "{bound}");
            let (server, _) = listener.accept().unwrap();
            assert_eq!(connected(from, at), Ok(Some(own(&client))), "{bound}");
            assert_eq!(connected(at, from), Ok(Some(own(&server))), "{bound}");
            assert_eq!(connected(at, at), Ok(None), "{bound}");
            let found = listeners(at.port()).unwrap();
            assert!(found.contains(&(at.ip(), own(&listener))), "{bound}");
            assert!(found.iter().all(|(_, one)| *one != own(&server)), "{bound}");
        }
    }

    #[test]
    fn c_lsn_4_kernel_reports_a_closed_window_and_unacknowledged_packets() {
        use std::io::Write as _;
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let at = listener.local_addr().unwrap();
        for is_gone in [false, true] {
            let client = TcpStream::connect(at).unwrap();
            let (mut server, from) = listener.accept().unwrap();
            let state = || peer_state(at, from).unwrap();
            assert_eq!(
                (state().unacknowledged, state().window_closed_for),
                (0, Duration::ZERO)
            );
            if is_gone && let Err(error) = crate::platform::drop_packets(&client) {
                assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
                assert!(std::env::var_os("CI").is_none(), "CI needs root: {error}");
                eprintln!("skipped: only root may drop a socket's packets on this kernel");
                break;
            }
            server.set_nonblocking(true).unwrap();
            while server.write(&[0; 1 << 16]).is_ok() {}
            let is_reported = |_| {
                std::thread::sleep(Duration::from_millis(10));
                let state = state();
                if is_gone {
                    state.unacknowledged > 0 && state.since_packet > Duration::from_millis(100)
                } else {
                    !state.window_closed_for.is_zero()
                }
            };
            assert!((0..3_000).any(is_reported), "{:?}", state());
        }
        assert_eq!(peer_state(at, at), None);
    }

    #[test]
    fn listeners_of_both_families_are_found_among_many() {
        // Some machines have no IPv6.
        let six = TcpListener::bind("[::1]:0").ok();
        let many: Vec<_> = (0..500)
            .map(|_| TcpListener::bind("127.0.0.3:0").unwrap())
            .collect();
        for listener in many.iter().chain(&six) {
            let at = listener.local_addr().unwrap();
            let found = listeners(at.port()).unwrap();
            assert!(found.contains(&(at.ip(), own(listener))));
        }
    }
}
