//! Tests the rate and the daily tokens of each user.

use crate::calls::support::{Fixture, HOLD, Llm, ONE_NODE, Reply, any_version, text};
use futures::future::{BoxFuture, join_all};
use pontoon_sim::{Function, Sim, millis, run, secs};
use serde_json::{Value, json};
use std::time::Duration;

const OPENAI: [&str; 4] = ["--api", "openai", "--queue", "10m"];

async fn limit(fixture: &Fixture, tenant: &str, flags: &[&str]) -> Value {
    fixture
        .admin(&[&["tenant", "limit", tenant], flags].concat())
        .await
}

async fn send(
    fixture: &Fixture,
    node: usize,
    user: &Function,
    more: &[(&str, &str)],
    body: &Value,
) -> BoxFuture<'static, Reply> {
    fixture.http(node).await.post(
        "/v1/chat/completions",
        &user.headers(more),
        body.to_string(),
    )
}

fn costing(tokens: u64) -> Value {
    json!({"reports": {"prompt_tokens": tokens + 500, "prompt_tokens_details": {"cached_tokens": 501}, "completion_tokens": 1}})
}

async fn spend(fixture: &Fixture, node: usize, user: &Function, tokens: u64) -> Reply {
    send(fixture, node, user, &[], &costing(tokens)).await.await
}

/// Proves C-USR-2b and C-ERR-25.
#[test]
fn c_usr_1_c_usr_2_tokens_reject_new_and_queued_calls_of_their_user_only() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture
            .create("llm", &[&OPENAI[..], &["--slots", "1"]].concat())
            .await;
        let server = Llm::attach(&fixture, &llm, "gpu", &[]).await;
        let other = fixture
            .create_sibling(&llm, "other", &["--stateless"])
            .await;
        fixture.attach(&other, "other").await;
        let ada = fixture.with_key(&llm, &["--subject", "ada"]).await;
        let bob = fixture.with_key(&llm, &["--subject", "bob"]).await;
        limit(&fixture, "llm", &["--user-tokens", "1k/day"]).await;
        limit(
            &fixture,
            "llm",
            &["--subject", "bob", "--user-tokens", "none"],
        )
        .await;

        let mut batch = Vec::new();
        for _ in 0..5 {
            batch.push(send(&fixture, 0, &ada, &[HOLD], &costing(600)).await);
            sim.advance(millis(100)).await;
        }
        server.release();
        let replies = join_all(batch).await;
        assert_eq!(
            Vec::from_iter(replies.iter().map(|reply| reply.status)),
            [200, 200, 429, 429, 429]
        );
        assert_eq!(
            replies[1].header("x-ratelimit-remaining-tokens"),
            Some("400")
        );
        let rejected = spend(&fixture, 0, &ada, 1).await;
        let error = &serde_json::from_str::<Value>(&rejected.body).expect("JSON")["error"];
        assert_eq!(
            (text(&error["code"]), rejected.header("x-should-retry")),
            ("insufficient_quota".to_owned(), Some("false"))
        );
        assert!(
            text(&error["message"]).contains("your 1000 tokens")
                && text(&error["message"]).contains("00:00 UTC"),
            "{error}"
        );

        fixture
            .admin(&[
                "function",
                "weigh",
                &llm.function,
                &format!("{}=1", llm.version),
            ])
            .await;
        // Neither a call without a slot nor one of another API needs tokens.
        assert_eq!(
            fixture
                .get(0, "/api/version", &any_version(&ada, &[]))
                .await
                .status,
            200
        );
        assert_eq!(
            fixture
                .post(
                    0,
                    &fixture
                        .with_key(&other, &["--subject", "ada"])
                        .await
                        .headers(&[])
                )
                .await
                .status,
            200
        );
        for _ in 0..2 {
            let reply = spend(&fixture, 0, &bob, 5_000).await;
            assert_eq!(
                (reply.status, reply.header("x-ratelimit-limit-tokens")),
                (200, None)
            );
        }
        let usage = fixture.admin(&["usage"]).await;
        let row = usage["rows"]
            .as_array()
            .expect("rows")
            .iter()
            .find(|row| row["user"] == "ada")
            .expect("a row");
        assert_eq!(
            ["budget_tokens", "budget_tokens_used", "failures"].map(|field| row[field].as_u64()),
            [1_000, 1_200, 0].map(Some)
        );
        let (_, health) = fixture.health(&[]).await;
        assert_eq!(health["warnings"], json!([]));

        limit(
            &fixture,
            "llm",
            &["--subject", "bob", "--user-tokens", "inherit"],
        )
        .await;
        limit(
            &fixture,
            "llm",
            &["--subject", "ada", "--user-tokens", "2k/day"],
        )
        .await;
        assert_eq!(
            [
                spend(&fixture, 0, &ada, 1).await.status,
                spend(&fixture, 0, &bob, 1_000).await.status,
                spend(&fixture, 0, &bob, 1).await.status
            ],
            [200, 200, 429]
        );
    });
}

#[test]
fn c_usr_2_rate_counts_new_sessions_at_all_nodes_and_never_a_resume() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &[("n1", "eu"), ("n2", "eu")]).await;
        let (web, _sidecar) = fixture
            .serve("web", &["--slots", "32", "--window", "5m"])
            .await;
        let ada = fixture.with_key(&web, &["--subject", "ada"]).await;
        limit(&fixture, "web", &["--user-rate", "3/min"]).await;
        sim.advance(secs(1)).await;

        let id = fixture.post(0, &ada.headers(&[])).await.id();
        for remaining in ["1", "0"] {
            assert_eq!(
                fixture
                    .post(0, &ada.headers(&[]))
                    .await
                    .header("x-ratelimit-remaining-requests"),
                Some(remaining)
            );
        }
        let rejected = fixture.post(0, &ada.headers(&[])).await;
        assert_eq!(
            (
                rejected.status,
                rejected.header("retry-after"),
                rejected.header("x-should-retry")
            ),
            (429, Some("20"), None)
        );
        assert!(
            rejected.body.contains("3 calls a minute"),
            "{}",
            rejected.body
        );
        sim.advance(secs(5)).await;
        for node in 0..2 {
            assert_eq!(fixture.post(node, &ada.headers(&[])).await.status, 429);
            assert_eq!(
                fixture
                    .post(node, &ada.headers(&[("nvcf-reqid", &id)]))
                    .await
                    .status,
                200
            );
            assert_eq!(fixture.post(node, &web.headers(&[])).await.status, 200);
        }
        sim.advance(secs(15)).await;
        assert_eq!(fixture.post(0, &ada.headers(&[])).await.status, 200);
    });
}

#[test]
fn c_usr_4_unreported_and_cancelled_calls_are_estimated_and_errors_are_free() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        let _server = Llm::attach(&fixture, &llm, "gpu", &["m"]).await;
        limit(&fixture, "llm", &["--user-tokens", "1M/day"]).await;
        let body = |model| json!({"model": model, "messages": [{"role": "user", "content": "one two three four ".repeat(250)}]});
        let estimated = async || {
            fixture.admin(&["usage"]).await["rows"][0]["estimated_tokens"]
                .as_u64()
                .expect("a number")
        };

        assert_eq!(
            send(&fixture, 0, &llm, &[], &body("unknown"))
                .await
                .await
                .status,
            404
        );
        assert_eq!(estimated().await, 0);
        assert_eq!(
            send(&fixture, 0, &llm, &[], &body("m")).await.await.status,
            200
        );
        let one = estimated().await;
        assert!((1_000..1_020).contains(&one), "{one}");
        let connection = fixture.http(0).await;
        let (mut request, _reply) = connection.start("/v1/chat/completions", &llm.headers(&[HOLD]));
        request
            .send_data(body("m").to_string().into(), true)
            .expect("a stream");
        sim.advance(secs(1)).await;
        request.send_reset(h2::Reason::CANCEL);
        sim.advance(secs(1)).await;
        let row = &fixture.admin(&["usage"]).await["rows"][0];
        assert_eq!(
            ["estimated_tokens", "budget_tokens_used", "input_tokens"]
                .map(|field| row[field].as_u64()),
            [2 * one, 2 * one, 0].map(Some)
        );
    });
}

/// The node estimates a request when it frees the replay buffer: at its limit of 4 MiB, or at the start or the end of the response.
#[test]
fn c_usr_4_request_is_estimated_once_for_any_size_and_response() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        let _server = Llm::attach(&fixture, &llm, "gpu", &["m"]).await;
        limit(&fixture, "llm", &["--user-tokens", "1M/day"]).await;
        let mut before = 0;
        // Spaces cost nothing. The server returns those in `reports`.
        for (spaces, response_bytes) in [(0, 0), (0, 300_000), (900, 0)] {
            let content = format!("word {}", " ".repeat(spaces)).repeat(5_000);
            let body = json!({"model": "m", "messages": [{"role": "user", "content": content}], "reports": " ".repeat(response_bytes)});
            let reply = send(&fixture, 0, &llm, &[], &body).await;
            assert_eq!(reply.await.status, 200);
            let usage = fixture.admin(&["usage"]).await;
            let total = usage["rows"][0]["estimated_tokens"]
                .as_u64()
                .expect("a number");
            let tokens = total - std::mem::replace(&mut before, total);
            assert!(
                (5_000..5_020).contains(&tokens),
                "{spaces}, {response_bytes}: {tokens}"
            );
        }
    });
}

#[test]
fn c_usr_1_limits_and_user_headers_survive_a_catalog_file_and_an_export() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let web = fixture.create("web", &[]).await;
        let show = async || {
            fixture.nodes[0]
                .command(&["catalog", "show"])
                .await
                .expect("a file")
        };
        fixture.with_key(&web, &["--user-header", "X-User"]).await;
        let without = show().await;
        limit(
            &fixture,
            "web",
            &["--user-rate", "60/min", "--user-tokens", "1.5M/day"],
        )
        .await;
        let limited = limit(
            &fixture,
            "web",
            &["--subject", "b\"ob", "--user-rate", "none"],
        )
        .await;
        let with = show().await;
        assert!(
            with.contains("user_tokens = \"1500k/day\"")
                && with.contains("user_header = \"x-user\""),
            "{with}"
        );
        for text in [&without, &with] {
            fixture
                .admin(&["apply", "--file", &fixture.file("catalog.toml", text)])
                .await;
            assert_eq!(show().await, *text);
        }

        let export = sim.directory().join("export").display().to_string();
        fixture.nodes[0]
            .command(&["cluster", "export", &export])
            .await
            .expect("an export");
        let other = Fixture::start(&sim, &[("m1", "eu")]).await;
        other.nodes[0]
            .command(&["cluster", "import", &export])
            .await
            .expect("an import");
        assert_eq!(limit(&other, "web", &[]).await, limited);
        assert_eq!(
            other.nodes[0]
                .command(&["catalog", "show"])
                .await
                .expect("a file"),
            with
        );
    });
}

#[test]
fn c_usr_3_budgets_hold_under_random_load_with_restarts_and_partitions() {
    run(async |sim| check_budgets(&sim, 3).await);
}

#[test]
#[ignore = "slow"]
fn c_usr_3_budgets_hold_under_long_random_load_with_restarts_and_partitions() {
    run(async |sim| check_budgets(&sim, 12).await);
}

/// A call's tokens, as the test has counted them.
struct Charge {
    user: usize,
    node: usize,
    tokens: u64,
    /// From then on, every node must know them.
    known_at: Duration,
}

/// A node must reject a user if the charges that it must know reach the budget, and may only if all charges do.
async fn check_budgets(sim: &Sim, rounds: usize) {
    let fixture = Fixture::start(sim, &[("n1", "eu"), ("n2", "us"), ("n3", "ap")]).await;
    let llm = fixture
        .create("llm", &[&OPENAI[..], &["--slots", "8"]].concat())
        .await;
    let _server = Llm::attach(&fixture, &llm, "gpu", &[]).await;
    let mut users = Vec::new();
    for name in ["ada", "bob", "cy"] {
        users.push(fixture.with_key(&llm, &["--subject", name]).await);
    }
    let budget = 2_000 * rounds as u64;
    limit(
        &fixture,
        "llm",
        &["--user-tokens", &format!("{budget}/day")],
    )
    .await;
    let mut charges: Vec<Charge> = Vec::new();
    let mut rejections = 0;
    for round in 0..rounds {
        let victim = sim.below(3);
        let node = &fixture.nodes[victim];
        let others = Vec::from_iter(
            fixture
                .nodes
                .iter()
                .map(pontoon_sim::Node::ip)
                .filter(|ip| *ip != node.ip()),
        );
        let is_partitioned = round % 3 == 1;
        if is_partitioned {
            sim.network().partition(&[node.ip()], &others);
        } else {
            // A crash may lose what was not saved yet.
            sim.advance(secs(3)).await;
            if round % 3 == 0 {
                drop(node.stop().await)
            } else {
                node.kill()
            }
            node.start();
            fixture.cluster.settle().await;
        }
        for _ in 0..30 {
            let user = sim.below(3);
            let node = sim.below(3);
            let tokens = 1 + sim.below(300 * (user + 1)) as u64;
            let began = sim.elapsed();
            let sum = |is_counted: &dyn Fn(&Charge) -> bool| {
                charges
                    .iter()
                    .filter(|one| one.user == user && is_counted(one))
                    .map(|one| one.tokens)
                    .sum::<u64>()
            };
            match spend(&fixture, node, &users[user], tokens).await.status {
                200 => {
                    assert!(
                        sum(&|one| one.node == node || one.known_at <= began) < budget,
                        "round {round}: user {user} is served beyond the budget"
                    );
                    let known_at = if is_partitioned {
                        Duration::MAX
                    } else {
                        sim.elapsed() + secs(15)
                    };
                    charges.push(Charge {
                        user,
                        node,
                        tokens,
                        known_at,
                    });
                }
                429 => {
                    assert!(
                        sum(&|_| true) >= budget,
                        "round {round}: user {user} is rejected below the budget"
                    );
                    rejections += 1;
                }
                status => assert!(is_partitioned, "{status}"),
            }
            sim.advance(millis(sim.below(2_000) as u64)).await;
        }
        sim.network().heal();
        fixture.cluster.settle().await;
        sim.advance(secs(15)).await;
        charges
            .iter_mut()
            .for_each(|one| one.known_at = one.known_at.min(sim.elapsed()));
    }
    assert!(
        rejections > 0 && charges.len() > 10 * rounds,
        "{rejections} rejections, {} charges",
        charges.len()
    );
}

/// Proves C-USR-4c.
#[test]
fn c_usr_4_any_route_that_may_run_is_estimated_but_not_the_input_of_a_stopped_later_turn() {
    run(async |sim| {
        let fixture = Fixture::start(&sim, &ONE_NODE).await;
        let llm = fixture.create("llm", &OPENAI).await;
        let _server = Llm::attach(&fixture, &llm, "gpu", &[]).await;
        limit(&fixture, "llm", &["--user-tokens", "10k/day"]).await;
        let question = json!({"role": "user", "content": "word ".repeat(1_000)});
        let first = json!({"messages": [question]});
        let later = json!({"messages": [question, {"role": "assistant", "content": "Done."}]});
        for (path, body, is_stopped, is_charged) in [
            ("/a/future/route", &first, false, true),
            ("/llm/v1/chat/completions", &first, false, true),
            ("/llm/v1/messages/count_tokens", &first, false, false),
            ("/v1/chat/completions", &first, true, true),
            ("/v1/chat/completions", &later, false, true),
            ("/v1/chat/completions", &later, true, false),
            ("/llm/v1/chat/completions", &later, true, false),
        ] {
            let user = fixture.with_key(&llm, &["--manage"]).await;
            let headers = user.headers(if is_stopped { &[HOLD] } else { &[] });
            let reply = fixture.http(0).await.post(path, &headers, body.to_string());
            assert_eq!(
                tokio::time::timeout(secs(2), reply).await.is_err(),
                is_stopped
            );
            sim.advance(secs(1)).await;
            let reply = spend(&fixture, 0, &user, 1).await;
            let left: u64 = reply
                .header("x-ratelimit-remaining-tokens")
                .expect("a budget")
                .parse()
                .expect("a number");
            assert!(
                if is_charged {
                    8_900..9_000
                } else {
                    10_000..10_001
                }
                .contains(&left),
                "{path}: {left}"
            );
        }
    });
}
