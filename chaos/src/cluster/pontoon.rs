//! The Pontoon cluster for benchmarks: a [`World`] with three directly connected nodes in one region, all of them voters. It
//! can attach workers, kill and restart nodes, and wait for leaders and for equal replicas.

use super::admin::timed;
use super::directory::{Directory, GroupAddress};
pub use super::plan::Direct as Options;
use super::plan::{Plan, Region};
use super::process::Process;
pub use super::world::Function;
use super::world::World;
use super::{NODES, WITHIN, channel, wait_for};
use crate::error::Error;
use crate::net::{self, local};
use pontoon_netem::Site;
use pontoon_proto::admin as pb;
use pontoon_proto::id::RegionId;
use std::collections::BTreeSet;
use std::path::Path;

/// The name of the only region.
const REGION: &str = "home";

/// Three nodes.
#[derive(Debug)]
pub struct Pontoon {
    world: Box<World>,
    options: Box<Options>,
}

/// The leader and the terms of a healthy cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Leadership {
    /// The index of the node that leads the region's group.
    pub leader: usize,
    /// The term of the region's group.
    pub term: u64,
    /// The term of the catalog's group.
    pub catalog_term: u64,
}

impl Pontoon {
    /// Starts three nodes with their data below `home`, and waits until their groups are healthy.
    pub async fn start(home: &Path, program: &Path) -> Result<Self, Error> {
        Self::start_with(home, program, &Options::default()).await
    }

    /// Like [`Pontoon::start`], with another configuration.
    pub async fn start_with(home: &Path, program: &Path, options: &Options) -> Result<Self, Error> {
        let region = Region {
            name: REGION.to_owned(),
            nodes: NODES,
            workers: 0,
        };
        let plan = Plan {
            direct: Some(options.clone()),
            ..Plan::new(vec![region])
        };
        let world = World::start_nodes(home, program, &plan).await?;
        let mut cluster = Self {
            world: Box::new(world),
            options: Box::new(options.clone()),
        };
        cluster.wait_until_healthy().await?;
        Ok(cluster)
    }

    /// The nodes' processes.
    pub fn processes(&self) -> impl Iterator<Item = &Process> {
        self.world.nodes.iter().map(|node| &node.process)
    }

    /// A node's port for clients in clear text.
    pub fn client(&self, node: usize) -> u16 {
        self.world.nodes[node].listen.client.port()
    }

    /// A node's port for clients over TLS; open if the configuration has a certificate for it.
    pub fn client_tls(&self, node: usize) -> u16 {
        self.world.nodes[node].listen.client_tls.port()
    }

    /// A node's port for sidecars.
    pub fn worker(&self, node: usize) -> u16 {
        self.world.nodes[node].listen.worker.port()
    }

    /// Creates a function.
    pub async fn function(&self, slots: u32) -> Result<Function, Error> {
        let policy = pb::VersionPolicy {
            slots,
            stateless: Some(self.options.stateless),
            ..Default::default()
        };
        self.world.create_function(policy).await
    }

    /// As [`Self::function`], with `--api openai`.
    pub async fn openai_function(&self, slots: u32) -> Result<Function, Error> {
        let policy = pb::VersionPolicy {
            slots,
            stateless: Some(true),
            api: "openai".to_owned(),
            ..Default::default()
        };
        self.world.create_function(policy).await
    }

    /// Lets these models select a function.
    pub async fn add_aliases(&self, function: &Function, aliases: &[&str]) -> Result<(), Error> {
        let mut admin = self.world.admin(0);
        for alias in aliases {
            let request = pb::SetAliasRequest {
                function_id: function.id.clone(),
                alias: (*alias).to_owned(),
                present: true,
                dry_run: false,
            };
            admin.set_alias(request).await?;
        }
        Ok(())
    }

    /// Starts a sidecar for a worker of the function.
    pub fn attach(&self, worker: u16, slots: u32) -> Result<Process, Error> {
        self.attach_as(&worker.to_string(), worker, slots)
    }

    /// The same with a name. Sidecars that share a worker need different names, or all but one stand by.
    pub fn attach_as(&self, name: &str, worker: u16, slots: u32) -> Result<Process, Error> {
        let attached = self
            .world
            .nodes
            .iter()
            .skip(usize::from(self.options.relayed));
        let nodes = attached.map(|node| node.listen.worker.to_string());
        let flags = vec![
            ("--worker", local(worker).to_string()),
            ("--name", name.to_owned()),
            ("--nodes", nodes.collect::<Vec<_>>().join(",")),
            ("--region", REGION.to_owned()),
            ("--slots", slots.to_string()),
            ("--spare-tunnels", self.options.spares.to_string()),
            ("--health", "tcp".to_owned()),
        ];
        self.world.start_sidecar_with(Site::Sidecar(0), name, flags)
    }

    /// Total number of control streams, as reported by each node.
    pub async fn attached(&self) -> Result<u64, Error> {
        let mut attached = 0;
        for node in &self.world.nodes {
            let request = timed(pb::ListNodesRequest::default());
            let list = node.admin.clone().list_nodes(request).await?.into_inner();
            let here = list.nodes.iter().find(|one| one.name == node.name);
            attached += here.map_or(0, |here| here.sidecars);
        }
        Ok(attached)
    }

    /// The metrics page of a node.
    pub async fn metrics(&self, node: usize) -> Result<String, Error> {
        net::get(self.world.nodes[node].listen.ops, "/metrics").await
    }

    /// Kills a node with SIGKILL.
    pub fn kill(&mut self, node: usize) {
        self.world.nodes[node].process.kill();
    }

    /// Starts a node again, after killing it if it still runs.
    pub fn restart(&mut self, node: usize) -> Result<(), Error> {
        self.world.restart_node(node)
    }

    /// A client for the region's directory through one node, with a connection of its own.
    pub async fn directory(&self, node: usize) -> Result<Directory, Error> {
        let request = timed(pb::GetClusterRequest {});
        let cluster = self.world.nodes[0]
            .admin
            .clone()
            .get_cluster(request)
            .await?;
        let cluster = cluster.into_inner();
        let region = cluster.regions.iter().find(|region| region.name == REGION);
        let region = region.ok_or_else(|| Error(format!("there is no region {REGION}")))?;
        let number = u16::try_from(region.number);
        let group = GroupAddress {
            cluster: self.world.id,
            region: RegionId(number.map_err(|_| Error("a region's number is too large".into()))?),
            generation: region.generation,
        };
        Ok(Directory::new(
            channel(self.world.nodes[node].listen.peer)?,
            group,
        ))
    }

    /// Waits until every node is connected to the groups of the catalog and the region, sees three voters in
    /// each, and all agree on the leaders.
    pub async fn wait_until_healthy(&mut self) -> Result<Leadership, Error> {
        for node in &mut self.world.nodes {
            node.process.check_running()?;
        }
        let look = async || {
            let mut seen = BTreeSet::new();
            for node in 0..NODES {
                for group in self.world.groups(node).await? {
                    let here = &self.world.nodes[node].name;
                    if group.voters.len() != NODES || !group.connected {
                        return Err(Error(format!(
                            "{here} sees {} voters of {} (connected: {})",
                            group.voters.len(),
                            group.name,
                            group.connected
                        )));
                    }
                    seen.insert((group.number, group.term, group.leader));
                }
            }
            let seen: Vec<_> = seen.into_iter().collect();
            let [(0, catalog_term, _), (_, term, leader)] = &seen[..] else {
                return Err(Error(format!("the nodes disagree on leaders: {seen:?}")));
            };
            let leader = self
                .world
                .nodes
                .iter()
                .position(|node| node.name == *leader);
            let leader = leader.ok_or_else(|| Error("the region has no leader".to_owned()))?;
            Ok(Leadership {
                leader,
                term: *term,
                catalog_term: *catalog_term,
            })
        };
        let waited = wait_for("the start of the cluster", look).await;
        waited.map_err(|error| self.world.with_logs(&error))
    }

    /// Makes a node the leader of the region's group, and waits until it leads.
    pub async fn transfer_leader(&self, node: usize) -> Result<(), Error> {
        let transfer = async || {
            let request = timed(pb::TransferLeaderRequest {
                group: REGION.to_owned(),
                to: self.world.nodes[node].name.clone(),
                dry_run: false,
            });
            self.world.admin(0).transfer_leader(request).await?;
            Ok(())
        };
        wait_for("the leadership transfer", transfer).await
    }

    /// The ids of the sessions in a node's own replica, `limit` at most.
    pub async fn sessions(&self, node: usize, limit: u32) -> Result<BTreeSet<String>, Error> {
        let request = timed(pb::ListSessionsRequest {
            region: REGION.to_owned(),
            limit,
            ..Default::default()
        });
        let list = self.world.nodes[node]
            .admin
            .clone()
            .list_sessions(request)
            .await?;
        let sessions = list.into_inner().sessions.into_iter();
        Ok(sessions.map(|session| session.request_id).collect())
    }

    /// Waits until all replicas have applied the same entries and are equal.
    pub async fn wait_until_replicas_agree(&self) -> Result<(), Error> {
        self.world.wait_until_replicas_agree(WITHIN).await
    }

    /// Number of entries in the region's log so far.
    pub async fn log_entries(&self) -> Result<u64, Error> {
        let groups = self.world.groups(0).await?;
        let group = groups.into_iter().find(|group| group.name == REGION);
        Ok(group.map_or(0, |group| group.last_log))
    }
}
