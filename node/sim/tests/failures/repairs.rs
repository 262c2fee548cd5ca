//! Tests that a repaired or grown cluster tolerates the next failure as soon as `cluster health` passes.
//!
//! Operators and scripts wait for that command before they replace the next node.

use crate::failures::groups::{self, Groups};
use pontoon_sim::{Cluster, Node, Sim, millis, run, secs};

/// Runs a scenario in one region and in three, once for each node as the one that is asked for the health. The scenario returns
/// whether health has waited for a vote, which must be true in at least one run.
fn for_each_layout_and_node(scenario: impl AsyncFn(&Sim, &[(&str, &str)], &str) -> bool) {
    let mut has_waited = false;
    for members in [Cluster::ONE_REGION, Cluster::THREE_REGIONS] {
        for (asked, _) in members {
            run(async |sim| has_waited |= scenario(&sim, &members, asked).await);
        }
    }
    assert!(has_waited, "no run saw a group with too few voters");
}

/// Waits until all nodes are ready and health passes at `asked`. Then kills `victim`, and asserts that every group keeps a quorum.
/// Returns whether health has reported a group with too few voters.
async fn lose_node_once_healthy(cluster: &Cluster, asked: &Node, victim: &Node) -> bool {
    let sim = cluster.sim();
    let deadline = sim.elapsed() + secs(60);
    // The voters change within half a second, so this polls more often than `Sim::retry`.
    let poll = async |what: &str| {
        assert!(sim.elapsed() < deadline, "timed out: {what}");
        sim.advance(millis(20)).await;
    };
    for node in cluster.nodes() {
        while !node.is_ready().await {
            poll(&format!("{} is ready", node.name)).await;
        }
    }
    let mut has_waited = false;
    while let Err(error) = asked.command(&["cluster", "health"]).await {
        has_waited |= error.output.contains("if a running node gets no vote");
        poll(&error.output).await;
    }

    victim.kill();
    // A node reports a quorum for a few seconds after it has lost it.
    sim.advance(secs(10)).await;
    let what = format!("every group has a quorum after {} passed", asked.name);
    let has_quorums = |all: &Groups| all.values().all(|group| group.connected);
    groups::until(cluster, &cluster.running()[0], &what, has_quorums).await;
    has_waited
}

#[test]
fn o_wrn_3i_health_waits_for_the_vote_of_a_replaced_node() {
    for_each_layout_and_node(async |sim, members, asked| {
        let cluster = Cluster::start(sim, members).await;
        let nodes = cluster.nodes();
        let replaced = &nodes[2];
        replaced.kill();
        replaced.wipe();
        sim.advance(secs(10)).await;
        // If the new replica is slow to catch up, the autopilot removes the lost voter first, which leaves two.
        replaced.disk().slow(millis(300));
        replaced.start();
        lose_node_once_healthy(&cluster, &cluster.node(asked), &nodes[0]).await
    });
}

#[test]
fn o_wrn_3i_health_waits_for_the_votes_of_added_nodes() {
    for_each_layout_and_node(async |sim, members, asked| {
        let cluster = Cluster::start(sim, &members[..1]).await;
        for (name, region) in &members[1..] {
            cluster.add(name, region).start();
        }
        lose_node_once_healthy(&cluster, &cluster.node(asked), &cluster.nodes()[0]).await
    });
}

#[test]
fn o_wrn_3i_health_waits_for_the_votes_after_a_recovery() {
    for_each_layout_and_node(async |sim, members, asked| {
        let cluster = Cluster::start(sim, members).await;
        let nodes = cluster.nodes();
        let survivor = &nodes[0];
        for lost in &nodes[1..] {
            lost.kill();
            lost.wipe();
        }
        survivor.stop().await;
        survivor.recover_catalog().await.expect("a recovery");
        for node in &nodes {
            node.start();
        }
        let mut regions = Vec::from_iter(nodes.iter().map(|node| node.region.as_str()));
        regions.dedup();
        for region in regions {
            let seed = survivor.name.as_str();
            let recover = ["region", "recover", region, "--seed", seed, "--accept-loss"];
            let attempt = async || survivor.try_admin(&recover).await;
            sim.retry(secs(60), "the region is recovered", attempt)
                .await;
        }
        lose_node_once_healthy(&cluster, &cluster.node(asked), survivor).await
    });
}
