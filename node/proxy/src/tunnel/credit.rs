//! Detects an HTTP/2 tunnel whose requests get no flow-control credit from their worker.
//!
//! h2 doesn't report which window a request waits for. It may be the connection's, which an unread request has used up, and
//! then any further call on that tunnel would wait too (C-FWD-7b).

use super::state::TunnelState;
use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_net::{clock, unwritten};
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// A tunnel is congested while a request has had no credit for this long.
const CONGESTED_AFTER: Duration = Duration::from_secs(1);

/// The total size from which the first chunks of a tunnel's requests are watched: a quarter of HTTP/2's default window.
const WATCHED_FROM: usize = 16 << 10;

/// The number of a tunnel's requests that wait for credit, by the start of their wait.
#[derive(Debug, Default)]
pub(super) struct Waits(Mutex<BTreeMap<Instant, usize>>);

impl Waits {
    pub(super) fn is_congested(&self) -> bool {
        let waits = self.0.lock();
        let oldest = waits.first_key_value();
        oldest.is_some_and(|(since, _)| since.elapsed() >= CONGESTED_AFTER)
    }
}

/// One request's part in that. Dropping it ends its wait.
pub(crate) struct Credit {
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

    pub(crate) fn begin_wait(&mut self) {
        if self.waits_since.is_none() {
            let since = *self.waits_since.insert(clock::now());
            *self.tunnel.waits.0.lock().entry(since).or_default() += 1;
        }
    }

    pub(crate) fn end_wait(&mut self) {
        if let Some(since) = self.waits_since.take()
            && let Entry::Occupied(mut count) = self.tunnel.waits.0.lock().entry(since)
        {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }

    /// Makes a chunk that is queued without credit count as waiting until it is written. That costs an allocation, so chunks are
    /// exempt that could not use up a window even if every call had one.
    pub(crate) fn watch(&self, chunk: Bytes) -> Bytes {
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
