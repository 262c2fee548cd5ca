//! A catalog that lost most of its voters for good goes on from one node that is left.

use crate::support::cluster::{PONTOON, RECOVERED_WITHIN, folder};
use crate::support::member::{ADMIN_TOKEN, Member, Settings, founders};
use crate::support::{cli, groups, turn, wait};
use std::fs;
use std::path::Path;
use std::process::Command;

/// `pontoon node recover-catalog` with the configuration that a node was started with.
fn recover(folder: &Path, label: &str, more: &[&str]) -> Command {
    let mut command = Command::new(PONTOON);
    command
        .args(["node", "recover-catalog", "--config"])
        .arg(folder.join(format!("{label}.toml")))
        .args(more);
    command
}

fn three(folder: &Path) -> Vec<Settings> {
    founders(folder, &[("a-1", "a"), ("b-1", "b"), ("c-1", "c")])
}

/// The same once they have founded their cluster, and were killed.
#[track_caller]
fn three_stopped(folder: &Path) -> Vec<Settings> {
    let settings = three(folder);
    start::<3>(&settings, folder)
        .into_iter()
        .for_each(Member::kill);
    settings
}

/// Starts all of them, and waits until each votes in each group.
#[track_caller]
fn start<const N: usize>(settings: &[Settings], folder: &Path) -> [Member; N] {
    let started: Vec<Member> = settings
        .iter()
        .zip(["a", "b", "c"])
        .map(|(settings, label)| settings.start(label, folder))
        .collect();
    groups::settle(&started[0].admin, ADMIN_TOKEN, "all vote", |all| {
        let mut groups = all.values();
        all.len() == 4 && groups.all(|group| group.connected && group.voters.len() == 3)
    });
    for node in &started {
        wait::until(RECOVERED_WITHIN, "all are written down", || {
            let nodes = node.ask(ADMIN_TOKEN, &["node", "list"])?;
            (nodes.as_array()?.len() == 3).then_some(())
        });
    }
    let Ok(all) = started.try_into() else {
        panic!("{N} nodes");
    };
    all
}

fn tenants(node: &Member, token: &str) -> String {
    let tenants = node.ask(token, &["tenant", "list"]);
    tenants.map_or_else(String::new, |tenants| tenants.to_string())
}

#[test]
fn a_catalog_that_lost_two_of_three_voters_goes_on_from_the_node_that_has_most_and_others_follow() {
    let _turn = turn();
    let folder = folder();
    let settings = three(&folder);
    let [a, b, c] = start(&settings, &folder);
    let listens = settings[0].clone().joining("a-2", "a", &folder);
    let d = listens.start("d", &folder);
    d.joins(ADMIN_TOKEN);
    groups::settle(&a.admin, ADMIN_TOKEN, "the fourth node listens", |all| {
        all["catalog"].learners.contains("a-2")
    });
    let ask = |node: &Member, arguments: &[&str]| cli::ask(&node.admin, ADMIN_TOKEN, arguments);
    ask(&a, &["tenant", "create", "before"]);
    let key = ask(&a, &["key", "create", "--kind", "admin"]);
    let key = key["secret"].as_str().expect("text").to_owned();

    let refused = |label: &str| cli::fail(1, &mut recover(&folder, label, &["--accept-loss"]));
    let said = refused("a");
    assert!(said.contains("in use by another process"), "{said}");
    a.kill();
    ask(&b, &["tenant", "create", "late"]);
    wait::until(RECOVERED_WITHIN, "the one that listens has it", || {
        tenants(&d, &key).contains("late").then_some(())
    });
    c.kill();
    let said = refused("a");
    assert!(said.contains("quorum with this node: start it"), "{said}");
    b.kill();
    for lost in &settings[1..] {
        fs::remove_dir_all(lost.data()).expect("removed");
    }
    let said = refused("a");
    assert!(said.contains("node a-2 has more"), "{said}");
    d.kill();
    let identity = || fs::read(listens.data().join("identity")).expect("its record");
    let before = identity();
    let said = cli::fail(64, &mut recover(&folder, "d", &[]));
    assert!(said.contains("Set --accept-loss"), "{said}");
    let found = cli::run(&mut recover(&folder, "d", &["--dry-run"]));
    assert!(found.contains("tenants: 2,"), "{found}");
    assert_eq!(identity(), before, "nothing was changed");

    let said = cli::run(&mut recover(&folder, "d", &["--accept-loss"]));
    assert!(said.contains("Start this node now"), "{said}");
    let a = settings[0].start("a", &folder);
    let d = listens.start("d", &folder);
    for node in [&a, &d] {
        groups::settle(&node.admin, &key, "the catalog goes on", |all| {
            all["catalog"].connected && all["catalog"].generation > 1
        });
    }
    ask(&a, &["tenant", "create", "after"]);
    // What a node had that follows is saved, and can be added to the catalog that went on.
    let saved = settings[0].data().join("catalog-1.json");
    let saved = saved.to_str().expect("text");
    let imported = ask(&d, &["cluster", "import", saved, "--dry-run"]);
    assert_eq!(imported["conflicts"], serde_json::json!([]), "{imported}");
    for region in ["a", "b", "c"] {
        let recover = [
            "region",
            "recover",
            region,
            "--seed",
            "a-1",
            "--accept-loss",
        ];
        ask(&d, &recover);
    }

    let [b, c] = [1, 2].map(|at| settings[at].start(["a", "b", "c"][at], &folder));
    for node in [&a, &b, &c, &d] {
        node.joins(&key);
        wait::until(RECOVERED_WITHIN, "it has all of the catalog", || {
            let tenants = tenants(node, &key);
            let all = ["before", "late", "after"];
            all.iter().all(|name| tenants.contains(name)).then_some(())
        });
    }
    groups::settle(&a.admin, &key, "three vote again", |all| {
        let mut groups = all.values();
        groups.all(|group| group.connected && group.voters.len() == 3)
    });
    let admins = [&a, &b, &c, &d].map(|node| node.admin.clone());
    groups::agree(&admins, &key);
    // Its generation is in its folder.
    d.kill();
    let d = listens.start("d", &folder);
    d.joins(&key);
    groups::agree(&admins, &key);
    for node in [&a, &b, &c, &d] {
        let output = node.process().output();
        assert!(!output.contains("panicked"), "{output}");
    }
}

#[test]
fn two_recovered_catalogs_refuse_each_other() {
    let _turn = turn();
    let folder = folder();
    let settings = three_stopped(&folder);
    for label in ["a", "b"] {
        cli::run(&mut recover(&folder, label, &["--accept-loss"]));
    }
    let [a, b] = [0, 1].map(|at| settings[at].start(["a", "b"][at], &folder));
    for (node, other) in [(&a, "b-1"), (&b, "a-1")] {
        node.says(&["ERROR", "recovered from two nodes", other]);
    }
    let create = |node: &Member, name: &str| {
        wait::until(RECOVERED_WITHIN, "each goes on alone", || {
            node.ask(ADMIN_TOKEN, &["tenant", "create", name])
        });
    };
    create(&a, "at-a");
    create(&b, "at-b");
    for (node, own, other) in [(&a, "at-a", "at-b"), (&b, "at-b", "at-a")] {
        let tenants = tenants(node, ADMIN_TOKEN);
        assert!(
            tenants.contains(own) && !tenants.contains(other),
            "{tenants}"
        );
    }
    // A third one follows the one that it meets, and nothing can be recovered from it.
    a.kill();
    let refused = cli::fail(1, &mut recover(&folder, "c", &["--accept-loss"]));
    assert!(refused.contains("recovered from b-1 already"), "{refused}");
    b.kill();
}

#[test]
fn nothing_is_recovered_from_a_folder_that_is_empty_or_somebody_elses() {
    let _turn = turn();
    let folder = folder();
    let settings = three_stopped(&folder);
    let refused = |label: &str, key: &str, value: &str| {
        let more = ["--accept-loss", "--set", &format!("{key}={value}")];
        cli::fail(1, &mut recover(&folder, label, &more))
    };
    let empty = folder.join("empty");
    fs::create_dir(&empty).expect("made");
    let said = refused("a", "data_dir", empty.to_str().expect("text"));
    assert!(said.contains("has nothing of the cluster"), "{said}");
    assert_eq!(fs::read_dir(&empty).expect("read").count(), 0);
    let said = refused("a", "cluster.name", "another");
    assert!(said.contains("belongs to another cluster"), "{said}");
    let other = settings[1].data();
    let said = refused("a", "data_dir", other.to_str().expect("text"));
    assert!(said.contains("belongs to node b-1"), "{said}");
    // A recovery that was cut short is done again before the node starts.
    fs::write(settings[0].data().join("recovering-catalog"), "").expect("written");
    let said = settings[0].start("a", &folder).is_refused(1);
    assert!(
        said.contains("run `pontoon node recover-catalog` again"),
        "{said}"
    );
    cli::run(&mut recover(&folder, "a", &["--accept-loss"]));
    let a = settings[0].start("a", &folder);
    groups::settle(&a.admin, ADMIN_TOKEN, "the catalog goes on", |all| {
        all["catalog"].connected
    });
}
