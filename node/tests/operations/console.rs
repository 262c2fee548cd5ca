//! Tests the web console: access control on loopback and with TLS, and its pages in Chromium.

use crate::support::cluster::{Cluster, binary, folder};
use crate::support::worker::{Function, Sidecar, Worker, text};
use crate::support::{cli, node, ops, raw, skipped, turn, wait};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

const CHROMIUM: &str = "/usr/bin/chromium";

/// Sends a GET with this `host` and the raw header lines in `more`, and returns the response.
fn get(address: &str, path: &str, host: &str, more: &str) -> String {
    let head = format!("GET {path} HTTP/1.1\r\nhost: {host}\r\n{more}connection: close\r\n\r\n");
    ops::exchange(address, &head).expect("an answer")
}

fn status(answer: &str) -> &str {
    answer.split(' ').nth(1).expect("a status")
}

#[test]
fn o_con_1_loopback_console_needs_no_token_and_rejects_other_host_names() {
    let cluster = Cluster::shared();
    let _logs = cluster.logs_on_panic();
    let ops = &cluster.ready().nodes[0].ops;
    // A website can resolve its own name to a loopback address.
    for (host, expected) in [
        ("localhost:10083", "200"),
        ("127.0.0.1", "200"),
        ("[::1]:1", "200"),
        ("evil.example", "421"),
    ] {
        for path in ["/", "/console/look"] {
            assert_eq!(status(&get(ops, path, host, "")), expected, "{host} {path}");
        }
    }
}

#[test]
fn o_con_1_with_tls_the_console_requires_a_viewer_token_but_metrics_do_not() {
    let cluster = super::shared_tls_cluster();
    let _logs = cluster.logs_on_panic();
    let ops = &cluster.ready().nodes[0].ops;
    let elsewhere = get(ops, "/console/look?q=a", "node-1.example:10083", "");
    assert_eq!(status(&elsewhere), "307");
    let place = "location: https://node-1.example:10083/console/look?q=a\r\n";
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
    for wrong in [String::new(), basic("pnt_w_x")] {
        assert_eq!(
            status(&get(ops, "/", "localhost", &wrong)),
            "401",
            "{wrong}"
        );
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
    let mut call = Command::new(binary());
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
        9,
        "{said}"
    );
}

/// Proves O-CON-2.
#[test]
fn o_con_3_chromium_signs_in_looks_up_calls_and_marks_missing_data() {
    let _turn = turn();
    if !Path::new(CHROMIUM).is_file() {
        return skipped("chromium is not there: apt-get install chromium");
    }
    let Some(mut browser) = node::command() else {
        return;
    };
    let cluster = Cluster::start_in(&folder(), &["--tls"]);
    let _logs = cluster.logs_on_panic();
    let nodes =
        cluster.ready().nodes.iter().map(
            |node| serde_json::json!({"name": node.name, "client": node.client, "ops": node.ops}),
        );
    browser
        .arg("console_calls.mjs")
        .env("CASE_CHROMIUM", CHROMIUM)
        .env("CASE_BINARY", binary())
        .env("CASE_DATA", cluster.data())
        .env(
            "CASE_NODES",
            serde_json::Value::from_iter(nodes).to_string(),
        )
        .env("PONTOON_ENDPOINT", format!("https://{}", cluster.admin()))
        .env("PONTOON_TOKEN", &cluster.ready().admin_token)
        .env("PONTOON_CA_FILE", cluster.ca());
    let output = cli::run(&mut browser);
    assert_eq!(
        output
            .lines()
            .filter(|line| line.starts_with("ok "))
            .count(),
        9,
        "{output}"
    );
}

#[test]
fn o_con_4_chromium_finds_each_of_150_users_and_functions() {
    let _turn = turn();
    if !Path::new(CHROMIUM).is_file() {
        return skipped("chromium is not there: apt-get install chromium");
    }
    let Some(mut browser) = node::command() else {
        return;
    };
    let cluster = Cluster::start();
    let _logs = cluster.logs_on_panic();
    assert_eq!(cluster.ask(&["calls"])["calls"], serde_json::json!([]));
    let function = Function::create(&cluster, "notebooks", &["--slots", "4"]);
    let worker = Worker::demo("notebooks", &cluster.data());
    let _sidecar = Sidecar::attach(&cluster, &function, "gpu-server-17", "us-east", &worker);
    let user = |number| format!("maximiliane.oberhauser-{number}@research.university.example");
    let tenant = ["--tenant", &*function.tenant];
    cluster.ask(&[
        "tenant",
        "limit",
        &function.tenant,
        "--user-rate",
        "1000/min",
        "--user-tokens",
        "2M/day",
    ]);
    cluster.ask(&[
        "tenant",
        "limit",
        &function.tenant,
        "--subject",
        &user(149),
        "--user-rate",
        "1/min",
    ]);
    for number in 0..150 {
        cluster.ask(
            &[
                &["function", "create", &format!("function-{number}")][..],
                &tenant,
            ]
            .concat(),
        );
        let key =
            cluster.ask(&[&["key", "create", "--subject", &user(number)][..], &tenant].concat());
        let bearer = format!("Bearer {}", text(&key, "secret"));
        let name = format!("room-{number}");
        let headers = [
            ("authorization", &*bearer),
            ("function-id", &function.function),
            ("x-pontoon-session", &name),
        ];
        let response = raw::exchange(
            cluster.client_address("us-east"),
            "GET",
            "/sessions",
            &headers,
        );
        assert_eq!(response.status, 200);
        if number == 1 || number == 148 {
            cluster.ask(&["session", "end", &name]);
        }
    }
    browser
        .arg("console_search.mjs")
        .env("CASE_CHROMIUM", CHROMIUM);
    let output = cli::run(browser.env(
        "CASE_CONSOLE",
        format!("http://{}/", cluster.ready().nodes[0].ops),
    ));
    assert_eq!(
        output
            .lines()
            .filter(|line| line.starts_with("ok "))
            .count(),
        6,
        "{output}"
    );
}
