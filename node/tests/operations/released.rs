//! Tests that the data directories of all released builds open without loss, and migrate to the current format.
//!
//! Each archive in `node/tests/released/` has the data directories that one release filled, and that release's own listing of
//! them. `releases.toml` lists the releases. To create an archive with a build of the release:
//!
//! ```sh
//! node/tests/released/make.py target/release/pontoon node/tests/released/0.2.0.tar.gz
//! ```

use crate::support::cluster::{Cluster, RECOVERED_WITHIN, binary, folder};
use crate::support::worker::text;
use crate::support::{cli, groups, turn, wait};
use pontoon_proto::format::FORMAT;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;
use std::process::Command;

/// Asserts that `now` contains every field of `before` with the same value. New fields are allowed.
#[track_caller]
fn keeps(before: &Value, now: &Value, place: &str) {
    match (before, now) {
        (Value::Object(before), Value::Object(_)) => {
            for (name, value) in before {
                keeps(value, &now[name], &format!("{place}.{name}"));
            }
        }
        (Value::Array(before), Value::Array(now)) if before.len() == now.len() => {
            for (index, (before, now)) in before.iter().zip(now).enumerate() {
                keeps(before, now, &format!("{place}[{index}]"));
            }
        }
        _ => assert_eq!(before, now, "{place}"),
    }
}

/// Removes the fields of a release's listing that a running cluster updates.
fn remove_live_fields(seen: &mut Value) {
    for region in seen["region"].as_array_mut().expect("a list") {
        // Measured after 30 s.
        let nearest = region.as_object_mut().expect("a record").remove("nearest");
        assert_eq!(nearest, Some(json!([])));
    }
    for key in seen["key"].as_array_mut().expect("a list") {
        // `pontoon dev` uses its own keys, and nodes record that every 10 s.
        if text(key, "subject").starts_with("dev-") {
            key.as_object_mut().expect("a record").remove("used_unix");
        }
    }
}

/// Checks the catalog against the release's listing.
#[track_caller]
fn has_everything(cluster: &Cluster, seen: &Value) {
    assert_eq!(cluster.ask(&["cluster", "show"])["id"], seen["cluster"]);
    for noun in ["tenant", "function", "version", "key", "region"] {
        keeps(&seen[noun], &cluster.ask(&[noun, "list"]), noun);
    }
    if let Some(trusts) = seen.get("trusts") {
        keeps(trusts, &cluster.ask(&["tenant", "trusts"]), "trusts");
    }
}

/// A call of the demo function with this key.
fn call(cluster: &Cluster, key: &str) -> Command {
    let mut call = Command::new(binary());
    call.args([
        "call",
        "--x",
        "40",
        "--endpoint",
        cluster.client_address("us-west"),
    ])
    .args(["--function-id", &cluster.ready().function_id])
    .env("API_KEY", key);
    call
}

/// Waits until all nodes have the current format, equal replicas and the same catalog incarnation, which is returned.
#[track_caller]
fn migrated(cluster: &Cluster) -> String {
    let nodes = &cluster.ready().nodes;
    let token = &cluster.ready().admin_token;
    let admins: Vec<String> = nodes.iter().map(|node| node.admin.clone()).collect();
    let incarnations = admins.iter().map(|admin| {
        wait::until(
            RECOVERED_WITHIN,
            "the current format and an incarnation",
            || {
                let shown = cli::try_ask(admin, token, &["cluster", "show"])?;
                let incarnation = text(&shown, "incarnation");
                (shown["format"] == FORMAT && !incarnation.is_empty()).then_some(incarnation)
            },
        )
    });
    let mut incarnations: Vec<String> = incarnations.collect();
    incarnations.dedup();
    assert_eq!(incarnations.len(), 1, "{incarnations:?}");
    groups::agree(&admins, token);
    incarnations.remove(0)
}

fn opens_and_migrates(release: &str) {
    let _turn = turn();
    let folder = folder();
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("tests/released/{release}.tar.gz"));
    cli::run(
        Command::new("tar")
            .arg("-xzf")
            .arg(archive)
            .arg("-C")
            .arg(&folder),
    );
    let seen = fs::read_to_string(folder.join("seen.json")).expect("a file");
    let mut seen: Value = serde_json::from_str(&seen).expect("JSON");
    remove_live_fields(&mut seen);

    let cluster = Cluster::start_in(&folder, &[]);
    let incarnation = migrated(&cluster);
    has_everything(&cluster, &seen);

    // The logs now have entries of both formats.
    drop(cluster);
    let cluster = Cluster::start_in(&folder, &[]);
    assert_eq!(migrated(&cluster), incarnation);
    has_everything(&cluster, &seen);
    for key in [&cluster.ready().api_key, &text(&seen, "guest")] {
        assert_eq!(cli::json(&mut call(&cluster, key))["sum"], 40);
    }
    if let Some(key) = seen["suspended"].as_str() {
        let rejected = cli::both(&cli::finish(&mut call(&cluster, key)));
        assert!(rejected.contains("suspended"), "{rejected}");
    }
    // An option that needs format 7.
    cluster.ask(&[
        "version",
        "create",
        "--function",
        &cluster.ready().function_id,
        "--private",
    ]);
}

#[test]
fn data_of_0_1_0_opens_whole_and_migrates() {
    opens_and_migrates("0.1.0");
}

#[test]
fn data_of_0_2_0_opens_whole_and_migrates() {
    opens_and_migrates("0.2.0");
}

#[test]
fn data_of_0_3_0_opens_whole_and_migrates() {
    opens_and_migrates("0.3.0");
}

#[test]
fn data_of_0_4_0_opens_whole_and_migrates() {
    opens_and_migrates("0.4.0");
}

#[test]
fn data_of_0_5_0_opens_whole_and_migrates() {
    opens_and_migrates("0.5.0");
}

#[test]
fn data_of_0_6_0_opens_whole_and_migrates() {
    opens_and_migrates("0.6.0");
}

#[test]
fn data_of_0_7_0_opens_whole_and_migrates() {
    opens_and_migrates("0.7.0");
}

#[test]
fn data_of_0_8_0_opens_whole_and_migrates() {
    opens_and_migrates("0.8.0");
}

#[test]
fn data_of_0_9_0_opens_whole_and_migrates() {
    opens_and_migrates("0.9.0");
}

#[test]
fn each_listed_release_has_a_test() {
    let list: toml::Table = include_str!("../released/releases.toml")
        .parse()
        .expect("TOML");
    for release in list["releases"].as_array().expect("a list") {
        let version = release["version"].as_str().expect("a version");
        let call = format!("opens_and_migrates({version:?})");
        assert!(include_str!("released.rs").contains(&call), "add {call}");
    }
}
