//! Injects faults into a cluster, undoes them, and records the evidence that they really happened.

use super::Planned;
use super::target::{Target, Victim};
use crate::cluster::disk;
use crate::cluster::dns::DnsServer;
use crate::cluster::process::Process;
use crate::cluster::wait_for;
use crate::cluster::world::World;
use crate::error::Error;
use crate::history::{InjectedFault, LostWorker, Outage, Recorder, WorkerOutage};
use crate::part;
use crate::scenario::{Harm, Survive};
use crate::workload::flood;
use pontoon_netem::Site;
use pontoon_netem::seed::Seed;
use rustix::process::Signal;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::task::JoinSet;

/// Length of a pause after which a worker may be declared lost with its sessions, in microseconds: the default grace period
/// of 9 s, minus the ping interval and a margin for slow machines.
const GIVEN_UP: u64 = 7_000_000;

/// How long a recovered sidecar may still accept sessions under a worker id that was declared lost, in microseconds.
const BACK: u64 = 2_000_000;

/// Injects faults, and records them.
#[derive(Debug)]
pub struct Injector {
    seed: Seed,
    slots: u32,
    record: Recorder,
    /// All faults so far.
    pub faults: Vec<InjectedFault>,
    /// Workers whose sessions may be lost.
    pub lost: Vec<LostWorker>,
    /// The periods in which workers were unavailable.
    pub away: Vec<WorkerOutage>,
    /// The times at which nodes were paused or unplugged.
    pub outages: Vec<Outage>,
    /// Number of nodes killed.
    pub node_kills: usize,
    /// Number of workers killed.
    pub worker_kills: usize,
}

/// A fault that is still to be undone.
#[derive(Debug)]
pub struct ActiveFault {
    /// Its index in [`Injector::faults`].
    index: usize,
    planned: Planned,
    victims: Vec<Victim>,
    links: Vec<(Site, Site)>,
    /// The value of [`counter`] before the fault.
    counted_before: u64,
    /// The tasks of a flood, and the timer that heals the network. They end when this is dropped.
    tasks: JoinSet<()>,
    flood_writes: Arc<AtomicU64>,
}

/// Returns a function that undoes a link fault or a DNS fault.
fn heal_network(world: &World, active: &ActiveFault) -> impl FnOnce() + use<> {
    let emulator = world.emulator.clone();
    let cut = active.links.clone();
    let is_dns = active.planned.fault.harm == Harm::Names;
    let names = nodes(&active.victims).ok().filter(|_| is_dns);
    let dns = world
        .dns
        .as_ref()
        .zip(names)
        .map(|(dns, nodes)| dns.healer(nodes));
    move || {
        dns.into_iter().for_each(|heal| heal());
        emulator.change(|links| {
            for (from, to) in cut {
                links.heal(from, to);
                links.heal(to, from);
            }
        });
    }
}

impl Injector {
    /// Creates an injector for workers with this many slots.
    pub fn new(seed: Seed, slots: u32, record: Recorder) -> Self {
        Self {
            seed,
            slots,
            record,
            faults: Vec::new(),
            lost: Vec::new(),
            away: Vec::new(),
            outages: Vec::new(),
            node_kills: 0,
            worker_kills: 0,
        }
    }

    /// Injects a fault.
    pub async fn inject(
        &mut self,
        world: &mut World,
        planned: &Planned,
    ) -> Result<ActiveFault, Error> {
        let mut victims = Vec::new();
        let mut others = Vec::new();
        if let Some(target) = &planned.target {
            victims = target.resolve(world, &mut self.seed, &[]).await?;
        }
        if let Some(target) = &planned.to {
            others = target.resolve(world, &mut self.seed, &victims).await?;
        }
        let names: Vec<String> = victims
            .iter()
            .map(|victim| world.name_of(*victim))
            .collect();
        self.faults.push(InjectedFault {
            at: self.record.now(),
            until: u64::MAX,
            what: format!("{} ({})", planned.description(), names.join(", ")),
            evidence: String::new(),
        });
        let mut active = ActiveFault {
            index: self.faults.len() - 1,
            planned: planned.clone(),
            links: links(&victims, &others),
            victims,
            counted_before: counter(world, planned.fault.harm),
            tasks: JoinSet::new(),
            flood_writes: Arc::default(),
        };
        self.faults[active.index].evidence = self.apply(world, &mut active).await?;
        if let Some(duration) = planned.duration() {
            // The schedule is blocked while another fault waits for the cluster, which may need this one to end. So a timer
            // heals it.
            let heal = heal_network(world, &active);
            active.tasks.spawn(async move {
                tokio::time::sleep(duration).await;
                heal();
            });
        }
        Ok(active)
    }

    /// Applies the fault. Returns the evidence, if any is available immediately.
    async fn apply(
        &mut self,
        world: &mut World,
        active: &mut ActiveFault,
    ) -> Result<String, Error> {
        let fault = &active.planned.fault;
        Ok(match fault.harm {
            Harm::Kill | Harm::Pause | Harm::Stop => {
                let mut ran = false;
                for victim in &active.victims {
                    ran |= world
                        .process(*victim)
                        .is_some_and(|process| !process.has_exited());
                    self.signal(world, *victim, fault.harm);
                }
                // A process that had already exited is no evidence of the fault.
                if ran {
                    self.signal_evidence(world, &active.victims, fault.harm)
                        .await
                } else {
                    String::new()
                }
            }
            Harm::Cut | Harm::CutOneWay | Harm::Link => {
                change_links(world, active);
                String::new()
            }
            Harm::HalfOpen => {
                let links = active.links.iter();
                let open = links.map(|(from, to)| world.emulator.half_open(*from, *to));
                match open.sum::<usize>() {
                    0 => String::new(),
                    open => format!("{open} connections lose their bytes"),
                }
            }
            Harm::Unplug => set_plugged(world, &active.victims, false).await?,
            Harm::RollingRestart => self.restart_all(world).await?,
            Harm::FillDisk => for_each_node(world, &active.victims, |world, node| {
                disk::fill(&world.data(node))
            })?,
            Harm::Damage | Harm::LoseDisk | Harm::Power => {
                if fault.harm == Harm::Power {
                    for_each_node(world, &active.victims, |world, node| {
                        disk::write_unsynced(&world.data(node)).map(|()| String::new())
                    })?;
                }
                for victim in &active.victims {
                    self.signal(world, *victim, Harm::Kill);
                }
                // Wait for their exit, so that nothing writes to the disks any more.
                let ended = self.signal_evidence(world, &active.victims, Harm::Kill);
                match &*ended.await {
                    "" => String::new(),
                    _ => self.damage_disks(world, active).await?,
                }
            }
            Harm::Clock => for_each_node(world, &active.victims, |world, node| {
                world.set_clock(node, fault.by_s)
            })?,
            Harm::Names => {
                for node in nodes(&active.victims)? {
                    world.set_dns_answer(node, fault.answer)?;
                }
                String::new()
            }
            Harm::Expire => {
                let mut evidence = String::new();
                for node in nodes(&active.victims)? {
                    evidence = world.expire_certificate(node).await?;
                }
                evidence
            }
            Harm::Flood => {
                let Some(flood) = fault.flood else {
                    return Ok(String::new());
                };
                for node in nodes(&active.victims)? {
                    let to = world.nodes[node].listen.client;
                    let writes = Arc::clone(&active.flood_writes);
                    active.tasks.spawn(async move {
                        // A flood that can't start leaves no evidence at its end.
                        if let Ok(clients) = flood::start(flood, to, &writes).await {
                            clients.join_all().await;
                        }
                    });
                }
                String::new()
            }
            Harm::Remove => {
                let mut evidence = Vec::new();
                for node in nodes(&active.victims)? {
                    evidence.push(world.remove_node(node).await?);
                }
                evidence.join("; ")
            }
            Harm::Lie => {
                for victim in &active.victims {
                    if let Some(process) = world.process(*victim) {
                        process.tell(part::LIE)?;
                    }
                }
                String::new()
            }
            Harm::Survive => match active.planned.target {
                Some(Target::Region(region)) => world.move_voters(region, fault.survive).await?,
                _ => String::new(),
            },
        })
    }

    /// Applies a disk fault to killed nodes. Returns the evidence.
    async fn damage_disks(&mut self, world: &World, active: &ActiveFault) -> Result<String, Error> {
        let mut evidence = Vec::new();
        for node in nodes(&active.victims)? {
            let data = world.data(node);
            evidence.push(match active.planned.fault.harm {
                Harm::Damage => disk::flip_bit(&data, &mut self.seed)?,
                Harm::LoseDisk => disk::wipe(&data)?,
                _ => match world.disks.get(node) {
                    Some(disk) => disk.cut_power().await?,
                    None => String::new(),
                },
            });
        }
        Ok(evidence.join("; "))
    }

    /// Undoes a fault.
    pub async fn heal(&mut self, world: &mut World, active: ActiveFault) -> Result<(), Error> {
        let harm = active.planned.fault.harm;
        for victim in &active.victims {
            if let Victim::Site(Site::Sidecar(worker)) | Victim::Worker(worker) = victim
                && matches!(harm, Harm::Kill | Harm::Stop | Harm::Pause | Harm::Lie)
            {
                self.record_return(world, *worker, harm, self.faults[active.index].at);
            }
            if let (Harm::Pause | Harm::Unplug, Victim::Site(Site::Node(node))) = (harm, victim) {
                self.outages.push(Outage {
                    node: world.nodes[*node].name.clone(),
                    from: self.faults[active.index].at,
                    until: self.record.now(),
                });
            }
            match (harm, victim) {
                (
                    Harm::Kill | Harm::Stop | Harm::Damage | Harm::LoseDisk | Harm::Power,
                    Victim::Site(Site::Node(node)),
                ) => world.restart_node(*node)?,
                // A node exits once its disk is full, and must be restarted.
                (Harm::FillDisk, Victim::Site(Site::Node(node))) => {
                    disk::free(&world.data(*node))?;
                    wait_for("the node's end", async || {
                        if world.has_disk_failure(*node) {
                            Ok(())
                        } else {
                            Err(Error("it still runs".into()))
                        }
                    })
                    .await?;
                    world.restart_node(*node)?;
                }
                // A new machine with the old name.
                (Harm::Remove, Victim::Site(Site::Node(node))) => {
                    disk::wipe(&world.data(*node))?;
                    world.restart_node(*node)?;
                }
                (Harm::Clock, Victim::Site(Site::Node(node))) => {
                    world.set_clock(*node, 0)?;
                }
                (Harm::Expire, Victim::Site(Site::Node(node))) => {
                    world.renew_certificate(*node).await?
                }
                (Harm::Kill | Harm::Stop, Victim::Site(Site::Sidecar(worker))) => {
                    world.restart_sidecar(*worker, self.slots)?;
                }
                (Harm::Kill | Harm::Stop, Victim::Worker(worker)) => {
                    world.restart_worker(*worker)?
                }
                (Harm::Lie, victim) => {
                    if let Some(process) = world.process(*victim) {
                        process.tell("be honest")?;
                    }
                }
                (Harm::Pause, victim) => {
                    if let Some(process) = world.process(*victim) {
                        process.signal(Signal::CONT);
                    }
                }
                _ => {}
            }
        }
        if harm == Harm::Unplug {
            set_plugged(world, &active.victims, true).await?;
        }
        if let (Harm::Survive, Some(Target::Region(region))) = (harm, &active.planned.target) {
            let back = match active.planned.fault.survive {
                Survive::Zone => Survive::Region,
                Survive::Region => Survive::Zone,
            };
            world.move_voters(*region, back).await?;
        }
        heal_network(world, &active)();
        self.record_late_evidence(world, &active);
        self.faults[active.index].until = self.record.now();
        Ok(())
    }

    /// Restarts the nodes that exited because their disks failed, as a supervisor would. Returns whether there were any. The
    /// victims of `active` faults stay down.
    pub fn supervise<'a>(
        &mut self,
        world: &mut World,
        active: impl Iterator<Item = &'a ActiveFault> + Clone,
    ) -> Result<bool, Error> {
        let mut any = false;
        for node in 0..world.nodes.len() {
            let victim = Victim::Site(Site::Node(node));
            let is_down = active.clone().any(|fault| fault.victims.contains(&victim));
            if is_down || !world.has_disk_failure(node) {
                continue;
            }
            let at = self.record.now();
            self.faults.push(InjectedFault {
                at,
                until: at,
                what: format!("a failed disk ({})", world.name_of(victim)),
                evidence: "it ended by itself".into(),
            });
            world.restart_node(node)?;
            any = true;
        }
        Ok(any)
    }

    /// Records the evidence that is complete only when the fault is undone.
    fn record_late_evidence(&mut self, world: &World, active: &ActiveFault) {
        let harm = active.planned.fault.harm;
        let count = counter(world, harm) - active.counted_before;
        let writes = active.flood_writes.load(Ordering::Relaxed);
        let evidence = match harm {
            Harm::Cut | Harm::CutOneWay if count > 0 => format!("{count} chunks and dials waited"),
            Harm::Link if count > 0 => format!("{count} chunks went over changed links"),
            Harm::Lie if count > 0 => format!("it said {count} times that it doesn't serve"),
            Harm::Names if count > 0 => format!("{count} queries got this answer"),
            Harm::Flood if writes > 0 => {
                let nodes = nodes(&active.victims).unwrap_or_default().into_iter();
                let peaks = nodes.filter_map(|node| world.nodes[node].process.memory_peak());
                let peak = peaks.max().unwrap_or(0) >> 20;
                format!("the node took {writes} writes; its memory peak was {peak} MiB")
            }
            _ => return,
        };
        self.faults[active.index].evidence = evidence;
    }

    /// Records that a worker or its sidecar is available again. Only now is it known whether a pause was long enough for the
    /// worker to be declared lost.
    fn record_return(&mut self, world: &World, worker: usize, harm: Harm, from: u64) {
        let now = self.record.now();
        self.away.push(WorkerOutage {
            worker: world.workers[worker].name.clone(),
            from,
            until: now,
        });
        if harm == Harm::Pause && now - from >= GIVEN_UP {
            self.record_loss(world, worker, from);
        }
        let worker = world.workers[worker].incarnation_name();
        let lost = self.lost.iter_mut();
        for lost in lost.filter(|lost| lost.worker == worker && lost.until == u64::MAX) {
            lost.until = now + BACK;
        }
    }

    fn record_loss(&mut self, world: &World, worker: usize, from: u64) {
        self.lost.push(LostWorker {
            worker: world.workers[worker].incarnation_name(),
            from,
            until: u64::MAX,
        });
    }

    fn signal(&mut self, world: &mut World, victim: Victim, harm: Harm) {
        if let Victim::Worker(worker) | Victim::Site(Site::Sidecar(worker)) = victim
            && harm != Harm::Pause
        {
            self.record_loss(world, worker, self.record.now());
        }
        if harm == Harm::Kill {
            self.node_kills += usize::from(matches!(victim, Victim::Site(Site::Node(_))));
            self.worker_kills += usize::from(matches!(victim, Victim::Worker(_)));
        }
        if let Some(process) = world.process(victim) {
            process.signal(match harm {
                Harm::Pause => Signal::STOP,
                Harm::Stop => Signal::TERM,
                _ => Signal::KILL,
            });
        }
    }

    /// Waits up to a second until `/proc` shows the signal's effect on all victims. Returns the evidence.
    async fn signal_evidence(&self, world: &mut World, victims: &[Victim], harm: Harm) -> String {
        let is_hit = |world: &mut World, victim: Victim| {
            world.process(victim).is_some_and(|process| match harm {
                Harm::Pause => process.state() == Some('T'),
                Harm::Stop => true,
                _ => process.has_exited(),
            })
        };
        for _ in 0..200 {
            if victims.iter().all(|victim| is_hit(world, *victim)) {
                return match harm {
                    Harm::Pause => format!("{} processes are stopped", victims.len()),
                    Harm::Stop => format!("{} processes got SIGTERM", victims.len()),
                    _ => format!("{} processes ended", victims.len()),
                };
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        String::new()
    }

    /// Restarts every node, one after the other.
    async fn restart_all(&mut self, world: &mut World) -> Result<String, Error> {
        let workers = world.workers.len();
        for node in 0..world.nodes.len() {
            world.nodes[node].process.signal(Signal::TERM);
            let mut left = 800;
            while !world.nodes[node].process.has_exited() {
                left -= 1;
                if left == 0 {
                    let name = &world.nodes[node].name;
                    return Err(Error(format!("{name} still runs 40 s after SIGTERM")));
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
            world.restart_node(node)?;
            world.wait_until_healthy(workers).await?;
        }
        Ok(format!("{} nodes ended and came back", world.nodes.len()))
    }
}

/// The counter whose increase shows that a fault had an effect.
fn counter(world: &World, harm: Harm) -> u64 {
    match harm {
        Harm::Cut | Harm::CutOneWay => world.emulator.counters().held.load(Ordering::Relaxed),
        Harm::Link => world.emulator.counters().changed.load(Ordering::Relaxed),
        Harm::Lie => world.count_lies(),
        Harm::Names => world.dns.as_ref().map_or(0, DnsServer::wrong_answers),
        _ => 0,
    }
}

/// Plugs in the victims' cables, or unplugs them. Returns the evidence.
async fn set_plugged(world: &World, victims: &[Victim], plugged: bool) -> Result<String, Error> {
    let namespaces = world.namespaces.as_ref();
    let missing = "unplug: nodes share this machine's network (it needs root, and no --loopback)";
    let namespaces = namespaces.ok_or_else(|| Error(missing.into()))?;
    let mut connections = 0;
    let mut sites = 0;
    for victim in victims {
        if let Victim::Site(site @ (Site::Node(_) | Site::Sidecar(_))) = victim {
            connections += world.emulator.connections_of(*site);
            namespaces.set_plugged(*site, plugged).await?;
            sites += usize::from(namespaces.is_plugged(*site).await? == plugged);
        }
    }
    match connections * sites {
        0 => Ok(String::new()),
        _ => Ok(format!(
            "{sites} cables are out, with {connections} connections in them"
        )),
    }
}

/// Changes the links of a fault.
fn change_links(world: &World, active: &ActiveFault) {
    let fault = &active.planned.fault;
    world.emulator.change(|links| {
        for (from, to) in &active.links {
            let mut change = |from, to| {
                links.change(from, to, |link| match fault.link {
                    Some(wanted) => *link = wanted,
                    None => link.cut = true,
                });
            };
            change(*from, *to);
            if fault.harm != Harm::CutOneWay && !fault.one_way {
                change(*to, *from);
            }
        }
    });
}

/// The indices of the victims, which must all be nodes.
fn nodes(victims: &[Victim]) -> Result<Vec<usize>, Error> {
    let nodes = victims.iter().map(|victim| match victim {
        Victim::Site(Site::Node(node)) => Ok(*node),
        _ => Err(Error("only nodes can have this fault".into())),
    });
    nodes.collect()
}

/// Applies `harm` to each victim, which must be a node, and joins the evidence.
fn for_each_node(
    world: &World,
    victims: &[Victim],
    mut harm: impl FnMut(&World, usize) -> Result<String, Error>,
) -> Result<String, Error> {
    let evidence = nodes(victims)?.into_iter().map(|node| harm(world, node));
    Ok(evidence.collect::<Result<Vec<_>, Error>>()?.join("; "))
}

impl World {
    pub(super) fn process(&mut self, victim: Victim) -> Option<&mut Process> {
        match victim {
            Victim::Site(Site::Node(node)) => Some(&mut self.nodes[node].process),
            Victim::Site(Site::Sidecar(worker)) => Some(&mut self.workers[worker].sidecar),
            Victim::Worker(worker) => Some(&mut self.workers[worker].process),
            Victim::Site(Site::Clients(_)) => None,
        }
    }

    fn name_of(&self, victim: Victim) -> String {
        match victim {
            Victim::Site(Site::Node(node)) => self.nodes[node].name.clone(),
            Victim::Site(Site::Sidecar(worker)) => {
                format!("sidecar of {}", self.workers[worker].name)
            }
            Victim::Site(Site::Clients(region)) => format!("clients of {}", self.regions[region]),
            Victim::Worker(worker) => format!("worker {}", self.workers[worker].name),
        }
    }
}

/// The links from each of the victims to each of the others.
fn links(victims: &[Victim], others: &[Victim]) -> Vec<(Site, Site)> {
    let mut links = Vec::new();
    for (from, to) in victims
        .iter()
        .flat_map(|from| others.iter().map(move |to| (from, to)))
    {
        if let (Victim::Site(from), Victim::Site(to)) = (from, to)
            && from != to
        {
            links.push((*from, *to));
        }
    }
    links
}
