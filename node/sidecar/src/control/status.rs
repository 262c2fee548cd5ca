//! The worker status that a sidecar reports to every node.
//!
//! Each control stream sends the fields that differ from its last report, so all nodes get the same status, whenever
//! they were attached.

use pontoon_proto::id::RequestId;

/// The worker's current status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WorkerStatus {
    /// The worker's health check says that it accepts new sessions.
    pub(crate) serving: bool,
    /// `GET /health` has returned 503 after an earlier 200.
    pub(crate) is_failing: bool,
    /// The sidecar is draining.
    pub(crate) draining: bool,
    /// With `--recycle`, its process has got its only session.
    pub(crate) is_used: bool,
    /// The drain keeps sessions without a connection for a successor.
    pub(crate) keeps_sessions: bool,
    /// The sidecar has drained, and exits.
    pub(crate) is_leaving: bool,
    /// The sidecar exits after such a drain. Nodes get that report instead of `dead`.
    pub(crate) stopped: bool,
    /// Why the worker is dead, if it is.
    pub(crate) dead: Option<String>,
    /// The sessions whose processes have exited while others live, with their bindings.
    pub(crate) lost: Vec<(RequestId, u64)>,
    /// The entries of its last `GET /v1/models`.
    pub(crate) models: Option<std::sync::Arc<[String]>>,
    /// Those show a server that takes one call at a time, and there is no `--slots`.
    pub(crate) has_one_slot: bool,
    /// Its version needs no list of models, or a request for that has had another result than 503.
    pub(crate) has_tried_models: bool,
}

impl WorkerStatus {
    /// Whether the worker may get new sessions and calls.
    pub(crate) fn takes_work(&self) -> bool {
        self.serving && self.has_tried_models && !self.draining && self.dead.is_none()
    }
}

/// The reasons for a drain that are reported to the worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Drains {
    /// `pontoon worker drain`.
    pub(crate) operator: bool,
    /// The sidecar has received SIGTERM or SIGINT.
    pub(crate) sidecar: bool,
}

impl Drains {
    pub(crate) fn reason(self) -> Option<&'static str> {
        [(self.sidecar, "sidecar"), (self.operator, "operator")]
            .into_iter()
            .find_map(|(is_set, reason)| is_set.then_some(reason))
    }
}
