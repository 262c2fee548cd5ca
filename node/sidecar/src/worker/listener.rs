//! Detects the restart of a local worker by its listening socket.
//!
//! A restarted worker has a new socket and has lost its sessions; resuming one would break C-RSM-7. The kernel reports
//! the inodes of listening sockets, which are never reused immediately. So a new inode reveals a restart, even one
//! between two health checks.

use pontoon_net::sock_diag;
use std::collections::BTreeSet;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The state "listening" in [`tables`].
const LISTEN: &str = "0A";

/// The inodes of the sockets that listen on this address; `None` when the worker is not on this machine, or the tables can't be
/// read. Other workers may have the same port at other addresses.
pub(crate) fn inodes(address: &str) -> Option<BTreeSet<u64>> {
    let (host, port) = address.rsplit_once(':')?;
    let port: u16 = port.parse().ok()?;
    let meant = local(host)?;
    let all = sock_diag::listeners(port).unwrap_or_else(|_| listed(port));
    let all = all.into_iter();
    let here = all.filter(|(ip, _)| ip.is_unspecified() || meant.contains(ip));
    let inodes: BTreeSet<u64> = here.map(|(_, inode)| inode).collect();
    (!inodes.is_empty()).then_some(inodes)
}

/// Identifies the file of a Unix socket, which each `bind` creates anew. File systems reuse inodes, so its age counts too.
pub(crate) fn file_id(path: &Path) -> Option<u64> {
    let file = path.metadata().ok()?;
    let created = file.created().or_else(|_| file.modified()).ok()?;
    let mut hash = DefaultHasher::new();
    (file.dev(), file.ino(), created).hash(&mut hash);
    Some(hash.finish())
}

/// The kernel's tables of TCP sockets (proc(5)). They are slow to read, so they are only for sandboxes without [`sock_diag`].
pub(crate) fn tables() -> impl Iterator<Item = String> {
    ["/proc/net/tcp", "/proc/net/tcp6"]
        .into_iter()
        .filter_map(|path| std::fs::read_to_string(path).ok())
}

/// The listeners on a port, from the tables.
fn listed(port: u16) -> BTreeSet<(IpAddr, u64)> {
    tables().flat_map(|table| parse(&table, port)).collect()
}

/// The addresses of a host that is certainly this machine, without a DNS lookup.
fn local(host: &str) -> Option<Vec<IpAddr>> {
    let host = host.trim_start_matches('[').trim_end_matches(']');
    if host == "localhost" {
        return Some(vec![Ipv4Addr::LOCALHOST.into(), Ipv6Addr::LOCALHOST.into()]);
    }
    let ip: IpAddr = host.parse().ok()?;
    ip.is_loopback().then(|| vec![ip])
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
pub(crate) fn address(text: &str) -> Option<SocketAddr> {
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
    fn listeners_on_one_port_differ_by_address() {
        let one = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let port = one.local_addr().unwrap().port();
        let _other = std::net::TcpListener::bind(("127.0.0.2", port)).unwrap();
        let [one, other] = ["127.0.0.1", "127.0.0.2"].map(|ip| inodes(&format!("{ip}:{port}")));
        assert_eq!(one.as_ref().map(BTreeSet::len), Some(1));
        assert!(one.unwrap().is_disjoint(&other.unwrap()));
    }

    #[test]
    fn new_listener_on_the_same_port_has_a_new_inode() {
        let listen = |address: &str| std::net::TcpListener::bind(address).unwrap();
        let first = listen("127.0.0.1:0");
        let address = first.local_addr().unwrap().to_string();
        let before = inodes(&address).unwrap();
        let listed = listed(first.local_addr().unwrap().port());
        assert!(listed.iter().any(|(_, inode)| before.contains(inode)));
        drop(first);
        // Another test's child process may briefly hold a copy of the socket.
        let gone = |_: &u32| {
            std::thread::sleep(std::time::Duration::from_millis(1));
            inodes(&address).is_none()
        };
        assert!((0..5_000).find(gone).is_some());
        let _second = listen(&address);
        assert!(inodes(&address).unwrap().is_disjoint(&before));
    }

    #[test]
    fn c_rsm_7_new_unix_socket_at_the_same_path_has_a_new_id() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("socket");
        let _first = std::os::unix::net::UnixListener::bind(&path).unwrap();
        let before = file_id(&path).unwrap();
        std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o600))
            .unwrap();
        assert_eq!(file_id(&path), Some(before));
        std::fs::remove_file(&path).unwrap();
        assert_eq!(file_id(&path), None);
        let _second = std::os::unix::net::UnixListener::bind(&path).unwrap();
        assert_ne!(file_id(&path).unwrap(), before);
    }

    #[test]
    fn remote_worker_has_no_inodes() {
        assert_eq!(inodes("192.0.2.1:80"), None);
        assert_eq!(inodes("nonsense"), None);
    }
}
