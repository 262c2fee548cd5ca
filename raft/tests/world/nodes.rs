//! The harness for whole clusters in one process, whose nodes bootstrap, join, die, and lose their disks.

use super::{CLUSTER, LONG, Net, Port, Turn, eventually, simulated_store, turn};
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::{GroupId, NodeBoot, NodeId, RegionId, RequestId};
use pontoon_raft::catalog::command::{self as catalog, Admission, Node, NodeStatus};
use pontoon_raft::cluster::{Cluster, Member, Options};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, Reply};
use pontoon_raft::group::{Group, ProposeError, Timing};
use pontoon_raft::identity::Identity;
use pontoon_raft::machine::Machine;
use pontoon_raft::member::Survive;
use pontoon_raft::store::memory::SimulatedDisk;
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU8, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// A node's name and region.
#[derive(Clone, Debug)]
pub struct Named {
    pub name: String,
    pub region: String,
}

pub struct Nodes {
    pub net: Arc<Net>,
    dir: TempDir,
    /// The logs of a simulated cluster.
    disks: BTreeMap<u32, SimulatedDisk>,
    members: Vec<Member>,
    names: BTreeMap<u32, Named>,
    pub running: BTreeMap<u32, Cluster>,
    /// The tasks that register each node in the catalog.
    introduced: BTreeMap<u32, JoinHandle<()>>,
    pub survive: Survive,
    /// Fixed timing; none: by distance.
    pub timing: Option<Timing>,
    pub dead_after: Duration,
    /// Round trips between nodes of different regions.
    pub apart: Arc<Mutex<Duration>>,
    _turn: Option<Turn>,
}

impl Nodes {
    /// Creates one initial member for each item of `regions`, without starting any.
    pub fn new(regions: &[&str]) -> Nodes {
        let member = |(number, region): (u32, &&str)| Member {
            node: NodeId(number),
            name: format!("node-{number}"),
            region: (*region).into(),
        };
        let members: Vec<Member> = (1..).zip(regions).map(member).collect();
        let names = members.iter().map(|member| {
            let named = Named {
                name: member.name.clone(),
                region: member.region.clone(),
            };
            (member.node.0, named)
        });
        Nodes {
            net: Arc::default(),
            dir: tempfile::tempdir().unwrap(),
            disks: BTreeMap::new(),
            names: names.collect(),
            members,
            running: BTreeMap::new(),
            introduced: BTreeMap::new(),
            survive: Survive::Region,
            timing: Some(Timing::LAN),
            dead_after: Duration::from_secs(3600),
            apart: Arc::default(),
            _turn: None,
        }
    }

    /// Creates and starts the initial members.
    pub async fn start(regions: &[&str]) -> Nodes {
        Nodes::new(regions).all_up().await
    }

    /// Starts all initial members, and waits until every group is connected on every node.
    pub async fn all_up(mut self) -> Nodes {
        self._turn = turn().await;
        for node in 1..=self.members.len() as u32 {
            self.up(node).await;
        }
        let mut regions: Vec<&str> = self.members.iter().map(|one| one.region.as_str()).collect();
        regions.sort_unstable();
        regions.dedup();
        self.ready(regions.len()).await;
        eventually("the catalog has all founders", || async {
            let state = self.running[&1].catalog().state();
            let known = |one: &Member| state.node(one.node).is_some();
            self.members.iter().all(known).then_some(())
        })
        .await;
        self
    }

    pub fn folder(&self, number: u32) -> PathBuf {
        self.dir.path().join(&self.names[&number].name)
    }

    /// Deletes a node's data directory.
    pub fn lose_disk(&mut self, number: u32) {
        self.disks.remove(&number);
        std::fs::remove_dir_all(self.folder(number)).unwrap();
    }

    /// Admits and starts a new node, and returns its number.
    pub async fn join(&mut self, name: &str, region: &str) -> u32 {
        let named = Named {
            name: name.into(),
            region: region.into(),
        };
        let number = self.names.last_key_value().map_or(0, |(number, _)| *number) + 1;
        self.names.insert(number, named);
        self.up(number).await;
        number
    }

    /// Starts a node from its data directory. A fresh one bootstraps if it is an unknown initial member, and is otherwise
    /// admitted by the catalog.
    pub async fn up(&mut self, number: u32) {
        let identity = Arc::new(self.identity(number).await);
        let founder = self.members.get(number as usize - 1).map(|one| one.node);
        if identity.assigned().is_none() {
            match founder {
                Some(node) if self.is_new(node).await => identity.assign(node, 1).unwrap(),
                _ => {
                    let (node, data_epoch) = self.admit(number, founder, &identity).await;
                    identity.assign(node, data_epoch).unwrap()
                }
            };
        }
        let node = identity.at().node;
        assert_eq!(node.0, number, "the numbers that the tests expect");
        let options = self.options(node);
        let starting = if pontoon_host::is_simulated() {
            let store = simulated_store(self.disks.entry(number).or_default());
            Cluster::start_with_store(identity, options, store, 20_000)
        } else {
            Cluster::start(identity, options)
        };
        let cluster = starting.await.unwrap();
        self.net.add_cluster(node, cluster.clone());
        self.introduce(number, cluster.clone());
        self.running.insert(number, cluster);
    }

    /// Stands in for asking the other initial members: whether a node of this number has never been seen.
    async fn is_new(&self, node: NodeId) -> bool {
        match self.running.values().next() {
            None => true,
            Some(other) => {
                let seen = other.catalog().state().node(node).is_some();
                let older = other.identity().greet(node, [node.0 as u8; 16]).unwrap();
                !seen && older != pontoon_raft::identity::GreetOutcome::Conflict
            }
        }
    }

    async fn identity(&self, number: u32) -> Identity {
        static FOLDERS: AtomicU8 = AtomicU8::new(1);
        let founder = self.members.get(number as usize - 1).map(|one| one.node);
        let folder = self.folder(number);
        let name = &self.names[&number].name;
        let fresh = [FOLDERS.fetch_add(1, Ordering::Relaxed); 16];
        let open = || async { Identity::open(&folder, CLUSTER.into(), name, founder, fresh).ok() };
        eventually("the data folder", open).await
    }

    async fn admit(
        &self,
        number: u32,
        initial_member: Option<NodeId>,
        identity: &Identity,
    ) -> (NodeId, u32) {
        let admission = Admission {
            data_dir_id: identity.data_dir_id(),
            initial_member,
            initial_member_count: self.members.len() as u32,
            region: self.names[&number].region.clone(),
            survive: self.survive,
            node: self.record(number, identity, RegionId(1)),
        };
        let catalog = self.running.values().next().unwrap().catalog();
        let asked = catalog.propose(catalog::Command::AdmitNode(admission), LONG);
        match asked.await.unwrap().reply {
            catalog::Reply::Admitted { node, data_epoch } => (node, data_epoch),
            other => panic!("{other:?}"),
        }
    }

    fn record(&self, number: u32, identity: &Identity, region: RegionId) -> Node {
        let text = || "127.0.0.1:1".to_owned();
        Node {
            at: identity.at(),
            name: self.names[&number].name.clone(),
            region,
            client: text(),
            worker: text(),
            peer: text(),
            admin: text(),
            ops: text(),
            data_dir_id: identity.data_dir_id(),
            data_epoch: identity.assigned().map_or(0, |(_, data_epoch)| data_epoch),
            format: FORMAT,
            status: NodeStatus::Member,
        }
    }

    /// Writes the node into the catalog, as a real one does at each start.
    fn introduce(&mut self, number: u32, cluster: Cluster) {
        let region = self.names[&number].region.clone();
        let identity = cluster.identity().clone();
        let record = self.record(number, &identity, RegionId(0));
        let writing = async move {
            loop {
                let known = cluster.catalog().state();
                if let Some(region) = known.region_by_name(&region) {
                    let node = Node {
                        region: region.number,
                        at: identity.at(),
                        ..record.clone()
                    };
                    let command = catalog::Command::PutNode(node);
                    let put = cluster.catalog().propose(command, LONG).await;
                    if put.is_ok_and(|put| put.reply == catalog::Reply::Done) {
                        return;
                    }
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        let task = pontoon_host::tasks::spawn(Box::pin(writing));
        self.introduced.insert(number, task);
    }

    fn options(&self, node: NodeId) -> Options {
        let regions: BTreeMap<u32, String> = self
            .names
            .iter()
            .map(|(number, named)| (*number, named.region.clone()))
            .collect();
        let apart = self.apart.clone();
        Options {
            data_dir: self.folder(node.0),
            members: self.members.clone(),
            timing: self.timing,
            survive: self.survive,
            node_lost_after: Duration::from_secs(2),
            may_finish_upgrade: Arc::new(|_| true),
            node_dead_after: self.dead_after,
            transport: Arc::new(Port {
                from: node,
                net: self.net.clone(),
            }),
            distance: Arc::new(move |to| {
                let same = regions.get(&node.0) == regions.get(&to.0);
                let far = *apart.lock().unwrap();
                Some(pontoon_raft::placement::RoundTrip {
                    time: if same { Duration::from_millis(1) } else { far },
                    floor: Duration::ZERO,
                    is_detour: false,
                })
            }),
        }
    }

    pub async fn down(&mut self, number: u32) {
        self.net.remove(NodeId(number));
        // The task may still be running, and would keep the data directory locked.
        let task = self.introduced.remove(&number).unwrap();
        task.abort();
        task.await.ok();
        self.running.remove(&number).unwrap().stop().await;
    }

    pub fn isolate(&self, number: u32, cut: bool) {
        for other in self.names.keys().filter(|other| **other != number) {
            self.net.cut(NodeId(number), NodeId(*other), cut);
            self.net.cut(NodeId(*other), NodeId(number), cut);
        }
    }

    pub fn group(&self, number: u32, region: u16) -> Group<Directory> {
        self.running[&number].region(RegionId(region)).unwrap()
    }

    /// Waits until every node runs every region's group and is connected to it.
    pub async fn ready(&self, regions: usize) {
        for (number, cluster) in &self.running {
            eventually(&format!("all regions at node {number}"), || async {
                let groups = cluster.regions();
                let connected = groups.iter().all(|(_, group)| group.connected());
                (groups.len() == regions && connected && cluster.catalog().connected())
                    .then_some(())
            })
            .await;
        }
    }

    /// Waits until all running nodes see these voters for a region.
    pub async fn voters(&self, region: u16, wanted: &[u32]) {
        let wanted: Vec<NodeId> = wanted.iter().copied().map(NodeId).collect();
        let what = format!("region {region} has the voters {wanted:?}");
        eventually(&what, || async {
            let voting = |cluster: &Cluster| {
                let group = cluster.region(RegionId(region))?;
                Some(group.status().voters == wanted)
            };
            let all = self.running.values().all(|one| voting(one) == Some(true));
            all.then_some(())
        })
        .await;
    }

    /// Waits until every running node reports this failure tolerance for a region.
    pub async fn tolerates(&self, region: u16, wanted: i32) {
        eventually(&format!("{wanted} voters may fail"), || async {
            let mut groups = self.running.keys().map(|node| self.group(*node, region));
            groups
                .all(|group| group.failure_tolerance() == Some(wanted))
                .then_some(())
        })
        .await;
    }

    /// Proposes a catalog command through any node.
    pub async fn ask(&self, command: catalog::Command) -> catalog::Reply {
        let any = *self.running.keys().next().unwrap();
        self.ask_at(any, command).await
    }

    /// Proposes a catalog command through this node.
    pub async fn ask_at(&self, number: u32, command: catalog::Command) -> catalog::Reply {
        let catalog = self.running[&number].catalog();
        catalog.propose(command, LONG).await.unwrap().reply
    }

    /// Writes a marker into a region's directory: the tombstone of a cancelled open, which lasts for a minute.
    pub async fn mark(&self, number: u32, region: u16, seed: u8) -> RequestId {
        let id = request(region, seed);
        let group = self.group(number, region);
        // A leader change leaves the outcome unknown. Cancelling the same id again is safe.
        let reply = eventually("a mark's outcome", || async {
            match group.propose(Command::CancelOpen { id }, LONG / 4).await {
                Err(ProposeError::Unknown) => None,
                marked => Some(marked.unwrap().reply),
            }
        })
        .await;
        assert!(matches!(reply, Reply::Done | Reply::Ended(_)), "{reply:?}");
        id
    }

    /// Asserts that every node finds the marker.
    pub async fn finds(&self, id: RequestId) {
        let region = id.region().unwrap();
        for (number, cluster) in &self.running {
            let group = cluster.region(region).unwrap();
            let state = group.read(LONG).await.unwrap();
            assert!(state.ended(id).is_some(), "node {number} lacks {id}");
        }
    }

    /// Waits until all replicas of a region have applied the same entries and have the same hash.
    pub async fn equal(&self, region: u16) {
        let number = RegionId(region);
        eventually("equal replicas", || async {
            let digest = |cluster: &Cluster| {
                let group = cluster.region(number)?;
                Some((group.status().applied, group.state().digest()))
            };
            let mut all = self.running.values().map(digest);
            let first = all.next()??;
            all.all(|one| one == Some(first)).then_some(())
        })
        .await;
    }
}

pub fn request(region: u16, seed: u8) -> RequestId {
    RequestId::mint(RegionId(region), [seed; 16])
}

pub fn at(node: u32, boot: u64) -> NodeBoot {
    NodeBoot {
        node: NodeId(node),
        boot,
    }
}

pub fn group_id(region: u16) -> GroupId {
    GroupId::Region(RegionId(region))
}
