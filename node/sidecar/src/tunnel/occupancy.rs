//! Decides whether a worker with `--on-end` has capacity for a session while others are still being released (K-END-1d).

use pontoon_proto::id::RequestId;
use std::collections::BTreeSet;

/// The sessions that occupy a worker with `--on-end` differently than their slots say.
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
    /// Lets a session reach the worker if there is capacity. `sessions` is the number of those with a slot.
    pub(super) fn try_start(&mut self, id: RequestId, sessions: usize) -> bool {
        let occupied = sessions.saturating_sub(self.waiting.len()) + self.releasing;
        if self.releasing == 0 || occupied < self.slots as usize {
            self.waiting.remove(&id);
        }
        !self.waiting.contains(&id)
    }
}
