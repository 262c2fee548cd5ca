//! Servers with several processes, which are busy, replace processes, or lose their sidecar.

use super::ordinary::{listens, serve, told};
use super::shared;
use crate::support::member::free;
use crate::support::process::{self, Process};
use crate::support::raw::{Answer, Connection, exchange};
use crate::support::wait;
use crate::support::worker::{Function, Sidecar, attached};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddrV4;
use std::path::PathBuf;
use std::thread;
use std::time::Duration;

const WITHIN: Duration = Duration::from_secs(30);

/// A Python server with its function.
struct Server {
    name: &'static str,
    address: String,
    function: Function,
    state_directory: PathBuf,
    process: Process,
}

impl Server {
    /// The address is the last argument of `command`. Returns `None` without Python.
    fn start(name: &'static str, command: &[&str]) -> Option<Self> {
        let cluster = shared();
        let address = free();
        let logs = cluster.data().join("logs");
        let process = serve(name, &logs, &[command, &[&address]].concat())?;
        listens(&process, &address);
        Some(Self {
            name,
            address,
            function: Function::create(cluster, name, &["--slots", "512", "--grace", "60s"]),
            state_directory: cluster.data().join(format!("{name}-state")),
            process,
        })
    }

    /// Starts a server with this number of children, and its sidecar.
    fn forking(name: &'static str, command: &[&str], children: usize) -> Option<(Self, Process)> {
        let server = Self::start(name, command)?;
        server.await_forks(children);
        let sidecar = server.sidecar(0);
        Some((server, sidecar))
    }

    /// Waits until the server has started this number of processes.
    fn await_forks(&self, forks: usize) {
        wait::until(WITHIN, "the server has forked", || {
            (self.process.output().matches("Booting worker").count() == forks).then_some(())
        });
    }

    fn sidecar(&self, number: u32) -> Process {
        self.sidecar_with(number, &[])
    }

    fn sidecar_with(&self, number: u32, arguments: &[&str]) -> Process {
        let cluster = shared();
        let key = &self.function.worker_key;
        let mut command = Sidecar::command(cluster, self.name, "us-east", &self.address, key);
        command
            .args(arguments)
            .env("STATE_DIRECTORY", &self.state_directory);
        let name = format!("{}-sidecar-{number}", self.name);
        let sidecar = Process::start(&name, &cluster.data().join("logs"), &mut command);
        wait::until(2 * WITHIN, "the sidecar attaches", || {
            let output = sidecar.output();
            output.contains("attached to a node").then_some(())
        });
        attached(cluster, self.name, 2);
        sidecar
    }

    /// Stops a sidecar once it has saved these sessions, because a busy disk delays that.
    fn stop(&self, sidecar: Process, signal: Signal, sessions: &[&str]) {
        wait::until(WITHIN, "the sessions' processes are saved", || {
            let mut files = fs::read_dir(&self.state_directory).ok()?.flatten();
            let file = files.find(|file| file.path().extension() == Some("json".as_ref()))?;
            let text = fs::read_to_string(file.path()).ok()?;
            sessions.iter().all(|id| text.contains(id)).then_some(())
        });
        sidecar.signal(signal);
        sidecar.wait(WITHIN);
    }

    fn call(&self, path: &str, session: Option<&str>) -> Answer {
        let id = session.map(|id| ("nvcf-reqid", id));
        let node = shared().client_address("us-east");
        exchange(node, "GET", path, &self.function.keys(id.as_slice()))
    }

    /// Opens a session. Returns its id, and the process that has responded.
    fn open(&self) -> (String, u32) {
        let first = self.call("/", None);
        (first.header("nvcf-reqid").to_owned(), process_of(&first))
    }

    fn count(&self, session: &str) -> Value {
        told(&self.call("/", Some(session)))["count"].clone()
    }

    /// Runs `meanwhile` while a call of this session occupies a process. Also returns that call's response.
    fn while_blocked<T>(&self, session: &str, meanwhile: impl FnOnce() -> T) -> (Answer, T) {
        let marks = shared().data().join(format!("{}-marks", self.name));
        fs::create_dir(&marks).expect("a new directory");
        let release = marks.join("release");
        let path = format!("/block{}", release.display());
        thread::scope(|scope| {
            let blocked = scope.spawn(|| self.call(&path, Some(session)));
            wait::until(WITHIN, "a process is busy", || {
                fs::read_dir(&marks).ok()?.next()?.ok()
            });
            let result = meanwhile();
            fs::write(&release, "").expect("written");
            (blocked.join().expect("a response"), result)
        })
    }

    /// Whether a connection waits for the server to accept it.
    fn has_backlog(&self) -> Option<()> {
        let address: SocketAddrV4 = self.address.parse().expect("an IPv4 address");
        let ip = u32::from_ne_bytes(address.ip().octets());
        let listener = format!("{ip:08X}:{:04X} 00000000:0000 0A", address.port());
        let table = fs::read_to_string("/proc/net/tcp").ok()?;
        let queues = table.split_once(&listener)?.1.split_whitespace().next()?;
        (!queues.ends_with(":00000000")).then_some(())
    }

    /// Calls `reuse_port_server.py` on a connection, which gets its own tunnel.
    fn grpc(&self, connection: &Connection, session: Option<&str>) -> Answer {
        let mut headers = vec![("content-type", "application/grpc-web")];
        headers.extend(session.map(|id| ("nvcf-reqid", id)));
        connection.exchange("POST", "/test.Counter/Count", &self.function.keys(&headers))
    }

    fn await_not_found(&self, session: &str) {
        wait::until(WITHIN, "the session has ended", || {
            let response = self.call("/", Some(session));
            assert_ne!(response.status, 200, "{}", response.text());
            (response.status == 404).then_some(())
        });
    }
}

fn connect() -> Connection {
    Connection::open(shared().client_address("us-east"))
}

/// The children that `forking_server.py` has started, oldest first.
fn children_of(server: &Server) -> Vec<u32> {
    let child = |line: &str| line.strip_prefix("Booting worker ")?.parse().ok();
    server.process.output().lines().filter_map(child).collect()
}

fn process_of(response: &Answer) -> u32 {
    let process = told(response)["process"].as_u64().expect("a process id");
    process.try_into().expect("a process id")
}

#[test]
fn c_rsm_7e_idle_process_serves_a_call_beside_a_slow_one_of_its_session() {
    let _logs = shared().logs_on_panic();
    let Some((server, _sidecar)) = Server::forking("idle", &["forking_server", "four"], 4) else {
        return;
    };
    let (session, _) = server.open();
    let (slow, quick) = server.while_blocked(&session, || server.call("/", Some(&session)));
    assert_ne!(process_of(&slow), process_of(&quick));
}

/// Proves K-ATT-8d.
#[test]
fn c_rsm_7f_session_outlives_all_of_several_children_and_its_sidecar() {
    let _logs = shared().logs_on_panic();
    for (name, mode, children) in [("replaced", "four", 4), ("own-listeners", "own", 2)] {
        let command = ["forking_server", mode];
        let Some((server, sidecar)) = Server::forking(name, &command, children) else {
            return;
        };
        let (session, _) = server.open();
        sidecar.signal(Signal::TERM);
        sidecar.wait(WITHIN);
        let _sidecar = server.sidecar(1);
        for (replaced, child) in children_of(&server).into_iter().enumerate() {
            process::send(child, Signal::KILL);
            server.await_forks(children + replaced + 1);
            let newest = children_of(&server).pop();
            wait::until(WITHIN, "the new process serves the session", || {
                let process = process_of(&server.call("/", Some(&session)));
                (Some(process) == newest).then_some(())
            });
        }
    }
}

#[test]
fn c_rsm_7f_queued_call_gets_no_response_from_the_successor_of_the_only_child() {
    let _logs = shared().logs_on_panic();
    let Some((server, _sidecar)) = Server::forking("only", &["forking_server", "one"], 1) else {
        return;
    };
    let (session, child) = server.open();
    let (_, queued) = server.while_blocked(&session, || {
        thread::scope(|scope| {
            let queued = scope.spawn(|| server.call("/", Some(&session)));
            wait::until(WITHIN, "the call is queued", || server.has_backlog());
            process::send(child, Signal::KILL);
            queued.join().expect("a response")
        })
    });
    assert_eq!(queued.status, 502, "{}", queued.text());
    server.await_not_found(&session);
    assert_ne!(server.open().1, child);
}

#[test]
fn c_rsm_7f_only_child_without_a_session_is_replaced_without_a_restart() {
    let _logs = shared().logs_on_panic();
    let Some((server, sidecar)) = Server::forking("unused", &["forking_server", "one"], 1) else {
        return;
    };
    process::send(children_of(&server)[0], Signal::KILL);
    server.await_forks(2);
    wait::until(WITHIN, "the sidecar follows the new child", || {
        let output = sidecar.output();
        assert!(!output.contains("has exited"), "{output}");
        output.contains("replaced its only child").then_some(())
    });
    let (session, child) = server.open();
    process::send(child, Signal::KILL);
    server.await_not_found(&session);
}

#[test]
fn k_att_8d_takeover_ends_the_sessions_of_a_dead_child_while_its_successor_is_busy() {
    let _logs = shared().logs_on_panic();
    let Some((server, sidecar)) = Server::forking("busy-child", &["forking_server", "one"], 1)
    else {
        return;
    };
    let (session, child) = server.open();
    server.stop(sidecar, Signal::KILL, &[&session]);
    process::send(child, Signal::KILL);
    server.await_forks(2);
    let successor = children_of(&server)[1];
    process::send(successor, Signal::STOP);
    let _sidecar = server.sidecar_with(1, &["--health", "tcp"]);
    process::send(successor, Signal::CONT);
    server.await_not_found(&session);
}

#[test]
fn k_att_8d_session_ends_with_its_child_after_a_takeover_during_a_reload() {
    let _logs = shared().logs_on_panic();
    let command = ["gunicorn", "--workers", "1", "apps:wsgi", "--bind"];
    let Some((server, sidecar)) = Server::forking("overlap", &command, 1) else {
        return;
    };
    let (session, child) = server.open();
    server.stop(sidecar, Signal::TERM, &[&session]);
    process::send(child, Signal::STOP);
    server.process.signal(Signal::HUP);
    server.await_forks(2);
    let sidecar = server.sidecar(1);
    process::send(child, Signal::KILL);
    wait::until(WITHIN, "the sidecar has noticed", || {
        sidecar.output().contains("has exited").then_some(())
    });
    server.await_not_found(&session);
}

#[test]
fn k_att_8d_session_survives_its_sidecar_only_if_the_only_child_does() {
    let _logs = shared().logs_on_panic();
    let command = ["gunicorn", "--workers", "1", "apps:wsgi", "--bind"];
    let Some((server, mut sidecar)) = Server::forking("one-child", &command, 1) else {
        return;
    };
    let (session, child) = server.open();
    // The second sidecar gets no call, and must still pass the session on.
    for number in 1..=2 {
        server.stop(sidecar, Signal::TERM, &[&session]);
        sidecar = server.sidecar(number);
    }
    assert_eq!(server.count(&session), 2);

    server.stop(sidecar, Signal::KILL, &[&session]);
    process::send(child, Signal::KILL);
    server.await_forks(2);
    let sidecar = server.sidecar(3);
    server.await_not_found(&session);

    let (session, _) = server.open();
    server.stop(sidecar, Signal::TERM, &[&session]);
    fs::remove_dir_all(&server.state_directory).expect("removed");
    let _sidecar = server.sidecar(4);
    server.await_not_found(&session);
}

#[test]
fn c_rsm_7_queued_call_survives_a_helper_that_exits_during_a_slow_start() {
    /// The usual time until the sidecar counts the processes of a server that doesn't respond.
    const COUNTED_WITHIN: Duration = Duration::from_secs(7);
    let _logs = shared().logs_on_panic();
    let Some(server) = Server::start("late-helper", &["loading_server"]) else {
        return;
    };
    let _sidecar = server.sidecar_with(0, &[]);
    server.process.signal(Signal::USR1);
    wait::emulate_delay(COUNTED_WITHIN);
    let first = thread::scope(|scope| {
        let open = scope.spawn(|| server.call("/", None));
        wait::emulate_delay(Duration::from_millis(500));
        server.process.signal(Signal::USR2);
        wait::emulate_delay(COUNTED_WITHIN);
        server.process.signal(Signal::HUP);
        open.join().expect("a response")
    });
    assert_eq!(first.status, 200, "{}", first.text());
    let second = server.call("/", Some(first.header("nvcf-reqid")));
    assert_eq!(second.status, 200, "{}", second.text());
}

#[test]
fn c_rsm_7f_session_continues_on_a_server_that_forks_for_each_connection() {
    let _logs = shared().logs_on_panic();
    let Some((server, _sidecar)) = Server::forking("each", &["forking_server", "each"], 1) else {
        return;
    };
    for _ in 0..4 {
        let (session, _) = server.open();
        // Each child begins with the memory of its parent.
        for _ in 0..5 {
            assert_eq!(server.count(&session), 1);
        }
    }
}

/// Proves K-ATT-8d.
#[test]
fn c_rsm_7e_grpc_sessions_stay_in_their_processes_and_end_with_them() {
    let _logs = shared().logs_on_panic();
    let Some((server, sidecar)) = Server::forking("reuse-port", &["reuse_port_server"], 3) else {
        return;
    };
    let mut sessions = BTreeMap::new();
    let sessions: [(u32, String); 2] = wait::until(WITHIN, "two processes have a session", || {
        let first = server.grpc(&connect(), None);
        let process = first.header("process").parse().expect("a process id");
        sessions.insert(process, first.header("nvcf-reqid").to_owned());
        Vec::from_iter(sessions.clone()).try_into().ok()
    });
    let assert_counts = |session: &str, counts: std::ops::Range<u32>| {
        let connections = Vec::from_iter(counts.map(|count| (count, connect())));
        for (count, connection) in &connections {
            let response = server.grpc(connection, Some(session));
            assert_eq!(response.header("count"), count.to_string(), "{response:?}");
        }
    };
    let await_not_found = |session: &str| {
        wait::until(WITHIN, "the session has ended", || {
            let response = server.grpc(&connect(), Some(session));
            assert_eq!(response.header("count"), "");
            (response.header("grpc-status") == "5").then_some(())
        });
    };
    let [(exiting, lost), (_, kept)] = &sessions;
    assert_counts(lost, 2..10);

    server.stop(sidecar, Signal::TERM, &[lost, kept]);
    let _sidecar = server.sidecar_with(1, &["--health", "tcp"]);
    assert_counts(lost, 10..18);
    process::send(*exiting, Signal::KILL);
    await_not_found(lost);
    assert_counts(kept, 2..10);
}

#[test]
fn k_att_8d_session_of_a_server_with_a_forked_helper_survives_the_sidecar() {
    let _logs = shared().logs_on_panic();
    let Some(server) = Server::start("kept-helper", &["helper_server"]) else {
        return;
    };
    let sidecar = server.sidecar(0);
    let first = server.call("/", None);
    assert_eq!(first.status, 200, "{}", first.text());
    let session = first.header("nvcf-reqid");
    sidecar.signal(Signal::TERM);
    sidecar.wait(WITHIN);
    let _sidecar = server.sidecar(1);
    assert_eq!(server.call("/", Some(session)).status, 200);
}
