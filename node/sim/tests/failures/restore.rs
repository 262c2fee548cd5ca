//! Tests that running sidecars serve calls again after a backup is restored into a new cluster with the same configuration
//! (H-42).

use crate::failures::setup::{NOT_FOUND, Setup, await_readiness};
use pontoon_sim::{Client, Cluster, Function, Node, Sidecar, Sim, Worker, millis, run, secs};
use tonic::Code;

const ONE_NODE: [(&str, &str); 1] = [("n1", "eu")];

/// The sessions before the restore. They raise the slot's fence far above the log index of a new cluster.
const SESSIONS: usize = 40;

/// Exports the catalog, restarts the node with an empty disk, and imports the catalog as soon as the node is ready.
async fn restore(sim: &Sim, node: &Node) {
    let path = sim.directory().join("export.json");
    let path = path.to_str().expect("a printable path");
    node.command(&["cluster", "export", path])
        .await
        .expect("the export succeeds");
    node.kill();
    node.wipe();
    node.start();
    await_readiness(sim, node, 200).await;
    node.command(&["cluster", "import", path])
        .await
        .expect("the import succeeds");
}

/// Proves K-ATT-5b.
#[test]
fn h_42_k_att_5_running_sidecar_serves_sessions_of_a_restored_cluster() {
    run(async |sim| {
        let setup = Setup::start(&sim, &ONE_NODE, &["--slots", "1", "--wait", "8s"]).await;
        let node = &setup.cluster.node("n1");
        let sidecar = &setup.sidecar;
        let mut last = String::new();
        for _ in 0..SESSIONS {
            if !last.is_empty() {
                node.admin(&["session", "end", &last]).await;
            }
            last = setup.open(node).await.id;
        }
        let worker = sidecar.listed().await.unwrap();
        let before = node.admin(&["cluster", "show"]).await;

        restore(&sim, node).await;
        sidecar.attached(1).await;
        assert_ne!(sidecar.listed().await.unwrap()["id"], worker["id"]);
        let ended = sidecar.worker.ended();
        assert!(ended.iter().any(|(id, _)| *id == last), "{ended:?}");
        setup.open(node).await;
        let lost = setup.call(node, &last).await;
        lost.assert_error(Code::NotFound, NOT_FOUND);
        let after = node.admin(&["cluster", "show"]).await;
        assert_eq!(after["id"], before["id"]);
        assert_ne!(after["incarnation"], before["incarnation"]);
    });
}

#[test]
fn h_42_k_att_5_running_sidecar_serves_stateless_calls_of_a_restored_cluster() {
    run(async |sim| {
        let setup = Setup::start(&sim, &ONE_NODE, &["--stateless"]).await;
        let node = &setup.cluster.node("n1");
        let call = async || setup.client.sum(node, &setup.function, &[]).await;
        assert_eq!(call().await.worker(), "worker");

        restore(&sim, node).await;
        setup.sidecar.attached(1).await;
        assert_eq!(call().await.worker(), "worker");
    });
}

#[test]
fn new_cluster_accepts_an_import_as_soon_as_it_is_ready() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &ONE_NODE).await;
        // A stateless version needs a newer format than the one that a cluster is founded with.
        let function = Function::create(&cluster, "web", &["--stateless"]).await;
        restore(&sim, &cluster.node("n1")).await;
        Sidecar::attach(&cluster, &function, "web", "eu", &[]).await;
    });
}

/// Restores three stopped nodes' catalog into a new cluster. Returns that, with a sidecar that knows both, and the old nodes.
async fn restore_elsewhere(sim: &Sim, policy: &[&str]) -> (Setup, Vec<Node>) {
    let old = Cluster::start(sim, &[("old-1", "eu"), ("old-2", "eu"), ("old-3", "eu")]).await;
    let function = Function::create(&old, "sums", policy).await;
    let path = sim.directory().join("export.json");
    let path = path.to_str().expect("a printable path");
    old.admin(&["cluster", "export", path]).await;
    sim.advance(secs(2)).await;
    old.nodes().iter().for_each(Node::kill);

    let cluster = Cluster::start(sim, &ONE_NODE).await;
    cluster.admin(&["cluster", "import", path]).await;
    let nodes =
        [cluster.node("n1"), old.node("old-1")].map(|node| node.address("worker").to_string());
    let worker = Worker::start(sim, "worker", "eu");
    let sidecar = Sidecar::start(&cluster, &function, &worker, &["--nodes", &nodes.join(",")]);
    sidecar.attached(1).await;
    let setup = Setup {
        sim: sim.clone(),
        client: Client::new(sim),
        cluster,
        function,
        sidecar,
    };
    (setup, old.nodes())
}

/// Proves K-ATT-5c.
#[test]
fn h_42_k_att_5_old_node_without_a_quorum_ends_no_session_of_a_restored_cluster() {
    run(async |sim| {
        let (setup, old) = restore_elsewhere(&sim, &["--protect", "5m"]).await;
        let node = &setup.cluster.node("n1");
        let mut sessions = [setup.open(node).await];
        old[0].start();
        sim.advance(secs(70)).await;
        setup.assert_resume(node, &mut sessions).await;
        let log = setup.sidecar.process.log();
        assert!(log.contains("node old-1 has no quorum"), "{log}");
    });
}

/// Proves K-ATT-5d.
#[test]
fn h_42_k_att_5_sidecar_between_two_clusters_backs_off_and_names_the_node() {
    run(async |sim| {
        let (setup, old) = restore_elsewhere(&sim, &["--protect", "5m"]).await;
        // A new id would be accepted by both clusters if it reached them at the same time.
        sim.network().set_delay(old[0].ip(), millis(40));
        for node in &old {
            node.start();
        }
        sim.advance(secs(70)).await;
        let starts = setup
            .sidecar
            .metric("pontoon_sidecar_worker_lives_total")
            .await;
        assert!((3.0..=15.0).contains(&starts), "{starts}");
        let log = setup.sidecar.process.log();
        assert!(log.contains("rejected its id: node old-"), "{log}");

        old.iter().for_each(Node::kill);
        sim.advance(secs(15)).await;
        setup.open(&setup.cluster.node("n1")).await;
    });
}

/// Proves K-ATT-5c.
#[test]
fn h_42_k_att_5_stateless_worker_does_not_adopt_the_incarnation_of_a_node_without_a_quorum() {
    run(async |sim| {
        let (setup, old) = restore_elsewhere(&sim, &["--stateless"]).await;
        let node = &setup.cluster.node("n1");
        old[0].start();
        // The worker's next id reaches only the old node at first.
        node.kill();
        setup.sidecar.worker.restart();
        sim.advance(secs(20)).await;
        let ids = async || {
            setup
                .sidecar
                .metric("pontoon_sidecar_worker_lives_total")
                .await
        };
        let before = ids().await;
        assert!(setup.sidecar.process.log().contains("old-1"));
        node.start();
        sim.advance(secs(30)).await;
        assert!(setup.client.sum(node, &setup.function, &[]).await.is_ok());
        assert_eq!(ids().await, before);
    });
}
