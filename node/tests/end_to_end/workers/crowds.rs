//! Tests that a stateless worker never gets more concurrent calls than it has slots, with many callers that use the real OpenAI
//! and gRPC client libraries.

use super::ordinary::{attach, listens, serve};
use super::{DOMAIN, shared};
use crate::support::client::Client;
use crate::support::member::free;
use crate::support::process::Process;
use crate::support::worker::{Function, Sidecar, Worker};
use crate::support::{cli, node, python};
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Command;

/// The number of concurrent calls that a worker serves.
const SLOTS: u64 = 3;

/// The number of concurrent callers.
const CALLERS: usize = 20;

/// A stateless function whose worker is an OpenAI-compatible chat server.
struct Chat {
    function: Function,
    _running: [Process; 2],
}

impl Chat {
    /// Returns `None` if Python is unavailable.
    #[track_caller]
    fn start(name: &str) -> Option<Chat> {
        let cluster = shared();
        let address = free();
        let logs = cluster.data().join("logs");
        let port = address.rsplit(':').next().expect("a port");
        let server = serve(name, &logs, &["uvicorn", "--port", port, "chat:app"])?;
        listens(&server, &address);
        let slots = SLOTS.to_string();
        let function = Function::create(cluster, name, &["--stateless", "--slots", &slots]);
        let sidecar = attach(cluster, &function, name, &address, &[]);
        Some(Chat {
            function,
            _running: [sidecar, server],
        })
    }

    /// Runs a client program whose users make two calls each, concurrently. Its arguments are the base URL, the key and the
    /// number of users.
    #[track_caller]
    fn serves(&self, name: &str, users: &mut Command) {
        let node = shared().client_address("us-west");
        let port = node.rsplit(':').next().expect("a port");
        let key = self.function.bearer.trim_start_matches("Bearer ");
        users
            .arg(format!("http://{name}.{}:{port}/v1", DOMAIN.1))
            .args([key, &CALLERS.to_string()]);
        for proxy in ["http_proxy", "HTTP_PROXY", "all_proxy", "ALL_PROXY"] {
            users.env_remove(proxy);
        }
        let answers: Vec<Value> = serde_json::from_str(&cli::run(users)).expect("JSON");
        let mut told = BTreeMap::new();
        for answer in &answers {
            let told = told.entry(answer["told"].to_string()).or_insert(0);
            *told += 1;
        }
        assert!(told.values().all(|count| *count == 2), "{told:?}");
        assert_eq!(told.len(), CALLERS);
        let most = |of: &str| {
            answers
                .iter()
                .filter_map(|answer| answer[of].as_u64())
                .max()
        };
        assert_eq!(most("most"), Some(SLOTS));
        // No call was retried.
        assert_eq!(most("all"), Some(2 * CALLERS as u64));
    }
}

#[test]
fn c_any_1_openais_python_client_needs_a_base_url_and_a_key() {
    let _logs = shared().logs_on_panic();
    let Some(chat) = Chat::start("chat-python") else {
        return;
    };
    let mut users = Command::new(python::interpreter().expect("Python"));
    users.arg(python::scripts().join("users.py"));
    chat.serves("chat-python", &mut users);
}

#[test]
fn c_any_1_openais_node_client_needs_a_base_url_and_a_key() {
    let _logs = shared().logs_on_panic();
    let Some((mut users, chat)) = node::command().zip(Chat::start("chat-node")) else {
        return;
    };
    chat.serves("chat-node", users.arg("users.js"));
}

#[test]
fn c_any_1_a_grpc_server_never_has_more_calls_than_threads() {
    let cluster = shared();
    let _logs = cluster.logs_on_panic();
    let Some((client, python)) = Client::start().zip(python::interpreter()) else {
        return;
    };
    let slots = SLOTS.to_string();
    let mut server = Command::new(python);
    server
        .arg(python::scripts().join("pool_worker.py"))
        .arg(&slots);
    let server = Worker::run("threads", &cluster.data().join("logs"), &mut server);
    let function = Function::create(cluster, "threads", &["--stateless", "--slots", &slots]);
    let _sidecar = Sidecar::attach(cluster, &function, "threads", "us-east", &server);
    let nodes = cluster.ready().nodes.iter().cycle();
    let callers: Vec<String> = (0..CALLERS).map(|caller| caller.to_string()).collect();
    for (caller, node) in callers.iter().zip(nodes) {
        client.connect(caller, &node.client);
    }
    let keys = function.keys(&[]);
    let begin = |caller: &String| client.begin_echo(caller, "Unary", &keys, caller, 60.0);
    let mut most = 0;
    for _ in 0..3 {
        let calls: Vec<_> = callers.iter().map(begin).collect();
        for (call, caller) in calls.into_iter().zip(&callers) {
            let said = call.call().json();
            assert_eq!(said["message"], **caller);
            most = most.max(said["most"].as_u64().expect("a number"));
        }
    }
    assert_eq!(most, SLOTS);
}
