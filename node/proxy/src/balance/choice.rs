//! Chooses the worker of a stateless call by load, distance and health (C-ANY-5, C-EJE). It reads no clock.
//!
//! A call takes the less busy of two of the nearest workers for which this node has credits (permits for one call each). It may
//! use a more distant worker once it has waited for as long as the additional round trip takes. While there are other workers,
//! gRPC calls avoid those that only support HTTP/1.1, and all calls avoid ejected ones. A stalled worker is avoided while
//! another one in its region has a free slot. All this applies among the workers that are [`Eligible`] for the call.

use super::queue::QueuedCall;
use super::worker::Worker;
use crate::admission::Eligible;
use crate::health::HealthState;
use crate::tunnel::CallKind;
use pontoon_proto::id::WorkerId;
use pontoon_raft::catalog::Models;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a call with affinity waits for a credit of its preferred worker, if that has a free slot: this long, plus
/// `PATIENCE_TRIPS` round trips.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_TRIPS: u32 = 8;

pub(super) type Workers = BTreeMap<WorkerId, Worker>;

/// The workers that a call may use at one moment.
#[derive(Clone)]
pub(super) struct Choice<'a> {
    workers: &'a Workers,
    /// The eligible workers, sorted; `None` if all are.
    among: Option<Rc<[WorkerId]>>,
    now: Instant,
    except: Option<WorkerId>,
    skips_http1: bool,
    skips_ejected: bool,
    /// The distance of the nearest usable worker.
    nearest: Duration,
}

impl<'a> Choice<'a> {
    pub(super) fn new(
        workers: &'a Workers,
        among: Option<Rc<[WorkerId]>>,
        kind: CallKind,
        except: Option<WorkerId>,
        now: Instant,
    ) -> Self {
        let has_http2 = || {
            workers
                .values()
                .any(|worker| worker.known.open && !worker.is_http1)
        };
        let mut choice = Self {
            workers,
            among,
            now,
            except,
            skips_http1: kind == CallKind::Grpc && has_http2(),
            skips_ejected: true,
            nearest: Duration::ZERO,
        };
        // A retry never uses an ejected worker: returning the first attempt's result is better.
        choice.skips_ejected = except.is_some() || choice.usable().next().is_some();
        choice.nearest = choice
            .usable()
            .map(|(_, worker)| worker.known.away)
            .min()
            .unwrap_or_default();
        choice
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = (WorkerId, &'a Worker)> + Clone {
        let workers = self.workers.iter().map(|(id, worker)| (*id, worker));
        workers.filter(|(id, worker)| self.is_usable(*id, worker))
    }

    fn is_usable(&self, id: WorkerId, worker: &Worker) -> bool {
        let is_skipped = self.except == Some(id)
            || (self.among.as_ref()).is_some_and(|among| among.binary_search(&id).is_err())
            || (self.skips_http1 && worker.is_http1)
            || (self.skips_ejected && worker.known.health_state == HealthState::Ejected);
        worker.known.open && !is_skipped
    }

    fn is_last_choice(&self, worker: &Worker) -> bool {
        match worker.known.health_state {
            HealthState::Trial => self.except.is_some(),
            health_state => health_state == HealthState::LastChoice,
        }
    }

    fn is_passed_over(&self, worker: &Worker) -> bool {
        let is_better = |other: &Worker| {
            other.known.region == worker.known.region
                && !self.is_last_choice(other)
                && other.has_free_slot(self.now)
        };
        self.is_last_choice(worker) && self.usable().any(|(_, other)| is_better(other))
    }

    /// How long a call must have waited to take a credit of this worker; `None` if it may not.
    pub(super) fn delay(&self, id: WorkerId, worker: &Worker) -> Option<Duration> {
        let is_allowed = self.is_usable(id, worker)
            && !worker.is_shunned(self.now)
            && !self.is_passed_over(worker);
        is_allowed.then(|| worker.known.away - self.nearest)
    }

    /// The usable workers for which this node has a credit, with their delays.
    pub(super) fn with_credit(
        &self,
    ) -> impl Iterator<Item = (WorkerId, &'a Worker, Duration)> + Clone {
        let workers = self
            .workers
            .iter()
            .filter(|(_, worker)| worker.has_credit(self.now));
        workers.filter_map(|(id, worker)| Some((*id, worker, self.delay(*id, worker)?)))
    }

    /// The worker for a call that has waited this long. With `packs` it is the busiest, so that others become idle.
    pub(super) fn pick(
        &self,
        affinity: Option<u64>,
        waited: Duration,
        packs: bool,
        random: u64,
    ) -> Option<WorkerId> {
        let least = self
            .with_credit()
            .map(|(.., delay)| delay)
            .min()
            .filter(|delay| *delay <= waited)?;
        let near = self.with_credit().filter(|(.., delay)| *delay == least);
        let near = near.map(|(id, worker, _)| (id, worker));
        let (id, _) = if let Some(affinity) = affinity {
            let best = near.max_by_key(|(id, _)| rank(affinity, *id))?;
            let is_awaited = |(id, worker): (WorkerId, &Worker)| {
                worker.known.away == best.1.known.away
                    && rank(affinity, id) > rank(affinity, best.0)
                    && worker.has_free_slot(self.now)
                    && !self.is_last_choice(worker)
                    && waited < patience(worker)
            };
            Some(best).filter(|_| !self.usable().any(is_awaited))?
        } else if let Some(trial) = near
            .clone()
            .find(|(_, worker)| worker.known.health_state == HealthState::Trial)
        {
            trial
        } else if packs {
            near.max_by_key(|(id, worker)| (worker.calls(), Reverse(*id)))?
        } else {
            let count = near.clone().count() as u64;
            let [one, other] =
                [random, random >> 32].map(|random| near.clone().nth((random % count) as usize));
            let (one, other) = one.zip(other)?;
            if other.1.is_less_busy(one.1) {
                other
            } else {
                one
            }
        };
        Some(id)
    }

    /// The next time at which a waiting call may use another worker, if nothing else changes.
    pub(super) fn next_change(&self, need: &QueuedCall, since: Instant) -> Option<Instant> {
        let times = self.usable().flat_map(|(_, worker)| {
            let farther = since + (worker.known.away - self.nearest);
            [
                Some(farther),
                worker.stream.shunned,
                need.affinity.map(|_| since + patience(worker)),
            ]
        });
        times.flatten().filter(|time| *time > self.now).min()
    }
}

/// The eligible workers, for [`Choice::new`]. One that has not reported its models yet counts only if no other one has the model.
pub(super) fn eligible(
    workers: &Workers,
    models: Option<&Models>,
    eligible: &Eligible,
) -> Option<Rc<[WorkerId]>> {
    match eligible {
        Eligible::All => None,
        Eligible::Exactly(id) => Some([*id].into()),
        Eligible::Only(ids) => {
            let is_open = |id| workers.get(id).is_some_and(|worker| worker.known.open);
            ids.iter().any(is_open).then(|| ids[..].into())
        }
        Eligible::WithModel(name) => {
            let models = models?;
            let with = |has: Option<bool>| -> Rc<[WorkerId]> {
                let open = workers.iter().filter(|(_, worker)| worker.known.open);
                let ids = open.map(|(id, _)| *id);
                ids.filter(|id| models.worker_has(*id, name) == has)
                    .collect()
            };
            let listed = with(Some(true));
            Some(if listed.is_empty() {
                with(None)
            } else {
                listed
            })
        }
    }
}

fn patience(worker: &Worker) -> Duration {
    PATIENCE + worker.round_trip() * PATIENCE_TRIPS
}

/// A worker's score for an affinity (rendezvous hashing). The highest wins, and removing a worker doesn't reorder the others.
pub(super) fn rank(affinity: u64, worker: WorkerId) -> u64 {
    let (high, low) = worker.0.as_u64_pair();
    mix(mix(affinity ^ high) ^ low)
}

/// The finalizer of SplitMix64: each input bit changes about half of the output bits.
pub(super) fn mix(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
