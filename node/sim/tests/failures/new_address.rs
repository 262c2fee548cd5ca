//! Tests that a node that restarts at another address under the same name, as a pod does in a rolling update, is not ready
//! until its leaders reach it (O-LIV-2).
//!
//! The simulation has no DNS cache; `node/tests/failures/new_address.rs` tests that.

use crate::failures::groups;
use crate::failures::setup::{assert_at_most, await_readiness};
use pontoon_sim::{Cluster, run, secs};

const HOST: &str = "n3.pods.test";

#[test]
fn o_liv_2_moved_node_is_not_ready_until_its_leaders_reach_it() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let moved = cluster.node("n3");
        let advertised = format!("{HOST}:{}", moved.address("peer").port());
        let members = cluster.nodes().into_iter().map(|node| {
            let peer = if node.name == moved.name {
                advertised.clone()
            } else {
                node.address("peer").to_string()
            };
            let fields = [("name", node.name), ("region", node.region), ("peer", peer)];
            toml::Table::from_iter(fields.map(|(key, value)| (key.to_owned(), value.into())))
        });
        cluster.set("cluster.members", members.collect::<Vec<_>>());
        moved.set("advertise.peer", advertised);
        sim.network().set_name(HOST, &[moved.ip()]);
        cluster.start_all().await;
        groups::await_voters(&cluster, 3).await;

        moved.kill();
        cluster.leader("catalog").await;
        cluster.leader("eu").await;
        moved.move_to_new_machine();
        moved.start();
        // It can dial the leaders, but its name still resolves to the old address.
        let mut page = String::new();
        for _ in 0..5 {
            sim.advance(secs(1)).await;
            let (status, body) = moved.page("/readyz").await.expect("a response");
            assert_eq!(status, 503, "{body}");
            page = body;
        }
        assert!(
            page.contains("the leader has not reached this node yet"),
            "{page}"
        );

        sim.network().set_name(HOST, &[moved.ip()]);
        let updated = sim.elapsed();
        await_readiness(&sim, &moved, 200).await;
        assert_at_most(sim.elapsed() - updated, secs(3));
        // The update continues with the next node, and a quorum remains.
        cluster.node("n1").kill();
        moved.admin(&["key", "create", "--kind", "viewer"]).await;
    });
}
