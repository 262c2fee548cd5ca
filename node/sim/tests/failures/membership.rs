//! Tests that sessions survive, and Raft groups get the right voters, while nodes fail, join, leave and lose their disks under
//! load.

use crate::failures::groups::{self, Group, Groups, number};
use crate::failures::load::Load;
use crate::failures::setup::{SIX_NODES, Setup, assert_between};
use pontoon_sim::{Cluster, Node, Sim, run, secs};

/// The lowest `cluster.node_dead_after_ms`.
const DEAD_AFTER_MS: i64 = 10_000;

/// The smallest cluster whose groups have a learner that can replace a voter.
const FOUR_NODES: [(&str, &str); 4] = [("n1", "eu"), ("n2", "eu"), ("n3", "eu"), ("n4", "eu")];

async fn start_cluster(sim: &Sim, members: &[(&str, &str)]) -> (Cluster, Groups) {
    let cluster = Cluster::new(sim, members);
    cluster.set("cluster.node_dead_after_ms", DEAD_AFTER_MS);
    cluster.start_all().await;
    let groups = await_placement(&cluster).await;
    (cluster, groups)
}

/// Waits until the members of every group are exactly the running nodes, with as much fault tolerance as they allow.
async fn await_placement(cluster: &Cluster) -> Groups {
    let nodes = cluster.running();
    let is_placed = |group: &Group| {
        let is_tolerant = match nodes.len() {
            ..5 => group.connected && group.failure_tolerance == 1,
            _ => group.is_spread(),
        };
        is_tolerant
            && group.voters.len() + group.learners.len() == nodes.len()
            && nodes.iter().all(|node| group.has_member(&node.name))
    };
    let what = "every group is placed on the running nodes";
    groups::until(cluster, &nodes[0], what, |all| all.values().all(is_placed)).await
}

/// A node that votes in the group of `eu`. It is not the first node, which receives the admin commands.
fn voter(cluster: &Cluster, groups: &Groups) -> Node {
    cluster.node(groups["eu"].voters.last().expect("a voter"))
}

/// A cluster under load.
struct Scenario {
    setup: Setup,
    load: Load,
    initial: Groups,
}

impl Scenario {
    async fn start(sim: &Sim, members: &[(&str, &str)], worker_region: &str) -> Scenario {
        let (cluster, initial) = start_cluster(sim, members).await;
        let setup = Setup::attach(&cluster, worker_region, &["--slots", "600"]).await;
        let load = Load::start(&setup);
        load.await_progress().await;
        Scenario {
            setup,
            load,
            initial,
        }
    }

    /// Asserts that the groups recover, that no session is lost, and that resumes have failed only at the `faulty` nodes.
    async fn finish(self, faulty: &[&Node]) {
        let cluster = &self.setup.cluster;
        for (name, group) in await_placement(cluster).await {
            // A lower term would mean that the group was founded twice.
            assert!(group.term >= self.initial[&name].term, "{name}: {group:?}");
        }
        self.load.await_progress().await;
        let mut sessions = self.load.finish(faulty).await;
        for node in cluster.running().iter().step_by(2) {
            self.setup.assert_resume(node, &mut sessions).await;
        }
        groups::await_agreement(cluster).await;
    }
}

async fn assert_audited(cluster: &Cluster, entry: &str) {
    let audit = cluster.admin(&["audit", "list", "--limit", "1000"]).await;
    assert!(audit.to_string().contains(entry), "{audit}");
}

#[test]
fn s_1_leader_and_another_voter_are_killed_under_load() {
    run(async |sim| {
        let scenario = Scenario::start(&sim, &SIX_NODES, "us-west").await;
        let cluster = &scenario.setup.cluster;
        let leader = cluster.leader("us-west").await;
        let mut voters = scenario.initial["us-west"].voters.iter();
        let voter = voters.find(|name| !name.starts_with(&leader.region));
        let voter = cluster.node(voter.unwrap());

        leader.kill();
        voter.kill();
        scenario.load.await_progress().await;
        cluster.start_all().await;
        scenario.finish(&[&leader, &voter]).await;
    });
}

#[test]
fn s_8_node_joins_and_voters_move_under_load() {
    run(async |sim| {
        let scenario = Scenario::start(&sim, &SIX_NODES, "us-west").await;
        let cluster = &scenario.setup.cluster;

        cluster
            .admin(&["region", "survive", "us-west", "zone"])
            .await;
        let joining = cluster.add("us-west-3", "us-west");
        joining.set("cluster.node_dead_after_ms", DEAD_AFTER_MS);
        cluster.start_all().await;
        scenario.load.add_entry(&joining);
        let has_moved = |all: &Groups| all["us-west"].is_confined_to("us-west");
        groups::until(cluster, &joining, "the voters have moved", has_moved).await;
        assert_audited(cluster, "admit node us-west-3").await;

        cluster
            .admin(&["region", "survive", "us-west", "region"])
            .await;
        scenario.finish(&[]).await;
    });
}

#[test]
fn s_8_running_node_is_removed_under_load() {
    run(async |sim| {
        let scenario = Scenario::start(&sim, &FOUR_NODES, "eu").await;
        let cluster = &scenario.setup.cluster;
        let removed = voter(cluster, &scenario.initial);

        scenario.load.remove_entry(&removed);
        cluster
            .admin(&["node", "remove", &removed.name, "--force"])
            .await;
        let exit = async || removed.process().exit();
        let exit = sim.within(secs(30), "the removed node exits", exit).await;
        assert!(
            exit.text.contains("was removed from the cluster"),
            "{exit:?}"
        );
        assert!(exit.text.contains("empty data"), "{exit:?}");
        assert_audited(cluster, &format!("remove node {}", removed.name)).await;
        scenario.finish(&[&removed]).await;
    });
}

#[test]
fn s_8_node_loses_its_disk_under_load() {
    run(async |sim| {
        let scenario = Scenario::start(&sim, &FOUR_NODES, "eu").await;
        let cluster = &scenario.setup.cluster;
        let wiped = voter(cluster, &scenario.initial);
        let before = cluster.admin(&["node", "show", &wiped.name]).await;

        wiped.kill();
        wiped.wipe();
        scenario.load.await_progress().await;
        cluster.start_all().await;
        let after = cluster.admin(&["node", "show", &wiped.name]).await;
        assert_eq!(after["id"], before["id"]);
        assert_eq!((number(&before["life"]), number(&after["life"])), (1, 2));
        assert!(number(&after["boot"]) > number(&before["boot"]));
        assert_audited(cluster, "life 2").await;
        scenario.finish(&[&wiped]).await;
    });
}

#[test]
fn dead_node_is_replaced_in_its_groups_and_rejoins_later() {
    run(async |sim| {
        let (cluster, initial) = start_cluster(&sim, &FOUR_NODES).await;
        let dead = voter(&cluster, &initial);
        let await_status = async |status: &str| {
            let check = async || {
                let shown = cluster.admin(&["node", "show", &dead.name]).await;
                (shown["standing"] == status).then_some(())
            };
            sim.until(&format!("the node is {status}"), check).await;
        };

        dead.kill();
        let killed = sim.elapsed();
        await_status("dead").await;
        assert_between(sim.elapsed() - killed, secs(9), secs(13));
        await_placement(&cluster).await;
        // The leader that the dead node remembers must be out of date.
        let leader = cluster.leader("eu").await;
        leader.kill();
        cluster.leader("eu").await;

        cluster.start_all().await;
        await_status("member").await;
        await_placement(&cluster).await;
        groups::await_agreement(&cluster).await;
    });
}

#[test]
fn nine_nodes_have_five_voters_and_each_serves_a_session() {
    run(async |sim| {
        let more = [
            ("us-east-3", "us-east"),
            ("us-west-3", "us-west"),
            ("eu-central-3", "eu-central"),
        ];
        let setup = Setup::start(&sim, &[&SIX_NODES[..], &more].concat(), &[]).await;
        let nodes = setup.cluster.nodes();
        let mut sessions = [setup.open(&nodes[0]).await];
        for node in &nodes {
            setup.assert_resume(node, &mut sessions).await;
        }
        for group in await_placement(&setup.cluster).await.values() {
            assert_eq!((group.voters.len(), group.learners.len()), (5, 4));
        }
    });
}
