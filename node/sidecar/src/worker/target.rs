//! Parses and dials a worker's address: a TCP port, in plaintext or with TLS, or a Unix socket.

use super::backlog::Backlog;
use super::identity::{Platform, listener};
use super::users::ServerUsers;
use crate::credentials::ServerKey;
use parking_lot::Mutex;
use pontoon_net::discovery::{self, address::Address};
use pontoon_net::socket::{self, TcpStream, UnixStream};
use pontoon_net::tls::Stream;
use pontoon_net::tls::dial::Trust;
use pontoon_net::{clock, platform, tasks};
use pontoon_proto::connect::WorkerProtocol;
use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;
use tokio_util::either::Either;

/// A worker's address.
#[derive(Clone, Debug)]
pub struct Target {
    text: String,
    endpoint: Endpoint,
    /// The `Host` of requests that the sidecar makes itself.
    host: String,
    pub(crate) server_key: Option<ServerKey>,
    pub(crate) users: Arc<ServerUsers>,
    backlog: Arc<Backlog>,
    listing: Arc<Mutex<Listing>>,
}

/// The last result of a slow listing of sockets.
#[derive(Debug, Default)]
struct Listing {
    began: Option<Instant>,
    sockets: Option<BTreeSet<u64>>,
}

#[derive(Clone, Debug)]
enum Endpoint {
    Tcp(String),
    /// The address to dial, the address that the certificate must match, and the trusted CAs.
    Tls(String, String, Trust),
    Unix(PathBuf),
}

/// A connection to a worker.
pub(crate) type Connection = Either<Stream, UnixStream>;

impl Target {
    /// Parses `HOST:PORT`, `https://HOST:PORT` or `unix:/PATH`. `ca` is the CA file for `https://`, and `host`
    /// overrides the `Host` of requests.
    ///
    /// # Errors
    ///
    /// A message for the operator if the address or the CA file is invalid.
    pub fn parse(text: &str, ca: Option<&Path>, host: Option<&str>) -> Result<Self, String> {
        let endpoint = if let Some(path) = text.strip_prefix("unix:") {
            if cfg!(windows) {
                return Err(
                    "unix: is not supported on Windows: give the server's HOST:PORT".to_owned(),
                );
            }
            if !path.starts_with('/') {
                return Err(format!("{text:?} is not unix:/PATH"));
            }
            Endpoint::Unix(path.into())
        } else if let Some(address) = text.strip_prefix("https://") {
            let address = address.trim_end_matches('/');
            address.parse::<Address>()?;
            let ca = ca.ok_or(
                "https:// requires --worker-ca-file, the CA that signed the worker's certificate, or that certificate if it is self-signed",
            )?;
            let trust = Trust::for_worker(ca).map_err(|problem| problem.0)?;
            Endpoint::Tls(address.to_owned(), address.to_owned(), trust)
        } else {
            text.parse::<Address>()?;
            Endpoint::Tcp(text.to_owned())
        };
        let own = match &endpoint {
            Endpoint::Tcp(address) | Endpoint::Tls(address, ..) => address,
            Endpoint::Unix(_) => "localhost",
        };
        Ok(Self {
            text: text.to_owned(),
            host: host.unwrap_or(own).to_owned(),
            endpoint,
            server_key: None,
            users: Arc::new(ServerUsers::recorded()),
            backlog: Arc::default(),
            listing: Arc::default(),
        })
    }

    /// Connects to the worker.
    pub(crate) async fn dial(
        &self,
        within: Duration,
        protocol: WorkerProtocol,
    ) -> io::Result<Connection> {
        self.secure(self.connect(within).await?, within, protocol)
            .await
    }

    /// Connects to the worker for a tunnel. Waits while the worker's listen backlog is full.
    pub(crate) async fn dial_in_turn(
        &self,
        within: Duration,
        protocol: WorkerProtocol,
    ) -> io::Result<Connection> {
        let connected = clock::within(within, self.backlog.connect(|| self.connect(within))).await;
        let timed_out = || io::Error::new(io::ErrorKind::TimedOut, "connection timed out");
        self.secure(connected.ok_or_else(timed_out)??, within, protocol)
            .await
    }

    /// Connects without TLS. A server of another user counts as a closed port.
    pub(super) async fn connect(
        &self,
        within: Duration,
    ) -> io::Result<Either<TcpStream, UnixStream>> {
        self.users.check_again()?;
        let connection = match &self.endpoint {
            Endpoint::Tcp(address) | Endpoint::Tls(address, ..) => {
                socket::dial(address, within).await.map(Either::Left)
            }
            Endpoint::Unix(path) => match socket::connect_unix(path).await {
                // A server removes its file when it stops.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {
                    Err(io::Error::new(io::ErrorKind::ConnectionRefused, error))
                }
                connected => connected.map(Either::Right),
            },
        }?;
        self.users.check(&connection)?;
        Ok(connection)
    }

    /// Adds TLS, if the worker has it.
    async fn secure(
        &self,
        socket: Either<TcpStream, UnixStream>,
        within: Duration,
        protocol: WorkerProtocol,
    ) -> io::Result<Connection> {
        let stream = match socket {
            Either::Left(stream) => stream,
            Either::Right(stream) => return Ok(Either::Right(stream)),
        };
        let Endpoint::Tls(address, named, trust) = &self.endpoint else {
            return Ok(Either::Left(Stream::clear(stream)));
        };
        let attempt = discovery::Attempt::new(address);
        let handshake = async {
            match protocol {
                WorkerProtocol::Http2 => trust.http2(stream, named).await,
                WorkerProtocol::Http1 | WorkerProtocol::Both | WorkerProtocol::Http1AndGrpc => {
                    trust.http1(stream, named).await
                }
            }
        };
        let stream = tokio::time::timeout(within, handshake).await;
        let stream = stream.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?;
        let stream = stream.map_err(io::Error::other)?;
        attempt.succeeded();
        Ok(Either::Left(stream))
    }

    /// A copy that always dials this connection's peer address, because a name may resolve to several.
    pub(crate) fn pinned(&self, connection: &Connection) -> Self {
        let mut pinned = self.clone();
        pinned.listing = Arc::default();
        let peer = tcp(connection).and_then(|stream| stream.peer_addr().ok());
        if let (Endpoint::Tcp(address) | Endpoint::Tls(address, ..), Some(peer)) =
            (&mut pinned.endpoint, peer)
        {
            *address = peer.to_string();
        }
        pinned
    }

    /// The TCP address that [`Self::pinned`] has chosen.
    pub(crate) fn socket_address(&self) -> Option<SocketAddr> {
        self.address()?.parse().ok()
    }

    /// The address at which [`TcpStream::probe`] can replace a connection, so that the server sees nothing (K-HLT-6).
    pub(crate) fn address_for_probe(&self) -> Option<SocketAddr> {
        let is_invisible = Platform::current() == Platform::Linux && !self.has_tls();
        self.socket_address().filter(|_| is_invisible)
    }

    /// Whether its name now resolves only to other addresses than that of `pinned`.
    pub(crate) async fn has_moved_from(&self, pinned: &Self) -> bool {
        let (Some(name), Some(pinned)) = (self.address(), pinned.socket_address()) else {
            return false;
        };
        discovery::report_failure(name);
        socket::resolve(name)
            .await
            .is_ok_and(|now| !now.contains(&pinned))
    }

    fn address(&self) -> Option<&str> {
        match &self.endpoint {
            Endpoint::Tcp(address) | Endpoint::Tls(address, ..) => Some(address),
            Endpoint::Unix(_) => None,
        }
    }

    /// The ids of its listening sockets, if it is on this machine.
    pub(crate) fn sockets(&self) -> Option<BTreeSet<u64>> {
        match &self.endpoint {
            Endpoint::Tcp(address) | Endpoint::Tls(address, ..) => listener::inodes(address),
            Endpoint::Unix(path) => listener::file_id(path).map(|id| [id].into()),
        }
    }

    /// As [`Self::sockets`], but where listing is slow, it runs on another thread. Concurrent callers then share one listing,
    /// which begins after their calls.
    pub(crate) async fn list_sockets(&self) -> Option<BTreeSet<u64>> {
        if Platform::current() == Platform::Linux {
            return self.sockets();
        }
        let target = self.clone();
        let asked = Some(clock::now());
        let list = move || {
            let mut listing = target.listing.lock();
            if listing.began <= asked {
                listing.began = Some(clock::now());
                listing.sockets = target.sockets();
            }
            listing.sockets.clone()
        };
        tasks::blocking(list).await.ok()?
    }

    /// The users of its listening sockets, if it is on this machine. A Unix socket's file counts only while it has a listener.
    pub(crate) fn listening_users(&self) -> BTreeSet<u32> {
        match &self.endpoint {
            Endpoint::Unix(path) => platform::unix_listener_user(path).into_iter().collect(),
            _ => self
                .sockets()
                .into_iter()
                .flatten()
                .filter_map(platform::socket_user)
                .collect(),
        }
    }

    /// The listening sockets at each of its local addresses.
    pub(crate) fn sockets_by_address(&self) -> Vec<BTreeSet<u64>> {
        let own = self.sockets().unwrap_or_default();
        let port = self
            .address()
            .and_then(|address| address.rsplit_once(':')?.1.parse().ok());
        let mut all = std::collections::BTreeMap::<_, BTreeSet<u64>>::new();
        for (ip, inode) in port
            .into_iter()
            .flat_map(socket::listeners)
            .filter(|(_, inode)| own.contains(inode))
        {
            all.entry(ip).or_default().insert(inode);
        }
        all.into_values().collect()
    }

    /// Whether it has TLS.
    pub(crate) fn has_tls(&self) -> bool {
        matches!(self.endpoint, Endpoint::Tls(..))
    }

    /// The `Host` of the sidecar's own requests to it.
    pub(crate) fn host(&self) -> &str {
        &self.host
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

/// The underlying TCP connection, if there is one.
pub(crate) fn tcp(connection: &Connection) -> Option<&TcpStream> {
    match connection {
        Either::Left(stream) => Some(stream.socket()),
        Either::Right(_) => None,
    }
}

/// Closes a connection, with a reset if it is TCP.
pub(crate) fn reset(connection: Connection) {
    if let Some(stream) = tcp(&connection) {
        let _or_gone = stream.set_reset_on_close(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_hlt_1_worker_addresses_are_validated_when_parsed() {
        for good in ["127.0.0.1:8000", "localhost:8000", "unix:/run/worker.sock"] {
            assert_eq!(Target::parse(good, None, None).unwrap().to_string(), good);
        }
        for (bad, why) in [
            ("8000", "8000"),
            ("unix:worker.sock", "unix:/PATH"),
            ("https://localhost:8443", "--worker-ca-file"),
        ] {
            let error = Target::parse(bad, None, None).unwrap_err();
            assert!(error.contains(why), "{bad}: {error}");
        }
        let named = Target::parse("unix:/x", None, Some("app.example")).unwrap();
        assert_eq!(named.host(), "app.example");
    }
}
