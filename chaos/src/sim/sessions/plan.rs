//! Draws the cluster, versions, workers and people of a run.

use crate::sim::random::Random;
use pontoon_sim::secs;
use std::time::Duration;

/// The versions' `--idle`.
pub(super) const IDLE: Duration = secs(6);

/// Their `--window`. `connect` requests a shorter one.
pub(super) const WINDOW: Duration = secs(16);

/// The time in which a recycled worker's new process is unhealthy.
pub(super) const RESTART_TIME: Duration = secs(2);

const LAYOUTS: [(usize, &[(&str, &str)]); 4] = [
    (2, &[("n1", "eu")]),
    (1, &[("n1", "eu"), ("n2", "eu")]),
    (1, &[("n1", "eu"), ("n2", "eu"), ("n3", "eu")]),
    (4, &[("n1", "eu"), ("n2", "us"), ("n3", "asia")]),
];

/// How a client finds its session again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Way {
    Id,
    /// By its id, and it requests [`WINDOW`].
    IdWithWindow,
    Name,
    Connect,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    /// Opens a session for one call, ends it, and comes again.
    Brief,
    /// Pauses, closes its connection, sleeps and returns.
    Irregular,
    /// Keeps one session busy throughout.
    Steady,
}

/// One client machine. Several may have the same user.
#[derive(Clone, Copy, Debug)]
pub(super) struct Person {
    pub(super) user: usize,
    pub(super) node: usize,
    pub(super) habit: Habit,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct PlannedWorker {
    pub(super) region: &'static str,
    pub(super) version: usize,
}

#[derive(Debug)]
pub(super) struct Plan {
    pub(super) layout: &'static [(&'static str, &'static str)],
    pub(super) slots: usize,
    pub(super) recycles: bool,
    pub(super) packs: bool,
    pub(super) protect: Duration,
    /// `--per-user 1`.
    pub(super) is_limited: bool,
    /// Of each version. A single one gets none.
    pub(super) weights: &'static [u32],
    pub(super) workers: Vec<PlannedWorker>,
    pub(super) people: Vec<Person>,
    pub(super) restarts: usize,
}

impl Plan {
    pub(super) fn draw(random: &Random) -> Plan {
        let layout = random.weighted(&LAYOUTS);
        let recycles = random.percent(25);
        let slots = if recycles { 1 } else { 1 + random.below(2) };
        let weights: &[u32] = random.weighted(&[(4, &[100][..]), (2, &[20, 80]), (1, &[100, 0])]);
        let worker = |number: usize| PlannedWorker {
            region: layout[number % layout.len()].1,
            version: number % weights.len(),
        };
        let workers = Vec::from_iter((0..2 + random.below(2)).map(worker));
        let is_limited = random.percent(30);
        let is_crowded = random.percent(50);
        let person = |number: usize| Person {
            user: if is_limited { number / 2 } else { number },
            node: random.below(layout.len()),
            habit: random.weighted(&[
                (if is_crowded { 4 } else { 1 }, Habit::Brief),
                (if is_crowded { 1 } else { 4 }, Habit::Irregular),
                (1, Habit::Steady),
            ]),
        };
        let people = workers.len() * slots + if is_crowded { 3 } else { random.below(2) };
        Plan {
            layout,
            slots,
            recycles,
            packs: random.percent(20),
            protect: secs(random.weighted(&[(3, 0), (1, 40)])),
            is_limited,
            weights,
            workers,
            people: (0..people).map(person).collect(),
            restarts: random.weighted(&[(2, 0), (2, 1), (1, 2)]),
        }
    }

    /// The flags of `pontoon version create`.
    pub(super) fn flags(&self) -> String {
        let mut flags = format!(
            "--slots {} --wait 25s --idle {IDLE:?} --window {WINDOW:?} --protect {}s",
            self.slots,
            self.protect.as_secs()
        );
        flags.extend(self.packs.then_some(" --placement pack"));
        flags.extend(self.is_limited.then_some(" --per-user 1"));
        flags
    }
}
