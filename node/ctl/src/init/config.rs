//! Renders the TOML configuration file that `pontoon init` writes for a node, and derives its listen and advertised addresses.

use serde::{Deserialize, Serialize};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;
use toml::{Table, Value};

/// The settings in which all nodes of a cluster should agree. `cluster health` compares them, and `init --join` copies them.
pub const AGREED_SETTINGS: [&str; 15] = [
    "acme.directory",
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

/// `limits.drain_deadline_ms`: the systemd unit's stop timeout is a minute and a half longer.
const DRAIN_DEADLINE_MS: i64 = 300_000;

/// The ports of a node.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ports {
    pub(super) client_tls: u16,
    pub(super) worker: u16,
    pub(super) peer: u16,
    pub(super) admin: u16,
    pub(super) ops: u16,
    /// The client port without TLS, on loopback.
    pub(super) plaintext: u16,
}

impl Default for Ports {
    fn default() -> Self {
        Self {
            client_tls: 10443,
            worker: 10086,
            peer: 10085,
            admin: 10080,
            ops: 10083,
            plaintext: 10081,
        }
    }
}

/// A node to set up.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) region: String,
    /// The host name or IP address for clients and sidecars.
    pub(super) host: String,
    /// The address of the peer, admin and ops ports.
    pub(super) private_ip: IpAddr,
    pub(super) ports: Ports,
}

/// The settings that the configurations of all nodes share.
#[derive(Default)]
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) members: Vec<Member>,
    pub(super) seeds: Vec<Seed>,
    pub(super) admin_token_sha256: Option<String>,
    /// The initial members bootstrap the cluster together when they first connect.
    pub(super) bootstraps: bool,
    /// Further settings, by table. The value of a key that ends in `_file` is a name in the node's directory.
    pub(super) settings: Table,
}

/// An initial member.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) region: String,
    pub(super) peer: String,
}

/// A member that a new node asks for admission.
#[derive(Clone, Deserialize, Serialize)]
pub(super) struct Seed {
    pub(super) name: String,
    pub(super) peer: String,
}

/// The directories of a node on its machine.
pub(super) struct Paths<'a> {
    pub(super) config: &'a Path,
    pub(super) data: &'a Path,
    /// The CA's key, within `config`; `None` if the node does not get it.
    pub(super) ca_key: Option<&'a str>,
}

impl Cluster {
    /// Whether sidecars connect to the client port.
    pub(super) fn shares_client_port(&self) -> bool {
        let listen = self.settings.get("listen");
        listen.and_then(|listen| listen.get("client_tls_sidecars")) == Some(&true.into())
    }
}

impl Node {
    pub(super) fn member(&self) -> Member {
        Member {
            name: self.name.clone(),
            region: self.region.clone(),
            peer: self.private(self.ports.peer).to_string(),
        }
    }

    pub(super) fn admin_url(&self) -> String {
        format!("https://{}", self.private(self.ports.admin))
    }

    fn private(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.private_ip, port)
    }

    /// A public port listens on all addresses, because a cloud machine's public address is usually on no interface. `[::]` includes
    /// IPv4, also on a machine without IPv6.
    fn listen(&self, port: u16) -> SocketAddr {
        let ip = match self.host.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => ip,
            _ if self.host.rsplit('.').next() == Some("localhost") => Ipv4Addr::LOCALHOST.into(),
            _ => Ipv6Addr::UNSPECIFIED.into(),
        };
        SocketAddr::new(ip, port)
    }

    fn advertise(&self, port: u16) -> String {
        match self.host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{}:{port}", self.host),
        }
    }
}

pub(super) fn render(node: &Node, cluster: &Cluster, paths: &Paths<'_>) -> String {
    let file = |name: &str| Value::from(paths.config.join(name).to_string_lossy().into_owned());
    let mut settings = cluster.settings.clone();
    for (key, value) in settings
        .iter_mut()
        .filter_map(|(_, table)| table.as_table_mut())
        .flatten()
    {
        if let Some(name) = value.as_str().filter(|_| key.ends_with("_file")) {
            *value = file(name);
        }
    }
    let mut take = |name: &str| {
        settings
            .remove(name)
            .and_then(|table| table.try_into::<Table>().ok())
            .unwrap_or_default()
    };
    let [more_cluster, more_listen, mut client_tls, mut limits] =
        ["cluster", "listen", "tls", "limits"].map(&mut take);
    client_tls
        .entry("client_cert_file")
        .or_insert_with(|| file("node.pem"));
    client_tls
        .entry("client_key_file")
        .or_insert_with(|| file("node.key"));
    limits
        .entry("drain_deadline_ms")
        .or_insert(DRAIN_DEADLINE_MS.into());
    let ca_key = paths.ca_key.map(|name| {
        format!(
            "# With this key, the node renews its certificate.\nca_key_file = {}\n",
            file(name)
        )
    });
    let ports = node.ports;
    let text = format!(
        r#"# All keys are described in configuration.md. Check this file with: pontoon node --config FILE --check

name = "{name}"
region = "{region}"
data_dir = {data}

[cluster]
name = {cluster}
join_token_file = {join_token}
{founding}
{more_cluster}{members}{seeds}
[listen]
client_tls = "{listen_client}"
worker = "{worker}"
peer = "{peer}"
admin = "{admin}"
ops = "{ops}"
client = "127.0.0.1:{plaintext}"
{more_listen}
[advertise]
client = "{advertised_client}"
worker = "{advertised_worker}"

[tls]
ca_file = {ca}
cert_file = {cert}
key_file = {key}
{ca_key}# For clients. Name a public CA's certificate here, and they need no copy of ca.pem.
{client_tls}
[limits]
{limits}
{settings}"#,
        name = node.name,
        region = node.region,
        data = Value::from(paths.data.to_string_lossy().into_owned()),
        founding = founding(node, cluster),
        members = list("members", &cluster.members),
        seeds = list("seeds", &cluster.seeds),
        cluster = Value::from(&*cluster.name),
        join_token = file("join-token"),
        listen_client = node.listen(ports.client_tls),
        worker = node.listen(ports.worker),
        peer = node.private(ports.peer),
        admin = node.private(ports.admin),
        ops = node.private(ports.ops),
        plaintext = ports.plaintext,
        advertised_client = node.advertise(ports.client_tls),
        advertised_worker = node.advertise(if cluster.shares_client_port() {
            ports.client_tls
        } else {
            ports.worker
        }),
        ca = file("ca.pem"),
        cert = file("node.pem"),
        key = file("node.key"),
        ca_key = ca_key.unwrap_or_default(),
    );
    text.trim_end().to_owned() + "\n"
}

/// The configuration lines for how a node with an empty data directory gets a cluster: it joins, waits, or bootstraps one
/// together with the other initial members.
fn founding(node: &Node, cluster: &Cluster) -> String {
    let is_member = cluster
        .members
        .iter()
        .any(|member| member.name == node.name);
    let admission = match (is_member, cluster.bootstraps) {
        (false, _) => Some("join = true"),
        (true, false) => Some(
            "# With an empty data directory, this node waits for its cluster and never bootstraps a new one.\nbootstrap = false",
        ),
        (true, true) => None,
    };
    let token = cluster.admin_token_sha256.as_deref().map(|hash| {
        format!(
            "# Remove this line once you have created an admin key.\nadmin_token_sha256 = {}",
            Value::from(hash)
        )
    });
    admission
        .map(str::to_owned)
        .into_iter()
        .chain(token)
        .collect::<Vec<_>>()
        .join("\n")
}

/// An array with one inline table on each line; nothing if it is empty.
fn list(key: &str, items: &[impl Serialize]) -> String {
    let lines = items
        .iter()
        .filter_map(|item| Some(format!("    {},\n", Value::try_from(item).ok()?)));
    if items.is_empty() {
        String::new()
    } else {
        format!("{key} = [\n{}]\n", lines.collect::<String>())
    }
}
