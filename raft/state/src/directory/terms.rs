//! The terms under which a worker keeps its sessions. They come with its attach, so the directory never reads the catalog.

use super::command::{DrainReason, Recycling, Terms};
use super::{Directory, Session};
use pontoon_proto::id::WorkerId;

use std::time::Duration;

impl Directory {
    /// A worker's terms; `None` until a node attaches it in format 10.
    pub fn terms(&self, id: WorkerId) -> Option<Terms> {
        self.workers.get(&id)?.terms
    }

    /// Whether a worker's sidecar is stopping, and can't hand its sessions over.
    pub fn is_stopping(&self, id: WorkerId) -> bool {
        self.terms(id)
            .is_some_and(|terms| terms.recycling != Recycling::Unknown)
            && self
                .worker(id)
                .is_some_and(|worker| worker.draining.contains(&DrainReason::Sidecar))
    }

    /// The minimum reservation of a session's slot if no node reports how its client left.
    pub(super) fn protection(&self, worker: WorkerId) -> Duration {
        Duration::from_millis(self.terms(worker).unwrap_or_default().protect_ms)
    }

    /// As [`Self::protection`], for a session's worker.
    pub(super) fn protection_of(&self, session: &Session) -> Duration {
        session
            .binding()
            .map_or(Duration::ZERO, |binding| self.protection(binding.worker))
    }
}
