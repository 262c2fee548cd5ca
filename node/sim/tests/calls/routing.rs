//! Records the outcome of many requests to a function with `--api openai`: for each `--models`, one and two workers, and four
//! credentials. `routing.txt` has the table, and `BLESS=1` rewrites it.

use crate::calls::session_tokens::mint;
use crate::calls::sharing::guest;
use crate::calls::support::{Fixture, HOLD, Http, Llm, ONE_NODE, Reply, any_version, bearer_only};
use futures::FutureExt as _;
use futures::future::{BoxFuture, join_all};
use pontoon_sim::{millis, secs, simulate};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::{env, fs};

const LEGEND: &str = "\
# Worker a lists `small` and `large`, and has the response resp_a_0 and the file resp_a_1. Worker b lists `small`.
# The columns are a key for all functions, a key for this one, a session token, and a guest that names the function.
# Each has the status, and who responds to such requests: the node, one worker, or both.
# `no slot` marks the requests of the second key that a worker serves while all slots are in use.
";

const REQUESTS: &[&str] = &[
    r#"POST /v1/chat/completions {"model":"small"}"#,
    r#"POST /v1/chat/completions {"model":"large"}"#,
    r#"POST /v1/chat/completions {"model":"large-alias"}"#,
    r#"POST /v1/chat/completions {"model":"llm"}"#,
    r#"POST /v1/chat/completions {"model":"unknown"}"#,
    r#"POST /v1/chat/completions {"model":"small","model":"large"}"#,
    r#"POST /v1/chat/completions {"model":"#,
    r#"POST /v1/chat/completions {}"#,
    r#"POST /v1/embeddings?model=large {"model":"small"}"#,
    r#"POST /api/chat {"model":"large"}"#,
    r#"POST /tokenize {}"#,
    r#"POST /no/row {"model":"large"}"#,
    r#"POST /v1/responses {"model":"small","previous_response_id":"resp_a_0"}"#,
    r#"POST /v1/responses {"previous_response_id":"resp_a_0"}"#,
    r#"POST /v1/responses/resp_a_0/cancel {}"#,
    r#"POST /v1/batches {"input_file_id":"resp_a_1"}"#,
    r#"POST /v1/files text"#,
    "GET /v1/responses/resp_a_0",
    "GET /v1/responses/resp_a_0?stream=true",
    "GET /v1/responses/unknown",
    "GET /v1/files/resp_a_1/content",
    "DELETE /v1/files/resp_a_1",
    "GET /v1/files",
    "GET /v1/models",
    "GET /v1/models/large",
    "GET /v1/models/LARGE",
    "GET /v1/models/llm",
    "GET /v1/models/unknown",
    "GET /v1/realtime?model=large",
    "HEAD /",
    "GET /api/version",
    "GET /api/tags",
    "GET /props",
    "GET /metrics",
    "GET /no/row",
    r#"POST /api/show {"name":"large"}"#,
    r#"POST /api/pull {"model":"large"}"#,
    r#"POST /api/pull {"model":"new"}"#,
    r#"POST /API/Pull/ {"model":"small"}"#,
    r#"DELETE /api/delete {"model":"large"}"#,
    r#"POST /api/copy {"source":"large","destination":"new"}"#,
    r#"POST /api/create {"from":"large"}"#,
    r#"POST /api/blobs/sha256:00 text"#,
    r#"POST /lora-adapters []"#,
];

fn send(connection: &Http, request: &str, headers: &[(&str, &str)]) -> BoxFuture<'static, Reply> {
    match Vec::from_iter(request.splitn(3, ' '))[..] {
        [method, target, body] => {
            let length = body.len().to_string();
            let headers = [headers, &[("content-length", &length)]].concat();
            connection.send_body(method, target, &headers, body.to_owned())
        }
        [method, target] => connection.send(method, target, headers),
        _ => panic!("{request}"),
    }
}

async fn outcome(
    connection: &Http,
    request: &str,
    headers: &[(&str, &str)],
    pool: usize,
) -> String {
    let mut statuses = BTreeSet::new();
    let mut workers = BTreeSet::new();
    // Two concurrent requests that take a slot reach both workers if they may. Others choose at random.
    for _ in 0..8 {
        for reply in join_all([0, 1].map(|_| send(connection, request, headers))).await {
            statuses.insert(reply.status.to_string());
            workers.extend(reply.header("x-worker").map(str::to_owned));
        }
        if workers.is_empty() || workers.len() == pool {
            break;
        }
    }
    let who = ["node", "one", "both"][workers.len()];
    format!("{} {who}", Vec::from_iter(statuses).join("/"))
}

/// The lines of the table for one function.
async fn section(fixture: &Fixture, models: &[&str], workers: usize) -> String {
    let policy = [&["--api", "openai", "--slots", "1"], models].concat();
    let llm = fixture.create("llm", &policy).await;
    let mut servers = vec![Llm::attach(fixture, &llm, "a", &["small", "large"]).await];
    let named = any_version(&llm, &[]);
    let connection = fixture.http(0).await;
    for path in ["/v1/responses", "/v1/files"] {
        let created: Value = connection
            .post(path, &named, r#"{"model":"small"}"#)
            .await
            .json();
        assert_eq!(created["worker"], "a");
    }
    if workers == 2 {
        servers.push(Llm::attach(fixture, &llm, "b", &["small"]).await);
    }
    let limited = fixture
        .with_key(&llm, &["--function", "llm", "--may-mint", "--manage"])
        .await;
    let token = mint(fixture, &limited, "visitor", json!({})).await;
    let guest = guest(fixture, &llm).await;
    fixture
        .admin(&["function", "share", "llm", "--tenant", "guest"])
        .await;
    fixture.sim.advance(secs(15)).await;
    let credentials = [
        bearer_only(&llm).to_vec(),
        bearer_only(&limited).to_vec(),
        bearer_only(&token).to_vec(),
        any_version(&guest, &[]),
    ];
    let mut lines = Vec::new();
    for request in REQUESTS {
        let mut line = format!("{request:<74}");
        for headers in &credentials {
            let outcome = outcome(&connection, request, headers, workers).await;
            write!(line, "{outcome:<14}").expect("a string takes any text");
        }
        lines.push(line);
    }

    let holding = any_version(&llm, &[HOLD]);
    let hold = |_| connection.post("/v1/completions", &holding, r#"{"model":"small"}"#);
    let _held = Vec::from_iter((0..workers).map(hold));
    fixture.sim.advance(secs(1)).await;
    for (request, line) in REQUESTS.iter().zip(&mut lines) {
        let reply = send(&connection, request, &credentials[1]);
        fixture.sim.advance(millis(100)).await;
        if reply
            .now_or_never()
            .is_some_and(|reply| reply.header("x-worker").is_some())
        {
            line.push_str("no slot");
        }
    }
    Vec::from_iter(lines.iter().map(|line| line.trim_end())).join("\n")
}

/// Proves C-API-4b, C-API-6b, C-MOD-2b, C-MOD-3b, C-MOD-3c, C-MOD-3d and C-MOD-7b.
#[test]
fn each_request_has_the_outcome_in_the_table() {
    let mut table = LEGEND.to_owned();
    for models in [&[][..], &["--models", "auto"], &["--models", "small,large"]] {
        for workers in [1, 2] {
            let lines = simulate(1, async |sim| {
                section(&Fixture::start(&sim, &ONE_NODE).await, models, workers).await
            });
            let flags = [&["--api openai"], models].concat().join(" ");
            write!(table, "\n# {flags}; workers: {workers}\n{lines}\n").unwrap();
        }
    }
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/calls/routing.txt");
    if env::var_os("BLESS").is_some() {
        fs::write(path, &table).unwrap();
    }
    let recorded = fs::read_to_string(path).unwrap();
    let pairs = recorded.lines().zip(table.lines());
    let changed = Vec::from_iter(pairs.filter(|(before, now)| before != now));
    assert!(table == recorded, "{changed:#?}");
}
