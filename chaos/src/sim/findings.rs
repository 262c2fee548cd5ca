//! Compares the cluster's findings with the clients' records during one lasting fault, and afterwards (O-WRN-3). An operator then
//! stops a node if `cluster health --without` approves. Every scenario ends with this check for some of its seeds.

use super::probe::{Probe, TIMEOUT};
use super::world::World;
use pontoon_sim::{Cluster, Condition, Node, secs};
use serde_json::Value;
use std::time::Duration;
use tokio::time::timeout;

const FAULT_LASTS: Duration = secs(60);

/// Longer than the window of failed calls.
const CALM_FOR: Duration = secs(370);

/// Longer than health shows the failures of a worker without calls, such as one of the scenario that ran before this check.
const WORKER_FAILURES_SHOWN_FOR: Duration = secs(610);

/// The check takes ten simulated minutes, so only every twentieth seed gets it. Short lists of seeds include the first of them.
const SEED_INTERVAL: u64 = 20;
const FIRST_SEED: u64 = 3;

#[derive(Clone, Copy, Debug)]
enum Fault {
    FailingWorker,
    FullDisk,
    HungDisk,
    LostNode,
    CutLink,
}

/// Runs [`check`] on the cluster that a scenario leaves behind, if the seed is due for it.
pub(super) async fn check_if_due(world: &World, cluster: &Cluster) {
    if world.seed % SEED_INTERVAL == FIRST_SEED && !world.has_failed() {
        replace_removed_nodes(cluster).await;
        let probe = Probe::attach(world, world.random.fork(), cluster.clone()).await;
        Box::pin(check(&probe)).await;
    }
}

/// Gives an empty data directory to each node that the scenario has removed from the catalog, and that has not exited yet.
async fn replace_removed_nodes(cluster: &Cluster) {
    for node in cluster.running() {
        let is_removed = node.groups().is_some_and(|groups| {
            let catalog = groups.catalog().state();
            let identity = groups.identity().assigned();
            let is_own = |at, epoch| identity == Some((at, epoch));
            catalog
                .nodes()
                .any(|known| is_own(known.at.node, known.data_epoch))
                && catalog.node_by_name(&node.name).is_none()
        });
        if is_removed {
            node.kill();
            node.wipe();
            cluster.start_all().await;
        }
    }
}

pub(super) async fn check(probe: &Probe<'_>) {
    let Probe { world, nodes, .. } = probe;
    let subjects = inject(probe);
    let began = world.now();
    let mut failing = Vec::new();
    while world.now() < began + FAULT_LASTS {
        world.sim.advance(secs(5)).await;
        failing.clear();
        for node in probe.cluster.running() {
            if !probe.serves(&node, &probe.stateless).await || probe.open(&node).await.is_err() {
                failing.push(node);
            }
        }
    }
    for node in &failing {
        world.count("findings during failures");
        let (_, health) = health(node, &[]).await;
        let is_named = |one: &Value| {
            let mut names = one["subject"].as_str().unwrap_or_default().split('/');
            names.any(|name| subjects.iter().any(|subject| name.starts_with(subject)))
        };
        if health["verdict"]["level"] == "good" || !findings(&health).any(is_named) {
            world.fail(
                "findings",
                format_args!(
                    "calls fail at {}, and its health does not name {subjects:?}: {health}",
                    node.name
                ),
            );
        }
    }
    if nodes.len() > 1 {
        stop_if_approved(probe).await;
    }

    world.trace("the fault is healed");
    world.sim.network().heal();
    probe
        .sidecars
        .iter()
        .for_each(|one| one.worker.set_condition(Condition::Good));
    for node in nodes {
        node.disk().limit(None);
        node.disk().slow(Duration::ZERO);
    }
    // A hung write completes only now.
    world.sim.advance(2 * FAULT_LASTS).await;
    probe.expect_recovery().await;
    for node in nodes {
        probe.serves(node, &probe.stateless).await;
    }
    let shown_for = WORKER_FAILURES_SHOWN_FOR.saturating_sub(world.now() - began);
    world.sim.advance(CALM_FOR.max(shown_for)).await;

    let is_of_layout = |one: &Value| {
        one["severity"] == "warning" && (one["kind"] == "setting" || one["kind"] == "tolerance")
    };
    // A scenario need not replace the machines that it has stopped.
    let is_loss = |one: &Value| one["kind"] == "lost_machines";
    for node in nodes {
        let (_, health) = health(node, &[]).await;
        let expected = if findings(&health).any(is_loss) {
            "warn"
        } else {
            "good"
        };
        if health["verdict"]["level"] != expected
            || !findings(&health).all(|one| is_of_layout(one) || is_loss(one))
        {
            world.fail(
                "calm",
                format_args!("a calm cluster has findings: {health}"),
            );
        }
    }
}

/// Begins a fault, and returns the starts of the names that a finding may have for it.
fn inject(probe: &Probe<'_>) -> Vec<String> {
    let Probe {
        world,
        random,
        nodes,
        ..
    } = probe;
    let several = usize::from(nodes.len() > 1);
    let fault = random.weighted(&[
        (1, Fault::FailingWorker),
        (1, Fault::FullDisk),
        (1, Fault::HungDisk),
        (several, Fault::LostNode),
        (2 * several, Fault::CutLink),
    ]);
    let index = random.below(nodes.len());
    let node = &nodes[index];
    world.trace(format_args!("{fault:?}, at {}", node.name));
    match fault {
        Fault::FailingWorker => {
            probe
                .sidecars
                .iter()
                .for_each(|one| one.worker.set_condition(Condition::Failing));
            return vec!["single".to_owned()];
        }
        Fault::FullDisk => node.disk().limit(Some(0)),
        Fault::HungDisk => node.disk().slow(3 * FAULT_LASTS),
        Fault::LostNode => drop(node.power_off()),
        Fault::CutLink => {
            let other = &nodes[(index + 1) % nodes.len()];
            world.sim.network().partition(&[node.ip()], &[other.ip()]);
            return vec![node.name.clone(), other.name.clone()];
        }
    }
    vec![node.name.clone()]
}

/// Asks about each node, and stops the first that may. No group may lose its quorum by that.
async fn stop_if_approved(probe: &Probe<'_>) {
    let world = probe.world;
    let running = probe.cluster.running();
    let before = quorums(&running);
    for node in &running {
        let asked = probe.random.pick(&running);
        if !health(asked, &["--without", &node.name]).await.0 {
            world.count("stops that health has rejected");
            continue;
        }
        world.trace(format_args!(
            "{} approves the stop of {}",
            asked.name, node.name
        ));
        world.count("stops that health has approved");
        node.kill();
        let keeps_quorums = async || match quorums(&probe.cluster.running()) {
            after if after < before => Err(format!(
                "the approved stop of {} leaves {after} of {before} groups a quorum",
                node.name
            )),
            _ => Ok(()),
        };
        world.sim.advance(secs(15)).await;
        return probe.expect("advice", secs(15), keeps_quorums).await;
    }
}

/// The number of groups that have a quorum at one of these nodes.
fn quorums(nodes: &[Node]) -> usize {
    let mut connected = std::collections::BTreeSet::new();
    for groups in nodes.iter().filter_map(Node::groups) {
        connected.extend(groups.catalog().connected().then_some(None));
        connected.extend(
            groups
                .regions()
                .into_iter()
                .filter(|(_, group)| group.connected())
                .map(|(region, _)| Some(region)),
        );
    }
    connected.len()
}

/// Whether `cluster health` succeeds, and its JSON.
async fn health(node: &Node, flags: &[&str]) -> (bool, Value) {
    let arguments = [&["cluster", "health", "-o", "json"], flags].concat();
    let (is_ok, text) = match timeout(TIMEOUT, node.command(&arguments)).await {
        Ok(Ok(text)) => (true, text),
        Ok(Err(error)) => (false, error.output),
        Err(_) => (false, String::new()),
    };
    (is_ok, serde_json::from_str(&text).unwrap_or_default())
}

/// The problems and the warnings.
fn findings(health: &Value) -> impl Iterator<Item = &Value> {
    ["problems", "warnings"]
        .into_iter()
        .filter_map(|key| health[key].as_array())
        .flatten()
}
