//! Tests that the `dig` command that `pontoon dev` prints works, and lists the ports of the live nodes.

use super::asking::tools;
use super::world::SEEN_WITHIN;
use crate::support::cluster::Cluster;
use crate::support::{cli, turn, wait};
use std::collections::BTreeMap;
use std::process::Command;

#[test]
fn dig_command_printed_by_dev_lists_the_ports_of_live_nodes() {
    let _turn = turn();
    let cluster = Cluster::start();
    let _logs = cluster.logs_on_panic();
    let output = cluster.screen();
    let line = output.lines().find(|line| line.starts_with("dig "));
    let line = line.expect("a line with dig").to_owned();
    if !tools().contains(&"dig") {
        return;
    }
    let ready = cluster.ready();
    let targets = || {
        let said = cli::run(Command::new("sh").args(["-c", &line]));
        let records = said.lines().map(|line| {
            let words: Vec<&str> = line.split(' ').collect();
            let name = words[3].split('.').next().unwrap_or_default().to_owned();
            (name, format!("127.0.0.1:{}", words[2]))
        });
        records.collect::<BTreeMap<_, _>>()
    };
    let wanted = |without: &str| {
        let nodes = ready.nodes.iter().filter(|node| node.name != without);
        nodes
            .map(|node| (node.name.clone(), node.client.clone()))
            .collect::<BTreeMap<_, _>>()
    };
    wait::until(SEEN_WITHIN, "all nodes are named", || {
        (targets() == wanted("")).then_some(())
    });
    cluster.kill_node("us-west-1");
    wait::until(SEEN_WITHIN, "a node that was killed is not", || {
        (targets() == wanted("us-west-1")).then_some(())
    });
}
