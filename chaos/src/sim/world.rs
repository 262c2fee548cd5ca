//! The state that all parts of a simulation run share: the simulator, the trace, the event counters and the first failed check.

use super::random::Random;
use super::{Bug, Verdict};
use parking_lot::Mutex;
use pontoon_sim::Sim;
use std::fmt::{Display, Write as _};
use std::sync::Arc;
use std::time::Duration;

/// One run. Clones share it.
#[derive(Clone)]
pub(super) struct World {
    pub(super) seed: u64,
    pub(super) sim: Sim,
    pub(super) random: Random,
    pub(super) bug: Option<Bug>,
    /// Shared with the caller of the run, so that a panic doesn't lose it.
    pub(super) verdict: Arc<Mutex<Verdict>>,
}

impl World {
    /// The simulated time since the start of the run.
    pub(super) fn now(&self) -> Duration {
        self.sim.elapsed()
    }

    /// Adds a line to the trace, and to the log of the processes.
    pub(super) fn trace(&self, line: impl Display) {
        let now = self.now().as_secs_f64();
        writeln!(self.verdict.lock().trace, "{now:9.3} {line}").ok();
        self.sim.note(line);
    }

    /// Counts an event.
    pub(super) fn count(&self, event: &str) {
        let counters = &mut self.verdict.lock().counters;
        *counters.entry(event.to_owned()).or_default() += 1;
    }

    /// Counts an event if it has happened.
    pub(super) fn count_if(&self, happened: bool, event: &str) {
        if happened {
            self.count(event);
        }
    }

    /// Records a failed check. The first one becomes the result of the run.
    pub(super) fn fail(&self, check: &str, reason: impl Display) {
        let failure = format!("{check}: {reason}");
        self.trace(format_args!("FAILED {failure}"));
        self.verdict.lock().failure.get_or_insert(failure);
    }

    pub(super) fn has_failed(&self) -> bool {
        self.verdict.lock().failure.is_some()
    }
}

/// Runs a test in a new world, and returns the name of the first check that has failed.
#[cfg(test)]
pub(super) fn failed_check(test: impl AsyncFnOnce(&World)) -> Option<String> {
    pontoon_sim::simulate(1, async |sim| {
        let world = World {
            seed: 1,
            sim,
            random: Random::new(1),
            bug: None,
            verdict: Arc::default(),
        };
        test(&world).await;
        let failure = world.verdict.lock().failure.take()?;
        Some(failure.split_once(':')?.0.to_owned())
    })
}
