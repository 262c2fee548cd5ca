//! Hands a slot over from one session to the next, which waits until the previous session's tunnels are closed.
//!
//! Those tunnels are aborted, except for those of a client that had reconnected when the slot was reassigned (hazard
//! H-36 in `docs/internals/hazards.md`). That client's calls may finish. The next session waits briefly, is then
//! rejected, and gets another slot.

use crate::timeouts;
use std::collections::BTreeMap;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The tunnels of one session that are open or being dialed.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionTunnels {
    usual: Tunnels,
    /// The tunnels of a client that reconnected before the directory knew of it.
    returning: Tunnels,
}

#[derive(Clone, Debug, Default)]
struct Tunnels {
    open: TaskTracker,
    abort: CancellationToken,
}

impl SessionTunnels {
    /// Registers a tunnel. It counts as open until the first token is dropped, and must close if the second is
    /// cancelled.
    pub(crate) fn add(&self, returning: bool) -> (TaskTrackerToken, CancellationToken) {
        let Tunnels { open, abort } = if returning {
            &self.returning
        } else {
            &self.usual
        };
        (open.token(), abort.clone())
    }

    /// Aborts the tunnels. If the slot was reassigned (`given_away`), those of a reconnected client stay open to finish
    /// their calls; returns true if there are any.
    pub(crate) fn cut(&self, given_away: bool) -> bool {
        self.usual.abort.cancel();
        let finishes = given_away && !self.returning.open.is_empty();
        if !finishes {
            self.returning.abort.cancel();
        }
        finishes
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.usual.open.is_empty() && self.returning.open.is_empty()
    }

    /// Returns when all of them are closed.
    pub(crate) async fn closed(&self) {
        for tunnels in [&self.usual, &self.returning] {
            tunnels.open.close();
            tunnels.open.wait().await;
        }
    }
}

/// The end of a slot's previous session, which the next session waits for.
#[derive(Clone, Debug)]
pub(crate) struct Handover {
    /// Cancelled when its tunnels are closed.
    done: CancellationToken,
    /// The previous session keeps the slot until its calls have finished.
    finishes: bool,
    /// The deadline for waiting.
    until: Instant,
}

impl Handover {
    /// Waits until the slot is free for the next session. Returns false if a call of the previous one still holds it.
    pub(crate) async fn over(&self) -> bool {
        let done = tokio::time::timeout_at(self.until, self.done.cancelled()).await;
        done.is_ok() || !self.finishes
    }
}

/// The latest handover of each slot.
#[derive(Debug, Default)]
pub(crate) struct Handovers(BTreeMap<u32, Handover>);

impl Handovers {
    /// Records that a session is releasing its slot. `done` is cancelled when its tunnels are closed.
    pub(crate) fn begin(
        &mut self,
        slot: u32,
        finishes: bool,
        done: CancellationToken,
        now: Instant,
    ) {
        // Keeps the handover of a session that is still finishing its calls: no later session has been served.
        let keeps = |last: &Handover| last.finishes && !last.done.is_cancelled();
        if !self.0.get(&slot).is_some_and(keeps) {
            let until = now + timeouts::HANDOVER;
            let handover = Handover {
                done,
                finishes,
                until,
            };
            self.0.insert(slot, handover);
        }
    }

    /// The handover that the slot's current session must wait for.
    pub(crate) fn of(&self, slot: u32) -> Option<Handover> {
        self.0.get(&slot).cloned()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::FutureExt as _;
    use pontoon_net::clock;

    #[tokio::test(start_paused = true)]
    async fn h_36_finishing_calls_keep_the_slot_across_later_handovers() {
        let mut handovers = Handovers::default();
        let first = CancellationToken::new();
        let second = CancellationToken::new();
        handovers.begin(0, true, first.clone(), clock::now());
        assert!(!handovers.of(0).unwrap().over().await);
        // The rejected session ends, and a third one gets the slot.
        second.cancel();
        handovers.begin(0, false, second, clock::now());
        assert!(!handovers.of(0).unwrap().over().await);
        first.cancel();
        assert!(handovers.of(0).unwrap().over().await);
        // A slow notification of the worker does not block the next session.
        handovers.begin(0, false, CancellationToken::new(), clock::now());
        assert!(handovers.of(0).unwrap().over().await);
        assert!(handovers.of(1).is_none());
    }

    #[tokio::test]
    async fn h_36_only_a_reconnected_clients_tunnels_survive_reassignment() {
        let tunnels = SessionTunnels::default();
        let (usual, cut) = tunnels.add(false);
        let (returning, stays) = tunnels.add(true);
        assert!(tunnels.cut(true));
        assert!(cut.is_cancelled() && !stays.is_cancelled());
        drop(usual);
        assert!(tunnels.closed().now_or_never().is_none());
        // The worker has died meanwhile.
        assert!(!tunnels.cut(false));
        assert!(stays.is_cancelled());
        drop(returning);
        tunnels.closed().await;

        // A client that reconnected and then disconnected has no calls to finish.
        let tunnels = SessionTunnels::default();
        drop(tunnels.add(true));
        assert!(!tunnels.cut(true));
    }
}
