//! Tests of the admin commands for tenants, functions, versions and keys, their authorization, and the audit log.

use crate::admin::support::{
    assert_contains, body, create_key, deploy, error_text, fails, open_session, rows, single_node,
    text,
};
use pontoon_ctl::exit::Code;
use pontoon_net::clock;
use pontoon_sim::{Cluster, Function, run, secs};
use serde_json::json;

#[test]
fn audit_log_records_actor_action_time_and_address() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let (secret, key_id) = create_key(&node, &["admin", "--subject", "ada"]).await;
        let now = clock::unix_seconds();
        for command in [
            &["tenant", "create", "audited"][..],
            &["tenant", "limit", "audited", "--sessions", "7"],
        ] {
            node.command_as(&secret, command).await.expect("success");
        }
        let tenants = node.admin(&["tenant", "list"]).await;
        let tenant = text(&tenants[0]["id"]);
        let found = node
            .admin(&[
                "audit", "list", "--since", "1h", "--by", "ada", "--about", tenant,
            ])
            .await;
        let [create, limit] = rows(&found) else {
            panic!("{found:#}")
        };
        assert_eq!(create["actor"], format!("key {key_id}"));
        assert_eq!(create["action"], "CreateTenant");
        assert_eq!(create["target"], tenant);
        assert_eq!(create["role"], "admin");
        let address = format!("{}:", sim.process().machine().ip());
        assert!(text(&create["address"]).starts_with(&address), "{create}");
        let time = create["time_unix_ms"].as_u64().expect("a number") / 1000;
        assert!((now..=now + 1).contains(&time), "{create}");
        assert_eq!(limit["action"], "SetTenantLimit");

        assert_eq!(
            node.admin(&["audit", "list", "--by", "unknown"]).await,
            json!([])
        );
        let table = node
            .command(&["audit", "list", "--by", "ada"])
            .await
            .expect("a table");
        assert_contains(&table, &["create tenant audited"]);
        assert_contains(&node.log(), &["audit: create tenant audited"]);
    });
}

#[test]
fn c_err_18_suspended_tenant_is_denied_at_all_nodes_until_resumed() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = deploy(&cluster).await;
        let nodes = cluster.nodes();
        cluster.admin(&["tenant", "create", "guest"]).await;
        cluster
            .admin(&["function", "share", &function.function, "--tenant", "guest"])
            .await;
        let (secret, _) = create_key(&nodes[0], &["client", "--tenant", "guest"]).await;
        let guest = Function {
            bearer: format!("Bearer {secret}"),
            ..function
        };
        let headers = guest.headers(&[]);
        cluster
            .admin(&["tenant", "suspend", "guest", "--dry-run"])
            .await;
        assert!(
            open_session(&sim, &nodes[0], &headers)
                .await
                .status()
                .is_success()
        );

        assert_eq!(
            cluster.admin(&["tenant", "suspend", "guest"]).await["suspended"],
            true
        );
        for node in &nodes {
            let response = open_session(&sim, node, &headers).await;
            assert_eq!(
                (response.status().as_u16(), body(&response)),
                (403, "tenant is suspended")
            );
        }
        cluster.admin(&["tenant", "resume", "guest"]).await;
        assert!(
            open_session(&sim, &nodes[2], &headers)
                .await
                .status()
                .is_success()
        );
    });
}

#[test]
fn key_list_shows_creation_and_first_use() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let before = clock::unix_seconds();
        let (function, _) = deploy(&cluster).await;
        assert!(
            open_session(&sim, &node, &function.headers(&[]))
                .await
                .status()
                .is_success()
        );
        let used = async || {
            let keys = node.admin(&["key", "list"]).await;
            let key = rows(&keys)
                .iter()
                .find(|key| key["id"] == *function.key_id)?;
            (key["used_unix"].as_u64() > Some(0)).then(|| key.clone())
        };
        let key = sim.within(secs(30), "the use is recorded", used).await;
        let created = key["created_unix"].as_u64().expect("a number");
        assert!((before..=before + 1).contains(&created), "{key}");
        assert_eq!(key["created_by"], "bootstrap");
        assert_eq!(key["tenant"], "demo");
    });
}

#[test]
fn key_use_just_before_a_restart_is_recorded() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        open_session(&sim, &node, &function.headers(&[])).await;
        node.stop().await;
        cluster.start_all().await;
        let keys = node.admin(&["key", "list"]).await;
        let key = rows(&keys).iter().find(|key| key["id"] == *function.key_id);
        assert!(
            key.expect("the key")["used_unix"].as_u64() > Some(0),
            "{keys}"
        );
    });
}

#[test]
fn tenants_and_functions_can_be_renamed() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let function = Function::create(&cluster, "old", &[]).await;
        node.admin(&["tenant", "rename", "old", "new-tenant"]).await;
        node.admin(&["function", "rename", "old", "new-function"])
            .await;
        let listed = &node
            .admin(&["function", "list", "--tenant", "new-tenant"])
            .await[0];
        assert_eq!(listed["id"], *function.function);
        assert_eq!(listed["name"], "new-function");
    });
}

#[test]
fn delete_is_rejected_while_dependents_exist() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let function = Function::create(&cluster, "acme", &[]).await;
        node.admin(&["key", "revoke", &function.key_id]).await;
        let deletes = [
            (
                ["version", "delete", &function.version],
                &function.worker_key_id,
            ),
            (["function", "delete", "acme"], &function.version),
            (["tenant", "delete", "acme"], &function.function),
        ];
        for (delete, dependent) in &deletes {
            assert_contains(&fails(&node, Code::Other, delete).await, &[dependent]);
        }
        node.admin(&["key", "revoke", &function.worker_key_id])
            .await;
        node.admin(&["version", "delete", &function.version, "--dry-run"])
            .await;
        for (delete, _) in &deletes {
            node.admin(delete).await;
        }
        assert_contains(
            &fails(&node, Code::Other, &["tenant", "delete", "acme"]).await,
            &["no tenant"],
        );
    });
}

#[test]
fn version_with_workers_cannot_be_deleted() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        let error = fails(
            &node,
            Code::Other,
            &["version", "delete", &function.version],
        )
        .await;
        assert_contains(&error, &["worker"]);
    });
}

#[test]
fn unique_names_can_replace_ids() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        node.admin(&["tenant", "create", "acme"]).await;
        let create = ["function", "create", "sum", "--tenant", "acme"];
        let function = node.admin(&create).await;
        node.admin(&["version", "create", "--function", "sum"])
            .await;
        let list = ["version", "list", "--function", "sum"];
        assert_eq!(node.admin(&list).await[0]["function_id"], function["id"]);
        node.admin(&create).await;
        assert_contains(
            &fails(&node, Code::Usage, &list).await,
            &[text(&function["id"])],
        );
    });
}

#[test]
fn invalid_token_is_denied_and_not_echoed() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        node.admin(&["tenant", "create", "acme"]).await;
        let (client_key, _) = create_key(&node, &["client", "--tenant", "acme"]).await;
        for token in ["not-a-token", &client_key] {
            let error = error_text(
                node.command_as(token, &["node", "list"]).await,
                Code::Permission,
            );
            assert!(!error.contains(token), "{error}");
        }
    });
}

#[test]
fn viewer_can_read_but_not_write() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let (viewer, _) = create_key(&node, &["viewer"]).await;
        node.command_as(&viewer, &["session", "list"])
            .await
            .expect("a list");
        error_text(
            node.command_as(&viewer, &["tenant", "create", "acme"])
                .await,
            Code::Permission,
        );
    });
}

#[test]
fn byte_order_mark_in_token_file_is_ignored() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let (viewer, _) = create_key(&node, &["viewer"]).await;
        let marked = format!("\u{feff}{viewer}\r\n");
        node.command_as(&marked, &["node", "list"])
            .await
            .expect("a list");
    });
}

#[test]
fn o_adm_1b_last_admin_key_is_revoked_only_with_force_or_the_bootstrap_token() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        let (secret, last) = create_key(&node, &["admin"]).await;
        let (_, spare) = create_key(&node, &["admin"]).await;
        node.command_as(&secret, &["key", "revoke", &spare])
            .await
            .expect("another key is left");
        let rejected = node.command_as(&secret, &["key", "revoke", &last]).await;
        assert_contains(
            &rejected.expect_err("a rejection").text,
            &["last admin key", "--force"],
        );
        node.command_as(&secret, &["key", "revoke", &last, "--force"])
            .await
            .expect("success");
        assert!(node.command_as(&secret, &["key", "list"]).await.is_err());

        let (secret, only) = create_key(&node, &["admin"]).await;
        node.admin(&["key", "revoke", &only]).await;
        assert!(node.command_as(&secret, &["key", "list"]).await.is_err());
    });
}
