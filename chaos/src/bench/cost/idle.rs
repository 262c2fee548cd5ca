//! The cost of idle nodes: memory, and CPU time with a large catalog or many sidecars.

use super::{Figures, Options};
use crate::bench::fleet::Fleet;
use crate::bench::numbers::median;
use crate::bench::report::Goal;
use crate::cluster::admin::{Admin, timed};
use crate::cluster::plan::{Direct, Plan, Region};
use crate::cluster::world::World;
use crate::cluster::{self, NODES, wait_for};
use crate::error::Error;
use futures::future::try_join_all;
use pontoon_proto::admin as pb;
use std::os::unix::net::UnixListener;
use std::time::Duration;
use tokio::time::sleep;

const REGION: &str = "home";

/// Time between the last change to a cluster and the first measurement.
const SETTLE: Duration = Duration::from_secs(5);

/// Number of tenants in the full catalog. They are filled concurrently.
const TENANTS: u32 = 100;
const FUNCTIONS: u32 = 5_000;
const KEYS: u32 = 20_000;

/// Number of sidecars. Each attaches to all three nodes.
const SIDECARS: u64 = 2_000;

/// Number of sidecars that attach concurrently.
const SIDECAR_BATCH: u64 = 200;

/// Measures [`super::Row::IdleMemory`]: the largest node of a new cluster.
pub(super) async fn memory(options: &Options, figures: &mut Figures) -> Result<(), Error> {
    eprintln!("measuring idle memory");
    let world = start(options).await?;
    sleep(SETTLE).await;
    let mut samples = Vec::new();
    for _ in 0..options.rounds {
        sleep(options.span()).await;
        let sizes = world.nodes.iter().map(|node| node.process.memory());
        let sizes: Vec<u64> = sizes.collect::<Option<_>>().ok_or_else(node_exited)?;
        samples.push(sizes.into_iter().max().unwrap_or_default() as f64 / 1e6);
    }
    figures.record(Goal::at_most(
        "idle-memory",
        "RSS of a node, MB",
        median(samples),
        35.0,
    ));
    Ok(())
}

/// Measures [`super::Row::IdleCatalog`]. Both clusters are sampled over the same intervals.
pub(super) async fn catalog(options: &Options, figures: &mut Figures) -> Result<(), Error> {
    eprintln!("creating {FUNCTIONS} functions and {KEYS} keys");
    let empty = start(options).await?;
    let full = start(options).await?;
    try_join_all((0..TENANTS).map(|number| fill_tenant(full.admin(0), number))).await?;
    sleep(SETTLE).await;
    let mean = |nodes: Vec<f64>| nodes.iter().sum::<f64>() / NODES as f64;
    let mut rounds = Vec::new();
    for _ in 0..options.rounds {
        let span = options.span();
        let (empty, full) = tokio::try_join!(cpu_percent(&empty, span), cpu_percent(&full, span))?;
        rounds.push((mean(empty), mean(full)));
    }
    figures.details.push(format!(
        "idle-catalog: a node uses {:.2} % of a core with an empty catalog, {:.2} % with {FUNCTIONS} functions and {KEYS} keys",
        median(rounds.iter().map(|round| round.0)),
        median(rounds.iter().map(|round| round.1)),
    ));
    let ratio = median(rounds.iter().map(|(empty, full)| full / empty));
    figures.record(Goal::at_most(
        "idle-catalog",
        "CPU, full / empty catalog",
        ratio,
        1.2,
    ));
    Ok(())
}

/// Measures [`super::Row::IdleSidecars`]: the busiest node, once each has [`SIDECARS`] sidecars.
pub(super) async fn sidecars(options: &Options, figures: &mut Figures) -> Result<(), Error> {
    eprintln!("attaching {SIDECARS} sidecars");
    let world = start(options).await?;
    // A sidecar identifies the process of a local TCP worker by scanning /proc, which is too slow for thousands of them.
    // The path of a Unix socket is limited to 107 bytes, so it is not in the data directory.
    let directory = tempfile::tempdir()?;
    let socket = directory.path().join("worker");
    let listener = UnixListener::bind(&socket)?;
    // The worker closes each connection, which passes a TCP health check. Its thread ends with the process.
    std::thread::spawn(move || listener.incoming().map_while(Result::ok).for_each(drop));
    let fleet = Fleet::new()?;
    let nodes = world.nodes.iter();
    let nodes: Vec<String> = nodes.map(|node| node.listen.worker.to_string()).collect();
    let flags = [
        format!("--worker=unix:{}", socket.display()),
        format!("--nodes={}", nodes.join(",")),
        format!("--region={REGION}"),
        format!(
            "--worker-key-file={}",
            world.folder().join("worker-key").display()
        ),
        "--health=tcp".to_owned(),
    ];
    let all_have = async |expected: u64| {
        let counts = attached(&world).await?;
        if counts.iter().all(|count| *count >= expected) {
            Ok(())
        } else {
            Err(Error(format!(
                "the nodes have {counts:?} of {expected} sidecars"
            )))
        }
    };
    for first in (0..SIDECARS).step_by(SIDECAR_BATCH as usize) {
        let started = first + SIDECAR_BATCH;
        for number in first..started {
            fleet.start_sidecar(number, &flags)?;
        }
        wait_for("attaching the sidecars", || all_have(started)).await?;
    }
    // The round trips that were measured meanwhile are corrected within 15 s.
    sleep(4 * SETTLE).await;
    let mut samples = Vec::new();
    for _ in 0..options.rounds {
        let nodes = cpu_percent(&world, options.span()).await?;
        samples.push(nodes.into_iter().fold(0.0, f64::max));
    }
    all_have(SIDECARS).await?;
    figures.note("idle-sidecars: CPU of a node, % of a core", median(samples));
    Ok(())
}

/// Starts three nodes without workers. The catalog has one function and three keys.
async fn start(options: &Options) -> Result<World, Error> {
    let region = Region {
        name: REGION.to_owned(),
        nodes: NODES,
        workers: 0,
    };
    let plan = Plan {
        direct: Some(Direct::default()),
        ..Plan::new(vec![region])
    };
    let program = cluster::program(options.common.pontoon.clone())?;
    World::start(&options.common.home()?, &program, &plan).await
}

fn node_exited() -> Error {
    Error("a node exited during the measurement".to_owned())
}

/// The CPU usage of each node over the next `span`, in percent of a core.
async fn cpu_percent(world: &World, span: Duration) -> Result<Vec<f64>, Error> {
    let read = || {
        let times = world.nodes.iter().map(|node| node.process.cpu());
        times
            .collect::<Option<Vec<Duration>>>()
            .ok_or_else(node_exited)
    };
    let before = read()?;
    sleep(span).await;
    let used = read()?.into_iter().zip(before);
    Ok(used
        .map(|(after, before)| 100.0 * after.saturating_sub(before).div_duration_f64(span))
        .collect())
}

/// Creates a tenant with its share of the functions, each with one version, and of the client keys.
async fn fill_tenant(mut admin: Admin, number: u32) -> Result<(), Error> {
    let tenant = pb::CreateTenantRequest {
        name: format!("tenant-{number}"),
        id: String::new(),
    };
    let tenant_id = admin.create_tenant(timed(tenant)).await?.into_inner().id;
    for index in 0..FUNCTIONS / TENANTS {
        let function = pb::CreateFunctionRequest {
            tenant_id: tenant_id.clone(),
            name: format!("function-{number}-{index}"),
            id: String::new(),
        };
        let version = pb::CreateVersionRequest {
            function_id: admin
                .create_function(timed(function))
                .await?
                .into_inner()
                .id,
            ..Default::default()
        };
        admin.create_version(timed(version)).await?;
    }
    for index in 0..KEYS / TENANTS {
        let key = pb::CreateKeyRequest {
            kind: "client".to_owned(),
            tenant_id: tenant_id.clone(),
            subject: format!("client-{index}"),
            ..Default::default()
        };
        admin.create_key(timed(key)).await?;
    }
    Ok(())
}

/// The number of sidecars attached to each node, as reported by that node.
async fn attached(world: &World) -> Result<Vec<u64>, Error> {
    let mut counts = Vec::new();
    for (index, node) in world.nodes.iter().enumerate() {
        let request = timed(pb::ListNodesRequest::default());
        let list = world.admin(index).list_nodes(request).await?.into_inner();
        let own = list.nodes.iter().find(|listed| listed.name == node.name);
        counts.push(own.map_or(0, |own| own.sidecars));
    }
    Ok(counts)
}
