//! Tests of nodes whose catalog has a format from before the last release, because a member of that time is missing (O-UPG-1).

use crate::support::cluster::{RECOVERED_WITHIN, binary, folder};
use crate::support::member::{ADMIN_TOKEN, Member, Settings, founders};
use crate::support::small_cluster::{Call, ask, await_readiness, command};
use crate::support::worker::text;
use crate::support::{cli, turn, wait};
use pontoon_proto::format::MIN_SERVED_FORMAT;
use serde_json::Value;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Output};

const MEMBERS: [(&str, &str); 3] = [
    ("us-east-1", "us-east"),
    ("us-west-1", "us-west"),
    ("eu-central-1", "eu-central"),
];

/// The stopped `pontoon dev` cluster of 0.8.0, which has format 12.
struct Released {
    directory: PathBuf,
    nodes: Vec<Settings>,
    /// The cluster's ids and keys.
    saved: Value,
}

impl Released {
    fn unpack() -> Self {
        let directory = folder();
        let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/0.8.0.tar.gz");
        cli::run(
            Command::new("tar")
                .arg("-xzf")
                .arg(archive)
                .arg("-C")
                .arg(&directory),
        );
        let data = directory.join("data");
        let token = data.join("secrets/join-token");
        let nodes = founders(&directory, &MEMBERS).into_iter().zip(MEMBERS);
        let nodes = nodes.map(|(settings, (name, _))| {
            settings
                .in_folder(&data.join("nodes").join(name))
                .with("cluster.name", "dev")
                .with(
                    "cluster.join_token_file",
                    token.to_string_lossy().into_owned(),
                )
        });
        let saved = fs::read_to_string(data.join("secrets/dev.json")).expect("a file");
        Self {
            nodes: nodes.collect(),
            saved: serde_json::from_str(&saved).expect("JSON"),
            directory,
        }
    }

    fn start(&self, index: usize) -> Member {
        self.nodes[index].start(MEMBERS[index].0, &self.directory)
    }

    /// The status of a call with a valid key. A node that serves responds with 404.
    fn call_unknown_function(&self, node: &Member) -> u16 {
        let bearer = format!("Bearer {}", text(&self.saved, "client_key"));
        let headers = [("authorization", &*bearer), ("function-id", "unknown")];
        Call::send(&node.client, "/", &headers).response().0
    }

    /// Runs `sidecar --check` with the cluster's worker key.
    fn check_sidecar(&self, index: usize) -> Output {
        let mut check = Command::new(binary());
        check
            .args([
                "sidecar",
                "--check",
                "--region",
                "us-east",
                "--worker",
                "127.0.0.1:1",
            ])
            .args([
                "--nodes",
                &self.nodes[index].address("worker"),
                "--",
                "true",
            ])
            .env("PONTOON_WORKER_KEY", text(&self.saved, "worker_key"));
        cli::finish(&mut check)
    }
}

/// Repeats a command while the catalog has no leader.
#[track_caller]
fn run_eventually(node: &Member, arguments: &[&str]) {
    wait::until(RECOVERED_WITHIN, &arguments.join(" "), || {
        node.ask(ADMIN_TOKEN, arguments)
    });
}

/// Proves O-UPG-1b.
#[test]
fn o_upg_1_nodes_serve_only_after_the_last_old_member_is_removed() {
    let _turn = turn();
    let released = Released::unpack();
    let nodes = [released.start(0), released.start(1)];
    for node in &nodes {
        node.says(&[
            "serves no clients",
            "stored format 12",
            "start eu-central-1 with",
        ]);
        assert!(await_readiness(node, 503).contains("stored format"));
    }
    let node = &nodes[0];
    assert_eq!(ask(node, &["cluster", "show"])["format"], 12);
    assert_eq!(
        ask(node, &["group", "list"]).as_array().map(Vec::len),
        Some(1)
    );
    let health = cli::both(&cli::finish(&mut command(node, &["cluster", "health"])));
    assert!(health.contains("start eu-central-1 with"), "{health}");
    assert_eq!(released.call_unknown_function(node), 503);
    let checked = released.check_sidecar(0);
    assert_eq!(checked.status.code(), Some(69));
    assert!(cli::both(&checked).contains("stored format is too old"));
    let tenants = ask(node, &["tenant", "list"]);
    let error = cli::fail(1, &mut command(node, &["tenant", "create", "late"]));
    assert!(error.contains("needs format 13"), "{error}");
    // This command doesn't check the format, so the node does.
    let error = cli::fail(
        1,
        &mut command(node, &["link", &text(&released.saved, "function")]),
    );
    assert!(error.contains("start eu-central-1 with"), "{error}");
    // The region may still have a quorum, which no node can see while its directory is stopped.
    let recover = "region recover us-east --seed us-east-1 --accept-loss";
    let error = cli::fail(1, &mut command(node, &Vec::from_iter(recover.split(' '))));
    assert!(error.contains("start eu-central-1 with"), "{error}");
    let export = released.directory.join("export.json");
    ask(node, &["cluster", "export", &export.to_string_lossy()]);

    ask(node, &["node", "remove", "eu-central-1", "--force"]);

    for node in &nodes {
        await_readiness(node, 200);
        assert_eq!(ask(node, &["cluster", "show"])["format"], MIN_SERVED_FORMAT);
        assert_eq!(released.call_unknown_function(node), 404);
    }
    assert_eq!(released.check_sidecar(0).status.code(), Some(0));
    assert_eq!(ask(node, &["tenant", "list"]), tenants);
    ask(node, &["tenant", "create", "late"]);
}

#[test]
fn o_upg_1_sole_survivor_of_an_old_cluster_is_recovered_and_serves() {
    let _turn = turn();
    let released = Released::unpack();
    let config = released.nodes[0].write("survivor", &released.directory);
    let mut recover = Command::new(binary());
    recover.args(["node", "recover-catalog", "--accept-loss", "--config"]);
    cli::run(recover.arg(config));
    let node = released.start(0);
    node.says(&["serves no clients", "us-west-1, eu-central-1"]);
    let recover = |region| {
        [
            "region",
            "recover",
            region,
            "--seed=us-east-1",
            "--accept-loss",
        ]
    };

    for (name, _) in &MEMBERS[1..] {
        run_eventually(&node, &["node", "remove", name, "--force"]);
    }
    for (_, region) in MEMBERS {
        ask(&node, &recover(region));
    }

    await_readiness(&node, 200);
    assert_eq!(
        ask(&node, &["cluster", "show"])["format"],
        MIN_SERVED_FORMAT
    );
    assert_eq!(released.call_unknown_function(&node), 404);
}
