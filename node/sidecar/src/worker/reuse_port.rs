//! Dials a port that has several listeners (`SO_REUSEPORT`), among which the kernel chooses for each connection.
//!
//! The sidecar looks up the process that has accepted a session's connection, and dials again if that is the wrong one. It may belong to
//! a new server that has started before the old one stops (C-RSM-7), or be another process of a gRPC server (C-RSM-7e).

use super::identity::{Sockets, processes};
use crate::timeouts;
use crate::worker::target::{self, Connection, Target};
use pontoon_net::clock;
use pontoon_proto::connect::WorkerProtocol;
use std::io;
use std::time::Duration;
use tokio::time::sleep;

/// The wait for any process to accept the first connection. A server may listen long before it accepts.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(50);

/// The processes that may accept a session's connection.
#[derive(Clone, Copy)]
pub(crate) enum Wanted<'a> {
    /// Any of the worker's, which have these listeners on the port.
    Any(&'a Sockets),
    /// The one of the worker's for which this returns true.
    One(&'a (dyn Fn(u32) -> bool + Sync)),
}

/// Connects to the `wanted` ones of the worker's `processes`. The caller applies the timeout.
pub(crate) async fn dial(
    port: &Target,
    protocol: WorkerProtocol,
    processes: &[u32],
    wanted: Wanted<'_>,
) -> io::Result<Connection> {
    for attempt in 1..=timeouts::PROCESS_ATTEMPTS {
        let connection = port.dial_in_turn(timeouts::DIAL, protocol).await?;
        let is_wanted = match wanted {
            Wanted::Any(own) if !has_rival(port, own) => return Ok(connection),
            Wanted::Any(_) => &|_| true,
            Wanted::One(is_wanted) => is_wanted,
        };
        let accepted = processes::accepted_socket(target::tcp(&connection));
        let socket = clock::within(ACCEPT_TIMEOUT * attempt, accepted).await;
        let holder = |socket| processes::holder(socket, processes.iter().copied());
        if socket.flatten().and_then(holder).is_some_and(is_wanted) {
            return Ok(connection);
        }
        sleep(timeouts::PROCESS_DELAY_STEP * attempt).await;
    }
    Err(io::Error::other(
        "another process accepts the connections on its port",
    ))
}

/// Whether a port has other listeners than the worker's `own`, if any of those are known.
fn has_rival(port: &Target, own: &Sockets) -> bool {
    !own.is_empty() && port.sockets().is_some_and(|now| !now.is_subset(own))
}

/// The listeners on a port that these processes own.
pub(crate) fn own_sockets(port: &Target, processes: &[u32]) -> Sockets {
    let all = port.sockets().unwrap_or_default();
    let held = |pid: &u32| processes::sockets_among(*pid, &all);
    processes.iter().flat_map(held).collect()
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;
    use rustix::net::{self, AddressFamily, SocketFlags, SocketType};
    use std::net::{Ipv4Addr, SocketAddr, TcpListener};
    use std::os::fd::OwnedFd;

    fn listen(port: u16) -> OwnedFd {
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket =
            net::socket_with(AddressFamily::INET, SocketType::STREAM, flags, None).unwrap();
        net::sockopt::set_socket_reuseport(&socket, true).unwrap();
        net::bind(&socket, &SocketAddr::from((Ipv4Addr::LOCALHOST, port))).unwrap();
        net::listen(&socket, 128).unwrap();
        socket
    }

    #[tokio::test]
    #[cfg_attr(feature = "portable", ignore = "needs Linux")]
    async fn c_rsm_7_session_never_reaches_a_second_listener_on_the_port() {
        let own = TcpListener::from(listen(0));
        let address = own.local_addr().unwrap();
        let target = Target::parse(&address.to_string(), None, None).unwrap();
        let processes = [std::process::id()];
        let sockets = own_sockets(&target, &processes);
        // It never accepts, like a server that is still starting.
        let _rival = listen(address.port());
        let mut accepted = Vec::new();
        for _ in 0..10 {
            let accept = async {
                loop {
                    accepted.extend(own.accept());
                    sleep(Duration::from_millis(1)).await;
                }
            };
            let connection = tokio::select! {
                connection = dial(&target, WorkerProtocol::Http1, &processes, Wanted::Any(&sockets)) => connection.unwrap(),
                () = accept => unreachable!(),
            };
            let client = target::tcp(&connection).unwrap().local_addr().unwrap();
            assert!(accepted.iter().any(|(_, peer)| *peer == client));
        }
    }
}
