//! Tests of a worker that the nodes have declared lost and that attaches again under a new id (K-ATT-5), of one whose key
//! is revoked while its directory has no quorum (K-ATT-4), and of one whose region does not exist yet (K-ATT-11).

use crate::workers::fixture::{Fixture, ONE_NODE, PROMPTLY, worker_ports};
use crate::workers::load_balancer::LoadBalancer;
use crate::workers::server::GatedServer;
use pontoon_sim::{Cluster, Sidecar, Worker, millis, run, secs};
use tonic::Code;

#[test]
fn k_att_5_lost_worker_reports_its_sessions_before_it_attaches_under_a_new_id() {
    const HELD_END: &str = "/held/ended";
    run(async |sim| {
        let fixture = Fixture::unreachable(&sim, &ONE_NODE).await;
        let node = &fixture.nodes[0];
        let function = fixture.function(&["--slots", "4"]).await;
        let mut uplink = LoadBalancer::start(&sim, "uplink", &worker_ports(&fixture.nodes));
        let worker = Worker::start(&sim, "worker", "eu");
        let ends = GatedServer::start(&worker, "127.0.0.1:8002");
        let port = uplink.address.to_string();
        let url = format!("http://127.0.0.1:8002{HELD_END}");
        let sidecar = Sidecar::start(
            &fixture.cluster,
            &function,
            &worker,
            &["--nodes", &port, "--on-end", &url],
        );
        let before = fixture.await_worker(&sidecar, "ready", PROMPTLY).await;
        let mut sessions = Vec::new();
        for _ in 0..3 {
            sessions.push(fixture.open(node, &function).await.1);
        }

        uplink.process.kill();
        fixture
            .wait(secs(10), "the worker is lost", async || {
                sidecar.listed().await.is_none()
            })
            .await;
        node.admin(&["worker", "evict", "worker"]).await;
        uplink.restart();
        fixture
            .wait(secs(3), "all sessions are reported", async || {
                ends.count(HELD_END) == 3
            })
            .await;
        // The timeout of a report is 5 s.
        sim.advance(secs(4)).await;
        assert_eq!(sidecar.listed().await, None);
        ends.release(HELD_END);
        assert_ne!(
            fixture.await_worker(&sidecar, "ready", PROMPTLY).await,
            before
        );

        let reports = ends.bodies(HELD_END).concat();
        for id in &sessions {
            assert_eq!(reports.matches(id).count(), 1, "{reports}");
            fixture.assert_not_found(&function, id).await;
        }
        fixture.open(node, &function).await;
    });
}

#[test]
fn k_att_4_worker_with_a_revoked_key_gets_no_calls_while_its_directory_has_no_quorum() {
    run(async |sim| {
        // The directory of `west` has one voter, and the catalog tolerates its loss.
        let cluster = Cluster::new(&sim, &[("e1", "east"), ("e2", "east"), ("w1", "west")]);
        cluster.set("cluster.survive", "zone");
        let fixture = Fixture::of(cluster).await;
        let entry = &fixture.nodes[0];
        let voter = &fixture.nodes[2];
        let revoked = fixture
            .function(&["--stateless", "--slots", "2", "--wait", "1s"])
            .await;
        let valid = revoked
            .add_version(&fixture.cluster, &["--stateless", "--slots", "2"])
            .await;
        let mut workers = Vec::new();
        for (function, name) in [(&revoked, "revoked"), (&valid, "valid")] {
            let sidecar = Sidecar::attach(&fixture.cluster, function, name, "west", &[]).await;
            assert_eq!(
                fixture.client.sum(entry, function, &[]).await.worker(),
                name
            );
            workers.push(sidecar.worker);
        }

        voter.kill();
        let has_quorum = || {
            let groups = entry.groups().expect("a running node");
            let region = groups
                .catalog()
                .state()
                .region_by_name("west")
                .expect("a region")
                .number;
            groups.region(region).expect("a replica").connected()
        };
        fixture
            .wait(secs(10), "the directory loses its quorum", async || {
                !has_quorum()
            })
            .await;
        fixture.cluster.leader("catalog").await;
        assert_eq!(
            fixture.client.sum(entry, &revoked, &[]).await.worker(),
            "revoked"
        );

        entry
            .admin(&["key", "revoke", &revoked.worker_key_id])
            .await;
        // A node refreshes its list of workers every 250 ms.
        sim.advance(millis(500)).await;
        for node in &fixture.nodes[..2] {
            let rejected = fixture.client.sum(node, &revoked, &[]).await;
            assert!(
                [Code::DeadlineExceeded, Code::Unavailable].contains(&rejected.code),
                "{rejected:?}"
            );
            assert_eq!(
                fixture.client.sum(node, &valid, &[]).await.worker(),
                "valid"
            );
        }
        assert_eq!(workers[0].received().len(), 2);
        assert!(!has_quorum());
    });
}

#[test]
fn k_att_11_sidecar_attaches_when_its_region_is_created() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("a-1", "a")]).await;
        let function = fixture.function(&[]).await;
        let worker = Worker::start(&sim, "early", "b");
        let sidecar = Sidecar::start(&fixture.cluster, &function, &worker, &[]);
        sim.advance(secs(60)).await;
        assert_eq!(
            sidecar.process.log().matches("there is no region").count(),
            1
        );

        let node = fixture.cluster.add("b-1", "b");
        node.start();
        sidecar.attached(1).await;
        assert_eq!(
            fixture
                .client
                .sum(&fixture.nodes[0], &function, &[])
                .await
                .worker(),
            "early"
        );
    });
}
