//! Binds the sockets of all of a node's ports at startup, or takes them over from the process that it replaces.

use super::error::Error;
use crate::config::Config;
use parking_lot::Mutex;
use pontoon_admin::Socket;
use pontoon_net::socket::{self, TcpListener, UdpSocket};
use pontoon_proto::reload as pb;
use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::os::fd::{AsFd, OwnedFd};
use std::path::Path;
use std::sync::Arc;

/// The names of the listeners for clients.
pub(super) const CLIENT: &str = "client";
pub(super) const CLIENT_TLS: &str = "client_tls";

/// The listeners, except that for other nodes.
pub(super) struct Listeners {
    pub(super) client: TcpListener,
    pub(super) client_tls: Option<TcpListener>,
    pub(super) worker: TcpListener,
    pub(super) admin: TcpListener,
    pub(super) ops: TcpListener,
    pub(super) dns: Option<pontoon_dns::Sockets>,
}

/// Copies of listening sockets by name, each with its configured address. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Sockets(Arc<Mutex<BTreeMap<String, (String, OwnedFd)>>>);

/// Gives a starting node its sockets.
#[derive(Default)]
pub(super) struct Binder {
    /// Those of the previous process that have not been taken.
    pub(super) offered: Sockets,
    /// Those of this one, for its successor.
    pub(super) own: Sockets,
}

impl Sockets {
    pub(super) fn new(listeners: &[pb::Listener], sockets: impl Iterator<Item = OwnedFd>) -> Self {
        let entries = listeners
            .iter()
            .zip(sockets)
            .map(|(listener, socket)| (listener.name.clone(), (listener.address.clone(), socket)));
        Self(Arc::new(Mutex::new(entries.collect())))
    }

    /// Describes the sockets, and copies them.
    pub(super) fn offer(&self) -> io::Result<(Vec<pb::Listener>, Vec<OwnedFd>)> {
        let describe = |(name, (address, socket)): (&String, &(String, OwnedFd))| {
            Ok((
                pb::Listener {
                    name: name.clone(),
                    address: address.clone(),
                },
                socket.try_clone()?,
            ))
        };
        self.0.lock().iter().map(describe).collect()
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.0.lock().keys().cloned().collect()
    }

    pub(super) fn remove(&self, name: &str) -> Option<OwnedFd> {
        Some(self.0.lock().remove(name)?.1)
    }

    /// Closes the copies whose names are not selected.
    pub(super) fn retain(&self, is_selected: impl Fn(&str) -> bool) {
        self.0.lock().retain(|name, _| is_selected(name));
    }

    fn insert(&self, name: &str, address: String, socket: &impl AsFd) -> io::Result<()> {
        self.0.lock().insert(
            name.to_owned(),
            (address, socket.as_fd().try_clone_to_owned()?),
        );
        Ok(())
    }

    pub(super) fn insert_tcp(
        &self,
        name: &str,
        address: SocketAddr,
        listener: &TcpListener,
    ) -> io::Result<()> {
        match listener {
            TcpListener::Os(listener) => self.insert(name, address.to_string(), listener),
            TcpListener::Simulated(_) => Ok(()),
        }
    }

    /// Takes the socket with this address. Port 0 stands for any free port, so there the name must match too.
    fn take(&self, name: &str, address: SocketAddr, kind: SocketType) -> Option<OwnedFd> {
        let mut all = self.0.lock();
        let is_same = |known: &String, (configured, socket): &mut (String, OwnedFd)| {
            configured.parse() == Ok(address)
                && sockopt::socket_type(&*socket) == Ok(kind)
                && (address.port() != 0 || known == name)
        };
        all.extract_if(.., is_same)
            .next()
            .map(|(_, (_, socket))| socket)
    }

    /// Runs `bind` while the sockets on the same port allow that; `None` if there are none.
    fn bind_beside<T>(
        &self,
        address: SocketAddr,
        bind: impl FnOnce() -> io::Result<T>,
    ) -> Option<io::Result<T>> {
        let all = self.0.lock();
        let has_port = |configured: &str| {
            configured
                .parse()
                .is_ok_and(|other: SocketAddr| other.port() == address.port())
        };
        let others = Vec::from_iter(all.values().filter(|(configured, _)| has_port(configured)));
        let allow = |is_allowed| {
            others
                .iter()
                .try_for_each(|(_, socket)| sockopt::set_socket_reuseport(socket, is_allowed))
        };
        (!others.is_empty()).then(|| {
            allow(true)?;
            let bound = bind();
            allow(false)?;
            bound
        })
    }
}

impl Binder {
    /// Binds all ports. The second result is the listener for other nodes.
    pub(super) async fn bind(&self, config: &Config) -> Result<(Listeners, TcpListener), Error> {
        let listen = &config.listen;
        let all = async {
            let client = self
                .tcp(CLIENT, "clients (listen.client)", listen.client)
                .await?;
            let client_tls = match config.frontend {
                Some(_) => Some(
                    self.tcp(
                        CLIENT_TLS,
                        "clients over TLS (listen.client_tls)",
                        listen.client_tls,
                    )
                    .await?,
                ),
                None => None,
            };
            let worker = self
                .tcp("worker", "sidecars (listen.worker)", listen.worker)
                .await?;
            let peer = self
                .tcp("peer", "other nodes (listen.peer)", listen.peer)
                .await?;
            let listeners = Listeners {
                client,
                client_tls,
                worker,
                admin: self
                    .tcp("admin", "the admin API (listen.admin)", listen.admin)
                    .await?,
                ops: self
                    .tcp("ops", "operators (listen.ops)", listen.ops)
                    .await?,
                dns: match &config.dns_service {
                    // The simulated network has no UDP.
                    Some(settings) if !pontoon_net::host::is_simulated() => {
                        Some(self.dns(settings.listen).await?)
                    }
                    _ => None,
                },
            };
            Ok((listeners, peer))
        };
        all.await
            .map_err(|error: io::Error| Error::Start(error.to_string()))
    }

    async fn tcp(&self, name: &str, what: &str, address: SocketAddr) -> io::Result<TcpListener> {
        let listener = match self.offered.take(name, address, SocketType::STREAM) {
            Some(socket) => tcp_listener(socket)?,
            None => match socket::listen(what, &address.to_string()).await {
                Ok(listener) => listener,
                Err(error) => {
                    let bind = || {
                        TcpListener::bind_with(address, |socket| {
                            Ok(sockopt::set_socket_reuseport(&*socket, true)?)
                        })
                    };
                    let Some(Ok(TcpListener::Os(listener))) =
                        self.offered.bind_beside(address, bind)
                    else {
                        return Err(error);
                    };
                    sockopt::set_socket_reuseport(&listener, false)?;
                    TcpListener::Os(listener)
                }
            },
        };
        self.own.insert_tcp(name, address, &listener)?;
        Ok(listener)
    }

    /// Binds the same port for UDP and TCP.
    async fn dns(&self, address: SocketAddr) -> io::Result<pontoon_dns::Sockets> {
        let name = "dns_udp";
        let what = "DNS queries";
        let udp = match self.offered.take(name, address, SocketType::DGRAM) {
            Some(socket) => UdpSocket::from_std(socket.into())?,
            None => match socket::bind_udp(what, &address.to_string()).await {
                Ok(socket) => socket,
                Err(error) => self
                    .offered
                    .bind_beside(address, || bind_udp_beside(address))
                    .and_then(Result::ok)
                    .ok_or(error)?,
            },
        };
        self.own.insert(name, address.to_string(), &udp)?;
        // Port 0 stands for any free port: TCP takes the one that UDP got.
        let tcp = self.tcp("dns_tcp", what, udp.local_addr()?).await?;
        Ok(pontoon_dns::Sockets { udp, tcp })
    }

    /// A Unix socket in the data directory, which the caller has locked. A failure is only logged.
    pub(super) fn unix(&self, data_dir: &Path, name: &str) -> Option<Socket> {
        let socket = match self.offered.remove(name) {
            Some(socket) => Socket::inherit(socket).ok()?,
            None => Socket::bind(&data_dir.join(name))?,
        };
        self.own.insert(name, String::new(), &socket).ok()?;
        Some(socket)
    }
}

/// Uses a listener of another process or runtime.
pub(super) fn tcp_listener(socket: OwnedFd) -> io::Result<TcpListener> {
    socket::OsListener::from_std(socket.into()).map(TcpListener::Os)
}

fn bind_udp_beside(address: SocketAddr) -> io::Result<UdpSocket> {
    let family = if address.is_ipv4() {
        AddressFamily::INET
    } else {
        AddressFamily::INET6
    };
    let socket = rustix::net::socket_with(family, SocketType::DGRAM, SocketFlags::empty(), None)?;
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::CLOEXEC)?;
    rustix::io::ioctl_fionbio(&socket, true)?;
    sockopt::set_socket_reuseport(&socket, true)?;
    rustix::net::bind(&socket, &address)?;
    sockopt::set_socket_reuseport(&socket, false)?;
    UdpSocket::from_std(socket.into())
}
