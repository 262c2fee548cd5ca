//! The console: who may see it, what it is made of, and how it looks in a browser.

use crate::support::cluster::{self, Cluster, PONTOON};
use crate::support::worker::{Function, Sidecar, Worker};
use crate::support::{cli, node, ops, skipped, turn, wait};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::Value;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

const CHROMIUM: &str = "/usr/bin/chromium";

/// The answer to a GET as this host, with more lines in its head.
fn get(address: &str, path: &str, host: &str, more: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{more}connection: close\r\n\r\n");
    ops::exchange(address, &head).expect("an answer")
}

fn status(answer: &str) -> &str {
    answer.split(' ').nth(1).expect("a status")
}

#[test]
fn o_con_1_the_page_is_whole_for_its_own_machine_and_refused_under_other_names() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let ops = &cluster.ready().nodes[0].ops;
    let page = get(ops, "/", "localhost:10083", "");
    let policy = "content-security-policy: default-src 'none'; script-src 'self'";
    assert!(
        page.starts_with("HTTP/1.1 200") && page.contains(policy),
        "{page}"
    );
    let parts = page.split('"').filter(|part| part.starts_with("/console/"));
    let parts: Vec<&str> = parts.collect();
    assert_eq!(parts.len(), 3, "{parts:?}");
    for part in parts {
        assert_eq!(status(&get(ops, part, "127.0.0.1", "")), "200", "{part}");
    }
    let look = get(ops, "/console/look?workers=us-east", "[::1]:1", "");
    let (_, body) = look.split_once("\r\n\r\n").expect("a body");
    let look: Value = serde_json::from_str(body).expect("JSON");
    assert_eq!(look["nodes"]["total"], 3, "{look}");
    assert!(look["workers"]["found"].as_u64() >= Some(1), "{look}");
    assert!(look["workers"]["found"].as_u64() < look["workers"]["total"].as_u64());
    // A website that gives its own name this address.
    assert_eq!(
        status(&get(ops, "/console/look", "evil.example", "")),
        "421"
    );
    assert_eq!(status(&get(ops, "/console/other", "localhost", "")), "404");
    assert_eq!(
        status(&get(ops, "/console/explain?id=x", "localhost", "")),
        "400"
    );
    let post = "POST /console/look HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    assert_eq!(status(&ops::exchange(ops, post).expect("an answer")), "405");
}

#[test]
fn o_con_1_with_tls_the_console_takes_a_viewers_token_and_metrics_none() {
    let _turn = turn();
    let cluster = Cluster::start_in(&cluster::folder(), &["--tls"]);
    let _logs = cluster.logs_on_panic();
    let ops = &cluster.ready().nodes[0].ops;
    let elsewhere = get(ops, "/console/look?workers=a", "node-1.example:10083", "");
    assert_eq!(status(&elsewhere), "307");
    let place = "location: https://node-1.example:10083/console/look?workers=a\r\n";
    assert!(elsewhere.contains(place), "{elsewhere}");

    let viewer = ["key", "create", "--kind", "viewer", "--subject", "on call"];
    let viewer = cluster.ask(&viewer);
    let viewer = viewer["secret"].as_str().expect("a secret");
    let basic = |token: &str| {
        let pair = BASE64_STANDARD.encode(format!("anybody:{token}"));
        format!("authorization: Basic {pair}\r\n")
    };
    let known = wait::until(WITHIN, "the key is known everywhere", || {
        let seen = get(ops, "/console/look", "localhost", &basic(viewer));
        (status(&seen) == "200").then_some(seen)
    });
    assert!(known.contains("\"problems\""), "{known}");
    let bearer = format!("authorization: Bearer {viewer}\r\n");
    assert_eq!(status(&get(ops, "/", "localhost", &bearer)), "200");
    let worker_key = basic("pnt_w_x");
    for wrong in ["", "authorization: Basic ?\r\n", &worker_key] {
        for path in ["/", "/console/page.js", "/console/lately"] {
            let refused = get(ops, path, "localhost", wrong);
            assert_eq!(status(&refused), "401", "{wrong} {path}");
            assert!(refused.contains("www-authenticate: Basic "), "{refused}");
            assert!(refused.contains("--kind viewer"), "{refused}");
        }
    }
    for path in ["/metrics", "/livez", "/readyz"] {
        assert_eq!(
            status(&get(ops, path, "node-1.example", "")),
            "200",
            "{path}"
        );
    }
    let Ok(curl) = Command::new("curl").arg("--version").output() else {
        return skipped("there is no curl");
    };
    assert!(curl.status.success());
    let mut curl = Command::new("curl");
    curl.args(["-sS", "--noproxy", "*", "--max-time", "20", "--cacert"]);
    curl.arg(cluster.ca());
    let page = cli::run(curl.arg("-u").arg(format!(":{viewer}")).args([
        format!("https://{ops}/metrics"),
        format!("https://{ops}/console/look"),
    ]));
    assert!(
        page.contains("pontoon_group_voters{") && page.contains("\"problems\""),
        "{page}"
    );
}

#[test]
fn o_con_1_chromium_shows_a_cluster_and_explains_a_session() {
    let _turn = turn();
    if !Path::new(CHROMIUM).is_file() {
        return skipped("chromium is not there: apt-get install chromium");
    }
    let Some(mut browser) = node::command() else {
        return;
    };
    let cluster = Cluster::start();
    let _logs = cluster.logs_on_panic();
    let ready = cluster.ready();
    let markup = "<img src=x onerror=alert(1)>";
    let function = Function::create(&cluster, markup, &["--slots", "2"]);
    let worker = Worker::demo("markup", &cluster.data());
    let _sidecar = Sidecar::attach(&cluster, &function, markup, "us-east", &worker);
    let mut call = Command::new(PONTOON);
    call.args(["call", "--endpoint", cluster.client_address("us-east")])
        .env("FUNCTION_ID", &ready.function_id)
        .env("API_KEY", &ready.api_key);
    let session = cli::json(&mut call);
    let dies = ready.nodes.last().expect("a node");
    let said = cli::run(
        browser
            .arg("console.js")
            .env("CASE_CHROMIUM", CHROMIUM)
            .env("CASE_CONSOLE", format!("http://{}/", ready.nodes[0].ops))
            .env(
                "CASE_SESSION",
                session["request_id"].as_str().expect("an id"),
            )
            .env("CASE_MARKUP", markup)
            .env("CASE_NODE", &dies.name)
            .env("CASE_NODE_PID", dies.pid.to_string()),
    );
    assert_eq!(
        said.lines().filter(|line| line.starts_with("ok ")).count(),
        6,
        "{said}"
    );
}
