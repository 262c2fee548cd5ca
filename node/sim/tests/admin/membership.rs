//! Tests of the admin commands that remove nodes and regions, transfer leadership and pause the autopilot, including their dry
//! runs and rejections.

use crate::admin::support::{
    assert_contains, await_exit, await_groups, await_log, fails, has_member, rows, single_node,
};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Client, Cluster, Function, Node, Sidecar, run, secs};
use serde_json::Value;

/// The flags for a real run and for a dry run.
const MODES: [&[&str]; 2] = [&[], &["--dry-run"]];

async fn assert_all_are_members(node: &Node) {
    for row in rows(&node.admin(&["node", "list"]).await) {
        assert_eq!(row["standing"], "member", "{row}");
    }
}

async fn region_number(node: &Node, name: &str) -> Option<u64> {
    let regions = node.admin(&["region", "list"]).await;
    let region = rows(&regions)
        .iter()
        .find(|region| region["name"] == name)?;
    Some(region["number"].as_u64().expect("a number"))
}

#[test]
fn o_cfg_1_rejected_commands_explain_the_fix_and_change_nothing() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let before = node.admin(&["region", "list"]).await;
        let unknown_node = ["us-east-9", "pontoon node list"];
        let unknown_region = ["us-north", "pontoon region list"];
        for (command, expected) in [
            (
                "region recover us-west --accept-loss --seed us-east-1",
                &["us-west", "nothing to recover"][..],
            ),
            (
                "region recover us-west --accept-loss --seed us-east-9",
                &unknown_node,
            ),
            (
                "region recover us-north --accept-loss --seed us-east-1",
                &unknown_region,
            ),
            ("region survive us-north zone", &unknown_region),
            ("region remove us-north", &unknown_region),
            (
                "region remove us-west",
                &["us-west-1", "remove its nodes first"],
            ),
            ("node remove us-east-9", &unknown_node),
        ] {
            for mode in MODES {
                let arguments: Vec<&str> = command.split(' ').chain(mode.iter().copied()).collect();
                assert_contains(&fails(&node, Code::Other, &arguments).await, expected);
            }
        }
        assert_eq!(node.admin(&["region", "list"]).await, before);
        assert_all_are_members(&node).await;
    });
}

#[test]
fn o_cfg_1_dry_run_changes_nothing() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let before = node.admin(&["region", "list"]).await;
        node.admin(&["node", "remove", "us-west-1", "--force", "--dry-run"])
            .await;
        node.admin(&["region", "survive", "us-west", "zone", "--dry-run"])
            .await;
        node.admin(&["cluster", "autopilot", "pause", "--dry-run"])
            .await;
        assert_all_are_members(&node).await;
        assert_eq!(node.admin(&["cluster", "show"]).await["autopilot"], true);
        assert_eq!(node.admin(&["region", "list"]).await, before);
    });
}

#[test]
fn last_node_and_its_region_cannot_be_removed() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        for mode in MODES {
            let error = fails(
                &node,
                Code::Other,
                &[&["node", "remove", "n1"], mode].concat(),
            )
            .await;
            assert_contains(&error, &["n1", "last"]);
            let error = fails(
                &node,
                Code::Other,
                &[&["region", "remove", "eu"], mode].concat(),
            )
            .await;
            assert_contains(&error, &["n1", "remove its nodes first"]);
        }
    });
}

#[test]
fn health_reports_a_removed_node_that_a_quorum_still_needs() {
    run(async |sim| {
        let (cluster, old) = single_node(&sim).await;
        let new = cluster.add("n2", "eu");
        cluster.start_all().await;
        new.admin(&["cluster", "autopilot", "pause"]).await;
        new.admin(&["node", "remove", "n1", "--force"]).await;
        let error = new
            .command(&["cluster", "health"])
            .await
            .expect_err("a problem");
        assert_contains(&error.output, &["still needs the removed n1"]);
        new.admin(&["cluster", "autopilot", "resume"]).await;
        let is_healthy = async || new.command(&["cluster", "health"]).await.ok();
        sim.within(secs(60), "the votes have moved", is_healthy)
            .await;
        old.kill();
        new.admin(&["tenant", "create", "lab"]).await;
    });
}

#[test]
fn paused_autopilot_adds_no_members() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        node.admin(&["cluster", "autopilot", "pause"]).await;
        assert_eq!(node.admin(&["cluster", "show"]).await["autopilot"], false);
        let joining = cluster.add("n2", "eu").start();
        await_log(&sim, &joining, &["node number assigned"]).await;
        assert_eq!(node.admin(&["node", "show", "n2"]).await["name"], "n2");
        sim.advance(secs(20)).await;
        for group in rows(&node.admin(&["group", "list"]).await) {
            assert!(!has_member(group, "n2"), "{group}");
        }

        node.admin(&["cluster", "autopilot", "resume"]).await;
        cluster.settle().await;
        await_groups(&sim, &node, "n2 is a member", |group| {
            has_member(group, "n2")
        })
        .await;
        assert_contains(
            &node.admin(&["audit", "list"]).await.to_string(),
            &["autopilot", "n2"],
        );
    });
}

#[test]
fn h_24_removed_node_cannot_rejoin() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let removed = cluster.node("eu-central-1");
        let remove = ["node", "remove", "eu-central-1"];
        let error = fails(&node, Code::Other, &remove).await;
        assert_contains(&error, &["eu-central-1 is serving", "node drain"]);
        removed.stop().await;
        let stopped = async || {
            Some(fails(&node, Code::Other, &remove).await)
                .filter(|error| !error.contains("is serving"))
        };
        let error = sim.until("the stop is detected", stopped).await;
        assert_contains(
            &error,
            &["would stop catalog, us-east", "start another node", "force"],
        );

        node.admin(&[&remove[..], &["--force"]].concat()).await;
        for _ in 0..2 {
            let error = await_exit(&sim, &removed.start(), 0).await;
            assert_contains(
                &error,
                &["eu-central-1", "was removed from the cluster", "empty data"],
            );
        }
        let is_without =
            |group: &Value| group["connected"] == true && !has_member(group, "eu-central-1");
        await_groups(&sim, &node, "it is in no group", is_without).await;
    });
}

#[test]
fn h_24_number_of_a_removed_region_is_not_reused() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let removed = cluster.node("eu-central-1");
        removed.stop().await;
        node.admin(&["node", "remove", "eu-central-1", "--force"])
            .await;
        let is_without =
            |group: &Value| group["connected"] == true && !has_member(group, "eu-central-1");
        await_groups(&sim, &node, "it is in no group", is_without).await;
        let dry_run = node
            .admin(&["region", "remove", "eu-central", "--dry-run"])
            .await;
        assert_eq!(dry_run["name"], "eu-central");
        assert_eq!(region_number(&node, "eu-central").await, Some(3));
        node.admin(&["region", "remove", "eu-central"]).await;
        assert_eq!(region_number(&node, "eu-central").await, None);

        let process = cluster.add("eu-central-2", "eu-central").start();
        cluster.settle().await;
        assert_eq!(region_number(&node, "eu-central").await, Some(4));
        node.admin(&["node", "remove", "eu-central-2", "--force"])
            .await;
        assert_contains(
            &await_exit(&sim, &process, 0).await,
            &["eu-central-2", "was removed"],
        );
        node.admin(&["region", "remove", "eu-central"]).await;
    });
}

#[test]
fn removed_region_is_not_listed_as_the_nearest_of_another() {
    run(async |sim| {
        sim.network()
            .set_latency("us-east", "us-west", pontoon_sim::millis(40));
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let is_listed = async || {
            let regions = node.admin(&["region", "list"]).await;
            (0..3).any(|at| regions[at]["nearest"].to_string().contains("eu-central"))
        };
        sim.within(secs(120), "the distances are measured", async || {
            is_listed().await.then_some(())
        })
        .await;
        cluster.node("eu-central-1").stop().await;
        node.admin(&["node", "remove", "eu-central-1", "--force"])
            .await;
        await_groups(&sim, &node, "it is in no group", |group| {
            group["connected"] == true && !has_member(group, "eu-central-1")
        })
        .await;
        node.admin(&["region", "remove", "eu-central", "--force"])
            .await;
        assert!(!is_listed().await);
    });
}

/// Proves O-REG-1b.
#[test]
fn o_reg_1_removal_of_a_region_names_what_depends_on_it() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let function = Function::create(&cluster, "sums", &["--window", "10m"]).await;
        node.admin(&[
            "version",
            "set",
            &function.version,
            "--regions",
            "eu-central,us-west",
        ])
        .await;
        let sidecar = Sidecar::attach(&cluster, &function, "gpu", "eu-central", &[]).await;
        let session = Client::new(&sim).sum(&node, &function, &[]).await.session();
        assert_eq!(node.admin(&["region", "list"]).await[0]["problem"], "");
        cluster.node("eu-central-1").stop().await;
        node.admin(&["node", "remove", "eu-central-1", "--force"])
            .await;
        await_groups(&sim, &node, "it is in no group", |group| {
            group["connected"] == true && !has_member(group, "eu-central-1")
        })
        .await;

        let repair = format!(
            "`pontoon version set {} --regions eu-central,us-west`",
            function.version
        );
        let dependents = ["workers stop serving: gpu", &session, &repair];
        for mode in MODES {
            let error = fails(
                &node,
                Code::Other,
                &[&["region", "remove", "eu-central"], mode].concat(),
            )
            .await;
            assert_contains(&error, &dependents);
        }
        let removed = node
            .admin(&["region", "remove", "eu-central", "--force"])
            .await;
        assert_contains(&removed["notes"].to_string(), &dependents);
        await_log(&sim, &sidecar.process, &["region was removed"]).await;

        assert_eq!(
            node.admin(&["region", "list"]).await[0]["problem"],
            "needs nodes in three regions"
        );
        let health = async || node.admin(&["cluster", "show"]).await["warnings"].to_string();
        assert_contains(
            &health().await,
            &["`survive region` can't be met for us-east, us-west"],
        );

        cluster.add("eu-central-2", "eu-central").start();
        cluster.settle().await;
        assert!(!health().await.contains("survive region"));
        node.admin(&[
            "version",
            "set",
            &function.version,
            "--regions",
            "eu-central,us-west",
        ])
        .await;
        let client = Client::new(&sim);
        sim.until("the worker serves again", async || {
            client
                .sum(&node, &function, &[])
                .await
                .is_ok()
                .then_some(())
        })
        .await;
    });
}

#[test]
fn removing_running_nodes_in_sequence_keeps_quorum() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        for name in ["eu-central-1", "us-west-1"] {
            node.admin(&["node", "remove", name, "--force"]).await;
            await_exit(&sim, &cluster.node(name).process(), 0).await;
            let is_without = |group: &Value| group["connected"] == true && !has_member(group, name);
            await_groups(&sim, &node, "it is in no group", is_without).await;
        }
        let error = fails(&node, Code::Other, &["node", "remove", "us-east-1"]).await;
        assert_contains(&error, &["us-east-1", "last"]);
        assert!(node.is_running());
    });
}

#[test]
fn transfer_leader_moves_leadership() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let node = cluster.node("us-east-1");
        let nodes = cluster.nodes();
        await_groups(&sim, &node, "all voters respond", |group| {
            group["failure_tolerance"] == 1
        })
        .await;
        for target in nodes.iter().chain(&nodes) {
            let transfer = ["group", "transfer-leader", "catalog", "--to", &target.name];
            let group = sim
                .retry(secs(5), "the transfer", async || {
                    node.try_admin(&transfer).await
                })
                .await;
            assert_eq!(group["leader"], *target.name);
            assert_eq!(cluster.leader("catalog").await.name, target.name);
        }
        // The autopilot would move the leader back to its region.
        let remote = ["group", "transfer-leader", "us-east", "--to", "us-west-1"];
        assert_contains(
            &fails(&node, Code::Other, &remote).await,
            &["autopilot pause"],
        );
    });
}

#[test]
fn o_drn_1_reused_name_means_the_new_node() {
    run(async |sim| {
        let (cluster, first) = single_node(&sim).await;
        let second = cluster.add("n2", "eu");
        cluster.start_all().await;
        second.stop().await;
        first.admin(&["node", "remove", "n2", "--force"]).await;
        second.wipe();
        cluster.start_all().await;

        assert_eq!(
            first.admin(&["node", "show", "n2"]).await["standing"],
            "member"
        );
        first.admin(&["node", "drain", "n2", "--wait"]).await;
        first.admin(&["node", "undrain", "n2"]).await;
        // This check is skipped for a node that is down, as the removed one is.
        first.admin(&["node", "drain", "n1", "--force"]).await;
        let without = ["cluster", "health", "--without", "n2"];
        let is_last = async || match first.command(&without).await {
            Err(error) if error.output.contains("no other node accepts clients") => Ok(()),
            other => Err(other),
        };
        sim.retry(secs(10), "n2 is the last server", is_last).await;
    });
}
