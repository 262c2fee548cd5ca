//! The terms under which a worker keeps its sessions. They come with its attach, so the directory never reads the catalog.

use super::command::{Command, DrainReason, Recycling, Reply, Terms};
use super::{Directory, Session, Step};
use pontoon_proto::id::WorkerId;

use std::time::Duration;

impl Directory {
    /// A worker's terms; `None` until a node attaches it in format 10.
    pub fn terms(&self, id: WorkerId) -> Option<Terms> {
        self.access.terms.get(&id).copied()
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

impl Step<'_> {
    /// The terms are set first, because the attach binds waiting opens.
    pub(super) fn admit_with_terms(&mut self, admit: Command, id: WorkerId, terms: Terms) -> Reply {
        let before = self.state.terms(id);
        // The indexes rely on a worker that recycles to keep doing so.
        let recycling = before
            .filter(|before| before.recycling == Recycling::On)
            .unwrap_or(terms)
            .recycling;
        self.state
            .access
            .terms
            .insert(id, Terms { recycling, ..terms });
        let is_new = self.state.worker_or_dormant(id).is_none();
        let reply = self.run(admit);
        if reply != Reply::Attached {
            match before {
                Some(before) => self.state.access.terms.insert(id, before),
                None => self.state.access.terms.remove(&id),
            };
        } else if recycling == Recycling::On {
            self.admit_recycled(id, is_new);
        }
        reply
    }
}
