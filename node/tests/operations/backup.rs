//! What a cluster's catalog holds, saved and brought into another cluster.

use crate::support::cluster::{PONTOON, folder};
use crate::support::member::{ADMIN_TOKEN, Member, Settings, founders};
use crate::support::process::Process;
use crate::support::worker::{Sidecar, Worker, id, text};
use crate::support::{cli, groups, turn, wait};
use rustix::process::Signal;
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// How long the next of several exports may take, which come every second, or every ten while a node is away.
const EXPORTED_WITHIN: Duration = Duration::from_secs(40);

/// Starts a cluster of one node, and waits until it knows limits: the entry format rises soon after a first start.
#[track_caller]
fn start(name: &str, region: &str, folder: &Path) -> (Settings, Member) {
    let settings = founders(folder, &[(name, region)]).remove(0);
    let member = settings.start(name, folder);
    member.joins(ADMIN_TOKEN);
    wait::until(Duration::from_secs(20), "the format has risen", || {
        let format = ask(&member, &["cluster", "show"])["format"].as_u64()?;
        (format >= 6).then_some(())
    });
    (settings, member)
}

#[track_caller]
fn ask(member: &Member, arguments: &[&str]) -> Value {
    cli::ask(&member.admin, ADMIN_TOKEN, arguments)
}

fn command(member: &Member, arguments: &[&str]) -> Command {
    cli::pontoon(&member.admin, ADMIN_TOKEN, arguments)
}

/// The path as an argument.
fn shown(path: &Path) -> &str {
    path.to_str().expect("a printable path")
}

/// A customer: a function with a version, a key for its workers and one for its callers.
struct Customer {
    tenant: String,
    function: String,
    version: String,
    worker_key: String,
    client_key: String,
    client_key_id: String,
}

impl Customer {
    #[track_caller]
    fn create(member: &Member) -> Customer {
        let tenant = id(&ask(member, &["tenant", "create", "acme"]));
        ask(member, &["tenant", "limit", "acme", "--sessions", "7"]);
        let function = ["function", "create", "sum", "--tenant", &tenant];
        let function = id(&ask(member, &function));
        let version = ["version", "create", "--function", &function, "--slots", "8"];
        let version = id(&ask(member, &version));
        ask(member, &["version", "limit", &version, "--rate", "50"]);
        let (worker_key, _) = key(member, &tenant, &["worker", "--version", &version]);
        let (client_key, client_key_id) = key(member, &tenant, &["client"]);
        Customer {
            tenant,
            function,
            version,
            worker_key,
            client_key,
            client_key_id,
        }
    }

    /// `pontoon call` with a key.
    fn call(&self, member: &Member, key: &str) -> Command {
        let mut call = Command::new(PONTOON);
        call.args(["call", "--x", "40", "-o", "json"])
            .args(["--endpoint", &member.client])
            .args(["--function-id", &self.function])
            .env("API_KEY", key);
        call
    }
}

/// Makes a key; its secret and id.
#[track_caller]
fn key(member: &Member, tenant: &str, kind: &[&str]) -> (String, String) {
    let create = [&["key", "create", "--tenant", tenant, "--kind"], kind].concat();
    let made = ask(member, &create);
    (text(&made, "secret"), id(&made["key"]))
}

#[test]
fn customers_keep_their_keys_when_their_cluster_is_replaced() {
    let _turn = turn();
    let folder = folder();
    let (_, old) = start("old", "us-east", &folder);
    let customer = Customer::create(&old);
    let (leaked, leaked_id) = key(&old, &customer.tenant, &["client"]);
    ask(&old, &["key", "revoke", &leaked_id]);
    let operator = ask(&old, &["key", "create", "--kind", "operator"]);
    let file = folder.join("catalog.json");
    let export = ["cluster", "export", shown(&file)];
    let refused = &mut cli::pontoon(&old.admin, &text(&operator, "secret"), &export);
    assert!(cli::fail(77, refused).contains("admin"));
    let exported = ask(&old, &export);
    assert_eq!(exported["keys"], 4, "{exported}");
    let mode = fs::metadata(&file).expect("a file").permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    let content = fs::read_to_string(&file).expect("text");
    for secret in [&customer.client_key, &customer.worker_key, &leaked] {
        assert!(!content.contains(secret), "{content}");
    }
    let audit = ask(&old, &["audit", "list"]).to_string();
    assert!(audit.contains("export the catalog"), "{audit}");
    old.kill();

    let (settings, new) = start("new", "us-east", &folder);
    let import = ["cluster", "import", shown(&file)];
    let dry = ask(&new, &[&import[..], &["--dry-run"]].concat());
    assert_eq!(dry["added"]["keys"], 4, "{dry}");
    assert_eq!(ask(&new, &["tenant", "list"]), json!([]));
    let added = ask(&new, &import);
    assert_eq!(added, dry);
    let worker = Worker::demo("worker", &folder);
    let nodes = [&*settings.address("worker")];
    let key = &customer.worker_key;
    let mut sidecar = Sidecar::knowing(&nodes, "w", "us-east", &worker.address, key);
    let _sidecar = Process::start("sidecar", &folder, &mut sidecar);
    let answer = cli::run(&mut customer.call(&new, &customer.client_key));
    assert!(answer.contains("40"), "{answer}");
    cli::fail(1, &mut customer.call(&new, &leaked));
    let version = &ask(&new, &["version", "list"])[0];
    assert_eq!(version["id"], customer.version.as_str());
    assert_eq!(version["limit"]["rate"], 50.0);
    let tenant = &ask(&new, &["tenant", "list"])[0];
    assert_eq!(tenant["limit"]["sessions_max"], 7);

    // The second time there is nothing to do, and what was revoked meanwhile stays so.
    ask(&new, &["key", "revoke", &customer.client_key_id]);
    let audit = ask(&new, &["audit", "list"]);
    let again = ask(&new, &import);
    assert_eq!(again["added"]["keys"], 0, "{again}");
    assert_eq!(ask(&new, &["audit", "list"]), audit);
    assert!(
        audit.to_string().contains("import what was exported"),
        "{audit}"
    );
    cli::fail(1, &mut customer.call(&new, &customer.client_key));
}

#[test]
fn a_conflict_or_a_damaged_file_changes_nothing() {
    let _turn = turn();
    let folder = folder();
    let (_, old) = start("old", "us-east", &folder);
    let customer = Customer::create(&old);
    ask(&old, &["version", "regions", &customer.version, "us-east"]);
    let file = folder.join("catalog.json");
    ask(&old, &["cluster", "export", shown(&file)]);
    old.kill();
    let content = fs::read_to_string(&file).expect("text");

    let (_, new) = start("new", "eu-north", &folder);
    ask(&new, &["tenant", "create", "other"]);
    let tenants = ask(&new, &["tenant", "list"]);
    let import = |file: &Path, more: &[&str]| {
        command(&new, &[&["cluster", "import", shown(file)], more].concat())
    };
    let damaged = folder.join("damaged.json");
    for (wrong, says) in [
        (content.replace("acme", "evil"), "changed"),
        (content[..content.len() / 2].to_owned(), "cut"),
        (
            content.replacen("export\": 1,", "export\": 9,", 1),
            "upgrade",
        ),
        ("{\"tenants\": []}".to_owned(), "pontoon cluster export"),
        (String::new(), "pontoon cluster export"),
    ] {
        fs::write(&damaged, wrong).expect("written");
        let said = cli::fail(64, &mut import(&damaged, &[]));
        assert!(said.contains(says), "{said}");
    }
    let said = cli::fail(1, &mut import(&file, &[]));
    assert!(said.contains("--region us-east=NAME"), "{said}");
    assert!(said.contains("nothing was imported"), "{said}");
    assert_eq!(ask(&new, &["tenant", "list"]), tenants);

    // Whoever takes one verb for the other keeps his file.
    let said = cli::fail(64, &mut command(&new, &["cluster", "export", shown(&file)]));
    assert!(said.contains("--force"), "{said}");
    cli::run(&mut import(&file, &["--region", "us-east=eu-north"]));
    let version = &ask(&new, &["version", "list"])[0];
    assert_eq!(version["regions"], json!(["eu-north"]));

    // What differs now is named, with the verb that helps.
    ask(&new, &["tenant", "limit", "acme", "--sessions", "8"]);
    let said = cli::fail(1, &mut import(&file, &["--region", "us-east=eu-north"]));
    assert!(said.contains("pontoon tenant limit"), "{said}");
    let shown = ask(&new, &["tenant", "limit", "acme"]);
    assert_eq!(shown["limit"]["sessions_max"], 8);
}

/// The exports in a folder.
fn exports(folder: &Path) -> BTreeSet<PathBuf> {
    let entries = fs::read_dir(folder).expect("a folder").flatten();
    let all = entries.map(|entry| entry.path());
    all.filter(|path| {
        path.extension()
            .is_some_and(|extension| extension == "json")
    })
    .collect()
}

#[test]
fn exports_go_on_while_nodes_come_and_go_and_the_oldest_are_deleted() {
    let _turn = turn();
    let folder = folder();
    let (settings, node) = start("node", "us-east", &folder);
    let to = folder.join("exports");
    fs::create_dir(&to).expect("a folder");
    let every = ["--every", "1s", "--to", shown(&to), "--keep", "2"];
    let mut export = command(&node, &[&["cluster", "export"], &every[..]].concat());
    let exporting = Process::start("export", &folder, &mut export);
    let next = |after: &BTreeSet<PathBuf>| {
        wait::until(EXPORTED_WITHIN, "there are two newer exports", || {
            let now = exports(&to);
            (now.len() == 2 && now.is_disjoint(after)).then_some(now)
        })
    };
    let first = next(&BTreeSet::new());
    next(&first);
    node.kill();
    wait::until(EXPORTED_WITHIN, "it says that the node is away", || {
        exporting.output().contains("trying again").then_some(())
    });
    let before = exports(&to);
    let node = settings.start("node-again", &folder);
    next(&before);
    exporting.signal(Signal::TERM);
    assert!(exporting.wait(Duration::from_secs(10)).success());
    for file in &exports(&to) {
        let check = ["cluster", "import", shown(file), "--dry-run"];
        cli::run(&mut command(&node, &check));
    }
}

#[test]
fn without_a_quorum_an_export_must_be_asked_for_and_says_so() {
    let _turn = turn();
    let folder = folder();
    let all = founders(&folder, &[("a-1", "a"), ("b-1", "b"), ("c-1", "c")]);
    let [a, b, c] = [0, 1, 2].map(|at| all[at].start(["a", "b", "c"][at], &folder));
    groups::settle(&a.admin, ADMIN_TOKEN, "all vote", |all| {
        let catalog = all.get("catalog");
        catalog.is_some_and(|catalog| catalog.connected && catalog.voters.len() == 3)
    });
    let tenant = id(&ask(&a, &["tenant", "create", "acme"]));
    b.kill();
    c.kill();
    let file = folder.join("catalog.json");
    let export = ["cluster", "export", shown(&file)];
    let said = cli::fail(69, &mut command(&a, &export));
    assert!(said.contains("--stale") && !file.exists(), "{said}");
    let exported = ask(&a, &[&export[..], &["--stale"]].concat());
    assert_eq!(exported["stale"], true);
    let content: Value = serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
    assert_eq!(content["stale"], true);
    assert_eq!(content["tenants"][0]["id"], tenant.as_str());
}
