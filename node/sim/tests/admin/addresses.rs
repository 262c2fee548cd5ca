//! Tests of what the commands print about a cluster's addresses and regions.

use crate::admin::support::{assert_contains, single_node};
use pontoon_sim::{Cluster, run, secs};

/// Proves O-TLS-2c.
#[test]
fn o_tls_2_worker_line_names_its_region_if_there_are_several() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-west-1");
        let published = node.command(&["publish", "sums"]).await.unwrap();
        let advice = "pontoon worker token --region REGION sums/v1\n";
        assert_contains(&published, &["is for the region us-west.", advice]);
        let other = ["worker", "token", "--region", "eu-central", "sums/v1"];
        let other = node.command(&other).await.unwrap();
        assert_contains(&other, &["is for the region eu-central.", advice]);
    });
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let published = node.command(&["publish", "sums"]).await.unwrap();
        assert!(!published.contains("region"), "{published}");
    });
}

/// Proves O-TLS-2d.
#[test]
fn o_tls_2_health_warns_if_only_some_nodes_advertise_the_name_of_the_cluster() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        cluster.set("cluster.host", "gw.test");
        let [first, second, third] = &cluster.nodes()[..] else {
            panic!("three nodes");
        };
        first.set("advertise.worker", "GW.test:10086");
        cluster.start_all().await;
        // A node learns with its next ping that the others are ready.
        let is_healthy = async || second.command(&["cluster", "health"]).await.ok();
        let health = sim
            .within(secs(2), "the cluster is healthy", is_healthy)
            .await;
        assert!(health.starts_with("healthy: 3 nodes"), "{health}");
        let warning = format!("name gw.test is advertise.worker at {},", first.name);
        assert_contains(&health, &[&warning]);
        let strict = ["cluster", "health", "--strict"];
        second.command(&strict).await.unwrap_err();

        // All of them behind one load balancer.
        for node in [second, third] {
            node.stop().await;
            node.set("advertise.worker", "gw.test:10086");
            cluster.start_all().await;
        }
        let passes = async || first.command(&strict).await;
        sim.retry(secs(10), "there is no warning", passes).await;
    });
}
