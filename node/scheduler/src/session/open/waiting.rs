//! Decides whether an open stays in its directory's queue or leaves it, and why. Pure: times count from the start of the wait.

use super::placement::SiteId;
use std::time::Duration;

/// The shortest time between two checks of a queued open, because a directory may change thousands of times a second.
const PAUSE: Duration = Duration::from_millis(250);

/// The same for the first `FIRST` opens of a queue, which are the next to move.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
pub(super) const FIRST: usize = 16;

/// How long an open must be at the front of its queue before it moves, plus one round trip. By then, the opens that were ahead
/// of it have requested their slots.
const SETTLED: Duration = Duration::from_millis(100);

/// How long slots must stay free before opens further back move to them. The opens at the front may be unable to use them,
/// because they can't reach that region or need another version.
pub(super) const PASSED_OVER: Duration = Duration::from_secs(3);

/// How long an open waits beside a free slot of its own queue, which a new ranking of this node would have assigned by then.
const BLOCKED_FOR: Duration = Duration::from_millis(500);

/// The result of one check of the replicas.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Facts {
    /// The number of free slots in other regions and versions that the open could use.
    pub(super) free_elsewhere: usize,
    /// Some of them have been free throughout [`PASSED_OVER`]. The checks alone would miss a slot that is taken and freed again.
    pub(super) is_passed_over: bool,
    /// The longest round trip to their leaders.
    pub(super) round_trip: Duration,
    /// The length of the open's queue.
    pub(super) queued: u32,
    /// Fewer opens than `free_elsewhere` are ahead of it.
    pub(super) is_next: bool,
    /// Fewer opens than [`FIRST`] are ahead of it.
    pub(super) is_near_front: bool,
    /// Its version may no longer run in this region.
    pub(super) is_forbidden: bool,
    /// All workers here have failed, and some elsewhere have not. The directory would use the failed ones.
    pub(super) has_only_failed_workers: bool,
    /// A failed worker here is due for a trial.
    pub(super) has_trial: bool,
    /// A slot here is free, but the queue waits for another node's ranking. A new open would pass it.
    pub(super) is_blocked: bool,
    /// This node's ranking is not current yet, or a rate limit excludes another version. Both change without an event.
    pub(super) needs_polling: bool,
    /// A queue that would serve it much sooner.
    pub(super) faster: Option<SiteId>,
}

/// A right to leave, which only some of the opens with the same facts get.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Permit {
    /// It is granted with this probability.
    Chance(f64),
    /// One open in each interval gets it.
    Trial,
    /// The same, in a shorter interval.
    Pass,
}

/// Why an open leaves its queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reason {
    FasterQueue(SiteId),
    FreeSlot,
    PassedOverSlot,
    Forbidden,
    FailedWorkers,
    Trial,
    Blocked,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Bring the replicas with the free slots up to date, call [`QueuedOpen::caught_up`], and check again. An open that moves to a
    /// slot that is already taken would lose its place in the queue.
    CatchUp,
    Leave(Reason),
    /// Check again after this pause.
    Poll(Duration),
    /// Check again after a change, but not before this pause.
    AwaitChange(Duration),
}

/// The start of the period in which a condition has held at every check.
#[derive(Debug, Default)]
struct Since(Option<Duration>);

impl Since {
    /// For how long the condition has held; zero if it does not.
    fn update(&mut self, holds: bool, now: Duration) -> Duration {
        self.0 = holds.then(|| self.0.unwrap_or(now));
        self.0.map_or(Duration::ZERO, |since| now - since)
    }
}

/// The memory of one queued open between its checks.
#[derive(Debug, Default)]
pub(super) struct QueuedOpen {
    free: Since,
    next: Since,
    blocked: Since,
    has_caught_up: bool,
}

impl QueuedOpen {
    pub(super) fn decide(
        &mut self,
        facts: Facts,
        now: Duration,
        mut is_granted: impl FnMut(Permit) -> bool,
    ) -> Decision {
        let is_next = self.next.update(facts.is_next, now) >= SETTLED + facts.round_trip;
        if !std::mem::take(&mut self.has_caught_up) && is_next {
            return Decision::CatchUp;
        }
        // On average, only as many opens move as there are free slots.
        let chance = facts.free_elsewhere as f64 / f64::from(facts.queued.max(1));
        let is_drawn = self.free.update(facts.free_elsewhere > 0, now) >= PASSED_OVER
            && facts.is_passed_over
            && is_granted(Permit::Chance(chance));
        let is_trial = facts.has_trial && is_granted(Permit::Trial);
        let passes =
            self.blocked.update(facts.is_blocked, now) >= BLOCKED_FOR && is_granted(Permit::Pass);
        let mut reasons = [
            (is_next, Reason::FreeSlot),
            (is_drawn, Reason::PassedOverSlot),
            (facts.is_forbidden, Reason::Forbidden),
            (facts.has_only_failed_workers, Reason::FailedWorkers),
            (is_trial, Reason::Trial),
            (passes, Reason::Blocked),
        ]
        .into_iter();
        let other = || reasons.find_map(|(applies, reason)| applies.then_some(reason));
        if let Some(reason) = facts.faster.map(Reason::FasterQueue).or_else(other) {
            return Decision::Leave(reason);
        }
        let pause = if facts.is_near_front {
            PAUSE_FIRST
        } else {
            PAUSE
        };
        // In these states, the mere passing of time may move the open.
        if facts.free_elsewhere > 0 || facts.is_blocked || facts.has_trial || facts.needs_polling {
            Decision::Poll(pause)
        } else {
            Decision::AwaitChange(pause)
        }
    }

    /// Records the result of [`Decision::CatchUp`]. A group that accepts no proposals can't assign a slot, so the open starts over.
    pub(super) fn caught_up(&mut self, has_succeeded: bool) {
        self.has_caught_up = has_succeeded;
        if !has_succeeded {
            self.next = Since::default();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{AwaitChange, CatchUp, Leave, Poll};
    use super::*;
    use pontoon_proto::id::{RegionId, VersionId};

    const fn ms(count: u64) -> Duration {
        Duration::from_millis(count)
    }

    fn facts(change: impl FnOnce(&mut Facts)) -> Facts {
        let mut facts = Facts::default();
        change(&mut facts);
        facts
    }

    fn next_in_line() -> Facts {
        Facts {
            free_elsewhere: 1,
            is_next: true,
            round_trip: ms(80),
            ..Facts::default()
        }
    }

    #[test]
    fn c_sch_1_open_leaves_once_a_reason_has_lasted_and_is_permitted() {
        let site = (RegionId(2), VersionId::from_random([1; 16]));
        let passed_over = facts(|facts| (facts.free_elsewhere, facts.is_passed_over) = (1, true));
        let blocked = facts(|facts| facts.is_blocked = true);
        let trial = facts(|facts| facts.has_trial = true);
        // The facts, for how long they have held, and whether permits are granted.
        for (facts, lasted, is_granted, expected) in [
            (Facts::default(), 9_000, true, AwaitChange(PAUSE)),
            (
                facts(|facts| facts.is_near_front = true),
                0,
                true,
                AwaitChange(PAUSE_FIRST),
            ),
            (
                facts(|facts| facts.needs_polling = true),
                0,
                true,
                Poll(PAUSE),
            ),
            (next_in_line(), 179, true, Poll(PAUSE)),
            (next_in_line(), 180, false, CatchUp),
            (
                facts(|facts| facts.free_elsewhere = 1),
                9_000,
                true,
                Poll(PAUSE),
            ),
            (passed_over, 2_999, true, Poll(PAUSE)),
            (passed_over, 3_000, false, Poll(PAUSE)),
            (passed_over, 3_000, true, Leave(Reason::PassedOverSlot)),
            (blocked, 499, true, Poll(PAUSE)),
            (blocked, 500, false, Poll(PAUSE)),
            (blocked, 500, true, Leave(Reason::Blocked)),
            (trial, 0, false, Poll(PAUSE)),
            (trial, 0, true, Leave(Reason::Trial)),
            (
                facts(|facts| facts.is_forbidden = true),
                0,
                false,
                Leave(Reason::Forbidden),
            ),
            (
                facts(|facts| facts.has_only_failed_workers = true),
                0,
                false,
                Leave(Reason::FailedWorkers),
            ),
            (
                Facts {
                    faster: Some(site),
                    ..trial
                },
                0,
                true,
                Leave(Reason::FasterQueue(site)),
            ),
        ] {
            let mut open = QueuedOpen::default();
            open.decide(facts, ms(1_000), |_| false);
            let decision = open.decide(facts, ms(1_000 + lasted), |_| is_granted);
            assert_eq!(decision, expected, "{facts:?} for {lasted} ms");
        }
    }

    #[test]
    fn open_moves_to_a_free_slot_only_right_after_catching_up() {
        let mut open = QueuedOpen::default();
        let check = |open: &mut QueuedOpen, facts, now| open.decide(facts, ms(now), |_| false);
        check(&mut open, next_in_line(), 0);
        assert_eq!(check(&mut open, next_in_line(), 200), CatchUp);
        open.caught_up(false);
        assert_eq!(check(&mut open, next_in_line(), 300), Poll(PAUSE));
        assert_eq!(check(&mut open, next_in_line(), 500), CatchUp);
        open.caught_up(true);
        // The replica now shows that the slot is taken.
        assert_eq!(check(&mut open, Facts::default(), 510), AwaitChange(PAUSE));
        check(&mut open, next_in_line(), 600);
        assert_eq!(check(&mut open, next_in_line(), 800), CatchUp);
        open.caught_up(true);
        assert_eq!(
            check(&mut open, next_in_line(), 810),
            Leave(Reason::FreeSlot)
        );
    }

    #[test]
    fn chance_of_moving_is_the_share_of_the_queue_that_has_a_slot() {
        let facts = Facts {
            free_elsewhere: 2,
            is_passed_over: true,
            queued: 8,
            ..Facts::default()
        };
        let mut open = QueuedOpen::default();
        let mut requested = Vec::new();
        for now in [0, 3_000] {
            open.decide(facts, ms(now), |permit| {
                requested.push(permit);
                false
            });
        }
        assert_eq!(requested, [Permit::Chance(0.25)]);
    }
}
