//! How a slot goes from one session to the next: the next one waits until the tunnels of the last one are closed.
//!
//! They are cut, but for those of a client that had come back when the slot was given away (hazard H-36 in
//! `docs/internals/hazards.md`). What that client has begun is finished; the next session doesn't wait for long, is refused, and gets
//! another slot.

use crate::timeouts;
use std::collections::BTreeMap;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tokio_util::task::task_tracker::TaskTrackerToken;

/// The tunnels of one session, open or being made.
#[derive(Clone, Debug, Default)]
pub(crate) struct SessionTunnels {
    usual: Tunnels,
    /// For a client that has come back before the directory knew of it.
    returning: Tunnels,
}

#[derive(Clone, Debug, Default)]
struct Tunnels {
    open: TaskTracker,
    cut: CancellationToken,
}

impl SessionTunnels {
    /// One more tunnel, which is open until the first token is dropped, and is to close when the other one is cancelled.
    pub(crate) fn add(&self, returning: bool) -> (TaskTrackerToken, CancellationToken) {
        let Tunnels { open, cut } = match returning {
            true => &self.returning,
            false => &self.usual,
        };
        (open.token(), cut.clone())
    }

    /// Cuts them, because the slot was `given_away` or for another reason. True when a client that has come back meanwhile
    /// finishes its calls.
    pub(crate) fn cut(&self, given_away: bool) -> bool {
        self.usual.cut.cancel();
        let finishes = given_away && !self.returning.open.is_empty();
        if !finishes {
            self.returning.cut.cancel();
        }
        finishes
    }

    /// Returns when all of them are closed.
    pub(crate) async fn closed(&self) {
        for tunnels in [&self.usual, &self.returning] {
            tunnels.open.close();
            tunnels.open.wait().await;
        }
    }
}

/// The end of a session, as the next one in its slot waits for it.
#[derive(Clone, Debug)]
pub(crate) struct Handover {
    /// Cancelled when its tunnels are closed and the worker was told.
    done: CancellationToken,
    /// It finishes its calls: the slot is its own until they are over.
    finishes: bool,
    /// When it is waited for no longer.
    until: Instant,
}

impl Handover {
    /// Returns when the slot is the next session's; false when it stays with a call of the last one.
    pub(crate) async fn over(&self) -> bool {
        let done = tokio::time::timeout_at(self.until, self.done.cancelled()).await;
        done.is_ok() || !self.finishes
    }
}

/// The end of the last session that each slot had.
#[derive(Debug, Default)]
pub(crate) struct Handovers(BTreeMap<u32, Handover>);

impl Handovers {
    /// A session lets go of its slot, which is `done` when its tunnels are closed.
    pub(crate) fn begin(
        &mut self,
        slot: u32,
        finishes: bool,
        done: CancellationToken,
        now: Instant,
    ) {
        // Who came after a session that still finishes its calls was never served.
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

    /// What the slot's present session has to wait for.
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
    async fn h_36_a_slot_stays_with_the_calls_that_are_finished_whoever_comes_next() {
        let mut handovers = Handovers::default();
        let (first, second) = (CancellationToken::new(), CancellationToken::new());
        handovers.begin(0, true, first.clone(), clock::now());
        assert!(!handovers.of(0).unwrap().over().await);
        // The session that was refused ends, and a third one gets the slot.
        second.cancel();
        handovers.begin(0, false, second, clock::now());
        assert!(!handovers.of(0).unwrap().over().await);
        first.cancel();
        assert!(handovers.of(0).unwrap().over().await);
        // A worker that is slow to hear of an end keeps nobody out.
        handovers.begin(0, false, CancellationToken::new(), clock::now());
        assert!(handovers.of(0).unwrap().over().await);
        assert!(handovers.of(1).is_none());
    }

    #[tokio::test]
    async fn h_36_only_the_tunnels_of_a_client_that_came_back_stay_until_it_is_done() {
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

        // A client that came back and has left again has nothing to finish.
        let tunnels = SessionTunnels::default();
        drop(tunnels.add(true));
        assert!(!tunnels.cut(true));
    }
}
