//! Partitions three continents, and checks that a session survives within its hold unless a call has needed it (K-ATT-9).
//!
//! The regions are up to 400 ms apart. Each has a worker, and users who call at their own node. Slots suffice for all, so no call
//! needs another user's. A [`Bystander`] calls in the third region.

use super::bystander::Bystander;
use super::random::Random;
use super::world::World;
use futures::future::join_all;
use pontoon_proto::head::SESSION_NAME;
use pontoon_sim::{
    Client, Cluster, Connection, ECHO, Function, Node, Response, Sidecar, millis, secs,
};
use std::cell::Cell;
use std::time::Duration;
use tokio::time::timeout;
use tonic::Code;

const POLICY: [&str; 8] = [
    "--slots",
    "8",
    "--grace",
    "8s",
    "--protect",
    "10m",
    "--wait",
    "8s",
];

/// The time for the groups to choose their timing and their leaders.
const SETTLE: Duration = secs(30);

/// The time after healing in which a sidecar attaches again, and the nodes respond to each other's pings.
const RETURN_WITHIN: Duration = secs(8);

const CALL_TIMEOUT: Duration = secs(20);

/// The machines of a region that are cut off from all others. Clients reach every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Cut {
    Region,
    Node,
    Worker,
}

/// How a user calls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Habit {
    NewConnections,
    OneConnection,
    ByName,
    /// It makes no call until the end.
    Absent,
    /// It makes one call at another region's node.
    Travels,
}

struct User {
    region: usize,
    habit: Habit,
    id: String,
    name: String,
    worker: String,
    /// The numbers of its calls that have succeeded, and that were begun.
    calls: Cell<(i64, i64)>,
    /// One of its calls could not have reached the worker.
    was_needed: Cell<bool>,
    has_ended: Cell<bool>,
}

struct Scenario<'a> {
    world: &'a World,
    nodes: Vec<Node>,
    function: Function,
    client: Client,
    /// The region of the cut.
    region: usize,
    cut: Cut,
    /// The worker of a cut region also loses its own node for a while, so its sidecar attaches again without a quorum.
    flaps: bool,
    from: Duration,
    until: Duration,
}

pub(super) async fn check(world: &World) {
    let random = &world.random;
    let cluster = Cluster::new(&world.sim, &Cluster::THREE_REGIONS);
    cluster.set("cluster.timing", "auto");
    let nodes = cluster.nodes();
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        let one = &nodes[one].region;
        let other = &nodes[other].region;
        let latency = random.millis(5..201);
        world.trace(format_args!(
            "the round trip between {one} and {other} is {:?}",
            2 * latency
        ));
        world.count_if(latency > millis(125), "routes beyond 250 ms");
        world.sim.network().set_latency(one, other, latency);
    }
    let region = random.below(3);
    let bystander = Bystander::new(&cluster, &nodes[(region + 2) % 3]);
    // The node's closes after a region's return must begin before the scenario ends.
    cluster.set("limits.drain_notice_ms", 0);
    cluster.start_all().await;
    world.sim.advance(SETTLE).await;
    let function = Function::create(&cluster, "sums", &POLICY).await;
    let mut sidecars = Vec::new();
    for node in &nodes {
        sidecars.push(
            Sidecar::attach(
                &cluster,
                &function,
                &format!("gpu-{}", node.region),
                &node.region,
                &[],
            )
            .await,
        );
    }
    let local = bystander.attach(&cluster).await;
    let from = world.now() + secs(10);
    let duration = random.millis(5_000..35_000);
    let scenario = Scenario {
        world,
        nodes,
        function,
        client: Client::new(&world.sim),
        region,
        cut: random.weighted(&[(4, Cut::Region), (1, Cut::Node), (1, Cut::Worker)]),
        flaps: duration > secs(22) && random.percent(60),
        from,
        until: from + duration,
    };
    let habits = [
        Habit::NewConnections,
        Habit::OneConnection,
        Habit::ByName,
        Habit::Absent,
        Habit::Travels,
    ];
    let regions = [scenario.region, (scenario.region + 1) % 3];
    let users = regions
        .iter()
        .flat_map(|region| habits.map(|habit| scenario.open(*region, habit)));
    let users = join_all(users).await;
    tokio::join!(
        join_all(
            users
                .iter()
                .map(|user| scenario.keep_calling(user, random.fork()))
        ),
        scenario.stream(),
        async {
            scenario.advance_to(from - secs(1)).await;
            bystander
                .keep_calling(world, &local, scenario.end() + secs(5))
                .await;
        },
        scenario.partition(&sidecars[scenario.region]),
    );
    join_all(users.iter().map(|user| scenario.call_everywhere(user))).await;
}

impl Scenario<'_> {
    fn end(&self) -> Duration {
        self.until + RETURN_WITHIN + secs(4)
    }

    async fn advance_to(&self, time: Duration) {
        self.world
            .sim
            .advance(time.saturating_sub(self.world.now()))
            .await;
    }

    async fn partition(&self, sidecar: &Sidecar) {
        let network = self.world.sim.network();
        let node = self.nodes[self.region].ip();
        let worker = sidecar.worker.machine().ip();
        let others = Vec::from_iter(self.nodes.iter().map(Node::ip).filter(|ip| *ip != node));
        self.advance_to(self.from).await;
        self.world.trace(format_args!(
            "{:?} of {} is cut off",
            self.cut, self.nodes[self.region].region
        ));
        match self.cut {
            Cut::Region => network.partition(&[node, worker], &others),
            Cut::Node => network.partition(&[node], &others),
            Cut::Worker => network.partition(&[worker], &[&others[..], &[node]].concat()),
        }
        if self.flaps && self.cut == Cut::Region {
            self.world.count("attaches without a quorum");
            self.advance_to(self.from + secs(4)).await;
            network.set_isolated(worker, true);
            self.advance_to(self.from + secs(11)).await;
            network.set_isolated(worker, false);
        }
        self.advance_to(self.until).await;
        self.world.trace("the partition is healed");
        network.heal();
    }

    async fn open(&self, region: usize, habit: Habit) -> User {
        let name = format!("room{region}");
        let named = [(SESSION_NAME, &*name)];
        let headers = if habit == Habit::ByName {
            &named[..]
        } else {
            &[]
        };
        let response = self
            .client
            .sum(&self.nodes[region], &self.function, headers)
            .await;
        User {
            region,
            habit,
            id: response.session(),
            name,
            worker: response.worker(),
            calls: Cell::new((1, 1)),
            was_needed: Cell::new(false),
            has_ended: Cell::new(false),
        }
    }

    async fn keep_calling(&self, user: &User, random: Random) {
        let mut connection = self.client.connect(&self.nodes[user.region]).await;
        match user.habit {
            Habit::Absent => {}
            Habit::Travels => {
                self.advance_to(
                    self.from + (self.end() - self.from) * random.below(100) as u32 / 100,
                )
                .await;
                self.travel(user).await;
            }
            _ => {
                // A name's old session must serve no call once the majority has opened a new one.
                while self.world.now() < self.end()
                    && (user.habit == Habit::ByName || !user.has_ended.get())
                {
                    if user.habit == Habit::ByName && random.percent(4) {
                        self.travel(user).await;
                    }
                    if user.habit == Habit::NewConnections || connection.is_closed() {
                        connection = self.client.connect(&self.nodes[user.region]).await;
                    }
                    self.call(user, user.region, &connection).await;
                    // Calls are frequent around the repair, where the directory is wrong about the worker.
                    let is_repair = (self.until - secs(1)..self.until + RETURN_WITHIN)
                        .contains(&self.world.now());
                    self.world
                        .sim
                        .advance(random.millis(if is_repair { 50..250 } else { 500..2_000 }))
                        .await;
                }
            }
        }
    }

    /// Makes one call at a node of the majority.
    async fn travel(&self, user: &User) {
        let node = (self.region + 2) % 3;
        self.call(user, node, &self.client.connect(&self.nodes[node]).await)
            .await;
    }

    /// Makes one call at a node, and checks its result. Returns whether that was definite.
    async fn call(&self, user: &User, node: usize, connection: &Connection) -> bool {
        let selector = match user.habit {
            Habit::ByName => (SESSION_NAME, &*user.name),
            _ => ("nvcf-reqid", &*user.id),
        };
        let (succeeded, begun) = user.calls.get();
        user.calls.set((succeeded, begun + 1));
        let began = self.world.now();
        let response = timeout(
            CALL_TIMEOUT,
            connection.sum(&self.function.headers(&[selector]), 1),
        )
        .await;
        let is_separated = match self.cut {
            Cut::Region => node != self.region,
            Cut::Node => false,
            Cut::Worker => true,
        };
        let overlaps = self.world.now() >= self.from && began < self.until + RETURN_WITHIN;
        if user.region == self.region && is_separated && overlaps {
            user.was_needed.set(true);
        }
        response.is_ok_and(|response| self.judge(user, &response))
    }

    fn judge(&self, user: &User, response: &Response) -> bool {
        let fail = |check, what| {
            self.world.fail(
                check,
                format_args!(
                    "session {} ({:?}) {what}: {response:?}",
                    user.id, user.habit
                ),
            )
        };
        if response.code == Code::NotFound || response.is_ok() && response.session() != user.id {
            if !user.was_needed.get() {
                fail(
                    "survival",
                    "has ended, although no call at the majority has needed it",
                );
            }
            self.world
                .count_if(!user.has_ended.replace(true), "needed sessions ended");
        } else if response.is_ok() {
            let (succeeded, begun) = user.calls.get();
            if user.has_ended.get() {
                fail("no-return", "has returned after its end");
            } else if response.worker() != user.worker
                || !(succeeded + 1..=begun).contains(&response.sum())
            {
                fail("one-worker", "has lost its state");
            }
            user.calls.set((response.sum(), begun));
        } else {
            return false;
        }
        true
    }

    /// Keeps a stream open at the node of the cut region, unless its worker is cut off from that node.
    async fn stream(&self) {
        if self.cut == Cut::Worker || self.flaps {
            return;
        }
        let connection = self.client.connect(&self.nodes[self.region]).await;
        let mut stream = connection.start(ECHO, &self.function.headers(&[]));
        while self.world.now() < self.end() {
            if !matches!(
                timeout(CALL_TIMEOUT, stream.exchange("ping")).await,
                Ok(Some(_))
            ) {
                return self
                    .world
                    .fail("survival", "a stream within the cut region has ended");
            }
            self.world.sim.advance(secs(1)).await;
        }
    }

    async fn call_everywhere(&self, user: &User) {
        for (index, node) in self.nodes.iter().enumerate() {
            if !self
                .call(user, index, &self.client.connect(node).await)
                .await
            {
                self.world.fail(
                    "liveness",
                    format_args!("session {} fails at {} after healing", user.id, node.name),
                );
            }
        }
        self.world
            .count_if(!user.has_ended.get(), "sessions survived");
    }
}
