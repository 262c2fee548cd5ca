//! What an operator sees of a cluster at one look.

use crate::support::cluster::Cluster;
use crate::support::{cli, ops, turn, wait};
use std::process::Command;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

#[test]
fn health_names_a_dead_node_and_what_to_do_and_lets_it_go() {
    let _turn = turn();
    let cluster = Cluster::start();
    let ready = cluster.ready();
    let [first, second, ..] = &ready.nodes[..] else {
        panic!("three nodes");
    };
    // The first endpoint that answers is asked.
    let endpoints = format!("{},{}", first.admin, second.admin);
    let health = |more: &[&str]| -> Command {
        let mut command = cli::pontoon(&second.admin, &ready.admin_token, &["cluster", "health"]);
        command.args(more).args(["--endpoint", &endpoints]);
        command
    };
    let whole = || {
        let output = cli::finish(&mut health(&[]));
        output.status.success().then_some(output)
    };
    let said = wait::until(WITHIN, "the cluster is whole", whole);
    assert_eq!(said.stdout, b"healthy: 3 nodes, 4 groups, 3 workers\n");
    let reachable = format!(
        "pontoon_node_reachable{{node=\"{}\",region=\"{}\"}}",
        first.name, first.region
    );
    let tolerance = "pontoon_group_failure_tolerance{group=\"catalog\"}";
    let shown = |name: &str| ops::series(&second.ops, name);
    let strong = || (shown(&reachable) == 1.0 && shown(tolerance) == 1.0).then_some(());
    wait::until(WITHIN, "the other node knows it, too", strong);
    wait::until(WITHIN, "the first node may go", || {
        let output = cli::finish(&mut health(&["--without", &first.name]));
        output.status.success().then_some(())
    });
    let unknown = cli::fail(1, &mut health(&["--without", "nobody"]));
    assert!(unknown.contains(&first.name), "{unknown}");

    cluster.kill_node(&first.name);
    let broken = wait::until(WITHIN, "its death is noticed", || {
        let output = cli::finish(&mut health(&[]));
        let text = String::from_utf8(output.stdout).expect("UTF-8");
        let line = format!("node {} is not reachable: start it", first.name);
        text.contains(&line).then_some(output.status)
    });
    assert_eq!(broken.code(), Some(75));
    assert_eq!(shown(&reachable), 0.0);
    let weaker = || (shown(tolerance) == 0.0).then_some(());
    wait::until(WITHIN, "the catalog outlives no other loss", weaker);
    cli::fail(75, &mut health(&["--without", &second.name]));
    let log = cluster
        .data()
        .join("logs")
        .join(format!("{}.log", second.name));
    let line = format!("another node is silent node={}", first.name);
    wait::until(WITHIN, "the log has its name", || {
        let text = std::fs::read_to_string(&log).expect("a log");
        text.contains(&line).then_some(())
    });
    // Its absence is there already.
    let goes = || {
        let output = cli::finish(&mut health(&["--without", &first.name]));
        output.status.success().then_some(())
    };
    wait::until(WITHIN, "the dead node may be replaced", goes);
    let text = std::fs::read_to_string(&log).expect("a log");
    let repeated = text
        .lines()
        .filter(|line| line.contains("WARN openraft"))
        .count();
    assert!(
        repeated < 20,
        "{repeated} lines of the consensus library:\n{text}"
    );
    let nobody = ["cluster", "health"];
    cli::fail(
        69,
        &mut cli::pontoon(&first.admin, &ready.admin_token, &nobody),
    );
}
