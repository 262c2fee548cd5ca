//! Tests of raw tunnels, without resumable links, which a cluster uses while one of its nodes runs 0.2.0 (K-CON-1).

use crate::workers::echo::{Echo, Protocol};
use crate::workers::fixture::{Fixture, PROMPTLY, RELAYED, UNREACHABLE, worker_ports};
use futures::future::join_all;
use pontoon_proto::id::NodeId;
use pontoon_raft::catalog::command::{Command, Node};
use pontoon_sim::{Client, Cluster, Function, Sim, millis, run, secs};

/// The entry format of 0.2.0.
const RELEASED_FORMAT: u16 = 6;

/// Starts a cluster whose catalog also lists a released node, which is down. Sidecars reach only their `--nodes`.
async fn start_mixed(sim: &Sim) -> Fixture {
    let cluster = Cluster::new(sim, &Cluster::ONE_REGION);
    cluster.set("advertise.worker", UNREACHABLE);
    let nodes = cluster.nodes();
    for node in &nodes {
        node.start();
    }
    let leader = cluster.leader("catalog").await;
    let catalog = leader.groups().expect("its groups").catalog().clone();
    let own = async || {
        catalog
            .state()
            .node_by_name(&leader.name)
            .map(|node| Node::clone(node))
    };
    let mut released = sim.until("the leader is registered", own).await;
    released.at.node = NodeId(4);
    released.name = "released".to_owned();
    released.peer = UNREACHABLE.to_owned();
    released.format = RELEASED_FORMAT;
    let proposer = catalog.clone();
    let put = async move { proposer.propose(Command::PutNode(released), secs(5)).await };
    leader
        .process()
        .spawn(put)
        .await
        .expect("no panic")
        .expect("a quorum");
    let has_format = async || (catalog.state().format() == RELEASED_FORMAT).then_some(());
    sim.until("the cluster writes format 6", has_format).await;
    for node in &nodes {
        sim.until("a node is ready", async || {
            node.is_ready().await.then_some(())
        })
        .await;
    }
    Fixture {
        sim: sim.clone(),
        nodes,
        client: Client::new(sim),
        cluster,
    }
}

#[test]
fn k_con_1_raw_tunnels_forward_each_protocol_directly_and_through_a_relay() {
    run(async |sim| {
        let f = start_mixed(&sim).await;
        for protocol in Protocol::ALL {
            for kind in [&[][..], &["--stateless"]] {
                let name = format!("{protocol:?}{}", kind.len()).to_lowercase();
                let policy = [kind, &["--slots", "4"]].concat();
                let function = Function::create(&f.cluster, &name, &policy).await;
                let worker = protocol.start_worker(&sim, &name, "eu");
                let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes[..1]));
                sidecar.attached(1).await;
                let relayed = f.total(RELAYED).await;

                let open = |node| Echo::open(&f, node, &function, protocol);
                let mut echoes = join_all(f.nodes[..2].iter().map(open)).await;
                join_all(echoes.iter_mut().map(|echo| echo.run(millis(300)))).await;

                assert!(f.total(RELAYED).await > relayed, "{name}");
                for connection in f.connects(&sidecar) {
                    assert!(!connection.first_bytes()[0].contains("X-Link"), "{name}");
                }
            }
        }
    });
}

#[test]
fn k_con_1_reset_of_a_raw_tunnel_ends_its_call_and_not_its_session() {
    run(async |sim| {
        let f = start_mixed(&sim).await;
        let function = f.function(&[]).await;
        let worker = Protocol::Grpc.start_worker(&sim, "worker", "eu");
        let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes[..1]));
        sidecar.attached(1).await;
        let mut echo = Echo::open(&f, &f.nodes[1], &function, Protocol::Grpc).await;
        let id = worker.received()[0].session.clone();

        f.tunnel(&sidecar, &id).reset();

        echo.ended().await;
        f.wait(PROMPTLY, "the worker's call ends", async || {
            worker.in_flight() == 0
        })
        .await;
        let resumed = f
            .client
            .sum(&f.nodes[1], &function, &[("nvcf-reqid", &id)])
            .await;
        assert_eq!(resumed.session(), id);
    });
}

#[test]
fn k_crd_1_slot_of_a_raw_tunnel_returns_after_its_relay_is_killed() {
    run(async |sim| {
        let f = start_mixed(&sim).await;
        let function = f.function(&["--stateless", "--slots", "1"]).await;
        let worker = Protocol::Grpc.start_worker(&sim, "worker", "eu");
        let sidecar = f.sidecar_via(&function, &worker, &worker_ports(&f.nodes[..2]));
        sidecar.attached(2).await;
        let mut echo = Echo::open(&f, &f.nodes[2], &function, Protocol::Grpc).await;
        let port = f.connects(&sidecar).last().expect("a tunnel").to();
        let relay = f.nodes.iter().find(|node| node.address("worker") == port);

        relay.expect("a relay").kill();

        echo.ended().await;
        f.wait(PROMPTLY, "the worker's call ends", async || {
            worker.in_flight() == 0
        })
        .await;
        let next = f.client.sum(&f.nodes[2], &function, &[]).await;
        assert!(next.is_ok() && next.elapsed < secs(5), "{next:?}");
    });
}
