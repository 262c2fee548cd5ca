//! Tests of voters that are far apart: groups keep their leaders up to 400 ms, and health names a pair beyond that (O-FAR-1).

use crate::failures::groups::{self};
use crate::failures::setup::Setup;
use pontoon_sim::{Cluster, Node, Sim, millis, run, secs};

const CONTINENTS: [(&str, &str); 3] = [("eu-1", "eu"), ("us-1", "us"), ("ap-1", "ap")];

/// Sets the round trips in milliseconds: from `us` to `eu` and to `ap`, and between those two.
fn set_round_trips(sim: &Sim, round_trips: [u64; 3]) {
    let pairs = [("us", "eu"), ("us", "ap"), ("eu", "ap")];
    for ((one, other), ms) in pairs.into_iter().zip(round_trips) {
        sim.network().set_latency(one, other, millis(ms / 2));
    }
}

fn configure(sim: &Sim, round_trips: [u64; 3]) -> Cluster {
    set_round_trips(sim, round_trips);
    let cluster = Cluster::new(sim, &CONTINENTS);
    cluster.set("cluster.timing", "auto");
    cluster
}

async fn start(cluster: &Cluster) -> Setup {
    cluster.start_all().await;
    Setup::attach(cluster, "eu", &["--slots", "100"]).await
}

/// The timing of each of a node's replicas.
async fn timings(node: &Node) -> Vec<String> {
    let rows = node.admin(&["group", "list"]).await;
    let rows = rows.as_array().expect("a list").iter();
    rows.map(|row| row["pace"].as_str().expect("a name").to_owned())
        .collect()
}

/// Asserts that for 15 s sessions open, no group elects a leader, and no node loses its quorum.
async fn assert_stable(setup: &Setup) {
    let nodes = setup.cluster.running();
    let terms = async |node: &Node| {
        let groups = groups::list(node).await.expect("a response");
        assert!(groups.values().all(|group| group.connected), "{groups:?}");
        Vec::from_iter(groups.values().map(|group| group.term))
    };
    let before = terms(&nodes[0]).await;
    let end = setup.sim.elapsed() + secs(15);
    while setup.sim.elapsed() < end {
        setup.open(&nodes[0]).await;
        setup.sim.advance(millis(500)).await;
        for node in &nodes {
            assert_eq!(terms(node).await, before, "{}", node.name);
        }
    }
}

#[test]
fn o_far_1_frankfurt_and_tokyo_keep_their_leaders_without_virginia() {
    run(async |sim| {
        let setup = start(&configure(&sim, [90, 150, 236])).await;
        setup.cluster.node("us-1").stop().await;
        sim.advance(secs(10)).await;
        assert_stable(&setup).await;
        assert_eq!(timings(&setup.cluster.node("eu-1")).await, ["wan"; 4]);
    });
}

#[test]
fn o_far_1_groups_switch_within_20_s_if_a_route_becomes_slow() {
    for (round_trips, stops_middle) in [
        ([90, 150, 400], false),
        ([90, 150, 400], true),
        ([400; 3], false),
    ] {
        run(async |sim| {
            let setup = start(&configure(&sim, [90, 150, 200])).await;
            sim.advance(secs(10)).await;
            if stops_middle {
                setup.cluster.node("us-1").stop().await;
            }
            set_round_trips(&sim, round_trips);
            let has_switched = async || {
                for node in setup.cluster.running() {
                    let found = timings(&node).await;
                    if found != ["far"; 4] {
                        return Err(format!("{}: {found:?}", node.name));
                    }
                }
                Ok(())
            };
            sim.retry(secs(20), "all replicas switch", has_switched)
                .await;
            sim.advance(secs(15)).await;
            assert_stable(&setup).await;
        });
    }
}

#[test]
fn o_far_1_cluster_starts_with_all_voters_400_ms_apart() {
    run(async |sim| {
        let cluster = configure(&sim, [400; 3]);
        let setup = start(&cluster).await;
        sim.advance(secs(15)).await;
        assert_stable(&setup).await;
    });
}

/// Proves O-FAR-1b.
#[test]
fn o_far_1_health_names_a_pair_beyond_the_limit_and_keeps_the_node_between_them() {
    run(async |sim| {
        let cluster = configure(&sim, [200, 200, 400]);
        cluster.start_all().await;
        let node = cluster.node("us-1");
        let without = async |name| {
            node.command(&["cluster", "health", "--without", name])
                .await
        };
        sim.advance(secs(25)).await;
        sim.retry(secs(20), "400 ms are approved", async || {
            without("us-1").await
        })
        .await;

        set_round_trips(&sim, [200, 200, 480]);
        sim.advance(secs(10)).await;
        let health = node.admin(&["cluster", "health"]).await.to_string();
        assert!(health.contains("nodes eu-1 and ap-1 are 48"), "{health}");
        let rejected = without("us-1").await.expect_err("no quorum would remain");
        assert!(
            format!("{rejected:?}").contains("would depend on eu-1 and ap-1"),
            "{rejected:?}"
        );
        without("eu-1")
            .await
            .expect("us-1 and ap-1 are near enough");
    });
}
