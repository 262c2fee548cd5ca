//! Detects an HTTP/2 tunnel whose requests get no flow-control credit from their worker.
//!
//! h2 doesn't report which window a request waits for. It may be the connection's, which an unread request has used up, and
//! then any further call on that tunnel would wait too (C-FWD-7b).

use super::state::TunnelState;
use bytes::Bytes;
use pontoon_net::unwritten;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::time::Instant;

/// The total size from which the first chunks of a tunnel's requests are watched: a quarter of HTTP/2's default window.
const WATCHED_FROM: usize = 16 << 10;

/// One request's wait for credit. Dropping it ends its wait.
pub struct Credit {
    tunnel: Arc<TunnelState>,
    waits_since: Option<Instant>,
}

impl Credit {
    pub(super) fn new(tunnel: &Arc<TunnelState>) -> Self {
        Self {
            tunnel: Arc::clone(tunnel),
            waits_since: None,
        }
    }

    /// Records that the call waits for window.
    pub fn begin_wait(&mut self) {
        if self.waits_since.is_none() {
            self.waits_since = Some(self.tunnel.waits.begin());
        }
    }

    /// Records the end of that wait.
    pub fn end_wait(&mut self) {
        if let Some(since) = self.waits_since.take() {
            self.tunnel.waits.end(since);
        }
    }

    /// Makes a chunk that is queued without credit count as waiting until it is written. That costs an allocation, so chunks are
    /// exempt that could not use up a window even if every call had one.
    pub fn watch(&self, chunk: Bytes) -> Bytes {
        if chunk.len() * self.tunnel.active.load(Ordering::Relaxed) < WATCHED_FROM {
            return chunk;
        }
        let mut credit = Self::new(&self.tunnel);
        credit.begin_wait();
        unwritten::with_guard(chunk, credit)
    }
}

impl Drop for Credit {
    fn drop(&mut self) {
        self.end_wait();
    }
}
