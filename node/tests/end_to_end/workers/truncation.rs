//! Tests that a truncated response never looks complete, even if only the close of the worker's connection delimits its body.

use super::fixtures::{RequestHeaders, TIMEOUT, attach_to_first_node, listen};
use super::{NOWHERE, relayed, shared};
use crate::support::cluster::{self, Cluster, Node};
use crate::support::process::Process;
use crate::support::worker::Function;
use crate::support::{cli, skipped, turn, wait};
use rustix::process::Signal;
use std::io::{self, BufReader, Write as _};
use std::net::TcpStream;
use std::process::Command;

const FIRST_PART: &str = "the first part";

/// More than socket buffers hold, so that a reset at the regular end of a tunnel would lose bytes.
const COMPLETE_LENGTH: usize = 4 << 20;

/// curl's exit codes for a partial transfer, a reset connection and a reset HTTP/2 stream.
const TRANSFER_ERRORS: [i32; 3] = [18, 56, 92];

/// An HTTP/1.0 server. It ends only the response to `/complete`.
fn serve(stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::new(stream);
    let request = RequestHeaders::read(&mut stream)?;
    let mut writer = stream.get_ref();
    writer.write_all(b"HTTP/1.0 200 OK\r\n\r\n")?;
    if request.path() == "/complete" {
        return writer.write_all(&vec![b'x'; COMPLETE_LENGTH]);
    }
    writer.write_all(FIRST_PART.as_bytes())?;
    io::copy(&mut stream, &mut io::sink()).map(drop)
}

fn curl(cluster: &Cluster, node: &Node, function: &Function, version: &str, path: &str) -> Command {
    let mut command = Command::new("curl");
    command.args(["-sSN", "--max-time", "60", "--noproxy", "*", version]);
    for (name, value) in function.keys(&[]) {
        command.arg("-H").arg(format!("{name}: {value}"));
    }
    match node.client_tls.rsplit_once(':') {
        Some((_, port)) => command
            .arg(format!("https://localhost:{port}{path}"))
            .arg("--cacert")
            .arg(cluster.ca()),
        None => command.arg(format!("http://{}{path}", node.client)),
    };
    command
}

/// Kills a sidecar during responses to each HTTP version, at the sidecar's node and at one that needs a relay.
fn check(cluster: &Cluster, name: &str, policy: &[&str], versions: &[&str]) {
    if Command::new("curl").arg("--version").output().is_err() {
        return skipped("there is no curl");
    }
    let logs = cluster.data().join("logs");
    let function = Function::create(cluster, name, &[&["--slots", "32"], policy].concat());
    let sidecar = attach_to_first_node(cluster, &function, name, &listen(serve));
    let relays_before = relayed(cluster);
    let mut clients = Vec::new();
    for node in &cluster.ready().nodes[..2] {
        for version in versions {
            let case = format!("{name}-{}{version}", node.name);
            let complete = cli::run(&mut curl(cluster, node, &function, version, "/complete"));
            assert_eq!(complete.len(), COMPLETE_LENGTH, "{case}");
            let mut command = curl(cluster, node, &function, version, "/endless");
            let client = Process::start(&case, &logs, &mut command);
            wait::until(TIMEOUT, "the response has begun", || {
                client.output().contains(FIRST_PART).then_some(())
            });
            clients.push((case, client));
        }
    }
    assert!(relayed(cluster) > relays_before, "nothing was relayed");

    sidecar.signal(Signal::KILL);
    let exits = clients
        .iter()
        .map(|(case, client)| (case, client.wait(TIMEOUT).code()));
    let wrong: Vec<_> = exits
        .filter(|(_, code)| !code.is_some_and(|code| TRANSFER_ERRORS.contains(&code)))
        .collect();
    assert!(wrong.is_empty(), "no transfer error: {wrong:?}");
}

const CLEAR_TEXT: [&str; 3] = ["--http2-prior-knowledge", "--http1.1", "--http1.0"];

#[test]
fn c_err_10_killed_sidecar_aborts_close_delimited_responses() {
    let _logs = shared().logs_on_panic();
    check(shared(), "truncated", &[], &CLEAR_TEXT);
}

#[test]
fn c_err_10_killed_sidecar_aborts_close_delimited_stateless_responses() {
    let _logs = shared().logs_on_panic();
    check(
        shared(),
        "truncated-stateless",
        &["--stateless"],
        &CLEAR_TEXT,
    );
}

#[test]
fn c_err_10_killed_sidecar_aborts_close_delimited_responses_with_tls() {
    let _turn = turn();
    let cluster = Cluster::start_with(&cluster::folder(), &["--tls"], &[NOWHERE]);
    check(&cluster, "truncated-tls", &[], &["--http2", "--http1.1"]);
}
