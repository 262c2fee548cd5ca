//! Matches the waiting stateless calls of one version with its workers, at one node. It reads no clock.
//!
//! Each worker's sidecar grants credits, each of which permits one call; see `credits.rs` of the sidecar. The pool gives them
//! to calls in the order of the [`Queue`], by the rules of [`Choice`] and [`Shares`], and reports its demand to the sidecars.

use super::choice::{self, Choice, Workers, rank};
use super::queue::{Place, Queue, QueuedCall, User};
use super::shares::Shares;
use super::worker::{Credit, Known, Worker};
use crate::admission::Eligible;
use crate::health::HealthState;
use crate::tunnel::CallKind;
use pontoon_proto::fault::{Fault, retry_after};
use pontoon_proto::id::{NodeId, WorkerId};
use pontoon_proto::worker::{Demand, Grant};
use pontoon_raft::catalog::Models;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The number of round trips for which a remote call leaves a slot idle: its credit, the request, the response and the
/// credit's return take half of one each. This time is deducted from the call's reported wait. Otherwise, once calls wait at
/// all nodes, most credits would be in transit.
const IDLE_TRIPS: u32 = 2;

/// The workers and the waiting calls of one version. `T` notifies a call of its worker.
#[derive(Debug)]
pub(super) struct Pool<T> {
    workers: Workers,
    queue: Queue<T>,
    rate: ServiceRate,
    pub(super) shares: Shares,
    /// Calls go to the busiest worker with a credit, so that other workers become idle.
    pub(super) packs: bool,
    pub(super) models: Option<Arc<Models>>,
    /// A call for which not all workers are eligible has been queued since the queue was last empty.
    is_selective: bool,
}

/// An estimate of the rate at which waiting calls are served.
#[derive(Debug, Default)]
struct ServiceRate {
    /// The time at which the last call was served, if the queue has not been empty since.
    last: Option<Instant>,
    /// The moving average of the interval between served calls. `count` is the number of samples.
    interval: Duration,
    count: u32,
}

impl ServiceRate {
    fn served(&mut self, now: Instant, more_wait: bool) {
        if let Some(last) = self.last {
            let interval = now.saturating_duration_since(last);
            self.interval = match self.count {
                0 => interval,
                _ => (self.interval * 15 + interval) / 16,
            };
            self.count = self.count.saturating_add(1);
        }
        self.last = more_wait.then_some(now);
    }

    /// The estimated time to serve this many calls; `None` until there are enough samples.
    fn of(&self, calls: usize) -> Option<Duration> {
        let calls = u32::try_from(calls).unwrap_or(u32::MAX);
        (self.count >= SAMPLES_MIN).then(|| self.interval.saturating_mul(calls))
    }
}

/// The number of samples that an estimate of the wait needs.
const SAMPLES_MIN: u32 = 32;

/// The calls of a version, as far as one node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Counts {
    /// The calls that wait at this node.
    pub(super) waiting: usize,
    /// The calls in flight, from all nodes.
    pub(super) active: u32,
    pub(super) slots: u32,
}

/// The worker choices that first attempts share.
struct Choices<'a> {
    /// Among all workers: one for non-gRPC calls, and one for gRPC calls.
    usual: [Choice<'a>; 2],
    /// Among fewer workers, computed on demand. Such calls are never gRPC.
    selective: RefCell<BTreeMap<&'a Eligible, Choice<'a>>>,
}

impl<T> Default for Pool<T> {
    fn default() -> Self {
        Self {
            workers: BTreeMap::new(),
            queue: Queue::default(),
            rate: ServiceRate::default(),
            shares: Shares::default(),
            packs: false,
            models: None,
            is_selective: false,
        }
    }
}

/// Calls.
impl<T> Pool<T> {
    /// A credit for a new call, if it need not wait.
    pub(super) fn take(&mut self, need: &QueuedCall, random: u64, now: Instant) -> Option<Credit> {
        if self.has_waiting() || self.shares.room(need.user) == 0 {
            return None;
        }
        let id = self
            .choice(need, now)
            .pick(need.affinity, Duration::ZERO, self.packs, random)?;
        self.acquire(id, need.user, now)
    }

    /// Queues a call that can wait for `left`. If that evicts another call, its `T` is dropped.
    ///
    /// # Errors
    ///
    /// `RateExceeded` if the queue is full, `TooManyWait` if the call would certainly time out, and `NoWorkerInTime` for a
    /// retry that no worker may serve.
    pub(super) fn wait(
        &mut self,
        need: QueuedCall,
        left: Duration,
        now: Instant,
        waiter: T,
    ) -> Result<Place, Fault> {
        let choice = self.choice(&need, now);
        if need.except.is_some() && choice.usable().next().is_none() {
            return Err(Fault::NoWorkerInTime);
        }
        let free = choice
            .usable()
            .map(|(_, worker)| worker.known.slots.saturating_sub(worker.calls()) as usize);
        let free = free.sum();
        let ahead = self.queue.ahead_of(need.user);
        drop(choice);
        // Under a per-user limit, the rate may be that of another user, and with models that of other workers. Durations
        // vary, so a call is rejected only if half of the estimate exceeds its time.
        let expected = self
            .rate
            .of(ahead.saturating_sub(free))
            .filter(|_| self.shares.limit.is_none() && need.eligible == Eligible::All);
        if let Some(expected) = expected.filter(|expected| *expected / 2 > left) {
            let retry_after = retry_after(expected - left);
            let waiting = self.queue.len() as u32;
            return Err(Fault::TooManyWait {
                retry_after,
                waiting,
            });
        }
        if !self.queue.make_room(need.user, free) {
            return Err(Fault::RateExceeded);
        }
        self.is_selective =
            need.eligible != Eligible::All || (self.is_selective && self.has_waiting());
        Ok(self.queue.push(need, now, waiter))
    }

    /// Removes a call from the queue. Returns whether it was still there.
    pub(super) fn leave(&mut self, place: Place) -> bool {
        let has_left = self.queue.remove(place).is_some();
        self.rate.last.take_if(|_| self.queue.len() == 0);
        has_left
    }

    /// The next waiting call for which there is a credit.
    pub(super) fn serve(&mut self, random: u64, now: Instant) -> Option<(T, Credit)> {
        let (place, user, id) = self.next(random, now)?;
        let waiter = self.queue.serve(place, now)?;
        self.rate.served(now, self.has_waiting());
        Some((waiter, self.acquire(id, user, now)?))
    }

    fn next(&self, random: u64, now: Instant) -> Option<(Place, User, WorkerId)> {
        if !self.has_waiting() {
            return None;
        }
        let choices = self.choices(now);
        let delays = choices
            .usual
            .each_ref()
            .map(|choice| choice.with_credit().map(|(.., delay)| delay).min());
        // A call that is limited to some workers may immediately use one that other calls may not use at all.
        let least = if self.is_selective {
            let mut workers = self.workers.values();
            workers
                .any(|worker| worker.has_credit(now))
                .then_some(Duration::ZERO)?
        } else {
            delays.into_iter().flatten().min()?
        };
        let lines = self
            .queue
            .in_turn()
            .filter(|(user, ..)| self.shares.room(*user) > 0);
        let mut calls = lines
            .flat_map(|(_, line, _)| line.values().take_while(|call| call.since + least <= now));
        calls.find_map(|call| {
            let need = &call.need;
            let kind = Choices::index(call.need.kind);
            let pick =
                |choice: &Choice| choice.pick(need.affinity, now - call.since, self.packs, random);
            let id = if need.eligible == Eligible::All {
                delays[kind]?;
                need.except.map_or_else(
                    || pick(&choices.usual[kind]),
                    |_| pick(&self.choice(need, now)),
                )?
            } else {
                pick(&self.selective_choice(&choices, need, now))?
            };
            Some((call.place, need.user, id))
        })
    }

    fn acquire(&mut self, id: WorkerId, user: User, now: Instant) -> Option<Credit> {
        let mut credit = self.workers.get_mut(&id)?.take(id, now);
        credit.user = self.shares.take(user);
        Some(credit)
    }

    /// Releases the credit of a call that has ended, or never began. Returns whether its sidecar needs a report immediately.
    pub(super) fn give_back(&mut self, credit: Credit, now: Instant) -> bool {
        credit.user.inspect(|user| self.shares.give_back(*user));
        let has_waiting = self.has_waiting();
        let worker = self.workers.get_mut(&credit.worker);
        worker.is_some_and(|worker| worker.give_back(credit, has_waiting, now))
    }

    /// The next time at which a call that has waited since `since` may use another worker.
    pub(super) fn next_change(
        &self,
        need: &QueuedCall,
        since: Instant,
        now: Instant,
    ) -> Option<Instant> {
        self.choice(need, now).next_change(need, since)
    }

    /// A random one of the nearest workers among these, whether or not it has a free slot.
    pub(super) fn any_worker(
        &self,
        need: &QueuedCall,
        among: impl Fn(WorkerId) -> bool,
        random: u64,
        now: Instant,
    ) -> Option<WorkerId> {
        let order = |(id, worker): &(WorkerId, &Worker)| {
            (
                worker.known.away,
                worker.known.health_state != HealthState::Good,
                rank(random, *id),
            )
        };
        let choice = self.choice(need, now);
        Some(
            choice
                .usable()
                .filter(|(id, _)| among(*id))
                .min_by_key(order)?
                .0,
        )
    }

    pub(super) fn has_waiting(&self) -> bool {
        self.queue.len() > 0
    }

    /// The number of waiting calls that the per-user limit would admit.
    pub(super) fn waiting_for_slots(&self) -> usize {
        self.queue
            .in_turn()
            .map(|(user, line, _)| line.len().min(self.shares.room(user)))
            .sum()
    }

    /// Updates the calls that users have at other nodes.
    pub(super) fn refresh_shares(&mut self, elsewhere: impl Fn(User) -> u32) {
        self.shares
            .refresh(|user| self.queue.len_of(user) > 0, elsewhere);
    }

    /// Whether this node has calls in flight at any worker, including those that take no new ones.
    pub(super) fn has_local_calls(&self) -> bool {
        self.workers.values().any(Worker::has_local_calls)
    }

    /// Whether any worker could take a call, given a credit.
    pub(super) fn is_connected(&self, now: Instant) -> bool {
        self.workers
            .values()
            .any(|worker| worker.known.open && worker.is_connected(now))
    }

    pub(super) fn counts(&self) -> Counts {
        let open = self.workers.values().filter(|worker| worker.known.open);
        let (active, slots) = open.fold((0, 0), |(active, slots): (u32, u32), worker| {
            (
                active.saturating_add(worker.calls()),
                slots.saturating_add(worker.known.slots),
            )
        });
        Counts {
            waiting: self.queue.len(),
            active,
            slots,
        }
    }

    fn choice(&self, need: &QueuedCall, now: Instant) -> Choice<'_> {
        let among = choice::eligible(&self.workers, self.models.as_deref(), &need.eligible);
        Choice::new(&self.workers, among, need.kind, need.except, now)
    }

    fn choices(&self, now: Instant) -> Choices<'_> {
        Choices {
            usual: [CallKind::Plain, CallKind::Grpc]
                .map(|kind| Choice::new(&self.workers, None, kind, None, now)),
            selective: RefCell::default(),
        }
    }

    /// The choice of a waiting call for which not all workers are eligible.
    fn selective_choice<'a>(
        &'a self,
        choices: &Choices<'a>,
        need: &'a QueuedCall,
        now: Instant,
    ) -> Choice<'a> {
        if need.except.is_some() {
            return self.choice(need, now);
        }
        let mut known = choices.selective.borrow_mut();
        let choice = known.entry(&need.eligible);
        choice.or_insert_with(|| self.choice(need, now)).clone()
    }

    /// The workers that take calls, the nearest first.
    pub(super) fn open_workers(&self) -> Vec<WorkerId> {
        let open = self.workers.iter().filter(|(_, worker)| worker.known.open);
        let mut open: Vec<_> = open.map(|(id, worker)| (worker.known.away, *id)).collect();
        open.sort_unstable();
        open.into_iter().map(|(_, id)| id).collect()
    }
}

impl Choices<'_> {
    fn index(kind: CallKind) -> usize {
        usize::from(kind == CallKind::Grpc)
    }
}

/// Workers and their credit streams.
impl<T> Pool<T> {
    /// Applies the directories' current list. A worker that is no longer listed stays until this node's calls to it have ended,
    /// because they need its lease.
    pub(super) fn list(&mut self, known: &BTreeMap<WorkerId, Known>) {
        self.workers.retain(|id, worker| {
            worker.known.open = false;
            known.contains_key(id) || worker.has_local_calls()
        });
        for (id, known) in known {
            self.workers
                .entry(*id)
                .or_insert_with(|| Worker::new(*known))
                .known = *known;
        }
    }

    /// A worker that is listed, or still has calls of this node.
    pub(super) fn worker(&mut self, id: WorkerId) -> Option<&mut Worker> {
        self.workers.get_mut(&id)
    }

    /// The worker of a credit, if that was granted on its current credit stream.
    pub(super) fn worker_of(&mut self, credit: Credit) -> Option<&mut Worker> {
        self.worker(credit.worker)
            .filter(|worker| worker.is_current(credit))
    }

    /// Applies a grant. Call [`Pool::serve`] afterwards. `epoch` is the origin of the lease's clock.
    pub(super) fn apply(&mut self, id: WorkerId, grant: &Grant, epoch: Instant, now: Instant) {
        if let Some(worker) = self.worker(id) {
            worker.apply(grant, valid_until(grant, epoch), now);
        }
    }

    /// The next report to a sidecar, and a node that should return idle credits for it.
    pub(super) fn demand(&mut self, id: WorkerId, now: Instant) -> (Demand, Option<NodeId>) {
        let waiting = self
            .has_waiting()
            .then(|| self.waiting_for(&self.choices(now), id, now));
        let (waiting, waited) = waiting.unwrap_or_default();
        let Some(worker) = self.worker(id) else {
            return Default::default();
        };
        worker.return_idle(worker.stream.wanted);
        let lacks_credits = waiting > worker.stream.reported_waiting && worker.has_free_slot(now);
        worker.stream.reported_waiting = waiting;
        let demand = Demand {
            returned: std::mem::take(&mut worker.stream.returned),
            active: worker.stream.active,
            waiting,
            waited_ms: waited.as_millis() as u64,
            carried: worker.carried,
            slots: worker.known.slots,
            ..Demand::default()
        };
        (demand, worker.stream.idle_at.take_if(|_| lacks_credits))
    }

    /// The number of waiting calls that may use a worker, at most its slots; and how long the first one's tenant has waited for
    /// its turn.
    fn waiting_for<'a>(
        &'a self,
        choices: &Choices<'a>,
        id: WorkerId,
        now: Instant,
    ) -> (u32, Duration) {
        let Some(worker) = self.workers.get(&id) else {
            return Default::default();
        };
        let delays = choices.usual.each_ref();
        let delays = delays.map(|choice| choice.delay(id, worker));
        let least = delays.into_iter().flatten().min();
        let Some(earliest) = self.is_selective.then_some(Duration::ZERO).or(least) else {
            return Default::default();
        };
        let calls = self.queue.in_turn().flat_map(|(user, line, turn)| {
            let calls = line.values();
            let calls = calls.take_while(|call| call.since + earliest <= now);
            let calls = calls.filter(|call| {
                let delay = if call.need.eligible == Eligible::All {
                    delays[Choices::index(call.need.kind)]
                } else {
                    self.selective_choice(choices, &call.need, now)
                        .delay(id, worker)
                };
                call.need.except != Some(id) && delay.is_some_and(|delay| call.since + delay <= now)
            });
            calls
                .take(self.shares.room(user))
                .map(move |call| turn.max(call.since))
        });
        let mut turns = calls.take(worker.known.slots as usize);
        turns.next().map_or_else(Default::default, |first| {
            (
                1 + turns.count() as u32,
                (now - first).saturating_sub(least.unwrap_or_default() * IDLE_TRIPS),
            )
        })
    }

    /// The workers whose sidecars have an outdated number of waiting calls. Unless `is_exact`, it skips those that are
    /// probably current.
    pub(super) fn outdated(&self, is_exact: bool, now: Instant) -> Vec<WorkerId> {
        let choices = self.choices(now);
        let is_outdated = |id: WorkerId, worker: &Worker| {
            let reported = worker.stream.reported_waiting;
            let slots = worker.known.slots;
            let is_saturated = reported >= slots && self.queue.len() >= slots as usize;
            (is_exact || !is_saturated) && self.waiting_for(&choices, id, now).0 != reported
        };
        let outdated = self
            .workers
            .iter()
            .filter(|(id, worker)| is_outdated(**id, worker));
        outdated.map(|(id, _)| *id).collect()
    }

    /// Whether a report to a sidecar must not be delayed, because calls wait here or elsewhere.
    pub(super) fn is_urgent(&self, id: WorkerId) -> bool {
        let is_needed = |Worker { stream, .. }: &Worker| {
            stream.returned > 0 || stream.wanted > 0 || stream.reported_waiting > 0
        };
        self.has_waiting() || self.workers.get(&id).is_some_and(is_needed)
    }
}

/// The end of the lease that a grant states, if it states one.
pub(super) fn valid_until(grant: &Grant, epoch: Instant) -> Option<Instant> {
    let valid = Duration::from_millis(grant.valid_until_ms?);
    Some(epoch.checked_add(valid).unwrap_or(epoch))
}

#[cfg(test)]
mod tests;
