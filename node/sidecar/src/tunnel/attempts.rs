//! Calls that were sent through another node, and whether they have reached the worker.
//!
//! When that node dies, only the sidecar can tell whether such a call may be sent once more (hazard H-37 in
//! `docs/internals/hazards.md`).

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};

/// How many are remembered; one matters for the seconds in which its node is missed.
const KEPT_MAX: usize = 4096;

const WAITS: u8 = 0;
const BEGUN: u8 = 1;
const GIVEN_UP: u8 = 2;

/// One of them.
#[derive(Debug, Default)]
pub(crate) struct Attempt(AtomicU8);

impl Attempt {
    /// Its first bytes are about to go to the worker; false when it was given up.
    pub(crate) fn begin(&self) -> bool {
        self.become_or_be(BEGUN)
    }

    /// From now on nothing of it goes to the worker; false when something has.
    fn give_up(&self) -> bool {
        self.become_or_be(GIVEN_UP)
    }

    fn become_or_be(&self, state: u8) -> bool {
        let (was, is) = (Ordering::AcqRel, Ordering::Acquire);
        let before = self.0.compare_exchange(WAITS, state, was, is);
        before.is_ok() || before == Err(state)
    }
}

/// The last of them, by the numbers that nodes gave them.
#[derive(Debug, Default)]
pub(crate) struct Attempts {
    known: BTreeMap<u64, Arc<Attempt>>,
    order: VecDeque<u64>,
}

impl Attempts {
    /// The one of this number; 0 stands for none.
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
    fn h_37_an_attempt_is_begun_or_given_up_and_never_both() {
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
