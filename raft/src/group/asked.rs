//! The open streams over which `confirm` queries the voters.

use super::peer::Peer;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// The maximum number of idle streams: enough for the requests that may be in flight in a group of five.
const KEPT: usize = 16;

/// The maximum number of requests that still wait for a response after a quorum has responded.
const LATE_MAX: usize = 16;

/// Idle streams to members. They stay open, because a new call for each request costs both nodes several times as much.
pub(crate) struct Asked {
    kept: Mutex<Vec<Peer>>,
    pub(super) late: Arc<Semaphore>,
}

impl Default for Asked {
    fn default() -> Self {
        Self {
            kept: Mutex::default(),
            late: Arc::new(Semaphore::new(LATE_MAX)),
        }
    }
}

impl Asked {
    pub(super) fn take(&self, member: u64) -> Option<Peer> {
        let mut kept = self.lock();
        let at = kept.iter().rposition(|peer| peer.member() == member)?;
        Some(kept.remove(at))
    }

    /// Keeps a stream, and evicts the least recently used one at the limit.
    pub(super) fn keep(&self, peer: Peer) {
        let mut kept = self.lock();
        if kept.len() == KEPT {
            kept.remove(0);
        }
        kept.push(peer);
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Peer>> {
        self.kept.lock()
    }
}
