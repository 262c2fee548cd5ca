//! Restores all nodes from copies of their disks, which may have different ages, while the sidecars keep running. The replicas must
//! then be equal, or health must name those that differ (O-DIV-1). If the copies have one age, sessions must open soon (K-ATT-5).

use super::is_sole_voter;
use crate::sim::probe::Probe;
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use pontoon_sim::{Backup, Node, secs};
use std::time::Duration;

const OPENS_WITHIN: Duration = secs(15);
const REPORTED_WITHIN: Duration = secs(60);

pub(super) async fn check(probe: &Probe<'_>) {
    let Probe {
        world,
        random,
        nodes,
        ..
    } = probe;
    world.count("runs with a restore");
    let is_staggered = nodes.len() > 1 && random.percent(70);
    let keys = probe.create_keys(&nodes[0], 1).await;
    let mut order = nodes.clone();
    order.rotate_left(if random.percent(70) {
        0
    } else {
        random.below(nodes.len())
    });
    let mut backups = Vec::new();
    for node in &order {
        world.trace(format_args!("{} is copied", node.name));
        backups.push(Backup::of(node));
        if is_staggered {
            go_on(probe).await;
        }
    }
    for _ in 0..30 {
        probe.open(&nodes[0]).await.ok();
    }

    nodes.iter().for_each(Node::kill);
    for (node, backup) in order.iter().zip(&backups) {
        world.trace(format_args!("{} is restored", node.name));
        backup.restore(node);
    }
    if !is_staggered {
        nodes.iter().for_each(|node| drop(node.start()));
        // Failed opens would move the log past the fences.
        world.sim.advance(OPENS_WITHIN).await;
        if let Err(why) = probe.open(&nodes[0]).await {
            return world.fail("fences", why);
        }
        probe.expect_recovery().await;
        return probe.expect_no_divergence();
    }
    // The node with the newest copy may return only after the others have written past it.
    let (newest, older) = order.split_last().expect("nodes");
    older.iter().for_each(|node| drop(node.start()));
    let is_late = random.percent(60);
    if !is_late {
        newest.start();
    }
    world.sim.advance(secs(8)).await;
    probe
        .admin(&order[0], &["key", "revoke", &keys[0].key_id])
        .await;
    probe
        .create_keys(&order[0], *random.pick(&[0, 2, 40]))
        .await;
    if is_late {
        newest.start();
    }
    world.sim.advance(REPORTED_WITHIN).await;
    probe
        .expect("divergence", secs(5), async || check_replicas(probe).await)
        .await;
    // The quorum may then be lost, which other tests cover.
    if nodes.iter().any(is_old_copy) {
        return world.count("restores after which a node exits");
    }
    repair(probe).await;
}

/// Whether a node has exited because the catalog knows later starts of it (H-38).
pub(super) fn is_old_copy(node: &Node) -> bool {
    node.process()
        .exit()
        .is_some_and(|exit| exit.text.contains("data directory"))
}

/// Writes to all groups. After one restart, the lost entries have the same terms as those that will replace them, and after more, higher ones.
async fn go_on(probe: &Probe<'_>) {
    for _ in 0..*probe.random.pick(&[0, 0, 1, 1, 3]) {
        probe.world.trace("all nodes restart");
        probe.nodes.iter().for_each(Node::kill);
        probe.expect_recovery().await;
    }
    for _ in 0..probe.random.below(6) {
        probe.create_key(&probe.nodes[0]).await;
        probe.open(&probe.nodes[0]).await.ok();
    }
    probe.world.sim.advance(secs(2)).await;
}

/// For each group, whether this node leads it, and the hash of its state.
fn replicas(node: &Node) -> Vec<(bool, [u8; 32])> {
    fn one<M: Machine>(group: &Group<M>) -> (bool, [u8; 32]) {
        (group.leads(), group.state().digest())
    }
    let Some(groups) = node.groups() else {
        return Vec::new();
    };
    let regions = groups.regions().into_iter().map(|(_, group)| one(&group));
    [one(groups.catalog())].into_iter().chain(regions).collect()
}

/// Checks the nodes whose state is not their leader's.
async fn check_replicas(probe: &Probe<'_>) -> Result<(), String> {
    let all: Vec<_> = probe.nodes.iter().map(replicas).collect();
    for (node, own) in probe.nodes.iter().zip(&all) {
        let has_other_leader = |(group, (_, hash)): (usize, &(bool, [u8; 32]))| {
            all.iter()
                .filter_map(|other| other.get(group))
                .any(|(leads, theirs)| *leads && theirs != hash)
        };
        if !own.iter().enumerate().any(has_other_leader) {
            continue;
        }
        for at in probe.cluster.running() {
            let health = at.command(&["cluster", "health"]).await;
            let names_it = |line: &str| {
                line.contains(&format!("node {}", node.name))
                    && line.contains("differs from that of node")
            };
            if !health
                .as_ref()
                .is_err_and(|error| error.output.lines().any(names_it))
            {
                return Err(format!(
                    "{} differs, and health at {} is {health:?}",
                    node.name, at.name
                ));
            }
        }
        if probe.serves(node, &probe.stateless).await {
            return Err(format!("{} differs, and admits a call", node.name));
        }
    }
    Ok(())
}

/// Follows the operating guide for each node that differs.
async fn repair(probe: &Probe<'_>) {
    for node in &probe.nodes {
        if !node
            .page("/readyz")
            .await
            .is_some_and(|(_, page)| page.contains("differs"))
        {
            continue;
        }
        probe.world.count("replicas that differ");
        probe
            .world
            .trace(format_args!("{} gets an empty data directory", node.name));
        let export = node.directory().join("catalog-differs.json");
        if export.exists() {
            let leader = probe.cluster.leader("catalog").await;
            if let Err(error) = leader
                .command(&["cluster", "import", &export.to_string_lossy()])
                .await
            {
                return probe.world.fail("repair", error);
            }
        }
        let has_only_vote = node
            .groups()
            .is_some_and(|groups| is_sole_voter(&groups.catalog().status()));
        node.kill();
        node.wipe();
        if has_only_vote {
            let other = probe.nodes.iter().find(|other| other.name != node.name);
            let other = other.expect("a node that it differs from");
            other.stop().await;
            if let Err(error) = other.recover_catalog().await {
                return probe.world.fail("repair", error);
            }
            other.start();
        }
        node.start();
        probe.world.sim.advance(secs(20)).await;
        probe.recover_region_if_advised(&node.region).await;
    }
    probe.expect_recovery().await;
}
