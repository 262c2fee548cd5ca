//! Tests of nodes whose disks are unusable, hang, are damaged, or go back in time.

use crate::failures::setup::{Setup, await_readiness, text};
use pontoon_sim::{Backup, Cluster, Function, Node, Sidecar, Sim, millis, run, secs};
use tonic::Code;

const ONE_NODE: [(&str, &str); 1] = [("n1", "eu")];

async fn create_key(node: &Node, function: &Function) -> Function {
    let key = node
        .admin(&[
            "key",
            "create",
            "--kind",
            "client",
            "--tenant",
            &function.tenant,
        ])
        .await;
    Function {
        bearer: format!("Bearer {}", text(&key["secret"])),
        key_id: text(&key["key"]["id"]),
        ..function.clone()
    }
}

async fn await_bad_health(sim: &Sim, node: &Node, expected: &str) {
    let check = async || match node.command(&["cluster", "health"]).await {
        Err(error) if error.output.contains(expected) => Ok(()),
        other => Err(other),
    };
    sim.retry(secs(60), expected, check).await;
}

/// Proves O-DSK-1b and O-WRN-3c.
#[test]
fn o_dsk_1_c_rsm_8_sole_node_serves_until_its_disk_works_again() {
    run(async |sim| {
        let setup = Setup::start(&sim, &ONE_NODE, &["--slots", "4"]).await;
        let node = &setup.cluster.node("n1");
        let single = Function::create(&setup.cluster, "single", &["--stateless"]).await;
        Sidecar::attach(&setup.cluster, &single, "single", "eu", &[]).await;
        let mut sessions = [setup.open(node).await];
        sim.advance(secs(1)).await;

        node.disk().fail(true);
        assert_eq!(
            setup.client.sum(node, &setup.function, &[]).await.code,
            Code::Unavailable
        );
        sim.advance(secs(120)).await;
        assert!(setup.client.sum(node, &single, &[]).await.is_ok());
        setup.assert_resume(node, &mut sessions).await;
        assert_eq!(node.page("/livez").await.expect("a response").0, 200);
        await_bad_health(&sim, node, "can no longer write to its data directory").await;

        node.disk().fail(false);
        assert!(
            node.process()
                .exited()
                .await
                .text
                .contains("storage failed")
        );
        setup.cluster.start_all().await;
        setup.assert_resume(node, &mut sessions).await;
    });
}

#[test]
fn o_dsk_1_node_takes_its_clients_back_if_the_others_lose_their_quorum() {
    run(async |sim| {
        let setup = Setup::start(&sim, &Cluster::ONE_REGION, &["--stateless"]).await;
        let [leader, follower, full] = setup.leader_first("catalog").await;
        full.disk().limit(Some(0));
        create_key(&leader, &setup.function).await;
        assert!(await_readiness(&sim, &full, 503).await.contains("draining"));
        assert_eq!(full.page("/livez").await.expect("a response").0, 503);

        leader.kill();
        follower.kill();
        await_readiness(&sim, &full, 200).await;
        let serves = async || {
            setup
                .client
                .sum(&full, &setup.function, &[])
                .await
                .is_ok()
                .then_some(())
        };
        sim.within(secs(10), "it serves again", serves).await;
    });
}

/// Proves O-DSK-1b.
#[test]
fn o_dsk_1_write_that_hangs_and_completes_causes_no_exit() {
    run(async |sim| {
        let setup = Setup::start(&sim, &ONE_NODE, &["--stateless"]).await;
        let node = &setup.cluster.node("n1");
        node.disk().slow(secs(120));
        node.try_admin(&["tenant", "create", "late"])
            .await
            .unwrap_err();
        node.disk().slow(secs(0));
        setup.sidecar.process.kill();
        Sidecar::start(&setup.cluster, &setup.function, &setup.sidecar.worker, &[]);
        sim.advance(secs(15)).await;
        assert!(setup.client.sum(node, &setup.function, &[]).await.is_ok());

        sim.advance(secs(120)).await;
        create_key(node, &setup.function).await;
        assert_eq!(node.process().exit(), None);
    });
}

/// Restarts a node without the end of its directory's log.
async fn damage_directory(node: &Node) {
    node.stop().await;
    assert!(node.disk().lose(1, node.disk().count(1) - 2));
    node.start();
}

/// Proves O-DMG-1b.
#[test]
fn o_dmg_1_only_node_recovers_its_damaged_directory_each_time() {
    run(async |sim| {
        let setup = Setup::start(&sim, &ONE_NODE, &["--protect", "5m"]).await;
        let node = &setup.cluster.node("n1");
        for _ in 0..2 {
            let session = setup.open(node).await;
            damage_directory(node).await;
            sim.advance(secs(10)).await;
            assert!(node.is_ready().await);
            assert!(node.log().contains("sessions were lost"), "{}", node.log());
            assert_eq!(setup.call(node, &session.id).await.code, Code::NotFound);
        }
        setup.open(node).await;
    });
}

/// Proves O-DMG-1b.
#[test]
fn o_dmg_1_damaged_directory_of_two_nodes_prevents_no_start_and_waits_for_an_operator() {
    run(async |sim| {
        let setup = Setup::start(&sim, &ONE_NODE, &["--stateless"]).await;
        let node = &setup.cluster.node("n1");
        let second = setup.cluster.add("n2", "eu");
        setup.cluster.start_all().await;
        second.kill();
        damage_directory(node).await;
        sim.advance(secs(60)).await;
        assert!(setup.client.sum(node, &setup.function, &[]).await.is_ok());
        await_bad_health(&sim, node, "group eu has no quorum").await;

        second.start();
        sim.advance(secs(10)).await;
        node.admin(&["region", "recover", "eu", "--seed", "n2", "--accept-loss"])
            .await;
        setup.cluster.settle().await;
    });
}

#[test]
fn o_div_1_replica_that_differs_is_reported_and_repaired_as_the_guide_says() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &[("n1", "eu"), ("n2", "eu")]).await;
        let setup = Setup::attach(&cluster, "eu", &["--stateless"]).await;
        let [first, second] = &["n1", "n2"].map(|name| cluster.node(name));
        let call = async |node, key| setup.client.sum(node, key, &[]).await.code;
        let revoked_before = create_key(first, &setup.function).await;
        let revoked_after = create_key(first, &setup.function).await;
        let older = Backup::of(first);
        let only_at_second = create_key(first, &setup.function).await;
        first
            .admin(&["key", "revoke", &revoked_before.key_id])
            .await;
        sim.advance(secs(2)).await;
        first.kill();
        second.kill();
        older.restore(first);
        first.start();
        second.start();
        await_readiness(&sim, first, 200).await;
        first.admin(&["key", "revoke", &revoked_after.key_id]).await;

        let finding = "its replica of group catalog differs from that of node n1";
        await_bad_health(&sim, first, finding).await;
        await_bad_health(&sim, second, finding).await;
        sim.advance(secs(1)).await;
        assert_eq!(call(second, &revoked_after).await, Code::Unavailable);

        // The finding survives a restart without the leader.
        first.kill();
        second.kill();
        second.start();
        sim.advance(secs(10)).await;
        assert_eq!(call(second, &revoked_after).await, Code::Unavailable);
        first.start();
        await_readiness(&sim, first, 200).await;

        let export = second.directory().join("catalog-differs.json");
        first
            .admin(&["cluster", "import", &export.to_string_lossy()])
            .await;
        second.stop().await;
        second.wipe();
        cluster.start_all().await;
        setup.sidecar.attached(2).await;
        for node in [first, second] {
            assert_eq!(call(node, &only_at_second).await, Code::Ok);
            assert_eq!(call(node, &revoked_before).await, Code::Unauthenticated);
            assert_eq!(call(node, &revoked_after).await, Code::Unauthenticated);
        }
    });
}

#[test]
fn o_div_1_only_voter_of_the_catalog_is_repaired_as_the_guide_says() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &[("n1", "eu"), ("n2", "us")]).await;
        let setup = Setup::attach(&cluster, "us", &["--slots", "16"]).await;
        let [first, second] = &["n1", "n2"].map(|name| cluster.node(name));
        let call = async |node, key| setup.client.sum(node, key, &[]).await.code;
        let older = Backup::of(second);
        // These sessions remain only in the first node's replica of the second region.
        for _ in 0..3 {
            assert_eq!(call(second, &setup.function).await, Code::Ok);
        }
        sim.advance(secs(2)).await;
        let kept = create_key(first, &setup.function).await;
        let revoked = create_key(first, &setup.function).await;
        first.admin(&["key", "revoke", &revoked.key_id]).await;
        first.kill();
        second.kill();
        older.restore(second);
        second.start();
        first.start();
        let finding = "its replica of group us differs from that of node n2";
        await_bad_health(&sim, second, finding).await;

        first.stop().await;
        first.wipe();
        second.stop().await;
        second.recover_catalog().await.expect("a recovery");
        second.start();
        first.start();
        sim.advance(secs(20)).await;
        await_bad_health(&sim, second, "group eu has no quorum").await;
        second
            .admin(&["region", "recover", "eu", "--seed", "n2", "--accept-loss"])
            .await;

        cluster.settle().await;
        setup.sidecar.attached(1).await;
        for node in [first, second] {
            assert_eq!(call(node, &kept).await, Code::Ok);
            assert_eq!(call(node, &revoked).await, Code::Unauthenticated);
        }
    });
}

#[test]
fn o_div_1_majority_elects_its_own_leader_if_a_newer_copy_contradicts_it() {
    run(async |sim| {
        let setup = Setup::start(&sim, &Cluster::ONE_REGION, &["--stateless"]).await;
        let nodes = setup.cluster.nodes();
        let older = [0, 1].map(|index| Backup::of(&nodes[index]));
        for _ in 0..6 {
            setup.cluster.leader("catalog").await.kill();
            setup.cluster.start_all().await;
        }
        nodes.iter().for_each(Node::kill);
        for (node, backup) in nodes.iter().zip(older) {
            backup.restore(node);
            node.start();
        }
        await_readiness(&sim, &nodes[0], 200).await;
        let key = create_key(&nodes[0], &setup.function).await;
        nodes[2].start();

        await_bad_health(&sim, &nodes[0], "differs from that of node").await;
        sim.advance(secs(30)).await;
        create_key(&nodes[0], &setup.function).await;
        for (node, code) in nodes.iter().zip([Code::Ok, Code::Ok, Code::Unavailable]) {
            assert_eq!(
                setup.client.sum(node, &key, &[]).await.code,
                code,
                "{}",
                node.name
            );
        }
    });
}

#[test]
fn o_div_1_restarts_and_snapshots_raise_no_alarm() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        cluster
            .nodes()
            .iter()
            .for_each(|node| node.set_snapshot_every(8));
        cluster.start_all().await;
        let setup = Setup::attach(&cluster, "eu", &["--slots", "100"]).await;

        for _ in 0..2 {
            for node in cluster.nodes() {
                node.stop().await;
                let other = cluster.leader("catalog").await;
                for _ in 0..12 {
                    create_key(&other, &setup.function).await;
                    setup.open(&other).await;
                }
                cluster.start_all().await;
            }
        }
        sim.advance(secs(5)).await;
        assert!(!sim.log().contains("differs from its leader"));
    });
}

/// Raises the sidecar's fences with 40 sessions, then kills the node and restores a backup without them.
async fn roll_back_sessions(setup: &Setup, node: &Node, backup: &Backup) {
    for _ in 0..40 {
        node.admin(&["session", "end", &setup.open(node).await.id])
            .await;
    }
    node.kill();
    backup.restore(node);
}

/// A node accepts hellos before it has started the worker's directory. A slow disk prolongs that time.
#[test]
fn k_att_5_rollback_is_detected_while_the_node_starts() {
    for downtime in (0..10).map(|step| millis(150 * step)) {
        run(async |sim| {
            let setup = Setup::start(&sim, &ONE_NODE, &["--slots", "1", "--wait", "2s"]).await;
            let node = &setup.cluster.node("n1");
            let backup = Backup::of(node);
            roll_back_sessions(&setup, node, &backup).await;
            node.disk().slow(millis(100));
            sim.advance(downtime).await;
            node.start();
            sim.advance(secs(15)).await;
            assert!(
                sim.log().contains("gone back to an earlier state"),
                "after {downtime:?}"
            );
            setup.open(node).await;
        });
    }
}

/// Proves K-ATT-5b.
#[test]
fn k_att_5_sidecar_starts_over_if_the_cluster_has_lost_its_bindings_or_its_generation() {
    for recovers in [false, true] {
        run(async |sim| {
            let setup = Setup::start(&sim, &ONE_NODE, &["--slots", "1", "--wait", "2s"]).await;
            let node = &setup.cluster.node("n1");
            let old = setup.sidecar.listed().await.expect("a worker")["id"].clone();
            let backup = Backup::of(node);
            if recovers {
                node.stop().await;
                assert!(node.disk().lose(1, node.disk().count(1) - 2));
                node.start();
                // The only node starts a new generation by itself.
                sim.advance(secs(10)).await;
                setup.sidecar.attached(1).await;
            }
            roll_back_sessions(&setup, node, &backup).await;
            node.start();
            let opens = async || {
                setup
                    .client
                    .sum(node, &setup.function, &[])
                    .await
                    .is_ok()
                    .then_some(())
            };
            sim.within(secs(15), "a session opens", opens).await;
            assert_ne!(setup.sidecar.listed().await.expect("a worker")["id"], old);
        });
    }
}
