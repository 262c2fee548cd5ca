//! The flags of `pontoon init`, and their validation.

use super::config::{Node, Ports};
use super::{machine, usage};
use crate::exit::CommandError;
use pontoon_net::discovery::address::Address;
use pontoon_net::discovery::is_label;
use pontoon_schema::node_config::SurviveName;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::num::NonZeroU16;
use std::path::{Path, PathBuf};

/// The directories that the systemd unit uses.
pub(super) const SYSTEM_DIRECTORY: &str = "/etc/pontoon";
pub(super) const SYSTEM_DATA: &str = "/var/lib/pontoon";

/// The data directory of a single node with this configuration directory.
pub(super) fn data_directory(directory: &Path) -> PathBuf {
    if directory == Path::new(SYSTEM_DIRECTORY) {
        SYSTEM_DATA.into()
    } else {
        directory.join("data")
    }
}

/// The flags whose values a block already has.
const NOT_WITH_FROM: [&str; 17] = [
    "host",
    "public_ip",
    "private_ip",
    "region",
    "cluster",
    "public",
    "serve_dns",
    "survive",
    "join",
    "restore",
    "offline_ca",
    "client_port",
    "worker_port",
    "peer_port",
    "admin_port",
    "ops_port",
    "plaintext_port",
];

/// The flags of `pontoon init`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Host name or IP address by which clients and sidecars reach the node. Repeat it for several nodes, which get a directory each
    /// [default with --restore: that of the backup]
    #[arg(long, value_name = "HOST", required_unless_present_any = ["restore", "public_ip", "function_domain", "from"])]
    host: Vec<String>,
    /// Address that the node advertises, also if it is behind NAT; --host is then the cluster's name. Other nodes use it too, unless
    /// there is a --private-ip. Without --host, it changes the existing node in --dir, and reloads it
    #[arg(long, value_name = "IP")]
    pub(super) public_ip: Option<IpAddr>,
    /// Address on which the node listens for other nodes and operators, one for each --host [default: loopback for a single node,
    /// else the host if it is a private IP address]
    #[arg(long, value_name = "IP")]
    private_ip: Vec<IpAddr>,
    /// Region of all nodes, or one for each --host [default: "default"; with --join or --restore, that of the existing node]
    #[arg(long, value_name = "NAME")]
    region: Vec<String>,
    /// Name of the cluster, and of its context
    #[arg(long, value_name = "NAME", default_value = "main")]
    pub(super) cluster: String,
    /// Directory for the files [default: /etc/pontoon for root and a single node, else ./pontoon-CLUSTER]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    #[command(flatten)]
    pub(super) public: super::public::Flags,
    /// Make the node a name server of the cluster's name, which leads clients to the nearest region. Further nodes inherit that
    #[arg(long, requires = "public_ip", conflicts_with_all = ["join", "restore"])]
    pub(super) serve_dns: bool,
    /// Failure that the sessions of each region must survive [default: region]
    #[arg(long, value_name = "FAILURE", conflicts_with_all = ["join", "restore"])]
    pub(super) survive: Option<SurviveName>,
    /// Start the node, and wait until it is ready. For /etc/pontoon under systemd it becomes a service; otherwise it runs in the
    /// background
    #[arg(long, conflicts_with = "join")]
    pub(super) start: bool,
    /// Prepare additional nodes for the cluster that was set up in --dir
    #[arg(long)]
    pub(super) join: bool,
    /// With --join: print the new node's files as one block for --from. The block holds secrets, and never expires
    #[arg(long, requires = "join")]
    pub(super) print: bool,
    /// Set up this machine's node from a block of --print in a file, or on standard input with -
    #[arg(long, value_name = "FILE", conflicts_with_all = NOT_WITH_FROM)]
    pub(super) from: Option<PathBuf>,
    /// With --join: name of the node, to replace a dead one under its own name [default: node-N, with the next number]
    #[arg(long, value_name = "NAME", requires = "join")]
    pub(super) name: Option<String>,
    /// Create a one-node cluster from a file of `pontoon backup`, or from standard input with -
    #[arg(long, value_name = "FILE", conflicts_with_all = ["join", "cluster"])]
    pub(super) restore: Option<PathBuf>,
    /// Give the nodes no copy of the CA's key; you must then renew their certificates each year
    #[arg(long)]
    pub(super) offline_ca: bool,
    /// TLS port for clients. With --join or --restore, all ports default to those of the existing node [default: 10443; 443 with --acme]
    #[arg(long, value_name = "PORT")]
    client_port: Option<NonZeroU16>,
    /// Port for sidecars [default: 10086]
    #[arg(long, value_name = "PORT")]
    worker_port: Option<NonZeroU16>,
    /// Port for other nodes [default: 10085]
    #[arg(long, value_name = "PORT")]
    peer_port: Option<NonZeroU16>,
    /// Port of the admin API [default: 10080]
    #[arg(long, value_name = "PORT")]
    admin_port: Option<NonZeroU16>,
    /// Port of probes, metrics and the console [default: 10083]
    #[arg(long, value_name = "PORT")]
    ops_port: Option<NonZeroU16>,
    /// Port for clients on the node's own machine, without TLS [default: 10081]
    #[arg(long, value_name = "PORT")]
    plaintext_port: Option<NonZeroU16>,
}

/// The values of the flags that are not given.
#[derive(Default)]
pub(super) struct Defaults {
    /// The number in the first node's name; 0 stands for 1.
    pub(super) first: usize,
    pub(super) name: Option<String>,
    pub(super) host: Option<String>,
    pub(super) public_ip: Option<IpAddr>,
    pub(super) private_ip: Option<IpAddr>,
    pub(super) region: Option<String>,
    pub(super) ports: Ports,
}

impl Options {
    /// The absolute path of the directory for the files.
    pub(super) fn directory(&self) -> Result<PathBuf, CommandError> {
        check_label("--cluster", &self.cluster)?;
        let system = Path::new(SYSTEM_DIRECTORY);
        let local = PathBuf::from(format!("pontoon-{}", self.cluster));
        let is_system = if self.join || self.changes_node() {
            !local.exists() && system.join("node.toml").exists()
        } else {
            self.host.len() <= 1 && rustix::process::geteuid().is_root()
        };
        let default = if is_system { system } else { &local };
        let directory = std::path::absolute(self.dir.as_deref().unwrap_or(default));
        let directory = directory.map_err(|error| usage(format!("--dir: {error}")))?;
        match directory.to_str() {
            Some(_) => Ok(directory),
            None => Err(usage(
                "--dir: the path must be UTF-8, because the configuration contains it".to_owned(),
            )),
        }
    }

    pub(super) fn changes_node(&self) -> bool {
        (self.public_ip.is_some() || self.public.function_domain.is_some())
            && self.host.is_empty()
            && !self.join
            && self.restore.is_none()
    }

    /// Validates the flags that change an existing node, and returns its new public address, if it gets one.
    pub(super) fn new_address(&self) -> Result<Option<IpAddr>, CommandError> {
        let ports = [
            self.client_port,
            self.worker_port,
            self.peer_port,
            self.admin_port,
            self.ops_port,
            self.plaintext_port,
        ];
        if !self.region.is_empty()
            || self.public.acme.is_some()
            || self.public_ip.is_none() && !self.private_ip.is_empty()
            || self.survive.is_some()
            || self.offline_ca
            || ports.iter().any(Option::is_some)
        {
            return Err(usage(
                "--host is missing: without it, init changes the existing node in --dir, and takes only --function-domain, and --public-ip with --private-ip and --serve-dns".to_owned(),
            ));
        }
        self.public_ip.map(check_public_ip).transpose()
    }

    /// The `--private-ip` of an existing node.
    pub(super) fn single_private_ip(&self) -> Result<Option<IpAddr>, CommandError> {
        match self.private_ip[..] {
            [] => Ok(None),
            [ip] if !ip.is_unspecified() && machine::has_address(ip) => Ok(Some(ip)),
            _ => Err(usage(
                "--private-ip must be given once, with an address of this machine".to_owned(),
            )),
        }
    }

    /// The cluster's name, which `--host` is beside `--public-ip`.
    pub(super) fn cluster_host(&self) -> Result<Option<String>, CommandError> {
        let (Some(ip), Some(host)) = (self.public_ip, self.host.first()) else {
            return Ok(None);
        };
        let host = parse_host(host)?;
        match host.parse::<IpAddr>() {
            Err(_) if self.host.len() == 1 => Ok(Some(host)),
            Ok(same) if same == ip && self.host.len() == 1 => Ok(None),
            _ => Err(usage(
                "--host must be given once with --public-ip, as the cluster's DNS name".to_owned(),
            )),
        }
    }

    /// Rejects another name for an existing cluster.
    pub(super) fn check_cluster_host(&self, existing: Option<&String>) -> Result<(), CommandError> {
        match self.cluster_host()? {
            Some(given) if Some(&given) != existing => Err(usage(format!(
                "--host {given} is not the cluster's name: omit it, because the node advertises its --public-ip"
            ))),
            _ => Ok(()),
        }
    }

    fn ports(&self, usual: Ports) -> Result<Ports, CommandError> {
        let mut taken = BTreeSet::new();
        let mut port = |name: &str, given: Option<NonZeroU16>, usual| {
            let port = given.map_or(usual, NonZeroU16::get);
            let twice = || {
                usage(format!(
                    "--{name}-port {port} is also another listener's port: give each its own"
                ))
            };
            taken.insert(port).then_some(port).ok_or_else(twice)
        };
        Ok(Ports {
            client_tls: port("client", self.client_port, usual.client_tls)?,
            worker: port("worker", self.worker_port, usual.worker)?,
            peer: port("peer", self.peer_port, usual.peer)?,
            admin: port("admin", self.admin_port, usual.admin)?,
            ops: port("ops", self.ops_port, usual.ops)?,
            plaintext: port("plaintext", self.plaintext_port, usual.plaintext)?,
        })
    }

    /// The nodes to set up: at least one.
    pub(super) fn nodes(&self, defaults: &Defaults) -> Result<Vec<Node>, CommandError> {
        let public_ip = self
            .public_ip
            .or(defaults.public_ip.filter(|_| self.host.is_empty()));
        let hosts = match public_ip {
            Some(ip) => vec![check_public_ip(ip)?.to_string()],
            None if self.host.is_empty() => Vec::from_iter(defaults.host.clone()),
            None => self.host.clone(),
        };
        let count = hosts.len();
        let name = self.name.as_ref().or(defaults.name.as_ref());
        let is_single = count == 1 && !self.join;
        if count != 1 && (name.is_some() || self.restore.is_some()) {
            return Err(usage(
                "--host must be given once with --name or --restore".to_owned(),
            ));
        }
        if count != 1 && self.print {
            return Err(usage(
                "--print writes the block of one node: give one --host".to_owned(),
            ));
        }
        name.iter()
            .try_for_each(|name| check_label("--name", name))?;
        if self.start && !is_single {
            return Err(usage(
                "--start starts a node on this machine: omit it, or give one --host".to_owned(),
            ));
        }
        if ![0, count].contains(&self.private_ip.len())
            || ![0, 1, count].contains(&self.region.len())
        {
            return Err(usage(format!(
                "--private-ip and --region must be given once for each --host, {count} times; one --region may apply to all"
            )));
        }
        let mut nodes = Vec::new();
        let mut taken = BTreeSet::new();
        for (index, host) in hosts.into_iter().enumerate() {
            let host = parse_host(&host)?;
            let region = self
                .region
                .get(index)
                .or(self.region.first())
                .or(defaults.region.as_ref());
            let region = region.map_or("default", String::as_str);
            check_label("--region", region)?;
            let private_ip = match self.private_ip.get(index) {
                Some(ip) => *ip,
                None if is_single || public_ip.is_some() => defaults.private_ip.unwrap_or(Ipv4Addr::LOCALHOST.into()),
                None => host.parse().ok().filter(is_private).ok_or_else(|| {
                    usage(format!(
                        "--private-ip is missing: {host} is not a private IP address, so give the address at which the other nodes reach it"
                    ))
                })?,
            };
            if private_ip.is_unspecified() || !taken.insert(private_ip) {
                return Err(usage(format!(
                    "--private-ip {private_ip} must be an address of exactly one node"
                )));
            }
            nodes.push(Node {
                name: name
                    .cloned()
                    .unwrap_or_else(|| format!("node-{}", defaults.first.max(1) + index)),
                ports: self.ports(defaults.ports)?,
                region: region.to_owned(),
                public_peer: public_ip
                    .filter(|_| self.private_ip.is_empty() && private_ip.is_loopback()),
                host,
                private_ip,
            });
        }
        Ok(nodes)
    }
}

/// A host name in lower case, or an IP address without brackets.
fn parse_host(text: &str) -> Result<String, CommandError> {
    let host = text
        .trim_start_matches('[')
        .trim_end_matches([']', '.'])
        .to_ascii_lowercase();
    let is_valid = match host.parse::<IpAddr>() {
        Ok(ip) => !ip.is_unspecified(),
        Err(_) => {
            matches!(format!("{host}:1").parse(), Ok(Address::Host(..)))
                && host.split('.').all(is_label)
        }
    };
    if is_valid {
        Ok(host)
    } else {
        Err(usage(format!(
            "--host {text:?} is not a host name or an IP address: write it without scheme and port, such as gw.example.com"
        )))
    }
}

fn check_public_ip(ip: IpAddr) -> Result<IpAddr, CommandError> {
    if ip.is_unspecified() || ip.is_multicast() {
        return Err(usage(format!(
            "--public-ip {ip} must be the address at which clients reach this one server"
        )));
    }
    Ok(ip.to_canonical())
}

fn is_private(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback(),
    }
}

fn check_label(flag: &str, text: &str) -> Result<(), CommandError> {
    if is_label(text) {
        Ok(())
    } else {
        Err(usage(format!(
            "{flag} {text:?} is not a DNS label: use a-z, 0-9 and inner hyphens, at most 63 characters"
        )))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;

    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        options: Options,
    }

    fn nodes(flags: &str) -> Result<Vec<Node>, CommandError> {
        let words = ["init"].into_iter().chain(flags.split(' '));
        Command::parse_from(words)
            .options
            .nodes(&Defaults::default())
    }

    #[test]
    fn only_private_addresses_are_defaults_for_the_admin_port() {
        let urls =
            |flags| -> Vec<String> { nodes(flags).unwrap().iter().map(Node::admin_url).collect() };
        assert_eq!(urls("--host GW.example.com."), ["https://127.0.0.1:10080"]);
        assert_eq!(
            urls("--host 10.0.0.1 --host [fd00::2]"),
            ["https://10.0.0.1:10080", "https://[fd00::2]:10080"]
        );
    }

    /// Proves O-INI-1.
    #[test]
    fn o_ini_1_peers_use_the_public_address_unless_there_is_a_private_one() {
        for (flags, peer, admin) in [
            (
                "--host gw.test --public-ip 192.0.2.1",
                "192.0.2.1:10085",
                "127.0.0.1",
            ),
            (
                "--join --public-ip 2001:db8::1",
                "[2001:db8::1]:10085",
                "127.0.0.1",
            ),
            (
                "--join --public-ip 192.0.2.1 --private-ip 10.0.0.1",
                "10.0.0.1:10085",
                "10.0.0.1",
            ),
        ] {
            let node = &nodes(flags).unwrap()[0];
            assert_eq!(node.member().peer, peer);
            assert_eq!(node.admin_url(), format!("https://{admin}:10080"));
        }
    }

    #[test]
    fn each_invalid_flag_is_named() {
        for (flag, flags) in [
            ("--host", "--host https://gw.example.com"),
            ("--host", "--host gw.example.com:443"),
            ("--host", "--host a\"b"),
            ("--host", "--host 0.0.0.0"),
            ("--region", "--host a --region EU"),
            ("--start", "--host 10.0.0.1 --host 10.0.0.2 --start"),
            ("--private-ip", "--host 198.51.100.1 --host 198.51.100.2"),
            ("--private-ip", "--host 10.0.0.1 --host 10.0.0.1"),
            ("--private-ip", "--host a --host b --private-ip 10.0.0.1"),
            ("--private-ip", "--host a --join"),
            ("--admin-port", "--host a --client-port 10080"),
            (
                "--host",
                "--host 10.0.0.1 --host 10.0.0.2 --join --name one",
            ),
            ("--name", "--host 10.0.0.1 --join --name ../one"),
            ("--public-ip", "--host a --public-ip 0.0.0.0"),
            ("--print", "--host 10.0.0.1 --host 10.0.0.2 --join --print"),
        ] {
            let failure = nodes(flags).unwrap_err();
            assert!(failure.text.starts_with(flag), "{flags}: {failure}");
        }
    }
}
