//! Network namespaces for a run. Each node, and each sidecar with its worker, has its own namespace, connected to the run's
//! bridge by a veth pair (a "cable").
//!
//! ```text
//! node a-1: 10.77.1.1 ──┐
//! node b-1: 10.77.1.2 ──┤ bridge: 10.77.0.254, and 10.77.3.N, where the emulator listens for node N
//! sidecar 1: 10.77.2.1 ─┘
//! ```
//!
//! Everything is inside a namespace that the command creates at startup (`crate::cli`), so it disappears with the last
//! process of the run, however that ends. An unplugged cable drops packets without notifying either end: established
//! connections become half-open, as when a machine loses power.

use super::process::{Process, run};
use crate::error::Error;
use pontoon_netem::Site;
use std::collections::BTreeMap;
use std::net::Ipv4Addr;
use std::path::Path;
use tokio::process::Command;

/// The name of the bridge.
const BRIDGE: &str = "pontoon";

/// The address of this process on the bridge.
pub(super) const OWN: Ipv4Addr = Ipv4Addr::new(10, 77, 0, 254);

/// The namespaces of a run, each kept alive by a process.
#[derive(Debug)]
pub struct Namespaces(BTreeMap<Site, Process>);

/// The address of a site.
pub(super) fn address(site: Site) -> Ipv4Addr {
    match site {
        Site::Node(node) => Ipv4Addr::new(10, 77, 1, node as u8 + 1),
        Site::Sidecar(sidecar) => Ipv4Addr::new(10, 77, 2, sidecar as u8 + 1),
        Site::Clients(_) => OWN,
    }
}

/// The address at which the emulator accepts connections for a node.
pub(super) fn emulated(node: usize) -> Ipv4Addr {
    Ipv4Addr::new(10, 77, 3, node as u8 + 1)
}

/// The network interface at the bridge's end of a site's cable.
fn cable(site: Site) -> String {
    match site {
        Site::Node(node) => format!("n{node}"),
        Site::Sidecar(sidecar) => format!("s{sidecar}"),
        Site::Clients(region) => format!("c{region}"),
    }
}

async fn ip(words: &str) -> Result<(), Error> {
    run(Command::new("ip").args(words.split(' '))).await
}

impl Namespaces {
    /// Creates the bridge, and a namespace for each of these sites.
    pub(super) async fn create(folder: &Path, sites: &[Site]) -> Result<Self, Error> {
        ip("link set lo up").await?;
        ip(&format!("link add name {BRIDGE} type bridge")).await?;
        ip(&format!("addr add {OWN}/16 dev {BRIDGE}")).await?;
        ip(&format!("link set {BRIDGE} up")).await?;
        let mut namespaces = BTreeMap::new();
        for site in sites {
            if let Site::Node(node) = site {
                ip(&format!("addr add {}/16 dev {BRIDGE}", emulated(*node))).await?;
            }
            namespaces.insert(*site, create(folder, *site).await?);
        }
        Ok(Self(namespaces))
    }

    /// The sites that have a namespace.
    pub fn sites(&self) -> impl Iterator<Item = Site> + '_ {
        self.0.keys().copied()
    }

    /// The command that starts a program in the namespace of a site.
    pub(super) fn launcher(&self, site: Site) -> Vec<String> {
        let process = self.0.get(&site);
        let entered = process.map(|process| format!("--net=/proc/{}/ns/net", process.pid()));
        let words = entered.map(|net| vec!["nsenter".to_owned(), net, "--".to_owned()]);
        words.unwrap_or_default()
    }

    /// Plugs in a site's cable, or unplugs it.
    pub async fn set_plugged(&self, site: Site, plugged: bool) -> Result<(), Error> {
        let state = if plugged { "up" } else { "down" };
        ip(&format!("link set {} {state}", cable(site))).await
    }

    /// Whether the kernel shows a site's cable as plugged in.
    pub async fn is_plugged(&self, site: Site) -> Result<bool, Error> {
        let words = ["-oneline", "link", "show", "up", "dev", &cable(site)];
        let shown = Command::new("ip").args(words).output().await;
        let shown = shown.map_err(|error| Error(error.to_string()))?;
        Ok(!shown.stdout.is_empty())
    }
}

/// Creates a namespace that lasts as long as the returned process.
async fn create(folder: &Path, site: Site) -> Result<Process, Error> {
    let near = cable(site);
    let name = format!("network-{}", cable(site));
    let words = [
        "--net",
        "sh",
        "-c",
        "ip link set lo up && echo up && exec cat",
    ];
    let process = Process::start(&name, folder, Path::new("unshare"), words)?;
    super::wait_for("a network namespace", async || {
        if process.log().contains("up") {
            Ok(())
        } else {
            Err(Error(process.log()))
        }
    })
    .await?;
    let pid = process.pid();
    ip(&format!(
        "link add name {near} type veth peer name eth0 netns {pid}"
    ))
    .await?;
    ip(&format!("link set {near} master {BRIDGE} up")).await?;
    let inside = format!("--net=/proc/{pid}/ns/net");
    for words in [
        format!("ip addr add {}/16 dev eth0", address(site)),
        "ip link set eth0 up".to_owned(),
    ] {
        run(Command::new("nsenter").arg(&inside).args(words.split(' '))).await?;
    }
    Ok(process)
}
