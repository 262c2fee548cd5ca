//! Chooses the worker of a stateless call by its [`rank`] and this node's credits, each of which permits one call (C-ANY-5). It reads no
//! clock.
//!
//! A call may use a more distant worker once it has waited for as long as the additional round trip takes. It waits for the credit of a
//! free slot rather than use a last choice or a spare, and a spare also has a delay of its own. While there are other workers, gRPC calls avoid those that only support HTTP/1.1. All
//! this applies among the workers that are [`Eligible`] for the call.

use super::conversations::Conversation;
use super::rank::{Load, Offer, Order, Rank, Rivals, Tier, rank, score};
use super::worker::Worker;
use crate::admission::Eligible;
use crate::health::{HealthState, HealthStates, Model};
use crate::tunnel::CallKind;
use pontoon_proto::id::WorkerId;
use pontoon_raft::catalog::{Claim, Models};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use tokio::time::Instant;

/// How long a call with affinity waits for a credit of its preferred worker, if that has a free slot: this long, plus
/// `PATIENCE_TRIPS` round trips.
const PATIENCE: Duration = Duration::from_secs(1);
const PATIENCE_TRIPS: u32 = 8;

pub(super) type Workers = BTreeMap<WorkerId, Worker>;

/// The properties of a call by which it prefers one of the workers of the same rank.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Preference {
    /// Calls with the same value prefer the same worker.
    pub(crate) affinity: Option<u64>,
    pub(crate) conversation: Option<Conversation>,
    /// The hash of its model's name.
    pub(crate) model: Option<u32>,
}

/// How long a call must have waited to use a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    pub(super) distance: Duration,
    spare: Duration,
}

impl Delay {
    /// `spare_max` is [`Need::spare_delay_max`].
    pub(super) fn limited(self, spare_max: Duration) -> Duration {
        self.distance.max(self.spare.min(spare_max))
    }
}

/// The worker for a call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pick {
    pub(super) id: WorkerId,
    /// The call's conversation prefers another worker, whose credit is at another node.
    pub(super) is_forced: bool,
}

/// The properties of a call on which its worker depends.
#[derive(Clone, Debug)]
pub(super) struct Need {
    pub(super) kind: CallKind,
    pub(super) preference: Preference,
    /// Half of the time that the call may wait.
    pub(super) spare_delay_max: Duration,
    /// For a retry, the worker at which the call has failed.
    pub(super) except: Option<WorkerId>,
    pub(super) eligible: Eligible,
    pub(super) model: Model,
}

impl Need {
    /// A first attempt that any worker may serve.
    pub(super) fn any(kind: CallKind) -> Self {
        Self {
            kind,
            preference: Preference::default(),
            spare_delay_max: Duration::MAX,
            except: None,
            eligible: Eligible::All,
            model: None,
        }
    }
}

/// The workers that a call may use at one moment.
#[derive(Clone)]
pub(super) struct Choice<'a> {
    workers: &'a Workers,
    /// The eligible workers, sorted; `None` if all are.
    among: Option<Rc<[WorkerId]>>,
    now: Instant,
    except: Option<WorkerId>,
    skips_http1: bool,
    /// `None` if all are trusted.
    health: Option<Rc<HealthStates>>,
    rivals: Rivals,
    /// No worker has a free slot. Only computed if some are not trusted.
    is_full: bool,
    /// There are spares, and a trusted worker that is none may serve the call.
    delays_spares: bool,
    /// The distance of the best usable worker.
    nearest: Duration,
}

impl<'a> Choice<'a> {
    /// `health` gets a function that lists the workers that may serve the call.
    pub(super) fn new(
        workers: &'a Workers,
        models: Option<&Models>,
        need: &Need,
        health: impl FnOnce(&dyn Fn() -> Vec<WorkerId>) -> HealthStates,
        now: Instant,
    ) -> Self {
        let has_http2 = || {
            workers
                .values()
                .any(|worker| worker.known.open && !worker.is_http1)
        };
        let mut choice = Self {
            workers,
            among: eligible(workers, models, &need.eligible, now),
            now,
            except: None,
            skips_http1: need.kind == CallKind::Grpc && has_http2(),
            health: None,
            rivals: Rivals::default(),
            is_full: false,
            delays_spares: false,
            nearest: Duration::ZERO,
        };
        let states = health(&|| choice.permitted().map(|(id, _)| id).collect());
        if !states.is_empty() {
            choice.health = Some(Rc::new(states));
            let mut rivals = Rivals::default();
            for (id, worker) in choice.permitted() {
                rivals.add(
                    choice.health(id),
                    worker.calls() == 0
                        && worker.has_free_slot(now)
                        && worker.known.spare_after.is_none(),
                );
            }
            choice.rivals = rivals;
            let is_full = choice
                .permitted()
                .all(|(_, worker)| !worker.has_free_slot(now));
            choice.is_full = is_full;
        }
        // The worker at which a call has failed still counts as a rival: its result is better than that of an ejected one.
        choice.except = need.except;
        let is_regular = |(id, worker): (WorkerId, &Worker)| {
            let is_there = worker.is_connected(now) || worker.awaits_first_grant(now);
            worker.known.spare_after.is_none()
                && choice.health(id) == HealthState::Trusted
                && is_there
        };
        let has_spares = workers
            .values()
            .any(|worker| worker.known.spare_after.is_some());
        let delays_spares = has_spares && choice.permitted().any(is_regular);
        choice.delays_spares = delays_spares;
        let best = choice.usable().map(|(.., rank)| rank).min();
        choice.nearest = best.map_or(Duration::ZERO, |rank| rank.distance);
        choice
    }

    /// Identifies the set of eligible workers, at which calls take turns.
    pub(super) fn set(&self) -> u64 {
        let among = self.among.iter().flat_map(|among| among.iter());
        among.fold(0, |hash, id| score(hash, *id))
    }

    /// The workers that may serve the call, regardless of their health.
    pub(super) fn permitted(&self) -> impl Iterator<Item = (WorkerId, &'a Worker)> + Clone {
        let workers = self.workers.iter().map(|(id, worker)| (*id, worker));
        workers.filter(|(id, worker)| self.is_permitted(*id, worker))
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = (WorkerId, &'a Worker, Rank)> + Clone {
        let workers = self.workers.iter();
        workers.filter_map(|(id, worker)| Some((*id, worker, self.rank(*id, worker)?)))
    }

    pub(super) fn health(&self, id: WorkerId) -> HealthState {
        let state = self.health.as_ref().and_then(|states| states.get(&id));
        state.copied().unwrap_or_default()
    }

    /// Whether a usable worker other than a spare has a free slot, regardless of which node has its credit.
    pub(super) fn has_free_slot(&self) -> bool {
        self.usable().any(|(_, worker, rank)| {
            !rank.is_last_resort && !rank.is_spare && worker.has_free_slot(self.now)
        })
    }

    /// Whether a call that has waited this long may use the free slot of a spare.
    pub(super) fn has_free_spare(&self, need: &Need, waited: Duration) -> bool {
        self.usable().any(|(_, worker, rank)| {
            let delay = self.delay_of(worker, rank).limited(need.spare_delay_max);
            rank.is_spare
                && !rank.is_last_resort
                && worker.has_free_slot(self.now)
                && delay <= waited
        })
    }

    /// Whether the call's workers are there, and busy rather than failed.
    pub(super) fn is_busy(&self) -> bool {
        let mut workers = self.permitted();
        workers.any(|(id, worker)| self.health(id).is_working() && worker.is_connected(self.now))
    }

    fn is_permitted(&self, id: WorkerId, worker: &Worker) -> bool {
        let is_skipped = self.except == Some(id)
            || (self.among.as_ref()).is_some_and(|among| among.binary_search(&id).is_err())
            || (self.skips_http1 && worker.is_http1);
        worker.known.open && !is_skipped
    }

    fn rank(&self, id: WorkerId, worker: &Worker) -> Option<Rank> {
        let offer = self.is_permitted(id, worker).then(|| Offer {
            health: self.health(id),
            distance: worker.known.away,
            preempts: false,
            is_idle: worker.calls() == 0,
            is_spare: self.delays_spares && worker.known.spare_after.is_some(),
        });
        rank(offer?, self.rivals)
    }

    /// Whether a last choice or a spare must wait, because a better worker has a free slot. A suspect yields only to its own
    /// region, and to spares without a delay.
    fn is_passed_over(&self, worker: &Worker, rank: Rank) -> bool {
        let is_last_choice = rank.tier == Tier::LastChoice;
        let is_better = |other: &Worker, of_other: Rank| {
            if of_other.is_last_resort != rank.is_last_resort {
                rank.is_last_resort
            } else if of_other.is_spare != rank.is_spare {
                of_other.tier != Tier::LastChoice && self.delay_of(other, of_other).spare.is_zero()
            } else {
                is_last_choice && of_other < rank && other.known.region == worker.known.region
            }
        };
        (is_last_choice || rank.is_spare)
            && !self.is_full
            && self.usable().any(|(_, other, of_other)| {
                is_better(other, of_other) && other.has_free_slot(self.now)
            })
    }

    fn delay_of(&self, worker: &Worker, rank: Rank) -> Delay {
        Delay {
            distance: rank.distance.saturating_sub(self.nearest),
            spare: worker
                .known
                .spare_after
                .filter(|_| rank.is_spare)
                .unwrap_or_default(),
        }
    }

    /// The rank of a worker whose credit a call may take, and how long it must have waited for that.
    fn admit(&self, id: WorkerId, worker: &Worker) -> Option<(Rank, Delay)> {
        let rank = self.rank(id, worker)?;
        let is_allowed = !worker.is_shunned(self.now) && !self.is_passed_over(worker, rank);
        is_allowed.then(|| (rank, self.delay_of(worker, rank)))
    }

    /// How long a call must have waited to take a credit of this worker; `None` if it may not.
    pub(super) fn delay(&self, id: WorkerId, worker: &Worker) -> Option<Delay> {
        self.admit(id, worker).map(|(_, delay)| delay)
    }

    /// The usable workers for which this node has a credit, with their ranks and delays.
    pub(super) fn with_credit(
        &self,
    ) -> impl Iterator<Item = (WorkerId, &'a Worker, (Rank, Delay))> + Clone {
        let workers = self
            .workers
            .iter()
            .filter(|(_, worker)| worker.has_credit(self.now));
        workers.filter_map(|(id, worker)| Some((*id, worker, self.admit(*id, worker)?)))
    }

    /// The worker for a call that has waited this long.
    pub(super) fn pick(&self, need: &Need, order: Order, waited: Duration) -> Option<Pick> {
        let load = |id, worker: &Worker| Load {
            id,
            calls: worker.calls(),
            slots: worker.known.slots,
            swaps: worker
                .last_model
                .zip(need.preference.model)
                .is_some_and(|(last, next)| last != next),
        };
        let allowed = self
            .with_credit()
            .filter(|(.., (_, delay))| delay.limited(need.spare_delay_max) <= waited);
        let best = allowed.clone().map(|(.., (rank, _))| rank).min()?;
        let held = allowed.filter(|(.., (rank, _))| *rank == best);
        let id = order.best(held.map(|(id, worker, _)| load(id, worker)))?;
        // The choice if the credits of these workers were here too.
        let preferred = |counts: &dyn Fn(&Worker) -> bool| {
            let free = self.usable().filter(|(other, worker, rank)| {
                let delay = self.delay_of(worker, *rank).limited(need.spare_delay_max);
                *other == id
                    || *rank == best
                        && delay <= waited
                        && worker.has_free_slot(self.now)
                        && counts(worker)
            });
            order.best(free.map(|(id, worker, _)| load(id, worker)))
        };
        match order {
            Order::LeastBusy(_) | Order::Busiest => Some(Pick {
                id,
                is_forced: false,
            }),
            Order::Affinity(_) => (preferred(&|worker| waited < patience(worker))? == id)
                .then_some(Pick {
                    id,
                    is_forced: false,
                }),
            Order::Conversation { .. } => {
                let preferred = preferred(&|_| true)?;
                let worker = self.workers.get(&preferred)?;
                // Loading a model takes far longer than moving a credit.
                let saves_a_swap =
                    load(id, self.workers.get(&id)?).swaps && !load(preferred, worker).swaps;
                let waits = (worker.awaits_first_grant(self.now) || saves_a_swap)
                    && waited < patience(worker);
                (!waits).then_some(Pick {
                    id,
                    is_forced: preferred != id,
                })
            }
        }
    }

    /// The next time at which a waiting call may use another worker, if nothing else changes.
    pub(super) fn next_change(&self, need: &Need, since: Instant) -> Option<Instant> {
        let is_patient =
            need.preference.affinity.is_some() || need.preference.conversation.is_some();
        let times = self.usable().flat_map(|(_, worker, rank)| {
            [
                Some(since + self.delay_of(worker, rank).limited(need.spare_delay_max)),
                worker.stream.shunned,
                is_patient.then(|| since + patience(worker)),
            ]
        });
        times.flatten().filter(|time| *time > self.now).min()
    }
}

/// The eligible workers. One without a list counts only while no connected worker lists the model, and one that has not reported yet
/// only for a model that is not known to exist.
fn eligible(
    workers: &Workers,
    models: Option<&Models>,
    eligible: &Eligible,
    now: Instant,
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
            let mut listed = with(Some(true));
            let has_list = |id: &WorkerId| models.list(*id).is_some_and(Option::is_some);
            let is_there = |id: &WorkerId| {
                workers[id].is_connected(now) || workers[id].awaits_first_grant(now)
            };
            if models.is_incomplete() && listed.iter().any(|id| has_list(id) && is_there(id)) {
                listed = listed.iter().copied().filter(has_list).collect();
            }
            Some(
                if listed.is_empty() && models.claim(name) == Some(Claim::Possible) {
                    with(None)
                } else {
                    listed
                },
            )
        }
    }
}

fn patience(worker: &Worker) -> Duration {
    PATIENCE + worker.round_trip() * PATIENCE_TRIPS
}
