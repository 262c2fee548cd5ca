//! Clusters of one to three nodes in one region, with admin commands, sidecars and plain HTTP/1.1 calls. They start faster than
//! `pontoon dev`, and a test can change each node's configuration.

use super::member::{ADMIN_TOKEN, Member, Settings, founders_at, free};
use super::process::Process;
use super::worker::{Function, Sidecar, id, text};
use super::{cli, groups, wait};
use serde_json::Value;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

/// The timeout of every wait: several times what a starved machine needs.
pub const WITHIN: Duration = Duration::from_secs(60);

pub const REGION: &str = "eu";

const NAMES: [&str; 3] = ["n1", "n2", "n3"];

/// The configurations of the initial members with these peer addresses.
pub fn members_at(folder: &Path, peers: &[String]) -> Vec<Settings> {
    let listed = NAMES.iter().zip(peers);
    let listed: Vec<_> = listed
        .map(|(name, peer)| ((*name, REGION), peer.clone()))
        .collect();
    founders_at(folder, &listed)
}

/// The configurations of `count` initial members.
pub fn members(folder: &Path, count: usize) -> Vec<Settings> {
    members_at(folder, &(0..count).map(|_| free()).collect::<Vec<_>>())
}

/// Sets the only advertised address of a node.
pub fn advertising(settings: Settings, listener: &str, address: &str) -> Settings {
    let table = toml::Table::from_iter([(listener.to_owned(), address.into())]);
    settings.with("advertise", table)
}

/// Starts the nodes, and waits until all are ready.
#[track_caller]
pub fn start(folder: &Path, settings: &[Settings]) -> Vec<Member> {
    let nodes = settings.iter().zip(NAMES);
    let nodes: Vec<_> = nodes.map(|(one, name)| one.start(name, folder)).collect();
    for node in &nodes {
        await_readiness(node, 200);
    }
    if nodes.len() == 3 {
        await_three_voters(&nodes[0]);
    }
    nodes
}

/// Waits until every group tolerates the failure of a node.
#[track_caller]
pub fn await_three_voters(node: &Member) {
    groups::settle(&node.admin, ADMIN_TOKEN, "three voters", |groups| {
        groups.len() == 2 && groups.values().all(|group| group.failure_tolerance == 1)
    });
}

/// Waits until `/readyz` has this status, and returns the response.
#[track_caller]
pub fn await_readiness(node: &Member, status: u16) -> String {
    wait::until(WITHIN, &format!("/readyz returns {status}"), || {
        assert_eq!(node.process().ended(), None, "the node has exited");
        let (actual, page) = node.page("/readyz")?;
        (actual == status).then_some(page)
    })
}

/// An admin command at a node.
pub fn command(node: &Member, arguments: &[&str]) -> Command {
    cli::pontoon(&node.admin, ADMIN_TOKEN, arguments)
}

/// Runs an admin command that must succeed.
#[track_caller]
pub fn ask(node: &Member, arguments: &[&str]) -> Value {
    cli::ask(&node.admin, ADMIN_TOKEN, arguments)
}

/// Creates a tenant with a function, a version and keys. `policy` is for `version create`.
#[track_caller]
pub fn create_function(node: &Member, name: &str, policy: &[&str]) -> Function {
    let tenant = id(&ask(node, &["tenant", "create", name]));
    let function = id(&ask(
        node,
        &["function", "create", name, "--tenant", &tenant],
    ));
    let version = id(&ask(
        node,
        &[&["version", "create", "--function", &function], policy].concat(),
    ));
    let key = |more: &[&str]| {
        ask(
            node,
            &[&["key", "create", "--tenant", &tenant], more].concat(),
        )
    };
    let client = key(&["--kind", "client"]);
    Function {
        worker_key: text(&key(&["--kind", "worker", "--version", &version]), "secret"),
        bearer: format!("Bearer {}", text(&client, "secret")),
        key_id: id(&client["key"]),
        tenant,
        function,
        version,
    }
}

/// The command of a sidecar that knows the worker ports of these nodes.
pub fn sidecar(nodes: &[Settings], name: &str, worker: &str, function: &Function) -> Command {
    let ports: Vec<String> = nodes.iter().map(|node| node.address("worker")).collect();
    let ports: Vec<&str> = ports.iter().map(String::as_str).collect();
    Sidecar::command_with_nodes(&ports, name, REGION, worker, &function.worker_key)
}

/// Starts a sidecar, and waits until a node lists its worker as ready.
#[track_caller]
pub fn attach(node: &Member, folder: &Path, name: &str, command: &mut Command) -> Process {
    let sidecar = Process::start(name, folder, command);
    await_worker(node, name);
    sidecar
}

/// Waits until a node lists a worker as ready, and returns its record.
#[track_caller]
pub fn await_worker(node: &Member, name: &str) -> Value {
    wait::until(WITHIN, &format!("worker {name} is ready"), || {
        let workers = node.ask(ADMIN_TOKEN, &["worker", "list"])?;
        let mut workers = workers.as_array()?.iter();
        workers
            .find(|worker| worker["name"] == name && worker["state"] == "ready")
            .cloned()
    })
}

/// A POST over its own HTTP/1.1 connection. Nodes may repeat idempotent methods, but never this one.
pub struct Call(TcpStream);

impl Call {
    /// Sends the request. The kernel accepts it even if the node is paused.
    #[track_caller]
    pub fn send(address: &str, path: &str, headers: &[(&str, &str)]) -> Call {
        let mut request = format!(
            "POST {path} HTTP/1.1\r\nhost: x\r\ncontent-length: 0\r\nconnection: close\r\n"
        );
        request.extend(
            headers
                .iter()
                .map(|(name, value)| format!("{name}: {value}\r\n")),
        );
        request.push_str("\r\n");
        let mut stream = TcpStream::connect(address).expect("a connection");
        stream.set_read_timeout(Some(WITHIN)).expect("a socket");
        stream.write_all(request.as_bytes()).expect("sent");
        Call(stream)
    }

    /// Waits for the status and the text of the whole response.
    #[track_caller]
    pub fn response(mut self) -> (u16, String) {
        let mut text = String::new();
        self.0.read_to_string(&mut text).expect("a response");
        let status = text.split(' ').nth(1).and_then(|code| code.parse().ok());
        (status.expect("a status line"), text)
    }

    /// Waits for the response, which must have this status, and returns its text.
    #[track_caller]
    pub fn returns(self, expected: u16) -> String {
        let (status, text) = self.response();
        assert_eq!(status, expected, "{text}");
        text
    }
}

/// Sends a call of a function to a node.
#[track_caller]
pub fn call(node: &Member, function: &Function, path: &str) -> Call {
    Call::send(&node.client, path, &function.keys(&[]))
}

/// Repeats a call until it has this status, and returns the text of that response.
#[track_caller]
pub fn await_status(node: &Member, function: &Function, expected: u16) -> String {
    wait::until(WITHIN, &format!("a call returns {expected}"), || {
        let (status, text) = call(node, function, "/probe").response();
        (status == expected).then_some(text)
    })
}
