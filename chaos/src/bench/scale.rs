//! Counts the traffic between regions in simulated clusters: by the number of nodes, and by the layout of a function's workers.
//!
//! Nodes, sidecars and calls are real, and the counts depend on no hardware. The simulated network has no packet headers, so they
//! are added here.

use super::report;
use crate::error::Error;
use futures::future::join_all;
use pontoon_sim::{
    Call, Client, Cluster, ECHO, Function, Node, Sidecar, Sim, Worker, millis, secs,
};
use std::ops::Range;
use std::time::Duration;

/// The numbers of regions, and of nodes in each.
const SIZES: [(usize, usize); 3] = [(3, 1), (3, 3), (REGIONS, NODES)];

/// The cluster in which the layouts are compared.
const REGIONS: usize = 5;
const NODES: usize = 3;

/// The numbers of workers in each region. Traffic is linear if both have the same cost per worker.
const WORKERS: [usize; 2] = [5, 20];

/// The bytes that each segment adds: a TLS 1.3 record, and IPv4 and TCP with timestamps. Separate acknowledgements are left out.
const OVERHEAD: u64 = 22 + 52;

/// The one-way latency between regions.
const LATENCY: Duration = millis(30);

const SETTLE: Duration = secs(20);

/// Every eighth ping between nodes is padded, so this is a multiple of 8 s.
const SAMPLE: Duration = secs(16);

/// Nodes report the counters of finished calls for 60 s. They keep unused credit streams for 300 s, which covers all samples.
const IDLE_AFTER: Duration = secs(62);

/// The stack of the simulation. The futures of a debug build are large.
const STACK_BYTES: usize = 16 << 20;

/// The versions of one function that has workers in every region. Calls name only the function.
#[derive(Clone, Copy)]
enum Layout {
    /// One stateless version for all regions.
    Any,
    /// A stateless version for each region, restricted to it.
    VersionPerRegion,
    /// One stateless version, whose calls stay in the region of their node.
    Home,
    /// As `Home`, but sidecars get the addresses of all nodes, and so may attach to remote ones too.
    HomeAllAddresses,
    /// As `Home`, but every fifth worker serves a second version for all regions.
    HomeAndShared,
    /// One version with sessions for all regions.
    Sessions,
}

const LAYOUTS: [(&str, Layout); 6] = [
    ("any region", Layout::Any),
    ("version per region", Layout::VersionPerRegion),
    ("home", Layout::Home),
    ("home, all addresses", Layout::HomeAllAddresses),
    ("home, a fifth shared", Layout::HomeAndShared),
    ("sessions", Layout::Sessions),
];

impl Layout {
    async fn create_versions(self, cluster: &Cluster) -> Vec<Function> {
        let policies = match self {
            Self::Any | Self::Sessions => vec!["any".to_owned()],
            Self::VersionPerRegion => (0..REGIONS).map(region_name).collect(),
            Self::Home | Self::HomeAllAddresses => vec!["home".to_owned()],
            Self::HomeAndShared => vec!["home".to_owned(), "any".to_owned()],
        };
        let flags: &[&str] = match self {
            Self::Sessions => &["--slots", "8"],
            _ => &["--slots", "8", "--stateless"],
        };
        let mut versions: Vec<Function> = Vec::new();
        for policy in policies {
            let created = match versions.first() {
                Some(first) => first.add_version(cluster, flags).await,
                None => Function::create(cluster, "pool", flags).await,
            };
            let restrict = ["version", "set", &created.version, "--regions", &policy];
            cluster.admin(&restrict).await;
            versions.push(created);
        }
        versions
    }

    /// The index of a worker's version in [`Self::create_versions`].
    fn version_of(self, region: usize, worker: usize) -> usize {
        match self {
            Self::Any | Self::Home | Self::HomeAllAddresses | Self::Sessions => 0,
            Self::VersionPerRegion => region,
            Self::HomeAndShared => usize::from(worker.is_multiple_of(5)),
        }
    }
}

/// Runs the benchmark, and returns its results as text.
pub fn run() -> Result<String, Error> {
    let mut sizes = Vec::new();
    for (regions, nodes) in SIZES {
        let idle = simulate(async move |sim| {
            let _cluster = start(&sim, regions, nodes).await;
            bytes_per_hour(&sim, SETTLE).await
        })?;
        sizes.push(vec![
            format!("{regions} x {nodes}"),
            format!("{:.2}", idle / 1e9),
        ]);
    }
    let mut layouts = Vec::new();
    for (name, layout) in LAYOUTS {
        let cells = simulate(async move |sim| measure(&sim, layout).await)?;
        eprintln!("{name}: {}", cells.join(", "));
        layouts.push([vec![name.to_owned()], cells].concat());
    }
    let [few, many] = WORKERS.map(|workers| format!("idle MB/h, {workers} per region"));
    let columns = [
        "layout",
        &few,
        &many,
        "busy MB/h",
        "connections",
        "fails over",
    ];
    Ok(format!(
        "{}\nAdded by each worker, with {REGIONS} x {NODES} nodes:\n{}",
        report::table(&["regions x nodes", "idle GB/h"], &sizes),
        report::table(&columns, &layouts)
    ))
}

fn simulate<T: Send + 'static>(
    run: impl AsyncFnOnce(Sim) -> T + Send + 'static,
) -> Result<T, Error> {
    std::thread::Builder::new()
        .stack_size(STACK_BYTES)
        .spawn(move || pontoon_sim::simulate(1, run))?
        .join()
        .map_err(|_| Error("the simulation has failed".to_owned()))
}

fn region_name(index: usize) -> String {
    format!("r{index}")
}

async fn start(sim: &Sim, regions: usize, nodes: usize) -> Cluster {
    for one in 0..regions {
        for other in 0..one {
            sim.network()
                .set_latency(&region_name(one), &region_name(other), LATENCY);
        }
    }
    let members: Vec<_> = (0..regions * nodes)
        .map(|index| (format!("n{index}"), region_name(index / nodes)))
        .collect();
    let members: Vec<_> = members
        .iter()
        .map(|(name, region)| (&**name, &**region))
        .collect();
    let cluster = Cluster::new(sim, &members);
    cluster.set("cluster.timing", "wan").start_all().await;
    cluster
}

/// The cells of a layout's row.
async fn measure(sim: &Sim, layout: Layout) -> Vec<String> {
    let cluster = start(sim, REGIONS, NODES).await;
    let versions = layout.create_versions(&cluster).await;
    let headers = [
        ("authorization", versions[0].bearer.as_str()),
        ("function-id", versions[0].function.as_str()),
    ];
    let call = async |node: &Node| Client::new(sim).connect(node).await.sum(&headers, 1).await;
    let empty = bytes_per_hour(sim, SETTLE).await;
    let per_worker = async |delay, workers: usize| {
        let added = bytes_per_hour(sim, delay).await - empty;
        format!("{:.2}", added / workers as f64 / 1e6)
    };

    let [few, many] = WORKERS;
    let mut sidecars = attach(&cluster, layout, &versions, 0..few).await;
    // From its first call, a node has credit streams to all workers that it may use.
    for node in cluster.nodes() {
        let response = call(&node).await;
        assert!(response.is_ok(), "{response:?}");
    }
    let idle_few = per_worker(IDLE_AFTER, sidecars.len()).await;
    sidecars.extend(attach(&cluster, layout, &versions, few..many).await);
    let idle_many = per_worker(SETTLE, sidecars.len()).await;
    let connections = sidecar_connections(sim) / sidecars.len();

    let calls = start_calls(&cluster, &headers, many).await;
    let busy = per_worker(secs(3), sidecars.len()).await;
    drop(calls);

    // One region loses its workers, and keeps its nodes.
    let node = cluster.node("n0");
    for sidecar in sidecars
        .iter()
        .filter(|one| one.worker.region == node.region)
    {
        sidecar.process.kill();
    }
    sim.advance(secs(1)).await;
    let fails_over = if call(&node).await.is_ok() {
        "yes"
    } else {
        "no"
    };
    vec![
        idle_few,
        idle_many,
        busy,
        connections.to_string(),
        fails_over.to_owned(),
    ]
}

/// Starts the workers with these numbers in each region, and waits until they are attached.
async fn attach(
    cluster: &Cluster,
    layout: Layout,
    versions: &[Function],
    numbers: Range<usize>,
) -> Vec<Sidecar> {
    let mut sidecars = Vec::new();
    for region in 0..REGIONS {
        let mut nodes = cluster.nodes();
        nodes.retain(|node| {
            matches!(layout, Layout::HomeAllAddresses) || node.region == region_name(region)
        });
        let addresses: Vec<_> = nodes
            .iter()
            .map(|node| node.address("worker").to_string())
            .collect();
        let flags = ["--nodes", &addresses.join(",")];
        for number in numbers.clone() {
            let name = format!("gpu{region}-{number}");
            let worker = Worker::start(cluster.sim(), &name, &region_name(region));
            let version = &versions[layout.version_of(region, number)];
            sidecars.push(Sidecar::start(cluster, version, &worker, &flags));
        }
    }
    // Concurrently, because each check takes round trips between regions.
    join_all(sidecars.iter().map(|sidecar| sidecar.attached(2))).await;
    sidecars
}

/// Starts `count` streams at each node, from a client in its region. Each echoes one message, and then stays open without data.
async fn start_calls(cluster: &Cluster, headers: &[(&str, &str)], count: usize) -> Vec<Call> {
    let at_nodes = cluster.nodes().into_iter().map(async |node| {
        let name = format!("{}-client", node.name);
        let client = Client::on_machine(cluster.sim(), &name, &node.region);
        let mut calls = Vec::new();
        for _ in 0..count {
            let mut call = client.connect(&node).await.start(ECHO, headers);
            assert_eq!(call.exchange("ping").await.as_deref(), Some("ping"));
            calls.push(call);
        }
        calls
    });
    join_all(at_nodes).await.into_iter().flatten().collect()
}

/// The open connections from all sidecars to nodes.
fn sidecar_connections(sim: &Sim) -> usize {
    let all = sim.network().connections().into_iter();
    all.filter(|one| {
        one.is_healthy() && one.client().ends_with("-sidecar") && !one.to().ip().is_loopback()
    })
    .count()
}

/// The traffic between regions, after a delay in which the cluster settles.
async fn bytes_per_hour(sim: &Sim, delay: Duration) -> f64 {
    let total = || {
        let traffic = sim.network().crossing();
        traffic.bytes + OVERHEAD * traffic.segments
    };
    sim.advance(delay).await;
    let before = total();
    sim.advance(SAMPLE).await;
    (total() - before) as f64 * 3600.0 / SAMPLE.as_secs_f64()
}
