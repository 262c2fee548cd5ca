//! Ranks the workers that may serve a stateless call or a new session. Pure.
//!
//! [`super::choice`] gives a call to the best worker for which the node has a credit. `session/open/placement.rs` sends an open to
//! the directory of the best one.

use pontoon_health::HealthState;
use pontoon_proto::id::WorkerId;
use std::time::Duration;

/// A slot that a worker has, or may get.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Offer {
    pub health: HealthState,
    /// The round trip to its region. Sessions use the region's position in their order instead.
    pub(crate) distance: Duration,
    /// A session without a client holds the slot.
    pub(crate) preempts: bool,
    /// The worker has no calls.
    pub is_idle: bool,
    /// It has `--spare-after`, and a trusted worker without that may serve the call. Directories order the spares of sessions.
    pub(crate) is_spare: bool,
}

/// The facts about all workers that may serve the call.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct CandidateFacts {
    /// At least one is not ejected.
    has_alternative: bool,
    has_idle_trusted: bool,
}

/// The position of an offer; the lowest is the best. The fields are compared in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// The worker has failed, and gets only the calls for which no other has a slot.
    pub(crate) is_last_resort: bool,
    pub(crate) is_spare: bool,
    pub(crate) distance: Duration,
    pub(crate) preempts: bool,
    pub(crate) tier: Tier,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Tier {
    Trial,
    Trusted,
    LastChoice,
}

impl CandidateFacts {
    pub(crate) fn add(&mut self, health: HealthState, is_idle: bool) {
        self.has_alternative |= health != HealthState::Ejected;
        self.has_idle_trusted |= health == HealthState::Trusted && is_idle;
    }
}

/// `None` if the worker's slots count as absent.
pub(crate) fn rank(offer: Offer, candidate_facts: CandidateFacts) -> Option<Rank> {
    // A trial of a hung worker costs a user's call, so a suspect gets one only if its slot is of use.
    let is_worth_a_trial = offer.is_idle && !offer.preempts && !candidate_facts.has_idle_trusted;
    let (is_last_resort, tier) = match offer.health {
        HealthState::Trusted => (false, Tier::Trusted),
        HealthState::TrialDue => (false, Tier::Trial),
        HealthState::Suspect { is_trial_due: true } if is_worth_a_trial => (false, Tier::Trial),
        HealthState::Suspect { .. } => (false, Tier::LastChoice),
        HealthState::Ejected if candidate_facts.has_alternative => return None,
        HealthState::Failing | HealthState::Ejected => (true, Tier::LastChoice),
    };
    Some(Rank {
        is_last_resort,
        is_spare: offer.is_spare,
        distance: offer.distance,
        preempts: offer.preempts,
        tier,
    })
}

impl Rank {
    /// Whether a call may have to wait for another worker's credit rather than take this one's.
    pub(super) fn may_yield(self) -> bool {
        self.tier == Tier::LastChoice || self.is_spare
    }

    /// Whether it waits for `other`, if that has a free slot. A suspect yields only to its own region, and to spares without a delay.
    pub(super) fn yields_to(
        self,
        other: Rank,
        is_same_region: bool,
        is_other_delayed: bool,
    ) -> bool {
        if other.is_last_resort != self.is_last_resort {
            self.is_last_resort
        } else if other.is_spare != self.is_spare {
            other.tier != Tier::LastChoice && !is_other_delayed
        } else {
            self.tier == Tier::LastChoice && other < self && is_same_region
        }
    }
}

/// The order among workers of the same rank.
#[derive(Clone, Debug)]
pub(super) enum Order {
    /// The fewest calls per slot. The number breaks ties.
    LeastBusy(u64),
    /// The most calls, so that other workers become idle.
    Busiest,
    /// The same worker for the same value.
    Affinity(u64),
    /// The first worker that is not busier than the least busy one: `last`, and then by rendezvous order.
    Conversation {
        key: u64,
        last: Option<WorkerId>,
        /// The number of calls that don't count at `last`, or at any worker if there is none.
        slack: u32,
        /// For a first turn, the workers that replace that choice if they are not too busy.
        cached: Cached,
    },
}

/// The workers that have received the start of a prompt before.
#[derive(Clone, Debug, Default)]
pub(super) struct Cached {
    /// Sorted.
    pub(super) workers: Vec<WorkerId>,
    /// The number of calls that don't count at them.
    pub(super) slack: u32,
}

impl Cached {
    /// The least busy of these workers, if it is within its slack of `usual`. Otherwise `usual`.
    fn instead_of<'a>(&self, usual: &'a Load, loads: &'a [Load]) -> &'a Load {
        let has_prefix = |load: &&Load| self.workers.binary_search(&load.id).is_ok();
        if self.workers.is_empty() || has_prefix(&usual) {
            return usual;
        }
        let allowed = loads
            .iter()
            .filter(has_prefix)
            .filter(|load| load.per_slot(1 - i64::from(self.slack)) <= usual.per_slot(1));
        allowed.min_by_key(|load| load.per_slot(0)).unwrap_or(usual)
    }
}

/// Loading another model counts as this many calls.
const SWAP_CALLS: u32 = 2;

/// The load of a worker, for one call.
#[derive(Clone, Copy, Debug)]
pub(super) struct Load {
    pub(super) id: WorkerId,
    pub(super) calls: u32,
    pub(super) slots: u32,
    /// Its last call had another model.
    pub(super) swaps: bool,
}

impl Load {
    /// Its calls per slot with `more` calls, as a fixed-point number.
    fn per_slot(self, more: i64) -> i64 {
        let calls = i64::from(self.calls) + i64::from(SWAP_CALLS * u32::from(self.swaps)) + more;
        (calls << 24) / i64::from(self.slots.max(1))
    }
}

impl Order {
    /// The first of these workers.
    pub(super) fn best(&self, all: &[Load]) -> Option<Load> {
        let loads = all.iter();
        let best = match *self {
            Order::LeastBusy(random) => {
                loads.min_by_key(|load| (load.per_slot(0), score(random, load.id)))
            }
            Order::Busiest => loads.min_by_key(|load| !load.calls),
            Order::Affinity(value) => loads.max_by_key(|load| score(value, load.id)),
            Order::Conversation {
                key,
                last,
                slack,
                ref cached,
            } => {
                let least = loads.clone().map(|load| load.per_slot(1)).min()?;
                let slack = |load: &Load| {
                    if last.is_none_or(|last| last == load.id) {
                        slack
                    } else {
                        0
                    }
                };
                let allowed =
                    loads.filter(|load| load.per_slot(1 - i64::from(slack(load))) <= least);
                let usual =
                    allowed.max_by_key(|load| (last == Some(load.id), score(key, load.id)))?;
                Some(cached.instead_of(usual, all))
            }
        };
        best.copied()
    }
}

/// A worker's score for an affinity (rendezvous hashing). The highest wins, and removing a worker doesn't reorder the others.
pub fn score(affinity: u64, worker: WorkerId) -> u64 {
    let (high, low) = worker.0.as_u64_pair();
    mix(mix(affinity ^ high) ^ low)
}

/// The finalizer of SplitMix64: each input bit changes about half of the output bits.
pub(super) fn mix(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests {
    use super::HealthState::{Ejected, Failing, Suspect, TrialDue, Trusted};
    use super::*;

    const BUSY: CandidateFacts = CandidateFacts {
        has_alternative: true,
        has_idle_trusted: false,
    };

    fn offer(health: HealthState, distance_ms: u64, preempts: bool) -> Offer {
        Offer {
            health,
            distance: Duration::from_millis(distance_ms),
            preempts,
            is_idle: true,
            is_spare: false,
        }
    }

    /// Proves C-SCH-2b.
    #[test]
    fn c_sch_2_unused_slots_of_suspects_come_before_any_preemption() {
        let suspect = Suspect {
            is_trial_due: false,
        };
        let best_first = [
            offer(TrialDue, 0, false),
            offer(Trusted, 0, false),
            offer(suspect, 0, false),
            offer(TrialDue, 0, true),
            offer(Trusted, 0, true),
            offer(suspect, 0, true),
            offer(TrialDue, 80, false),
            offer(Trusted, 80, false),
            offer(Failing, 0, false),
        ];
        let ranks = best_first.map(|offer| rank(offer, BUSY).unwrap());
        assert!(ranks.is_sorted_by(|one, next| one < next), "{ranks:?}");
    }

    #[test]
    fn c_eje_2_ejected_worker_gets_only_calls_that_no_other_may_serve() {
        let ejected = offer(Ejected, 0, false);
        assert_eq!(rank(ejected, BUSY), None);
        assert!(rank(ejected, CandidateFacts::default()).is_some());
    }

    #[test]
    fn c_eje_3_suspect_gets_a_trial_only_if_it_is_idle_and_no_trusted_worker_is() {
        let due = offer(Suspect { is_trial_due: true }, 0, false);
        let tier = |offer, candidate_facts| rank(offer, candidate_facts).unwrap().tier;
        assert_eq!(tier(due, BUSY), Tier::Trial);
        assert_eq!(
            tier(
                Offer {
                    is_idle: false,
                    ..due
                },
                BUSY
            ),
            Tier::LastChoice
        );
        assert_eq!(
            tier(
                due,
                CandidateFacts {
                    has_idle_trusted: true,
                    ..BUSY
                }
            ),
            Tier::LastChoice
        );
    }
}
