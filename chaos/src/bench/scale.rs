//! Counts the idle traffic between regions, and the connections of stateless workers, in simulated clusters of several sizes.
//!
//! The nodes are real, and the counts depend on no hardware. The simulated network has no packet headers, so they are added here.

use crate::error::Error;
use pontoon_sim::{Client, Cluster, Function, Sidecar, Sim, secs};
use std::fmt::Write as _;
use std::time::Duration;

/// The numbers of regions, and of nodes in each.
const SIZES: [(usize, usize); 3] = [(3, 1), (3, 3), (5, 3)];

/// The bytes that each segment adds: a TLS 1.3 record, and IPv4 and TCP with timestamps. Separate acknowledgements are left out.
const OVERHEAD: u64 = 22 + 52;

const SETTLE: Duration = secs(20);
const SAMPLE: Duration = secs(10);
const WORKERS: usize = 4;

/// The stack of the simulation. The futures of a debug build are large.
const STACK_BYTES: usize = 16 << 20;

/// Runs the benchmark, and returns its results as text.
pub fn run() -> Result<String, Error> {
    let mut table =
        "regions x nodes  idle GB/h  connections per stateless worker  MB/h per stateless worker\n"
            .to_owned();
    for (regions, nodes) in SIZES {
        let simulate =
            move || pontoon_sim::simulate(1, async |sim| measure(&sim, regions, nodes).await);
        let thread = std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(simulate)?;
        let row = thread
            .join()
            .map_err(|_| Error("the simulation has failed".to_owned()))?;
        writeln!(table, "{regions:>11} x {nodes}  {row}").ok();
    }
    Ok(table)
}

async fn measure(sim: &Sim, regions: usize, nodes: usize) -> String {
    let members: Vec<_> = (0..regions * nodes)
        .map(|index| (format!("n{index}"), format!("r{}", index / nodes)))
        .collect();
    let members: Vec<_> = members
        .iter()
        .map(|(name, region)| (&**name, &**region))
        .collect();
    let cluster = Cluster::new(sim, &members);
    cluster.set("cluster.timing", "wan").start_all().await;
    let idle = bytes_per_hour(sim).await;

    let function = Function::create(&cluster, "pool", &["--stateless", "--slots", "8"]).await;
    for number in 0..WORKERS {
        Sidecar::attach(&cluster, &function, &format!("gpu{number}"), "r0", &[]).await;
    }
    // A node opens credit streams to all workers at its first call.
    let client = Client::new(sim);
    for node in cluster.nodes() {
        client.sum(&node, &function, &[]).await;
    }
    let per_worker = (bytes_per_hour(sim).await - idle) / WORKERS as f64;
    let open = sim
        .network()
        .connections()
        .into_iter()
        .filter(|connection| connection.is_healthy());
    let to_nodes = open.filter(|connection| {
        connection.client().ends_with("-sidecar") && !connection.to().ip().is_loopback()
    });
    format!(
        "{:>9.2}  {:>32}  {:>25.1}",
        idle / 1e9,
        to_nodes.count() / WORKERS,
        per_worker / 1e6
    )
}

/// The traffic between regions, once the cluster has settled.
async fn bytes_per_hour(sim: &Sim) -> f64 {
    let total = || {
        let traffic = sim.network().crossing();
        traffic.bytes + OVERHEAD * traffic.segments
    };
    sim.advance(SETTLE).await;
    let before = total();
    sim.advance(SAMPLE).await;
    (total() - before) as f64 * 3600.0 / SAMPLE.as_secs_f64()
}
