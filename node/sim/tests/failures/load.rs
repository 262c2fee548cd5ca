//! A load generator: clients that continuously open and resume sessions at random nodes, and validate every response.

use crate::failures::setup::{LONG_WINDOW, Session, Setup, UNAVAILABLE, is_retryable};
use parking_lot::Mutex;
use pontoon_sim::{Client, Connection, Function, Node, Response, Sim, millis, secs};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinHandle;

const CALLERS: usize = 3;

/// The pause after each call of a caller. It limits the CPU time per simulated second.
const PAUSE: Duration = millis(100);

/// One call in this many opens a session.
const OPEN_EVERY: usize = 12;

/// One resume in this many uses a new connection.
const RECONNECT_EVERY: usize = 20;

/// The running clients.
pub struct Load {
    sim: Sim,
    state: Arc<Mutex<State>>,
    callers: Vec<JoinHandle<Vec<Session>>>,
}

#[derive(Default)]
struct State {
    entries: Vec<Node>,
    is_stopped: bool,
    opened: u64,
    resumed: u64,
    /// The node and the status message of each failed resume.
    failed_resumes: Vec<(String, String)>,
}

impl Load {
    /// Starts calling all nodes.
    pub fn start(setup: &Setup) -> Load {
        let state = Arc::new(Mutex::new(State {
            entries: setup.cluster.nodes(),
            ..State::default()
        }));
        let callers = (0..CALLERS).map(|_| {
            let caller = Caller {
                sim: setup.sim.clone(),
                function: setup.function.clone(),
                state: Arc::clone(&state),
                connections: BTreeMap::new(),
                sessions: Vec::new(),
            };
            setup.sim.process().spawn(caller.run())
        });
        Load {
            sim: setup.sim.clone(),
            callers: callers.collect(),
            state,
        }
    }

    pub fn add_entry(&self, node: &Node) {
        self.state.lock().entries.push(node.clone());
    }

    pub fn remove_entry(&self, node: &Node) {
        let entries = &mut self.state.lock().entries;
        entries.retain(|entry| entry.name != node.name);
    }

    /// Waits for 30 more successful resumes and another open.
    pub async fn await_progress(&self) {
        let counts = || {
            let state = self.state.lock();
            (state.opened, state.resumed)
        };
        let (opened, resumed) = counts();
        let check = async || (counts().0 > opened && counts().1 >= resumed + 30).then_some(());
        self.sim.within(secs(15), "calls succeed", check).await;
    }

    /// Stops the clients, and returns their sessions. Resumes may only have failed at the `faulty` nodes, and never with
    /// C-ERR-11: a restarted node waits for its replicas before it accepts calls.
    pub async fn finish(self, faulty: &[&Node]) -> Vec<Session> {
        self.state.lock().is_stopped = true;
        let mut sessions = Vec::new();
        for caller in self.callers {
            sessions.extend(caller.await.expect("no panic"));
        }
        for (node, message) in &self.state.lock().failed_resumes {
            let is_faulty = faulty.iter().any(|faulty| faulty.name == *node);
            assert!(
                is_faulty && message != UNAVAILABLE,
                "a resume failed at {node}: {message}"
            );
        }
        sessions
    }
}

struct Caller {
    sim: Sim,
    function: Function,
    state: Arc<Mutex<State>>,
    /// By node name.
    connections: BTreeMap<String, Connection>,
    sessions: Vec<Session>,
}

impl Caller {
    async fn run(mut self) -> Vec<Session> {
        while let Some(node) = self.next_entry() {
            if self.sessions.is_empty() || self.sim.below(OPEN_EVERY) == 0 {
                self.open(&node).await;
            } else {
                self.resume(&node).await;
            }
            self.sim.advance(PAUSE).await;
        }
        self.sessions
    }

    /// A random node; `None` once the load is stopped.
    fn next_entry(&self) -> Option<Node> {
        let state = self.state.lock();
        (!state.is_stopped).then(|| state.entries[self.sim.below(state.entries.len())].clone())
    }

    async fn open(&mut self, node: &Node) {
        // The present connection may be pinned to a session.
        self.connections.remove(&node.name);
        let response = self.call(node, None).await;
        if let Some(response) = response.filter(|response| !is_retryable(response)) {
            self.sessions.push(Session::new(&response));
            self.state.lock().opened += 1;
        }
    }

    async fn resume(&mut self, node: &Node) {
        if self.sim.below(RECONNECT_EVERY) == 0 {
            self.connections.remove(&node.name);
        }
        let index = self.sim.below(self.sessions.len());
        let id = self.sessions[index].id.clone();
        let response = self.call(node, Some(&id)).await;
        let mut state = self.state.lock();
        let message = match response {
            Some(response) if self.sessions[index].record(&response) => return state.resumed += 1,
            Some(response) => response.details,
            None => "no connection".to_owned(),
        };
        state.failed_resumes.push((node.name.clone(), message));
    }

    /// `None` if the node accepts no connection.
    async fn call(&mut self, node: &Node, id: Option<&str>) -> Option<Response> {
        let client = Client::new(&self.sim);
        let connection = match self.connections.remove(&node.name) {
            Some(connection) => connection,
            None => client.try_connect(node.address("client")).await.ok()?,
        };
        let mut headers = vec![LONG_WINDOW, ("grpc-timeout", "10S")];
        headers.extend(id.map(|id| ("nvcf-reqid", id)));
        let response = connection.sum(&self.function.headers(&headers), 1).await;
        if response.is_ok() {
            self.connections.insert(node.name.clone(), connection);
        }
        Some(response)
    }
}
