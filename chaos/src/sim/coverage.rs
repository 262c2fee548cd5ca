//! Sums up the event counters of many simulation runs, and checks them against limits, so that the simulation can't pass
//! because too few faults, calls or hazards have occurred.

use super::hazards::HAZARDS;
use crate::error::Error;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display};
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

/// The minimum counts per 1,000 runs: about a third of the usual ones.
const FLOORS: &[(&str, u64)] = &[
    ("calls aborted", 250),
    ("calls after an end", 800),
    ("clock jumps", 60),
    ("connections dropped", 200),
    ("connections reset", 430),
    ("damaged disks", 70),
    ("deletes acknowledged", 1_800),
    ("dials blocked", 200),
    ("duplicates delivered", 300),
    ("elections on slow disks", 60),
    ("ends: Preempted", 1_400),
    ("ends: WorkerLost", 180),
    ("failing disks", 40),
    ("failing workers", 13),
    ("findings during failures", 20),
    ("full disks", 40),
    ("hung workers", 8),
    ("isolations", 250),
    ("kills", 170),
    ("lasting cuts", 20),
    ("leader changes", 2_500),
    ("leaders refused connections", 250),
    ("linearizable reads", 4_000),
    ("membership changes", 1_400),
    ("messages beyond a window", 900),
    ("messages lost", 7_000),
    ("one-way partitions", 230),
    ("pairs cut", 70),
    ("partitions", 100),
    ("partitions with a bridge", 60),
    ("pauses", 170),
    ("power losses", 250),
    ("power losses with lost writes", 90),
    ("runs with a damaged catalog", 8),
    ("runs with an outage", 20),
    ("runs with a restore", 10),
    ("recoveries", 15),
    ("removals", 60),
    ("resumes", 1_800),
    ("runs with a load balancer", 120),
    ("runs with only link faults", 60),
    ("runs with remote workers", 120),
    ("sessions acknowledged", 2_300),
    ("sidecars killed", 60),
    ("sidecars paused", 60),
    ("snapshots installed", 50),
    ("stateless calls", 1_300),
    ("states compared", 22_000),
    ("stops that health has approved", 6),
    ("terms of isolated nodes checked", 300),
    ("tickets replayed", 1_300),
    ("times that a worker was full", 1_300),
    ("tunnels resumed", 3_000),
    ("windows checked", 450),
    ("workers killed", 60),
    ("workers paused", 60),
    ("workers restarted", 60),
];

/// The maximum counts per 1,000 runs.
const CEILINGS: &[(&str, u64)] = &[("second leader changes after healing", 60)];

/// Limits apply from this number of runs on, ...
const RUNS_MIN: u64 = 16;

/// ... and only if they amount to this count, because a few runs may miss a rare event.
const COUNT_MIN: u64 = 5;

/// The same for the floors of a sum that later commands continue. Its seeds are new, and one fault can cause several events, so
/// it would miss a small floor by chance. The complete sum must reach every floor.
const COUNT_MIN_WHILE_INCOMPLETE: u64 = 50;

/// The number of runs of which one must reach each hazard.
const RUNS_FOR_HAZARDS: u64 = 1000;

/// The hazards that are too rare for that. Scripted tests cover them.
const RARE_HAZARDS: [&str; 3] = ["H-11", "H-27", "H-36"];

/// The number of seeds that are printed for each hazard.
const SEEDS_PRINTED: usize = 3;

#[derive(Default, Serialize, Deserialize)]
pub(super) struct Coverage {
    runs: u64,
    counts: BTreeMap<String, u64>,
    /// The seeds that have reached each hazard.
    hazards: BTreeMap<String, BTreeSet<u64>>,
}

impl Coverage {
    /// Reads the sum that an earlier command has saved; empty if there is no file.
    pub(super) fn load(path: &Path) -> Result<Self, Error> {
        let json = match fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Self::default()),
            read => read.map_err(|error| Error::file("read", path, &error))?,
        };
        serde_json::from_slice(&json).map_err(|error| {
            Error(format!(
                "{} is malformed: {error}; delete it",
                path.display()
            ))
        })
    }

    /// Saves the sum for the next command. Once all limits apply, it starts over, so that old runs can't hide a lack in new ones.
    pub(super) fn save(&self, path: &Path) -> Result<(), Error> {
        let empty = Self::default();
        let sum = if self.runs < RUNS_FOR_HAZARDS {
            self
        } else {
            &empty
        };
        let json = serde_json::to_vec(sum).map_err(|error| Error(error.to_string()))?;
        fs::write(path, json).map_err(|error| Error::file("write", path, &error))
    }

    pub(super) fn add(&mut self, seed: u64, counters: BTreeMap<String, u64>) {
        self.runs += 1;
        for (event, count) in counters {
            if HAZARDS.iter().any(|(id, _)| *id == event) {
                self.hazards.entry(event).or_default().insert(seed);
            } else {
                *self.counts.entry(event).or_default() += count;
            }
        }
    }

    /// Describes each limit that is violated. If the sum `is_saved`, small floors apply later.
    pub(super) fn violations(&self, is_saved: bool) -> Vec<String> {
        let runs = self.runs;
        let floor_min = if is_saved && runs < RUNS_FOR_HAZARDS {
            COUNT_MIN_WHILE_INCOMPLETE
        } else {
            COUNT_MIN
        };
        let scaled = |limits: &'static [(&str, u64)], count_min: u64| {
            let limits = limits
                .iter()
                .map(move |(event, limit)| (*event, limit * runs / 1000));
            let limits = limits.filter(move |(_, limit)| runs >= RUNS_MIN && *limit >= count_min);
            limits
                .map(|(event, limit)| (event, self.counts.get(event).copied().unwrap_or(0), limit))
        };
        let low = scaled(FLOORS, floor_min).filter(|(_, count, floor)| count < floor);
        let high = scaled(CEILINGS, COUNT_MIN).filter(|(_, count, ceiling)| count > ceiling);
        let describe = |(event, count, limit)| {
            format!("coverage: {count} {event} in {runs} seeds, and the limit is {limit}")
        };
        let missed = HAZARDS.iter().filter(|(id, _)| {
            runs >= RUNS_FOR_HAZARDS
                && !RARE_HAZARDS.contains(id)
                && !self.hazards.contains_key(*id)
        });
        let missed =
            missed.map(|(id, event)| format!("coverage: no seed has reached {id}: {event}"));
        low.chain(high).map(describe).chain(missed).collect()
    }
}

impl Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (event, count) in &self.counts {
            writeln!(f, "{count:>9} {event}")?;
        }
        writeln!(
            f,
            "hazards, with the number of seeds that reached each, and the first of them:"
        )?;
        for (id, event) in HAZARDS {
            let seeds = self.hazards.get(*id).cloned().unwrap_or_default();
            let first: Vec<String> = seeds
                .iter()
                .take(SEEDS_PRINTED)
                .map(u64::to_string)
                .collect();
            writeln!(
                f,
                "{:>9} {id:<5} {event}: {}",
                seeds.len(),
                first.join(", ")
            )?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn violations_of_empty_runs(runs: u64, is_saved: bool) -> Vec<String> {
        let mut coverage = Coverage::default();
        (0..runs).for_each(|seed| coverage.add(seed, BTreeMap::new()));
        coverage.violations(is_saved)
    }

    #[test]
    fn small_floors_apply_later_to_a_saved_sum() {
        let lacks = |event, runs, is_saved| {
            violations_of_empty_runs(runs, is_saved)
                .concat()
                .contains(event)
        };
        assert!(lacks("leaders refused", 40, false));
        assert!(!lacks("leaders refused", 40, true));
        assert!(lacks("leaders refused", 200, true));
        assert!(lacks("leader changes", 40, true));
    }

    #[test]
    fn saved_runs_add_up_until_the_hazards_are_checked() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("coverage.json");
        let half = || {
            let mut coverage = Coverage::load(&path).unwrap();
            (0..RUNS_FOR_HAZARDS / 2).for_each(|seed| coverage.add(seed, BTreeMap::new()));
            coverage.save(&path).unwrap();
            let violations = coverage.violations(true);
            violations
                .iter()
                .any(|text| text.contains("no seed has reached"))
        };
        assert_eq!([half(), half(), half()], [false, true, false]);
    }

    #[test]
    fn many_empty_runs_violate_every_floor_and_miss_every_hazard() {
        for is_saved in [false, true] {
            assert_eq!(violations_of_empty_runs(RUNS_MIN - 1, is_saved).len(), 0);
            assert_eq!(
                violations_of_empty_runs(RUNS_FOR_HAZARDS, is_saved).len(),
                FLOORS.len() + HAZARDS.len() - RARE_HAZARDS.len()
            );
        }
    }
}
