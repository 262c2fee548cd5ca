//! Renders a node's configuration file.

use serde::Deserialize;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

pub(super) const CLIENT_TLS: u16 = 10443;
pub(super) const WORKER: u16 = 10086;
const PEER: u16 = 10085;
const ADMIN: u16 = 10080;
const OPS: u16 = 10083;

/// A node to set up.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) region: String,
    /// The host name or IP address for clients and sidecars.
    pub(super) host: String,
    /// The address of the peer, admin and ops ports.
    pub(super) private_ip: IpAddr,
}

/// The part of `[cluster]` that all nodes share.
#[derive(Deserialize)]
pub(super) struct Cluster {
    pub(super) name: String,
    pub(super) members: Vec<Member>,
    #[serde(skip)]
    pub(super) admin_token_sha256: Option<String>,
}

/// An initial member.
#[derive(Deserialize)]
pub(super) struct Member {
    name: String,
    pub(super) region: String,
    peer: String,
}

/// The directories of a node on its machine.
pub(super) struct Paths<'a> {
    pub(super) config: &'a Path,
    pub(super) data: &'a Path,
}

impl Node {
    pub(super) fn member(&self) -> Member {
        Member {
            name: self.name.clone(),
            region: self.region.clone(),
            peer: self.private(PEER).to_string(),
        }
    }

    pub(super) fn admin_url(&self) -> String {
        format!("https://{}", self.private(ADMIN))
    }

    fn private(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.private_ip, port)
    }

    /// A public port listens on all addresses, because a cloud machine's public address is usually on no interface.
    fn listen(&self, port: u16) -> SocketAddr {
        let ip = match self.host.parse::<IpAddr>() {
            Ok(ip) if ip.is_loopback() => ip,
            Ok(IpAddr::V6(_)) => Ipv6Addr::UNSPECIFIED.into(),
            _ if self.host == "localhost" => Ipv4Addr::LOCALHOST.into(),
            _ => Ipv4Addr::UNSPECIFIED.into(),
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

impl Cluster {
    /// Reads the cluster from the configuration of its first node, and checks that other machines can reach it.
    pub(super) fn to_join(config: &str) -> Result<Self, String> {
        #[derive(Deserialize)]
        struct File {
            cluster: Cluster,
        }
        let File { cluster } = toml::from_str(config).map_err(|error| error.to_string())?;
        let on_loopback = |member: &Member| {
            member
                .peer
                .parse()
                .is_ok_and(|peer: SocketAddr| peer.ip().is_loopback())
        };
        match &cluster.members[..] {
            [only] if on_loopback(only) => Err(format!(
                "other machines can't reach the peer port: replace {} with this machine's private address in listen.peer and in \
                 cluster.members, restart the node, and repeat this command",
                only.peer
            )),
            _ => Ok(cluster),
        }
    }
}

pub(super) fn render(node: &Node, cluster: &Cluster, paths: &Paths<'_>) -> String {
    let quote = |text: &str| toml::Value::from(text).to_string();
    let file = |name: &str| quote(&paths.config.join(name).to_string_lossy());
    let mut members = String::new();
    for Member { name, region, peer } in &cluster.members {
        members += &format!(
            "    {{ name = {}, region = {}, peer = {} }},\n",
            quote(name),
            quote(region),
            quote(peer)
        );
    }
    let is_member = cluster
        .members
        .iter()
        .any(|member| member.name == node.name);
    let founding = match &cluster.admin_token_sha256 {
        _ if !is_member => "join = true".to_owned(),
        Some(hash) => format!("# Remove this line once you have created an admin key.\nadmin_token_sha256 = \"{hash}\""),
        None => "# With an empty data directory, this node waits for its cluster and never bootstraps a new one.\nbootstrap = false".to_owned(),
    };
    format!(
        r#"# All keys are described in configuration.md. Check this file with: pontoon node --config FILE --check

name = "{name}"
region = "{region}"
data_dir = {data}

[cluster]
name = {cluster}
join_token_file = {join_token}
{founding}
members = [
{members}]

[listen]
client_tls = "{client_tls}"
worker = "{worker}"
peer = "{peer}"
admin = "{admin}"
ops = "{ops}"

[advertise]
client = "{advertised_client}"
worker = "{advertised_worker}"

[tls]
ca_file = {ca}
cert_file = {cert}
key_file = {key}
# For clients. Name a public CA's certificate here, and they need no copy of ca.pem.
client_cert_file = {cert}
client_key_file = {key}
"#,
        name = node.name,
        region = node.region,
        data = quote(&paths.data.to_string_lossy()),
        cluster = quote(&cluster.name),
        join_token = file("join-token"),
        client_tls = node.listen(CLIENT_TLS),
        worker = node.listen(WORKER),
        peer = node.private(PEER),
        admin = node.private(ADMIN),
        ops = node.private(OPS),
        advertised_client = node.advertise(CLIENT_TLS),
        advertised_worker = node.advertise(WORKER),
        ca = file("ca.pem"),
        cert = file("node.pem"),
        key = file("node.key"),
    )
}
