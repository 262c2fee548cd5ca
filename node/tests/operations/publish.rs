//! Tests that `pontoon publish` and `create --if-not-exists` create no duplicates if they are repeated or run concurrently.

use super::shared_tls_cluster;
use crate::support::cli;
use serde_json::Value;
use std::process::Command;
use std::thread;

fn command(line: &str) -> Command {
    let cluster = shared_tls_cluster();
    let arguments: Vec<&str> = line.split(' ').collect();
    let mut command = cli::pontoon(&cluster.admin(), &cluster.ready().admin_token, &arguments);
    command
        .env("PONTOON_CA_FILE", cluster.ca())
        .env("PONTOON_ENDPOINT", format!("https://{}", cluster.admin()));
    command
}

fn json(line: &str) -> Value {
    cli::json(&mut command(line))
}

#[test]
fn concurrent_creations_return_one_record_and_a_plain_duplicate_warns() {
    let race = |line: &str| {
        let ids: Vec<Value> = thread::scope(|scope| {
            let running = [(); 4].map(|()| scope.spawn(|| json(line)["id"].clone()));
            running.map(|one| one.join().expect("it succeeds")).into()
        });
        assert!(
            ids.iter().all(|id| id.is_string() && *id == ids[0]),
            "{ids:?}"
        );
        ids[0].clone()
    };
    race("tenant create racers --if-not-exists");
    let create = "function create raced --tenant racers --if-not-exists";
    let first = race(create);
    json("function rename raced renamed");
    assert_ne!(race(create), first);
    let functions = json("function list --tenant racers");
    assert_eq!(functions.as_array().map(Vec::len), Some(2));

    let warning = cli::fail(0, &mut command("function create raced --tenant racers"));
    assert!(warning.contains("--if-not-exists"), "{warning}");
    let error = cli::fail(64, &mut command(create));
    assert!(error.contains("several functions"), "{error}");
}

#[test]
fn a_second_publish_creates_only_what_is_missing() {
    let publish = "publish twice --tenant publishers --api openai --slots 8 --alias org/model";
    let secrets =
        |published: &Value| ["worker_token", "api_key"].map(|field| published[field].is_string());
    let first = json(publish);
    assert_eq!(secrets(&first), [true, true]);
    assert_eq!(first["function"]["aliases"][0], "org/model");
    assert_eq!(first["version"]["policy"]["grace_ms"], 60_000);
    let second = json(publish);
    assert_eq!(secrets(&second), [false, false]);
    assert_eq!(second["version"]["id"], first["version"]["id"]);

    let error = cli::fail(
        1,
        &mut command("publish twice --tenant publishers --slots 9"),
    );
    assert!(error.contains("another value for --slots"), "{error}");

    let keys = json("key list");
    let keys = keys.as_array().expect("a list").iter();
    let own: Vec<&Value> = keys.filter(|key| key["tenant"] == "publishers").collect();
    assert_eq!(own.len(), 2);
    let worker = own
        .iter()
        .find(|key| key["kind"] == "worker")
        .expect("a worker key");
    json(&format!(
        "key revoke {}",
        worker["id"].as_str().expect("an id")
    ));
    let mut check = command("sidecar --check --worker 127.0.0.1:1");
    cli::fail(
        77,
        check.env_remove("PONTOON_CA_FILE").env(
            "PONTOON_WORKER_TOKEN",
            first["worker_token"].as_str().expect("a token"),
        ),
    );

    assert_eq!(secrets(&json(publish)), [true, false]);
    assert_eq!(
        secrets(&json("publish twice --tenant publishers --new-keys")),
        [true, true]
    );
}
