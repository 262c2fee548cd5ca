//! Cuts the network between pairs of nodes for a long time, and checks that calls work at every node through detours (O-DET).
//!
//! A third node reaches both nodes of each pair, and no other fault is active. In some runs the link then flaps, or heals.
//! In others, no node reaches one node, which can still dial out. Calls must then work at all the others.

use super::random::Random;
use super::world::World;
use futures::future::join_all;
use pontoon_proto::head::REQUEST_ID;
use pontoon_sim::{Client, Cluster, ECHO, Firewall, Function, Node, Sidecar, Worker, millis, secs};
use std::cell::Cell;
use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;
use tokio::time::timeout;

/// The time from the start of a cut until calls must succeed.
const DETOUR_WITHIN: Duration = secs(15);

/// The time from healing until all connections must be direct.
const DIRECT_WITHIN: Duration = secs(60);

/// The same if no node reaches one of them, which may lead groups and have workers.
const REPLACED_WITHIN: Duration = secs(25);

const CALL_TIMEOUT: Duration = secs(5);

/// The number of terms that a group may begin once the detours work: a leader returns to its region, and the timing changes.
const TERMS_MAX: u64 = 3;

const LAYOUTS: [(usize, &[(&str, &str)]); 4] = [
    (4, &[("n1", "a"), ("n2", "b"), ("n3", "c")]),
    (2, &[("n1", "a"), ("n2", "a"), ("n3", "a")]),
    (1, &[("n1", "a"), ("n2", "a"), ("n3", "b")]),
    (2, &[("n1", "a"), ("n2", "a"), ("n3", "b"), ("n4", "c")]),
];

#[derive(Clone, Copy, Debug)]
enum Kind {
    /// Packets are dropped in both directions.
    Drop,
    DropOneWay,
    /// Only large packets are dropped, in one direction or in both.
    DropLarge {
        is_mutual: bool,
    },
    /// One node's new connections to the other are refused or dropped. Its open ones are reset, or continue.
    Firewall {
        rule: Firewall,
        resets: bool,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Stays,
    Flaps,
    Heals,
}

/// A cut between two nodes, by their indexes.
#[derive(Debug)]
struct Cut {
    from: usize,
    to: usize,
    kind: Kind,
    /// The workers in the region of `to`, if they can't reach `from` either.
    workers: Vec<IpAddr>,
}

struct Scenario<'a> {
    world: &'a World,
    nodes: Vec<Node>,
    stateful: Function,
    stateless: Function,
    /// Set once calls must succeed.
    is_checked: Cell<bool>,
}

/// As [`check`], on a new cluster.
pub(super) async fn check_alone(world: &World) {
    let cluster = Cluster::new(&world.sim, world.random.weighted(&LAYOUTS));
    cluster.set("cluster.node_dead_after_ms", 15_000);
    for (one, other) in [("a", "b"), ("a", "c"), ("b", "c")] {
        world
            .sim
            .network()
            .set_latency(one, other, world.random.millis(1..50));
    }
    cluster.start_all().await;
    check(world, &cluster).await;
    super::findings::check_if_due(world, &cluster).await;
}

pub(super) async fn check(world: &World, cluster: &Cluster) {
    let random = world.random.fork();
    let scenario = Scenario {
        world,
        nodes: cluster.running(),
        stateful: Function::create(cluster, "session", &["--slots", "1000", "--window", "5m"])
            .await,
        stateless: Function::create(cluster, "stateless", &["--stateless", "--slots", "8"]).await,
        is_checked: Cell::new(false),
    };
    let mut workers = Vec::new();
    for (name, function) in [
        ("session", &scenario.stateful),
        ("stateless", &scenario.stateless),
    ] {
        let region = &random.pick(&scenario.nodes).region;
        workers.push(
            Sidecar::attach(cluster, function, name, region, &[])
                .await
                .worker,
        );
    }
    let ending = random.weighted(&[(3, Ending::Stays), (1, Ending::Flaps), (1, Ending::Heals)]);
    let unreachable = draw_unreachable(&random, &scenario.nodes, ending);
    let (cuts, within) = match unreachable {
        Some(to) => (cuts_to(&random, &scenario.nodes, to), REPLACED_WITHIN),
        None if ending == Ending::Flaps => {
            (draw_cuts(&random, &scenario.nodes, &[]), DETOUR_WITHIN)
        }
        None => (draw_cuts(&random, &scenario.nodes, &workers), DETOUR_WITHIN),
    };
    world.count("lasting cuts");
    let clients = scenario.nodes.iter().enumerate();
    let clients = clients
        .filter(|(index, _)| Some(*index) != unreachable)
        .map(|(_, node)| scenario.client(node, random.fork()));
    tokio::select! {
        biased;
        () = scenario.inject(&cuts, within, ending, &random) => {}
        _ = join_all(clients) => {}
        () = scenario.watch_for_dead_nodes() => {}
    }
    world.sim.network().heal();
}

/// Sometimes a node whose peer port is blocked for all others. With two regions, a group has no quorum without some nodes.
fn draw_unreachable(random: &Random, nodes: &[Node], ending: Ending) -> Option<usize> {
    let regions: BTreeSet<&str> = nodes.iter().map(|node| &*node.region).collect();
    (ending != Ending::Flaps && regions.len() != 2 && random.percent(30))
        .then(|| random.below(nodes.len()))
        .filter(|index| is_replaceable(&nodes[*index]))
}

/// Whether each directory keeps its quorum without the node. After `region survive zone`, it may be a region's only voter.
fn is_replaceable(node: &Node) -> bool {
    let regions = node.groups().expect("it runs").regions();
    let mut statuses = regions.into_iter().map(|(_, group)| group.status());
    statuses.all(|status| !status.votes || status.voters.len() >= 3)
}

/// Blocks the connections of all other nodes to one node.
fn cuts_to(random: &Random, nodes: &[Node], to: usize) -> Vec<Cut> {
    let kind = Kind::Firewall {
        rule: *random.pick(&[Firewall::Drop, Firewall::Reject]),
        resets: true,
    };
    let cut = |from| Cut {
        from,
        to,
        kind,
        workers: Vec::new(),
    };
    (0..nodes.len())
        .filter(|from| *from != to)
        .map(cut)
        .collect()
}

/// One cut, or with four nodes sometimes two. One node has none, so two dials reach every peer.
fn draw_cuts(random: &Random, nodes: &[Node], workers: &[Worker]) -> Vec<Cut> {
    let mut others: Vec<usize> = (0..nodes.len()).collect();
    let mut take = || others.swap_remove(random.below(others.len()));
    let from = take();
    let count = 1 + usize::from(nodes.len() > 3 && random.percent(50));
    let draw = |_| {
        let to = take();
        let firewall = Kind::Firewall {
            rule: *random.pick(&[Firewall::Drop, Firewall::Reject]),
            resets: random.percent(70),
        };
        let cuts_workers = nodes[from].region != nodes[to].region && random.percent(60);
        let workers = workers
            .iter()
            .filter(|worker| cuts_workers && worker.region == nodes[to].region);
        Cut {
            from,
            to,
            kind: random.weighted(&[
                (2, Kind::Drop),
                (1, Kind::DropOneWay),
                (2, firewall),
                (
                    1,
                    Kind::DropLarge {
                        is_mutual: random.percent(50),
                    },
                ),
            ]),
            workers: workers.map(|worker| worker.machine().ip()).collect(),
        }
    };
    (0..count).map(draw).collect()
}

impl Scenario<'_> {
    async fn inject(&self, cuts: &[Cut], within: Duration, ending: Ending, random: &Random) {
        let sim = &self.world.sim;
        sim.advance(random.millis(2_000..8_000)).await;
        // The end of a detour from an earlier fault would look like a return to the link that flaps.
        if ending == Ending::Flaps && self.detours().await > 0 {
            self.expect_direct().await;
        }
        self.apply(cuts);
        sim.advance(within).await;
        self.is_checked.set(true);
        let terms = self.terms();
        sim.advance(secs(8)).await;
        match ending {
            Ending::Stays => {}
            Ending::Flaps => {
                let detours = self.detours().await;
                for _ in 0..3 {
                    self.heal();
                    sim.advance(random.millis(1_000..30_000)).await;
                    if self.detours().await < detours {
                        self.world
                            .fail("flapping", "a node has returned to a link that flaps");
                    }
                    self.apply(cuts);
                    sim.advance(random.millis(4_000..8_000)).await;
                }
            }
            Ending::Heals => {
                self.heal();
                self.expect_direct().await;
            }
        }
        if terms
            .iter()
            .zip(self.terms())
            .any(|(before, after)| after > before + TERMS_MAX)
        {
            self.world.fail(
                "flapping",
                format_args!("the terms have risen from {terms:?} to {:?}", self.terms()),
            );
        }
    }

    /// Checks that all detours end in time on a network without cuts.
    async fn expect_direct(&self) {
        self.world.sim.advance(DIRECT_WITHIN).await;
        if self.detours().await > 0 {
            self.world
                .fail("direct", "a detour remains a minute after healing");
        }
    }

    fn apply(&self, cuts: &[Cut]) {
        let network = self.world.sim.network();
        for cut in cuts {
            self.world.trace(format_args!("{cut:?}"));
            let from = &self.nodes[cut.from];
            let to = &self.nodes[cut.to];
            network.partition(&[from.ip()], &cut.workers);
            match cut.kind {
                Kind::Drop => network.partition(&[from.ip()], &[to.ip()]),
                Kind::DropOneWay => network.cut_one_way(from.ip(), to.ip()),
                Kind::DropLarge { is_mutual } => {
                    network.drop_large_packets(from.ip(), to.ip());
                    if is_mutual {
                        network.drop_large_packets(to.ip(), from.ip());
                    }
                }
                Kind::Firewall { rule, resets } => {
                    let port = to.address("peer");
                    network.set_firewall(Some(from.ip()), port, rule);
                    for connection in network.connections().iter().filter(|_| resets) {
                        if connection.to() == port && connection.client() == from.name {
                            connection.reset();
                        }
                    }
                }
            }
        }
    }

    fn heal(&self) {
        self.world.trace("the cuts are healed");
        self.world.sim.network().heal();
    }

    /// The number of detours of all nodes.
    async fn detours(&self) -> usize {
        let mut count = 0;
        for node in &self.nodes {
            let (_, page) = node.page("/metrics").await.unwrap_or_default();
            count += page
                .lines()
                .filter(|line| line.starts_with("pontoon_node_detour{") && line.ends_with(" 1"))
                .count();
        }
        count
    }

    /// The term of each group, at the first node.
    fn terms(&self) -> Vec<u64> {
        let Some(groups) = self.nodes[0].groups() else {
            return Vec::new();
        };
        let regions = groups
            .regions()
            .into_iter()
            .map(|(_, group)| group.status().term);
        regions.chain([groups.catalog().status().term]).collect()
    }

    /// Opens sessions, resumes them, and makes stateless calls at one node. One stream lasts from the first check to the end.
    async fn client(&self, node: &Node, random: Random) {
        let sim = &self.world.sim;
        let client = Client::new(sim);
        let first = random.pick(&self.nodes);
        let mut sessions = vec![client.sum(first, &self.stateful, &[]).await.session()];
        let mut stream = None;
        loop {
            sim.advance(random.millis(200..1_500)).await;
            let is_checked = self.is_checked.get();
            let session = random.pick(&sessions).clone();
            let resume = [(REQUEST_ID, &*session)];
            let (what, function, headers) = *random.pick(&[
                ("an open", &self.stateful, &[][..]),
                ("a resume", &self.stateful, &resume),
                ("a stateless call", &self.stateless, &[]),
            ]);
            match timeout(CALL_TIMEOUT, client.sum(node, function, headers)).await {
                Ok(response) if response.is_ok() => {
                    self.world.count_if(is_checked, "calls during lasting cuts");
                    sessions.extend((what == "an open").then(|| response.session()));
                }
                result if is_checked => self.world.fail(
                    "detour",
                    format_args!("{what} at {} has failed: {result:?}", node.name),
                ),
                _ => {}
            }
            if is_checked {
                if stream.is_none() {
                    stream = Some(
                        client
                            .connect(node)
                            .await
                            .start(ECHO, &self.stateful.headers(&[])),
                    );
                }
                if let Some(stream) = &mut stream
                    && !matches!(
                        timeout(CALL_TIMEOUT, stream.exchange("x")).await,
                        Ok(Some(_))
                    )
                {
                    self.world.fail(
                        "detour",
                        format_args!("a stream at {} has stopped", node.name),
                    );
                }
            }
        }
    }

    /// Returns once any check has failed.
    async fn watch_for_dead_nodes(&self) {
        while !self.world.has_failed() {
            for groups in self.nodes.iter().filter_map(Node::groups) {
                if let Some(node) = groups.catalog().state().dead().first() {
                    self.world
                        .fail("detour", format_args!("node {node} is marked dead"));
                }
            }
            self.world.sim.advance(millis(500)).await;
        }
    }
}
