//! Tests that the join token, with which nodes authenticate each other, can be rotated by restarting one node at a time.

use crate::admin::support::{assert_contains, await_log, deploy, start_rejected};
use pontoon_sim::{Client, Cluster, Node, Sim, run};

const OLD: &str = "the join token before the rotation";
const NEW: &str = "the join token after the rotation";

/// Starts a cluster with the old token.
async fn start(sim: &Sim, members: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::new(sim, members);
    for node in cluster.nodes() {
        node.set_join_tokens(OLD, None);
    }
    cluster.start_all().await;
    cluster
}

fn add(cluster: &Cluster, name: &str, token: &str) -> Node {
    let node = cluster.add(name, "eu");
    node.set_join_tokens(token, None);
    node
}

/// Restarts the running nodes one by one, first with both tokens and then with only the new one. Calls `check` after each restart.
async fn rotate(cluster: &Cluster, mut check: impl AsyncFnMut()) {
    for old in [Some(OLD), None] {
        for node in cluster.running() {
            node.set_join_tokens(NEW, old);
            node.stop().await;
            node.start();
            cluster.settle().await;
            check().await;
        }
    }
}

#[test]
fn session_survives_rotation() {
    run(async |sim| {
        let cluster = start(&sim, &Cluster::ONE_REGION).await;
        let (function, _) = deploy(&cluster).await;
        let client = Client::new(&sim);
        let nodes = cluster.nodes();
        let session = client.sum(&nodes[0], &function, &[]).await.session();
        let mut sum = 1;
        let mut resume_at_all_nodes = async || {
            for node in &nodes {
                sum += 1;
                assert_eq!(
                    client
                        .sum(node, &function, &[("nvcf-reqid", &session)])
                        .await
                        .sum(),
                    sum
                );
            }
        };
        rotate(&cluster, &mut resume_at_all_nodes).await;

        // The cluster id was derived from the old token, so an initial member with an empty disk must get it from the others.
        nodes[2].kill();
        nodes[2].wipe();
        cluster.start_all().await;
        resume_at_all_nodes().await;
    });
}

#[test]
fn only_the_new_token_admits_nodes_after_rotation() {
    run(async |sim| {
        let cluster = start(&sim, &Cluster::ONE_REGION).await;
        let id = cluster.admin(&["cluster", "show"]).await["id"].clone();
        rotate(&cluster, async || ()).await;

        let joined = add(&cluster, "n4", NEW);
        for _ in 0..2 {
            cluster.start_all().await;
            assert_eq!(joined.admin(&["cluster", "show"]).await["id"], id);
            joined.kill();
        }
        joined.set_join_tokens(OLD, None);
        assert_contains(
            &start_rejected(&sim, &joined).await,
            &["correct its join token"],
        );
        let outsider = add(&cluster, "n5", OLD).start();
        await_log(
            &sim,
            &outsider,
            &["waiting to be admitted", "the cluster's token was rotated"],
        )
        .await;
    });
}

#[test]
fn node_that_missed_the_rotation_needs_both_tokens() {
    run(async |sim| {
        let cluster = start(&sim, &Cluster::ONE_REGION).await;
        let absent = add(&cluster, "n4", OLD);
        cluster.start_all().await;
        absent.kill();
        rotate(&cluster, async || ()).await;

        await_log(
            &sim,
            &absent.start(),
            &["rejects this node", "the cluster's token was rotated"],
        )
        .await;
        absent.kill();
        absent.set_join_tokens(NEW, None);
        assert_contains(
            &start_rejected(&sim, &absent).await,
            &["cluster.old_join_token_file"],
        );
        absent.set_join_tokens(NEW, Some(OLD));
        cluster.start_all().await;
    });
}
