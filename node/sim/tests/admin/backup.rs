//! Tests of catalog backups: `pontoon cluster export`, periodic exports, and `pontoon cluster import` into a new cluster.

use crate::admin::support::{assert_contains, create_key, error_text, fails, single_node, text};
use crate::calls::support::{Fixture, Llm, ONE_NODE};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Client, Cluster, Function, Node, Sidecar, Sim, millis, run, secs};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;

/// A path among this run's temporary files.
fn path(sim: &Sim, name: &str) -> String {
    sim.directory()
        .join(name)
        .to_str()
        .expect("UTF-8")
        .to_owned()
}

/// The export of a cluster that no longer runs.
struct Export {
    file: String,
    /// The function `acme`. Its tenant has a quota, and its version has a rate limit and the region `eu`.
    function: Function,
    /// The secret of a revoked client key.
    revoked: String,
}

impl Export {
    async fn create(sim: &Sim) -> Export {
        let (cluster, node) = single_node(sim).await;
        let function = Function::create(&cluster, "acme", &["--slots", "8"]).await;
        node.admin(&["tenant", "limit", "acme", "--sessions", "7"])
            .await;
        node.admin(&["version", "set", &function.version, "--rate", "50"])
            .await;
        node.admin(&["version", "set", &function.version, "--regions", "eu"])
            .await;
        let (revoked, id) = create_key(&node, &["client", "--tenant", "acme"]).await;
        node.admin(&["key", "revoke", &id]).await;
        let file = path(sim, "catalog.json");
        assert_eq!(node.admin(&["cluster", "export", &file]).await["keys"], 3);
        node.kill();
        Export {
            file,
            function,
            revoked,
        }
    }

    fn content(&self) -> String {
        fs::read_to_string(&self.file).expect("a file")
    }
}

/// Starts a cluster of one node that imports.
async fn new_cluster(sim: &Sim, region: &str) -> (Cluster, Node) {
    let cluster = Cluster::start(sim, &[("new", region)]).await;
    let node = cluster.node("new");
    (cluster, node)
}

#[test]
fn export_requires_admin_role_and_is_audited() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let (operator, _) = create_key(&node, &["operator"]).await;
        let export = ["cluster", "export", &path(&sim, "catalog.json")];
        let error = error_text(node.command_as(&operator, &export).await, Code::Permission);
        assert_contains(&error, &["admin"]);
        assert_eq!(node.admin(&export).await["keys"], 1);
        assert_contains(
            &node.admin(&["audit", "list"]).await.to_string(),
            &["export the catalog"],
        );
    });
}

#[test]
fn export_file_is_private_and_has_no_secrets() {
    run(async |sim| {
        let export = Export::create(&sim).await;
        let mode = fs::metadata(&export.file)
            .expect("a file")
            .permissions()
            .mode();
        assert_eq!(mode & 0o777, 0o600);
        let client_key = export.function.bearer.trim_start_matches("Bearer ");
        for secret in [client_key, &export.function.worker_key, &export.revoked] {
            assert!(!export.content().contains(secret));
        }
    });
}

#[test]
fn export_does_not_overwrite_a_file() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let file = path(&sim, "catalog.json");
        fs::write(&file, "earlier").expect("a writable directory");
        assert_contains(
            &fails(&node, Code::Usage, &["cluster", "export", &file]).await,
            &["--force"],
        );
        assert_eq!(fs::read_to_string(&file).expect("a file"), "earlier");
    });
}

#[test]
fn import_restores_keys_and_limits() {
    run(async |sim| {
        let Export {
            file,
            function,
            revoked,
        } = Export::create(&sim).await;
        let (cluster, node) = new_cluster(&sim, "eu").await;
        let dry_run = node.admin(&["cluster", "import", &file, "--dry-run"]).await;
        assert_eq!(dry_run["added"]["keys"], 3, "{dry_run}");
        assert_eq!(node.admin(&["tenant", "list"]).await, json!([]));
        assert_eq!(node.admin(&["cluster", "import", &file]).await, dry_run);

        let version = &node.admin(&["version", "list"]).await[0];
        assert_eq!(version["id"], *function.version);
        assert_eq!(version["limit"]["rate"], 50.0);
        assert_eq!(
            node.admin(&["tenant", "list"]).await[0]["limit"]["sessions_max"],
            7
        );
        Sidecar::attach(&cluster, &function, "w1", "eu", &[]).await;
        let client = Client::new(&sim);
        assert_eq!(client.sum(&node, &function, &[]).await.sum(), 1);
        let revoked = Function {
            bearer: format!("Bearer {revoked}"),
            ..function
        };
        assert_eq!(
            client.sum(&node, &revoked, &[]).await.code,
            tonic::Code::Unauthenticated
        );
    });
}

#[test]
fn repeated_import_changes_nothing_and_keeps_revocations() {
    run(async |sim| {
        let Export { file, function, .. } = Export::create(&sim).await;
        let (_, node) = new_cluster(&sim, "eu").await;
        node.admin(&["cluster", "import", &file]).await;
        node.admin(&["key", "revoke", &function.key_id]).await;
        let audit = node.admin(&["audit", "list"]).await;
        assert_contains(&audit.to_string(), &["import what was exported"]);
        assert_eq!(
            node.admin(&["cluster", "import", &file]).await["added"]["keys"],
            0
        );
        assert_eq!(node.admin(&["audit", "list"]).await, audit);
        let response = Client::new(&sim).sum(&node, &function, &[]).await;
        assert_eq!(response.code, tonic::Code::Unauthenticated);
    });
}

#[test]
fn damaged_file_is_not_imported() {
    run(async |sim| {
        let content = Export::create(&sim).await.content();
        let (_, node) = new_cluster(&sim, "eu").await;
        let file = path(&sim, "damaged.json");
        for (damaged, expected) in [
            (&*content.replace("acme", "evil"), "modified"),
            (&content[..content.len() / 2], "truncated"),
            (&content.replacen("export\": ", "export\": 9", 1), "upgrade"),
            ("{\"tenants\": []}", "pontoon cluster export"),
            ("", "pontoon cluster export"),
        ] {
            fs::write(&file, damaged).expect("a writable directory");
            assert_contains(
                &fails(&node, Code::Usage, &["cluster", "import", &file]).await,
                &[expected],
            );
        }
        assert_eq!(node.admin(&["tenant", "list"]).await, json!([]));
    });
}

#[test]
fn import_requires_a_mapping_for_unknown_regions() {
    run(async |sim| {
        let file = Export::create(&sim).await.file;
        let (_, node) = new_cluster(&sim, "us").await;
        node.admin(&["tenant", "create", "other"]).await;
        let tenants = node.admin(&["tenant", "list"]).await;
        let error = fails(&node, Code::Other, &["cluster", "import", &file]).await;
        assert_contains(&error, &["nothing was imported"]);
        assert_contains(&sim.process().log(), &["--region eu=NAME"]);
        assert_eq!(node.admin(&["tenant", "list"]).await, tenants);
        node.admin(&["cluster", "import", &file, "--region", "eu=us"])
            .await;
        assert_eq!(
            node.admin(&["version", "list"]).await[0]["regions"],
            json!(["us"])
        );
    });
}

#[test]
fn conflicting_import_is_rejected() {
    run(async |sim| {
        let import = ["cluster", "import", &Export::create(&sim).await.file];
        let (_, node) = new_cluster(&sim, "eu").await;
        node.admin(&import).await;
        node.admin(&["tenant", "limit", "acme", "--sessions", "8"])
            .await;
        fails(&node, Code::Other, &import).await;
        assert_contains(&sim.process().log(), &["pontoon tenant limit"]);
        assert_eq!(
            node.admin(&["tenant", "limit", "acme"]).await["limit"]["sessions_max"],
            8
        );
    });
}

#[test]
fn periodic_export_prunes_old_files_and_survives_a_restart() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let directory = path(&sim, "exports");
        fs::create_dir(&directory).expect("a writable directory");
        let files = || -> BTreeSet<_> {
            let entries = fs::read_dir(&directory).expect("a directory");
            entries
                .map(|entry| entry.expect("an entry").path())
                .collect()
        };
        let replaced_in_two_periods = async || {
            let before = files();
            sim.advance(secs(2) + millis(100)).await;
            let after = files();
            assert!(
                after.len() == 2 && after.is_disjoint(&before),
                "{before:?}, then {after:?}"
            );
        };
        let observe = async {
            replaced_in_two_periods().await;
            replaced_in_two_periods().await;
            node.kill();
            let before = files();
            sim.advance(secs(5)).await;
            assert_eq!(files(), before);
            assert_contains(&sim.process().log(), &["retrying every"]);
            cluster.start_all().await;
            replaced_in_two_periods().await;
            sim.process().terminate();
        };
        let export = [
            "cluster", "export", "--every", "1s", "--to", &directory, "--keep", "2",
        ];
        let (result, ()) = tokio::join!(node.command(&export), observe);
        result.expect("SIGTERM is a clean exit");
        for file in files() {
            node.admin(&["cluster", "import", &file.to_string_lossy(), "--dry-run"])
                .await;
        }
    });
}

#[test]
fn export_without_quorum_requires_stale_flag() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let nodes = cluster.nodes();
        let file = path(&sim, "catalog.json");
        let tenant = nodes[0].admin(&["tenant", "create", "acme"]).await;
        nodes[1..].iter().for_each(Node::kill);
        let error = fails(&nodes[0], Code::Unreachable, &["cluster", "export", &file]).await;
        assert_contains(&error, &["--stale"]);
        assert!(fs::metadata(&file).is_err());
        assert_eq!(
            nodes[0]
                .admin(&["cluster", "export", &file, "--stale"])
                .await["stale"],
            true
        );
        let content: Value =
            serde_json::from_slice(&fs::read(&file).expect("a file")).expect("JSON");
        assert_eq!(content["stale"], true);
        assert_eq!(content["tenants"][0]["id"], text(&tenant["id"]));
    });
}

#[test]
fn c_sch_5_models_are_remembered_after_an_import() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let function = fixture
            .create("llm", &["--api", "openai", "--models", "auto"])
            .await;
        let _workers = (
            Llm::attach(&fixture, &function, "w1", &["a", "b"]).await,
            Llm::attach(&fixture, &function, "w2", &["b", "c"]).await,
        );
        let file = path(&sim, "catalog.json");
        fixture.admin(&["cluster", "export", &file]).await;
        fixture.nodes[0].kill();
        let (_cluster, node) = new_cluster(&sim, "eu").await;
        node.admin(&["cluster", "import", &file]).await;
        sim.advance(secs(20)).await;
        assert_eq!(
            node.admin(&["version", "list"]).await[0]["remembered_models"],
            json!(["a", "b", "c"])
        );
    });
}
