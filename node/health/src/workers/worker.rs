//! `WorkerHealth` has the health of one worker for each of its models, and the reports of its sidecar.

use super::model::{ModelHealth, Recovery};
use super::reports::{Problem, Supervision};
use super::state::SHOWN_FOR;
use super::table::Model;
use super::version::VersionHealth;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;
use tokio::time::Instant;

/// How long a lost connection may be the first sign of a crash.
const IN_DOUBT_FOR: Duration = Duration::from_secs(3);

/// The number of consecutive 401 responses that are reported for an application, which may have a login of its own.
const UNAUTHORIZED_FROM: u32 = 5;

/// This node's observations of one worker.
pub struct WorkerHealth {
    /// The worker.
    pub id: WorkerId,
    /// Its name, for logs.
    pub name: Arc<str>,
    pub(super) host: OnceLock<Arc<str>>,
    version: Arc<VersionHealth>,
    /// For calls without a model.
    plain: Arc<ModelHealth>,
    models: Mutex<BTreeMap<Arc<str>, Arc<ModelHealth>>>,
    pub(super) seen: Mutex<Seen>,
    /// The number of consecutive 401 responses. It is outside `seen`, because each call resets it.
    unauthorized: AtomicU32,
    /// It has closed an HTTP/1.1 connection after a streamed response without announcing that, as llama-server does.
    pub closes_after_streams: AtomicBool,
}

/// The reports of a sidecar that is attached to this node, and the last events for any model.
#[derive(Clone, Copy, Default)]
pub(super) struct Seen {
    pub(super) is_unhealthy: bool,
    pub(super) supervision: Supervision,
    /// Since when its health path has timed out without any output, if that is unusually long.
    pub(super) unresponsive: Option<Instant>,
    pub(super) canary_passed: Option<Instant>,
    pub(super) output: Option<Instant>,
    /// When a call last lost its connection.
    pub(super) lost: Option<Instant>,
    /// When a call last got 401, if enough calls in a row have.
    unauthorized: Option<Instant>,
}

impl WorkerHealth {
    pub(super) fn new(id: WorkerId, name: Arc<str>, version: Arc<VersionHealth>) -> Self {
        Self {
            id,
            name,
            host: OnceLock::new(),
            plain: Arc::new(ModelHealth::new(id, None, Arc::clone(&version))),
            version,
            models: Mutex::default(),
            seen: Mutex::default(),
            unauthorized: AtomicU32::new(0),
            closes_after_streams: AtomicBool::new(false),
        }
    }

    /// Its name, and the host name of its machine, which is empty if unknown.
    pub fn names(&self) -> [Arc<str>; 2] {
        [
            Arc::clone(&self.name),
            self.host.get().cloned().unwrap_or_default(),
        ]
    }

    /// Shows when it next produces output for a model.
    pub fn recovery(&self, model: &Model) -> Recovery {
        self.for_model(model).recovery()
    }

    pub(super) fn for_model(&self, model: &Model) -> Arc<ModelHealth> {
        let Some(name) = model else {
            return Arc::clone(&self.plain);
        };
        let new = || {
            Arc::new(ModelHealth::new(
                self.id,
                model.clone(),
                Arc::clone(&self.version),
            ))
        };
        Arc::clone(
            self.models
                .lock()
                .entry(Arc::clone(name))
                .or_insert_with(new),
        )
    }

    pub(super) fn all_models(&self) -> Vec<Arc<ModelHealth>> {
        let models = self.models.lock();
        models.values().chain([&self.plain]).cloned().collect()
    }

    /// Forgets the models that have neither calls nor anything to sweep. Returns whether any has that.
    pub(super) fn prune(&self) -> bool {
        let mut models = self.models.lock();
        models.retain(|_, model| Arc::strong_count(model) > 1 || model.needs_sweep());
        models
            .values()
            .chain([&self.plain])
            .any(|model| model.needs_sweep())
            || self.is_unauthorized()
    }

    /// Records that its server has accepted a call's key.
    pub fn note_authorized(&self) {
        self.unauthorized.store(0, Ordering::Relaxed);
    }

    /// Counts a 401 response. From an LLM server, one is enough.
    pub fn note_unauthorized(&self, is_llm: bool) {
        let count = self
            .unauthorized
            .fetch_add(1, Ordering::Relaxed)
            .saturating_add(1);
        self.seen.lock().unauthorized = (is_llm || count >= UNAUTHORIZED_FROM).then(clock::now);
        self.version.sweep.notify_one();
    }

    /// Whether its server has recently rejected all calls for lack of its key.
    pub(super) fn is_unauthorized(&self) -> bool {
        self.unauthorized.load(Ordering::Relaxed) > 0
            && self
                .seen
                .lock()
                .unauthorized
                .is_some_and(|at| at.elapsed() < SHOWN_FOR)
    }

    /// Applies its sidecar's report that `/health` fails, or passes again.
    pub fn set_unhealthy(&self, is_unhealthy: bool) {
        self.seen.lock().is_unhealthy = is_unhealthy;
        self.version.sweep.notify_one();
    }

    /// Applies its sidecar's hello.
    pub fn set_supervision(&self, supervision: Supervision) {
        self.seen.lock().supervision = supervision;
    }

    /// Applies its sidecar's report of the time for which it has been slow or hung.
    pub fn set_unresponsive(&self, time: Option<Duration>) {
        self.seen.lock().unresponsive = time.and_then(|time| clock::now().checked_sub(time));
    }

    /// Applies its sidecar's report of a canary that has passed.
    pub fn pass_canary(&self, age: Duration) {
        self.seen.lock().canary_passed = clock::now().checked_sub(age);
    }

    /// Whether a call has just lost its connection to it.
    pub fn may_have_crashed(&self) -> bool {
        self.seen
            .lock()
            .lost
            .is_some_and(|lost| lost.elapsed() < IN_DOUBT_FOR)
    }

    /// Its failures and stalls at this node, for the log.
    pub fn problem(&self) -> Option<Problem> {
        let is_unauthorized = self.is_unauthorized();
        let seen = *self.seen.lock();
        let own = Problem {
            is_unauthorized,
            is_unhealthy: seen.is_unhealthy,
            unresponsive: seen.unresponsive,
            ..Problem::default()
        };
        let models = self.all_models().into_iter();
        let problems = models.map(|one| Problem::of(&one, false));
        Some(problems.fold(own, |all, one| all.merge(&one))).filter(Problem::is_shown)
    }
}
