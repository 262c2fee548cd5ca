//! The open streams over which `confirm` asks the voters.

use super::peer::Peer;
use parking_lot::{Mutex, MutexGuard};
use std::sync::Arc;
use tokio::sync::Semaphore;

/// How many members wait to be asked again: some for each question that may be in flight, in a group of five.
const KEPT: usize = 16;

/// How many questions may wait for members whose answers a quorum didn't need.
const LATE_MAX: usize = 16;

/// Members that were asked and have answered. Their streams stay open: a call for each question costs both nodes several
/// times as much.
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

    /// Keeps a member; the one that was asked longest ago makes room.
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
