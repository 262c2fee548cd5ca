//! Tests which failures of a live server make its sidecar restart it (K-HLT-4). [`super::canary`] has the stalls.

use super::fixtures::{RequestHeaders, TIMEOUT, listen, respond};
use super::shared;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, attached};
use crate::support::{raw, wait};
use std::fs;
use std::io::{BufReader, Write as _};
use std::net::TcpStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

const FAILS: [&str; 2] = ["--canary", "echo >>canaries; false"];
const PASSES: [&str; 2] = ["--canary", "echo >>canaries"];

/// A server that responds with the status in the path. Its sidecar runs a command that records its starts.
struct Server {
    name: &'static str,
    function: Function,
    is_unhealthy: Arc<AtomicBool>,
    directory: tempfile::TempDir,
    _sidecar: Process,
}

impl Server {
    fn start(name: &'static str, policy: &[&str], flags: &[&str]) -> Self {
        let cluster = shared();
        let directory = tempfile::tempdir().expect("a temporary directory");
        let is_unhealthy = Arc::new(AtomicBool::new(false));
        let state = Arc::clone(&is_unhealthy);
        let address = listen(move |stream| {
            let mut stream = BufReader::new(stream);
            let status = match RequestHeaders::read(&mut stream)?.path() {
                "/health" if state.load(Ordering::Relaxed) => 503,
                "/socket" => return send_messages(stream.get_mut()),
                path => path[1..].parse().unwrap_or(200),
            };
            respond(stream.get_mut(), status, "")
        });
        let function = Function::create(cluster, name, &[&["--slots", "8"], policy].concat());
        let mut sidecar =
            Sidecar::command(cluster, name, "us-east", &address, &function.worker_key);
        // On a busy machine, even a canary that passes may take seconds.
        let dead_after = if flags == PASSES { "60s" } else { "3s" };
        sidecar.args(["--dead-after", dead_after]).args(flags);
        sidecar.args(["--", "sh", "-c", "echo >>starts; exec tail -f /dev/null"]);
        sidecar.current_dir(directory.path());
        let sidecar = Process::start(
            &format!("{name}-sidecar"),
            &cluster.data().join("logs"),
            &mut sidecar,
        );
        attached(cluster, name, 1);
        Self {
            name,
            function,
            is_unhealthy,
            directory,
            _sidecar: sidecar,
        }
    }

    fn call(&self, method: &str, path: &str, more: &[(&str, &str)]) -> raw::Answer {
        raw::exchange(
            shared().client_address("us-east"),
            method,
            path,
            &self.function.keys(more),
        )
    }

    fn fail_five_calls(&self, status: u16) {
        for _ in 0..5 {
            assert_eq!(self.call("POST", &format!("/{status}"), &[]).status, status);
        }
    }

    /// The numbers of its command's starts, and of its canaries.
    fn counts(&self) -> [usize; 2] {
        ["starts", "canaries"]
            .map(|name| fs::read(self.directory.path().join(name)).map_or(0, |lines| lines.len()))
    }

    #[track_caller]
    fn await_restart(&self) {
        wait::until(TIMEOUT, self.name, || (self.counts()[0] == 2).then_some(()));
    }

    /// Waits until the warning about it has this advice.
    #[track_caller]
    fn await_advice(&self, advice: &str) {
        wait::until(TIMEOUT, advice, || {
            let status = shared().ask(&["status"]);
            let mut warnings = status["warnings"].as_array()?.iter();
            let is_own = |warning: &&serde_json::Value| {
                warning["subject"] == self.name && warning["kind"] == "worker"
            };
            warnings.find(is_own)?["cure"]
                .as_str()?
                .contains(advice)
                .then_some(())
        });
    }
}

/// Accepts a WebSocket, and sends messages for a limited time, or until it closes.
fn send_messages(stream: &mut TcpStream) -> std::io::Result<()> {
    stream.write_all(
        b"HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
    )?;
    for _ in 0..1_000 {
        wait::emulate_delay(Duration::from_millis(200));
        stream.write_all(b"\x81\x02hi")?;
    }
    Ok(())
}

/// All cases are in one test, so that the slowest restart shows that the others had enough time.
/// Proves K-HLT-4b, K-HLT-4c and K-HLT-4d.
#[test]
fn k_hlt_4_failing_worker_is_restarted_only_if_nothing_shows_that_it_is_of_use() {
    let stateless = ["--stateless"];
    let broken = Server::start("doubt-broken", &stateless, &FAILS);
    let bad_requests = Server::start("doubt-bad-requests", &stateless, &PASSES);
    let overloaded = Server::start("doubt-overloaded", &stateless, &FAILS);
    let exempt = Server::start("doubt-exempt", &["--stateless", "--eject", "off"], &FAILS);
    let unsupervised = Server::start("doubt-unsupervised", &stateless, &[]);
    let streaming = Server::start("doubt-streaming", &stateless, &FAILS);
    let in_session = Server::start("doubt-in-session", &["--window", "5m"], &[]);
    let idle = Server::start("doubt-idle", &stateless, &[]);

    let mut socket = TcpStream::connect(shared().client_address("us-east")).expect("a connection");
    let upgrade = [
        ("host", "pontoon"),
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-version", "13"),
        ("sec-websocket-key", "dGhlIHNhbXBsZSBub25jZQ=="),
    ];
    let headers = streaming.function.keys(&upgrade);
    let lines = String::from_iter(
        headers
            .iter()
            .flat_map(|(name, value)| [*name, ": ", *value, "\r\n"]),
    );
    write!(socket, "GET /socket HTTP/1.1\r\n{lines}\r\n").expect("a request");
    socket.peek(&mut [0]).expect("a response");
    let session = in_session
        .call("POST", "/200", &[])
        .all("nvcf-reqid")
        .concat();
    for server in [&broken, &bad_requests, &exempt, &unsupervised, &streaming] {
        server.fail_five_calls(500);
    }
    overloaded.fail_five_calls(503);
    for server in [&in_session, &exempt] {
        server.is_unhealthy.store(true, Ordering::Relaxed);
    }
    broken.await_restart();
    in_session.await_advice("without sessions and calls");
    unsupervised.await_advice("nothing will restart it");
    exempt.await_advice("--eject off");
    idle.is_unhealthy.store(true, Ordering::Relaxed);
    idle.await_restart();

    assert_eq!(bad_requests.counts(), [1, 1]);
    for server in [&overloaded, &exempt, &unsupervised, &in_session] {
        assert_eq!(server.counts(), [1, 0], "{}", server.name);
    }
    assert!(matches!(streaming.counts(), [1, (1..)]));
    drop(socket);
    shared().ask(&["session", "end", &session]);
    in_session.await_restart();
    streaming.await_restart();
}
