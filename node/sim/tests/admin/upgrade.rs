//! Tests of the day for which an upgraded cluster keeps the last release's format. `node/tests/compat` rolls back with real releases.

use crate::admin::support::assert_contains;
use pontoon_net::clock;
use pontoon_proto::format::{FORMAT, MIN_SERVED_FORMAT};
use pontoon_sim::{Cluster, Node, Sim, run, secs};
use serde_json::Value;
use std::fs;

const DAY: u64 = 24 * 60 * 60;

/// A cluster whose format and data directories look like those of the last release.
async fn old_cluster(sim: &Sim, members: &[(&str, &str)]) -> Cluster {
    let cluster = Cluster::new(sim, members);
    cluster
        .set("cluster.max_format", i64::from(MIN_SERVED_FORMAT))
        .start_all()
        .await;
    for node in cluster.nodes() {
        fs::remove_file(node.directory().join("upgrade.json")).expect("a record");
    }
    cluster
}

/// Restarts a node without `max_format`. `edit` changes its record meanwhile.
async fn restart(sim: &Sim, node: &Node, edit: impl Fn(&mut Value)) {
    node.stop().await;
    let path = node.directory().join("upgrade.json");
    if let Ok(bytes) = fs::read(&path) {
        let mut record = serde_json::from_slice(&bytes).expect("JSON");
        edit(&mut record);
        fs::write(path, record.to_string()).expect("a writable file");
    }
    node.set("cluster.max_format", i64::from(FORMAT)).start();
    let check = async || node.command(&["cluster", "health"]).await;
    sim.retry(secs(60), "the cluster is healthy", check).await;
}

/// Moves a record's upgrade into the past.
fn age(seconds: u64) -> impl Fn(&mut Value) {
    move |record| record["since"] = (record["since"].as_u64().expect("a time") - seconds).into()
}

async fn upgraded_cluster(sim: &Sim, members: &[(&str, &str)]) -> Cluster {
    let cluster = old_cluster(sim, members).await;
    for node in cluster.nodes() {
        restart(sim, &node, |_| ()).await;
    }
    cluster
}

async fn format_after(cluster: &Cluster, seconds: u64) -> Value {
    cluster.sim().advance(secs(seconds)).await;
    cluster.admin(&["cluster", "show"]).await["format"].take()
}

#[test]
fn o_upg_3_format_rises_a_day_after_the_last_nodes_upgrade() {
    run(async |sim| {
        let cluster = upgraded_cluster(&sim, &Cluster::THREE_REGIONS).await;
        let nodes = cluster.nodes();
        for node in &nodes[..2] {
            restart(&sim, node, age(DAY)).await;
        }
        assert_eq!(format_after(&cluster, 10).await, MIN_SERVED_FORMAT);

        let end = |record: &mut Value| record["since"] = (clock::unix_seconds() + 90 - DAY).into();
        restart(&sim, &nodes[2], end).await;
        assert_eq!(format_after(&cluster, 30).await, MIN_SERVED_FORMAT);
        assert_eq!(format_after(&cluster, 65).await, FORMAT);
    });
}

/// Proves O-UPG-3b.
#[test]
fn commands_do_not_wait_for_the_format_and_name_the_way_to_raise_it() {
    run(async |sim| {
        let cluster = upgraded_cluster(&sim, &Cluster::THREE_REGIONS).await;
        assert_eq!(format_after(&cluster, 10).await, MIN_SERVED_FORMAT);
        let node = &cluster.nodes()[1];
        assert_eq!(
            node.admin(&["cluster", "show"]).await["format_supported"],
            FORMAT
        );
        node.command(&["cluster", "health", "--strict"])
            .await
            .expect("only a note");
        assert_contains(
            &node.admin(&["cluster", "show"]).await["notes"].to_string(),
            &["for 24 h", "finish-upgrade"],
        );

        let began = clock::now();
        node.admin(&["publish", "app"]).await;
        assert!(began.elapsed() < secs(4), "{:?}", began.elapsed());

        let finish = ["cluster", "finish-upgrade"];
        assert_eq!(
            node.admin(&[&finish[..], &["--dry-run"]].concat()).await["format"],
            MIN_SERVED_FORMAT
        );
        for _repeated in 0..2 {
            assert_eq!(node.admin(&finish).await["format"], FORMAT);
        }
    });
}

#[test]
fn o_upg_3_upgrade_is_not_finished_while_a_node_lacks_the_format() {
    run(async |sim| {
        let cluster = old_cluster(&sim, &Cluster::THREE_REGIONS).await;
        let nodes = cluster.nodes();
        for node in &nodes[..2] {
            restart(&sim, node, |_| ()).await;
        }
        let error = nodes[0]
            .command(&["cluster", "finish-upgrade"])
            .await
            .expect_err("an old node");
        assert_contains(
            &error.text,
            &["nothing was changed", &nodes[2].name, "max_format"],
        );
    });
}

#[test]
fn o_upg_3_day_survives_a_restart_but_not_a_rollback() {
    for (boots_of_other_release, format) in [(0, FORMAT), (1, MIN_SERVED_FORMAT)] {
        run(async |sim| {
            let cluster = upgraded_cluster(&sim, &[("n1", "eu")]).await;
            let edit = |record: &mut Value| {
                age(DAY)(record);
                record["boot"] = (record["boot"].as_u64().expect("a boot epoch")
                    - boots_of_other_release)
                    .into();
            };
            restart(&sim, &cluster.nodes()[0], edit).await;
            assert_eq!(format_after(&cluster, 10).await, format);
        });
    }
}

#[test]
fn o_upg_3_node_that_joins_during_the_wait_has_its_own_day() {
    run(async |sim| {
        let cluster = upgraded_cluster(&sim, &Cluster::THREE_REGIONS).await;
        let nodes = cluster.nodes();
        nodes[2].stop().await;
        nodes[2].wipe();
        nodes[2].start();
        sim.advance(secs(30)).await;
        for node in &nodes[..2] {
            restart(&sim, node, age(DAY)).await;
        }
        assert_eq!(format_after(&cluster, 10).await, MIN_SERVED_FORMAT);
    });
}
