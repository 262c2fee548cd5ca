//! Tests of clusters in which two nodes can't reach each other. `pontoon-chaos sim --detours` checks calls under random cuts.

use pontoon_sim::{Cluster, Firewall, Node, Sim, millis, run, secs};

const FOUR: [(&str, &str); 4] = [("n1", "a"), ("n2", "b"), ("n3", "c"), ("n4", "d")];

async fn health(node: &Node) -> String {
    node.command(&["cluster", "health"])
        .await
        .unwrap_or_else(|error| error.output)
}

async fn await_health(sim: &Sim, node: &Node, within: u64, text: &str) -> String {
    let check = async || match health(node).await {
        report if report.contains(text) => Ok(report),
        report => Err(report),
    };
    sim.retry(secs(within), text, check).await
}

/// Proves O-DET-1b.
#[test]
fn o_det_1_detour_takes_the_shortest_path_and_leaves_a_draining_node() {
    run(async |sim| {
        sim.network().set_latency("a", "c", millis(30));
        let nodes = Cluster::start(&sim, &FOUR).await.nodes();
        sim.network().partition(&[nodes[0].ip()], &[nodes[1].ip()]);
        let warning = format!(
            "warning: node n1 reaches n2 only through n4: cannot connect to {}",
            nodes[1].address("peer")
        );
        await_health(&sim, &nodes[2], 15, &warning).await;
        await_health(&sim, &nodes[0], 5, "healthy").await;

        let began = sim.elapsed();
        nodes[2].admin(&["node", "drain", "n4", "--wait"]).await;
        assert!(sim.elapsed() - began < secs(10));
        await_health(&sim, &nodes[2], 5, "n1 reaches n2 only through n3").await;
        nodes[3].stop().await;
        nodes[0].admin(&["node", "drain", "n2", "--force"]).await;
    });
}

#[test]
fn o_det_1_link_that_drops_large_packets_gets_a_detour_and_keeps_it() {
    run(async |sim| {
        let nodes = Cluster::start(&sim, &Cluster::ONE_REGION).await.nodes();
        sim.network()
            .drop_large_packets(nodes[1].ip(), nodes[0].ip());
        for warning in [
            "n1 reaches n2 only through n3",
            "n2 reaches n1 only through n3",
        ] {
            await_health(&sim, &nodes[2], 15, warning).await;
        }
        sim.advance(secs(120)).await;
        assert!(!sim.log().contains("direct connection to a peer restored"));
    });
}

#[test]
fn o_det_2_raft_leaves_a_detour_after_healing() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let nodes = cluster.nodes();
        let leader = cluster.leader("catalog").await;
        let [follower, via] = [0, 1].map(|nth| {
            nodes
                .iter()
                .filter(|node| node.name != leader.name)
                .nth(nth)
                .expect("a node")
        });
        let carried = || {
            let open = sim.network().connections().into_iter();
            open.filter(|one| {
                one.is_healthy() && one.client() == via.name && one.to() == follower.address("peer")
            })
            .count()
        };
        let own = carried();
        sim.network().partition(&[leader.ip()], &[follower.ip()]);
        await_health(&sim, via, 15, "only through").await;
        sim.advance(secs(5)).await;
        assert!(carried() > own);
        sim.network().heal();
        sim.within(secs(60), "no detour is left", async || {
            (carried() <= own).then_some(())
        })
        .await;
        assert_eq!(cluster.leader("catalog").await.name, leader.name);
    });
}

#[test]
fn o_det_1_each_connection_of_a_detour_is_dialed_again() {
    run(async |sim| {
        let nodes = Cluster::start(&sim, &Cluster::ONE_REGION).await.nodes();
        sim.network().partition(&[nodes[0].ip()], &[nodes[1].ip()]);
        await_health(&sim, &nodes[2], 15, "n1 reaches n2 only through n3").await;
        // That request uses another connection than the pings, which keep working.
        for _ in 0..3 {
            sim.retry(secs(5), "n1 reaches n2", async || {
                nodes[0].try_admin(&["node", "undrain", "n2"]).await
            })
            .await;
            let mut connections = sim.network().connections().into_iter();
            let newest = connections.rfind(|one| {
                one.is_healthy() && one.client() == "n3" && one.to() == nodes[1].address("peer")
            });
            newest.expect("a detour").reset();
            sim.advance(millis(100)).await;
        }
    });
}

#[test]
fn o_det_3_restart_of_a_node_causes_no_detour() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let node = cluster.node("n1");
        for pause in [10, 400, 1_300, 2_600, 6_000] {
            node.power_off();
            sim.advance(millis(pause)).await;
            cluster.start_all().await;
            node.kill();
            sim.advance(millis(pause)).await;
            cluster.start_all().await;
        }
        assert!(!sim.log().contains("using a detour"));
    });
}

#[test]
fn o_det_4_leader_that_accepts_no_connections_transfers_leadership() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        cluster.admin(&["cluster", "autopilot", "pause"]).await;
        let leader = cluster.leader("catalog").await;
        let port = leader.address("peer");
        sim.network().set_firewall(None, port, Firewall::Drop);
        for connection in sim.network().connections() {
            if connection.to() == port {
                connection.drop_silently();
            }
        }
        sim.advance(secs(15)).await;
        for node in cluster.nodes().iter().filter(|one| one.name != leader.name) {
            node.admin(&["tenant", "create", &node.name]).await;
            let report = health(node).await;
            assert!(
                report.contains(&leader.name) && !report.contains("no quorum"),
                "{report}"
            );
            let audit = node.admin(&["audit", "list"]).await.to_string();
            let successor = &cluster.leader("catalog").await.name;
            assert!(
                audit.contains(&format!("catalog: {successor} shall lead")),
                "{audit}"
            );
        }
    });
}

/// Proves O-WRN-2b.
#[test]
fn o_wrn_2_live_group_is_not_recovered_from_a_node_that_cannot_reach_its_leader() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &FOUR).await;
        let nodes = cluster.nodes();
        cluster.admin(&["region", "survive", "d", "zone"]).await;
        let has_one_voter = async || {
            (cluster.admin(&["group", "show", "d"]).await["voters"] == serde_json::json!(["n4"]))
                .then_some(())
        };
        sim.until("only n4 votes", has_one_voter).await;
        // A chain: n4 is three dials away from n1.
        for (one, other) in [(0, 2), (0, 3), (1, 3)] {
            sim.network()
                .partition(&[nodes[one].ip()], &[nodes[other].ip()]);
        }
        sim.advance(secs(20)).await;
        for (asked, text) in [
            (0, "the queried node can't reach the leader of group d"),
            (2, "node n1 can't reach the leader of group d"),
        ] {
            let report = await_health(&sim, &nodes[asked], 5, text).await;
            assert!(!report.contains("recover"), "{report}");
        }
        await_health(&sim, &nodes[2], 5, "node n1 can't reach n4").await;
        for mode in [&["--dry-run"][..], &[]] {
            let command = [
                &["region", "recover", "d", "--seed", "n1", "--accept-loss"],
                mode,
            ]
            .concat();
            let error = nodes[0].try_admin(&command).await.expect_err("a rejection");
            assert!(
                error.text.contains("has a quorum in the group of region d"),
                "{}",
                error.text
            );
        }
    });
}

#[test]
fn o_wrn_2_health_reports_a_firewall_between_the_only_two_nodes_at_both() {
    run(async |sim| {
        let nodes = Cluster::start(&sim, &[("n1", "a"), ("n2", "a")])
            .await
            .nodes();
        let port = nodes[0].address("peer");
        sim.network()
            .set_firewall(Some(nodes[1].ip()), port, Firewall::Reject);
        sim.network()
            .connections()
            .iter()
            .filter(|one| one.to() == port)
            .for_each(|one| one.reset());
        await_health(&sim, &nodes[0], 10, "node n2 can't reach n1").await;
        await_health(&sim, &nodes[1], 10, "node n1 is not reachable").await;
    });
}
