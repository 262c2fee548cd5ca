//! Name resolution: from configured addresses to sockets, by A, AAAA and SRV records.
//!
//! [`address`] parses an address, [`servers`] queries the DNS servers, [`cache`] decides how long an answer is used,
//! and [`service`] orders the targets of an SRV name. DNS only finds candidates: it never decides cluster membership,
//! or the identity of the node that responds.
//!
//! The addresses of a name are shuffled for each dial, so that connections spread over them.

pub mod address;
pub use address::is_label;
mod cache;
mod servers;
mod service;
#[cfg(test)]
mod tests;

use crate::tasks::{self, Kind};
use crate::{clock, random};
use address::Address;
use cache::{Cache, Resolution};
use futures::future::{BoxFuture, FutureExt as _, join_all};
use parking_lot::Mutex;
use servers::Source;
use service::Target;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::{Instant, timeout};
use trust_dns_resolver::proto::rr::{RData, RecordType};

/// How long a lookup may take before the last good answer is used instead: a dial to another node has a second for two
/// lookups and the connection.
const STALE_AFTER: Duration = Duration::from_millis(300);

/// Maximum number of SRV targets that are resolved for one dial.
const TARGETS_MAX: usize = 8;

/// The resolver of this process.
static RESOLVER: OnceLock<NameResolver> = OnceLock::new();

/// Sets the DNS servers to use instead of the machine's. Must be called before the first dial.
pub fn set_servers(servers: &[SocketAddr]) {
    // A second call would come from a second node in one process, of which there is none.
    let _first = RESOLVER.set(NameResolver::new(Source::configured(servers)));
}

/// Resolves an address to at least one socket address, in the order in which to try them.
///
/// # Errors
///
/// If the address is malformed, or resolution fails and no earlier answer is cached.
pub async fn resolve(text: &str) -> io::Result<Vec<SocketAddr>> {
    let wrong = |text| io::Error::new(io::ErrorKind::InvalidInput, text);
    match text.parse::<Address>().map_err(wrong)? {
        Address::Socket(socket) => Ok(vec![socket]),
        address => {
            let of_machine = || NameResolver::new(Source::of_machine());
            // Boxed, because the resolver's types are so deep that the futures of some callers would exceed the compiler's limit.
            RESOLVER
                .get_or_init(of_machine)
                .resolve(&address)
                .boxed()
                .await
        }
    }
}

/// Reports that a connection to this address has failed. Its name is looked up again, at most once a second, whatever its TTL:
/// the server may have moved.
pub fn report_failure(text: &str) {
    if let (Some(resolver), Ok(address)) = (RESOLVER.get(), text.parse()) {
        resolver.expire(&address);
    }
}

/// An attempt to connect, including its handshakes: a wrong address may well accept TCP. Unless it has succeeded, dropping it
/// calls [`report_failure`], which covers attempts that a timeout cancels.
pub struct Attempt<'a>(Option<&'a str>);

impl<'a> Attempt<'a> {
    /// An attempt for this address.
    pub fn new(address: &'a str) -> Self {
        Self(Some(address))
    }

    /// Ends it without a report.
    pub fn succeeded(mut self) {
        self.0 = None;
    }
}

impl Drop for Attempt<'_> {
    fn drop(&mut self) {
        self.0.inspect(|address| report_failure(address));
    }
}

/// A lookup, which also returns the reason if it finds no records.
type Query<T> = BoxFuture<'static, (Resolution<T>, String)>;

/// A resolver with a cache.
struct NameResolver {
    source: Source,
    hosts: Arc<Mutex<Cache<IpAddr>>>,
    services: Arc<Mutex<Cache<Target>>>,
    started: Instant,
}

impl NameResolver {
    fn new(source: Source) -> Self {
        Self {
            source,
            hosts: Arc::default(),
            services: Arc::default(),
            started: clock::now(),
        }
    }

    async fn resolve(&self, address: &Address) -> io::Result<Vec<SocketAddr>> {
        match address {
            Address::Socket(socket) => Ok(vec![*socket]),
            Address::Host(host, port) => {
                let addresses = self.host(host).await?;
                Ok(addresses.into_iter().map(|ip| (ip, *port).into()).collect())
            }
            Address::Service { name, target } => self.service(name, target.as_deref()).await,
        }
    }

    fn expire(&self, address: &Address) {
        let mut hosts = self.hosts.lock();
        match address {
            Address::Socket(_) => {}
            Address::Host(host, _) => hosts.expire(host),
            Address::Service { name, .. } => {
                let mut services = self.services.lock();
                services.expire(name);
                for target in services.last(name) {
                    hosts.expire(&target.host);
                }
            }
        }
    }

    /// A host's addresses, shuffled.
    async fn host(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        // Some SRV records have an address for a target.
        if let Ok(address) = host.parse() {
            return Ok(vec![address]);
        }
        let types = &[RecordType::A, RecordType::AAAA];
        let addresses = self.known(&self.hosts, host, || match self.source {
            Source::System => servers::ask_system(host.to_owned()).boxed(),
            _ => self.query(host, types, RData::ip_addr),
        });
        Ok(shuffled(addresses.await?))
    }

    /// The sockets of a service's targets.
    async fn service(&self, name: &str, target: Option<&str>) -> io::Result<Vec<SocketAddr>> {
        let types = &[RecordType::SRV];
        let targets = self.known(&self.services, name, || {
            self.query(name, types, service::target)
        });
        let targets = targets.await?;
        let first = |host: &str| host.split('.').next().unwrap_or(host).to_owned();
        let wanted = |one: &Target| {
            target.is_none_or(|target| first(&one.host).eq_ignore_ascii_case(target))
        };
        let wanted: Vec<Target> = targets.into_iter().filter(wanted).collect();
        let none = || match target {
            Some(target) => format!("{name} has no target whose first label is {target}"),
            None => format!("{name} has no target"),
        };
        let mut sockets = Vec::new();
        let mut last = None;
        let targets = service::order(wanted, random::fraction);
        let targets = targets.iter().take(TARGETS_MAX);
        // Concurrently, because sequential lookups would exceed the dial timeout.
        let found =
            join_all(targets.map(async |target| (self.host(&target.host).await, target.port)));
        for (found, port) in found.await {
            match found {
                Ok(found) => sockets.extend(found.into_iter().map(|ip| (ip, port))),
                Err(error) => last = Some(error),
            }
        }
        match (sockets.is_empty(), last) {
            (true, Some(error)) => Err(error),
            (true, None) => Err(io::Error::new(io::ErrorKind::NotFound, none())),
            (false, _) => Ok(sockets.into_iter().map(SocketAddr::from).collect()),
        }
    }

    fn query<T: Send + 'static>(
        &self,
        name: &str,
        types: &'static [RecordType],
        read: fn(&RData) -> Option<T>,
    ) -> Query<T> {
        let servers = self.source.servers();
        let name = name.to_owned();
        Box::pin(async move {
            match servers {
                Ok(servers) => servers.ask(&name, types, read).await,
                Err(why) => (Resolution::Failed, why),
            }
        })
    }

    /// Returns the fresh cached records of a name, or else queries the servers. If they are slow or fail, returns the
    /// last good answer; a late response still updates the cache.
    async fn known<T: Clone + Send + 'static>(
        &self,
        known: &Arc<Mutex<Cache<T>>>,
        name: &str,
        query: impl FnOnce() -> Query<T>,
    ) -> io::Result<Vec<T>> {
        let last = {
            let known = known.lock();
            if let Some(fresh) = known.fresh(name, self.started.elapsed()) {
                return Ok(fresh);
            }
            known.last(name)
        };
        let query = query();
        let known = Arc::clone(known);
        let started = self.started;
        let name = name.to_owned();
        let asking = tasks::spawn(Kind::Worker, "dns question", async move {
            let (answer, why) = query.await;
            let mut known = known.lock();
            let counts = known.learn(&name, answer, started.elapsed(), random::fraction());
            if counts.is_empty() {
                Err(io::Error::new(
                    io::ErrorKind::NotFound,
                    format!("cannot resolve {name}: {why}"),
                ))
            } else {
                Ok(counts)
            }
        });
        if last.is_empty() {
            asking.await.map_err(io::Error::other)?
        } else {
            match timeout(STALE_AFTER, asking).await {
                Ok(asked) => asked.map_err(io::Error::other)?,
                Err(_late) => Ok(last),
            }
        }
    }
}

fn shuffled<T>(mut values: Vec<T>) -> Vec<T> {
    for at in (1..values.len()).rev() {
        let other = (random::fraction() * (at + 1) as f64) as usize;
        values.swap(at, other.min(at));
    }
    values
}
