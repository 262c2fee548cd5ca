//! Tests of bootstrap: a cluster is created exactly once, and only with all its initial members.

use crate::admin::support::{
    assert_contains, await_equal_replicas, await_groups, await_log, rows, set_members, text,
};
use pontoon_net::socket::TcpListener;
use pontoon_sim::{Cluster, Node, run, secs};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use tokio::time::timeout;

/// Checks that the three initial members form one cluster, and that it stays the same one.
#[derive(Default)]
struct SameCluster {
    ids: BTreeSet<String>,
    /// By group. A term that decreases means that the group was created twice.
    terms: BTreeMap<String, u64>,
}

impl SameCluster {
    /// Starts the nodes that are not running, and waits until all three vote in every group.
    async fn start_and_check(&mut self, cluster: &Cluster) {
        cluster.start_all().await;
        let sim = cluster.sim();
        let nodes = cluster.nodes();
        let is_complete = |group: &Value| {
            group["connected"] == true
                && rows(&group["voters"]).len() == 3
                && rows(&group["learners"]).is_empty()
        };
        for node in &nodes {
            for group in await_groups(sim, node, "three voters", is_complete).await {
                let term = group["term"].as_u64().expect("a number");
                let before = self.terms.insert(text(&group["name"]).into(), term);
                assert!(Some(term) >= before, "{group} after term {before:?}");
            }
            self.ids
                .insert(text(&node.admin(&["cluster", "show"]).await["id"]).into());
        }
        await_equal_replicas(sim, &nodes).await;
        assert_eq!(self.ids.len(), 1, "{:?}", self.ids);
    }
}

/// Asserts that the nodes are running, but have no node number and therefore no Raft log.
#[track_caller]
fn assert_not_bootstrapped(nodes: &[Node]) {
    for node in nodes {
        assert!(
            node.is_running() && node.groups().is_none(),
            "{}",
            node.name
        );
        assert!(
            !node.log().contains("node number assigned"),
            "{}",
            node.name
        );
    }
}

async fn life(cluster: &Cluster, node: &Node) -> Option<u64> {
    cluster.admin(&["node", "show", &node.name]).await["life"].as_u64()
}

#[test]
fn h_2_bootstrap_waits_for_all_initial_members() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let started = &cluster.nodes()[..2];
        for process in [started[0].start(), started[1].start()] {
            let line = await_log(&sim, &process, &["first boot", "not reached yet"]).await;
            let (_, missing) = line.split_once("not reached yet:").expect("a list");
            let named = ["n1 (", "n2 (", "n3 ("].map(|name| missing.contains(name));
            assert_eq!(named, [false, false, true], "{line}");
        }
        sim.advance(secs(60)).await;
        assert_not_bootstrapped(started);
        SameCluster::default().start_and_check(&cluster).await;
    });
}

#[test]
fn h_2_disk_lost_before_bootstrap_is_detected() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::THREE_REGIONS);
        let nodes = cluster.nodes();
        for process in [nodes[0].start(), nodes[1].start()] {
            await_log(&sim, &process, &["first boot", "not reached yet"]).await;
        }
        nodes[1].kill();
        nodes[1].wipe();
        let process = nodes[1].start();
        await_log(
            &sim,
            &process,
            &["name was previously used with another data directory"],
        )
        .await;
        await_log(&sim, &process, &["waiting to be admitted"]).await;
        assert_not_bootstrapped(&nodes[..2]);

        SameCluster::default().start_and_check(&cluster).await;
        for (node, expected) in nodes.iter().zip([1, 2, 1]) {
            assert_eq!(life(&cluster, node).await, Some(expected), "{}", node.name);
        }
    });
}

#[test]
fn h_2_initial_member_with_empty_disk_rejoins() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::THREE_REGIONS);
        let mut same = SameCluster::default();
        same.start_and_check(&cluster).await;
        let tenant = cluster.admin(&["tenant", "create", "before"]).await;
        for node in cluster.nodes() {
            node.kill();
            node.wipe();
            same.start_and_check(&cluster).await;
            assert_eq!(life(&cluster, &node).await, Some(2));
            assert_eq!(node.admin(&["tenant", "list"]).await[0]["id"], tenant["id"]);
        }
    });
}

#[test]
fn h_2_different_member_list_is_another_cluster() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let other = Cluster::new(&sim, &[("n4", "eu")]).node("n4");
        set_members(
            &other,
            &[other.clone(), cluster.node("n1"), cluster.node("n2")],
        );
        let process = other.start();
        await_log(&sim, &process, &["not reached yet", "n1", "n2"]).await;
        await_log(
            &sim,
            &process,
            &["another cluster", "join token", "initial members"],
        )
        .await;
        assert_not_bootstrapped(&[other]);
    });
}

#[test]
fn o_liv_1_node_is_live_but_not_ready_before_bootstrap() {
    run(async |sim| {
        let node = Cluster::new(&sim, &Cluster::ONE_REGION).node("n1");
        await_log(&sim, &node.start(), &["first boot", "not reached yet"]).await;
        assert_eq!(node.page("/livez").await.expect("a response").0, 200);
        let (status, page) = node.page("/readyz").await.expect("a response");
        assert_eq!(status, 503, "{page}");
        assert_contains(&page, &["why_not"]);
    });
}

#[test]
fn wrong_join_token_at_first_start_can_be_corrected() {
    const TOKEN: &str = "the join token of this cluster";
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let nodes = cluster.nodes();
        for (node, token) in nodes
            .iter()
            .zip([TOKEN, TOKEN, "the token of another cluster"])
        {
            node.set_join_tokens(token, None);
            node.start();
        }
        await_log(&sim, &nodes[0].process(), &["n3", "another cluster"]).await;
        nodes[2].kill();
        nodes[2].set_join_tokens(TOKEN, None);
        SameCluster::default().start_and_check(&cluster).await;
    });
}

#[test]
fn byte_order_mark_in_join_token_is_ignored() {
    const TOKEN: &str = "the join token of this cluster";
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let nodes = cluster.nodes();
        let marked = format!("\u{feff}{TOKEN}\r\n");
        for (node, token) in nodes.iter().zip([TOKEN, &marked, TOKEN]) {
            node.set_join_tokens(token, None);
        }
        let mut same = SameCluster::default();
        same.start_and_check(&cluster).await;
        nodes.iter().for_each(Node::kill);
        same.start_and_check(&cluster).await;
    });
}

#[test]
fn initial_members_reconnect_after_all_addresses_change() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        let nodes = cluster.nodes();
        let mut same = SameCluster::default();
        same.start_and_check(&cluster).await;
        // A node stores its commit index with the next entry. Without one, it would restart with a catalog that lacks the addresses.
        cluster.admin(&["tenant", "create", "acme"]).await;
        let old_machine = nodes[1].machine();
        let old_address = nodes[1].address("peer");
        for node in &nodes {
            node.kill();
            node.move_to_new_machine();
        }
        nodes.iter().for_each(|node| set_members(node, &nodes));

        let observer = old_machine.process("observer");
        let listener = observer
            .host()
            .enter(|| TcpListener::bind(old_address))
            .expect("a free port");
        nodes[0].start();
        let dialed = timeout(secs(30), listener.accept()).await;
        dialed
            .expect("n1 dials the address in its catalog")
            .expect("a connection");
        observer.kill();
        sim.advance(secs(30)).await;
        same.start_and_check(&cluster).await;
    });
}
