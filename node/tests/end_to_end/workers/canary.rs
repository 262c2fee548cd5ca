//! Tests that the sidecar's `--canary` command distinguishes a hung worker from a slow one (K-HLT-4).

use super::fixtures::{RequestHeaders, TIMEOUT, listen, respond};
use super::shared;
use crate::support::process::Process;
use crate::support::wait;
use crate::support::worker::{Function, Sidecar, attached, find, text};
use std::fs;
use std::io::{self, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::path::PathBuf;

/// A worker that passes its health check, and never responds to a call.
struct Silent {
    name: &'static str,
    id: String,
    directory: tempfile::TempDir,
    /// The connection of a call that waits.
    call: TcpStream,
    _sidecar: Process,
}

impl Silent {
    /// The canary records its environment, and passes if the file `passes` exists.
    fn start(name: &'static str, passes: bool, command: &[&str]) -> Self {
        let cluster = shared();
        let directory = tempfile::tempdir().expect("a temporary directory");
        let address = listen(|stream| {
            let mut stream = BufReader::new(stream);
            while RequestHeaders::read(&mut stream)?.path() == "/health" {
                respond(stream.get_mut(), 200, "")?;
            }
            io::copy(&mut stream, &mut io::sink()).map(drop)
        });
        let function = Function::create(cluster, name, &["--stateless", "--slots", "1"]);
        let mut sidecar =
            Sidecar::command(cluster, name, "us-east", &address, &function.worker_key);
        sidecar.args([
            "--dead-after",
            "4s",
            "--canary",
            "env >canary.new; mv canary.new canary; test -e passes",
        ]);
        sidecar.args(command).current_dir(directory.path());
        let sidecar = Process::start(
            &format!("{name}-sidecar"),
            &cluster.data().join("logs"),
            &mut sidecar,
        );
        attached(cluster, name, 1);
        if passes {
            fs::write(directory.path().join("passes"), "").expect("a writable directory");
        }
        assert!(
            !directory.path().join("canary").exists(),
            "an idle worker is not woken"
        );
        let mut call = TcpStream::connect(cluster.client_address("us-east")).expect("a connection");
        let headers = function.keys(&[
            ("host", "pontoon"),
            ("content-length", "0"),
            ("connection", "close"),
        ]);
        let lines = headers
            .iter()
            .flat_map(|(name, value)| [*name, ": ", *value, "\r\n"]);
        write!(
            call,
            "POST /generate HTTP/1.1\r\n{}\r\n",
            lines.collect::<String>()
        )
        .expect("a request");
        let id = text(&find(cluster, name).expect("it is attached"), "id");
        Self {
            name,
            id,
            directory,
            call,
            _sidecar: sidecar,
        }
    }

    fn file(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn assert_call_fails(&mut self) {
        let mut response = String::new();
        self.call
            .set_read_timeout(Some(TIMEOUT))
            .expect("a timeout");
        self.call.read_to_string(&mut response).expect("a response");
        assert!(response.starts_with("HTTP/1.1 502"), "{response}");
    }

    /// Its id, if it is ready and has no problem.
    fn ready_as(&self) -> Option<String> {
        let row = find(shared(), self.name)
            .filter(|row| row["state"] == "ready" && row["problem"] == "")?;
        Some(text(&row, "id"))
    }

    fn await_new_id(&self) {
        wait::until(TIMEOUT, "it has a new id", || {
            self.ready_as().filter(|id| *id != self.id)
        });
    }
}

/// All three cases are in one test, so that their 20 s stalls overlap.
/// Proves K-END-3c and K-HLT-4b.
#[test]
fn k_hlt_4_a_worker_is_dead_only_if_no_canary_passes() {
    let slow = Silent::start("canary-slow", true, &[]);
    let mut foreign = Silent::start("canary-foreign", false, &[]);
    let mut child = Silent::start(
        "canary-child",
        false,
        &["--", "sh", "-c", "echo >>starts; exec tail -f /dev/null"],
    );

    child.assert_call_fails();
    child.await_new_id();
    assert_eq!(
        fs::read_to_string(child.file("starts")).expect("a file"),
        "\n\n"
    );

    foreign.assert_call_fails();
    assert_eq!(foreign.ready_as().filter(|id| *id != foreign.id), None);
    fs::write(foreign.file("passes"), "").expect("a writable directory");
    foreign.await_new_id();

    let environment = fs::read_to_string(slow.file("canary")).expect("the canary has run");
    assert!(
        environment.contains("PATH=") && !environment.contains("pnt_w_"),
        "{environment}"
    );
    assert_eq!(
        wait::until(TIMEOUT, "the stall is cleared", || slow.ready_as()),
        slow.id
    );
}
