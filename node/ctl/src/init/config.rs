//! Builds the configuration that `pontoon init` writes for a node, with its listen and advertised addresses. [`layout`] turns it
//! into text.

use super::layout;
use super::named_file::NamedFile;
use crate::reply::CommandResult;
use pontoon_schema::node_config::{Advertise, Listen, Member, Raw};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::Path;

/// `limits.drain_deadline_ms`, which is long enough for most responses of an LLM.
const DRAIN_DEADLINE_MS: u64 = 300_000;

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

impl Ports {
    pub(super) fn of(listen: &Listen) -> Self {
        Self {
            client_tls: listen.client_tls.port(),
            worker: listen.worker.port(),
            peer: listen.peer.port(),
            admin: listen.admin.port(),
            ops: listen.ops.port(),
            plaintext: listen.client.port(),
        }
    }
}

impl Default for Ports {
    fn default() -> Self {
        Self::of(&Listen::default())
    }
}

/// A node to set up.
#[derive(Debug)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) region: String,
    /// The host name or IP address for clients and sidecars.
    pub(super) host: String,
    /// The address of the admin and ops ports, and of the peer port unless that is public.
    pub(super) private_ip: IpAddr,
    /// The address at which other nodes reach it, if they share no private network.
    pub(super) public_peer: Option<IpAddr>,
    pub(super) ports: Ports,
}

/// The settings that all nodes share.
#[derive(Default)]
pub(super) struct Shared {
    /// Its files are names in a node's directory.
    pub(super) config: Raw,
    /// The file of the existing node. A default that it states stays explicit, because a later release may have another.
    pub(super) explicit: toml::Table,
}

impl Shared {
    /// The text of a node's configuration file.
    pub(super) fn render(&self, node: &Node, paths: &Paths<'_>) -> CommandResult {
        layout::render(&of_node(node, &self.config, paths), &self.explicit)
    }
}

/// The directories of a node on its machine.
pub(super) struct Paths<'a> {
    pub(super) config: &'a Path,
    pub(super) data: &'a Path,
    /// The CA's key, within `config`; `None` if the node does not get it.
    pub(super) ca_key: Option<&'a str>,
}

impl Node {
    pub(super) fn member(&self) -> Member {
        Member {
            name: self.name.clone(),
            region: self.region.clone(),
            peer: SocketAddr::new(self.peer_ip(), self.ports.peer).to_string(),
        }
    }

    pub(super) fn peer_ip(&self) -> IpAddr {
        self.public_peer.unwrap_or(self.private_ip)
    }

    pub(super) fn admin_url(&self) -> String {
        format!("https://{}", self.private(self.ports.admin))
    }

    fn private(&self, port: u16) -> SocketAddr {
        SocketAddr::new(self.private_ip, port)
    }

    fn listen(&self, port: u16) -> SocketAddr {
        let ip = match self.host.parse::<IpAddr>() {
            Ok(ip) => ip,
            _ if self.host.rsplit('.').next() == Some("localhost") => Ipv4Addr::LOCALHOST.into(),
            _ => Ipv6Addr::UNSPECIFIED.into(),
        };
        public_listener(SocketAddr::new(ip, port))
    }

    fn advertise(&self, port: u16) -> String {
        match self.host.parse() {
            Ok(ip) => SocketAddr::new(ip, port).to_string(),
            Err(_) => format!("{}:{port}", self.host),
        }
    }
}

/// A public port listens on all addresses, because a cloud machine's public address is usually on no interface. `[::]` includes IPv4,
/// also on a machine without IPv6.
pub(super) fn public_listener(advertised: SocketAddr) -> SocketAddr {
    if advertised.ip().is_loopback() {
        advertised
    } else {
        (Ipv6Addr::UNSPECIFIED, advertised.port()).into()
    }
}

/// Completes the shared settings for one node.
pub(super) fn of_node(node: &Node, shared: &Raw, paths: &Paths<'_>) -> Raw {
    let ports = node.ports;
    let sidecars = if shared.listen.client_tls_sidecars {
        ports.client_tls
    } else {
        ports.worker
    };
    let public_peer = node.public_peer.map(|ip| SocketAddr::new(ip, ports.peer));
    let mut config = Raw {
        name: node.name.clone(),
        region: node.region.clone(),
        data_dir: paths.data.to_owned(),
        listen: Listen {
            client_tls: node.listen(ports.client_tls),
            worker: node.listen(ports.worker),
            peer: public_peer.map_or(node.private(ports.peer), public_listener),
            admin: node.private(ports.admin),
            ops: node.private(ports.ops),
            client: (Ipv4Addr::LOCALHOST, ports.plaintext).into(),
            ..shared.listen.clone()
        },
        advertise: Advertise {
            client: Some(node.advertise(ports.client_tls)),
            worker: Some(node.advertise(sidecars)),
            peer: public_peer.map(|address| address.to_string()),
            ..Advertise::default()
        },
        ..shared.clone()
    };
    for file in NamedFile::ALL {
        let name = match file {
            NamedFile::CaKey => paths.ca_key,
            _ if file.is_required() || file.path(shared).is_some() => Some(file.name()),
            NamedFile::ClientCert => Some(NamedFile::Cert.name()),
            NamedFile::ClientKey => Some(NamedFile::Key.name()),
            _ => None,
        };
        file.set_path(&mut config, name.map(|name| paths.config.join(name)));
    }
    config.cluster.join = shared
        .cluster
        .members
        .iter()
        .all(|member| member.name != node.name);
    config
        .limits
        .drain_deadline_ms
        .get_or_insert(DRAIN_DEADLINE_MS);
    config
}
