//! Tracks whether speculative calls, which arrive through another node than their entry node, have reached the worker.
//!
//! If that node dies, only the sidecar can tell whether such a call may be retried (hazard H-37 in
//! `docs/internals/hazards.md`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// Maximum number of remembered attempts. Each matters only for the few seconds that it takes to detect its node's
/// failure.
const KEPT_MAX: usize = 4096;

const WAITS: u8 = 0;
const BEGUN: u8 = 1;
const GIVEN_UP: u8 = 2;

/// The delivery state of one speculative call: waiting, begun or cancelled.
#[derive(Debug, Default)]
pub(crate) struct Attempt(AtomicU8);

impl Attempt {
    /// Call this before the first bytes go to the worker. Returns false if the attempt was cancelled.
    pub(crate) fn begin(&self) -> bool {
        self.try_transition(BEGUN)
    }

    /// Cancels the attempt, so that none of its bytes reach the worker. Returns false if it has already begun.
    fn give_up(&self) -> bool {
        self.try_transition(GIVEN_UP)
    }

    fn try_transition(&self, state: u8) -> bool {
        let was = Ordering::AcqRel;
        let is = Ordering::Acquire;
        let before = self.0.compare_exchange(WAITS, state, was, is);
        before.is_ok() || before == Err(state)
    }
}

/// The most recent attempts, by the numbers that nodes assigned.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    known: BTreeMap<u64, Arc<Attempt>>,
    order: VecDeque<u64>,
}

impl Attempts {
    /// Gets or creates the attempt with this number; 0 means no attempt.
    pub(crate) fn get(&mut self, number: u64) -> Option<Arc<Attempt>> {
        if number == 0 {
            return None;
        }
        if let Some(known) = self.known.get(&number) {
            return Some(Arc::clone(known));
        }
        if self.order.len() >= KEPT_MAX
            && let Some(oldest) = self.order.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.order.push_back(number);
        let new = Arc::<Attempt>::default();
        self.known.insert(number, Arc::clone(&new));
        Some(new)
    }

    /// Gives it up, also before it has come; false when the worker has seen something of it.
    pub(crate) fn give_up(&mut self, number: u64) -> bool {
        self.get(number).is_none_or(|attempt| attempt.give_up())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn h_37_attempt_is_never_both_begun_and_cancelled() {
        let mut attempts = Attempts::default();
        assert!(attempts.get(0).is_none() && attempts.give_up(0));
        let first = attempts.get(1).unwrap();
        assert!(first.begin() && first.begin());
        assert!(!attempts.give_up(1));
        assert!(attempts.give_up(2) && attempts.give_up(2));
        assert!(!attempts.get(2).unwrap().begin());
        for number in 3..3 + KEPT_MAX as u64 {
            attempts.get(number);
        }
        assert_eq!(attempts.known.len(), KEPT_MAX);
        assert_eq!(attempts.order.len(), KEPT_MAX);
    }
}
