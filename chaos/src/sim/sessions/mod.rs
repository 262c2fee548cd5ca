//! Runs users who pause, sleep and return on full pools, with weights, `--recycle` and restarts of nodes, and demands a valid reason
//! for each end of a session (C-RSM-6, C-SCH).
//!
//! The seed draws a [`plan`]. Each [`person`] and worker writes [`records`], and the [`checks`] read only those.

mod checks;
mod person;
mod plan;
mod records;

use super::random::Random;
use super::world::World;
use futures::future::join_all;
use plan::{IDLE, Plan, RESTART_TIME, WINDOW};
use pontoon_net::clock;
use pontoon_sim::{Cluster, Function, Node, Sidecar, Worker, secs};
use records::{NEVER, Records, Reservation, Stay, Visit};
use std::cell::RefCell;
use std::time::Duration;

/// The time in which new sessions begin.
const LOAD_FOR: Duration = secs(70);

/// The time in which a sidecar learns of each end, even if it has missed the notification.
const REPORTED_WITHIN: Duration = secs(12);

struct Scenario<'a> {
    world: &'a World,
    plan: Plan,
    nodes: Vec<Node>,
    /// The function, with each user's key.
    users: Vec<Function>,
    records: RefCell<Records>,
}

pub(super) async fn check(world: &World) {
    let random = world.random.fork();
    let plan = Plan::draw(&random);
    world.trace(format_args!("the plan is {plan:?}"));
    let cluster = Cluster::start(&world.sim, plan.layout).await;
    let versions = create_versions(&cluster, &plan).await;
    let mut workers = Vec::new();
    for (number, planned) in plan.workers.iter().enumerate() {
        let worker = Worker::start(&world.sim, &format!("gpu{number}"), planned.region);
        let mut flags = vec!["--health", "http:/health"];
        if plan.recycles {
            flags.push("--recycle");
            worker.set_restart_time(RESTART_TIME);
        }
        Sidecar::start(&cluster, &versions[planned.version], &worker, &flags)
            .attached(plan.layout.len().min(2))
            .await;
        workers.push(worker);
    }
    let mut users = Vec::new();
    for user in 0..plan.people.len() {
        users.push(versions[0].for_user(&cluster, &format!("user{user}")).await);
    }
    let scenario = Scenario {
        world,
        nodes: cluster.nodes(),
        users,
        plan,
        records: RefCell::default(),
    };

    let people =
        (0..scenario.plan.people.len()).map(|number| person::run(&scenario, number, random.fork()));
    tokio::join!(join_all(people), scenario.restart_nodes(random.fork()));
    world.sim.advance(REPORTED_WITHIN).await;

    let mut records = scenario.records.take();
    records.stays = stays(world, &workers);
    for (check, finding) in checks::findings(&scenario.plan, &records) {
        world.fail(check, finding);
    }
    super::stops::check(world, &cluster).await;
    super::findings::check_if_due(world, &cluster).await;
}

async fn create_versions(cluster: &Cluster, plan: &Plan) -> Vec<Function> {
    let flags = plan.flags();
    let flags = Vec::from_iter(flags.split(' '));
    let mut versions = vec![Function::create(cluster, "lab", &flags).await];
    if let [first, second] = plan.weights {
        versions.push(versions[0].add_version(cluster, &flags).await);
        let weights = [
            format!("{}={first}", versions[0].version),
            format!("{}={second}", versions[1].version),
        ];
        cluster
            .admin(&[
                "function",
                "weigh",
                &versions[0].function,
                &weights[0],
                &weights[1],
            ])
            .await;
    }
    versions
}

fn stays(world: &World, workers: &[Worker]) -> Vec<Stay> {
    let start = clock::now() - world.now();
    let mut stays = Vec::new();
    for (number, worker) in workers.iter().enumerate() {
        for (session, lifetime) in worker.lifetimes() {
            let (ended, reason) = lifetime
                .ended
                .map_or((NEVER, String::new()), |(at, reason)| (at - start, reason));
            world.count_if(ended != NEVER, &format!("ends: {reason}"));
            stays.push(Stay {
                session,
                worker: number,
                began: lifetime.began.map(|at| at - start),
                ended,
                reason,
            });
        }
    }
    stays
}

impl Scenario<'_> {
    /// Restarts one node at a time, mostly gracefully.
    async fn restart_nodes(&self, random: Random) {
        let world = self.world;
        for _ in 0..self.plan.restarts {
            world.sim.advance(random.millis(15_000..35_000)).await;
            let number = random.below(self.nodes.len());
            let node = &self.nodes[number];
            let began = world.now();
            if random.percent(70) {
                world.trace(format_args!("{} is stopped", node.name));
                world.count("graceful restarts");
                // A cluster's only node keeps its connections until no call is in flight (O-DRN-1b).
                let is_alone = self.nodes.len() == 1;
                if !is_alone {
                    // A sleeping client does not acknowledge the GOAWAY, so its session may become idle first.
                    self.record_interruption(number, began, |visit| !visit.is_asleep);
                }
                node.stop().await;
                if is_alone {
                    self.record_interruption(number, began, |_| true);
                }
            } else {
                world.trace(format_args!("{} is killed", node.name));
                self.record_interruption(number, began, |_| true);
                node.kill();
            }
            world.sim.advance(random.millis(100..3_000)).await;
            node.start();
            self.records.borrow_mut().restarts.push(began..world.now());
        }
    }

    /// Records that a node ends its connections now. Their sessions' windows have started no earlier than `began`.
    fn record_interruption(&self, node: usize, began: Duration, is_affected: fn(&Visit) -> bool) {
        let now = self.world.now();
        let reservation = Reservation {
            against_others: began + WINDOW.max(self.plan.protect),
            against_user: began + WINDOW,
        };
        for visit in self.records.borrow_mut().visits.values_mut() {
            if is_affected(visit)
                && visit
                    .connection
                    .is_some_and(|(at, last_call)| at == node && now + secs(2) < last_call + IDLE)
            {
                let registered = visit.reservations.last().map_or(now, |(from, _)| *from);
                visit
                    .interruptions
                    .extend((registered <= now).then_some((now, reservation)));
            }
        }
    }
}
