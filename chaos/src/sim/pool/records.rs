//! The observations of a pool's clients and workers. Times count from the creation of the [`Recorder`].

use super::plan::PlannedClient;
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::clock;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

pub(super) fn worker_name(number: usize) -> String {
    format!("gpu{number}")
}

/// A call, as its client has seen it.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) client: PlannedClient,
    pub(super) time: Range<Duration>,
    pub(super) outcome: Outcome,
    /// Its client has used the session for further calls until this time.
    pub(super) held_until: Duration,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Outcome {
    Succeeded,
    Cancelled,
    /// The worker responded with an error, or the response broke off.
    Failed,
    /// C-ERR-9.
    Lost,
    /// C-ERR-7, with its reason.
    TimedOut(String),
    /// Any other error of a node.
    Rejected(String),
}

/// A call, as a worker has seen it.
#[derive(Clone, Debug)]
pub(super) struct Run {
    /// The index of its [`Call`].
    pub(super) call: usize,
    pub(super) worker: usize,
    pub(super) session: String,
    /// It is the first call of its session, or has none.
    pub(super) is_first: bool,
    pub(super) time: Range<Duration>,
    /// When it sent data or succeeded.
    pub(super) data: Vec<Duration>,
    pub(super) end: End,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Succeeded,
    Failed,
    /// It was cancelled, or its worker was killed.
    Aborted,
}

/// The end of a session, as its sidecar has reported it to the worker.
#[derive(Clone, Debug)]
pub(super) struct SessionEnd {
    pub(super) at: Duration,
    pub(super) worker: usize,
    pub(super) session: String,
    pub(super) reason: String,
}

#[derive(Clone, Debug)]
pub(super) struct HealthReport {
    pub(super) at: Duration,
    pub(super) text: String,
}

#[derive(Debug, Default)]
pub(super) struct Records {
    pub(super) calls: Vec<Call>,
    pub(super) runs: Vec<Run>,
    pub(super) session_ends: Vec<SessionEnd>,
    pub(super) health: Vec<HealthReport>,
    /// The worker that had no process, and when.
    pub(super) outage: Option<(usize, Range<Duration>)>,
}

/// Clones share the records.
#[derive(Clone)]
pub(super) struct Recorder {
    start: Instant,
    records: Arc<Mutex<Records>>,
}

impl Default for Recorder {
    fn default() -> Self {
        Self {
            start: clock::now(),
            records: Arc::default(),
        }
    }
}

impl Recorder {
    pub(super) fn now(&self) -> Duration {
        clock::now() - self.start
    }

    /// An interval that begins now, and has not ended.
    pub(super) fn open_interval(&self) -> Range<Duration> {
        self.now()..Duration::from_secs(u32::MAX.into())
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, Records> {
        self.records.lock()
    }
}
