//! An operator's bad day: whatever goes wrong, the first command that one would type says what it is.

use crate::support::cluster::{self, Cluster, PONTOON};
use crate::support::process::send;
use crate::support::{cli, skipped, turn, wait};
use pontoon_net::clock;
use pontoon_net::tls::make::{self, Authority, Validity};
use rustix::process::Signal;
use std::fs::{self, File};
use std::io::Write as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// A dead worker's sidecar is given up after some seconds, a broken disk shows at the next write.
const WITHIN: Duration = Duration::from_secs(60);

/// The node whose disk is small.
const SMALL: &str = "us-west-1";

/// How long a certificate lasts that expires while the test looks. SIGHUP makes its node take it up at once.
const VALID_SECONDS: u64 = 6;

/// `pontoon cluster health`: what it prints, and its code.
fn health(cluster: &Cluster) -> (String, Option<i32>) {
    let (admin, token) = (cluster.admin(), &cluster.ready().admin_token);
    let mut command = cli::pontoon(&admin, token, &["cluster", "health"]);
    command
        .env("PONTOON_ENDPOINT", format!("https://{admin}"))
        .env("PONTOON_CA_FILE", cluster.ca());
    let output = cli::finish(&mut command);
    (cli::both(&output), output.status.code())
}

#[track_caller]
fn health_says(cluster: &Cluster, line: &str) {
    wait::until(WITHIN, line, || {
        let (said, code) = health(cluster);
        (said.contains(line) && code == Some(75)).then_some(())
    });
}

#[track_caller]
fn healthy_again(cluster: &Cluster) {
    wait::until(WITHIN, "all is well again", || {
        (health(cluster).1 == Some(0)).then_some(())
    });
}

/// A certificate for a node of `pontoon dev` that expires soon, in the place of its own.
fn expire(tls: &Path, node: &str) {
    let read = |name: &str| fs::read_to_string(tls.join(name)).expect("a file of the CA");
    let authority = Authority::parse(&read("ca.pem"), &read("ca.key")).expect("a CA");
    let now = clock::unix_seconds();
    let span = Validity {
        from: now - 60,
        until: now + VALID_SECONDS,
    };
    let pair = make::node(&authority, node, &["127.0.0.1".to_owned()], span).expect("issued");
    for (name, text) in [("node.key", pair.key), ("node.pem", pair.cert)] {
        fs::write(tls.join(node).join(name), text).expect("written");
    }
}

#[test]
fn the_first_command_names_a_dead_node_a_lost_worker_a_full_disk_and_an_expired_certificate() {
    let _turn = turn();
    let folder = cluster::folder();
    let small = folder.join("data/nodes").join(SMALL);
    // A disk of its own for one node, which nobody else sees.
    let mount = "mkdir -p \"$0\"; mount -t tmpfs -o size=256m tmpfs \"$0\"";
    let own_mounts = |script: &str| {
        let mut words = ["unshare", "--map-root-user", "--mount", "sh", "-ec", script]
            .map(str::to_owned)
            .to_vec();
        words.push(small.to_str().expect("a printable path").to_owned());
        words
    };
    let try_it = own_mounts(mount);
    if !cli::finish(Command::new(&try_it[0]).args(&try_it[1..]))
        .status
        .success()
    {
        return skipped("no file system can be mounted here");
    }
    let launcher = own_mounts(&format!("{mount}; exec \"$@\""));
    let cluster = Cluster::start_by(&launcher, &folder, &["--tls", "--slots", "8"], &[]);
    let _logs = cluster.logs_on_panic();
    healthy_again(&cluster);

    cluster.kill_node("eu-central-1");
    health_says(&cluster, "node eu-central-1 is not reachable: start it");
    cluster.start_again("eu-central-1");
    healthy_again(&cluster);

    let ready = cluster.ready();
    let mut call = Command::new(PONTOON);
    call.args(["call", "--endpoint", &ready.nodes[0].client])
        .env("FUNCTION_ID", &ready.function_id)
        .env("API_KEY", &ready.api_key);
    let session = cli::json(&mut call);
    let session = session["request_id"].as_str().expect("an id");
    let explained = || cluster.ask(&["session", "explain", session]);
    let sidecar = explained()["worker"]
        .as_str()
        .expect("a name")
        .replace("worker", "sidecar");
    let data = cluster.data();
    let data = data.to_str().expect("a printable path");
    cli::run(Command::new(PONTOON).args(["dev", "kill", &sidecar, "--data-dir", data]));
    wait::until(WITHIN, "the session's end is explained", || {
        let told = explained();
        let summary = told["summary"].as_str()?;
        summary.contains("its worker was lost").then_some(())
    });
    cluster.start_again(&sidecar);
    healthy_again(&cluster);

    // The folder of that node, as `pontoon dev` and its children see it.
    let root = format!("/proc/{}/root", cluster.dev().pid());
    let filler = format!("{root}{}/filler", small.display());
    let mut file = File::create(&filler).expect("a file on the small disk");
    while file.write_all(&[0; 4096]).is_ok() {}
    cluster.ask(&["tenant", "create", "one-more"]);
    health_says(
        &cluster,
        &format!("node {SMALL} is in trouble: it can't write"),
    );
    drop(file);
    fs::remove_file(&filler).expect("removed");
    wait::until(WITHIN, "the node ends to be started again", || {
        (!cluster.runs(SMALL)).then_some(())
    });
    cluster.start_again(SMALL);
    healthy_again(&cluster);

    expire(&cluster.data().join("tls"), "eu-central-1");
    send(cluster.now().node("eu-central-1").pid, Signal::HUP);
    health_says(
        &cluster,
        "node eu-central-1 is in trouble: its certificate expired on",
    );
}
