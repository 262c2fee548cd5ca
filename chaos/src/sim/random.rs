//! The seeded random number generator of a simulation run, with helpers for probabilities, durations and weighted choices.

use pontoon_host::Host;
use std::ops::Range;
use std::time::Duration;

/// A stream of random numbers. Clones share it.
#[derive(Clone, Debug)]
pub(super) struct Random(Host);

impl Random {
    /// The stream differs from the one that `pontoon-sim` derives from the same seed.
    pub(super) fn new(seed: u64) -> Random {
        Random(Host::new(Host::new(!seed).random()))
    }

    /// Creates an independent stream, so that the choices of one component don't depend on the progress of another.
    pub(super) fn fork(&self) -> Random {
        Random::new(self.0.random())
    }

    /// A number below `end`, which must not be 0.
    pub(super) fn below(&self, end: usize) -> usize {
        (self.0.random() % end as u64) as usize
    }

    /// True with this probability.
    pub(super) fn percent(&self, percent: usize) -> bool {
        self.below(100) < percent
    }

    pub(super) fn millis(&self, range: Range<u64>) -> Duration {
        Duration::from_millis(range.start + self.0.random() % (range.end - range.start))
    }

    /// One of the values, each with a probability that is proportional to its weight.
    pub(super) fn weighted<T: Copy>(&self, from: &[(usize, T)]) -> T {
        let values = from
            .iter()
            .flat_map(|(weight, value)| [*value].repeat(*weight));
        *self.pick(&values.collect::<Vec<T>>())
    }

    /// An element of a slice that is not empty.
    pub(super) fn pick<'a, T>(&self, from: &'a [T]) -> &'a T {
        &from[self.below(from.len())]
    }
}
