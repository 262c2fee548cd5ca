//! Tests that a node rejects a data directory that is a copy, is outdated, or belongs to another node or cluster.

use crate::admin::support::{
    ONE_NODE, assert_contains, await_equal_replicas, duplicate, single_node, start_rejected,
};
use pontoon_sim::{Backup, Cluster, Node, run};

#[test]
fn restored_backup_is_rejected_and_empty_data_directory_catches_up() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let node = cluster.node("n3");
        let live = Backup::of(&node);
        cluster
            .admin(&["tenant", "create", "after-live-backup"])
            .await;
        node.kill();
        let cold = Backup::of(&node);
        cluster.start_all().await;
        cluster
            .admin(&["tenant", "create", "after-cold-backup"])
            .await;
        node.kill();
        for backup in [live, cold] {
            backup.restore(&node);
            for _ in 0..2 {
                let error = start_rejected(&sim, &node).await;
                assert_contains(
                    &error,
                    &["is an old copy", "Start it with an empty directory"],
                );
            }
        }

        node.wipe();
        cluster.start_all().await;
        await_equal_replicas(&sim, &cluster.nodes()).await;
        let tenants = node.admin(&["tenant", "list"]).await.to_string();
        assert_contains(&tenants, &["after-live-backup", "after-cold-backup"]);
    });
}

/// Copies the data of a stopped node, starts the node `starts` times, and then starts the copy on another machine. The copy
/// must exit with an error that has the `expected` parts.
fn start_copy_beside_original(starts: usize, expected: &[&str]) {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let nodes = cluster.nodes();
        let original = cluster.node("n2");
        original.stop().await;
        let backup = Backup::of(&original);
        cluster.start_all().await;
        for _ in 1..starts {
            original.stop().await;
            cluster.start_all().await;
        }
        let copy = duplicate(&cluster, &original);
        backup.restore(&copy);
        assert_contains(&start_rejected(&sim, &copy).await, expected);
        await_equal_replicas(&sim, &nodes).await;
        assert!(original.is_running());
    });
}

#[test]
fn copy_with_same_boot_epoch_is_rejected() {
    start_copy_beside_original(1, &["n2", "data ", "empty"]);
}

#[test]
fn copy_with_older_boot_epoch_is_rejected() {
    start_copy_beside_original(3, &["n2", "data "]);
}

#[test]
fn data_directory_of_a_replaced_node_is_rejected() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let nodes = cluster.nodes();
        let node = cluster.node("n2");
        node.kill();
        let backup = Backup::of(&node);
        node.wipe();
        cluster.start_all().await;
        assert_eq!(cluster.admin(&["node", "show", "n2"]).await["life"], 2);

        let old = duplicate(&cluster, &node);
        backup.restore(&old);
        let error = start_rejected(&sim, &old).await;
        assert_contains(
            &error,
            &["n2", "rejoined with another data directory", "out of date"],
        );
        assert_contains(
            &error,
            &[
                &old.directory().to_string_lossy(),
                "empty",
                "a different name",
            ],
        );

        node.kill();
        assert_contains(&start_rejected(&sim, &old).await, &["n2", "out of date"]);
        node.start();
        sim.until("n2 is ready", async || node.is_ready().await.then_some(()))
            .await;
        await_equal_replicas(&sim, &nodes).await;
    });
}

#[test]
fn data_directory_of_another_cluster_is_rejected_and_unchanged() {
    run(async |sim| {
        let (_, owner) = single_node(&sim).await;
        owner.stop().await;
        let backup = Backup::of(&owner);
        let node = Cluster::new(&sim, &ONE_NODE).node("n1");
        node.set_join_tokens("the join token of another cluster", None);
        backup.restore(&node);
        let error = start_rejected(&sim, &node).await;
        assert_contains(&error, &["cluster", &node.directory().to_string_lossy()]);
        assert_unchanged(&node, &backup);
    });
}

#[test]
fn data_directory_of_another_node_is_rejected_and_unchanged() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        cluster.nodes().iter().for_each(Node::kill);
        let backup = Backup::of(&cluster.node("n1"));
        let node = cluster.node("n2");
        backup.restore(&node);
        assert_contains(&start_rejected(&sim, &node).await, &["n1", "n2"]);
        assert_unchanged(&node, &backup);
    });
}

#[track_caller]
fn assert_unchanged(node: &Node, backup: &Backup) {
    assert_eq!(Backup::of(node).files, backup.files);
    assert_eq!(node.disk().slots(), backup.disk.slots());
}
