//! The workers of one version, as one node sees them: which of them may take a call, and who waits.
//!
//! Pure. Each worker's sidecar grants credits, each the right to one call; see `credits.rs` of the sidecar. A call takes
//! one of the less busy of two workers, near ones first. Where there is none, it waits, and goes farther once it has waited
//! for as long as the way there takes. gRPC calls avoid workers that only support HTTP/1.1, unless all open workers are such.

use super::queue::Queue;
use crate::tunnel::CallKind;
use pontoon_proto::id::{RegionId, TenantId, WorkerId};
use pontoon_proto::worker::{Demand, Grant};
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// For how many round trips a call from afar keeps a slot from work: its credit, the call, its answer and the credit's return
/// take half of one each. It counts as having waited for so much less, because else, once calls wait everywhere, most slots
/// are on their way.
const IDLE_TRIPS: u32 = 2;

/// The workers and the waiting calls of one version. `T` is how a call hears of its worker.
#[derive(Debug)]
pub struct Pool<T> {
    workers: BTreeMap<WorkerId, Worker>,
    queue: Queue<T>,
    pace: Pace,
    /// Calls go to the busiest worker with a credit, so that other workers become idle.
    pub(super) packs: bool,
}

/// How fast waiting calls are served.
#[derive(Debug, Default)]
struct Pace {
    /// When the last one was, while more have waited since.
    last: Option<Instant>,
    /// The smoothed time from one to the next, and how many there were.
    interval: Duration,
    count: u32,
}

impl Pace {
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

    /// How long so many calls take, once that can be said.
    fn of(&self, calls: usize) -> Option<Duration> {
        let calls = u32::try_from(calls).unwrap_or(u32::MAX);
        (self.count >= SURE).then(|| self.interval.saturating_mul(calls))
    }
}

/// After how many calls it can be said how long others will wait.
const SURE: u32 = 32;

/// What is known of a worker.
#[derive(Debug, Default)]
struct Worker {
    /// How far it is.
    away: Duration,
    slots: u32,
    /// It takes new calls, as far as the directory knows.
    open: bool,
    /// It only supports HTTP/1.1. Known from its first credit stream on.
    is_http1: bool,
    /// Numbers its credit streams: what an earlier one granted is void. 0: it has had none.
    stream: u64,
    /// Credits without a call.
    idle: u32,
    /// Calls of this node under way.
    active: u32,
    /// Calls of this node that began under earlier credit streams. Their credits return to the sidecar when they end.
    carried: u32,
    /// The end of the lease on its credits; `None` for a sidecar that grants them without one.
    valid_until: Option<Instant>,
    /// Those of other nodes, as its sidecar said last.
    elsewhere: u32,
    /// Credits that others wait for.
    wanted: u32,
    /// Credits that were given back, and its sidecar has not heard of.
    returned: u32,
    shunned: Option<Instant>,
}

impl Worker {
    fn is_free(&self, now: Instant) -> bool {
        self.open
            && self.idle > 0
            && self.has_lease(now)
            && self.shunned.is_none_or(|until| until <= now)
    }

    fn has_lease(&self, now: Instant) -> bool {
        self.valid_until.is_none_or(|until| now < until)
    }

    fn has_local_calls(&self) -> bool {
        self.active + self.carried > 0
    }

    /// The calls in flight, of all nodes.
    fn calls(&self) -> u32 {
        self.active + self.carried + self.elsewhere
    }

    /// Whether it has fewer calls than another one, for its size.
    fn is_less_busy(&self, other: &Worker) -> bool {
        let busy = |worker: &Worker| u64::from(worker.calls());
        busy(self) * u64::from(other.slots) < busy(other) * u64::from(self.slots)
    }

    /// A credit has no call any more.
    fn free(&mut self) {
        match self.wanted {
            0 => self.idle += 1,
            _ => {
                self.wanted -= 1;
                self.returned += 1;
            }
        }
    }
}

/// The right to one call at a worker.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Credit {
    worker: WorkerId,
    stream: u64,
    /// The end of the lease when the credit was taken.
    valid_until: Option<Instant>,
}

impl Credit {
    /// Whether it is valid even without later renewals, given the number of the open credit stream. If not,
    /// [`Pool::is_valid`] decides.
    pub(super) fn is_unexpired(&self, stream: u64, now: Instant) -> bool {
        self.stream == stream && self.valid_until.is_none_or(|until| now < until)
    }

    /// The worker.
    pub fn worker(&self) -> WorkerId {
        self.worker
    }
}

/// How many calls of a version there are, as far as one node knows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Counts {
    /// Those that wait at this node.
    pub waiting: usize,
    /// Those that are under way, of all nodes.
    pub active: u32,
    /// How many there may be.
    pub slots: u32,
}

/// A worker, as the directories know it.
#[derive(Clone, Copy, Debug)]
pub struct Known {
    /// Its home region.
    pub region: RegionId,
    /// How many calls it may have at once.
    pub slots: u32,
    /// Whether it takes new calls.
    pub open: bool,
    /// How far it is.
    pub away: Duration,
}

impl<T> Default for Pool<T> {
    fn default() -> Self {
        Self {
            workers: BTreeMap::new(),
            queue: Queue::default(),
            pace: Pace::default(),
            packs: false,
        }
    }
}

impl<T> Pool<T> {
    /// Applies the directories' current list. A worker that is no longer listed stays until this node's calls to it have ended,
    /// because they need its lease.
    pub fn list(&mut self, known: &BTreeMap<WorkerId, Known>) {
        self.workers.retain(|id, worker| {
            worker.open = false;
            known.contains_key(id) || worker.has_local_calls()
        });
        for (id, known) in known {
            let worker = self.workers.entry(*id).or_default();
            (worker.slots, worker.open, worker.away) = (known.slots, known.open, known.away);
        }
    }

    /// Whether a worker is listed, or still has calls of this node.
    pub fn has(&self, id: WorkerId) -> bool {
        self.workers.contains_key(&id)
    }

    /// Whether this node has calls in flight at any worker, including those that take no new ones.
    pub fn has_local_calls(&self) -> bool {
        self.workers.values().any(Worker::has_local_calls)
    }

    /// Whether a credit was granted on its worker's current credit stream.
    pub fn is_current(&mut self, credit: Credit) -> bool {
        self.of(credit).is_some()
    }

    /// Whether calls wait.
    pub fn has_waiting(&self) -> bool {
        self.queue.len() > 0
    }

    /// A call arrives: a credit for it, if it needn't wait.
    pub fn take(
        &mut self,
        kind: CallKind,
        near: Option<u64>,
        random: u64,
        now: Instant,
    ) -> Option<Credit> {
        if self.has_waiting() {
            return None;
        }
        let skips_http1 = kind == CallKind::Grpc && self.has_http2();
        self.choose(self.nearest(), skips_http1, near, random, now)
    }

    /// How much too late a call of this tenant would surely be served that can wait for so long; none where that isn't sure.
    pub fn too_late(&self, tenant: TenantId, wait: Duration) -> Option<Duration> {
        let expected = self.pace.of(self.queue.ahead_of(tenant))?;
        // Calls take unlike times, so half of that may be enough.
        (expected / 2 > wait).then(|| expected - wait)
    }

    /// Whether a call of this tenant finds no room in the queue.
    pub fn is_full(&self, tenant: TenantId) -> bool {
        self.queue.is_full(tenant)
    }

    /// A call waits.
    pub fn wait(&mut self, tenant: TenantId, kind: CallKind, now: Instant, call: T) -> u64 {
        self.queue.push(tenant, kind, now, call)
    }

    /// A waiting call leaves.
    pub fn leave(&mut self, number: u64) {
        self.queue.remove(number);
    }

    /// The next waiting call with its credit, if there is one for it.
    pub fn serve(&mut self, random: u64, now: Instant) -> Option<(T, Credit)> {
        // Only gRPC calls may be waiting, which can't use the credit of an HTTP/1.1 worker.
        self.serve_on(false, random, now)
            .or_else(|| self.serve_on(true, random, now))
    }

    fn serve_on(&mut self, skips_http1: bool, random: u64, now: Instant) -> Option<(T, Credit)> {
        let oldest = self.queue.oldest()?;
        let nearest = self.nearest();
        let reach = nearest + now.saturating_duration_since(oldest);
        let credit = self.choose(reach, skips_http1, None, random, now)?;
        let away = self.workers.get(&credit.worker)?.away;
        let came_by = now.checked_sub(away.saturating_sub(nearest));
        let skips_grpc = self.is_avoided_by_grpc(credit.worker);
        match came_by.and_then(|came_by| self.queue.pop(came_by, skips_grpc)) {
            Some(call) => {
                self.pace.served(now, self.has_waiting());
                Some((call, credit))
            }
            None => {
                self.give_back(credit);
                None
            }
        }
    }

    /// A call has ended, or never began. Says whether others wait for its credit.
    pub fn give_back(&mut self, credit: Credit) -> bool {
        let Some(worker) = self.workers.get_mut(&credit.worker) else {
            return false;
        };
        if worker.stream != credit.stream {
            worker.carried = worker.carried.saturating_sub(1);
            return true;
        }
        worker.active = worker.active.saturating_sub(1);
        worker.free();
        worker.returned > 0
    }

    /// Whether a call may still begin with this credit.
    pub fn is_valid(&mut self, credit: Credit, now: Instant) -> bool {
        self.of(credit).is_some_and(|worker| worker.has_lease(now))
    }

    /// The number of calls in flight that began under earlier credit streams of a worker.
    pub fn carried(&self, id: WorkerId) -> u32 {
        self.workers.get(&id).map_or(0, |worker| worker.carried)
    }

    /// A worker's number of slots.
    pub fn slots(&self, id: WorkerId) -> Option<u32> {
        self.workers.get(&id).map(|worker| worker.slots)
    }

    /// A worker gets no call until then.
    pub fn shun(&mut self, credit: Credit, until: Instant) {
        if let Some(worker) = self.of(credit) {
            worker.shunned = worker.shunned.max(Some(until));
        }
    }

    /// Records that a worker only supports HTTP/1.1.
    pub fn set_http1(&mut self, id: WorkerId) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.is_http1 = true;
        }
    }

    /// A worker has a credit stream from now on.
    pub fn join(&mut self, id: WorkerId) -> Option<u64> {
        let worker = self.workers.get_mut(&id)?;
        *worker = Worker {
            away: worker.away,
            slots: worker.slots,
            open: worker.open,
            is_http1: worker.is_http1,
            stream: worker.stream + 1,
            carried: worker.carried + worker.active,
            ..Worker::default()
        };
        Some(worker.stream)
    }

    /// Its credit stream has ended.
    pub fn lose(&mut self, id: WorkerId) {
        // As if there were a new one, that has said nothing yet.
        self.join(id);
    }

    /// Applies a grant; [`Pool::serve`] is due. `epoch` is the time from which the lease's clock counts.
    pub fn hear(&mut self, id: WorkerId, grant: &Grant, epoch: Instant) {
        if let Some(worker) = self.workers.get_mut(&id) {
            worker.valid_until = valid_until(grant, epoch);
            worker.idle += grant.credits;
            (worker.wanted, worker.elsewhere) = (grant.wanted, grant.active_elsewhere);
        }
    }

    /// What there is to tell a sidecar.
    pub fn demand(&mut self, id: WorkerId, now: Instant) -> Demand {
        let (nearest, skips_grpc) = (self.nearest(), self.is_avoided_by_grpc(id));
        let Some(worker) = self.workers.get_mut(&id) else {
            return Demand::default();
        };
        let back = worker.idle.min(worker.wanted);
        worker.idle -= back;
        worker.wanted -= back;
        let returned = std::mem::take(&mut worker.returned) + back;
        // A call goes farther once it has waited for as long as that takes.
        let farther = worker.away.saturating_sub(nearest);
        let came_by = now.checked_sub(farther);
        let most = worker.slots as usize;
        let waiting = came_by.map_or(0, |came_by| self.queue.came_by(came_by, most, skips_grpc));
        let oldest = self.queue.oldest().filter(|_| waiting > 0);
        let waited = oldest.map_or(Duration::ZERO, |since| now.saturating_duration_since(since));
        Demand {
            returned,
            active: worker.active,
            waiting: waiting as u32,
            waited_ms: waited.saturating_sub(farther * IDLE_TRIPS).as_millis() as u64,
            carried: worker.carried,
            slots: worker.slots,
            ..Demand::default()
        }
    }

    /// Whether a sidecar should hear soon that calls wait or credits are free.
    pub fn is_urgent(&self, id: WorkerId) -> bool {
        let worker = self.workers.get(&id);
        self.has_waiting() || worker.is_some_and(|worker| worker.returned + worker.wanted > 0)
    }

    /// Of these workers, a random one of the nearest that take new calls, whether or not it has a free slot.
    pub fn nearest_open(
        &self,
        among: impl Iterator<Item = WorkerId>,
        random: u64,
    ) -> Option<WorkerId> {
        let open = among.filter_map(|id| {
            Some((
                self.workers.get(&id).filter(|worker| worker.open)?.away,
                rank(random, id),
                id,
            ))
        });
        open.min().map(|(_, _, id)| id)
    }

    /// How many calls there are.
    pub fn counts(&self) -> Counts {
        let open = self.workers.values().filter(|worker| worker.open);
        let (active, slots) = open.fold((0, 0), |(active, slots), worker| {
            (active + worker.calls(), slots + worker.slots)
        });
        Counts {
            waiting: self.queue.len(),
            active,
            slots,
        }
    }

    fn of(&mut self, credit: Credit) -> Option<&mut Worker> {
        let worker = self.workers.get_mut(&credit.worker)?;
        (worker.stream == credit.stream).then_some(worker)
    }

    /// Whether an open worker may support gRPC.
    fn has_http2(&self) -> bool {
        self.workers
            .values()
            .any(|worker| worker.open && !worker.is_http1)
    }

    fn is_avoided_by_grpc(&self, id: WorkerId) -> bool {
        self.workers.get(&id).is_some_and(|worker| worker.is_http1) && self.has_http2()
    }

    /// How far the nearest open worker is.
    fn nearest(&self) -> Duration {
        let open = self.workers.values().filter(|worker| worker.open);
        open.map(|worker| worker.away).min().unwrap_or_default()
    }

    /// Takes a credit of a worker within reach: of the nearest ones, the less busy of two, or the one that `near` prefers.
    fn choose(
        &mut self,
        reach: Duration,
        skips_http1: bool,
        near: Option<u64>,
        random: u64,
        now: Instant,
    ) -> Option<Credit> {
        let free = |worker: &Worker| {
            worker.is_free(now) && worker.away <= reach && !(skips_http1 && worker.is_http1)
        };
        let away = self.workers.values().filter(|worker| free(worker));
        let away = away.map(|worker| worker.away).min()?;
        let candidates = || {
            let workers = self.workers.iter();
            workers.filter(|(_, worker)| free(worker) && worker.away == away)
        };
        let chosen = match near {
            Some(near) => candidates().max_by_key(|(id, _)| rank(near, **id)),
            None if self.packs => {
                candidates().max_by_key(|(id, worker)| (worker.calls(), Reverse(**id)))
            }
            None => {
                let count = candidates().count() as u64;
                let one = candidates().nth((random % count) as usize)?;
                let other = (random >> 32) % count;
                let other = candidates().nth(other as usize)?;
                match other.1.is_less_busy(one.1) {
                    true => Some(other),
                    false => Some(one),
                }
            }
        };
        let id = *chosen?.0;
        let worker = self.workers.get_mut(&id)?;
        worker.idle -= 1;
        worker.active += 1;
        Some(Credit {
            worker: id,
            stream: worker.stream,
            valid_until: worker.valid_until,
        })
    }
}

/// The end of the lease that a grant states, if it states one.
pub(super) fn valid_until(grant: &Grant, epoch: Instant) -> Option<Instant> {
    let valid = Duration::from_millis(grant.valid_until_ms?);
    Some(epoch.checked_add(valid).unwrap_or(epoch))
}

/// How much calls of one kind prefer a worker: the highest wins, and without that one the others keep their order
/// (rendezvous hashing).
fn rank(near: u64, worker: WorkerId) -> u64 {
    let (high, low) = worker.0.as_u64_pair();
    mix(mix(near ^ high) ^ low)
}

/// The finaliser of SplitMix64: each bit of a number changes half of the answer's.
pub(super) fn mix(number: u64) -> u64 {
    let mixed = (number ^ (number >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}

#[cfg(test)]
mod tests;
