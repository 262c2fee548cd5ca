//! Finds the processes that listen on a port. Single sockets are not visible.

use listeners::{Protocol, SocketState};
use std::collections::BTreeSet;
use std::iter;
use std::net::{IpAddr, SocketAddr};

/// The address of each listener, with the id of its process in place of an inode. macOS shows only this user's, except to root.
///
/// It walks all processes, which takes milliseconds.
pub fn listeners(port: u16) -> BTreeSet<(IpAddr, u64)> {
    let list = || -> BTreeSet<_> {
        listeners::get_all()
            .unwrap_or_default()
            .into_iter()
            .filter(|one| one.protocol == Protocol::TCP && one.state == SocketState::Listen)
            .filter(|one| one.socket.port() == port)
            .map(|one| (one.socket.ip().to_canonical(), one.process.pid.into()))
            .collect()
    };
    // The walk is not atomic, and a listener that it misses would lose its sessions.
    Some(list())
        .filter(|all| !all.is_empty())
        .unwrap_or_else(list)
}

/// No sockets are visible.
pub fn dialing_socket(_from: SocketAddr, _to: SocketAddr) -> Option<u64> {
    None
}

/// No sockets are visible.
pub fn accepted_socket(_ours: SocketAddr, _theirs: SocketAddr) -> Option<u64> {
    None
}

/// No sockets are visible.
pub fn sockets_of(_pid: u32) -> impl Iterator<Item = u64> {
    iter::empty()
}

/// No sockets are visible.
pub fn socket_user(_inode: u64) -> Option<u32> {
    None
}

/// No sockets are visible.
pub fn listener_user(_address: SocketAddr) -> Option<u32> {
    None
}

/// No sockets are visible.
pub fn peer_user(_ours: SocketAddr, _theirs: SocketAddr) -> Option<u32> {
    None
}

/// Not available.
pub fn peer_state(_ours: SocketAddr, _theirs: SocketAddr) -> Option<crate::platform::PeerState> {
    None
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::{TcpListener, TcpStream};

    #[test]
    fn c_rsm_7c_listener_is_identified_by_its_process() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let own = (address.ip(), u64::from(std::process::id()));
        // A child of another test has a copy of the socket until `exec`, and can be listed in place of this process.
        assert!((0..1_000).any(|_| listeners(address.port()).contains(&own)));
        let client = TcpStream::connect(address).unwrap();
        assert!(!listeners(client.local_addr().unwrap().port()).contains(&own));
    }
}
