//! Tests that a cluster rejects nodes that must not join, and the error that each reports.

use crate::admin::support::{
    assert_contains, await_exit, await_log, duplicate, rows, single_node, start_rejected,
};
use pontoon_sim::{Cluster, run};

#[test]
fn unknown_name_without_join_is_a_configuration_error() {
    run(async |sim| {
        let node = Cluster::new(&sim, &Cluster::ONE_REGION).add("n9", "eu");
        node.set("cluster.join", false);
        let error = await_exit(&sim, &node.start(), 64).await;
        assert_contains(&error, &["n9", "cluster.join = true"]);
    });
}

#[test]
fn unknown_region_is_rejected() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &[("n1", "us-west")]).await;
        let error = start_rejected(&sim, &cluster.add("n2", "us-wset")).await;
        assert_contains(&error, &["us-wset", "us-west", "cluster.new_region = true"]);
    });
}

#[test]
fn name_of_a_running_node_is_rejected() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let initial = cluster.node("n2");
        let joined = cluster.add("n4", "eu");
        cluster.start_all().await;
        for (node, second) in [
            (&joined, cluster.add("n4", "eu")),
            (&initial, duplicate(&cluster, &initial)),
        ] {
            let error = start_rejected(&sim, &second).await;
            let peer = node.address("peer").to_string();
            assert_contains(
                &error,
                &[
                    &node.name,
                    "is already running at",
                    &peer,
                    "stop it first",
                    "a different name",
                ],
            );
            assert!(node.is_running());
        }
    });
}

#[test]
fn name_of_a_dead_node_in_another_region_is_rejected() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let second = cluster.add("second", "us-west");
        cluster.start_all().await;
        second.kill();
        let error = start_rejected(&sim, &cluster.add("second", "us-east")).await;
        assert_contains(
            &error,
            &[
                "node second belongs to region us-west, not to us-east",
                "a unique name",
            ],
        );
    });
}

#[test]
fn node_with_wrong_join_token_waits_and_leaves_no_record() {
    run(async |sim| {
        let (cluster, first) = single_node(&sim).await;
        let node = cluster.add("n2", "eu");
        node.set_join_tokens("the join token of another cluster", None);
        // Neither side can tell which token is the right one, so the node does not exit.
        let line = await_log(&sim, &node.start(), &["waiting to be admitted"]).await;
        assert_contains(&line, &["another cluster", "join token", "initial members"]);
        assert_eq!(rows(&first.admin(&["node", "list"]).await).len(), 1);
        node.kill();
        cluster.add("n2", "eu");
        cluster.start_all().await;
    });
}
