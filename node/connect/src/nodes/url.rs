//! Parses a URL of the cluster, and resolves it to the addresses of nodes.

use http::Uri;
use http::uri::{Authority, Scheme};
use parking_lot::Mutex;
use pontoon_net::discovery::address::Address;
use pontoon_net::tasks::{self, Kind};
use pontoon_net::{clock, socket};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

/// The timeout of a lookup, and of a dial with its handshakes and health check.
pub(super) const DIAL_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a lookup or a dial runs alone, before the last addresses or the next one are tried (RFC 8305 5).
pub(super) const HEAD_START: Duration = Duration::from_millis(250);

/// A URL of the cluster.
pub(crate) struct Url {
    pub(super) scheme: Scheme,
    pub(super) authority: Authority,
    /// `HOST:PORT`.
    pub(super) address: String,
    /// The result of the last lookup.
    sockets: Mutex<Vec<SocketAddr>>,
}

impl Url {
    pub(crate) fn parse(text: &str, allows_plaintext: bool) -> Result<Self, String> {
        let malformed = || "a URL must be https://HOST[:PORT], without a path or a user".to_owned();
        let uri = text
            .parse::<Uri>()
            .ok()
            .filter(|uri| uri.path() == "/" && uri.query().is_none() && !text.contains('@'));
        let parts = uri.ok_or_else(malformed)?.into_parts();
        let (scheme, authority) = parts.scheme.zip(parts.authority).ok_or_else(malformed)?;
        let host = authority.host();
        let is_local = host.rsplit('.').next() == Some("localhost")
            || host
                .trim_matches(['[', ']'])
                .parse()
                .is_ok_and(|ip: IpAddr| ip.is_loopback());
        let address = match scheme.as_str() {
            "http" if !is_local && !allows_plaintext => {
                return Err(format!(
                    "{text} would get the credential in plaintext: use https://, or add --insecure"
                ));
            }
            "http" | "https" if authority.as_str() != host => authority.to_string(),
            "http" => format!("{host}:80"),
            "https" => format!("{host}:443"),
            _ => return Err(malformed()),
        };
        address.parse::<Address>()?;
        Ok(Self {
            scheme,
            authority,
            address,
            sockets: Mutex::default(),
        })
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.scheme == Scheme::HTTPS
    }

    pub(crate) fn origin(&self) -> String {
        format!("{}://{}", self.scheme, self.authority)
    }

    /// Its addresses, or the last known ones if the lookup is slow or fails.
    pub(super) async fn resolve(&self) -> Result<Vec<SocketAddr>, String> {
        let timeout = if self.sockets.lock().is_empty() {
            DIAL_TIMEOUT
        } else {
            HEAD_START
        };
        let address = self.address.clone();
        // The lookup continues after the timeout, and fills the resolver's cache.
        let lookup = tasks::spawn(Kind::Worker, "lookup", async move {
            socket::resolve(&address).await
        });
        let found = clock::within(timeout, lookup).await.and_then(Result::ok);
        let mut known = self.sockets.lock();
        match found.unwrap_or_else(|| Err(std::io::ErrorKind::TimedOut.into())) {
            Ok(sockets) => *known = sockets,
            Err(error) if known.is_empty() => return Err(format!("{}: {error}", self.address)),
            Err(_) => {}
        }
        Ok(known.clone())
    }
}
