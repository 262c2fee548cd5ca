//! The layout of a development cluster: its processes, with their names, files, configuration and arguments.
//!
//! Everything here is a pure function of the options and the saved state, so the same data directory yields the same
//! cluster.

use pontoon_ctl::cert;
use pontoon_net::text::shell_word;
use pontoon_schema::node_config::{
    Advertise, Clients, Cluster, DnsService, Limits, Listen, Member, Raw, TimingName, Tls,
};
use serde::{Deserialize, Serialize};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};

/// The regions of a development cluster, the nearest to the user first.
pub(super) const REGIONS: [&str; 3] = ["us-east", "us-west", "eu-central"];

/// The cluster's name.
pub(super) const CLUSTER: &str = "dev";

/// The DNS zone that the nodes serve. `test` is reserved (RFC 6761 6.2).
pub(super) const ZONE: &str = "dev.pontoon.test";

/// The size of a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Size {
    pub(super) nodes_per_region: u32,
    pub(super) workers_per_region: u32,
    /// Sessions per worker.
    pub(super) slots: u32,
}

/// A node, with its region and ports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Node {
    pub(super) name: String,
    pub(super) region: String,
    pub(super) listen: Ports,
}

/// A worker with the sidecar beside it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Worker {
    pub(super) name: String,
    pub(super) sidecar: String,
    pub(super) region: String,
    pub(super) address: SocketAddr,
}

/// A node's listeners, on loopback.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Ports {
    pub(super) client: u16,
    /// Used only with TLS. 0 in older saved state, in which case a port is assigned.
    #[serde(default)]
    pub(super) client_tls: u16,
    pub(super) worker: u16,
    pub(super) peer: u16,
    pub(super) admin: u16,
    pub(super) ops: u16,
    /// For both TCP and UDP. 0 in older saved state, in which case a port is assigned.
    #[serde(default)]
    pub(super) dns: u16,
}

/// The well-known default ports.
pub(super) const DEFAULT_PORTS: Ports = Ports {
    client: 10081,
    client_tls: 10443,
    worker: 10086,
    peer: 10085,
    admin: 10080,
    ops: 10083,
    dns: 10053,
};

/// The distance between the default ports of two regions.
const REGION_PORT_STEP: u16 = 100;

impl Ports {
    /// The default ports of a node. Only the first node of each region has any.
    pub(super) fn default_of(node: &str) -> Option<Self> {
        let region = node.strip_suffix("-1")?;
        let (_, index) = REGIONS
            .into_iter()
            .zip(0..)
            .find(|(name, _)| *name == region)?;
        let offset = REGION_PORT_STEP * index;
        Some(Self {
            client: DEFAULT_PORTS.client + offset,
            client_tls: DEFAULT_PORTS.client_tls + offset,
            worker: DEFAULT_PORTS.worker + offset,
            peer: DEFAULT_PORTS.peer + offset,
            admin: DEFAULT_PORTS.admin + offset,
            ops: DEFAULT_PORTS.ops + offset,
            dns: DEFAULT_PORTS.dns + offset,
        })
    }

    /// Each port with what it is for.
    pub(super) fn all(self) -> [(&'static str, u16); 7] {
        [
            ("clients", self.client),
            ("clients over TLS", self.client_tls),
            ("sidecars", self.worker),
            ("peers", self.peer),
            ("the admin API", self.admin),
            ("ops", self.ops),
            ("DNS queries", self.dns),
        ]
    }

    /// Takes each port from `free`.
    pub(super) fn take<E>(mut free: impl FnMut() -> Result<u16, E>) -> Result<Self, E> {
        Ok(Self {
            client: free()?,
            client_tls: free()?,
            worker: free()?,
            peer: free()?,
            admin: free()?,
            ops: free()?,
            dns: free()?,
        })
    }
}

/// The address of `port` on 127.0.0.1.
pub(super) fn local(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// The nodes' names with their regions, in the order of their numbers.
pub(super) fn node_names(size: Size) -> Vec<(String, String)> {
    names(size.nodes_per_region, |region, number| {
        format!("{region}-{number}")
    })
}

/// The workers' names with their regions.
pub(super) fn worker_names(size: Size) -> Vec<(String, String)> {
    names(size.workers_per_region, |region, number| {
        format!("{region}-worker-{number}")
    })
}

fn names(per_region: u32, name: impl Fn(&str, u32) -> String) -> Vec<(String, String)> {
    REGIONS
        .iter()
        .flat_map(|region| (1..=per_region).map(move |number| (*region, number)))
        .map(|(region, number)| (name(region, number), region.to_owned()))
        .collect()
}

/// The name of the sidecar beside a worker.
pub(super) fn sidecar_name(worker: &str) -> String {
    worker.replace("-worker-", "-sidecar-")
}

/// The paths in a data directory.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) root: PathBuf,
    /// Whether this run uses TLS.
    pub(super) tls: bool,
    /// Whether latency or loss between regions is emulated.
    pub(super) is_emulated: bool,
}

impl Layout {
    pub(super) fn config(&self, node: &str) -> PathBuf {
        self.root.join("config").join(format!("{node}.toml"))
    }
    pub(super) fn script(&self, process: &str) -> PathBuf {
        self.root.join("run").join(process)
    }
    pub(super) fn log(&self, process: &str) -> PathBuf {
        self.root.join("logs").join(format!("{process}.log"))
    }
    pub(super) fn node_data(&self, node: &str) -> PathBuf {
        self.root.join("nodes").join(node)
    }
    pub(super) fn join_token(&self) -> PathBuf {
        self.root.join("secrets").join("join-token")
    }
    pub(super) fn worker_key(&self) -> PathBuf {
        self.root.join("secrets").join("worker-key")
    }
    pub(super) fn saved(&self) -> PathBuf {
        self.root.join("secrets").join("dev.json")
    }
    pub(super) fn certificates(&self) -> PathBuf {
        self.root.join("tls")
    }
    /// The CA file, when this run uses TLS.
    pub(super) fn ca_file(&self) -> Option<PathBuf> {
        self.tls.then(|| self.certificates().join("ca.pem"))
    }
    /// The file that holds the path of the running cluster's control socket.
    pub(super) fn control(&self) -> PathBuf {
        self.root.join("control")
    }
}

/// A node's own address behind the link emulator, which has the same port on 127.0.0.1.
pub(super) fn hidden(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 2], port))
}

/// Browsers resolve all hosts under `localhost` to loopback.
const FUNCTION_DOMAIN: &str = "pontoon.localhost";

/// One node's configuration file.
pub(super) fn config(
    layout: &Layout,
    node: &Node,
    nodes: &[Node],
    admin_token_sha256: &str,
) -> Result<String, toml::ser::Error> {
    let listen = node.listen;
    // With emulation, a node advertises the emulator's address, and listens behind it.
    let (behind, advertise) = if layout.is_emulated {
        let advertise = Advertise {
            worker: Some(local(listen.worker).to_string()),
            peer: Some(local(listen.peer).to_string()),
            ..Advertise::default()
        };
        (hidden as fn(u16) -> SocketAddr, advertise)
    } else {
        (local as fn(u16) -> SocketAddr, Advertise::default())
    };
    let tls = if layout.tls {
        let files = cert::files(&layout.certificates(), &node.name);
        Tls {
            ca_key_file: None,
            ca_file: Some(files.ca),
            cert_file: Some(files.cert.clone()),
            key_file: Some(files.key.clone()),
            client_cert_file: Some(files.cert),
            client_key_file: Some(files.key),
        }
    } else {
        Tls::default()
    };
    let members = nodes.iter().map(member).collect();
    let cluster = Cluster {
        admin_token_sha256: Some(admin_token_sha256.to_owned()),
        timing: TimingName::Wan,
        ..Cluster::new(CLUSTER, layout.join_token(), members)
    };
    let raw = Raw {
        dns_service: DnsService {
            listen: Some(local(listen.dns)),
            zone: Some(ZONE.to_owned()),
            name_servers: nodes.iter().map(server).collect(),
            ..DnsService::default()
        },
        listen: Listen {
            client: local(listen.client),
            client_tls: local(listen.client_tls),
            worker: behind(listen.worker),
            peer: behind(listen.peer),
            admin: local(listen.admin),
            ops: local(listen.ops),
            ..Listen::default()
        },
        advertise,
        tls,
        clients: Clients {
            function_domain: Some(FUNCTION_DOMAIN.to_owned()),
            ..Clients::default()
        },
        limits: Limits {
            // In development, a node should stop immediately.
            drain_notice_ms: Some(0),
            ..Limits::default()
        },
        ..Raw::new(&member(node), layout.node_data(&node.name), cluster)
    };
    toml::to_string(&raw)
}

fn member(node: &Node) -> Member {
    Member {
        name: node.name.clone(),
        region: node.region.clone(),
        peer: local(node.listen.peer).to_string(),
    }
}

/// A node's host name as a name server of the zone.
fn server(node: &Node) -> String {
    format!("{}.client.{ZONE}", node.name)
}

/// A node's command-line arguments.
pub(super) fn node_arguments(layout: &Layout, node: &Node) -> Vec<String> {
    vec![
        "node".to_owned(),
        "--config".to_owned(),
        text(&layout.config(&node.name)),
    ]
}

/// A demo worker's command-line arguments.
pub(super) fn worker_arguments(worker: &Worker) -> Vec<String> {
    [
        "demo-worker",
        "--listen",
        &worker.address.to_string(),
        "--name",
        &worker.name,
    ]
    .map(str::to_owned)
    .to_vec()
}

/// A sidecar's command-line arguments. It prefers nodes of its own region, so those come first.
pub(super) fn sidecar_arguments(layout: &Layout, worker: &Worker, nodes: &[Node]) -> Vec<String> {
    let (own, others): (Vec<_>, Vec<_>) =
        nodes.iter().partition(|node| node.region == worker.region);
    let mut arguments = vec!["sidecar".to_owned()];
    let mut put = |flag: &str, value: String| arguments.extend([flag.to_owned(), value]);
    put("--name", worker.name.clone());
    put("--region", worker.region.clone());
    put("--worker", worker.address.to_string());
    put(
        "--on-end",
        format!("http://{}/session-ended", worker.address),
    );
    put("--worker-key-file", text(&layout.worker_key()));
    if let Some(path) = layout.ca_file() {
        put("--ca-file", text(&path));
    }
    for node in own.into_iter().chain(others) {
        put("--node", local(node.listen.worker).to_string());
    }
    arguments
}

/// A one-line shell script that starts a process again by hand, in the foreground.
pub(super) fn script(program: &Path, arguments: &[String]) -> String {
    let words: Vec<_> = std::iter::once(text(program))
        .chain(arguments.iter().cloned())
        .map(|word| shell_word(&word))
        .collect();
    format!("#!/bin/sh\nexec {} \"$@\"\n", words.join(" "))
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    const SIZE: Size = Size {
        nodes_per_region: 2,
        workers_per_region: 1,
        slots: 8,
    };

    fn nodes() -> Vec<Node> {
        let mut next = 20_000;
        node_names(SIZE)
            .into_iter()
            .map(|(name, region)| Node {
                name,
                region,
                listen: Ports::take(|| {
                    next += 1;
                    Ok::<_, ()>(next)
                })
                .unwrap(),
            })
            .collect()
    }

    fn worker() -> Worker {
        Worker {
            name: "us-west-worker-1".to_owned(),
            sidecar: sidecar_name("us-west-worker-1"),
            region: "us-west".to_owned(),
            address: local(40_001),
        }
    }

    #[test]
    fn nodes_are_numbered_region_by_region() {
        let names: Vec<_> = node_names(SIZE).into_iter().map(|(name, _)| name).collect();
        let wanted = [
            "us-east-1",
            "us-east-2",
            "us-west-1",
            "us-west-2",
            "eu-central-1",
            "eu-central-2",
        ];
        assert_eq!(names, wanted);
        assert_eq!(worker().sidecar, "us-west-sidecar-1");
    }

    #[test]
    fn configuration_of_a_node_has_its_own_files_and_addresses() {
        let layout = Layout {
            root: "/data with space".into(),
            tls: true,
            is_emulated: false,
        };
        let nodes = nodes();
        let text = config(&layout, &nodes[3], &nodes, &"ab".repeat(32)).unwrap();
        let config: Raw = toml::from_str(&text).unwrap();
        assert_eq!(config.name, "us-west-2");
        assert_eq!(config.cluster.members.len(), 6);
        assert!(
            text.contains("/data with space/tls/us-west-2/node.key"),
            "{text}"
        );
        assert_eq!(config.listen.client, local(nodes[3].listen.client));
        assert_eq!(
            config.data_dir,
            PathBuf::from("/data with space/nodes/us-west-2")
        );
    }

    #[test]
    fn sidecar_arguments_list_local_nodes_first_and_no_secret() {
        let nodes = nodes();
        let arguments = sidecar_arguments(
            &Layout {
                root: "/d".into(),
                tls: true,
                is_emulated: false,
            },
            &worker(),
            &nodes,
        );
        let first = arguments.iter().position(|word| word == "--node").unwrap();
        assert_eq!(
            arguments[first + 1],
            local(nodes[2].listen.worker).to_string()
        );
        assert_eq!(arguments.iter().filter(|word| *word == "--node").count(), 6);
        assert!(arguments.contains(&"/d/secrets/worker-key".to_owned()));
        assert!(arguments.contains(&"/d/tls/ca.pem".to_owned()));
    }

    #[test]
    fn a_script_survives_spaces_and_quotes() {
        let script = script(
            Path::new("/opt/my bin/pontoon"),
            &["it's".to_owned(), "-x".to_owned()],
        );
        assert_eq!(
            script,
            "#!/bin/sh\nexec '/opt/my bin/pontoon' \"it's\" -x \"$@\"\n"
        );
    }
}
