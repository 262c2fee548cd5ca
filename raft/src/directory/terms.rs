//! The terms under which a worker keeps its sessions. They come with its attach, so the directory never reads the catalog.

use super::command::{Command, Reply};
use super::{Directory, Session, Step};
use pontoon_proto::id::WorkerId;
use serde::{Deserialize, Serialize};
use std::time::Duration;

/// The terms of one worker.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Terms {
    /// Its version's `--protect`, in milliseconds.
    pub protect_ms: u64,
}

impl Directory {
    /// A worker's terms; `None` until a node attaches it in [`RESERVATION_FORMAT`](pontoon_proto::format::RESERVATION_FORMAT).
    pub fn terms(&self, id: WorkerId) -> Option<Terms> {
        self.access.terms.get(&id).copied()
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
        let before = self.state.access.terms.insert(id, terms);
        let reply = self.run(admit);
        if reply != Reply::Attached {
            match before {
                Some(before) => self.state.access.terms.insert(id, before),
                None => self.state.access.terms.remove(&id),
            };
        }
        reply
    }
}
