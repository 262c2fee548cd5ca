//! Compatibility tests with unmodified servers (gunicorn, uvicorn, hypercorn), clients (curl, httpx, grpcio, fetch) and proxies
//! (tinyproxy, nginx).

use super::{DOMAIN, shared};
use crate::support::client::{Client, keys};
use crate::support::cluster::Cluster;
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::raw::{Answer, Connection, exchange};
use crate::support::worker::{Function, Sidecar, attached};
use crate::support::{cli, node, python, skipped, wait};
use serde_json::{Value, json};
use std::collections::BTreeSet;
use std::fs;
use std::net::TcpStream;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

/// The timeout for a server to start listening.
const LISTENS_WITHIN: Duration = Duration::from_secs(30);

/// Starts a Python server with `-m <module> ...`, in the location of the test apps.
pub(super) fn serve(name: &str, folder: &Path, arguments: &[&str]) -> Option<Process> {
    let mut command = Command::new(python::interpreter()?);
    command
        .arg("-m")
        .args(arguments)
        .current_dir(python::scripts());
    // Otherwise Python writes its bytecode beside the scripts.
    command.env("PYTHONDONTWRITEBYTECODE", "1");
    Some(Process::start(name, folder, &mut command))
}

/// Waits until something listens at a TCP address, or at the path of a Unix socket.
#[track_caller]
pub(super) fn listens(process: &Process, address: &str) {
    wait::until(LISTENS_WITHIN, "the server listens", || {
        assert!(process.ended().is_none(), "{}", process.output());
        match address.strip_prefix("unix:") {
            Some(path) => UnixStream::connect(path).is_ok(),
            None => TcpStream::connect(address).is_ok(),
        }
        .then_some(())
    });
}

/// Starts the WSGI app in gunicorn, which serves connections concurrently. Also returns its address.
#[track_caller]
fn app(name: &str, folder: &Path) -> Option<(Process, String)> {
    let address = free();
    let arguments = ["--threads", "8", "--bind", &address, "apps:wsgi"];
    let server = serve(name, folder, &[&["gunicorn"], &arguments[..]].concat())?;
    listens(&server, &address);
    Some((server, address))
}

/// Starts a sidecar for a server with the README's command plus `more`, and waits until it is attached.
#[track_caller]
pub(super) fn attach(
    cluster: &Cluster,
    function: &Function,
    name: &str,
    address: &str,
    more: &[&str],
) -> Process {
    let mut command = Sidecar::command(cluster, name, "us-east", address, &function.worker_key);
    command.env_remove("NO_PROXY").env_remove("no_proxy");
    let logs = cluster.data().join("logs");
    let sidecar = Process::start(&format!("{name}-sidecar"), &logs, command.args(more));
    attached(cluster, name, 2);
    sidecar
}

/// Whether curl is installed. Reports the test as skipped if not.
fn has_curl() -> bool {
    let found = Command::new("curl").arg("--version").output().is_ok();
    if !found {
        skipped("there is no curl");
    }
    found
}

/// Parses the JSON body of a 200 response.
#[track_caller]
pub(super) fn told(answer: &Answer) -> Value {
    assert_eq!(answer.status, 200, "{}", answer.text());
    serde_json::from_str(answer.text()).expect("JSON")
}

#[test]
fn c_rsm_7_k_hlt_1_unmodified_python_servers_are_workers() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    for (name, app) in [
        ("gunicorn", "apps:wsgi"),
        ("uvicorn", "apps:asgi"),
        ("hypercorn", "apps:asgi"),
        ("http.server", ""),
    ] {
        let address = free();
        let port = address.rsplit(':').next().expect("a port");
        let arguments = match name {
            "uvicorn" => vec![name, "--port", port, app],
            "http.server" => vec![name, port, "--bind", "127.0.0.1"],
            _ => vec![name, "--bind", &address, app],
        };
        let Some(server) = serve(name, &logs, &arguments) else {
            return;
        };
        listens(&server, &address);
        let function = Function::create(cluster, name, &["--slots", "8"]);
        let _sidecar = attach(cluster, &function, name, &address, &[]);
        let node = cluster.client_address("us-west");
        let first = exchange(node, "GET", "/", &function.keys(&[]));
        assert_eq!(first.status, 200, "{name}: {}", first.text());
        let id = first.header("nvcf-reqid");
        for turn in 2..=8 {
            // Each call uses a new connection.
            let again = exchange(node, "GET", "/", &function.keys(&[("nvcf-reqid", id)]));
            assert_eq!(again.status, 200, "{name}: {}", again.text());
            if !app.is_empty() {
                let one = told(&first);
                let other = told(&again);
                assert_eq!(other["count"], turn, "{name}");
                assert_eq!(other["process"], one["process"], "{name}");
            }
        }
        if !app.is_empty() {
            // A short-lived child process of the worker must not end the session.
            let keys = function.keys(&[("nvcf-reqid", id)]);
            assert_eq!(told(&exchange(node, "GET", "/fork", &keys))["count"], 9);
            wait::emulate_delay(Duration::from_secs(3));
            assert_eq!(
                told(&exchange(node, "GET", "/", &keys))["count"],
                10,
                "{name}"
            );
        }
    }
}

#[test]
fn c_rsm_7_forked_helpers_start_and_exit_without_ending_a_session() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let address = free();
    let logs = cluster.data().join("logs");
    let Some(server) = serve("helper", &logs, &["helper_server", &address]) else {
        return;
    };
    listens(&server, &address);
    let function = Function::create(cluster, "helper", &["--slots", "8"]);
    let health = ["--health", "http:/health"];
    let _sidecar = attach(cluster, &function, "helper", &address, &health);
    let node = cluster.client_address("us-east");
    let first = exchange(node, "GET", "/", &function.keys(&[]));
    assert_eq!(first.status, 200, "{}", first.text());
    let keys = function.keys(&[("nvcf-reqid", first.header("nvcf-reqid"))]);
    for _ in 0..3 {
        let toggled = exchange(node, "GET", "/toggle", &keys);
        assert_eq!(toggled.status, 200, "{}", toggled.text());
    }
    assert_eq!(exchange(node, "GET", "/", &keys).status, 200);
}

/// A second connection to this server would wait until the first is closed, which it lets the node keep for a minute.
#[test]
fn clients_on_different_cores_take_turns_on_one_connection_to_a_single_threaded_server() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let address = free();
    let Some(server) = serve(
        "single",
        &cluster.data().join("logs"),
        &["single_server", &address],
    ) else {
        return;
    };
    listens(&server, &address);
    let function = Function::create(cluster, "single", &["--stateless", "--slots", "4"]);
    let _sidecar = attach(cluster, &function, "single", &address, &["--health", "tcp"]);
    // A node gives each connection to the core that has the fewest.
    let clients = [(); 4].map(|()| Connection::open(cluster.client_address("us-east")));
    let ports =
        BTreeSet::from_iter(clients.iter().cycle().take(400).map(|client| {
            told(&client.exchange("GET", "/", &function.keys(&[])))["port"].to_string()
        }));
    assert_eq!(ports.len(), 1, "{ports:?}");
}

#[test]
fn k_hlt_1_workers_on_unix_sockets_and_tls_get_the_configured_host() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let made = Command::new("openssl")
        .args([
            "req",
            "-x509",
            "-newkey",
            "ec",
            "-pkeyopt",
            "ec_paramgen_curve:prime256v1",
        ])
        .args(["-nodes", "-days", "2", "-subj", "/CN=worker"])
        .args(["-addext", "subjectAltName=IP:127.0.0.1"])
        .args(["-keyout", "worker.key", "-out", "worker.pem"])
        .current_dir(&logs)
        .output();
    if !made.is_ok_and(|made| made.status.success()) {
        return skipped("there is no openssl");
    }
    let socket = format!("unix:{}", logs.join("worker.sock").display());
    let tls = free();
    let certificate = logs.join("worker.pem");
    let certificate = certificate.to_str().expect("UTF-8");
    let port = tls.rsplit(':').next().expect("a port");
    let key = logs.join("worker.key");
    let key = key.to_str().expect("UTF-8");
    let with_tls = [
        "uvicorn",
        "--port",
        port,
        "--ssl-certfile",
        certificate,
        "--ssl-keyfile",
        key,
    ];
    let https = format!("https://{tls}");
    let ca = ["--worker-ca-file", certificate, "--host", "app.example"];
    let on_socket = ["gunicorn", "--bind", &socket, "apps:wsgi"];
    for (name, server, listening, address, more) in [
        ("on-a-socket", &on_socket[..], &socket, &socket, &ca[2..]),
        (
            "with-tls",
            &[&with_tls[..], &["apps:asgi"]].concat()[..],
            &tls,
            &https,
            &ca[..],
        ),
    ] {
        let Some(server) = serve(name, &logs, server) else {
            return;
        };
        listens(&server, listening);
        let function = Function::create(cluster, name, &["--slots", "8"]);
        let _sidecar = attach(cluster, &function, name, address, more);
        let node = cluster.client_address("us-east");
        let said = told(&exchange(node, "GET", "/", &function.keys(&[])));
        assert_eq!(said["host"], "app.example", "{name}");
    }
}

#[test]
fn k_con_1_sidecar_connects_through_a_forward_proxy() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    if Command::new("tinyproxy").arg("-v").output().is_err() {
        return skipped("there is no tinyproxy");
    }
    let address = free();
    let config = logs.join("tinyproxy.conf");
    let port = address.rsplit(':').next().expect("a port");
    let text = format!(
        "Port {port}\nListen 127.0.0.1\nTimeout 600\nBasicAuth me secret\nLogLevel Connect\n"
    );
    fs::write(&config, text).expect("written");
    let proxy = Process::start(
        "tinyproxy",
        &logs,
        Command::new("tinyproxy").arg("-d").arg("-c").arg(config),
    );
    listens(&proxy, &address);
    let Some((_server, worker)) = app("behind-proxy", &logs) else {
        return;
    };
    let function = Function::create(cluster, "behind-proxy", &["--slots", "8"]);
    let through = format!("http://me:secret@{address}");
    let _sidecar = attach(
        cluster,
        &function,
        "behind-proxy",
        &worker,
        &["--proxy", &through],
    );
    let node = cluster.client_address("us-east");
    told(&exchange(node, "GET", "/", &function.keys(&[])));
    let log = proxy.output();
    assert!(
        log.matches("CONNECT ").count() >= 3,
        "two control streams and a tunnel: {log}"
    );
}

#[test]
fn c_fwd_2_c_key_1_a_client_may_name_its_function_in_the_host_and_keep_its_authorization() {
    if !has_curl() {
        return;
    }
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let Some((_server, address)) = app("by-host", &logs) else {
        return;
    };
    let function = Function::create(cluster, "by-host", &["--slots", "8"]);
    let _sidecar = attach(cluster, &function, "by-host", &address, &[]);
    let node = cluster.client_address("us-east");
    for named in [&function.function, "by-host"] {
        let said = cli::run(
            Command::new("curl")
                .args(["-sS", "--max-time", "30", "--noproxy", "*", "-H"])
                .arg(format!("host: {named}.{}", DOMAIN.1))
                .arg("-H")
                .arg(format!("x-pontoon-authorization: {}", function.bearer))
                .args(["-H", "authorization: Bearer theirs"])
                .arg(format!("http://{node}/")),
        );
        let said: Value = serde_json::from_str(&said).expect("JSON");
        assert_eq!(said["credential"], "Bearer theirs");
        assert_eq!(said["host"], format!("{named}.{}", DOMAIN.1));
    }
}

/// Runs one client of `everyday.py`, and returns its JSON output.
fn everyday(what: &str, cluster: &Cluster, keys: &[(&str, &str)]) -> Option<Value> {
    let mut command = Command::new(python::interpreter()?);
    command.arg(python::scripts().join("everyday.py")).arg(what);
    command.args(["us-east", "us-west"].map(|region| cluster.client_address(region)));
    let keys: serde_json::Map<String, Value> = keys
        .iter()
        .map(|(name, value)| ((*name).to_owned(), json!(value)))
        .collect();
    let said = cli::run(command.arg(Value::from(keys).to_string()));
    Some(serde_json::from_str(&said).expect("JSON"))
}

/// Proves C-FWD-5b.
#[test]
fn c_lsn_1_c_err_15_everyday_clients_need_no_settings() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let Some((_server, address)) = app("everyday", &logs) else {
        return;
    };
    let function = Function::create(cluster, "everyday", &["--slots", "8"]);
    let _sidecar = attach(cluster, &function, "everyday", &address, &[]);
    let httpx = everyday("httpx", cluster, &function.keys(&[])).expect("Python");
    assert_eq!(
        httpx,
        json!([
            ["HTTP/1.1", 200, 100_000],
            ["HTTP/1.1", 401, 0],
            ["HTTP/2", 200, 100_000],
            ["HTTP/2", 401, 0],
        ])
    );

    let client = Client::start().expect("Python");
    client.connect("node", cluster.client_address("us-east"));
    let text = "the worker speaks HTTP/1.1 only, and gRPC needs HTTP/2";
    client
        .echo("node", &function.keys(&[]), "hello")
        .fails(12, text);

    // Each response is `true`: from grpcio with three forms of the node's address, and then over gRPC-Web.
    let demo = keys(cluster, &[]);
    let grpcio = everyday("grpcio", cluster, &demo).expect("Python");
    assert_eq!(grpcio, json!(["0801", "0801", "0801"]));
    let web = everyday("grpc_web", cluster, &demo).expect("Python");
    assert_eq!(
        web,
        json!([
            ["application/grpc-web", "0801", 0x80, true],
            ["application/grpc-web-text", "0801", 0x80, true],
        ])
    );
}

/// Proves C-PIN-4b.
#[test]
fn c_pin_4_c_err_16_connections_with_a_one_session_key_share_the_session() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let Some(mut fetch) = node::command() else {
        return;
    };
    let function = Function::create(cluster, "one-session", &["--slots", "1"]);
    cluster.ask(&["version", "set", &function.version, "--regions", "us-east"]);
    let mut running = Vec::new();
    for number in 0..2 {
        let name = format!("one-session-{number}");
        let Some((server, address)) = app(&name, &logs) else {
            return;
        };
        running.push((attach(cluster, &function, &name, &address, &[]), server));
    }
    let tenant = &function.tenant;
    let key = cluster.ask(&[
        "key",
        "create",
        "--kind",
        "client",
        "--tenant",
        tenant,
        "--one-session",
    ]);
    let bearer = format!("Bearer {}", key["secret"].as_str().expect("a secret"));
    let keys = json!({"authorization": bearer, "function-id": function.function});
    let node = cluster.client_address("us-west");
    let counts = cli::run(fetch.arg("fetch.js").arg(node).arg(keys.to_string()));
    assert_eq!(counts.trim(), "[1,2,3,4,5,6,7,8,9,10]");

    // A website has one key for all of its visitors.
    let visit = || {
        let keys = [
            ("authorization", &*bearer),
            ("function-id", &function.function),
            ("origin", "https://site.example"),
        ];
        let answer = exchange(node, "GET", "/", &keys);
        told(&answer);
        answer.header("nvcf-reqid").to_owned()
    };
    assert_ne!(visit(), visit());

    // The client that opens the session may disconnect before it gets a worker.
    let another = function.beside(cluster, "one-session-race", &["--slots", "8"]);
    cluster.ask(&["version", "set", &another.version, "--regions", "us-east"]);
    let (_server, address) = app("race", &logs).expect("Python");
    let _sidecar = attach(cluster, &another, "race", &address, &[]);
    for _ in 0..3 {
        let said = everyday(
            "race",
            cluster,
            &[
                ("authorization", &bearer),
                ("function-id", &another.function),
            ],
        );
        let said = said.expect("Python");
        assert_eq!(said[0], json!([200]), "{said}");
        assert!(
            said[1].as_u64().is_some_and(|sessions| sessions <= 2),
            "{said}"
        );
    }

    // If sessions may be in several regions, no single directory can identify the key's session.
    cluster.ask(&["version", "set", &function.version, "--regions", "any"]);
    let refused = exchange(
        node,
        "GET",
        "/",
        &[
            ("authorization", &bearer),
            ("function-id", &function.function),
        ],
    );
    assert_eq!(refused.status, 400);
    assert!(
        refused.text().contains("needs a function in one region"),
        "{}",
        refused.text()
    );
}

/// nginx in front of a node, with plain HTTP at one port and gRPC at another.
fn nginx(cluster: &Cluster, folder: &Path) -> Option<(Process, String, String)> {
    if Command::new("nginx").arg("-v").output().is_err() {
        skipped("there is no nginx");
        return None;
    }
    let home: PathBuf = folder.join("nginx");
    fs::create_dir_all(&home).expect("a folder");
    let plain = free();
    let grpc = free();
    let node = cluster.client_address("us-east");
    let config = format!(
        "daemon off; pid nginx.pid; error_log stderr warn; events {{}}\n\
         http {{ access_log off; client_max_body_size 0; client_body_temp_path b; proxy_temp_path p; fastcgi_temp_path f;\n\
         uwsgi_temp_path u; scgi_temp_path s; upstream node {{ server {node}; keepalive 8; }}\n\
         server {{ listen {plain}; location / {{ proxy_pass http://node; proxy_http_version 1.1;\n\
         proxy_request_buffering off; proxy_set_header Connection \"\"; }} }}\n\
         server {{ listen {grpc} http2; location / {{ grpc_pass grpc://{node}; }} }} }}\n"
    );
    fs::write(home.join("nginx.conf"), config).expect("written");
    let mut command = Command::new("nginx");
    command
        .arg("-p")
        .arg(&home)
        .args(["-c", "nginx.conf", "-e", "stderr"]);
    let process = Process::start("nginx", folder, &mut command);
    listens(&process, &plain);
    Some((process, plain, grpc))
}

#[test]
fn c_lsn_3_behind_nginx_calls_succeed_and_unauthenticated_uploads_get_401() {
    if !has_curl() {
        return;
    }
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let logs = cluster.data().join("logs");
    let Some(client) = Client::start() else {
        return;
    };
    let Some((_nginx, plain, grpc)) = nginx(cluster, &logs) else {
        return;
    };
    client.connect("nginx", &grpc);
    let demo = keys(cluster, &[]);
    assert_eq!(client.sum("nginx", &demo, 7).code(), 0);
    let upload = logs.join("upload");
    fs::write(&upload, vec![b'x'; 3_000_000]).expect("written");
    for turn in 0..10 {
        let status = cli::run(
            Command::new("curl")
                .args([
                    "-sS",
                    "--max-time",
                    "30",
                    "--noproxy",
                    "*",
                    "-o",
                    "/dev/null",
                    "-w",
                    "%{http_code}",
                ])
                .args([
                    "-H",
                    "authorization: Bearer wrong",
                    "-H",
                    "expect:",
                    "--data-binary",
                ])
                .arg(format!("@{}", upload.display()))
                .arg(format!("http://{plain}/upload")),
        );
        assert_eq!(status, "401", "turn {turn}");
    }
}
