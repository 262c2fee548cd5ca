//! Decides to which sidecars a waiting call is reported, so that they recall a credit from another node (C-ANY-1d). It reads no clock.
//!
//! Each report costs about ten packets until it is withdrawn, and the call needs only one credit. So it begins with a few workers,
//! and reaches more while it waits.

use super::choice::{Candidate, Choice, Requirements};
use super::rank::{Order, score};
use super::worker::Worker;
use pontoon_proto::id::WorkerId;
use std::time::Duration;
use tokio::time::Instant;

/// The number of workers with a free slot that a call reaches immediately, and the number of busy ones.
const FIRST: usize = 4;

/// The interval at which the number of further workers doubles.
const DOUBLES_AFTER: Duration = Duration::from_millis(250);

/// The wait after which a call reaches all workers. With the next tick, that is within the 1.5 s of C-ANY-1b.
const ALL_AFTER: Duration = Duration::from_secs(1);

/// The length of the queue from which new calls reach all workers. It limits the calls that each worker's count must skip.
const QUEUE_MAX: usize = 32;

/// The workers to which a waiting call is reported.
#[derive(Debug)]
pub(super) enum Reach {
    All,
    Growing {
        first: Vec<WorkerId>,
        /// Orders the further workers.
        random: u64,
        /// The number of workers that may serve the call.
        among: u64,
    },
}

impl Reach {
    /// The reach of a call that arrives behind `queued` others.
    pub(super) fn new(
        choice: &Choice<'_>,
        need: &Requirements,
        order: impl FnOnce() -> Order,
        queued: usize,
        random: u64,
        now: Instant,
    ) -> Self {
        let contested = choice
            .usable()
            .filter(|(one, _)| !one.worker.is_uncontested());
        if queued >= QUEUE_MAX || contested.clone().nth(2 * FIRST).is_none() {
            return Self::All;
        }
        let mut first = Vec::from_iter(choice.preferred(need, &order()));
        for is_free in [true, false] {
            let key = |(&Candidate { id, worker, .. }, rank)| {
                let is_reached = matches!(worker.stream.demand, Some((1.., _)));
                let fits = worker.is_present(now) && worker.has_free_slot(now) == is_free;
                // A free slot serves only one call, but several may wait for a busy worker.
                fits.then(|| (is_free && is_reached, rank, score(random, id), id))
            };
            let mut keys = Vec::from_iter(contested.clone().filter_map(key));
            if keys.len() > FIRST {
                keys.select_nth_unstable(FIRST);
            }
            first.extend(keys.into_iter().take(FIRST).map(|(.., id)| id));
        }
        Self::Growing {
            first,
            random,
            among: choice.candidates().len() as u64,
        }
    }

    /// Whether a call that has waited `since` then is reported to a worker.
    pub(super) fn includes(
        &self,
        id: WorkerId,
        worker: &Worker,
        since: Instant,
        now: Instant,
    ) -> bool {
        let Self::Growing {
            first,
            random,
            among,
        } = self
        else {
            return true;
        };
        let waited = now - since;
        let further = || {
            let doublings = waited.as_millis() / DOUBLES_AFTER.as_millis();
            2 * FIRST as u64 * ((1 << doublings) - 1)
        };
        waited >= ALL_AFTER
            || first.contains(&id)
            || worker.has_credit_in_transfer(since, now)
            || score(*random, id) % among < further()
    }
}
