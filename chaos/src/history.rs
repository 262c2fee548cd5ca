//! The history of a `pontoon-chaos run`: the operations of clients with their outcomes, the faults with their evidence, and
//! elections. Clients record it, the checks and the report query it, and it can be written to a file.

use crate::error::Error;
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::clock::{self, Instant};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// The time after which a resume is registered, including an election between regions. Before that, a session whose reservation had
/// expired may still be preempted (C-RSM-6).
pub const REGISTERED_WITHIN: Duration = Duration::from_secs(4);

/// Number of messages in one stream.
pub const STREAM_MESSAGES: usize = 5;

/// The kinds of operations.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A call without a session id, which opens a session.
    Open,
    /// A call on a connection that is pinned to the session.
    Call,
    /// A stream of several messages on such a connection.
    Stream,
    /// A call with the session's id on a new connection, at a random node.
    Resume,
    /// The end of the session at its client's request.
    Release,
    /// A call with the session's id and another tenant's key. It counts as successful if the response is NOT_FOUND.
    Trespass,
}

impl Kind {
    /// All kinds.
    pub const ALL: [Kind; 6] = [
        Kind::Open,
        Kind::Call,
        Kind::Stream,
        Kind::Resume,
        Kind::Release,
        Kind::Trespass,
    ];

    /// The amount that it adds to the session's sum when it succeeds.
    pub fn increment(self) -> i64 {
        match self {
            Kind::Open | Kind::Call | Kind::Resume => 1,
            Kind::Stream => STREAM_MESSAGES as i64,
            Kind::Release | Kind::Trespass => 0,
        }
    }
}

/// The outcome of an operation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// It succeeded. Both fields are empty for a release.
    Ok {
        /// The name of the worker incarnation that responded.
        worker: String,
        /// The session's sum after the operation.
        sum: i64,
    },
    /// It failed with a gRPC status.
    Failed {
        /// The status code.
        code: i32,
        /// The status message.
        text: String,
    },
    /// It was aborted or timed out, so it may or may not have taken effect.
    Unknown {
        /// The reason.
        why: String,
    },
}

/// A client operation. Times are in microseconds since the start of the workload.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Op {
    /// The number of the client.
    pub client: usize,
    /// The session's id, if it is known.
    pub session: String,
    /// Its kind.
    pub kind: Kind,
    /// The name of the node that the client called.
    pub node: String,
    /// Its start time.
    pub start: u64,
    /// The time at which its outcome was known.
    pub end: u64,
    /// The lower bound of the sum: all acknowledged operations, plus this one.
    pub least: i64,
    /// The upper bound of the sum: all operations that were sent.
    pub most: i64,
    /// Its outcome.
    pub outcome: Outcome,
    /// The worker's report, if this is a stateless call.
    pub served: Option<Served>,
}

/// A worker's report on a stateless call, sent as the response.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Served {
    /// The name of the worker incarnation.
    pub worker: String,
    /// The ids of the calls in flight at the worker's latest peak of concurrency. The last one had just arrived.
    pub fullest: Vec<String>,
    /// The number of calls in flight at the worker when this one started, including this one.
    pub concurrent: u32,
    /// The time that this call spent in the worker, in microseconds.
    pub took: u64,
}

impl Served {
    /// The worker's name, without the number of the worker incarnation.
    pub fn name(&self) -> &str {
        let name = self.worker.rsplit_once('/');
        name.map_or(&self.worker, |(name, _)| name)
    }
}

/// A time in which a node was paused or unplugged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outage {
    /// The node's name.
    pub node: String,
    /// The start.
    pub from: u64,
    /// The end.
    pub until: u64,
}

impl Outage {
    /// The time that a node needs afterwards to replace its credit streams and tunnels, in microseconds.
    const RECONNECT: u64 = 5_000_000;

    /// The time by which the node's credits must have returned to their sidecars: 10 s after the start (K-CRD-1).
    pub fn reclaimed_by(&self) -> u64 {
        self.from + 10_000_000
    }

    /// The time by which the node must serve calls again.
    pub fn recovered_by(&self) -> u64 {
        self.until.saturating_add(Self::RECONNECT)
    }

    /// Whether an operation went through the node before it had recovered.
    pub fn affects(&self, op: &Op) -> bool {
        op.node == self.node && op.end >= self.from && op.start <= self.recovered_by()
    }
}

/// The gRPC status code NOT_FOUND.
pub const NOT_FOUND: i32 = 5;

/// The status code that records a successful call in another tenant's session: gRPC's OK.
pub const ANSWERED: i32 = 0;

impl Op {
    /// Whether it succeeded.
    pub fn ok(&self) -> bool {
        matches!(self.outcome, Outcome::Ok { .. })
    }

    /// Whether the response was NOT_FOUND.
    pub fn not_found(&self) -> bool {
        matches!(
            self.outcome,
            Outcome::Failed {
                code: NOT_FOUND,
                ..
            }
        )
    }
}

/// A fault that was injected.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct InjectedFault {
    /// Its start time.
    pub at: u64,
    /// Its end; that of the run if it was not undone.
    pub until: u64,
    /// A description with its victims.
    pub what: String,
    /// The evidence that it happened; empty if there is none.
    pub evidence: String,
}

/// A worker incarnation that a fault killed, or made unreachable for long enough to be declared lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct LostWorker {
    /// Its name, as in its responses.
    pub worker: String,
    /// The time from which its sessions may be lost.
    pub from: u64,
    /// The time at which its sidecar was back: sessions that began later are not affected.
    pub until: u64,
}

/// A period in which a fault made a worker or its sidecar unavailable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct WorkerOutage {
    /// The worker's name.
    pub worker: String,
    /// The start of the fault.
    pub from: u64,
    /// Its end.
    pub until: u64,
}

/// An election that was seen during a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Election {
    /// The time at which it was seen, in microseconds since the start of the workload.
    pub at: u64,
    /// The name of the group.
    pub group: String,
    /// The new term.
    pub term: u64,
}

/// The history of a run.
#[derive(Clone, Debug, Default)]
pub struct History {
    /// Operations, sorted by end time.
    pub ops: Vec<Op>,
    /// Faults, sorted by start time.
    pub faults: Vec<InjectedFault>,
    /// Workers whose sessions may be lost.
    pub lost: Vec<LostWorker>,
    /// The periods in which workers were unavailable.
    pub away: Vec<WorkerOutage>,
    /// The times at which nodes were paused or unplugged.
    pub outages: Vec<Outage>,
    /// For the id of each stateless call, the worker incarnations that started it.
    pub begun: BTreeMap<String, Vec<String>>,
    /// How long sessions are held, in microseconds.
    pub window: u64,
}

impl History {
    /// The operations of each session, sorted by start time.
    pub fn sessions(&self) -> BTreeMap<&str, Vec<&Op>> {
        let mut sessions: BTreeMap<&str, Vec<&Op>> = BTreeMap::new();
        for op in self.ops.iter().filter(|op| !op.session.is_empty()) {
            sessions.entry(&op.session).or_default().push(op);
        }
        for ops in sessions.values_mut() {
            ops.sort_by_key(|op| op.start);
        }
        sessions
    }

    /// Whether the worker of a session was lost before this time.
    pub fn is_worker_lost(&self, ops: &[&Op], at: u64) -> bool {
        self.worker_lost_at(ops).is_some_and(|from| from <= at)
    }

    /// The time from which a session may be lost with its worker.
    pub fn worker_lost_at(&self, ops: &[&Op]) -> Option<u64> {
        let workers = ops.iter().filter_map(|op| match &op.outcome {
            Outcome::Ok { worker, .. } if !worker.is_empty() => Some(worker),
            _ => None,
        });
        let began = ops.iter().map(|op| op.start).min().unwrap_or(0);
        let lost = workers.flat_map(|worker| {
            let lost = self.lost.iter();
            lost.filter(move |lost| lost.worker == *worker && began <= lost.until)
        });
        lost.map(|lost| lost.from).min()
    }

    /// Whether a session's window may have passed before `op` completed.
    pub fn may_be_expired(&self, ops: &[&Op], op: &Op) -> bool {
        let earlier = ops.iter().copied().filter(|other| other.end <= op.start);
        self.expires(earlier).is_some_and(|at| op.end > at)
    }

    /// The time from which a waiting call may take the slot of a session with these operations. A client that returns after
    /// its window is served before the directory has registered it, so its first calls don't renew the window (C-RSM-6).
    pub fn expires<'a>(&self, ops: impl Iterator<Item = &'a Op>) -> Option<u64> {
        let mut heard: Vec<u64> = ops.filter(|op| op.ok()).map(|op| op.end).collect();
        heard.sort_unstable();
        let last = *heard.last()?;
        let is_unregistered = |pair: &[u64]| {
            pair[1] - pair[0] > self.window
                && Duration::from_micros(last - pair[1]) < REGISTERED_WITHIN
        };
        Some(if heard.windows(2).any(is_unregistered) {
            last
        } else {
            last + self.window
        })
    }

    /// Number of opens that may have created a session without their clients' knowledge.
    pub fn unknown_opens(&self) -> usize {
        let opens = self.ops.iter().filter(|op| op.kind == Kind::Open);
        let is_unknown = |op: &&Op| matches!(op.outcome, Outcome::Unknown { .. });
        opens.filter(is_unknown).count()
    }

    /// Number of operations of a kind that succeeded.
    pub fn count(&self, kind: Kind) -> usize {
        let ops = self.ops.iter();
        ops.filter(|op| op.kind == kind && op.ok()).count()
    }

    /// The sorted latencies of the operations of a kind that succeeded, and the number of those that failed.
    pub fn latencies(&self, kind: Kind) -> (Vec<u64>, usize) {
        let all = self.ops.iter().filter(|op| op.kind == kind);
        let ok = all.clone().filter(|op| op.ok());
        let mut took: Vec<u64> = ok.map(|op| op.end - op.start).collect();
        took.sort_unstable();
        let others = all.count() - took.len();
        (took, others)
    }

    /// The reasons of failed operations with their counts, most frequent first.
    pub fn failures(&self) -> Vec<(String, usize)> {
        let mut said = BTreeMap::<String, usize>::new();
        for op in &self.ops {
            let words = match &op.outcome {
                Outcome::Ok { .. } => continue,
                Outcome::Failed { code, text } => format!("code {code}: {text}"),
                Outcome::Unknown { why } => format!("unknown: {why}"),
            };
            *said.entry(words).or_default() += 1;
        }
        let mut said: Vec<(String, usize)> = said.into_iter().collect();
        said.sort_by_key(|(_, count)| std::cmp::Reverse(*count));
        said
    }

    /// Writes one JSON object per line: faults, then operations.
    pub fn write(&self, path: &Path) -> Result<(), Error> {
        let failed = |error: std::io::Error| Error::file("write", path, &error);
        let file = std::fs::File::create(path).map_err(failed)?;
        let mut out = std::io::BufWriter::new(file);
        let faults = self.faults.iter().map(serde_json::to_string);
        let lost = self.lost.iter().map(serde_json::to_string);
        let ops = self.ops.iter().map(serde_json::to_string);
        for line in faults.chain(lost).chain(ops) {
            let line = line.map_err(|error| Error(error.to_string()))?;
            writeln!(out, "{line}").map_err(failed)?;
        }
        out.flush().map_err(failed)
    }
}

/// Records operations from all clients; cheap to clone.
#[derive(Clone, Debug)]
pub struct Recorder {
    began: Instant,
    ops: Arc<Mutex<Vec<Op>>>,
    lost_pins: Arc<AtomicU64>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            began: clock::now(),
            ops: Arc::default(),
            lost_pins: Arc::default(),
        }
    }
}

impl Recorder {
    /// Microseconds since the start of the workload.
    pub fn now(&self) -> u64 {
        self.began.elapsed().as_micros() as u64
    }

    /// Adds an operation.
    pub fn add(&self, op: Op) {
        self.lock().push(op);
    }

    /// Counts a connection that closed unexpectedly while a session was pinned to it.
    pub fn count_lost_pin(&self) {
        self.lost_pins.fetch_add(1, Ordering::Relaxed);
    }

    /// Number of connections that closed unexpectedly while a session was pinned to them.
    pub fn lost_pins(&self) -> u64 {
        self.lost_pins.load(Ordering::Relaxed)
    }

    /// Number of recorded operations.
    pub fn count(&self) -> usize {
        self.lock().len()
    }

    /// Takes all recorded operations.
    pub fn take(&self) -> Vec<Op> {
        std::mem::take(&mut *self.lock())
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Op>> {
        self.ops.lock()
    }
}
