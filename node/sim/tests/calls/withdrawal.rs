//! Tests of the regional health check, by which DNS failover withdraws a partitioned region (O-DNS-1).

use crate::calls::support::Fixture;
use pontoon_sim::{Cluster, Node, Sim, run, secs};

const PROBE: &str = "/.pontoon/region";

/// Partitions the first node from the others, and returns the status of its probe 20 s later.
async fn probe_after_partition(sim: &Sim, cluster: Cluster) -> u16 {
    let fixture = Fixture::start_configured(cluster).await;
    let probe = async |node| fixture.get(node, PROBE, &[]).await.status;
    assert_eq!(probe(0).await, 200);
    let ips: Vec<_> = fixture.nodes.iter().map(Node::ip).collect();
    sim.network().partition(&ips[..1], &ips[1..]);
    sim.advance(secs(20)).await;
    let status = probe(0).await;
    assert_eq!(probe(1).await, 200);
    assert_eq!(fixture.get(0, "/health", &[]).await.status, 200);
    assert!(fixture.nodes[0].is_ready().await);
    sim.network().heal();
    sim.until("the probe passes again", async || {
        (probe(0).await == 200).then_some(())
    })
    .await;
    status
}

#[test]
fn o_dns_1_partitioned_region_of_three_fails_its_probe() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::THREE_REGIONS);
        assert_eq!(probe_after_partition(&sim, cluster).await, 503);
    });
}

#[test]
fn o_dns_1_setting_keeps_the_probe_passing() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::THREE_REGIONS);
        cluster.set("cluster.withdraw_without_quorum", false);
        assert_eq!(probe_after_partition(&sim, cluster).await, 200);
    });
}

/// Proves O-DNS-1b.
#[test]
fn o_dns_1_smaller_of_two_regions_keeps_passing() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &[("us-1", "us"), ("eu-1", "eu"), ("eu-2", "eu")]);
        assert_eq!(probe_after_partition(&sim, cluster).await, 200);
    });
}
