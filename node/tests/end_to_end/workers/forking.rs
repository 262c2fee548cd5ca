//! Servers with several processes, which are busy, defer their accepts, start more processes, or lose their sidecar.

use super::ordinary::{listens, serve, told};
use super::shared;
use crate::support::member::free;
use crate::support::process::{self, Process};
use crate::support::raw::{Answer, exchange};
use crate::support::wait;
use crate::support::worker::{Function, Sidecar, attached};
use rustix::process::Signal;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::io::Write as _;
use std::net::{SocketAddrV4, TcpStream};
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

    /// Starts `forking_server.py` in this mode, and its sidecar.
    fn forking(name: &'static str, mode: &str) -> Option<(Self, Process)> {
        let server = Self::start(name, &["forking_server", mode])?;
        wait::until(WITHIN, "the server has forked", || {
            server.process.output().contains("forked").then_some(())
        });
        let sidecar = server.sidecar(0);
        Some((server, sidecar))
    }

    /// Waits until gunicorn has started this number of processes.
    fn await_forks(&self, forks: usize) {
        wait::until(WITHIN, "gunicorn has forked", || {
            (self.process.output().matches("Booting worker").count() == forks).then_some(())
        });
    }

    fn sidecar(&self, number: u32) -> Process {
        self.sidecar_with(number, &["--health", "http:/health"])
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

    /// Opens sessions until two processes have one. Returns each such process with one of its sessions, whose count is 1.
    fn sessions_in_two_processes(&self) -> [(u64, String); 2] {
        let mut sessions = BTreeMap::new();
        wait::until(WITHIN, "two processes have a session", || {
            let first = self.call("/", None);
            let process = told(&first)["process"].as_u64().expect("a process id");
            sessions.insert(process, first.header("nvcf-reqid").to_owned());
            Vec::from_iter(sessions.clone()).try_into().ok()
        })
    }

    fn count(&self, session: &str) -> Value {
        told(&self.call("/", Some(session)))["count"].clone()
    }

    /// Asserts that the session of this first response counts on.
    fn assert_continues(&self, first: &Answer) {
        assert_eq!(told(first)["count"], 1);
        for count in 2..=6 {
            assert_eq!(self.count(first.header("nvcf-reqid")), count);
        }
    }

    fn await_not_found(&self, session: &str) {
        wait::until(WITHIN, "the session has ended", || {
            let response = self.call("/", Some(session));
            assert_ne!(response.status, 200, "{}", response.text());
            (response.status == 404).then_some(())
        });
    }
}

#[test]
fn c_rsm_7e_sessions_stay_in_one_process_of_a_server_that_defers_accepts() {
    let _logs = shared().logs_on_panic();
    let Some((server, _sidecar)) = Server::forking("deferring", "defer") else {
        return;
    };
    // Each session's search blocks processes that the others need.
    thread::scope(|scope| {
        for _ in 0..8 {
            scope.spawn(|| server.assert_continues(&server.call("/", None)));
        }
    });
}

#[test]
fn c_rsm_7e_sessions_that_open_while_all_processes_are_busy_stay_in_theirs() {
    let _logs = shared().logs_on_panic();
    let Some((server, _sidecar)) = Server::forking("all-busy", "plain") else {
        return;
    };
    let marks = shared().data().join("all-busy-marks");
    fs::create_dir(&marks).expect("a new directory");
    let release = marks.join("release");
    let block = format!("GET /block{} HTTP/1.0\r\n\r\n", release.display());
    let address: SocketAddrV4 = server.address.parse().expect("an IPv4 address");
    let ip = u32::from_ne_bytes(address.ip().octets());
    let listener = format!("{ip:08X}:{:04X} 00000000:0000 0A", address.port());
    let backlog = || {
        let table = fs::read_to_string("/proc/net/tcp").ok()?;
        let queues = table.split_once(&listener)?.1.split_whitespace().next()?;
        u32::from_str_radix(queues.split_once(':')?.1, 16).ok()
    };
    thread::scope(|scope| {
        let _blocking = [(); 4].map(|()| {
            let mut connection = TcpStream::connect(address).expect("connected");
            connection.write_all(block.as_bytes()).expect("written");
            connection
        });
        let are_busy = wait::within(WITHIN, || {
            (fs::read_dir(&marks).ok()?.count() == 4).then_some(())
        });
        let opens = [(); 8].map(|()| scope.spawn(|| server.call("/", None)));
        let are_queued = wait::within(WITHIN, || backlog().filter(|length| *length >= 8));
        // Longer than a dial waits for a process.
        wait::emulate_delay(Duration::from_millis(500));
        fs::write(&release, "").expect("written");
        assert!(are_busy.is_some() && are_queued.is_some());
        for first in opens.map(|open| open.join().expect("a response")) {
            server.assert_continues(&first);
        }
    });
}

#[test]
fn c_rsm_7e_sessions_stay_in_their_processes_while_new_ones_start() {
    let _logs = shared().logs_on_panic();
    let command = ["gunicorn", "--workers", "1", "apps:wsgi", "--bind"];
    let Some(server) = Server::start("growing", &command) else {
        return;
    };
    server.await_forks(1);
    let _sidecar = server.sidecar(0);
    let first = server.call("/", None);
    let mut counts = 2..;
    let mut seen = BTreeSet::from([told(&first)["process"].as_u64()]);
    // Each process gets its first connections before a health check has counted it, unless one falls into that moment.
    for forks in 2..=4 {
        server.process.signal(Signal::TTIN);
        server.await_forks(forks);
        wait::until(WITHIN, "the new process has a session", || {
            let count = server.count(first.header("nvcf-reqid"));
            assert_eq!(count.as_u64(), counts.next());
            let opened = [(); 12].map(|()| server.call("/", None));
            let is_new = |first: &&Answer| seen.insert(told(first)["process"].as_u64());
            for first in opened.iter().filter(is_new) {
                server.assert_continues(first);
            }
            (seen.len() == forks).then_some(())
        });
    }
}

#[test]
fn c_rsm_7e_sessions_stay_in_one_process_of_a_server_that_forks_after_a_slow_start() {
    let _logs = shared().logs_on_panic();
    let Some(server) = Server::start("late-fork", &["forking_server", "late"]) else {
        return;
    };
    // The default check passes without a response, after 15 s.
    let _sidecar = server.sidecar_with(0, &[]);
    let opens = thread::scope(|scope| {
        let opens = [(); 4].map(|()| scope.spawn(|| server.call("/", None)));
        // Longer than a dial waits for a process.
        wait::emulate_delay(Duration::from_millis(500));
        server.process.signal(Signal::USR1);
        opens.map(|open| open.join().expect("a response"))
    });
    for first in opens {
        server.assert_continues(&first);
        server.assert_continues(&server.call("/", None));
    }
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
fn c_rsm_7e_session_continues_on_a_server_that_forks_for_each_connection() {
    let _logs = shared().logs_on_panic();
    let Some((server, _sidecar)) = Server::forking("forks-each", "each") else {
        return;
    };
    for _ in 0..4 {
        let first = server.call("/", None);
        assert_eq!(told(&first)["count"], 1);
        // Each child begins with the memory of its parent.
        for _ in 0..5 {
            assert_eq!(server.count(first.header("nvcf-reqid")), 1);
        }
    }
}

#[test]
fn k_att_8d_sessions_stay_in_their_processes_across_restarts_of_the_sidecar() {
    let _logs = shared().logs_on_panic();
    let command = ["gunicorn", "--workers", "2", "apps:wsgi", "--bind"];
    let Some(server) = Server::start("two-processes", &command) else {
        return;
    };
    server.await_forks(2);
    let mut sidecar = server.sidecar(0);
    let sessions = server.sessions_in_two_processes();
    let ids = sessions.each_ref().map(|(_, session)| session.as_str());
    // The second sidecar gets no call, and must still pass the sessions on.
    for number in 1..=2 {
        server.stop(sidecar, Signal::TERM, &ids);
        sidecar = server.sidecar(number);
    }
    for count in 2..=9 {
        for (_, session) in &sessions {
            assert_eq!(server.count(session), count);
        }
    }

    server.stop(sidecar, Signal::KILL, &ids);
    let [(exiting, lost), (_, kept)] = sessions;
    process::send(exiting.try_into().expect("a process id"), Signal::KILL);
    let sidecar = server.sidecar(3);
    assert_eq!(server.count(&kept), 10);
    server.await_not_found(&lost);

    server.stop(sidecar, Signal::TERM, &[&kept]);
    fs::remove_dir_all(&server.state_directory).expect("removed");
    let _sidecar = server.sidecar(4);
    server.await_not_found(&kept);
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
    server.stop(sidecar, Signal::TERM, &[session]);
    let _sidecar = server.sidecar(1);
    assert_eq!(server.call("/", Some(session)).status, 200);
}
