//! The DNS server's settings.

use super::prefixes::Prefixes;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use trust_dns_resolver::proto::rr::Name;

/// The settings of the DNS server.
#[derive(Clone, Debug)]
pub struct DnsService {
    /// The listen address, for UDP and TCP.
    pub listen: SocketAddr,
    /// The zone.
    pub zone: Zone,
    /// Maximum number of UDP responses per second to one prefix.
    pub rate: u32,
    /// The city database. `None` for a node that has no configuration file.
    pub geo_file: Option<GeoFile>,
}

/// The file of the city database.
#[derive(Clone, Debug)]
pub struct GeoFile {
    /// Its path.
    pub path: PathBuf,
    /// The configuration does not name it, so it may be missing.
    pub is_default: bool,
}

impl DnsService {
    /// Uses the database beside the configuration file, unless `geo_file` names another.
    pub fn set_default_geo_file(&mut self, config: &Path) {
        self.geo_file.get_or_insert_with(|| GeoFile {
            path: config.with_file_name("city.mmdb"),
            is_default: true,
        });
    }
}

/// The zone for which the DNS server is authoritative.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Zone {
    /// Its name.
    pub name: Name,
    /// The TTL of records that depend on which nodes are ready, in seconds.
    pub ttl: u32,
    /// The names of its name servers; the first one is called the primary. If empty, they are the members that serve DNS.
    pub servers: Vec<Name>,
    /// The administrator's email address, encoded as in RFC 1035 8.
    pub contact: Name,
    /// Maps client addresses to regions.
    pub prefixes: Prefixes,
    /// `clients.function_domain`. Its hosts resolve like the zone itself, if it lies in the zone.
    pub function_domain: Option<Name>,
}
