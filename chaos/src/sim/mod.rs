//! `pontoon-chaos sim`: real nodes and sidecars under random faults, on the simulated time of [`pontoon_sim`].
//!
//! A seed chooses the `deployment`, the load of the `clients`, the `faults`, the `cuts` of links and the actions of the
//! `operator`. `consensus` and `replicas` check the nodes from inside during the run, `liveness` checks the recovery, and
//! `history` checks what clients and workers have seen. Some runs end with a `pool` of workers under random load, or with `detours`. Runs for
//! session `names`, for the lifetimes of `sessions`, for `saves`, for `partitions` and for `outages` have a cluster of their own. The second
//! kind ends with graceful `stops` of workers. Any run may end with a check of the `findings`, through a `probe`.
//! `command` runs many seeds, and `coverage` checks that they did enough.
//! `docs/internals/simulation.md` lists the checks.

mod bystander;
mod clients;
mod command;
mod consensus;
mod coverage;
mod cuts;
mod deployment;
mod detours;
mod faults;
mod findings;
mod hazards;
mod history;
mod liveness;
mod names;
mod operator;
mod outages;
mod partitions;
mod pool;
mod probe;
mod random;
mod replicas;
mod responses;
mod saves;
mod sessions;
mod stops;
mod transport;
mod world;

pub use command::{Options, command};

use clients::Clients;
use consensus::Isolation;
use deployment::{Deployment, Instance, node_id};
use faults::{Fault, Nemesis};
use operator::Operator;
use parking_lot::Mutex;
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use pontoon_sim::{Cluster, Node, millis, secs};
use random::Random;
use replicas::{Replicas, key_of};
use serde::{Deserialize, Serialize};
use std::cell::{OnceCell, RefCell};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;
use transport::Links;
use world::World;

/// The duration of the load before the first fault.
const WARM_UP: Duration = secs(1);

/// The durations of the faults, with their weights. Only the longer one lets a lease expire.
const FAULTS_FOR: [(usize, Duration); 2] = [(2, secs(7)), (1, secs(15))];

/// The faults of a run, with their weights.
const FAULTS: [(usize, Faults); 3] = [(1, Faults::None), (2, Faults::Links), (7, Faults::All)];

/// The share of runs that end with [`pool::check`], which doubles their duration.
const POOL_PERCENT: usize = 12;

/// The share of the other runs that end with [`detours::check`].
const DETOURS_PERCENT: usize = 8;

/// The time that a client waits for a call, in addition to the call's own duration.
const CALL_TIMEOUT: Duration = secs(5);

/// The same for [`Faults::Links`], where a call must outlast several resumes in a row.
const CALL_TIMEOUT_WITH_CUTS: Duration = secs(30);

/// The interval at which processes are supervised and the status of replicas is checked.
const TICK: Duration = millis(100);

/// The faults of a run. Only with `All` do the checks accept an aborted call or a lost worker.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Faults {
    None,
    /// Cuts of links, and short outages of workers.
    Links,
    All,
}

/// A bug that is planted at a simulated disk, clock or Raft transport. Bugs in other code are patches in `chaos/planted`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Bug {
    /// Disks report a sync and keep nothing
    SkipFsync,
    /// Entries count as acknowledged when they are sent
    AckEarly,
    /// Every vote is granted
    VoteTwice,
    /// Every pre-vote is granted
    NoPreVote,
    /// Linearizable reads don't ask the leader
    StaleNegative,
    /// The clocks that stamp entries run ten times too fast
    FastClock,
    /// The catalog's leader is isolated repeatedly after healing
    Flapping,
}

/// The result of one run. It is the same for the same seed.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
struct Verdict {
    /// The faults, calls and leader changes, and a digest of all packets.
    trace: String,
    /// The count of each kind of event.
    counters: BTreeMap<String, u64>,
    /// The first failed check, with its reason.
    failure: Option<String>,
}

/// Runs one seed, and returns the log of all processes.
///
/// # Panics
///
/// If any simulated process does.
fn run(seed: u64, bug: Option<Bug>, verdict: Arc<Mutex<Verdict>>) -> String {
    pontoon_sim::simulate(seed, async |sim| {
        let random = Random::new(seed);
        let run = Run::new(World {
            seed,
            sim,
            random,
            bug,
            verdict,
        });
        tokio::select! {
            biased;
            () = run.monitor() => {}
            () = run.phases() => {}
        }
        let world = &run.world;
        run.nemesis.borrow().cutter.count_resumes();
        if let Some((deployment, clients)) = run.load.get() {
            let excuses = &run.nemesis.borrow().excuses;
            let deliveries: Vec<_> = deployment
                .instances
                .iter()
                .map(Instance::deliveries)
                .collect();
            let history = clients.history.lock();
            let ends = run.replicas.ends(history.sessions.keys().copied());
            history.check(world, &deliveries, &ends, excuses);
        }
        run.links.consensus.allow_leader_changes();
        findings::check_if_due(world, &run.cluster).await;
        finish(world)
    })
}

/// As [`run`], with another scenario.
fn run_scenario(
    seed: u64,
    verdict: Arc<Mutex<Verdict>>,
    scenario: impl AsyncFnOnce(&World) + 'static,
) -> String {
    pontoon_sim::simulate(seed, async |sim| {
        let world = World {
            seed,
            sim,
            random: Random::new(seed),
            bug: None,
            verdict,
        };
        Box::pin(scenario(&world)).await;
        finish(&world)
    })
}

/// Completes the trace, and returns the log.
fn finish(world: &World) -> String {
    let digest = world.sim.network().digest();
    world.trace(format_args!("the digest of all packets is {digest:016x}"));
    world.sim.log()
}

struct Run {
    world: World,
    cluster: Cluster,
    nodes: Vec<Node>,
    links: Arc<Links>,
    replicas: Arc<Replicas>,
    nemesis: RefCell<Nemesis>,
    /// Set once the cluster has bootstrapped.
    load: OnceCell<(Arc<Deployment>, Clients)>,
}

impl Run {
    fn new(world: World) -> Run {
        let links = Links::new(&world);
        let cluster = deployment::configure(&world, &links);
        let nodes = cluster.nodes();
        let mut nemesis = Nemesis::new(&world, &links, nodes.clone());
        if world.random.percent(50) {
            nemesis.disturb_first_boot();
        }
        Run {
            replicas: Replicas::new(&world, nodes.clone()),
            nemesis: RefCell::new(nemesis),
            load: OnceCell::new(),
            world,
            cluster,
            nodes,
            links,
        }
    }

    /// Runs the phases: cluster bootstrap, faults under load, and recovery.
    async fn phases(&self) {
        let world = &self.world;
        liveness::check_groups(world, "founding", &self.nodes).await;
        self.nemesis.borrow_mut().undo_all();
        self.cluster.settle().await;
        let deployment = Arc::new(Deployment::start(world, &self.cluster).await);
        self.nemesis.borrow_mut().deployment = Some(Arc::clone(&deployment));
        let faults = world.random.weighted(&FAULTS);
        let call_timeout = match faults {
            Faults::Links => CALL_TIMEOUT_WITH_CUTS,
            Faults::None | Faults::All => CALL_TIMEOUT,
        };
        let clients = Clients::new(world, &deployment, &self.replicas, call_timeout);
        let (deployment, clients) = self.load.get_or_init(|| (deployment, clients));
        self.replicas.require_copies(2);
        if world.bug == Some(Bug::SkipFsync) {
            self.nodes.iter().for_each(|node| node.disk().lie(true));
        }

        let load = clients.start();
        let duration = world.random.weighted(&FAULTS_FOR);
        world.sim.advance(WARM_UP).await;
        match faults {
            Faults::None => {
                world.count("runs without faults");
                world.sim.advance(duration).await;
                drop(load);
            }
            Faults::Links => {
                self.inject_link_faults(duration).await;
                clients.finish_streams().await;
                drop(load);
            }
            Faults::All => self.inject_faults(deployment, duration, load).await,
        }
        if world.bug == Some(Bug::Flapping) {
            self.isolate_leaders().await;
        }

        liveness::check_groups(world, "liveness", &self.nodes).await;
        let mut vanished = self.nemesis.borrow().vanished_clients.clone();
        // The version with sessions has the default pin.
        vanished.has_strict_pins = true;
        liveness::check_capacity(world, deployment, clients, vanished.excused_until).await;
        self.nemesis.borrow_mut().stop_stateless_sidecars();
        liveness::check_idle(world, &self.nodes, &vanished).await;
        if world.random.percent(POOL_PERCENT) {
            Box::pin(pool::check(world, &self.cluster)).await;
        } else if world.random.percent(DETOURS_PERCENT) {
            // A leader that the cuts make unreachable transfers its group, and gets it back afterwards.
            self.links.consensus.reset_leader_changes();
            Box::pin(detours::check(world, &self.cluster)).await;
        }
    }

    /// Injects the faults that all streams must survive, and heals them.
    async fn inject_link_faults(&self, duration: Duration) {
        let world = &self.world;
        let random = self.world.random.fork();
        world.count("runs with only link faults");
        let end = world.now() + duration;
        while world.now() < end {
            self.nemesis.borrow_mut().inject_at_links();
            world.sim.advance(random.millis(100..900)).await;
        }
        self.nemesis.borrow_mut().undo_all();
        world.trace("all faults are healed");
    }

    /// Injects faults while the operator works. Then it heals them, and stops the load.
    async fn inject_faults(
        &self,
        deployment: &Deployment,
        duration: Duration,
        load: Vec<AbortOnDropHandle<()>>,
    ) {
        let world = &self.world;
        let operator = Operator {
            world,
            random: world.random.fork(),
            deployment,
            replicas: &self.replicas,
            nemesis: &self.nemesis,
            deadline: world.now() + duration,
        };
        let random = world.random.fork();
        let longest_gap = *world.random.pick(&[700, 1400, 2800]);
        let inject = async {
            loop {
                self.nemesis.borrow_mut().inject();
                world.sim.advance(random.millis(100..longest_gap)).await;
            }
        };
        let faults = async {
            timeout(duration, async {
                tokio::join!(inject, operator.use_new_keys())
            })
            .await
            .ok();
            self.nemesis.borrow_mut().undo_all();
            drop(load);
        };
        let ((), operated) = tokio::join!(
            faults,
            timeout(duration + liveness::LIMIT, operator.operate())
        );
        if operated.is_err() {
            world.fail(
                "liveness",
                "the operator's command doesn't succeed after healing",
            );
        }
        self.nemesis.borrow_mut().undo_all();
        self.links.consensus.healed();
        world.trace("all faults are healed");
    }

    /// Plants [`Bug::Flapping`].
    async fn isolate_leaders(&self) {
        // A run without faults of nodes doesn't count leader changes yet.
        self.links.consensus.healed();
        for _ in 0..4 {
            let leader = self.cluster.leader("catalog").await;
            self.nemesis
                .borrow_mut()
                .add(Fault::Isolated(leader.ip()), secs(3));
            self.world.sim.advance(secs(6)).await;
        }
    }

    /// Supervises the processes and checks their replicas, until a check has failed.
    async fn monitor(&self) {
        let mut detector = hazards::Detector::default();
        while !self.world.has_failed() {
            self.nemesis.borrow_mut().tick();
            self.replicas.watch();
            detector.poll(&self.world, &self.links, &self.nodes);
            for (index, node) in self.nodes.iter().enumerate() {
                let Some(groups) = node.groups() else {
                    continue;
                };
                let host = node.process().host().clone();
                if self.world.bug == Some(Bug::FastClock) {
                    host.set_ahead(host.ahead() + 9 * TICK);
                }
                let since = self
                    .nemesis
                    .borrow()
                    .isolated_since(node)
                    .filter(|_| !host.frozen());
                let isolation = since.map(|since| Isolation {
                    boot: groups.at().boot,
                    since,
                });
                self.check_status(index, groups.catalog(), isolation);
                groups
                    .regions()
                    .iter()
                    .for_each(|(_, group)| self.check_status(index, group, isolation));
            }
            self.world.sim.advance(TICK).await;
        }
    }

    fn check_status<M: Machine>(
        &self,
        node: usize,
        group: &Group<M>,
        isolation: Option<Isolation>,
    ) {
        let consensus = &self.links.consensus;
        let key = key_of(group);
        let isolated = isolation.and_then(|isolation| {
            let status = group.status();
            // A sole voter is its own quorum, so it elects itself after a restart.
            (status.voters != [node_id(node)]).then_some((isolation, status.term))
        });
        consensus.check_term(node_id(node), key, isolated);
        if let Some(found) = group.divergence() {
            let reason = format_args!("{} differs at n{}: {found:?}", group.id(), node + 1);
            self.world.fail("committed", reason);
        }
        if group.leads() {
            consensus.observe_leader(key, &group.status());
        }
    }
}
