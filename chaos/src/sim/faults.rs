//! The simulation's fault injector (the nemesis). It injects random faults, undoes each after its duration, and restarts
//! processes as a supervisor does.

use super::cuts::Cutter;
use super::deployment::{Deployment, NODE_LOST_AFTER, node_id};
use super::history::Excuses;
use super::liveness::VanishedClients;
use super::random::Random;
use super::transport::{Links, MessageFaults};
use super::world::World;
use pontoon_sim::{Exit, Firewall, Node, Process, TcpConnection, millis, secs};
use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

/// The delay before a node that has exited by itself is restarted.
const RESTART_DELAY: Duration = millis(500);

/// How long new links are cut after open ones. It includes the time that the detection of a silent cut takes.
const CUT_NEW_LINKS_FOR: Duration = secs(5);

/// The durations of an outage that streams must survive, in milliseconds.
const SHORT_OUTAGE: Range<u64> = 100..4000;

/// The minimum time between the starts of two such outages, so that together they don't exceed the grace period.
const OUTAGE_INTERVAL: Duration = secs(12);

/// A fault with a duration. Numbers are indexes of nodes, or of workers with their sidecars.
pub(super) enum Fault {
    NodeDown(usize),
    SidecarDown(usize),
    WorkerDown(usize),
    Unhealthy(usize),
    Paused(Process),
    Disk(usize),
    Isolated(IpAddr),
    Partition(Vec<IpAddr>, Vec<IpAddr>),
    Delay(IpAddr, Duration),
    SlowConnection(TcpConnection),
    /// New links are cut.
    LinkCuts,
    Firewall(IpAddr, SocketAddr, Firewall),
    /// Blocks the Raft messages of these senders to these receivers.
    OneWay(Vec<usize>, Vec<usize>),
    /// Loses and duplicates Raft messages.
    Lossy {
        loss_percent: usize,
        duplicate_percent: usize,
    },
}

struct Active {
    fault: Fault,
    since: Duration,
    until: Duration,
}

pub(super) struct Nemesis {
    world: World,
    random: Random,
    links: Arc<Links>,
    pub(super) cutter: Arc<Cutter>,
    nodes: Vec<Node>,
    /// `None` until the workers have started.
    pub(super) deployment: Option<Arc<Deployment>>,
    pub(super) excuses: Excuses,
    active: Vec<Active>,
    /// The nodes whose process was started and is not known to have exited.
    supervised: BTreeSet<usize>,
    /// The nodes that have a reason to exit by themselves.
    pub(super) may_exit: BTreeSet<usize>,
    /// The instances whose sidecar has received SIGTERM.
    terminated: BTreeSet<usize>,
    /// The time at which stalled Raft messages were last released.
    released: Duration,
    /// The time at which each node last crashed.
    crashed: BTreeMap<usize, Crash>,
    /// The node with a damaged disk, until it restarts.
    damaged: Option<usize>,
    /// The earliest time of the next short outage.
    next_outage: Duration,
    pub(super) vanished_clients: VanishedClients,
}

#[derive(Clone, Copy)]
struct Crash {
    at: Duration,
    had_sessions: bool,
}

/// A kind of fault: its weight, and the function that injects it. The argument is a random node.
type Kind = (usize, fn(&mut Nemesis, usize));

const KINDS: [Kind; 15] = [
    (2, Nemesis::kill_node),
    (4, Nemesis::power_off_node),
    (3, Nemesis::pause_node),
    (3, Nemesis::isolate_node),
    (3, Nemesis::block_one_way),
    (2, Nemesis::partition),
    (1, Nemesis::cut_pair),
    (2, Nemesis::lose_messages),
    (2, Nemesis::delay_node),
    (2, Nemesis::degrade_disk),
    (1, Nemesis::elect_on_slow_disks),
    (1, Nemesis::jump_clock),
    (4, Nemesis::break_connections),
    (3, Nemesis::cut_links),
    (8, Nemesis::fault_instance),
];

impl Nemesis {
    pub(super) fn new(world: &World, links: &Arc<Links>, nodes: Vec<Node>) -> Nemesis {
        Nemesis {
            world: world.clone(),
            random: world.random.fork(),
            links: Arc::clone(links),
            cutter: Cutter::new(world),
            nodes,
            deployment: None,
            excuses: Excuses::default(),
            active: Vec::new(),
            supervised: BTreeSet::new(),
            may_exit: BTreeSet::new(),
            terminated: BTreeSet::new(),
            released: Duration::ZERO,
            crashed: BTreeMap::new(),
            damaged: None,
            next_outage: Duration::ZERO,
            vanished_clients: VanishedClients::default(),
        }
    }

    /// Makes the nodes start at different times, over a lossy network.
    pub(super) fn disturb_first_boot(&mut self) {
        self.lose_messages(0);
        for index in 0..self.nodes.len() {
            self.add(Fault::NodeDown(index), self.random.millis(0..1500));
            self.add(
                Fault::Delay(self.nodes[index].ip(), self.random.millis(0..30)),
                secs(3),
            );
        }
    }

    /// Injects one random fault.
    pub(super) fn inject(&mut self) {
        let kind = self.random.weighted(&KINDS);
        let index = self.random.below(self.nodes.len());
        self.excuses.first_fault.get_or_insert(self.world.now());
        kind(self, index);
    }

    /// Injects a fault that excuses nothing: it cuts links, or isolates a worker briefly.
    pub(super) fn inject_at_links(&mut self) {
        let now = self.world.now();
        if now < self.next_outage || !self.random.percent(8) {
            return self.cut_links(0);
        }
        self.next_outage = now + OUTAGE_INTERVAL;
        let deployment = self.deployment();
        let duration = self.random.millis(SHORT_OUTAGE);
        let worker = &self.random.pick(&deployment.instances).worker;
        self.report(
            "short outages",
            &format!("{} for {duration:?}", worker.name),
        );
        self.add(Fault::Isolated(worker.machine().ip()), duration);
    }

    /// Adds a fault that is undone after `duration`.
    pub(super) fn add(&mut self, fault: Fault, duration: Duration) {
        let since = self.world.now();
        let until = since.saturating_add(duration);
        self.active.push(Active {
            fault,
            since,
            until,
        });
        self.apply_network_faults();
    }

    /// Adds a fault of random duration, and reports it. A few last longer than a lease.
    fn begin(&mut self, event: &str, target: &str, fault: Fault) {
        let duration = self.random.millis(if self.random.percent(12) {
            8000..13_000
        } else {
            100..4500
        });
        self.report(event, &format!("{target} for {duration:?}"));
        self.add(fault, duration);
    }

    fn report(&self, event: &str, details: &str) {
        self.world.count(event);
        self.world.trace(format_args!("{event}: {details}"));
    }

    pub(super) fn undo_all(&mut self) {
        self.cutter.cancel_cuts();
        self.active
            .iter_mut()
            .for_each(|active| active.until = Duration::ZERO);
        self.tick();
    }

    /// Undoes the faults that are due, and starts the processes that should run.
    pub(super) fn tick(&mut self) {
        let now = self.world.now();
        let due: Vec<Active> = self
            .active
            .extract_if(.., |active| active.until <= now)
            .collect();
        if !due.is_empty() {
            self.apply_network_faults();
        }
        due.into_iter().for_each(|active| self.undo(active.fault));
        (0..self.nodes.len()).for_each(|index| self.supervise_node(index));
        self.supervise_instances();
    }

    /// The time since which a node has received no message, if it is isolated.
    pub(super) fn isolated_since(&self, node: &Node) -> Option<Duration> {
        let ip = node.ip();
        let isolation = self
            .active
            .iter()
            .find(|active| matches!(active.fault, Fault::Isolated(at) if at == ip));
        isolation.map(|active| active.since.max(self.released))
    }

    fn has(&self, matches: impl Fn(&Fault) -> bool) -> bool {
        self.active.iter().any(|active| matches(&active.fault))
    }

    fn undo(&mut self, fault: Fault) {
        match fault {
            Fault::Paused(process) => process.resume(),
            Fault::Unhealthy(index) => self.deployment().instances[index].worker.set_healthy(true),
            Fault::SlowConnection(connection) => connection.set_delay(Duration::ZERO),
            Fault::OneWay(..) => self.released = self.world.now(),
            Fault::Disk(index) => {
                let disk = self.nodes[index].disk();
                disk.slow(Duration::ZERO);
                disk.limit(None);
                disk.fail(false);
            }
            _ => {}
        }
    }

    /// The network can only remove all faults together, so this sets the remaining ones again.
    fn apply_network_faults(&self) {
        let network = self.world.sim.network();
        let mut messages = MessageFaults::default();
        network.heal();
        for active in &self.active {
            match &active.fault {
                Fault::Isolated(machine) => network.set_isolated(*machine, true),
                Fault::Partition(one, other) => network.partition(one, other),
                Fault::Delay(machine, delay) => network.set_delay(*machine, *delay),
                Fault::Firewall(from, to, firewall) => {
                    network.set_firewall(Some(*from), *to, *firewall)
                }
                Fault::OneWay(senders, receivers) => {
                    for from in senders {
                        messages
                            .blocked
                            .extend(receivers.iter().map(|to| (node_id(*from), node_id(*to))));
                    }
                }
                Fault::Lossy {
                    loss_percent,
                    duplicate_percent,
                } => {
                    messages.loss_percent = *loss_percent;
                    messages.duplicate_percent = *duplicate_percent;
                }
                _ => {}
            }
        }
        self.deployment
            .iter()
            .for_each(|deployment| deployment.set_firewalls(&self.world));
        *self.links.faults.lock() = messages;
        self.cutter
            .set_cuts_new_links(self.has(|fault| matches!(fault, Fault::LinkCuts)));
    }

    fn deployment(&self) -> Arc<Deployment> {
        self.deployment.clone().expect("the workers have started")
    }

    fn supervise_node(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        if node.is_running() {
            return;
        }
        if self.supervised.remove(&index) {
            self.links.consensus.reset_leader_changes();
            if let Some(exit) = node
                .process()
                .exit()
                .filter(|exit| exit.code != Exit::KILLED)
            {
                self.node_exited(index, &exit);
            }
        }
        if self.has(|fault| matches!(fault, Fault::NodeDown(down) if *down == index)) {
            return;
        }
        if let Some(crash) = self.crashed.remove(&index) {
            self.world.count_if(node.directory().exists(), "H-18");
            self.world.count_if(
                crash.had_sessions && self.world.now() < crash.at + NODE_LOST_AFTER,
                "H-8",
            );
        }
        if self.damaged.take_if(|damaged| *damaged == index).is_some() {
            self.world.count_if(
                self.nodes.iter().filter(|node| !node.is_running()).count() > 1,
                "H-33",
            );
        }
        self.world.trace(format_args!("{} starts", node.name));
        self.supervised.insert(index);
        node.start();
    }

    fn node_exited(&mut self, index: usize, exit: &Exit) {
        let node = &self.nodes[index];
        let text = exit
            .text
            .replace(&*self.world.sim.directory().to_string_lossy(), "~");
        self.report("exits of nodes", &format!("{}: {text}", node.name));
        if !self.may_exit.contains(&index) {
            self.world
                .fail("exit", format!("{} has exited: {text}", node.name));
        }
        // The message asks the operator for an empty data directory.
        if text.contains("was removed from the cluster") {
            node.wipe();
        }
        self.add(Fault::NodeDown(index), RESTART_DELAY);
    }

    fn supervise_instances(&mut self) {
        let Some(deployment) = self.deployment.clone() else {
            return;
        };
        for (index, instance) in deployment.instances.iter().enumerate() {
            let name = &instance.worker.name;
            if instance.worker.process().exit().is_some()
                && !self.has(|fault| matches!(fault, Fault::WorkerDown(down) if *down == index))
            {
                self.world.trace(format_args!("{name} starts"));
                instance.restart_worker();
            }
            if let Some(exit) = instance.sidecar().process.exit()
                && !self.has(|fault| matches!(fault, Fault::SidecarDown(down) if *down == index))
            {
                if !self.terminated.remove(&index) && exit.code != Exit::KILLED {
                    self.world.fail(
                        "exit",
                        format!("the sidecar of {name} has exited: {exit:?}"),
                    );
                }
                self.world
                    .trace(format_args!("the sidecar of {name} starts"));
                instance.start_sidecar();
            }
        }
    }

    /// Ends a running node with `crash`, and keeps it down for a while.
    pub(super) fn crash(&mut self, index: usize, event: &str, crash: impl FnOnce(&Node)) {
        let node = self.nodes[index].clone();
        if !node.is_running() {
            return;
        }
        let regions = node
            .groups()
            .map(|groups| groups.regions())
            .unwrap_or_default();
        let had_sessions = regions
            .iter()
            .any(|(_, group)| group.state().entered_at(node_id(index)).next().is_some());
        let at = self.world.now();
        self.crashed.insert(index, Crash { at, had_sessions });
        crash(&node);
        self.begin(event, &node.name, Fault::NodeDown(index));
    }

    fn kill_node(&mut self, index: usize) {
        self.crash(index, "kills", Node::kill);
    }

    fn power_off_node(&mut self, index: usize) {
        let world = self.world.clone();
        self.crash(index, "power losses", |node| {
            world.count_if(node.power_off(), "power losses with lost writes")
        });
    }

    /// Damages or deletes durable data of a running node.
    pub(super) fn damage(&mut self, index: usize) {
        let world = self.world.clone();
        let random = self.random.clone();
        self.may_exit.insert(index);
        self.damaged = Some(index);
        self.crash(index, "damaged disks", |node| {
            let disk = node.disk();
            let draw = &mut |end| random.below(end);
            node.process().power_off();
            disk.cut_and_tear(draw);
            let group = random.below(2) as u16;
            let nth = random.below(disk.count(group).max(1));
            let kind = *random.pick(&["torn write", "flipped bit", "lost value", "lost disk"]);
            match kind {
                "flipped bit" => drop(disk.flip(group, nth, draw)),
                "lost value" => drop(disk.lose(group, nth)),
                "lost disk" => node.wipe(),
                _ => {}
            }
            world.trace(format_args!("{} has a {kind}", node.name));
        });
    }

    fn pause_node(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        if node.is_running() {
            node.process().pause();
            self.begin("pauses", &node.name, Fault::Paused(node.process()));
        }
    }

    fn isolate_node(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        self.begin("isolations", &node.name, Fault::Isolated(node.ip()));
    }

    fn block_one_way(&mut self, index: usize) {
        let others = (0..self.nodes.len())
            .filter(|other| *other != index)
            .collect();
        let (direction, fault) = if self.random.percent(50) {
            ("from", Fault::OneWay(vec![index], others))
        } else {
            ("to", Fault::OneWay(others, vec![index]))
        };
        self.begin(
            "one-way partitions",
            &format!("{direction} {}", self.nodes[index].name),
            fault,
        );
    }

    /// Splits nodes and workers in two. Sometimes one node still reaches both sides.
    fn partition(&mut self, index: usize) {
        let has_bridge = self.random.percent(40);
        let nodes = self
            .nodes
            .iter()
            .enumerate()
            .filter(|(other, _)| !has_bridge || *other != index);
        let mut machines: Vec<IpAddr> = nodes.map(|(_, node)| node.ip()).collect();
        machines.extend(
            self.deployment()
                .instances
                .iter()
                .map(|one| one.worker.machine().ip()),
        );
        let (one, other): (Vec<_>, Vec<_>) =
            machines.into_iter().partition(|_| self.random.percent(50));
        let event = if has_bridge {
            "partitions with a bridge"
        } else {
            "partitions"
        };
        self.begin(
            event,
            &format!("{one:?} from {other:?}"),
            Fault::Partition(one, other),
        );
    }

    /// Cuts two nodes from each other until all faults heal, so that other faults meet a detour.
    fn cut_pair(&mut self, index: usize) {
        let count = self.nodes.len();
        let [one, other] = [index, (index + 1 + self.random.below(count - 1)) % count]
            .map(|index| &self.nodes[index]);
        self.report("pairs cut", &format!("{} from {}", one.name, other.name));
        let fault = if self.random.percent(70) {
            Fault::Partition(vec![one.ip()], vec![other.ip()])
        } else {
            Fault::Firewall(one.ip(), other.address("peer"), Firewall::Reject)
        };
        self.add(fault, Duration::MAX);
    }

    fn lose_messages(&mut self, _: usize) {
        let loss_percent = self.random.below(15);
        let duplicate_percent = 20 + self.random.below(80);
        let details = format!("{loss_percent} % lost, {duplicate_percent} % duplicated");
        self.begin(
            "lossy periods",
            &details,
            Fault::Lossy {
                loss_percent,
                duplicate_percent,
            },
        );
    }

    fn delay_node(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        let delay = self.random.millis(20..400);
        self.begin(
            "slow nodes",
            &format!("{} by {delay:?}", node.name),
            Fault::Delay(node.ip(), delay),
        );
    }

    fn degrade_disk(&mut self, index: usize) {
        let node = self.nodes[index].clone();
        let event = *self
            .random
            .pick(&["failing disks", "full disks", "slow disks", "slow disks"]);
        match event {
            "failing disks" => node.disk().fail(true),
            "full disks" => node.disk().limit(Some(self.random.below(2000))),
            _ => node.disk().slow(self.random.millis(10..500)),
        }
        self.may_exit
            .extend((event != "slow disks").then_some(index));
        self.begin(event, &node.name, Fault::Disk(index));
    }

    /// Slows down the disks of most nodes, and pauses a leader for long enough to cause an election.
    fn elect_on_slow_disks(&mut self, index: usize) {
        let sync = self.random.millis(100..1000);
        let duration = self.random.millis(4000..13_000);
        self.report(
            "elections on slow disks",
            &format!("syncs of {sync:?} for {duration:?}"),
        );
        let is_one_fast = self.random.percent(30);
        for slow in (0..self.nodes.len()).filter(|slow| !is_one_fast || *slow != index) {
            self.nodes[slow].disk().slow(sync);
            self.add(Fault::Disk(slow), duration);
        }
        let leads = |node: &Node| {
            node.is_running() && node.groups().is_some_and(|groups| groups.groups_led() > 0)
        };
        self.pause_node(self.nodes.iter().position(leads).unwrap_or(index));
    }

    /// Makes the clock that stamps entries jump ahead, or back to where it was.
    fn jump_clock(&mut self, index: usize) {
        let Some(groups) = self.nodes[index].groups() else {
            return;
        };
        let process = self.nodes[index].process();
        let ahead = if process.host().ahead().is_zero() {
            *self.random.pick(&[secs(1), secs(600)])
        } else {
            Duration::ZERO
        };
        process.host().set_ahead(ahead);
        self.excuses.clock_jumps.push(self.world.now());
        self.world.count_if(
            groups.regions().iter().any(|(_, group)| group.leads()),
            "H-16",
        );
        self.report(
            "clock jumps",
            &format!("{} is {ahead:?} ahead", self.nodes[index].name),
        );
    }

    /// Resets, drops or delays a few connections between machines.
    fn break_connections(&mut self, _: usize) {
        let mut connections = self.world.sim.network().connections();
        connections.retain(|one| one.is_healthy() && !one.to().ip().is_loopback());
        for _ in 0..connections.len().min(1 + self.random.below(4)) {
            let connection = connections.swap_remove(self.random.below(connections.len()));
            let name = format!("{connection:?}");
            match self.random.below(4) {
                0 | 1 => {
                    connection.reset();
                    self.report("connections reset", &name);
                }
                2 => {
                    connection.drop_silently();
                    let to = connection.to();
                    if self.nodes.iter().any(|node| node.address("client") == to) {
                        self.vanished_clients.record(to, self.world.now());
                    }
                    self.report("connections dropped", &name);
                }
                _ => {
                    connection.set_delay(self.random.millis(50..2000));
                    self.begin(
                        "connections delayed",
                        &name,
                        Fault::SlowConnection(connection),
                    );
                }
            }
        }
    }

    fn cut_links(&mut self, _: usize) {
        self.cutter.cut_open_links();
        self.add(Fault::LinkCuts, CUT_NEW_LINKS_FOR);
    }

    /// Injects a fault at a random worker or its sidecar.
    fn fault_instance(&mut self, node: usize) {
        let deployment = self.deployment();
        let index = self.random.below(deployment.instances.len());
        let instance = &deployment.instances[index];
        let worker = &instance.worker;
        let sidecar = instance.sidecar().process;
        let name = &worker.name;
        let ip = worker.machine().ip();
        match self.random.below(10) {
            0 => {
                sidecar.kill();
                self.begin("sidecars killed", name, Fault::SidecarDown(index));
            }
            1 => {
                self.terminated.insert(index);
                sidecar.terminate();
                self.report("sidecars drained", name);
            }
            2 => {
                sidecar.pause();
                self.begin("sidecars paused", name, Fault::Paused(sidecar));
            }
            3 => {
                worker.process().kill();
                self.begin("workers killed", name, Fault::WorkerDown(index));
            }
            4 => {
                // The sidecar may not notice the gap.
                instance.restart_worker();
                self.report("workers restarted", name);
            }
            5 => {
                worker.process().pause();
                self.begin("workers paused", name, Fault::Paused(worker.process()));
            }
            6 => {
                worker.set_healthy(false);
                self.begin("workers unhealthy", name, Fault::Unhealthy(index));
            }
            7 => self.begin("workers isolated", name, Fault::Isolated(ip)),
            _ => {
                let firewall = *self.random.pick(&[Firewall::Drop, Firewall::Reject]);
                let blocks_all = self.random.percent(50);
                for other in (0..self.nodes.len()).filter(|other| blocks_all || *other == node) {
                    let port = self.nodes[other].address("worker");
                    self.begin(
                        "dials blocked",
                        &format!("{name} to {port}"),
                        Fault::Firewall(ip, port, firewall),
                    );
                }
            }
        }
    }

    /// Stops the sidecars of the stateless version permanently. Nodes keep idle tunnels to them for minutes.
    pub(super) fn stop_stateless_sidecars(&mut self) {
        for (index, instance) in self.deployment().instances.iter().enumerate() {
            if instance.is_stateless {
                instance.sidecar().process.terminate();
                self.add(Fault::SidecarDown(index), Duration::MAX);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;
    use pontoon_sim::Cluster;

    #[test]
    fn node_may_exit_only_after_a_fault_of_its_own() {
        for (faulty, check) in [(0, None), (1, Some("exit"))] {
            let failed = failed_check(async |world| {
                let nodes = Cluster::new(&world.sim, &Cluster::ONE_REGION).nodes();
                let mut nemesis = Nemesis::new(world, &Links::new(world), nodes);
                nemesis.may_exit.insert(faulty);
                nemesis.node_exited(0, &Exit::default());
            });
            assert_eq!(failed.as_deref(), check);
        }
    }
}
