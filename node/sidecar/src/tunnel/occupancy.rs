//! Decides whether a worker with `--on-end` or `--save` has capacity for a session while others are still being released (K-END-1d).

use pontoon_proto::id::RequestId;
use std::collections::BTreeSet;

/// The sessions that occupy a worker with `--on-end` or `--save` differently than their slots say.
#[derive(Debug, Default)]
pub(crate) struct Occupancy {
    /// The worker's slots, as the nodes last reported them.
    pub(crate) slots: u32,
    /// The sessions that have a slot, and have not reached the worker.
    pub(crate) waiting: BTreeSet<RequestId>,
    /// The number of sessions that have ended, and whose notification has not finished.
    pub(crate) releasing: usize,
}

impl Occupancy {
    /// Lets a session reach the worker if there is capacity. `sessions` is the number of those with a slot, and `unsaved` that of
    /// the ended ones that `--save` still needs.
    pub(super) fn try_start(&mut self, id: RequestId, sessions: usize, unsaved: usize) -> bool {
        let releasing = self.releasing + unsaved;
        let occupied = sessions.saturating_sub(self.waiting.len()) + releasing;
        if releasing == 0 || occupied < self.slots as usize {
            self.waiting.remove(&id);
        }
        !self.waiting.contains(&id)
    }
}
