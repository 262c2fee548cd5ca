//! Chooses the worker of a stateless call by its [`rank`] and this node's credits, each of which permits one call (C-ANY-5). It reads no
//! clock.
//!
//! A call may use a more distant worker once it has waited for as long as the additional round trip takes. It waits for the credit of a
//! free slot rather than use a last choice or a spare, and a spare also has a delay of its own. While there are other workers, gRPC calls avoid those that only support HTTP/1.1. All
//! this applies among the workers that are [`Eligible`] for the call.

use super::conversations::Conversation;
use super::rank::{CandidateFacts, Load, Offer, Order, Rank, rank, score};
use super::worker::Worker;
use crate::admission::Eligible;
use pontoon_health::{HealthState, HealthStates, Model};
use pontoon_proto::id::WorkerId;
use pontoon_raft::catalog::{Models, list_has};
use pontoon_tunnel::CallKind;
use smallvec::SmallVec;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a call with affinity waits for a credit of its preferred worker, if that has a free slot: this long, plus
/// `GRANT_TIMEOUT_TRIPS` round trips.
const GRANT_TIMEOUT: Duration = Duration::from_secs(1);
const GRANT_TIMEOUT_TRIPS: u32 = 8;

pub(super) type Workers = BTreeMap<WorkerId, Worker>;

/// The properties of a call by which it prefers one of the workers of the same rank.
#[derive(Clone, Copy, Debug, Default)]
pub struct Preference {
    /// Calls with the same value prefer the same worker.
    pub affinity: Option<u64>,
    /// The conversation that the call belongs to.
    pub conversation: Option<Conversation>,
    /// The hash of its model's name.
    pub model: Option<u32>,
}

/// How long a call must have waited to use a worker.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delay {
    pub(super) distance: Duration,
    spare: Duration,
}

impl Delay {
    /// `spare_max` is [`Requirements::spare_delay_max`].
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
pub(super) struct Requirements {
    pub(super) kind: CallKind,
    pub(super) preference: Preference,
    /// Half of the time that the call may wait.
    pub(super) spare_delay_max: Duration,
    /// For a retry, the worker at which the call has failed.
    pub(super) except: Option<WorkerId>,
    pub(super) eligible: Eligible,
    pub(super) model: Model,
}

impl Requirements {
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

/// A worker that may serve a call, regardless of its health.
pub(super) struct Candidate<'a> {
    pub(super) id: WorkerId,
    pub(super) worker: &'a Worker,
    pub(super) health: HealthState,
    /// `None` if its slots count as absent.
    rank: Option<Rank>,
}

impl Candidate<'_> {
    fn load(&self, need: &Requirements) -> Load {
        let models = self.worker.last_model.zip(need.preference.model);
        Load {
            id: self.id,
            calls: self.worker.calls(),
            slots: self.worker.known.slots,
            swaps: models.is_some_and(|(last, next)| last != next),
        }
    }
}

/// The workers that a call may use at one moment, each with its rank.
pub(super) struct Choice<'a> {
    /// In the order of their ids.
    candidates: Vec<Candidate<'a>>,
    /// Identifies the set of eligible workers, at which calls take turns.
    pub(super) set: u64,
    now: Instant,
    /// No worker has a free slot. Only computed if some are not trusted.
    is_full: bool,
    /// The distance of the best usable worker.
    nearest: Duration,
}

impl<'a> Choice<'a> {
    /// `health` gets a function that lists the workers that may serve the call.
    pub(super) fn new(
        workers: &'a Workers,
        models: Option<&Models>,
        need: &Requirements,
        health: impl FnOnce(&dyn Fn() -> Vec<WorkerId>) -> HealthStates,
        now: Instant,
    ) -> Self {
        let mut candidates = Vec::with_capacity(workers.len());
        let open = workers.iter().filter(|(_, worker)| worker.known.open);
        candidates.extend(open.map(|(id, worker)| Candidate {
            id: *id,
            worker,
            health: HealthState::Trusted,
            rank: None,
        }));
        let skips_http1 =
            need.kind == CallKind::Grpc && candidates.iter().any(|one| !one.worker.is_http1);
        let mut set = 0;
        if retain_eligible(&mut candidates, models, need, now) {
            set = candidates.iter().fold(1, |hash, one| score(hash, one.id));
        }
        if skips_http1 {
            candidates.retain(|one| !one.worker.is_http1);
        }

        let states = health(&|| candidates.iter().map(|one| one.id).collect());
        let mut rivals = CandidateFacts::default();
        for one in candidates.iter_mut().filter(|_| !states.is_empty()) {
            let worker = one.worker;
            one.health = states.get(&one.id).copied().unwrap_or_default();
            rivals.add(
                one.health,
                worker.calls() == 0 && worker.has_free_slot(now) && !worker.is_spare(),
            );
        }
        let is_full =
            !states.is_empty() && candidates.iter().all(|one| !one.worker.has_free_slot(now));
        // The worker at which a call has failed still counts as a rival: its result is better than that of an ejected one.
        if let Some(failed) = need.except {
            candidates.retain(|one| one.id != failed);
        }

        let delays_spares = candidates.iter().any(|one| {
            !one.worker.is_spare()
                && one.health == HealthState::Trusted
                && one.worker.is_present(now)
        });
        for one in &mut candidates {
            let offer = Offer {
                health: one.health,
                distance: one.worker.known.node_round_trip,
                preempts: false,
                is_idle: one.worker.calls() == 0,
                is_spare: delays_spares && one.worker.is_spare(),
            };
            one.rank = rank(offer, rivals);
        }
        let best = candidates.iter().filter_map(|one| one.rank).min();
        Self {
            candidates,
            set,
            now,
            is_full,
            nearest: best.map_or(Duration::ZERO, |rank| rank.distance),
        }
    }

    pub(super) fn candidates(&self) -> &[Candidate<'a>] {
        &self.candidates
    }

    pub(super) fn usable(&self) -> impl Iterator<Item = (&Candidate<'a>, Rank)> + Clone {
        self.candidates
            .iter()
            .filter_map(|one| Some((one, one.rank?)))
    }

    /// Whether a usable worker other than a spare has a free slot, regardless of which node has its credit.
    pub(super) fn has_free_slot(&self) -> bool {
        self.usable().any(|(one, rank)| {
            !rank.is_last_resort && !rank.is_spare && one.worker.has_free_slot(self.now)
        })
    }

    /// Whether a call that has waited this long may use the free slot of a spare.
    pub(super) fn has_free_spare(&self, need: &Requirements, waited: Duration) -> bool {
        self.usable().any(|(one, rank)| {
            let delay = self
                .delay_of(one.worker, rank)
                .limited(need.spare_delay_max);
            rank.is_spare
                && !rank.is_last_resort
                && one.worker.has_free_slot(self.now)
                && delay <= waited
        })
    }

    /// Whether the call's workers are there, and busy rather than failed.
    pub(super) fn is_busy(&self) -> bool {
        self.candidates
            .iter()
            .any(|one| one.health.is_working() && one.worker.is_connected(self.now))
    }

    /// Whether a last choice or a spare must wait, because a better worker has a free slot.
    fn is_passed_over(&self, worker: &Worker, rank: Rank) -> bool {
        rank.may_yield()
            && !self.is_full
            && self
                .usable()
                .any(|(&Candidate { worker: other, .. }, of_other)| {
                    let is_nearby = other.known.region == worker.known.region;
                    let is_delayed = !self.delay_of(other, of_other).spare.is_zero();
                    rank.yields_to(of_other, is_nearby, is_delayed) && other.has_free_slot(self.now)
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

    /// How long a call must have waited to take a credit of this worker; `None` if it may not.
    pub(super) fn delay(&self, id: WorkerId) -> Option<Delay> {
        let one = self.find(id)?;
        let rank = one.rank?;
        let is_allowed = !one.worker.is_shunned(self.now) && !self.is_passed_over(one.worker, rank);
        is_allowed.then(|| self.delay_of(one.worker, rank))
    }

    fn find(&self, id: WorkerId) -> Option<&Candidate<'a>> {
        let at = self.candidates.binary_search_by_key(&id, |one| one.id);
        self.candidates.get(at.ok()?)
    }

    /// The usable workers for which this node has a credit, with their ranks and delays.
    pub(super) fn with_credit(&self) -> impl Iterator<Item = (&Candidate<'a>, Rank, Delay)> {
        let held = self.usable().filter(|(one, rank)| {
            one.worker.has_credit(self.now) && !self.is_passed_over(one.worker, *rank)
        });
        held.map(|(one, rank)| (one, rank, self.delay_of(one.worker, rank)))
    }

    /// The worker for a call that has waited this long.
    pub(super) fn pick(
        &self,
        need: &Requirements,
        order: &Order,
        waited: Duration,
    ) -> Option<Pick> {
        let is_due = |delay: Delay| delay.limited(need.spare_delay_max) <= waited;
        let mut best = None;
        // The order takes several passes, which are cheaper over these than over the candidates.
        let mut held = SmallVec::<Load, 8>::new();
        for (one, rank, _) in self.with_credit().filter(|(.., delay)| is_due(*delay)) {
            if best.is_none_or(|best| rank < best) {
                best = Some(rank);
                held.clear();
                held.reserve(self.candidates.len());
            }
            if best == Some(rank) {
                held.push(one.load(need));
            }
        }
        let chosen = order.best(&held)?;
        let pick = |is_forced| Pick {
            id: chosen.id,
            is_forced,
        };
        if held.len() == self.candidates.len()
            || matches!(order, Order::LeastBusy(_) | Order::Busiest)
        {
            return Some(pick(false));
        }

        // The choice if the credits of all free slots were here.
        let is_affinity = matches!(order, Order::Affinity(_));
        let free = self
            .usable()
            .filter(|&(&Candidate { id, worker, .. }, rank)| {
                id == chosen.id
                    || best == Some(rank)
                        && is_due(self.delay_of(worker, rank))
                        && worker.has_free_slot(self.now)
                        && (!is_affinity || waited < grant_timeout(worker))
            });
        held.clear();
        held.extend(free.map(|(one, _)| one.load(need)));
        let preferred = order.best(&held)?;
        if is_affinity {
            return (preferred.id == chosen.id).then(|| pick(false));
        }
        let worker = self.find(preferred.id)?.worker;
        // Loading a model takes far longer than moving a credit.
        let saves_a_swap = chosen.swaps && !preferred.swaps;
        let waits =
            (worker.awaits_first_grant(self.now) || saves_a_swap) && waited < grant_timeout(worker);
        (!waits).then(|| pick(preferred.id != chosen.id))
    }

    /// The best worker with a free slot, regardless of which node has its credit.
    pub(super) fn preferred(&self, need: &Requirements, order: &Order) -> Option<WorkerId> {
        let free = self
            .usable()
            .filter(|(one, _)| one.worker.has_free_slot(self.now));
        let best = free.clone().map(|(_, rank)| rank).min()?;
        let loads = free
            .filter(|(_, rank)| *rank == best)
            .map(|(one, _)| one.load(need));
        Some(order.best(&Vec::from_iter(loads))?.id)
    }

    /// The next time at which a waiting call may use another worker, if nothing else changes.
    pub(super) fn next_change(&self, need: &Requirements, since: Instant) -> Option<Instant> {
        let is_patient =
            need.preference.affinity.is_some() || need.preference.conversation.is_some();
        let times = self.usable().flat_map(|(&Candidate { worker, .. }, rank)| {
            [
                Some(since + self.delay_of(worker, rank).limited(need.spare_delay_max)),
                worker.stream.avoided_until,
                is_patient.then(|| since + grant_timeout(worker)),
            ]
        });
        times.flatten().filter(|time| *time > self.now).min()
    }
}

/// Keeps the eligible workers, and returns false if the call has no such limit. A worker whose list is unknown counts only while no
/// connected worker lists the model, and one that has not reported yet never does.
fn retain_eligible(
    candidates: &mut Vec<Candidate<'_>>,
    models: Option<&Models>,
    need: &Requirements,
    now: Instant,
) -> bool {
    let model = match &need.eligible {
        Eligible::Exactly(id) => {
            candidates.retain(|one| one.id == *id);
            return true;
        }
        Eligible::Only(ids) if candidates.iter().any(|one| ids.contains(&one.id)) => {
            candidates.retain(|one| ids.contains(&one.id));
            return true;
        }
        Eligible::Only(_) => need.model.as_ref(),
        Eligible::WithModel(name) => Some(name),
        Eligible::All => None,
    };
    let Some(name) = model.filter(|_| models.is_some()) else {
        return false;
    };
    candidates.retain(|one| {
        one.worker
            .models
            .as_ref()
            .is_some_and(|list| list_has(list, name))
    });
    let has_list = |one: &Candidate<'_>| matches!(one.worker.models, Some(Some(_)));
    if candidates
        .iter()
        .any(|one| has_list(one) && one.worker.is_present(now))
    {
        candidates.retain(has_list);
    }
    true
}

fn grant_timeout(worker: &Worker) -> Duration {
    GRANT_TIMEOUT + worker.round_trip() * GRANT_TIMEOUT_TRIPS
}
