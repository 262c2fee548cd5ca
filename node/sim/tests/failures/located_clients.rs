//! Tests of clusters that serve DNS, and so know where a client belongs: which connections close after a region's return (C-LSN-7e),
//! and how long a drain accepts browsers (O-DRN-1h).

use crate::failures::groups;
use crate::failures::setup::{SIX_NODES, Setup};
use pontoon_sim::{Client, Cluster, Connection, Sim, run, secs};

/// A cluster with a client in each of its first two regions.
async fn start(
    sim: &Sim,
    members: &[(&str, &str)],
    notice_ms: Option<i64>,
) -> (Setup, [Client; 2]) {
    let cluster = Cluster::new(sim, members);
    let regions = [0, 1].map(|index| Cluster::THREE_REGIONS[index].1);
    let clients = regions.map(|region| Client::on_machine(sim, &format!("user-{region}"), region));
    let prefixes = clients.iter().zip(regions).map(|(client, region)| {
        (
            format!("{}/32", client.process.machine().ip()),
            region.into(),
        )
    });
    cluster
        .set("dns_service.listen", "0.0.0.0:53")
        .set("dns_service.zone", "gw.test")
        .set("dns_service.ttl_seconds", 5)
        .set("dns_service.prefixes", toml::Table::from_iter(prefixes));
    if let Some(notice_ms) = notice_ms {
        cluster.set("limits.drain_notice_ms", notice_ms);
    }
    cluster.start_all().await;
    groups::await_voters(&cluster, members.len().min(5)).await;
    let setup = Setup::attach(&cluster, members[0].1, &["--stateless", "--slots", "8"]).await;
    sim.advance(secs(100)).await;
    (setup, clients)
}

/// Calls once per second on each open connection, and returns which have closed.
async fn keep_busy<const N: usize>(
    setup: &Setup,
    connections: &[Connection; N],
    seconds: u32,
) -> [bool; N] {
    for _ in 0..seconds {
        for connection in connections.iter().filter(|one| !one.is_closed()) {
            assert!(connection.sum(&setup.headers(), 1).await.is_ok());
        }
        setup.sim.advance(secs(1)).await;
    }
    connections.each_ref().map(Connection::is_closed)
}

/// Proves C-LSN-7e.
#[test]
fn return_of_a_region_closes_no_local_connection_and_those_of_its_browsers_twice() {
    run(async |sim| {
        let (setup, [local, remote]) = start(&sim, &Cluster::THREE_REGIONS, None).await;
        let nodes = setup.cluster.nodes();
        let connect = async || {
            [
                local.connect(&nodes[0]).await,
                remote.connect(&nodes[0]).await,
                setup.client.connect(&nodes[0]).await,
            ]
        };
        nodes[1].stop().await;
        sim.advance(secs(5)).await;
        let from_absence = connect().await;
        nodes[1].start();
        assert_eq!(
            keep_busy(&setup, &from_absence, 35).await,
            [false, true, true]
        );
        let from_caches = connect().await;
        assert_eq!(keep_busy(&setup, &from_caches, 25).await, [false; 3]);
        assert_eq!(
            keep_busy(&setup, &from_caches, 35).await,
            [false, true, false]
        );
        assert_eq!(keep_busy(&setup, &connect().await, 100).await, [false; 3]);
    });
}

/// Proves O-DRN-1h.
#[test]
fn operators_drain_accepts_clients_a_minute_longer_if_they_move_to_another_region() {
    for (members, deadline, notice_ms, is_extended) in [
        (&Cluster::THREE_REGIONS[..], Some("10m"), None, true),
        (&Cluster::THREE_REGIONS, Some("2m"), None, false),
        (&Cluster::THREE_REGIONS, Some("10m"), Some(5_000), false),
        (&Cluster::THREE_REGIONS, None, None, false),
        (&SIX_NODES, Some("10m"), None, false),
    ] {
        run(async |sim| {
            let (setup, _) = start(&sim, members, notice_ms).await;
            let node = &setup.cluster.nodes()[1];
            match deadline {
                Some(deadline) => drop(
                    node.admin(&["node", "drain", &node.name, "--deadline", deadline])
                        .await,
                ),
                None => node.process().terminate(),
            }
            let serves = async || match setup.client.try_connect(node.address("client")).await {
                Ok(connection) => connection.sum(&setup.headers(), 1).await.is_ok(),
                Err(_) => false,
            };
            for (pause, expected) in [(3, true), (12, is_extended), (48, is_extended), (12, false)]
            {
                sim.advance(secs(pause)).await;
                assert_eq!(
                    serves().await,
                    expected,
                    "{deadline:?}, {notice_ms:?}, {pause}"
                );
            }
        });
    }
}
