//! Runs users whose sessions are saved and restored, on fewer slots than they need, with failing storage, restarts and partitions
//! (C-SAV). The [`checks`] read only what the commands, the workers and the users have recorded.

mod checks;

use super::random::Random;
use super::world::World;
use checks::{Outage, Records, Response};
use futures::future::join_all;
use pontoon_net::clock;
use pontoon_sim::{Client, Cluster, Function, Node, Sidecar, Storage, Worker, millis, secs};
use std::cell::RefCell;
use std::time::Duration;
use tokio::time::timeout;

const LOAD_FOR: Duration = secs(70);
const CALL_TIMEOUT: Duration = secs(20);

/// The time after the last fault in which every user must be served again, and in which all sessions must then be saved.
const RECOVERY_TIMEOUT: Duration = secs(90);

/// A sidecar that is away for longer than this may exceed its grace period of 8 s, with the delays of its redial.
const BRIEF: Duration = secs(3);

const POLICY: &str = "--saved --session-key subject --grace 8s --window 1s --idle 2s --protect 0s --wait 15s --queue 15s";

struct Scenario<'a> {
    world: &'a World,
    cluster: Cluster,
    function: Function,
    storage: Storage,
    flags: &'static [&'static str],
    sidecars: RefCell<Vec<Sidecar>>,
    records: RefCell<Records>,
}

pub(super) async fn check(world: &World) {
    let random = &world.random;
    let layout = random.weighted(&[(1, &[("n1", "eu")][..]), (3, &Cluster::THREE_REGIONS)]);
    let cluster = Cluster::start(&world.sim, layout).await;
    let recycles = random.percent(50);
    let slots = if recycles { 1 } else { 1 + random.below(2) };
    let policy = format!(
        "{POLICY} --slots {slots} --max-age {}s",
        random.pick(&[0, 6])
    );
    world.trace(format_args!("{layout:?}, {policy}, recycles: {recycles}"));
    let scenario = Scenario {
        world,
        function: Function::create(&cluster, "lab", &Vec::from_iter(policy.split(' '))).await,
        cluster,
        storage: Storage::default(),
        flags: if recycles {
            &["--recycle", "--drain-timeout", "2s"]
        } else {
            &["--drain-timeout", "2s"]
        },
        sidecars: RefCell::default(),
        records: RefCell::default(),
    };
    let mut workers = Vec::new();
    for (number, (_, region)) in layout.iter().cycle().take(3).enumerate() {
        let worker = Worker::start(&world.sim, &format!("gpu{number}"), region);
        // A restarted sidecar must recognize the process that has the state.
        world.sim.network().show_processes(worker.machine().ip());
        scenario.storage.change(&worker, |commands| {
            commands.restore_time = random.millis(0..2_500);
            commands.save_time = random.millis(0..2_500);
        });
        let sidecar = scenario.start_sidecar(&worker);
        sidecar.attached(1).await;
        scenario.sidecars.borrow_mut().push(sidecar);
        workers.push(worker);
    }
    let mut users = Vec::new();
    for user in 0..3 * slots + random.below(3) {
        users.push(
            scenario
                .function
                .for_user(&scenario.cluster, &format!("user{user}"))
                .await,
        );
    }

    let end = world.now() + LOAD_FOR;
    let visits = users
        .iter()
        .map(|user| scenario.visit(user, random.fork(), end));
    tokio::join!(join_all(visits), scenario.inject(random.fork(), end));
    let last_visits = join_all(users.iter().map(|user| scenario.visit_last(user)));
    if timeout(RECOVERY_TIMEOUT, last_visits).await.is_err() {
        world.fail("liveness", "a user gets no session after the last fault");
    }
    world.sim.advance(secs(20)).await;

    let mut records = scenario.records.take();
    records.runs = scenario.storage.runs();
    let lifetimes = workers.iter().flat_map(Worker::lifetimes);
    records.first_calls = lifetimes
        .filter_map(|(id, lifetime)| Some((id, lifetime.began?)))
        .collect();
    for run in &records.runs {
        world.count_if(run.is_save && run.succeeded.is_some(), "saves");
        world.count_if(run.is_save && run.has_failed, "failed saves");
        world.count_if(!run.is_save && run.has_failed, "failed restores");
    }
    for (check, finding) in checks::findings(&records) {
        world.fail(check, finding);
    }
}

impl Scenario<'_> {
    fn start_sidecar(&self, worker: &Worker) -> Sidecar {
        self.storage
            .start(&self.cluster, &self.function, worker, self.flags)
    }

    /// Calls at random nodes, pauses, and sometimes ends the session.
    async fn visit(&self, user: &Function, random: Random, end: Duration) {
        let client = Client::new(&self.world.sim);
        let nodes = self.cluster.nodes();
        while self.world.now() < end {
            self.call(&client, user, random.pick(&nodes), random.percent(40))
                .await;
            let pause = random.weighted(&[(3, 300), (1, 5_000)]);
            self.world.sim.advance(random.millis(0..pause)).await;
        }
    }

    async fn visit_last(&self, user: &Function) {
        let client = Client::new(&self.world.sim);
        while !self
            .call(&client, user, &self.cluster.nodes()[0], true)
            .await
        {
            self.world.sim.advance(millis(500)).await;
        }
    }

    /// Adds 1 to the user's sum, and then perhaps ends the session. Returns whether all of that has succeeded.
    async fn call(&self, client: &Client, user: &Function, node: &Node, ends: bool) -> bool {
        let call = async {
            let connection = client.try_connect(node.address("client")).await.ok()?;
            let response = connection.sum(&user.headers(&[]), 1).await;
            response.is_ok().then_some(())?;
            self.records.borrow_mut().responses.push(Response {
                session: response.session(),
                sum: response.sum(),
            });
            (!ends
                || connection
                    .unary("/pontoon.Session/End", &user.headers(&[]), "")
                    .await
                    .is_ok())
            .then_some(())
        };
        timeout(CALL_TIMEOUT, call)
            .await
            .is_ok_and(|done| done.is_some())
    }

    /// One fault at a time.
    async fn inject(&self, random: Random, end: Duration) {
        let sim = &self.world.sim;
        let nodes = self.cluster.nodes();
        while self.world.now() + secs(10) < end {
            sim.advance(random.millis(2_000..8_000)).await;
            let number = random.below(3);
            let Sidecar {
                worker, process, ..
            } = self.sidecars.borrow()[number].clone();
            let began = clock::now();
            let time = random.weighted(&[(2, 1_000), (1, 20_000)]);
            let time = random.millis(0..time);
            let fault = *random.pick(&[
                "saves", "saves", "restores", "kill", "stop", "isolate", "node", "region",
            ]);
            self.world.trace(format_args!(
                "fault of {} for {time:?}: {fault}",
                worker.name
            ));
            let mut affected = vec![worker.name.clone()];
            match fault {
                "saves" | "restores" => {
                    affected.clear();
                    self.storage.change(&worker, |commands| {
                        commands.save_fails = fault == "saves";
                        commands.restore_fails = fault == "restores";
                    });
                    sim.advance(random.millis(1_000..25_000)).await;
                    self.storage.change(&worker, |commands| {
                        (commands.save_fails, commands.restore_fails) = (false, false)
                    });
                }
                "kill" | "stop" => {
                    if fault == "stop" {
                        process.terminate();
                        process.exited().await;
                    }
                    process.kill();
                    sim.advance(time).await;
                    self.sidecars.borrow_mut()[number] = self.start_sidecar(&worker);
                }
                "isolate" => {
                    sim.network().set_isolated(worker.machine().ip(), true);
                    sim.advance(time).await;
                    sim.network().set_isolated(worker.machine().ip(), false);
                }
                "node" => {
                    affected.clear();
                    let node = random.pick(&nodes);
                    node.kill();
                    sim.advance(time).await;
                    node.start();
                }
                _ => {
                    let sidecars = self.sidecars.borrow().clone();
                    let machines = sidecars
                        .iter()
                        .map(|one| (&one.worker.region, one.worker.machine().ip()));
                    let machines = machines.chain(nodes.iter().map(|one| (&one.region, one.ip())));
                    let (inside, outside): (Vec<_>, Vec<_>) =
                        machines.partition(|(region, _)| **region == worker.region);
                    let addresses =
                        |side: Vec<_>| Vec::from_iter(side.into_iter().map(|(_, ip)| ip));
                    sim.network()
                        .partition(&addresses(inside), &addresses(outside));
                    sim.advance(time).await;
                    sim.network().heal();
                }
            }
            let time = began..clock::now();
            if time.end - time.start > BRIEF {
                let outages = affected.into_iter().map(|worker| Outage {
                    worker,
                    time: time.clone(),
                });
                self.records.borrow_mut().outages.extend(outages);
            }
        }
    }
}
