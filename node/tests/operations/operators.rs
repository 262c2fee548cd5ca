//! What operators do to tenants, functions, versions, keys and leaders, and how the audit trail tells of it.

use crate::support::cluster::Cluster;
use crate::support::raw::{self, Answer};
use crate::support::{cli, turn, wait};
use serde_json::Value;
use std::fs;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    value[field].as_str().expect("a text")
}

/// Asks for a session of the demo function with a key, at a node of a region.
fn open(cluster: &Cluster, region: &str, key: &str) -> Answer {
    let bearer = format!("Bearer {key}");
    let headers = [
        ("authorization", bearer.as_str()),
        ("function-id", cluster.ready().function_id.as_str()),
        ("x-nvcf-absorb", "true"),
    ];
    raw::exchange(cluster.client_address(region), "POST", "/", &headers)
}

/// Runs a command that must be refused; what it said.
#[track_caller]
fn refused(cluster: &Cluster, arguments: &[&str]) -> String {
    let token = &cluster.ready().admin_token;
    cli::fail(1, &mut cli::pontoon(&cluster.admin(), token, arguments))
}

#[test]
fn the_audit_trail_names_who_did_what_when_and_from_where() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let key = cluster.ask(&["key", "create", "--kind", "admin", "--subject", "ada"]);
    let (secret, admin) = (text(&key, "secret"), cluster.admin());
    let made = cli::ask(&admin, secret, &["tenant", "create", "audited"]);
    cli::ask(
        &admin,
        secret,
        &["tenant", "limit", "audited", "--sessions", "7"],
    );
    let list = ["audit", "list", "--since", "1h", "--by", "ada", "--about"];
    let about = |what: &str| cluster.ask(&[&list[..], &[what]].concat());
    let found = about(text(&made, "id"));
    let [create, limit] = &found.as_array().expect("a list")[..] else {
        panic!("{found:#}");
    };
    assert_eq!(
        text(create, "actor"),
        format!("key {}", text(&key["key"], "id"))
    );
    assert_eq!(text(create, "action"), "CreateTenant");
    assert_eq!(text(create, "target"), text(&made, "id"));
    assert_eq!(text(create, "role"), "admin");
    assert!(
        text(create, "address").starts_with("127.0.0.1:"),
        "{create}"
    );
    assert!(create["time_unix_ms"].as_u64() > Some(1_700_000_000_000));
    assert_eq!(text(limit, "action"), "SetTenantLimit");
    let nobodys = cluster.ask(&["audit", "list", "--by", "nobody"]);
    assert_eq!(nobodys.as_array().map(Vec::len), Some(0));
    let token = &cluster.ready().admin_token;
    let mut table = cli::pontoon(&admin, token, &["audit", "list", "--by", "ada"]);
    let table = cli::run(&mut table);
    assert!(table.contains("create tenant audited"), "{table}");
    let logs = cluster.data().join("logs");
    let logged = fs::read_dir(logs).expect("logs").flatten().any(|log| {
        let text = fs::read_to_string(log.path()).expect("a log");
        text.contains("audit: create tenant audited")
    });
    assert!(logged, "it is in the log of the node that was asked");
}

#[test]
fn c_err_18_a_suspended_tenants_calls_are_refused_at_all_nodes_until_it_is_resumed() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let function = &cluster.ready().function_id;
    cluster.ask(&["tenant", "create", "late-payer"]);
    cluster.ask(&["function", "share", function, "--tenant", "late-payer"]);
    let create = [
        "key",
        "create",
        "--kind",
        "client",
        "--tenant",
        "late-payer",
    ];
    let key = cluster.ask(&create);
    let secret = text(&key, "secret");
    let id = open(cluster, "us-east", secret)
        .header("nvcf-reqid")
        .to_owned();
    cluster.ask(&["tenant", "suspend", "late-payer", "--dry-run"]);
    cluster.ask(&["session", "end", &id]);
    let suspended = cluster.ask(&["tenant", "suspend", "late-payer"]);
    assert_eq!(suspended["suspended"], true);
    for region in ["us-east", "us-west", "eu-central"] {
        let answer = open(cluster, region, secret);
        assert_eq!(answer.status, 403, "{answer:?}");
        assert_eq!(answer.text(), "tenant is suspended");
    }
    cluster.ask(&["tenant", "resume", "late-payer"]);
    let answer = open(cluster, "eu-central", secret);
    assert!(answer.status.is_success(), "{answer:?}");
    cluster.ask(&["session", "end", answer.header("nvcf-reqid")]);
    // The first use of a key is written down within seconds.
    let shown = wait::until(WITHIN, "the key was used", || {
        let keys = cluster.ask(&["key", "list"]);
        let keys = keys.as_array().expect("a list").clone();
        let mut keys = keys.into_iter();
        let key = keys.find(|one| one["id"] == key["key"]["id"])?;
        (key["used_unix"].as_u64() > Some(0)).then_some(key)
    });
    assert!(shown["created_unix"].as_u64() > Some(1_700_000_000));
    assert_eq!(text(&shown, "created_by"), "bootstrap");
    assert_eq!(text(&shown, "tenant"), "late-payer");
}

#[test]
fn what_is_not_needed_any_more_is_renamed_and_deleted_from_its_leaves_on() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    cluster.ask(&["tenant", "create", "leaver"]);
    let function = cluster.ask(&["function", "create", "old-sum", "--tenant", "leaver"]);
    let version = cluster.ask(&["version", "create", "--function", "old-sum"]);
    let version = text(&version, "id");
    let create = [
        "key",
        "create",
        "--kind",
        "worker",
        "--tenant",
        "leaver",
        "--version",
    ];
    let key = cluster.ask(&[&create[..], &[version]].concat());
    let key = text(&key["key"], "id");
    cluster.ask(&["tenant", "rename", "leaver", "left"]);
    cluster.ask(&["function", "rename", "old-sum", "last-sum"]);
    let listed = cluster.ask(&["function", "list", "--tenant", "left"]);
    assert_eq!(
        (&listed[0]["id"], text(&listed[0], "name")),
        (&function["id"], "last-sum")
    );
    for (delete, in_the_way) in [
        (["tenant", "delete", "left"], text(&function, "id")),
        (["function", "delete", "last-sum"], version),
        (["version", "delete", version], key),
    ] {
        let said = refused(cluster, &delete);
        assert!(said.contains(in_the_way), "{said}");
    }
    cluster.ask(&["key", "revoke", key]);
    cluster.ask(&["version", "delete", version, "--dry-run"]);
    cluster.ask(&["version", "delete", version]);
    cluster.ask(&["function", "delete", "last-sum"]);
    cluster.ask(&["tenant", "delete", "left"]);
    assert!(refused(cluster, &["tenant", "delete", "left"]).contains("no tenant"));
    let busy = refused(
        cluster,
        &["version", "delete", &cluster.ready().function_version_id],
    );
    assert!(busy.contains("worker"), "{busy}");
}

#[test]
fn another_node_leads_a_group_when_an_operator_says_so() {
    let _turn = turn();
    let cluster = Cluster::start();
    let _logs = cluster.logs_on_panic();
    let leader = || {
        let group = cluster.ask(&["group", "show", "catalog"]);
        (!text(&group, "leader").is_empty()).then(|| text(&group, "leader").to_owned())
    };
    let first = wait::until(WITHIN, "the catalog has a leader", leader);
    let names = cluster.ready().nodes.iter().map(|node| node.name.as_str());
    for name in names.clone().chain(names) {
        let transfer = ["group", "transfer-leader", "catalog", "--to", name];
        let said = wait::until(WITHIN, "it leads", || {
            cli::try_ask(&cluster.admin(), &cluster.ready().admin_token, &transfer)
        });
        assert_eq!(text(&said, "leader"), name, "after {first}");
    }
    let away = ["group", "transfer-leader", "us-east", "--to", "us-west-1"];
    let said = refused(&cluster, &away);
    assert!(said.contains("autopilot pause"), "{said}");
}
