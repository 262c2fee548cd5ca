//! Tests how a sidecar selects a tunnel's route: direct, even in a burst, unless a relay is faster.

use crate::workers::fixture::{Fixture, RELAYED};
use crate::workers::load_balancer::LoadBalancer;
use futures::future::join_all;
use pontoon_sim::{Cluster, Response, Sim, Worker, millis, run, secs};
use std::time::Duration;

/// The time for which the direct route must be slow before a sidecar tries a relay.
const SLOW_FOR: Duration = secs(10);

/// The number of concurrent clients.
const BURST: usize = 100;

#[test]
fn tunnels_of_a_burst_are_direct() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&["--slots", &BURST.to_string()]).await;
        fixture.attach(&function, "worker", &[]).await;
        let calls = (0..BURST).map(|_| fixture.client.sum(&fixture.nodes[0], &function, &[]));
        assert!(
            join_all(calls)
                .await
                .iter()
                .all(|response| response.sum() == 1)
        );
        assert_eq!(fixture.total(RELAYED).await, 0.0);
    });
}

#[test]
fn c_rsm_1_burst_of_sessions_resumes_in_a_remote_region_after_their_node_is_killed() {
    run(async |sim| {
        let regions = Cluster::THREE_REGIONS.map(|(_, region)| region);
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            sim.network()
                .set_latency(regions[one], regions[other], millis(40));
        }
        let fixture = Fixture::start(&sim, &Cluster::THREE_REGIONS).await;
        let client = &fixture.client;
        let nodes = &fixture.nodes;
        let function = fixture.function(&["--slots", &BURST.to_string()]).await;
        fixture.attach(&function, "worker", &[]).await;
        let opened = join_all((0..BURST).map(|_| client.sum(&nodes[0], &function, &[]))).await;

        nodes[0].kill();
        let resumes = opened.iter().map(Response::session).map(async |id| {
            let response = client
                .sum(&nodes[1], &function, &[("nvcf-reqid", &id)])
                .await;
            assert_eq!((response.sum(), response.session()), (2, id));
        });
        join_all(resumes).await;
        // A few tunnels may probe the route through the third region.
        let detours = nodes[2].metric(RELAYED).await;
        assert!(detours < BURST as f64 / 10.0, "{detours} detours");
    });
}

/// Opens sessions at `n3`, and returns the nodes at which five CONNECTs arrive, from the first one that is relayed. The arguments
/// are the sidecar's one-way latencies to `n3` and to the other nodes.
async fn routes(sim: &Sim, direct: Duration, relays: Duration) -> Vec<String> {
    let cluster = Cluster::new(sim, &Cluster::ONE_REGION);
    let mut ports = Vec::new();
    for (node, latency) in cluster.nodes().iter().zip([relays, relays, direct]) {
        let proxy =
            LoadBalancer::start(sim, &format!("to-{}", node.name), &[node.address("worker")]);
        // The delay applies on both sides of the proxy.
        sim.network().set_delay(proxy.address.ip(), latency / 2);
        node.set("advertise.worker", proxy.address.to_string());
        ports.push(proxy.address);
    }
    let fixture = Fixture::of(cluster).await;
    let function = fixture.function(&["--slots", "64"]).await;
    let sidecar = fixture.sidecar_via(&function, &Worker::start(sim, "worker", "eu"), &ports);
    sidecar.attached(3).await;

    // The sessions keep their tunnels, so each needs a dial.
    let mut connections = Vec::new();
    let mut open = async || {
        let connection = fixture.client.connect(&fixture.nodes[2]).await;
        let id = connection.sum(&function.headers(&[]), 1).await.session();
        connections.push(connection);
        let mut tunnels = fixture.connects(&sidecar);
        tunnels.retain(|one| one.first_bytes()[0].contains(&id));
        assert_eq!(tunnels.len(), 1, "{tunnels:?}");
        tunnels[0].server().replace("to-", "")
    };
    let start = sim.elapsed();
    let is_relayed = async || Some(open().await).filter(|node| node != "n3");
    let first = sim
        .within(SLOW_FOR + secs(5), "a relay is tried", is_relayed)
        .await;
    assert!(sim.elapsed() - start >= SLOW_FOR);
    let mut routes = vec![first];
    for _ in 0..4 {
        routes.push(open().await);
    }
    let relayed = routes.iter().filter(|node| *node != "n3").count();
    assert_eq!(fixture.total(RELAYED).await, relayed as f64);
    routes
}

#[test]
fn k_con_3_faster_relay_replaces_the_direct_route() {
    run(async |sim| {
        let routes = routes(&sim, millis(250), Duration::ZERO).await;
        assert!(routes.iter().all(|node| node != "n3"), "{routes:?}");
    });
}

#[test]
fn k_con_3_slower_relays_are_tried_once_each() {
    run(async |sim| {
        let mut routes = routes(&sim, millis(76), millis(250)).await;
        routes[..2].sort();
        assert_eq!(routes, ["n1", "n2", "n3", "n3", "n3"]);
    });
}

#[test]
fn k_con_11_rejected_ticket_is_not_presented_to_relays() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let node = &cluster.nodes()[0];
        let proxy = LoadBalancer::start(&sim, "slow", &[node.address("worker")]);
        sim.network().set_delay(proxy.address.ip(), millis(10));
        node.set("advertise.worker", proxy.address.to_string());
        let fixture = Fixture::of(cluster).await;
        let function = fixture.function(&["--slots", "64"]).await;
        fixture
            .attach(&function, "worker", &["--spare-tunnels", "0"])
            .await;

        let (sender, dialed) = std::sync::mpsc::channel();
        sim.network()
            .observe_connections(move |one| drop(sender.send(one)));

        // Some clients leave while their CONNECT is in flight. The others keep their tunnels, so that each call needs a dial.
        let headers = function.headers(&[]);
        let mut connections = Vec::new();
        for patience in (1..40).rev() {
            let connection = fixture.client.connect(&fixture.nodes[0]).await;
            let call = tokio::time::timeout(millis(5 * patience), connection.sum(&headers, 1));
            if call.await.is_ok() {
                connections.push(connection);
            }
        }
        let rejected = dialed.try_iter().filter(|one| {
            one.client() == "worker-sidecar" && one.first_bytes()[1].starts_with("HTTP/1.1 403")
        });
        let servers: Vec<_> = rejected.map(|one| one.server().to_owned()).collect();
        assert!(!servers.is_empty());
        assert!(servers.iter().all(|server| server == "slow"), "{servers:?}");
    });
}
