//! Counts the hazards of `docs/internals/hazards.md` that a run reaches. The checks decide whether the cluster handles them correctly.
//!
//! [`Detector`] finds those that only show in the state of several nodes. The others are counted where they are caused.

use super::deployment::node_id;
use super::transport::Links;
use super::world::World;
use pontoon_proto::id::{NodeId, RegionId, WorkerId};
use pontoon_raft::cluster::Cluster as Groups;
use pontoon_raft::directory::Directory;
use pontoon_raft::group::Group;
use pontoon_sim::{Node, secs};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Each hazard that a run can reach, and the event that counts.
pub(super) const HAZARDS: &[(&str, &str)] = &[
    ("H-1", "a worker was attached at nodes of two regions"),
    (
        "H-3",
        "nodes started a region's group from different catalogs",
    ),
    ("H-5", "a running node with sessions was declared lost"),
    (
        "H-6",
        "a node received its leader's messages, and not the reverse",
    ),
    ("H-7", "a new key was used at a node that was behind"),
    (
        "H-8",
        "a node with sessions restarted before it was declared lost",
    ),
    (
        "H-10",
        "a paused node with sessions was declared lost, and resumed",
    ),
    ("H-11", "a session was resumed after the end of its window"),
    ("H-14", "a node with queued opens was lost"),
    (
        "H-15",
        "a node was lost between an open and its first tunnel",
    ),
    ("H-16", "the clock of a leader jumped"),
    ("H-17", "a replica skipped a binding and an end"),
    ("H-18", "a node restarted with its log"),
    (
        "H-19",
        "an ended session was resumed at a node that was behind",
    ),
    ("H-20", "a stale replica had a session of a lost worker"),
    ("H-21", "a worker attached again under a new id"),
    ("H-22", "a worker with an acknowledged session was lost"),
    (
        "H-23",
        "a region was recovered while its old leader was running",
    ),
    (
        "H-25",
        "a used ticket was sent to a later boot of its issuer",
    ),
    (
        "H-26",
        "a session opened outside its entry node's region, which has a worker",
    ),
    ("H-27", "a worker was set aside after failed dials"),
    ("H-28", "a region's failure tolerance changed under load"),
    ("H-29", "a replica followed a leader without a quorum"),
    (
        "H-30",
        "the catalog's leader was paused, and another was elected",
    ),
    ("H-32", "the slot of an absorbed session became free"),
    (
        "H-33",
        "a damaged node restarted while another one was down",
    ),
    (
        "H-36",
        "a resumed call finished after its slot was reassigned",
    ),
];

/// A node counts as just resumed for this time after a pause.
const RESUMED_FOR: Duration = secs(5);

/// The last observation of a running process.
#[derive(Clone, Copy)]
struct Observation {
    boot: u64,
    has_sessions: bool,
    paused: Option<Duration>,
}

#[derive(Default)]
pub(super) struct Detector {
    last: BTreeMap<NodeId, Observation>,
    /// The catalog index of each node when it was first seen with a region's group.
    started: BTreeMap<RegionId, BTreeMap<NodeId, u64>>,
    /// The ids that each worker has had.
    workers: BTreeMap<String, BTreeSet<WorkerId>>,
}

impl Detector {
    pub(super) fn poll(&mut self, world: &World, links: &Links, nodes: &[Node]) {
        let running = nodes
            .iter()
            .enumerate()
            .filter_map(|(index, node)| Some((node_id(index), node.groups()?)));
        let running: BTreeMap<NodeId, Groups> = running.collect();
        self.last.retain(|node, _| running.contains_key(node));
        for (&id, groups) in &running {
            let is_paused = nodes[id.0 as usize - 1].process().host().frozen();
            let regions = groups.regions();
            self.detect_lost_boot(world, id, groups, is_paused);
            if is_paused && groups.catalog().leads() {
                let mut others = running.iter().filter(|(other, _)| **other != id);
                world.count_if(others.any(|(_, other)| other.catalog().leads()), "H-30");
            }
            for (region, group) in &regions {
                let started = self.started.entry(*region).or_default();
                if !started.contains_key(&id) {
                    let index = *groups.catalog().changed().borrow();
                    world.count_if(started.values().any(|other| *other != index), "H-3");
                    started.insert(id, index);
                }
                if group.leads() {
                    self.detect_attachments(world, nodes, &group.state());
                }
                // Before the first worker attaches, the group may not have had a quorum yet.
                if !group.connected() && !is_paused && !self.workers.is_empty() {
                    detect_without_quorum(world, links, id, group, &running);
                }
            }
        }
    }

    /// H-5 and H-10: a running process has moved to a new boot epoch.
    fn detect_lost_boot(&mut self, world: &World, id: NodeId, groups: &Groups, is_paused: bool) {
        let at = groups.at();
        let last = self.last.get(&id).copied();
        let had_sessions = last.is_some_and(|last| last.has_sessions);
        // The replica drops the entries of a lost boot epoch just before the process starts the next one.
        let has_sessions = groups.regions().iter().any(|(_, group)| {
            let state = group.state();
            state.entered_at(id).next().is_some() || (had_sessions && state.boot_over(at))
        });
        let paused = is_paused
            .then(|| world.now())
            .or(last.and_then(|last| last.paused));
        if had_sessions && last.is_some_and(|last| last.boot < at.boot) {
            let was_paused = paused.is_some_and(|paused| world.now() < paused + RESUMED_FOR);
            world.count(if was_paused { "H-10" } else { "H-5" });
        }
        let boot = at.boot;
        self.last.insert(
            id,
            Observation {
                boot,
                has_sessions,
                paused,
            },
        );
    }

    /// H-1 and H-21.
    fn detect_attachments(&mut self, world: &World, nodes: &[Node], directory: &Directory) {
        for worker in directory.workers() {
            let ids = self.workers.entry(worker.name.to_string()).or_default();
            world.count_if(ids.insert(worker.id) && ids.len() > 1, "H-21");
            let regions = directory
                .attached(worker)
                .map(|at| &nodes[at.node.0 as usize - 1].region);
            world.count_if(regions.collect::<BTreeSet<_>>().len() > 1, "H-1");
        }
    }
}

/// H-6, H-20 and H-29, for a replica that has no quorum.
fn detect_without_quorum(
    world: &World,
    links: &Links,
    id: NodeId,
    group: &Group<Directory>,
    running: &BTreeMap<NodeId, Groups>,
) {
    let state = group.state();
    let replica_at = |node: &NodeId| running.get(node)?.region(state.region());
    for other in running
        .keys()
        .filter_map(replica_at)
        .map(|other| other.state())
    {
        let mut workers = state
            .sessions()
            .filter_map(|session| Some(session.binding()?.worker));
        world.count_if(workers.any(|worker| other.worker_lost(worker)), "H-20");
    }
    if let Some(leader) = group.leader().filter(|leader| *leader != id) {
        world.count_if(
            links.is_blocked(id, leader) && !links.is_blocked(leader, id),
            "H-6",
        );
        world.count_if(
            replica_at(&leader).is_some_and(|led| led.leads() && !led.connected()),
            "H-29",
        );
    }
}
