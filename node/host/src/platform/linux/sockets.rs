//! Finds the inodes of this machine's TCP sockets, with [`sock_diag`] or in `/proc/net`.

use super::sock_diag;
use crate::platform::PeerState;
use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

/// The state "listening" in [`tables`].
const LISTEN: &str = "0A";

/// The sockets that listen on a port: the address and the inode of each.
pub fn listeners(port: u16) -> BTreeSet<(IpAddr, u64)> {
    sock_diag::listeners(port).unwrap_or_else(|_| listed(port))
}

/// The inode of the socket that has dialed `to` from `from`. Never reads the slow tables, so it is `None` in some sandboxes.
pub fn dialing_socket(from: SocketAddr, to: SocketAddr) -> Option<u64> {
    sock_diag::connected(from, to).ok()?
}

/// The inode of the socket at the other end of a local connection; `None` until a process has accepted it.
pub fn accepted_socket(ours: SocketAddr, theirs: SocketAddr) -> Option<u64> {
    sock_diag::connected(theirs, ours)
        .unwrap_or_else(|_| tables().find_map(|table| other_end(&table, ours, theirs)))
}

/// The kernel's view of the peer of our connection; `None` once that has closed, and in some sandboxes.
pub fn peer_state(ours: SocketAddr, theirs: SocketAddr) -> Option<PeerState> {
    sock_diag::peer_state(ours, theirs)
}

/// The user of the listener that gets the connections to a local address.
pub fn listener_user(address: SocketAddr) -> Option<u32> {
    sock_diag::user(address, SocketAddr::new(address.ip(), 0)).unwrap_or_else(|_| {
        let mut all = listeners(address.port()).into_iter();
        let (_, inode) = all.rfind(|(ip, _)| ip.is_unspecified() || *ip == address.ip())?;
        socket_user(inode)
    })
}

/// The user of the process at the other end of a local connection; `None` if that has closed it, or has not accepted it yet.
pub fn peer_user(ours: SocketAddr, theirs: SocketAddr) -> Option<u32> {
    // The kernel would otherwise return a listener on the peer's port.
    let inode = accepted_socket(ours, theirs)?;
    sock_diag::user(theirs, ours).unwrap_or_else(|_| socket_user(inode))
}

/// The user who has created a TCP socket. Reads the slow tables.
pub fn socket_user(inode: u64) -> Option<u32> {
    let user = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        (fields.get(9)?.parse() == Ok(inode)).then(|| fields[7].parse().ok())?
    };
    tables().find_map(|table| table.lines().find_map(user))
}

/// The kernel's tables of TCP sockets (proc(5)). They are slow to read, so they are only for sandboxes without [`sock_diag`].
fn tables() -> impl Iterator<Item = String> {
    ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|path| std::fs::read_to_string(path).ok())
}

/// The listeners on a port, from the tables.
fn listed(port: u16) -> BTreeSet<(IpAddr, u64)> {
    tables().flat_map(|table| parse(&table, port)).collect()
}

/// The lines of a table that listen on this port: the address and the inode of each.
fn parse(table: &str, port: u16) -> Vec<(IpAddr, u64)> {
    let listening = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let at = address(fields.get(1)?).filter(|at| at.port() == port)?;
        let inode = fields.get(9)?.parse().ok()?;
        (*fields.get(3)? == LISTEN).then_some((at.ip(), inode))
    };
    table.lines().skip(1).filter_map(listening).collect()
}

/// Parses an address of these tables: the IP as hexadecimal 32-bit words in native byte order, and the port.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, port) = text.split_once(':')?;
    let word = |at| u32::from_str_radix(ip.get(at..at + 8)?, 16).ok();
    let ip = match ip.len() {
        8 => IpAddr::from(word(0)?.to_ne_bytes()),
        _ => {
            let words = [word(0)?, word(8)?, word(16)?, word(24)?].map(u32::to_ne_bytes);
            let bytes: [u8; 16] = words.concat().try_into().ok()?;
            IpAddr::from(bytes).to_canonical()
        }
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

/// The inode of the socket at the other end of a local connection; `None` if it is not accepted yet (inode 0). Compares
/// addresses too, because another worker may have a connection with the same two ports.
fn other_end(table: &str, ours: SocketAddr, theirs: SocketAddr) -> Option<u64> {
    let ends = [theirs, ours].map(|end| (end.ip().to_canonical(), end.port()));
    let end = |field: &str| address(field).map(|end| (end.ip(), end.port()));
    let inode = |line: &str| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let is_it = [end(fields.get(1)?)?, end(fields.get(2)?)?] == ends;
        is_it.then(|| fields.get(9)?.parse().ok()).flatten()
    };
    let found = table.lines().skip(1).find_map(inode);
    found.filter(|inode| *inode != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    const TABLE: &str = "\
  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode
   0: 0100007F:1F41 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4711 1
   1: 0100007F:1F41 0100007F:9999 01 00000000:00000000 00:00000000 00000000     0        0 4712 1
   2: 00000000:1F42 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0        0 4713 1
";

    #[test]
    fn listening_sockets_are_found_by_port() {
        let ip = |text: &str| text.parse::<IpAddr>().unwrap();
        assert_eq!(parse(TABLE, 0x1f41), [(ip("127.0.0.1"), 4711)]);
        assert_eq!(parse(TABLE, 0x1f42), [(ip("0.0.0.0"), 4713)]);
        assert!(parse(TABLE, 80).is_empty());
        assert!(parse("", 80).is_empty());
    }

    #[test]
    fn addresses_are_read_as_the_kernel_writes_them() {
        for (text, address) in [
            ("0100007F:1F41", "127.0.0.1:8001"),
            ("0000000000000000FFFF00000100007F:1F41", "127.0.0.1:8001"),
            ("00000000000000000000000001000000:0050", "[::1]:80"),
        ] {
            assert_eq!(super::address(text), Some(address.parse().unwrap()));
        }
        assert_eq!(super::address("local_address"), None);
    }

    #[test]
    fn c_rsm_7_connections_with_equal_ports_differ_by_address() {
        let line = |ip: &str, inode: u64| {
            format!(
                "0: {ip}:1F41 0100007F:9999 01 00000000:00000000 00:00000000 00000000 0 0 {inode} 1\n"
            )
        };
        let table = format!("heading\n{}{}", line("0200007F", 7), line("0100007F", 8));
        let ours = "127.0.0.1:39321".parse().unwrap();
        for (theirs, inode) in [("127.0.0.1:8001", 8), ("127.0.0.2:8001", 7)] {
            assert_eq!(
                other_end(&table, ours, theirs.parse().unwrap()),
                Some(inode)
            );
        }
    }

    #[test]
    fn tables_list_the_listeners_that_netlink_reports() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = listener.local_addr().unwrap().port();
        assert!(!listed(port).is_disjoint(&listeners(port)));
    }
}
