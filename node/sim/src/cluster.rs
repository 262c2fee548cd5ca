//! A cluster of simulated nodes: starts them, finds leaders, and waits until their Raft groups have settled.

use crate::node::Node;
use crate::secs;
use crate::sim::Sim;
use parking_lot::Mutex;
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use serde_json::Value;
use std::sync::Arc;
use std::time::Duration;

/// The timeout of [`Cluster::settle`]: a leader acts 3 s after its election, and changes one member at a time.
const SETTLE_TIMEOUT: Duration = secs(90);

/// A cluster. Clones share it.
#[derive(Clone)]
pub struct Cluster {
    sim: Sim,
    /// The value of `cluster.members`.
    members: toml::Value,
    nodes: Arc<Mutex<Vec<Node>>>,
}

impl Cluster {
    /// The nodes and regions of `pontoon dev`.
    pub const THREE_REGIONS: [(&str, &str); 3] = [
        ("us-east-1", "us-east"),
        ("us-west-1", "us-west"),
        ("eu-central-1", "eu-central"),
    ];

    /// Three nodes of one region. They have two groups instead of four, so a test takes about half the CPU time.
    pub const ONE_REGION: [(&str, &str); 3] = [("n1", "eu"), ("n2", "eu"), ("n3", "eu")];

    /// Starts the initial members, each a name and a region, and waits until they have settled.
    pub async fn start(sim: &Sim, members: &[(&str, &str)]) -> Cluster {
        let cluster = Cluster::new(sim, members);
        cluster.start_all().await;
        cluster
    }

    /// Configures the initial members, and starts none.
    pub fn new(sim: &Sim, members: &[(&str, &str)]) -> Cluster {
        let nodes: Vec<Node> = members
            .iter()
            .map(|(name, region)| Node::new(sim, name, region))
            .collect();
        let member = |node: &Node| {
            let fields = [
                ("name", node.name.clone()),
                ("region", node.region.clone()),
                ("peer", node.address("peer").to_string()),
            ];
            toml::Table::from_iter(fields.map(|(key, value)| (key.to_owned(), value.into())))
        };
        let members = toml::Value::from(nodes.iter().map(member).collect::<Vec<_>>());
        let cluster = Cluster {
            sim: sim.clone(),
            members: members.clone(),
            nodes: Arc::new(Mutex::new(nodes)),
        };
        cluster.set("cluster.members", members);
        cluster
    }

    /// Configures a node that joins, and does not start it. It replaces a node with the same name in [`Cluster::nodes`].
    pub fn add(&self, name: &str, region: &str) -> Node {
        let node = Node::new(&self.sim, name, region);
        node.set("cluster.members", self.members.clone())
            .set("cluster.join", true);
        let mut nodes = self.nodes.lock();
        nodes.retain(|other| other.name != name);
        nodes.push(node.clone());
        node
    }

    /// Sets a configuration key for the next start of all present nodes.
    pub fn set(&self, key: &str, value: impl Into<toml::Value>) -> &Cluster {
        let value = value.into();
        for node in self.nodes() {
            node.set(key, value.clone());
        }
        self
    }

    /// Starts the nodes that are not running, and waits until the cluster has settled.
    pub async fn start_all(&self) {
        for node in self.nodes().iter().filter(|node| !node.is_running()) {
            node.start();
        }
        self.settle().await;
    }

    /// Its simulation.
    pub fn sim(&self) -> &Sim {
        &self.sim
    }

    /// All nodes, running or not.
    pub fn nodes(&self) -> Vec<Node> {
        self.nodes.lock().clone()
    }

    /// The nodes that run and are not paused.
    pub fn running(&self) -> Vec<Node> {
        let runs = |node: &Node| node.is_running() && !node.process().host().frozen();
        self.nodes().into_iter().filter(runs).collect()
    }

    /// A node by name.
    #[track_caller]
    pub fn node(&self, name: &str) -> Node {
        let node = self.nodes().into_iter().find(|node| node.name == name);
        node.expect("the name of a node")
    }

    /// Runs an admin command that must succeed at the first running node, see [`Node::admin`].
    pub async fn admin(&self, arguments: &[&str]) -> Value {
        self.running()
            .first()
            .expect("a running node")
            .admin(arguments)
            .await
    }

    /// Waits until a running node leads `catalog` or the group of a region, and returns it.
    pub async fn leader(&self, group: &str) -> Node {
        let leads = |node: &Node| {
            let groups = node.groups()?;
            let Some(region) = groups
                .catalog()
                .state()
                .region_by_name(group)
                .map(|one| one.number)
            else {
                return Some(
                    group == "catalog" && groups.catalog().leads() && groups.catalog().connected(),
                );
            };
            groups
                .region(region)
                .map(|group| group.leads() && group.connected())
        };
        let find = async || {
            self.running()
                .into_iter()
                .find(|node| leads(node) == Some(true))
        };
        self.sim.until(&format!("{group} has a leader"), find).await
    }

    /// Waits until each running node is registered, is a member of every group, has a quorum in it, and is ready, and until the
    /// cluster writes the newest format that they allow.
    pub async fn settle(&self) {
        let check = async || {
            let running = self.running();
            for node in &running {
                check_groups(node, &running)
                    .map_err(|problem| format!("{}: {problem}", node.name))?;
            }
            for node in &running {
                if !node.is_ready().await {
                    return Err(format!("{}: {:?}", node.name, node.page("/readyz").await));
                }
            }
            Ok(())
        };
        self.sim
            .retry(SETTLE_TIMEOUT, "the cluster settles", check)
            .await;
        self.sim.note("the cluster has settled");
    }
}

fn check_groups(node: &Node, running: &[Node]) -> Result<(), String> {
    let groups = node.groups().ok_or("it has not opened its groups")?;
    let catalog = groups.catalog().state();
    if let Some(missing) = running
        .iter()
        .find(|other| catalog.node_by_name(&other.name).is_none())
    {
        return Err(format!("its catalog lacks {}", missing.name));
    }
    if catalog.format() < node.max_format() {
        return Err(format!("it writes format {}", catalog.format()));
    }
    check_group(groups.catalog(), &groups)?;
    for region in catalog.regions().filter(|region| !region.is_removed) {
        check_group(
            &groups
                .region(region.number)
                .ok_or("a region has no group yet")?,
            &groups,
        )?;
    }
    Ok(())
}

fn check_group<M: Machine>(
    group: &Group<M>,
    groups: &pontoon_raft::cluster::Cluster,
) -> Result<(), String> {
    let status = group.status();
    let own = groups.at().node;
    let is_member = status.voters.contains(&own) || status.learners.contains(&own);
    if is_member && group.connected() {
        Ok(())
    } else {
        Err(format!("group {}: {status:?}", group.id()))
    }
}
