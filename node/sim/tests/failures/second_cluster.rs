//! Tests that no second cluster survives if the only initial member (the founder) of a grown cluster loses its disk (H-41).
//! Also tests joining through seed addresses without the founder (O-JOI-1), and health warnings about the nodes' settings
//! (O-WRN-1).

use crate::failures::groups;
use crate::failures::setup::{await_readiness, block_peer_port, sorted_column, text};
use pontoon_sim::{Cluster, Node, Sim, run, secs};
use serde_json::{Value, json};
use std::fs;

/// A cluster that `n1` has founded and two nodes have joined. It has the tenant `acme`.
struct Grown {
    cluster: Cluster,
    founder: Node,
    joined: Node,
    incarnation: Value,
}

impl Grown {
    async fn start(sim: &Sim) -> Grown {
        let cluster = Cluster::start(sim, &[("n1", "eu")]).await;
        let founder = cluster.node("n1");
        assert_eq!(
            warning(sim, &founder).await,
            None,
            "a single node is no risk"
        );
        let [joined, _] = ["n2", "n3"].map(|name| cluster.add(name, "eu"));
        cluster.start_all().await;
        groups::await_voters(&cluster, 3).await;
        joined.admin(&["tenant", "create", "acme"]).await;
        Grown {
            incarnation: joined.admin(&["cluster", "show"]).await["incarnation"].clone(),
            cluster,
            founder,
            joined,
        }
    }

    /// Kills the founder, wipes its disk, and blocks its peer port.
    fn lose_disk(&self) {
        block_peer_port(self.cluster.sim(), &self.founder);
        self.founder.kill();
        self.founder.wipe();
    }

    /// Asserts that the founder becomes a voter of the first cluster again, and that every node has these tenants.
    async fn assert_rejoined(&self, expected: &[&str]) {
        self.cluster.settle().await;
        let is_tolerant = |all: &groups::Groups| all.values().all(|one| one.failure_tolerance == 1);
        groups::until(&self.cluster, &self.founder, "three voters", is_tolerant).await;
        groups::await_agreement(&self.cluster).await;
        for node in self.cluster.nodes() {
            assert_eq!(node.process().exit(), None);
            assert_eq!(tenants(&node).await, expected);
            let shown = node.admin(&["cluster", "show"]).await;
            assert_eq!(shown["incarnation"], self.incarnation);
        }
    }

    /// Waits until the founder exits with code 1, and returns its error message.
    async fn founder_error(&self) -> String {
        let sim = self.cluster.sim();
        let exit = async || self.founder.process().exit();
        let exit = sim.within(secs(10), "the founder exits", exit).await;
        assert_eq!(exit.code, 1, "{exit:?}");
        exit.text
    }
}

async fn tenants(node: &Node) -> Vec<String> {
    sorted_column(&node.admin(&["tenant", "list"]).await, "name")
}

/// Waits until `cluster health` exits with 0, and returns its first warning.
async fn warning(sim: &Sim, node: &Node) -> Option<Value> {
    let health = async || node.try_admin(&["cluster", "health"]).await;
    let health = sim.retry(secs(30), "the cluster is healthy", health).await;
    health["warnings"].get(0).cloned()
}

#[test]
fn h_41_o_wrn_1_health_warns_until_the_founder_has_bootstrap_disabled() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        let node = &grown.joined;
        let warning = sim
            .until("a warning", async || warning(&sim, node).await)
            .await;
        assert!(text(&warning["what"]).contains("node n1"), "{warning}");
        assert!(
            text(&warning["cure"]).contains("bootstrap = false"),
            "{warning}"
        );
        let printed = node.command(&["cluster", "health"]).await.unwrap();
        assert!(printed.contains("warning: node n1"), "{printed}");
        let strict = ["cluster", "health", "--strict"];
        let failure = node.try_admin(&strict).await.unwrap_err();
        let report: Value = serde_json::from_str(&failure.output).unwrap();
        assert_eq!(report["warnings"], json!([warning]));

        // The setting does not affect an ordinary restart.
        grown.founder.kill();
        grown.founder.set("cluster.bootstrap", false).start();
        grown.assert_rejoined(&["acme"]).await;
        let is_healthy = async || node.try_admin(&strict).await;
        sim.retry(secs(10), "no warning is left", is_healthy).await;
    });
}

#[test]
fn h_41_wiped_founder_with_bootstrap_disabled_rejoins() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        let founder = &grown.founder;
        grown.lose_disk();
        founder.set("cluster.bootstrap", false).start();
        sim.advance(secs(6)).await;
        assert!(founder.log().contains("cluster.bootstrap is false"));
        assert_eq!(founder.page("/readyz").await.unwrap().0, 503);
        grown.joined.admin(&["tenant", "create", "meanwhile"]).await;

        sim.network().heal();
        grown.assert_rejoined(&["acme", "meanwhile"]).await;
        founder.kill();
        founder.start();
        grown.assert_rejoined(&["acme", "meanwhile"]).await;
    });
}

#[test]
fn h_41_second_cluster_stops_permanently_and_its_writes_can_be_imported() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        let founder = &grown.founder;
        grown.lose_disk();
        founder.start();
        await_readiness(&sim, founder, 200).await;
        founder.admin(&["tenant", "create", "stray"]).await;
        assert_eq!(tenants(founder).await, ["stray"]);

        sim.network().heal();
        let error = grown.founder_error().await;
        assert!(error.contains("second-cluster.json"), "{error}");
        // It stays stopped even if no peer reaches it.
        block_peer_port(&sim, founder);
        founder.start();
        let error = grown.founder_error().await;
        assert!(
            error.contains("has bootstrapped a second cluster"),
            "{error}"
        );

        // The steps that the error message gives.
        let saved = sim.directory().join("second-cluster.json");
        fs::rename(founder.directory().join("second-cluster.json"), &saved).unwrap();
        founder.wipe();
        sim.network().heal();
        founder.set("cluster.bootstrap", false).start();
        grown.assert_rejoined(&["acme"]).await;
        let import = ["cluster", "import", saved.to_str().unwrap()];
        founder.command(&import).await.unwrap();
        grown.assert_rejoined(&["acme", "stray"]).await;
    });
}

#[test]
fn h_41_second_cluster_stops_if_peers_reach_it_from_its_start() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        grown.lose_disk();
        sim.network().heal();
        grown.founder.start();
        let error = grown.founder_error().await;
        assert!(
            error.contains("has bootstrapped a second cluster"),
            "{error}"
        );

        grown.founder.wipe();
        grown.founder.set("cluster.bootstrap", false).start();
        grown.assert_rejoined(&["acme"]).await;
    });
}

/// The value of `cluster.seeds` that names one node.
fn seeds(node: &Node) -> toml::Value {
    let entry = [
        ("name", node.name.clone()),
        ("peer", node.address("peer").to_string()),
    ];
    vec![toml::Value::Table(
        entry
            .into_iter()
            .map(|(key, value)| (key.to_owned(), value.into()))
            .collect(),
    )]
    .into()
}

#[test]
fn o_joi_1_founder_is_replaced_at_a_new_address_through_a_seed() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        grown.founder.kill();
        grown.founder.wipe();
        grown.founder.move_to_new_machine();
        grown
            .founder
            .set("cluster.seeds", seeds(&grown.joined))
            .start();
        grown.assert_rejoined(&["acme"]).await;
    });
}

#[test]
fn o_joi_1_node_joins_through_a_seed_after_the_founder_was_removed() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        grown.lose_disk();
        let remove = async || {
            grown
                .joined
                .try_admin(&["node", "remove", "n1", "--force"])
                .await
        };
        sim.retry(secs(30), "the founder is removed", remove).await;
        let new = grown.cluster.add("n4", "eu");
        new.set("cluster.seeds", seeds(&grown.joined)).start();
        let is_tolerant = |all: &groups::Groups| {
            all.values()
                .all(|one| one.failure_tolerance == 1 && one.voters.contains(&new.name))
        };
        groups::until(
            &grown.cluster,
            &grown.joined,
            "the new node votes",
            is_tolerant,
        )
        .await;
        await_readiness(&sim, &new, 200).await;
        assert_eq!(tenants(&new).await, ["acme"]);
    });
}

/// Proves O-WRN-1d.
#[test]
fn o_wrn_1_health_names_settings_that_differ() {
    run(async |sim| {
        let cluster = Cluster::new(&sim, &Cluster::ONE_REGION);
        cluster
            .node("n1")
            .set("clients.function_domain", "apps.test");
        cluster.start_all().await;
        sim.advance(secs(5)).await;
        let health = cluster
            .node("n2")
            .command(&["cluster", "health"])
            .await
            .unwrap();
        assert!(
            health.contains("nodes disagree on clients.function_domain: n2, n3 against n1"),
            "{health}"
        );
    });
}

#[test]
fn o_liv_2_restarted_founder_reaches_the_nodes_that_have_joined_immediately() {
    run(async |sim| {
        let grown = Grown::start(&sim).await;
        grown.founder.stop().await;
        drop(grown.founder.start());
        sim.advance(secs(2)).await;
        let listed = grown.founder.admin(&["node", "list"]).await;
        let nodes = listed.as_array().expect("a list");
        assert!(
            nodes.iter().all(|node| node["reachable"] == true),
            "{listed}"
        );
        await_readiness(&sim, &grown.founder, 200).await;
    });
}
