//! Remembers the sessions whose cookie a connection has received.

use pontoon_proto::id::RequestId;
use std::collections::BTreeSet;

/// The maximum number of sessions: at most 64 KiB per connection. Beyond that the set is cleared, and cookies are sent again.
const SESSIONS_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct SentCookies(BTreeSet<RequestId>);

impl SentCookies {
    /// Returns false if this session's cookie was sent before.
    pub(super) fn insert(&mut self, id: RequestId) -> bool {
        if self.0.len() >= SESSIONS_MAX {
            self.0.clear();
        }
        self.0.insert(id)
    }

    pub(super) fn sessions(&self) -> impl Iterator<Item = &RequestId> {
        self.0.iter()
    }
}
