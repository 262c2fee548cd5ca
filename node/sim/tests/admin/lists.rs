//! Tests of the `list` and `show` commands for nodes, groups, sessions and catalog records, and of `session end`.

use crate::admin::support::{
    assert_contains, await_equal_replicas, await_groups, deploy, fails, rows, single_node, text,
};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Client, Cluster, run, secs};
use serde_json::json;
use std::collections::BTreeSet;

#[test]
fn tables_and_json_have_the_same_rows() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        Client::new(&sim).sum(&node, &function, &[]).await.session();
        for (noun, count) in [
            ("node", 1),
            ("group", 2),
            ("worker", 1),
            ("session", 1),
            ("tenant", 1),
            ("key", 2),
            ("function", 1),
            ("version", 1),
        ] {
            assert_eq!(
                rows(&node.admin(&[noun, "list"]).await).len(),
                count,
                "{noun}"
            );
            let table = node.command(&[noun, "list"]).await.expect("a table");
            let heading = table.lines().next().expect("a heading");
            assert_eq!(heading, heading.to_uppercase(), "{table}");
            assert_eq!(table.lines().count(), 1 + count, "{table}");
        }
    });
}

#[test]
fn node_and_group_lists_match_the_configuration() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let nodes = cluster.nodes();
        let listed = cluster.admin(&["node", "list"]).await;
        assert_eq!(rows(&listed).len(), 3);
        for (row, node) in rows(&listed).iter().zip(&nodes) {
            assert_eq!(row["name"], *node.name);
            assert_eq!(row["region"], *node.region);
            assert_eq!(row["client"], node.address("client").to_string());
            assert_eq!(row["reachable"], true);
        }
        assert_eq!(
            cluster.admin(&["node", "show", "us-west-1"]).await["name"],
            "us-west-1"
        );

        let groups = await_groups(&sim, &nodes[0], "all voters respond", |group| {
            group["failure_tolerance"] == 1
        })
        .await;
        let names: BTreeSet<&str> = groups.iter().map(|group| text(&group["name"])).collect();
        assert_eq!(
            names,
            BTreeSet::from(["catalog", "us-east", "us-west", "eu-central"])
        );
        for group in &groups {
            assert!(
                rows(&group["voters"]).len() == 3 && group["connected"] == true,
                "{group}"
            );
        }
        await_equal_replicas(&sim, &nodes).await;
    });
}

#[test]
fn k_slot_1_session_is_listed_shown_and_ended() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let (function, sidecar) = deploy(&cluster).await;
        let node = cluster.node("n1");
        let headers = function.headers(&[]);
        let connection = Client::new(&sim).connect(&node).await;
        let id = connection.sum(&headers, 1).await.session();
        let shown = node.admin(&["session", "show", &id]).await;
        assert_eq!(shown["request_id"], *id);
        assert_eq!(shown["state"], "bound");
        assert_eq!(shown["tenant_id"], *function.tenant);
        assert_eq!(shown["entered_at"], json!(["n1"]));
        let list = ["session", "list", "--region", text(&shown["region"])];
        assert_eq!(node.admin(&list).await[0]["request_id"], *id);
        let worker = sidecar.listed().await.expect("a worker");
        assert!(
            worker["id"] == shown["worker_id"] && worker["slots_used"] == 1,
            "{worker}"
        );

        node.admin(&["session", "end", &id, "--dry-run"]).await;
        assert_eq!(connection.sum(&headers, 1).await.sum(), 2);
        node.admin(&["session", "end", &id]).await;
        assert_eq!(node.admin(&list).await, json!([]));
        let late = connection
            .sum(&function.headers(&[("nvcf-reqid", &id)]), 1)
            .await;
        late.assert_error(tonic::Code::NotFound, "no existing session found");

        sim.advance(secs(1)).await;
        for line in [
            format!("a session has ended session={id} reason=operator"),
            format!("wanted={id}"),
        ] {
            let counts = cluster
                .nodes()
                .into_iter()
                .map(|node| node.log().matches(&line).count());
            assert_eq!(counts.sum::<usize>(), 1, "{line}");
        }
    });
}

#[test]
fn unknown_session_is_not_found() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        fails(
            &node,
            Code::Other,
            &["session", "show", "67e55044-10b1-426f-9247-bb680e5fe0c8"],
        )
        .await;
    });
}

#[test]
fn unreachable_endpoint_is_named() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        node.kill();
        for command in [["node", "list"], ["cluster", "health"]] {
            let error = fails(&node, Code::Unreachable, &command).await;
            assert_contains(&error, &[&node.address("admin").to_string()]);
        }
    });
}
