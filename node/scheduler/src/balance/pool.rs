//! Matches the waiting stateless calls of one version with its workers, at one node. It reads no clock.
//!
//! Each worker's sidecar grants credits, each of which permits one call; see `credits.rs` of the sidecar. The pool gives them
//! to calls in the order of the [`Queue`], by the rules of [`Choice`] and [`Shares`], and reports its demand to the sidecars.

use super::choice::{Choice, Pick, Preference, Requirements, Workers};
use super::conversations::Conversations;
use super::queue::{Place, Queue, User};
use super::rank::{Order, score};
use super::reach::Reach;
use super::shares::{RemoteUsage, Shares};
use super::worker::{Credit, Worker, WorkerInfo};
use crate::admission::Eligible;
use pontoon_health::{Model, VersionHealth};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RegionId;
use pontoon_proto::id::{NodeId, WorkerId};
use pontoon_proto::worker::{Demand, Grant};
use pontoon_raft::catalog::Models;
use pontoon_tunnel::CallKind;
use std::cell::{LazyCell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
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
    queue: Queue<(Requirements, Reach, T)>,
    health: Arc<VersionHealth>,
    /// The version does not have `--eject off`.
    pub(super) ejects: bool,
    pub(super) shares: Shares,
    /// Calls go to the busiest worker with a credit, so that other workers become idle.
    pub(super) packs: bool,
    /// The cluster has no other node.
    pub(super) is_only_node: bool,
    models: Option<Arc<Models>>,
    /// A call for which not all workers are eligible has been queued since the queue was last empty.
    is_selective: bool,
    /// The least [`Requirements::spare_delay_max`] of those calls.
    spare_delay_max: Duration,
    conversations: Conversations,
}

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
    usual: [Rc<Choice<'a>>; 2],
    /// Among fewer workers, computed on demand. Such calls are never gRPC.
    selective: RefCell<BTreeMap<(&'a Eligible, &'a Model), Rc<Choice<'a>>>>,
}

/// Calls.
impl<T> Pool<T> {
    pub(super) fn new(health: Arc<VersionHealth>) -> Self {
        Self {
            workers: BTreeMap::new(),
            queue: Queue::default(),
            health,
            ejects: true,
            shares: Shares::default(),
            packs: false,
            is_only_node: false,
            models: None,
            is_selective: false,
            spare_delay_max: Duration::MAX,
            conversations: Conversations::default(),
        }
    }

    /// A credit for a new call, if it need not wait.
    pub(super) fn take(
        &mut self,
        user: User,
        need: &Requirements,
        random: u64,
        now: Instant,
    ) -> Option<Credit> {
        if self.has_waiting() || self.shares.room(user) == 0 {
            return None;
        }
        let pick = self
            .choice(need, now)
            .pick(need, &self.order(need, random), Duration::ZERO)?;
        self.acquire(pick, user, need, now)
    }

    /// Queues a call. If that evicts another call, its `T` is dropped.
    ///
    /// # Errors
    ///
    /// `RateExceeded` if the queue is full, and `NoWorkerInTime` for a retry that no worker may serve.
    pub(super) fn wait(
        &mut self,
        user: User,
        need: Requirements,
        random: u64,
        now: Instant,
        waiter: T,
    ) -> Result<Place, Fault> {
        let choice = self.choice(&need, now);
        if need.except.is_some() && choice.usable().next().is_none() {
            return Err(Fault::NoWorkerInTime);
        }
        let free = choice
            .usable()
            .map(|(one, _)| one.worker.known.slots.saturating_sub(one.worker.calls()) as usize);
        let free = free.sum();
        let set = choice.set;
        let order = || self.order(&need, random);
        let reach = Reach::new(&choice, &need, order, self.queue.len(), random, now);
        drop(choice);
        if !self.queue.make_room(user, free) {
            return Err(Fault::RateExceeded);
        }
        self.is_selective = need.eligible != Eligible::All
            || need.except.is_some()
            || (self.is_selective && self.has_waiting());
        if !self.has_waiting() || need.spare_delay_max < self.spare_delay_max {
            self.spare_delay_max = need.spare_delay_max;
        }
        Ok(self.queue.push(set, user, now, (need, reach, waiter)))
    }

    /// Removes a call from the queue. Returns whether it was still there.
    pub(super) fn leave(&mut self, place: Place) -> bool {
        self.queue.remove(place).is_some()
    }

    /// The next waiting call for which there is a credit.
    pub(super) fn serve(&mut self, random: u64, now: Instant) -> Option<(T, Credit)> {
        let (place, pick) = self.next(random, now)?;
        let (need, _, waiter) = self.queue.serve(place, now)?;
        Some((waiter, self.acquire(pick, place.user, &need, now)?))
    }

    fn next(&self, random: u64, now: Instant) -> Option<(Place, Pick)> {
        if !self.has_waiting() || !self.workers.values().any(|worker| worker.has_credit(now)) {
            return None;
        }
        let choices = self.choices(now);
        let delays = choices.usual.each_ref().map(|choice| {
            choice
                .with_credit()
                .map(|(.., delay)| delay.limited(self.spare_delay_max))
                .min()
        });
        // A call that is limited to some workers may immediately use one that other calls may not use at all.
        let least = if self.is_selective {
            Duration::ZERO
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
            let need = &call.item.0;
            if need.eligible == Eligible::All && need.except.is_none() {
                delays[Choices::index(need.kind)]?;
            }
            let choice = self.shared_choice(&choices, need, now);
            Some((
                call.place,
                choice.pick(need, &self.order(need, random), now - call.since)?,
            ))
        })
    }

    fn order(&self, need: &Requirements, random: u64) -> Order {
        match need.preference {
            Preference {
                affinity: Some(value),
                ..
            } => Order::Affinity(value),
            _ if self.packs => Order::Busiest,
            Preference {
                conversation: Some(conversation),
                ..
            } if self.has_several_workers() => {
                let open = self.workers.iter().filter(|(_, worker)| worker.known.open);
                self.conversations
                    .order(conversation, open.map(|(id, _)| *id))
            }
            _ => Order::LeastBusy(random),
        }
    }

    fn acquire(
        &mut self,
        Pick { id, is_forced }: Pick,
        user: User,
        need: &Requirements,
        now: Instant,
    ) -> Option<Credit> {
        let worker = self.workers.get_mut(&id)?;
        let mut credit = worker.take(id, now);
        if need.preference.model.is_some() {
            worker.last_model = need.preference.model;
            worker.unreported_model = need.preference.model;
        }
        credit.user = self.shares.take(user, now);
        self.health.choose(&need.model, id, now);
        if let Some(conversation) = need.preference.conversation
            && self.has_several_workers()
        {
            credit.conversation = Some(self.conversations.begin(user, conversation, id, is_forced));
        }
        Some(credit)
    }

    pub(super) fn has_several_workers(&self) -> bool {
        self.workers.len() > 1
    }

    /// See [`super::Balance::awaits_models`].
    pub(super) fn awaits_models(&self) -> bool {
        self.models.is_some() && self.workers.values().any(|worker| worker.models.is_none())
    }

    /// Releases the credit of a call that has ended, or never began. Returns whether its sidecar needs a report immediately.
    pub(super) fn give_back(&mut self, credit: Credit, now: Instant) -> bool {
        credit.user.inspect(|user| self.shares.give_back(*user));
        credit
            .conversation
            .inspect(|call| self.conversations.end(*call));
        let has_waiting = self.has_waiting();
        let worker = self.workers.get_mut(&credit.worker);
        worker.is_some_and(|worker| worker.give_back(credit, has_waiting, now))
    }

    /// Counts a call that another process began. The directories may not list its worker yet.
    pub(super) fn carry(&mut self, id: WorkerId, user: User) {
        let unlisted = || {
            Worker::new(WorkerInfo {
                region: RegionId::MAX,
                slots: 0,
                open: false,
                node_round_trip: Duration::ZERO,
                round_trip: Duration::ZERO,
                spare_after: None,
            })
        };
        self.workers.entry(id).or_insert_with(unlisted).carried_over += 1;
        self.shares.carry(user);
    }

    /// Ends such a call.
    pub(super) fn release_carried(&mut self, id: WorkerId, user: User) {
        self.shares.give_back(user);
        if let Some(worker) = self.worker(id) {
            worker.stream.demand = None;
            worker.carried_over = worker.carried_over.saturating_sub(1);
        }
    }

    /// A random one of the best workers among these, whether or not it has a free slot.
    pub(super) fn any_worker(
        &self,
        need: &Requirements,
        among: impl Fn(WorkerId) -> bool,
        random: u64,
        now: Instant,
    ) -> Option<WorkerId> {
        let choice = self.choice(need, now);
        let usable = choice.usable().filter(|(one, _)| among(one.id));
        // Such a call is no trial.
        let best = usable
            .min_by_key(|(one, rank)| (!one.health.is_working(), *rank, score(random, one.id)));
        best.map(|(one, _)| one.id)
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

    /// Exchanges the state of users with the other nodes, see [`Shares::refresh`].
    pub(super) fn refresh_shares(
        &mut self,
        exchange: impl Fn(User, Option<Instant>) -> RemoteUsage,
        now: Instant,
    ) {
        self.shares
            .refresh(|user| self.queue.len_of(user) > 0, exchange, now);
    }

    /// Whether this node has calls in flight at any worker, including those that take no new ones.
    pub(super) fn has_local_calls(&self) -> bool {
        self.workers.values().any(Worker::has_local_calls)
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

    pub(super) fn choice(&self, need: &Requirements, now: Instant) -> Choice<'_> {
        let health =
            |workers: &dyn Fn() -> _| self.health.states(&need.model, workers, self.ejects, now);
        Choice::new(&self.workers, self.models.as_deref(), need, health, now)
    }

    fn choices(&self, now: Instant) -> Choices<'_> {
        Choices {
            usual: [CallKind::Plain, CallKind::Grpc]
                .map(|kind| Rc::new(self.choice(&Requirements::any(kind), now))),
            selective: RefCell::default(),
        }
    }

    /// The choice of a waiting call.
    fn shared_choice<'a>(
        &'a self,
        choices: &Choices<'a>,
        need: &'a Requirements,
        now: Instant,
    ) -> Rc<Choice<'a>> {
        if need.except.is_some() {
            return Rc::new(self.choice(need, now));
        }
        if need.eligible == Eligible::All {
            return choices.usual[Choices::index(need.kind)].clone();
        }
        let mut known = choices.selective.borrow_mut();
        let choice = known.entry((&need.eligible, &need.model));
        choice
            .or_insert_with(|| Rc::new(self.choice(need, now)))
            .clone()
    }

    /// The workers that take calls, the nearest first.
    pub(super) fn open_workers(&self) -> Vec<WorkerId> {
        let open = self.workers.iter().filter(|(_, worker)| worker.known.open);
        let mut open: Vec<_> = open
            .map(|(id, worker)| (worker.known.node_round_trip, *id))
            .collect();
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
    pub(super) fn list(&mut self, known: &BTreeMap<WorkerId, WorkerInfo>) {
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

    /// Applies the catalog's current lists of models. Call it after [`Pool::list`].
    pub(super) fn set_models(&mut self, models: Option<Arc<Models>>) {
        for (id, worker) in &mut self.workers {
            worker.models = models.as_ref().and_then(|models| models.list(*id)).cloned();
        }
        self.models = models;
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

    /// Applies a grant. If it returns true, call [`Pool::serve`]. `epoch` is the origin of the lease's clock.
    pub(super) fn apply(
        &mut self,
        id: WorkerId,
        grant: &Grant,
        epoch: Instant,
        now: Instant,
    ) -> bool {
        self.worker(id)
            .is_some_and(|worker| worker.apply(grant, valid_until(grant, epoch), now))
    }

    /// The next report to a sidecar, and a node that should return idle credits for it.
    pub(super) fn demand(&mut self, id: WorkerId, now: Instant) -> (Demand, Option<NodeId>) {
        // Each worker gets a report every second, and a choice takes a pass over all of them. So most reports use the count of
        // `outdated`.
        let worker = self.workers.get(&id);
        let (waiting, since) = match worker.and_then(|worker| worker.stream.demand) {
            _ if !self.has_waiting() || worker.is_some_and(Worker::is_uncontested) => (0, now),
            Some((0, _)) => (0, now),
            Some(counted) => counted,
            None => self.waiting_for(&self.choices(now), id, now),
        };
        let Some(worker) = self.worker(id) else {
            return Default::default();
        };
        worker.stream.demand = Some((waiting, since));
        worker.return_idle(worker.stream.wanted);
        let lacks_credits = waiting > worker.stream.reported_waiting && worker.has_free_slot(now);
        worker.stream.reported_waiting = waiting;
        let demand = Demand {
            returned: std::mem::take(&mut worker.stream.returned),
            active: worker.stream.active,
            waiting,
            waited_ms: (now - since).as_millis() as u64,
            carried: worker.carried_over,
            slots: worker.known.slots,
            model: worker.unreported_model.take(),
            ..Demand::default()
        };
        (demand, worker.stream.idle_at.take_if(|_| lacks_credits))
    }

    /// The number of waiting calls that reach a worker and may use it, at most its slots; and since when the first one's tenant has waited for
    /// its turn.
    fn waiting_for<'a>(
        &'a self,
        choices: &Choices<'a>,
        id: WorkerId,
        now: Instant,
    ) -> (u32, Instant) {
        let Some(worker) = self.workers.get(&id) else {
            return (0, now);
        };
        let delays = choices.usual.each_ref();
        let delays = delays.map(|choice| choice.delay(id));
        let known = delays.iter().flatten();
        let least = known
            .clone()
            .map(|delay| delay.limited(self.spare_delay_max))
            .min();
        let distance = known.map(|delay| delay.distance).min().unwrap_or_default();
        let Some(earliest) = self.is_selective.then_some(Duration::ZERO).or(least) else {
            return (0, now);
        };
        let calls = self.queue.in_turn().flat_map(|(user, line, turn)| {
            let calls = line.values();
            let calls = calls.take_while(|call| call.since + earliest <= now);
            let calls = calls.filter(|call| call.item.1.includes(id, worker, call.since, now));
            let calls = calls.filter(|call| {
                let need = &call.item.0;
                let delay = if need.eligible == Eligible::All && need.except.is_none() {
                    delays[Choices::index(need.kind)]
                } else {
                    self.shared_choice(choices, need, now).delay(id)
                };
                delay.is_some_and(|delay| call.since + delay.limited(need.spare_delay_max) <= now)
            });
            calls
                .take(self.shares.room(user))
                .map(move |call| turn.max(call.since))
        });
        let mut turns = calls.take(worker.known.slots as usize);
        turns.next().map_or((0, now), |first| {
            (1 + turns.count() as u32, first + distance * IDLE_TRIPS)
        })
    }

    /// Counts the calls that wait for each worker, and returns the workers whose sidecars have another number. Unless `is_exact`, it
    /// skips those that are probably current. Call it after each change of the queue.
    pub(super) fn outdated(&mut self, is_exact: bool, now: Instant) -> Vec<WorkerId> {
        let choices = LazyCell::new(|| self.choices(now));
        let mut counts = Vec::new();
        let mut outdated = Vec::new();
        for (&id, worker) in &self.workers {
            let reported = worker.stream.reported_waiting;
            let slots = worker.known.slots;
            let is_saturated = reported >= slots && self.queue.len() >= slots as usize;
            let (waiting, since) = if worker.is_uncontested() || !self.has_waiting() {
                (0, now)
            } else if is_exact || !is_saturated {
                self.waiting_for(&choices, id, now)
            } else {
                continue;
            };
            if waiting != reported {
                outdated.push(id);
            }
            if waiting > 0 || !matches!(worker.stream.demand, Some((0, _))) {
                counts.push((id, (waiting, since)));
            }
        }
        drop(choices);
        for (id, counted) in counts {
            self.worker(id)
                .map(|worker| worker.stream.demand.insert(counted));
        }
        outdated
    }

    /// Whether the start or the end of a call must be reported before the next renewal. Sidecars pass their load on to other nodes.
    pub(super) fn reports_load(&self, id: WorkerId) -> bool {
        !self.is_only_node || self.workers.get(&id).is_none_or(Worker::needs_load)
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
