//! Tests that the simulation is deterministic: the same seed gives the same packets and log lines.

use pontoon_sim::{Client, Cluster, Function, Sidecar, Sim, secs, simulate};

/// Opens and resumes sessions while nodes fail. Returns the digest of the network and the log.
async fn failures_under_load(sim: Sim) -> (u64, Vec<String>) {
    let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
    let function = Function::create(&cluster, "sums", &[]).await;
    for (name, region) in [("east", "us-east"), ("west", "us-west")] {
        Sidecar::attach(&cluster, &function, name, region, &["--slots", "16"]).await;
    }
    let client = Client::new(&sim);
    let nodes = cluster.nodes();
    let window = ("x-nvcf-reconnect-window-secs", "60");
    let session = client.sum(&nodes[0], &function, &[window]).await.session();
    let mut sum = 1;
    for round in 0..2 {
        let node = &nodes[sim.below(nodes.len())];
        match round {
            0 => node.kill(),
            _ => drop(node.power_off()),
        }
        sim.advance(secs(6)).await;
        cluster.start_all().await;
        for node in &nodes {
            sum += 1;
            assert_eq!(
                client
                    .sum(node, &function, &[window, ("nvcf-reqid", &session)])
                    .await
                    .sum(),
                sum
            );
        }
    }
    // openraft prints its instants by the real wall clock.
    let log = sim.log();
    let lines = log.lines().filter(|line| !line.contains(" openraft"));
    (sim.network().digest(), lines.map(str::to_owned).collect())
}

#[test]
fn a_seed_replays_every_packet_and_log_line() {
    let [first, again, other] = [1, 1, 2].map(|seed| simulate(seed, failures_under_load));
    for (one, two) in first.1.iter().zip(&again.1) {
        assert_eq!(one, two);
    }
    assert_eq!(first, again);
    assert_ne!(first.0, other.0);
}
