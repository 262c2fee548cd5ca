//! Configures and starts the nodes of a multi-region cluster: their addresses, DNS names, certificates, and the link emulator
//! in front of each.
//!
//! At the emulator, each node has its own loopback address and all nodes use the same ports. So a name that resolves to
//! another node's address really reaches that node.

use super::admin::{self, Admin};
use super::certificates::{Certificates, VALID_FOR};
use super::config::{self, SharedConfig};
use super::dns::{self, DnsServer};
use super::folder::Folder;
use super::namespaces::{self, Namespaces};
use super::plan::Plan;
use super::process::Process;
use super::{CONNECT_WITHIN, channel};
use crate::error::Error;
use crate::net::{Ports, local};
use pontoon::config::raw::{Listen, Member, Raw};
use pontoon_netem::Site;
use pontoon_netem::emulator::Emulator;
use std::ffi::OsStr;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use tokio::task::JoinSet;
use tonic::transport::{Channel, Endpoint};

/// The name of the cluster.
const CLUSTER: &str = "chaos";

/// A node.
#[derive(Debug)]
pub struct Node {
    /// Its name, such as `us-east-1`.
    pub name: String,
    /// The index of its region.
    pub region: usize,
    /// Its process, which runs, is paused, or has ended.
    pub process: Process,
    /// The emulator's ports for clients, one for the clients of each region.
    pub client_ports: Vec<u16>,
    /// Its own listeners, behind the emulator.
    pub listen: Listen,
    /// The address that sidecars dial.
    pub(super) worker: String,
    pub(super) admin: Admin,
}

/// The address at which the emulator accepts connections for a node.
pub(super) fn address(node: usize, namespaces: bool) -> Ipv4Addr {
    if namespaces {
        namespaces::emulated(node)
    } else {
        Ipv4Addr::new(127, 1, 0, node as u8 + 1)
    }
}

/// Creates a network namespace for each node and each sidecar, if the plan has them.
pub(super) async fn create_namespaces(
    plan: &Plan,
    folder: &Path,
) -> Result<Option<Namespaces>, Error> {
    if !plan.namespaces {
        return Ok(None);
    }
    let nodes: usize = plan.regions.iter().map(|region| region.nodes).sum();
    let workers: usize = plan.regions.iter().map(|region| region.workers).sum();
    let sites = (0..nodes).map(Site::Node);
    let sites = sites.chain((0..workers).map(Site::Sidecar));
    let sites: Vec<Site> = sites.collect();
    Namespaces::create(folder, &sites).await.map(Some)
}

/// Starts the DNS server of the nodes' names, if the plan has one.
pub(super) async fn start_dns(plan: &Plan) -> Result<Option<DnsServer>, Error> {
    let hosts = plan.nodes().into_iter().enumerate();
    let hosts = hosts.map(|(number, (name, _))| (name, address(number, plan.namespaces)));
    let at = if plan.namespaces {
        namespaces::OWN
    } else {
        Ipv4Addr::LOCALHOST
    };
    if plan.names {
        DnsServer::start(hosts.collect(), at).await.map(Some)
    } else {
        Ok(None)
    }
}

/// Issues the nodes' certificates, if the plan has any.
pub(super) fn issue_certificates(
    plan: &Plan,
    folder: &Path,
) -> Result<Option<Certificates>, Error> {
    if !plan.tls {
        return Ok(None);
    }
    let certificates = Certificates::new(folder, CLUSTER)?;
    for (number, (name, _)) in plan.nodes().iter().enumerate() {
        let at = IpAddr::V4(address(number, plan.namespaces));
        certificates.issue(name, at, VALID_FOR)?;
    }
    Ok(Some(certificates))
}

/// Everything that the nodes of a cluster share.
pub(super) struct Setup<'a> {
    pub(super) plan: &'a Plan,
    pub(super) folder: &'a Folder,
    pub(super) emulator: &'a Emulator,
    pub(super) dns: Option<&'a DnsServer>,
    pub(super) certificates: Option<&'a Certificates>,
}

impl Setup<'_> {
    /// Writes the nodes' configurations, and starts each with `start`. Returns the cluster's id as well.
    pub(super) async fn start_nodes(
        &self,
        tasks: &mut JoinSet<()>,
        start: impl Fn(usize, &str) -> Result<Process, Error>,
    ) -> Result<([u8; 16], Vec<Node>), Error> {
        let mut ports = Ports::default();
        let emulated = (ports.take()?, ports.take()?);
        let nodes = self.plan.nodes();
        let listeners =
            (0..nodes.len()).map(|number| config::listeners(&mut ports, self.own_address(number)));
        let listeners = listeners.collect::<Result<Vec<_>, _>>()?;
        // The peer address and the worker address that others dial.
        let advertised = |number: usize| match &self.plan.direct {
            None => {
                let dialed = |port| self.dialed(number, &nodes[number].0, port);
                (dialed(emulated.0), dialed(emulated.1))
            }
            Some(direct) => {
                let worker = if direct.relayed {
                    number.max(1)
                } else {
                    number
                };
                (
                    listeners[number].peer.to_string(),
                    listeners[worker].worker.to_string(),
                )
            }
        };
        let members = nodes
            .iter()
            .enumerate()
            .map(|(number, (name, region))| Member {
                name: name.clone(),
                region: self.plan.regions[*region].name.clone(),
                peer: advertised(number).0,
            });
        let mut shared = SharedConfig::new(self.folder.path(), CLUSTER, members.collect())?;
        shared.cluster.node_lost_after_ms = self.plan.node_lost_after.as_millis() as u64;
        let mut started = Vec::new();
        for (number, ((name, region), listen)) in nodes.iter().zip(&listeners).enumerate() {
            let mut config = shared.node(&shared.cluster.members[number], listen.clone());
            let (peer, worker) = advertised(number);
            config.advertise.peer = Some(peer);
            config.advertise.worker = Some(worker.clone());
            self.secure(&mut config);
            let client_ports = match &self.plan.direct {
                None => {
                    self.emulate(number, listen, emulated, &mut ports, tasks)
                        .await?
                }
                Some(direct) => {
                    config.cluster.timing = direct.timing();
                    config.limits = direct.limits.clone();
                    config.tls = direct.tls.clone();
                    config.log = direct.log.clone();
                    vec![listen.client.port(); self.plan.regions.len()]
                }
            };
            config::save(self.folder.path(), &config)?;
            let process = start(number, name)?;
            self.emulator
                .assign_process(process.pid(), Site::Node(number));
            started.push(Node {
                name: name.clone(),
                region: *region,
                process,
                client_ports,
                listen: listen.clone(),
                worker,
                admin: admin::client(self.admin_channel(name, listen.admin)?, &shared.admin_token),
            });
        }
        Ok((shared.cluster_id(), started))
    }

    /// Puts the emulator in front of a node, and returns its port for the clients of each region.
    async fn emulate(
        &self,
        number: usize,
        listen: &Listen,
        (peer, worker): (u16, u16),
        ports: &mut Ports,
        tasks: &mut JoinSet<()>,
    ) -> Result<Vec<u16>, Error> {
        let at = address(number, self.plan.namespaces);
        let mut forwards = vec![
            ((at, peer).into(), None, listen.peer),
            ((at, worker).into(), None, listen.worker),
        ];
        let mut client_ports = Vec::new();
        for region in 0..self.plan.regions.len() {
            let port = ports.take()?;
            forwards.push((local(port), Some(Site::Clients(region)), listen.client));
            client_ports.push(port);
        }
        for (near, from, target) in forwards {
            let listening = self
                .emulator
                .listen(near, from, Site::Node(number), target, tasks);
            listening.await.map_err(|error| Error(error.to_string()))?;
        }
        Ok(client_ports)
    }

    /// The address that others dial to reach a node's port.
    fn dialed(&self, node: usize, name: &str, port: u16) -> String {
        match self.dns {
            Some(_) => format!("{}:{port}", dns::host_name(name)),
            None => SocketAddr::from((address(node, self.plan.namespaces), port)).to_string(),
        }
    }

    /// The address at which a node itself listens.
    fn own_address(&self, node: usize) -> IpAddr {
        IpAddr::V4(if self.plan.namespaces {
            namespaces::address(Site::Node(node))
        } else {
            Ipv4Addr::LOCALHOST
        })
    }

    /// Configures a node's DNS servers and TLS.
    fn secure(&self, config: &mut Raw) {
        config.dns.servers = self.dns.iter().map(|dns| dns.address()).collect();
        if let Some(certificates) = self.certificates {
            config.tls = certificates.config(&config.name);
            config.tls.client_cert_file = config.tls.cert_file.clone();
            config.tls.client_key_file = config.tls.key_file.clone();
        }
        // A node rejects cleartext on addresses other than loopback, which a name may resolve to, unless `insecure` is set.
        let beyond_loopback = self.dns.is_some() || self.plan.namespaces;
        config.insecure = beyond_loopback && (self.certificates.is_none() || self.plan.namespaces);
    }

    fn admin_channel(&self, node: &str, at: SocketAddr) -> Result<Channel, Error> {
        let Some(certificates) = self.certificates else {
            return channel(at);
        };
        let endpoint = Endpoint::from_shared(format!("https://{at}"));
        let endpoint =
            endpoint.and_then(|endpoint| endpoint.tls_config(certificates.trust_for(node)));
        let endpoint = endpoint.map_err(|error| Error(error.to_string()))?;
        Ok(endpoint.connect_timeout(CONNECT_WITHIN).connect_lazy())
    }
}

/// Starts a node with its configuration file. `launcher` is a command prefix, and `environment` has additional variables.
pub(super) fn start_node(
    folder: &Folder,
    program: &Path,
    name: &str,
    launcher: &[String],
    environment: &[(&str, String)],
) -> Result<Process, Error> {
    let config = config::path(folder.path(), name);
    let arguments = ["node", "--exit-with-stdin", "--config"].map(OsStr::new);
    let arguments = arguments.into_iter().chain([config.as_os_str()]);
    let program = (launcher, program);
    Process::start_with(name, folder.path(), program, arguments, environment)
}
