//! Tests of sidecars that reach the nodes through an HTTP reverse proxy (K-CON-5, K-CON-6): they fall back to WebSockets if it
//! doesn't forward CONNECT, and aren't ready without working tunnels.

use crate::workers::fixture::{
    Fixture, ONE_NODE, assert_echoes, close_stream, open_stream, worker_ports,
};
use crate::workers::http_proxy::{self, Behavior};
use crate::workers::load_balancer::LoadBalancer;
use pontoon_sim::{Cluster, Sidecar, Worker, run, secs};

#[test]
fn k_con_6_sidecar_falls_back_to_websockets() {
    for (behavior, policy) in [
        (Behavior::Ingress, &["--slots", "4"][..]),
        (Behavior::IgnoresConnect, &["--slots", "4", "--stateless"]),
    ] {
        run(async |sim| {
            let fixture = Fixture::unreachable(&sim, &Cluster::ONE_REGION).await;
            let function = fixture.function(policy).await;
            let proxy = http_proxy::start(&sim, "proxy", &worker_ports(&fixture.nodes), behavior);
            let sidecar = fixture
                .attach(&function, "worker", &["--nodes", &proxy])
                .await;
            for node in &fixture.nodes {
                let connection = fixture.client.connect(node).await;
                let mut stream = open_stream(&connection, &function.headers(&[])).await;
                assert_echoes(&mut stream, &"0123456789".repeat(10_000)).await;
                close_stream(stream).await;
            }
            assert_eq!(sidecar.process.log().matches("using WebSockets").count(), 1);
        });
    }
}

#[test]
fn k_con_6_sidecar_without_tunnels_is_never_ready() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture.function(&[]).await;
        let proxy = http_proxy::start(
            &sim,
            "proxy",
            &worker_ports(&fixture.nodes),
            Behavior::GrpcOnly,
        );
        let worker = Worker::start(&sim, "worker", "eu");
        let sidecar = Sidecar::start(&fixture.cluster, &function, &worker, &["--nodes", &proxy]);
        sim.advance(secs(10)).await;

        assert_eq!(sidecar.page("/readyz").await.expect("a response").0, 503);
        assert_eq!(sidecar.listed().await, None);
        let log = sidecar.process.log();
        assert!(!log.contains("attached to a node"), "{log}");
        assert!(
            log.contains("WebSocket: status 405") && log.contains("must forward WebSocket"),
            "{log}"
        );
    });
}

#[test]
fn k_con_6_attached_sidecar_is_not_ready_while_its_dials_fail() {
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &ONE_NODE).await;
        let function = fixture.function(&["--slots", "4", "--wait", "3s"]).await;
        let firewall = LoadBalancer::start(&sim, "firewall", &worker_ports(&fixture.nodes));
        let worker = Worker::start(&sim, "worker", "eu");
        let sidecar = fixture.sidecar_via(&function, &worker, &[firewall.address]);
        sidecar.attached(1).await;
        let connection = fixture.client.connect(&fixture.nodes[0]).await;
        let mut stream = open_stream(&connection, &function.headers(&[])).await;
        let status = async || sidecar.page("/readyz").await.expect("a response").0;

        firewall.set_drops_connects(true);
        assert!(
            !fixture
                .client
                .sum(&fixture.nodes[0], &function, &[])
                .await
                .is_ok()
        );

        fixture
            .wait(secs(10), "the sidecar is not ready", async || {
                status().await == 503
            })
            .await;
        assert!(sidecar.process.log().contains("no tunnel can be opened"));
        assert_echoes(&mut stream, "open tunnels continue").await;
        firewall.set_drops_connects(false);
        fixture
            .wait(secs(6), "the sidecar is ready", async || {
                status().await == 200
            })
            .await;
    });
}

/// A probe is a connection too, and must not make every control stream land on the same node.
#[test]
fn k_att_2_sidecar_attaches_to_both_nodes_behind_a_round_robin_proxy() {
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &Cluster::ONE_REGION).await;
        let function = fixture.function(&[]).await;
        let balancer = LoadBalancer::start(&sim, "balancer", &worker_ports(&fixture.nodes[..2]));
        let started = sim.elapsed();
        fixture
            .attach(
                &function,
                "worker",
                &["--nodes", &balancer.address.to_string()],
            )
            .await;
        assert!(sim.elapsed() - started < secs(3));
    });
}
