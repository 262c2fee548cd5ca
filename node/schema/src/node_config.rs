//! The schema of a node's configuration file, before validation. Keys have their unit in their name, and their default here.
//!
//! The node reads it, and `init`, `dev` and the chaos tools write it.

pub use pontoon_net::log::{FILTER, LogFormat};
use pontoon_net::tls::KeyType;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use toml::{Table, Value};

/// The settings in which all nodes of a cluster should agree. `cluster health` compares them, and `init --join` copies them.
pub const AGREED_SETTINGS: [&str; 16] = [
    "acme.directory",
    "acme.key_type",
    "authority.endpoint",
    "clients.cookie_cross_site",
    "clients.cookie_http_only",
    "clients.forward_client_address",
    "clients.function_domain",
    "clients.link_port",
    "cluster.credentials_without_quorum_ms",
    "cluster.node_dead_after_ms",
    "cluster.node_lost_after_ms",
    "cluster.resume_without_quorum_ms",
    "cluster.survive",
    "cluster.timing",
    "cluster.withdraw_without_quorum",
    "webhook.url",
];

/// The settings on which the nodes that serve DNS must agree. Each such node reports all of them.
pub const DNS_SETTINGS: [&str; 6] = [
    DNS_ZONE,
    "dns_service.name_servers",
    "dns_service.contact",
    "dns_service.ttl_seconds",
    "dns_service.answers_per_second",
    "dns_service.prefixes",
];

/// A node serves DNS if it reports this setting.
pub const DNS_ZONE: &str = "dns_service.zone";

/// The nodes that know the cluster's name must agree on it too.
pub const CLUSTER_HOST: &str = "cluster.host";

/// The admin API's Unix socket, in the data directory.
pub const ADMIN_SOCKET: &str = "admin.sock";

/// The socket in the data directory on which `pontoon node reload` reaches the node.
pub const RELOAD_SOCKET: &str = "reload.sock";

/// The whole file.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Raw {
    /// This node's name, a DNS label; one of `cluster.members`.
    pub name: String,
    /// Its region's name, a DNS label.
    pub region: String,
    /// The node's data directory. It is created if missing.
    pub data_dir: PathBuf,
    /// Allows plaintext beyond loopback. Default false.
    #[serde(default)]
    pub insecure: bool,
    /// The cluster that it belongs to; the same on every node.
    pub cluster: Cluster,
    /// The listen addresses.
    #[serde(default)]
    pub listen: Listen,
    /// How others reach this node, host:port; default: as `listen`.
    #[serde(default)]
    pub advertise: Advertise,
    /// Certificates between nodes and for operators and sidecars.
    #[serde(default)]
    pub tls: Tls,
    /// The DNS resolver's settings.
    #[serde(default)]
    pub dns: Dns,
    /// The DNS server for the cluster's own zone.
    #[serde(default)]
    pub dns_service: DnsService,
    /// Limits and timeouts for clients.
    #[serde(default)]
    pub limits: Limits,
    /// Settings for cookies, client addresses and function hosts.
    #[serde(default)]
    pub clients: Clients,
    /// The external service that validates credentials which this cluster did not issue.
    #[serde(default)]
    pub authority: Authority,
    /// Logging.
    #[serde(default)]
    pub log: Log,
    /// OpenTelemetry tracing.
    #[serde(default)]
    pub traces: Traces,
    /// The webhook that is notified of waiting calls, and of the events of sessions.
    #[serde(default)]
    pub webhook: Webhook,
    /// Public certificates for the client port.
    #[serde(default)]
    pub acme: Acme,
}

/// Public certificates for the client port.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Acme {
    /// The contact of the account. It enables ACME, and accepts the CA's terms.
    pub email: Option<String>,
    /// The URL of the CA's directory. Default: Let's Encrypt.
    pub directory: Option<String>,
    /// The CAs of that URL's certificate, PEM. Default: the system's.
    pub ca_file: Option<PathBuf>,
    /// The node's public names. Default: the name in `advertise.client`.
    pub hosts: Option<Vec<String>>,
    /// The type of the certificates' keys. Default: that of the certificate that is replaced, and P-384 for a new host.
    pub key_type: Option<KeyType>,
}

impl Default for Raw {
    /// The required keys are empty.
    fn default() -> Self {
        Self::new(
            &Member::default(),
            PathBuf::new(),
            Cluster::new("", PathBuf::new(), Vec::new()),
        )
    }
}

/// Removes the values of `table` that equal those of `defaults` and not those of `except`, and the tables that this empties.
fn remove_defaults(table: &mut Table, defaults: &Table, except: Option<&Table>) {
    table.retain(|key, value| {
        let except = except.and_then(|except| except.get(key));
        match (value, defaults.get(key)) {
            (Value::Table(table), Some(Value::Table(defaults))) => {
                remove_defaults(table, defaults, except.and_then(Value::as_table));
                !table.is_empty()
            }
            (value, default) => Some(&*value) != default || Some(&*value) == except,
        }
    });
}

impl Raw {
    /// The values that differ from their defaults, or that `except` has. An older release reads them, unless a newer key is set.
    ///
    /// # Errors
    ///
    /// If a path is not UTF-8.
    pub fn without_defaults(&self, except: &Table) -> Result<Table, toml::ser::Error> {
        let mut table = Table::try_from(self)?;
        remove_defaults(&mut table, &Table::try_from(Self::default())?, Some(except));
        Ok(table)
    }

    /// The configuration of one member, with the defaults for all that is left out.
    pub fn new(member: &Member, data_dir: PathBuf, cluster: Cluster) -> Self {
        Self {
            name: member.name.clone(),
            region: member.region.clone(),
            data_dir,
            insecure: false,
            cluster,
            listen: Default::default(),
            advertise: Default::default(),
            tls: Default::default(),
            dns: Default::default(),
            dns_service: Default::default(),
            limits: Default::default(),
            clients: Default::default(),
            authority: Default::default(),
            log: Default::default(),
            traces: Default::default(),
            webhook: Default::default(),
            acme: Default::default(),
        }
    }
}

/// The cluster; the same on every node.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// The cluster's name, which is part of its id.
    pub name: String,
    /// The DNS name by which clients and sidecars reach the cluster. Default: see [`Raw::cluster_host`].
    pub host: Option<String>,
    /// A file with a secret of at least 16 characters, which makes a process a node of this cluster.
    pub join_token_file: PathBuf,
    /// A file with the previous token. Both are valid during a rotation.
    pub old_join_token_file: Option<PathBuf>,
    /// SHA-256, hex, of the token that may administer a cluster without any key yet.
    pub admin_token_sha256: Option<String>,
    /// The failure that each region's directory must tolerate: `region` (default) or `zone`.
    #[serde(default)]
    pub survive: SurviveName,
    /// The profile of Raft timeouts: `auto` (default), `wan` or `lan`. The same on every node.
    #[serde(default)]
    pub timing: TimingName,
    /// How long a node may be unresponsive before its boot epoch is declared over. Default 5,000; at least 2,000. If
    /// shorter, a paused node loses its entries in sessions. If longer, a dead node's sessions end later.
    #[serde(default = "node_lost_after_ms")]
    pub node_lost_after_ms: u64,
    /// How long a node may be unresponsive before it is replaced in all groups. Default 600,000; at least 10,000. If
    /// shorter, a restart moves voters back and forth. If longer, a group lacks a voter for longer.
    #[serde(default = "node_dead_after_ms")]
    pub node_dead_after_ms: u64,
    /// How long after its last contact with a quorum a node resumes sessions that their sidecars confirm. Default
    /// 600,000; 0 disables it.
    pub resume_without_quorum_ms: Option<u64>,
    /// How long after its last contact with a quorum of the catalog a node accepts credentials. Default: without limit.
    pub credentials_without_quorum_ms: Option<u64>,
    /// Whether this node may bootstrap the cluster if its data directory is empty. Default true, unless there are
    /// `seeds`.
    pub bootstrap: Option<bool>,
    /// This node is not an initial member, and requests admission. Default false, so that a misspelled name does not
    /// become a new node.
    #[serde(default)]
    pub join: bool,
    /// A joining node may create a region even if its name looks like a typo of an existing one. Default false.
    #[serde(default)]
    pub new_region: bool,
    /// The initial members, in the same order on every node. Their positions are their node ids.
    pub members: Vec<Member>,
    /// Further members that a node with an empty data directory asks for admission. They are no part of the cluster's id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<Seed>,
    /// The cluster's stored format does not rise above this, so that an older release can still read it. Default: no limit.
    pub max_format: Option<u16>,
    /// With three or more regions, a node without a quorum withdraws from DNS. Default true.
    pub withdraw_without_quorum: Option<bool>,
    /// The other nodes probe this node's client address. Default true, unless a load balancer is configured.
    pub probe_client_addresses: Option<bool>,
}

impl Cluster {
    /// The table `[cluster]`, with the defaults for all that is left out.
    pub fn new(name: &str, join_token_file: PathBuf, members: Vec<Member>) -> Self {
        Self {
            host: None,
            name: name.to_owned(),
            join_token_file,
            old_join_token_file: None,
            admin_token_sha256: None,
            survive: Default::default(),
            timing: Default::default(),
            node_lost_after_ms: node_lost_after_ms(),
            node_dead_after_ms: node_dead_after_ms(),
            resume_without_quorum_ms: None,
            credentials_without_quorum_ms: None,
            bootstrap: None,
            join: false,
            new_region: false,
            members,
            seeds: Vec::new(),
            max_format: None,
            withdraw_without_quorum: None,
            probe_client_addresses: None,
        }
    }
}

fn node_lost_after_ms() -> u64 {
    5_000
}

fn node_dead_after_ms() -> u64 {
    600_000
}

/// An initial member.
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Member {
    /// Its name.
    pub name: String,
    /// Its region's name.
    pub region: String,
    /// Its peer listener: host:port, or an SRV name.
    pub peer: String,
}

/// A member that can admit new nodes.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields)]
pub struct Seed {
    /// Its name.
    pub name: String,
    /// Its peer listener: host:port, or an SRV name.
    pub peer: String,
}

/// `region` or `zone`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq, clap::ValueEnum)]
#[serde(rename_all = "lowercase")]
pub enum SurviveName {
    /// Directories tolerate the loss of any one region.
    #[default]
    Region,
    /// Directories tolerate the loss of a zone in their own region.
    Zone,
}

/// `auto`, `wan` or `lan`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum TimingName {
    /// Each group's timing follows the round-trip times between its voters.
    #[default]
    Auto,
    /// Heartbeat 225 ms, election 550 to 800 ms: round trips up to 200 ms.
    Wan,
    /// Heartbeat 100 ms, election 150 to 250 ms: round trips of a few milliseconds.
    Lan,
}

/// The listen addresses.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Listen {
    /// Clients, in plaintext. Default 127.0.0.1:10081.
    pub client: SocketAddr,
    /// Clients, over TLS, if `tls.client_cert_file` is set. Default 127.0.0.1:10443.
    pub client_tls: SocketAddr,
    /// Addresses and ranges whose connections to `client` begin with a PROXY header. Default none.
    pub client_proxy_from: Vec<String>,
    /// The same for `client_tls`.
    pub client_tls_proxy_from: Vec<String>,
    /// Addresses and ranges whose connections to `ops` may begin with a PROXY header, in addition to the two lists
    /// above. Default none.
    pub ops_proxy_from: Vec<String>,
    /// Addresses and ranges whose `forwarded` and `x-forwarded-*` headers are trusted. Default none.
    pub client_forwarded_from: Vec<String>,
    /// Sidecars: control streams and CONNECT. Default 127.0.0.1:10086.
    pub worker: SocketAddr,
    /// Whether connections to `worker` use BBR where the kernel allows it. Default true.
    pub worker_bbr: bool,
    /// Whether sidecars may connect to `client_tls` too. Default false.
    pub client_tls_sidecars: bool,
    /// Other nodes. Default 127.0.0.1:10085.
    pub peer: SocketAddr,
    /// Operators, gRPC. Default 127.0.0.1:10080.
    pub admin: SocketAddr,
    /// Operators, HTTP. Default 127.0.0.1:10083.
    pub ops: SocketAddr,
}

impl Default for Listen {
    fn default() -> Self {
        let at = |port| SocketAddr::from(([127, 0, 0, 1], port));
        Self {
            client: at(10081),
            client_tls: at(10443),
            client_proxy_from: Vec::new(),
            client_tls_proxy_from: Vec::new(),
            ops_proxy_from: Vec::new(),
            client_forwarded_from: Vec::new(),
            worker: at(10086),
            worker_bbr: true,
            client_tls_sidecars: false,
            peer: at(10085),
            admin: at(10080),
            ops: at(10083),
        }
    }
}

impl Listen {
    /// Every listener with its key.
    pub fn all(&self) -> [(&'static str, SocketAddr); 6] {
        [
            ("client", self.client),
            ("client_tls", self.client_tls),
            ("worker", self.worker),
            ("peer", self.peer),
            ("admin", self.admin),
            ("ops", self.ops),
        ]
    }
}

/// How others reach this node, host:port.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
#[expect(missing_docs, reason = "the names of the listeners")]
pub struct Advertise {
    pub client: Option<String>,
    pub worker: Option<String>,
    pub peer: Option<String>,
    pub admin: Option<String>,
    pub ops: Option<String>,
}

/// Certificates. TLS between nodes needs the first three files; without them it is off. Files are reloaded when they
/// change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tls {
    /// The trusted CA certificates, PEM.
    pub ca_file: Option<PathBuf>,
    /// This node's certificate and its intermediates, PEM.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key, PEM.
    pub key_file: Option<PathBuf>,
    /// The key of the CA, with which the node renews its certificate. Default: `ca.key` or `ca/ca.key` beside `ca_file`.
    pub ca_key_file: Option<PathBuf>,
    /// The certificate presented to clients and its intermediates, PEM.
    pub client_cert_file: Option<PathBuf>,
    /// Its private key, PEM.
    pub client_key_file: Option<PathBuf>,
}

/// The DNS resolver's settings.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Dns {
    /// Servers to query instead of those in `/etc/resolv.conf`.
    pub servers: Vec<SocketAddr>,
}

/// The DNS server for the cluster's own zone, which directs clients to the nearest ready nodes.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct DnsService {
    /// The listen address, for UDP and TCP. Default none, which turns the server off.
    pub listen: Option<SocketAddr>,
    /// The zone to serve.
    pub zone: Option<String>,
    /// The zone's name servers, as listed in its parent zone. Default: all members that serve DNS.
    pub name_servers: Vec<String>,
    /// The administrator's email address. Default: `hostmaster` at the zone.
    pub contact: Option<String>,
    /// The TTL of responses, in seconds. Default 5.
    pub ttl_seconds: u32,
    /// Maximum number of UDP responses per second to one IPv4 /24 or IPv6 /56. Default 1,000.
    pub answers_per_second: u32,
    /// Maps client address prefixes to regions.
    pub prefixes: BTreeMap<String, String>,
    /// A city database in MMDB format, which locates other clients and the regions. Default: `city.mmdb` beside this file, if it exists.
    pub geo_file: Option<PathBuf>,
    /// The latitude and longitude of this node's region. Default: those of its addresses in the database.
    pub location: Option<[f64; 2]>,
}

impl Default for DnsService {
    fn default() -> Self {
        Self {
            listen: None,
            zone: None,
            name_servers: Vec::new(),
            contact: None,
            ttl_seconds: 5,
            answers_per_second: 1_000,
            prefixes: BTreeMap::new(),
            geo_file: None,
            location: None,
        }
    }
}

/// Limits and timeouts for clients (contract C-LSN-3, C-LSN-4).
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Maximum size of a header list, in bytes. Default 65,536.
    pub header_list_bytes: u32,
    /// Maximum number of concurrent streams per connection. Default 1,024.
    pub streams_max: u32,
    /// Maximum number of client connections. Further ones are accepted and closed. Default 20,000.
    pub connections_max: usize,
    /// The timeout of each of the handshake, the first bytes and the request headers, in milliseconds. Default 10,000.
    pub handshake_ms: u64,
    /// The idle timeout, after which a connection without streams gets GOAWAY, in milliseconds. Default 30,000, or for HTTP/2 as long
    /// as its pinned session keeps its slot.
    pub idle_ms: Option<u64>,
    /// The same for HTTP/1.1 connections that have served a call, milliseconds. Default `idle_ms` where that is set, else
    /// 620,000.
    pub http1_idle_ms: Option<u64>,
    /// The memory for all calls, in bytes. Default two fifths of the memory, and at least the sum of the next two settings.
    pub memory_bytes: Option<u64>,
    /// The total memory for flow-control windows beyond 256 KiB per stream, which distant clients and workers need, in
    /// bytes. Default an eighth of the memory.
    pub window_bytes: Option<u64>,
    /// Bytes of the request bodies that are buffered to find their `model`. Default 256 MiB.
    pub buffer_bytes: u64,
    /// How long a draining node still accepts new clients, so that load balancers can notice, in milliseconds. Default
    /// 0, or derived from the TTL if the node serves DNS.
    pub drain_notice_ms: Option<u64>,
    /// How long calls may take to finish after SIGTERM, milliseconds. Default 30,000.
    pub drain_deadline_ms: Option<u64>,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            header_list_bytes: 64 * 1024,
            streams_max: 1024,
            connections_max: 20_000,
            handshake_ms: 10_000,
            idle_ms: None,
            http1_idle_ms: None,
            memory_bytes: None,
            window_bytes: None,
            buffer_bytes: 256 << 20,
            drain_notice_ms: None,
            drain_deadline_ms: None,
        }
    }
}

/// Settings for cookies, client addresses and function hosts (contract C-RSP-2, C-FWD-9).
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct Clients {
    /// Hides the session cookie from scripts (`HttpOnly`). Default false.
    pub cookie_http_only: bool,
    /// Lets browsers send the session cookie with cross-site requests. Default false.
    pub cookie_cross_site: bool,
    /// Forwards the client's address to workers. Default false.
    pub forward_client_address: bool,
    /// The domain under which the host name selects the function. Default none.
    pub function_domain: Option<String>,
    /// The port in links. Default: the port of the clients' URL, if that has TLS.
    pub link_port: Option<std::num::NonZeroU16>,
    /// Serves the script that installs sidecars. Default false.
    pub installer: bool,
    /// The directory with the installer's binaries for other platforms. Default none.
    pub installer_dir: Option<PathBuf>,
}

/// OpenTelemetry tracing.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Traces {
    /// The URL of its port for OTLP over gRPC. Default: `OTEL_EXPORTER_OTLP_ENDPOINT`; without that, nothing is traced.
    pub collector: Option<String>,
    /// The share of calls that is traced if callers don't decide it, from 0 to 1. Default: `OTEL_TRACES_SAMPLER`, or 1.
    pub share: Option<f64>,
}

/// The external service that validates credentials which this cluster did not issue: `nvcf.Proxy/AuthStatefulWork`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Authority {
    /// Its URL. Default none.
    pub endpoint: Option<String>,
    /// A file with this node's credential for that service.
    pub credential_file: Option<PathBuf>,
    /// The timeout of a request including all retries, in milliseconds. Default 5,000.
    pub timeout_ms: u64,
    /// How long a response is cached, in milliseconds. Default 30,000.
    pub cache_ms: u64,
}

impl Default for Authority {
    fn default() -> Self {
        Self {
            endpoint: None,
            credential_file: None,
            timeout_ms: 5_000,
            cache_ms: 30_000,
        }
    }
}

/// The webhook that is notified of waiting calls, and of the events of sessions.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Webhook {
    /// The receiver's URL. Default none.
    pub url: Option<String>,
    /// A file with the secrets that sign the messages.
    pub secret_file: Option<PathBuf>,
    /// The events of sessions that it also gets. Default none.
    pub events: Vec<String>,
}

/// Logging.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    /// A tracing filter. Default [`FILTER`].
    pub filter: String,
    /// `text` (default) or `json`.
    pub format: LogFormat,
    /// The fraction of completed calls that are logged, from 0 to 1. Default 1.
    pub calls: f64,
}

impl Default for Log {
    fn default() -> Self {
        Self {
            filter: FILTER.into(),
            format: LogFormat::Text,
            calls: 1.0,
        }
    }
}

/// The port of DNS.
pub const DNS_PORT: u16 = 53;

/// Whether a text may be the contact of an ACME account.
pub fn is_email(text: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_graphic() && !"@,?<>".contains(c);
    text.split_once('@').is_some_and(|(user, domain)| {
        !user.is_empty() && user.chars().all(is_plain) && is_public_name(domain)
    })
}

/// Whether a public CA might issue a certificate for a host.
pub fn is_public_name(host: &str) -> bool {
    let host = host.to_ascii_lowercase();
    host.contains('.')
        && host.len() <= 253
        && host.parse::<std::net::IpAddr>().is_err()
        && !host.ends_with(".localhost")
        && host.split('.').all(pontoon_net::discovery::is_label)
}

/// The host of `HOST:PORT` in lower case, without brackets or a final dot.
pub fn host_of(address: &str) -> Option<String> {
    let (host, _) = address.rsplit_once(':')?;
    Some(host.trim_matches(['[', ']', '.']).to_ascii_lowercase())
}

impl Raw {
    /// The name of a region in the zone that the nodes serve.
    pub fn regional_host(&self, region: &str) -> Option<String> {
        let zone = self.dns_service.zone.as_deref()?.trim_end_matches('.');
        Some(format!("{region}.{zone}").to_ascii_lowercase())
    }

    /// The cluster's own DNS name. Without `cluster.host`, a cluster that began as one server has that server's name, which other
    /// nodes may know as the first of `acme.hosts`.
    pub fn cluster_host(&self) -> Option<String> {
        if let Some(host) = &self.cluster.host {
            return Some(host.to_ascii_lowercase());
        }
        let [first] = &self.cluster.members[..] else {
            return None;
        };
        let own = self.advertise.client.as_deref().and_then(host_of);
        let host = if first.name == self.name {
            own
        } else {
            let listed = self.acme.hosts.as_ref()?.first()?.to_ascii_lowercase();
            Some(listed).filter(|listed| Some(listed) != own.as_ref())
        };
        host.filter(|host| is_public_name(host))
    }
}
