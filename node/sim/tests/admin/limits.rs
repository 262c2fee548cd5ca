//! Tests of the rate limits and quotas for new sessions (C-ERR-8): they apply across regions, and admin commands set and show
//! them.

use crate::admin::support::{
    HttpResponse, assert_contains, body, create_key, deploy, error_text, fails, header,
    open_session, single_node,
};
use pontoon_ctl::exit::Code;
use pontoon_sim::{Client, Cluster, Function, Node, Sim, millis, run, secs};
use serde_json::Value;
use std::time::Duration;

/// The time until all nodes have applied a change: one heartbeat of the `wan` timing, and some round trips.
const PROPAGATION: Duration = millis(500);

/// Opens a session. Returns its id, or the `retry-after` of the rejection.
async fn open(sim: &Sim, node: &Node, function: &Function) -> Result<String, u64> {
    outcome(&open_session(sim, node, &function.headers(&[])).await)
}

#[track_caller]
fn outcome(response: &HttpResponse) -> Result<String, u64> {
    let session = header(response, "nvcf-reqid");
    if response.status().is_success() {
        return Ok(session.expect("a session").to_owned());
    }
    assert_eq!(
        (response.status().as_u16(), body(response), session),
        (429, "exceeded rate limit", None)
    );
    let seconds = header(response, "retry-after").and_then(|value| value.parse().ok());
    Err(seconds
        .filter(|seconds| *seconds >= 1)
        .expect("retry-after in seconds"))
}

/// Waits until every node counts this number of sessions of the tenant `demo`.
async fn await_count(cluster: &Cluster, count: u64) {
    for node in cluster.nodes() {
        let counted = async || {
            (node.admin(&["tenant", "limit", "demo"]).await["sessions_now"] == count).then_some(())
        };
        cluster
            .sim()
            .within(PROPAGATION, "the sessions are counted", counted)
            .await;
    }
}

#[test]
fn c_err_8_rate_limit_applies_across_regions() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = deploy(&cluster).await;
        let set = [
            "version",
            "set",
            &function.version,
            "--rate",
            "2",
            "--burst",
            "4",
        ];
        let limit = &cluster.admin(&set).await["limit"];
        assert!(limit["rate"] == 2.0 && limit["burst"] == 4, "{limit}");

        let nodes = cluster.nodes();
        let end = sim.elapsed() + secs(4);
        let mut opened = 0;
        let mut rejected = 0;
        for node in nodes.iter().cycle().take_while(|_| sim.elapsed() < end) {
            match open(&sim, node, &function).await {
                Ok(_) => opened += 1,
                Err(_) => rejected += 1,
            }
            sim.advance(millis(50)).await;
        }
        // The burst and 4 s at the rate make 12. The last token is due at the very end.
        assert!((11..=12).contains(&opened), "{opened}");
        assert!(rejected > opened, "{rejected}");
    });
}

#[test]
fn c_err_8_exhausted_rate_limit_rejects_new_sessions_but_not_resumes() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = deploy(&cluster).await;
        let client = Client::new(&sim);
        let nodes = cluster.nodes();
        cluster
            .admin(&[
                "version",
                "set",
                &function.version,
                "--rate",
                "0.001",
                "--burst",
                "1",
            ])
            .await;
        let session = open(&sim, &nodes[0], &function).await.expect("the burst");
        sim.advance(PROPAGATION).await;
        for (node, sum) in nodes.iter().zip(1..) {
            let retry_after = open(&sim, node, &function).await.expect_err("no token");
            let grpc = client.sum(node, &function, &[]).await;
            grpc.assert_error(tonic::Code::ResourceExhausted, "exceeded rate limit");
            assert_eq!(grpc.headers.get_all("retry-after").iter().count(), 1);
            for seconds in [
                retry_after,
                grpc.header("retry-after")
                    .expect("a header")
                    .parse()
                    .expect("seconds"),
            ] {
                assert!((995..=1000).contains(&seconds), "{seconds}");
            }
            assert_eq!(
                client
                    .sum(node, &function, &[("nvcf-reqid", &session)])
                    .await
                    .sum(),
                sum
            );
        }

        cluster
            .admin(&[
                "version",
                "set",
                &function.version,
                "--rate",
                "10000",
                "--burst",
                "100",
            ])
            .await;
        for node in &nodes {
            sim.retry(PROPAGATION, "the higher rate applies", async || {
                open(&sim, node, &function).await
            })
            .await;
        }
    });
}

#[test]
fn c_err_8_quota_applies_across_regions_until_a_session_ends() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::THREE_REGIONS).await;
        let (function, _) = deploy(&cluster).await;
        let nodes = cluster.nodes();
        let mut sessions = Vec::new();
        cluster
            .admin(&["tenant", "limit", "demo", "--sessions", "3"])
            .await;
        for (node, count) in nodes.iter().zip(1..) {
            sessions.push(open(&sim, node, &function).await.expect("below the quota"));
            await_count(&cluster, count).await;
        }
        for node in &nodes {
            open(&sim, node, &function).await.expect_err("at the quota");
        }
        cluster.admin(&["session", "end", &sessions[0]]).await;
        await_count(&cluster, 2).await;
        open(&sim, &nodes[2], &function)
            .await
            .expect("below the quota");
        await_count(&cluster, 3).await;
    });
}

#[test]
fn c_err_8_changed_quota_applies_immediately() {
    run(async |sim| {
        let cluster = Cluster::start(&sim, &Cluster::ONE_REGION).await;
        let (function, _) = deploy(&cluster).await;
        let nodes = cluster.nodes();
        for (quota, count) in [("1", 1), ("2", 2)] {
            cluster
                .admin(&["tenant", "limit", "demo", "--sessions", quota])
                .await;
            open(&sim, &nodes[1], &function)
                .await
                .expect("below the quota");
            await_count(&cluster, count).await;
            cluster
                .admin(&["tenant", "limit", "demo", "--sessions", "9", "--dry-run"])
                .await;
            for node in &nodes {
                open(&sim, node, &function).await.expect_err("at the quota");
            }
        }
        cluster
            .admin(&["tenant", "limit", "demo", "--sessions", "none"])
            .await;
        open(&sim, &nodes[0], &function).await.expect("no quota");
    });
}

#[test]
fn c_err_8_call_without_version_is_rejected_only_if_all_versions_are_exhausted() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let (function, _) = deploy(&cluster).await;
        let without_workers = function.add_version(&cluster, &[]).await.version;
        open(&sim, &node, &function).await.expect("no limit");
        node.admin(&["version", "set", &function.version, "--sessions", "1"])
            .await;
        node.admin(&[
            "version",
            "set",
            &without_workers,
            "--rate",
            "0.001",
            "--burst",
            "1",
        ])
        .await;
        open(&sim, &node, &function)
            .await
            .expect_err("at the quota");

        let any_version = [
            ("authorization", &*function.bearer),
            ("function-id", &function.function),
            ("grpc-timeout", "3S"),
        ];
        // This call takes the only token of the other version, and waits for a worker.
        assert_eq!(open_session(&sim, &node, &any_version).await.status(), 504);
        outcome(&open_session(&sim, &node, &any_version).await).expect_err("both are exhausted");
    });
}

#[test]
fn c_err_8_limits_are_shown_and_audited() {
    run(async |sim| {
        let (cluster, node) = single_node(&sim).await;
        let tenant = Function::create(&cluster, "acme", &[]).await.tenant;
        let set = node
            .admin(&[
                "tenant",
                "limit",
                "acme",
                "--sessions",
                "9",
                "--rate",
                "0.5",
            ])
            .await;
        let (viewer, _) = create_key(&node, &["viewer"]).await;
        let change = node
            .command_as(&viewer, &["tenant", "limit", "acme", "--sessions", "1"])
            .await;
        error_text(change, Code::Permission);
        let shown = node
            .command_as(&viewer, &["tenant", "limit", "acme", "-o", "json"])
            .await;
        let shown: Value = serde_json::from_str(&shown.expect("the limit")).expect("JSON");
        for limit in [&set["limit"], &shown["limit"]] {
            assert!(
                limit["sessions_max"] == 9 && limit["rate"] == 0.5 && limit["burst"] == 1,
                "{limit}"
            );
        }
        let lifted = node
            .admin(&["tenant", "limit", "acme", "--rate", "none"])
            .await;
        assert!(lifted["limit"]["rate"].is_null(), "{lifted}");
        let entry = format!("limit tenant {tenant} to 9 sessions, 0.500 new");
        assert_contains(&node.admin(&["audit", "list"]).await.to_string(), &[&entry]);
    });
}

#[test]
fn c_err_8_invalid_limits_explain_the_fix() {
    run(async |sim| {
        let (_, node) = single_node(&sim).await;
        node.admin(&["tenant", "create", "acme"]).await;
        for (tenant, flag, value, code, expected) in [
            ("acme", "--burst", "3", Code::Usage, "a burst needs a rate"),
            (
                "acme",
                "--sessions",
                "1000000001",
                Code::Usage,
                "0 for no limit",
            ),
            (
                "unknown",
                "--sessions",
                "1",
                Code::Other,
                "pontoon tenant list",
            ),
        ] {
            assert_contains(
                &fails(&node, code, &["tenant", "limit", tenant, flag, value]).await,
                &[expected],
            );
        }
    });
}
