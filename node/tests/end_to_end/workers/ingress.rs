//! Tests that sidecars and `pontoon connect` reach the nodes through nginx and HAProxy, with the configurations of `docs/guides/worker-networks.md`
//! (K-CON-5).

use super::fixtures::{RequestHeaders, TIMEOUT, listen, respond};
use crate::support::cluster::{self, Cluster, binary};
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, attached};
use crate::support::{cli, raw, skipped, turn, wait};
use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use std::fs;
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;

const PAGE: &str = include_str!("../../../../docs/guides/worker-networks.md");

/// A response of many WebSocket frames.
fn body() -> String {
    (0..30_000).map(|number| format!("{number} ")).collect()
}

fn echo_websocket(mut stream: BufReader<TcpStream>, key: &str) -> io::Result<()> {
    let hash = digest(
        &SHA1_FOR_LEGACY_USE_ONLY,
        format!("{key}258EAFA5-E914-47DA-95CA-C5AB0DC85B11").as_bytes(),
    );
    let accept = BASE64_STANDARD.encode(hash);
    let mut output = stream.get_ref().try_clone()?;
    write!(
        output,
        "HTTP/1.1 101 Switching\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-accept: {accept}\r\n\r\n"
    )?;
    io::copy(&mut stream, &mut output).map(drop)
}

/// Sends a request and a WebSocket through `pontoon connect` and an ingress (C-LOC-1).
fn call_through_connect(port: &str, function: &Function, ca: &Path, folder: &Path) {
    let address = free();
    let mut command = Command::new(binary());
    command.args([
        "connect",
        &format!("https://127.0.0.1:{port}"),
        "--listen",
        &address,
        "--function",
        &function.function,
    ]);
    command.arg("--ca-file").arg(ca).env(
        "PONTOON_API_KEY",
        function.bearer.trim_start_matches("Bearer "),
    );
    let connect = Process::start(&format!("connect-{port}"), folder, &mut command);
    wait::until(TIMEOUT, "connect listens", || {
        assert!(connect.ended().is_none(), "{}", connect.output());
        connect.output().contains("Listening").then_some(())
    });
    let mut client = Command::new("curl");
    assert!(cli::run(client.args(["-sS", "--noproxy", "*", &address])) == body());

    let mut socket = BufReader::new(TcpStream::connect(&address).expect("a connection"));
    socket
        .get_ref()
        .set_read_timeout(Some(TIMEOUT))
        .expect("a socket");
    let upgrade = "GET / HTTP/1.1\r\nhost: localhost\r\nconnection: upgrade\r\nupgrade: websocket\r\nsec-websocket-version: 13\r\n\
 sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n";
    socket
        .get_mut()
        .write_all(upgrade.as_bytes())
        .expect("a request");
    let response = RequestHeaders::read(&mut socket).expect("a response");
    assert_eq!(
        response.get("sec-websocket-accept"),
        Some("s3pPLMBiTxaQ9kYGzzhZRbK+xOo=")
    );
    socket.get_mut().write_all(b"echo").expect("a message");
    let mut echo = [0; 4];
    socket.read_exact(&mut echo).expect("an echo");
    assert_eq!(&echo, b"echo");
}

/// Creates the certificate of the ingress for `localhost` and 127.0.0.1. Returns its CA, which is not the cluster's.
fn issue_site_certificate(folder: &Path) -> PathBuf {
    for arguments in [
        "cert ca --out public --cluster public",
        "cert node --ca public --name site --san localhost --san 127.0.0.1 --out site",
    ] {
        cli::run(
            Command::new(binary())
                .current_dir(folder)
                .args(arguments.split(' ')),
        );
    }
    for (from, to) in [
        ("site/node.pem", "site.pem"),
        ("site/node.key", "site.pem.key"),
    ] {
        fs::copy(folder.join(from), folder.join(to)).expect("a copy");
    }
    folder.join("public/ca.pem")
}

/// Starts a program with its configuration from the page, and returns its port.
fn start_ingress(program: &str, cluster: &Cluster, folder: &Path) -> (Process, String) {
    let (_, block) = PAGE
        .split_once(&format!("```{program}\n"))
        .expect("a code block");
    let (block, _) = block.split_once("```").expect("its end");
    let address = free();
    let mut config = block
        .replace("0.0.0.0:443", &address)
        .replace("/etc/ingress", &folder.to_string_lossy())
        .replace("/etc/pontoon/ca.pem", &cluster.ca().to_string_lossy())
        .replace("nodes.internal", "localhost")
        .replace("workers.example.com", "localhost")
        // The sidecar must accept the older version.
        .replace("TLSv1.2 TLSv1.3", "TLSv1.2")
        // The default paths need root.
        .replace(
            "http {",
            "http { access_log off; client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;",
        );
    for (number, node) in (1..).zip(&cluster.ready().nodes) {
        config = config
            .replace(&format!("10.0.0.{number}:10086"), &node.worker)
            .replace(&format!("10.0.0.{number}:10081"), &node.client);
    }
    let path = folder.join(format!("{program}.conf"));
    fs::write(&path, config).expect("a writable directory");
    if program == "haproxy" {
        // HAProxy ignores a directive in the wrong section, with only a warning.
        cli::run(Command::new(program).args(["-c", "-dW", "-f"]).arg(&path));
    }
    let mut command = Command::new(program);
    match program {
        "nginx" => command
            .args([
                "-e",
                "stderr",
                "-g",
                "daemon off; master_process off; pid nginx.pid;",
                "-p",
            ])
            .arg(folder)
            .arg("-c"),
        _ => command.args(["-db", "-f"]),
    };
    let process = Process::start(program, folder, command.arg(path));
    wait::until(TIMEOUT, "the ingress listens", || {
        assert!(process.ended().is_none(), "{}", process.output());
        TcpStream::connect(&address).ok()
    });
    (process, address.replace("127.0.0.1:", ""))
}

/// Proves C-LOC-1h and K-CON-5b.
#[test]
fn k_con_5_sidecars_serve_through_the_documented_ingresses() {
    for program in ["nginx", "haproxy", "curl"] {
        if Command::new(program).arg("-V").output().is_err() {
            return skipped(&format!("there is no {program}"));
        }
    }
    let _turn = turn();
    // It accepts nothing, so any connection stays in its backlog.
    let advertised = TcpListener::bind("127.0.0.1:0").expect("a port");
    advertised.set_nonblocking(true).expect("a valid socket");
    let address = advertised.local_addr().expect("an address").to_string();
    let cluster = Cluster::start_with(
        &cluster::folder(),
        &["--tls"],
        &[("PONTOON__ADVERTISE__WORKER", &address)],
    );
    let _logs = cluster.logs_on_panic();
    cluster.stop_sidecars();
    while advertised.accept().is_ok() {}
    let folder = cluster.data().join("logs");
    let public_ca = issue_site_certificate(&folder);
    let worker = listen(|stream| {
        let mut stream = BufReader::new(stream);
        match RequestHeaders::read(&mut stream)?.get("sec-websocket-key") {
            Some(key) => echo_websocket(stream, key),
            None => respond(stream.get_mut(), 200, &body()),
        }
    });
    let function = Function::create(&cluster, "ingress", &["--slots", "16"]);
    let sidecar = |name: &str, nodes: &str, function: &Function| {
        let region = &cluster.ready().nodes[0].region;
        let mut command =
            Sidecar::command_with_nodes(&[nodes], name, region, &worker, &function.worker_key);
        command
            .env("SSL_CERT_FILE", &public_ca)
            .env_remove("SSL_CERT_DIR");
        command
    };
    let serve = |name: &str, function: &Function, command: &mut Command| {
        let process = Process::start(&format!("{name}-sidecar"), &folder, command);
        attached(&cluster, name, 2);
        for node in &cluster.ready().nodes {
            let response = raw::exchange(&node.client, "GET", "/", &function.keys(&[]));
            assert!(
                response.status == 200 && response.text() == body(),
                "{name}: {}",
                response.status
            );
        }
        process
    };

    let mut running = Vec::new();
    for (program, path) in [("nginx", "/workers"), ("haproxy", "")] {
        let (ingress, port) = start_ingress(program, &cluster, &folder);
        let url = format!("https://localhost:{port}{path}");
        let function = function.beside(&cluster, program, &["--slots", "16"]);
        cli::run(sidecar(program, &url, &function).arg("--check"));
        let process = serve(program, &function, &mut sidecar(program, &url, &function));

        let mut client = Command::new("curl");
        client
            .args(["-sS", "--noproxy", "*", "--cacert"])
            .arg(&public_ca);
        for (name, value) in function.keys(&[]) {
            client.args(["-H", &format!("{name}: {value}")]);
        }
        assert!(cli::run(client.arg(format!("https://127.0.0.1:{port}/"))) == body());
        call_through_connect(&port, &function, &public_ca, &folder);
        running.push((process, ingress, port));
    }
    assert!(
        advertised.accept().is_err(),
        "an advertised address was dialed without --ca-file"
    );

    let haproxy = format!("localhost:{}", running[1].2);
    let mut untrusting = sidecar("untrusting", &format!("https://{haproxy}"), &function);
    let error = cli::fail(
        69,
        untrusting.env("SSL_CERT_FILE", cluster.ca()).arg("--check"),
    );
    assert!(error.contains("the TLS check"), "{error}");

    let mut fallback = sidecar("fallback", &haproxy, &function);
    let process = serve(
        "fallback",
        &function,
        fallback.arg("--ca-file").arg(&public_ca),
    );
    assert!(process.output().contains("using WebSockets"));
}
