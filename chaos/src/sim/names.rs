//! Calls named sessions in three regions during partitions, crashes and a rollout, and checks that a name has one session (C-NAM-3).
//!
//! There are more names than slots, so sessions are preempted and opened again all the time. Clients call the same few names at all
//! nodes, so their claims race.

use super::random::Random;
use super::world::World;
use futures::future::join_all;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::SESSION_NAME;
use pontoon_sim::{Client, Cluster, Function, Node, Sidecar, millis, secs};
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::timeout;

const LOAD_FOR: Duration = secs(40);
const CALL_TIMEOUT: Duration = secs(8);

/// The time after healing in which every name must work again.
const RECOVERY_TIMEOUT: Duration = secs(60);

/// The header with the time at which a client has begun a call, in milliseconds.
const BEGAN: &str = "x-began";

const POLICY: [&str; 8] = [
    "--slots", "2", "--grace", "6s", "--window", "1s", "--wait", "4s",
];

/// A call that has reached a worker.
#[derive(Debug)]
struct Delivery {
    name: String,
    session: String,
    began: Duration,
}

struct Scenario<'a> {
    world: &'a World,
    cluster: Cluster,
    function: Function,
    names: usize,
    sidecars: RefCell<Vec<Sidecar>>,
    /// The time of the first response from each session.
    first_responses: RefCell<BTreeMap<String, Duration>>,
}

pub(super) async fn check(world: &World) {
    let random = &world.random;
    let cluster = Cluster::start(&world.sim, &Cluster::THREE_REGIONS).await;
    let scenario = Scenario {
        world,
        function: Function::create(&cluster, "rooms", &POLICY).await,
        cluster,
        names: *random.pick(&[3, 8, 12]),
        sidecars: RefCell::default(),
        first_responses: RefCell::default(),
    };
    scenario.attach(&scenario.function).await;
    let nodes = scenario.cluster.nodes();
    let end = world.now() + LOAD_FOR;
    let clients = nodes
        .iter()
        .chain(&nodes)
        .map(|node| scenario.client(node, random.fork(), end));
    let run = async {
        tokio::join!(
            join_all(clients),
            scenario.inject(random.fork(), end),
            scenario.roll_out(random.fork())
        );
        if timeout(RECOVERY_TIMEOUT, scenario.call_every_name())
            .await
            .is_err()
        {
            world.fail("liveness", "a name has no session after healing");
        }
    };
    tokio::select! {
        biased;
        () = scenario.watch_directories() => {}
        () = run => {}
    }
    if let Some(finding) = late_call(&scenario.deliveries(), &scenario.first_responses.borrow()) {
        world.fail("one-name", finding);
    }
    super::findings::check_if_due(world, &scenario.cluster).await;
}

impl Scenario<'_> {
    /// Starts a worker in each region.
    async fn attach(&self, version: &Function) {
        for node in self.cluster.nodes() {
            let name = format!("gpu{}", self.sidecars.borrow().len());
            let worker = pontoon_sim::Worker::start(&self.world.sim, &name, &node.region);
            let sidecar = Sidecar::start(&self.cluster, version, &worker, &[]);
            self.sidecars.borrow_mut().push(sidecar);
        }
        self.world.sim.advance(secs(2)).await;
    }

    async fn client(&self, node: &Node, random: Random, end: Duration) {
        let client = Client::new(&self.world.sim);
        while self.world.now() < end {
            let Ok(Ok(connection)) =
                timeout(secs(1), client.try_connect(node.address("client"))).await
            else {
                self.world.sim.advance(millis(500)).await;
                continue;
            };
            // The clients move through the names together.
            let name = (self.world.now().as_secs() as usize / 2 + random.below(3)) % self.names;
            for _ in 0..*random.pick(&[1, 1, 2, 12]) {
                self.call(&connection, name).await;
                self.world.sim.advance(random.millis(50..600)).await;
            }
        }
    }

    /// Returns whether the call has succeeded.
    async fn call(&self, connection: &pontoon_sim::Connection, name: usize) -> bool {
        let name = format!("room{name}");
        let began = self.world.now().as_millis().to_string();
        let headers = [
            ("authorization", &*self.function.bearer),
            ("function-id", "rooms"),
            (SESSION_NAME, &name),
            (BEGAN, &began),
        ];
        let Ok(response) = timeout(CALL_TIMEOUT, connection.sum(&headers, 1)).await else {
            return false;
        };
        if response.is_ok() {
            self.world.count("calls by name");
            self.first_responses
                .borrow_mut()
                .entry(response.session())
                .or_insert(self.world.now());
        } else if response.details == Fault::FunctionNotFound.row().text {
            self.world.fail(
                "rollout",
                format_args!("{name} is locked out: {response:?}"),
            );
        }
        response.is_ok()
    }

    async fn call_every_name(&self) {
        let client = Client::new(&self.world.sim);
        self.cluster.start_all().await;
        for name in 0..self.names {
            while !self
                .call(&client.connect(&self.cluster.nodes()[name % 3]).await, name)
                .await
            {
                self.world.sim.advance(millis(500)).await;
            }
        }
    }

    /// Partitions a region with its workers, or kills its node; one fault at a time.
    async fn inject(&self, random: Random, end: Duration) {
        let sim = &self.world.sim;
        let nodes = self.cluster.nodes();
        while self.world.now() + secs(10) < end {
            sim.advance(random.millis(2_000..8_000)).await;
            let node = random.pick(&nodes);
            if random.percent(30) {
                self.world.trace(format_args!("{} is killed", node.name));
                node.kill();
                sim.advance(random.millis(100..6_000)).await;
                node.start();
                continue;
            }
            self.world
                .trace(format_args!("{} is partitioned", node.region));
            self.world.count("partitioned regions");
            let side = |is_cut: bool| {
                let sidecars = self.sidecars.borrow();
                let workers = sidecars
                    .iter()
                    .map(|one| (&one.worker.region, one.worker.machine().ip()));
                let all = workers.chain(nodes.iter().map(|one| (&one.region, one.ip())));
                Vec::from_iter(
                    all.filter(|(region, _)| (**region == node.region) == is_cut)
                        .map(|(_, ip)| ip),
                )
            };
            sim.network().partition(&side(true), &side(false));
            sim.advance(random.millis(2_000..16_000)).await;
            sim.network().heal();
        }
    }

    /// Replaces the version in half of the runs. The new one is created before the first fault.
    async fn roll_out(&self, random: Random) {
        if random.percent(50) {
            return;
        }
        self.attach(&self.function.add_version(&self.cluster, &POLICY).await)
            .await;
        self.world.sim.advance(random.millis(2_000..20_000)).await;
        self.world.trace("the old version is deactivated");
        self.world.count("rollouts");
        let deactivate = [
            "version",
            "set",
            &self.function.version,
            "--state",
            "inactive",
        ];
        while random
            .pick(&self.cluster.running())
            .try_admin(&deactivate)
            .await
            .is_err()
        {
            self.world.sim.advance(secs(1)).await;
        }
    }

    /// Compares the most recent replicas of the directories, until a check has failed.
    async fn watch_directories(&self) {
        let mut latest = BTreeMap::new();
        while !self.world.has_failed() {
            let replicas = self
                .cluster
                .nodes()
                .into_iter()
                .filter_map(|node| node.groups());
            for (region, group) in replicas.flat_map(|groups| groups.regions()) {
                let replica = (*group.changed().borrow(), group.state());
                if latest
                    .get(&region)
                    .is_none_or(|(applied, _)| *applied < replica.0)
                {
                    latest.insert(region, replica);
                }
            }
            let mut sessions = BTreeMap::new();
            for (_, directory) in latest.values() {
                for id in directory.sessions_after(None).map(|session| session.id) {
                    if let Some(other) = sessions.insert(directory.name_of(id), id) {
                        self.world.fail(
                            "one-name",
                            format_args!(
                                "sessions {other} and {id} have {:?}",
                                directory.name_of(id)
                            ),
                        );
                    }
                }
            }
            self.world.sim.advance(millis(20)).await;
        }
    }

    fn deliveries(&self) -> Vec<Delivery> {
        let sidecars = self.sidecars.borrow();
        let received = sidecars
            .iter()
            .flat_map(|sidecar| sidecar.worker.received());
        let deliveries = received.filter_map(|call| {
            let header = |name| call.headers.get(name)?.to_str().ok();
            Some(Delivery {
                name: header(SESSION_NAME)?.to_owned(),
                began: millis(header(BEGAN)?.parse().ok()?),
                session: call.session,
            })
        });
        deliveries.collect()
    }
}

/// A call that shows that two sessions have had a name concurrently. If a call began after another session had responded, its own
/// session must be the newer one, and that can't hold in both directions.
fn late_call(
    deliveries: &[Delivery],
    first_responses: &BTreeMap<String, Duration>,
) -> Option<String> {
    let mut last_calls: BTreeMap<&String, &Delivery> = BTreeMap::new();
    for call in deliveries {
        let last = last_calls.entry(&call.session).or_insert(call);
        *last = std::cmp::max_by_key(*last, call, |call| call.began);
    }
    let follows = |call: &Delivery, other: &Delivery| {
        first_responses
            .get(&other.session)
            .is_some_and(|first| *first < call.began)
    };
    last_calls.values().find_map(|one| {
        let overlaps = |other: &&&Delivery| {
            one.name == other.name
                && one.session != other.session
                && follows(one, other)
                && follows(other, one)
        };
        let other = last_calls.values().find(overlaps)?;
        Some(format!(
            "each of {one:?} and {other:?} began after a response from the other session"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn call_in_an_old_session_is_late_only_after_the_new_one_has_responded() {
        let first_responses =
            BTreeMap::from([("old".to_owned(), secs(1)), ("new".to_owned(), secs(6))]);
        for (began, is_late) in [(5, false), (7, true)] {
            let calls = [("old", 0), ("new", 4), ("new", 8), ("old", began)];
            let calls = calls.map(|(session, began)| Delivery {
                name: "room".to_owned(),
                session: session.to_owned(),
                began: secs(began),
            });
            assert_eq!(late_call(&calls, &first_responses).is_some(), is_late);
        }
    }
}
