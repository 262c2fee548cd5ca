//! What a configuration file may say. Every key has its unit in its name and its default here.

pub use pontoon_net::log::{FILTER, LogFormat};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

/// The whole file.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Raw {
    /// This node's name, a DNS label; one of `cluster.members`.
    pub name: String,
    /// Its region's name, a DNS label.
    pub region: String,
    /// A folder of its own; made when missing.
    pub data_dir: PathBuf,
    /// Allows clear text beyond loopback. Default false.
    #[serde(default)]
    pub insecure: bool,
    /// The cluster that it belongs to; the same on every node.
    pub cluster: Cluster,
    /// Where to listen.
    #[serde(default)]
    pub listen: Listen,
    /// How others reach this node, host:port; default: as `listen`.
    #[serde(default)]
    pub advertise: Advertise,
    /// Certificates between nodes and for operators and sidecars.
    #[serde(default)]
    pub tls: Tls,
    /// The DNS servers to ask for names.
    #[serde(default)]
    pub dns: Dns,
    /// The DNS server for the cluster's own zone.
    #[serde(default)]
    pub dns_service: DnsService,
    /// Bounds on clients.
    #[serde(default)]
    pub limits: Limits,
    /// What clients and workers learn of each other.
    #[serde(default)]
    pub clients: Clients,
    /// Who knows credentials that this cluster has not made.
    #[serde(default)]
    pub authority: Authority,
    /// Logging.
    #[serde(default)]
    pub log: Log,
    /// Spans for an OpenTelemetry collector.
    #[serde(default)]
    pub traces: Traces,
    /// Who is told that calls wait for workers.
    #[serde(default)]
    pub webhook: Webhook,
}

impl Raw {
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
        }
    }
}

/// The cluster; the same on every node.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Cluster {
    /// For people; part of the cluster's id.
    pub name: String,
    /// A file with a secret of at least 16 characters, which makes a process a node of this cluster.
    pub join_token_file: PathBuf,
    /// A file with the one that it replaces; both count meanwhile.
    pub old_join_token_file: Option<PathBuf>,
    /// SHA-256, hex, of the token that may administer a cluster without any key yet.
    pub admin_token_sha256: Option<String>,
    /// What region groups outlive: `region` (default) or `zone`.
    #[serde(default)]
    pub survive: SurviveName,
    /// How patient the groups are: `auto` (default), `wan` or `lan`. The same on every node.
    #[serde(default)]
    pub timing: TimingName,
    /// Silence after which a node's boot is declared over. Default 5,000; at least 2,000. Shorter:
    /// a pause costs a node its entries. Longer: sessions of a dead node end later.
    #[serde(default = "node_lost_after_ms")]
    pub node_lost_after_ms: u64,
    /// Silence after which a node's places in all groups are given to others. Default 600,000; at
    /// least 10,000. Shorter: a restart moves voters back and forth. Longer: a group goes on for so
    /// long with a voter less.
    #[serde(default = "node_dead_after_ms")]
    pub node_dead_after_ms: u64,
    /// How long after its last word from a quorum a node resumes sessions that their sidecars confirm. Default 600,000; 0:
    /// never.
    pub resume_without_quorum_ms: Option<u64>,
    /// How long after its last contact with a quorum of the catalog a node accepts credentials. Default: without limit.
    pub credentials_without_quorum_ms: Option<u64>,
    /// Whether this node may found the cluster if its data directory is empty. Default true, unless there are `seeds`.
    /// Optional, so that written configurations stay readable by 0.2.0.
    pub bootstrap: Option<bool>,
    /// This node is not among the first members and asks them to be admitted. Default false, so that
    /// a misspelled name does not become a new node.
    #[serde(default)]
    pub join: bool,
    /// A node that joins may bring a new region although its name looks like a misspelt one. Default false.
    #[serde(default)]
    pub new_region: bool,
    /// The first members, in the same order on every node; their positions are their numbers.
    pub members: Vec<Member>,
    /// Further members that a node with an empty data directory asks for admission. They are no part of the cluster's id.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub seeds: Vec<Seed>,
    /// The cluster's stored format does not rise above this, so that an older release can still read it. Default: no limit.
    pub max_format: Option<u16>,
    /// With three or more regions, a node without a quorum withdraws from DNS. Default true.
    pub withdraw_without_quorum: Option<bool>,
}

impl Cluster {
    /// The table `[cluster]`, with the defaults for all that is left out.
    pub fn new(name: &str, join_token_file: PathBuf, members: Vec<Member>) -> Self {
        Self {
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
        }
    }
}

fn node_lost_after_ms() -> u64 {
    5_000
}

fn node_dead_after_ms() -> u64 {
    600_000
}

/// One of the first members.
#[derive(Clone, Debug, Deserialize, Serialize, PartialEq, Eq)]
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
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum SurviveName {
    /// Groups outlive any one region.
    #[default]
    Region,
    /// Groups outlive zones of their own region.
    Zone,
}

/// `auto`, `wan` or `lan`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum TimingName {
    /// Each group by the round trips between its voters.
    #[default]
    Auto,
    /// Heartbeat 225 ms, election 550 to 800 ms: round trips up to 200 ms.
    Wan,
    /// Heartbeat 100 ms, election 150 to 250 ms: round trips of a few milliseconds.
    Lan,
}

/// Where to listen.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Listen {
    /// Clients, in clear text. Default 127.0.0.1:10081.
    pub client: SocketAddr,
    /// Clients, over TLS, where `tls.client_cert_file` is set. Default 127.0.0.1:10443.
    pub client_tls: SocketAddr,
    /// Addresses and ranges whose connections to `client` begin with a PROXY header. Default none.
    pub client_proxy_from: Vec<String>,
    /// The same for `client_tls`.
    pub client_tls_proxy_from: Vec<String>,
    /// Addresses and ranges whose connections to `ops` may begin with one, beside those of the two lists above. Default none.
    pub ops_proxy_from: Vec<String>,
    /// Addresses and ranges whose `forwarded` and `x-forwarded-*` headers say who calls. Default none.
    pub client_forwarded_from: Vec<String>,
    /// Sidecars: control streams and CONNECT. Default 127.0.0.1:10086.
    pub worker: SocketAddr,
    /// Whether connections to `worker` use BBR where the kernel allows it. Default true.
    pub worker_bbr: bool,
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

/// Certificates between nodes: all three files, or none for clear text; and the one for clients. They
/// are read again when they change.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Tls {
    /// The CAs whose certificates are believed, PEM.
    pub ca_file: Option<PathBuf>,
    /// This node's certificate and those between it and the CA, PEM.
    pub cert_file: Option<PathBuf>,
    /// The certificate's private key, PEM.
    pub key_file: Option<PathBuf>,
    /// The key of the CA, with which the node renews its certificate. Default: `ca.key` or `ca/ca.key` beside `ca_file`.
    pub ca_key_file: Option<PathBuf>,
    /// The certificate for clients and those between it and its authority, PEM.
    pub client_cert_file: Option<PathBuf>,
    /// Its private key, PEM.
    pub client_key_file: Option<PathBuf>,
}

/// The DNS servers to ask for names.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Dns {
    /// Servers that are asked instead of those of `/etc/resolv.conf`.
    pub servers: Vec<SocketAddr>,
}

/// The DNS server for the cluster's own zone, which answers where the nearest ready nodes are.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct DnsService {
    /// Where to listen, by UDP and TCP. Default: nowhere, and nothing is answered.
    pub listen: Option<SocketAddr>,
    /// The zone whose names are answered.
    pub zone: Option<String>,
    /// The names of the zone's servers, as its parent has them.
    pub name_servers: Vec<String>,
    /// The mail address of whoever is responsible for it. Default: hostmaster of the zone.
    pub contact: Option<String>,
    /// How long answers count, seconds. Default 5.
    pub ttl_seconds: u32,
    /// Answers by UDP to one IPv4 /24 or IPv6 /56 in a second. Default 1,000.
    pub answers_per_second: u32,
    /// Regions of clients, by the prefixes of their addresses.
    pub prefixes: BTreeMap<String, String>,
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
        }
    }
}

/// Bounds on clients (contract C-LSN-3, C-LSN-4).
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Limits {
    /// Bytes of a header list. Default 65,536.
    pub header_list_bytes: u32,
    /// Concurrent streams of a connection. Default 1,024.
    pub streams_max: u32,
    /// Client connections; beyond, they are accepted and closed. Default 20,000.
    pub connections_max: usize,
    /// For the handshake, the first bytes and a complete head, each, milliseconds. Default 10,000.
    pub handshake_ms: u64,
    /// A connection with no open stream for so long gets GOAWAY, milliseconds. Default 30,000.
    pub idle_ms: Option<u64>,
    /// The same for HTTP/1.1 connections that have served a call, milliseconds. Default `idle_ms` where that is set, else
    /// 620,000.
    pub http1_idle_ms: Option<u64>,
    /// Bytes that clients and workers far away may send ahead, all together, beyond 256 KiB per stream. Default an eighth of
    /// the memory.
    pub window_bytes: Option<u64>,
    /// Bytes of the request bodies that are buffered to find their `model`. Default 256 MiB.
    pub buffer_bytes: u64,
    /// How long a draining node still takes new clients, until those who send them have noticed, milliseconds. Default 0,
    /// and where the node answers DNS as long as answers count, see [`super::Config::drain_notice`].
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
            window_bytes: None,
            buffer_bytes: pontoon_proxy::call::BUFFER_BYTES as u64,
            drain_notice_ms: None,
            drain_deadline_ms: None,
        }
    }
}

/// What clients and workers learn of each other (contract C-RSP-2, C-FWD-9).
#[derive(Clone, Debug, Default, Deserialize, Serialize, PartialEq, Eq)]
#[serde(deny_unknown_fields, default)]
pub struct Clients {
    /// Pages can't read our cookie. Default false.
    pub cookie_http_only: bool,
    /// Our cookie goes with requests of pages of other sites. Default false.
    pub cookie_cross_site: bool,
    /// Workers are told the client's address. Default false.
    pub forward_client_address: bool,
    /// The domain below which the host's name says which function is called. Default none.
    pub function_domain: Option<String>,
    /// The port in links. Default: this node's client port.
    pub link_port: Option<std::num::NonZeroU16>,
}

/// Spans for an OpenTelemetry collector.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Traces {
    /// The URL of its port for OTLP over gRPC. Default: `OTEL_EXPORTER_OTLP_ENDPOINT`; without that, nothing is traced.
    pub collector: Option<String>,
    /// The share of calls that is traced if callers don't decide it, from 0 to 1. Default: `OTEL_TRACES_SAMPLER`, or 1.
    pub share: Option<f64>,
}

/// Who knows credentials that this cluster has not made: `nvcf.Proxy/AuthStatefulWork`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Authority {
    /// Its URL. Default: nobody is asked.
    pub endpoint: Option<String>,
    /// A file with this node's own credential there.
    pub credential_file: Option<PathBuf>,
    /// For an answer, all attempts together, milliseconds. Default 5,000.
    pub timeout_ms: u64,
    /// How long an answer counts, milliseconds. Default 30,000.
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

/// Who is told that calls wait for workers.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Webhook {
    /// The receiver's URL. Default none.
    pub url: Option<String>,
    /// A file with the secrets that sign the messages.
    pub secret_file: Option<PathBuf>,
}

/// Logging.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub struct Log {
    /// A tracing filter. Default [`FILTER`].
    pub filter: String,
    /// `text` (default) or `json`.
    pub format: LogFormat,
    /// The share of calls that are logged, of those that came to their end, from 0 to 1. Default 1.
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
