//! The flags of `pontoon init`, and their validation.

use super::config::Node;
use crate::exit::{Code, Failure};
use pontoon_net::discovery::address::Address;
use pontoon_net::discovery::is_label;
use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};

/// The directories that the systemd unit uses.
pub(super) const SYSTEM_DIRECTORY: &str = "/etc/pontoon";
pub(super) const SYSTEM_DATA: &str = "/var/lib/pontoon";

/// The flags of `pontoon init`.
#[derive(Clone, Debug, clap::Args)]
pub struct Options {
    /// Host name or IP address by which clients and sidecars reach the node. Repeat it for several nodes, which get a directory each
    #[arg(long, value_name = "HOST", required = true)]
    host: Vec<String>,
    /// Address on which the node listens for other nodes and operators, one for each --host [default: loopback for a single node,
    /// else the host if it is a private IP address]
    #[arg(long, value_name = "IP")]
    private_ip: Vec<IpAddr>,
    /// Region of all nodes, or one for each --host [default: "default"; with --join, that of the first node]
    #[arg(long, value_name = "NAME")]
    pub(super) region: Vec<String>,
    /// Name of the cluster, and of its context
    #[arg(long, value_name = "NAME", default_value = "main")]
    pub(super) cluster: String,
    /// Directory for the files [default: /etc/pontoon for root and a single node, else ./pontoon-CLUSTER]
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
    /// Start the node, with systemd if the unit is installed, otherwise in the background, and wait until it is ready
    #[arg(long, conflicts_with = "join")]
    pub(super) start: bool,
    /// Prepare additional nodes for the cluster that was set up in --dir
    #[arg(long)]
    pub(super) join: bool,
}

impl Options {
    /// The absolute path of the directory for the files.
    pub(super) fn directory(&self) -> Result<PathBuf, Failure> {
        check_label("--cluster", &self.cluster)?;
        let (system, local) = (
            Path::new(SYSTEM_DIRECTORY),
            PathBuf::from(format!("pontoon-{}", self.cluster)),
        );
        let is_system = match self.join {
            true => !local.exists() && system.join("ca").exists(),
            false => self.host.len() == 1 && rustix::process::geteuid().is_root(),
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

    /// The nodes, named from `node-{first}` on.
    pub(super) fn nodes(&self, first: usize) -> Result<Vec<Node>, Failure> {
        let count = self.host.len();
        let is_single = count == 1 && !self.join;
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
        let (mut nodes, mut taken) = (Vec::new(), BTreeSet::new());
        for (index, host) in self.host.iter().enumerate() {
            let host = parse_host(host)?;
            let region = self.region.get(index).or(self.region.first());
            let region = region.map_or("default", String::as_str);
            check_label("--region", region)?;
            let private_ip = match self.private_ip.get(index) {
                Some(ip) => *ip,
                None if is_single => Ipv4Addr::LOCALHOST.into(),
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
                name: format!("node-{}", first + index),
                region: region.to_owned(),
                host,
                private_ip,
            });
        }
        Ok(nodes)
    }
}

/// A host name in lower case, or an IP address without brackets.
fn parse_host(text: &str) -> Result<String, Failure> {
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
    match is_valid {
        true => Ok(host),
        false => Err(usage(format!(
            "--host {text:?} is not a host name or an IP address: write it without scheme and port, such as gw.example.com"
        ))),
    }
}

fn is_private(ip: &IpAddr) -> bool {
    match ip {
        IpAddr::V4(ip) => ip.is_private() || ip.is_loopback(),
        IpAddr::V6(ip) => ip.is_unique_local() || ip.is_loopback(),
    }
}

fn check_label(flag: &str, text: &str) -> Result<(), Failure> {
    match is_label(text) {
        true => Ok(()),
        false => Err(usage(format!(
            "{flag} {text:?} is not a DNS label: use a-z, 0-9 and inner hyphens, at most 63 characters"
        ))),
    }
}

fn usage(text: String) -> Failure {
    Failure::new(Code::Usage, text)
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

    fn nodes(flags: &str) -> Result<Vec<Node>, Failure> {
        let words = ["init"].into_iter().chain(flags.split(' '));
        Command::parse_from(words).options.nodes(1)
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
        ] {
            let failure = nodes(flags).unwrap_err();
            assert!(failure.text.starts_with(flag), "{flags}: {failure}");
        }
    }
}
