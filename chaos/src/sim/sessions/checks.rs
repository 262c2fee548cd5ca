//! Checks the records of a run: each end of a session has a valid reason, and no open waits needlessly. Pure.

use super::plan::{Plan, RESTART_TIME};
use super::records::{NEVER, Open, Records, Reservation, SleepingStream, Stay, Visit};
use crate::history::REGISTERED_WITHIN;
use pontoon_sim::{millis, secs};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

/// The time between a change in a directory and its record at a client or a worker.
const LAG: Duration = millis(1_500);

/// The time after a node's restart in which opens may wait for an election or a sidecar.
const SETTLES_WITHIN: Duration = secs(15);

/// The longest wait beside an unused slot (C-SCH-1), with [`LAG`].
const WAIT_MAX: Duration = secs(4);

/// The number of one user's later opens that may pass a waiting one. Turns across regions are approximate (C-SCH-4).
const PASSES_MAX: usize = 4;

const TICK: Duration = millis(250);

/// The name of a failed check, and its reason.
type Finding = (&'static str, String);

struct Checks<'a> {
    plan: &'a Plan,
    records: &'a Records,
}

pub(super) fn findings(plan: &Plan, records: &Records) -> Vec<Finding> {
    let checks = Checks { plan, records };
    let ends = records
        .stays
        .iter()
        .filter_map(|stay| checks.end(stay).err());
    let misses = records
        .visits
        .iter()
        .filter_map(|(id, visit)| checks.miss(id, visit).err());
    let places = records
        .stays
        .iter()
        .filter_map(|stay| checks.place(stay).err());
    let opens = records.opens.iter().filter(|open| open.is_first);
    let waits = opens.filter_map(|open| checks.waste(open).and(checks.turns(open)).err());
    let streams = records.streams.iter();
    ends.chain(misses)
        .chain(streams.filter_map(|stream| checks.stream(stream).err()))
        .chain(places)
        .chain(checks.preemptions().err())
        .chain(waits)
        .collect()
}

fn ticks(time: Range<Duration>) -> impl Iterator<Item = Duration> {
    (0..)
        .map(move |count| time.start + TICK * count)
        .take_while(move |at| *at < time.end)
}

fn is_preempted(stay: &Stay) -> bool {
    // A sidecar that reattaches learns only that a session is gone.
    matches!(&*stay.reason, "preempted" | "superseded" | "gone")
}

impl Checks<'_> {
    /// A session that its client knows ends only on request, or for an open that needs its slot after its reservation.
    fn end(&self, stay: &Stay) -> Result<(), Finding> {
        let at = stay.ended;
        let Some(visit) = self
            .records
            .visits
            .get(&stay.session)
            .filter(|_| at != NEVER)
        else {
            return Ok(());
        };
        let fail = |check, why: &str| Err((check, format!("{stay:?} {why}: {visit:?}")));
        if visit.deleted.is_some_and(|deleted| deleted <= at) {
            return Ok(());
        }
        if !is_preempted(stay) {
            return fail(
                "reason",
                "has ended although its client and its worker were alive",
            );
        }
        let begun = |(from, _): &&(Duration, Reservation)| *from <= at;
        let reservations = visit
            .reservations
            .iter()
            .rfind(begun)
            .into_iter()
            .chain(visit.interruptions.iter().filter(begun));
        let is_reserved = |until: fn(&Reservation) -> Duration| {
            reservations.clone().any(|(_, one)| at + LAG < until(one))
        };
        if self.is_for_own_user(stay) && !is_reserved(|one| one.against_user) {
            return Ok(());
        }
        if is_reserved(|one| one.against_others) {
            return fail("reserved", "was preempted while its slot was reserved");
        }
        if !self.is_calm(at) {
            return Ok(());
        }
        if self.opens_at(at).next().is_none() {
            return fail("reason", "was preempted although no open was waiting");
        }
        let site = |worker: usize| {
            (
                self.plan.workers[worker].region,
                self.plan.workers[worker].version,
            )
        };
        let is_better = |worker: &usize| {
            visit.is_named || !self.plan.packs && site(*worker) == site(stay.worker)
        };
        let time = at.saturating_sub(2 * LAG)..at;
        let is_unused = |worker| ticks(time.clone()).all(|at| self.has_unused_slot(worker, at));
        if self.opens_at(at).all(|open| self.is_below_limit(open, at))
            && self.allowed_workers().filter(is_better).any(is_unused)
        {
            return fail("no harm", "was preempted beside an unused slot");
        }
        Ok(())
    }

    /// A client misses only a session whose end its worker has seen.
    fn miss(&self, id: &str, visit: &Visit) -> Result<(), Finding> {
        let has_ended = self
            .records
            .stays
            .iter()
            .any(|stay| stay.session == id && stay.ended != NEVER);
        if visit.missed.is_some() && !has_ended {
            return Err((
                "reason",
                format!("{id} is lost, but has not ended: {visit:?}"),
            ));
        }
        Ok(())
    }

    /// A sleeping client's stream lasts exactly as long as its session, unless a node restarts (C-LSN-4d).
    fn stream(&self, stream: &SleepingStream) -> Result<(), Finding> {
        let mut stays = self.records.stays.iter();
        let stay = stays.find(|stay| stay.session == stream.session);
        let ended = stay.map_or(NEVER, |stay| stay.ended);
        let sleep = &stream.sleep;
        let why = match stream.lost {
            Some(lost)
                if lost + LAG < ended
                    && ticks(sleep.start..lost + LAG).all(|at| self.is_calm(at)) =>
            {
                "has broken although its session was alive"
            }
            None if sleep.start + REGISTERED_WITHIN < ended && ended + LAG < sleep.end => {
                "has outlived its session"
            }
            _ => return Ok(()),
        };
        Err(("sleep", format!("{stream:?} {why}: {stay:?}")))
    }

    /// A weight of 0 gets nothing, and a recycled worker gets its next session after its restart.
    fn place(&self, stay: &Stay) -> Result<(), Finding> {
        if self.allowed_workers().all(|worker| worker != stay.worker) {
            return Err((
                "weights",
                format!("{stay:?} is on a version without a weight"),
            ));
        }
        let overlaps = |other: &&Stay| {
            other.worker == stay.worker
                && other.began.is_some()
                && other.began < stay.began
                && stay.began < Some(other.ended + RESTART_TIME)
        };
        match self
            .records
            .stays
            .iter()
            .filter(|_| self.plan.recycles)
            .find(overlaps)
        {
            Some(other) => Err((
                "one process",
                format!("{stay:?} has the process of {other:?}"),
            )),
            None => Ok(()),
        }
    }

    /// Each preemption has an open of its own.
    fn preemptions(&self) -> Result<(), Finding> {
        let mut preempted = Vec::from_iter(self.records.stays.iter().filter(|stay| {
            is_preempted(stay) && self.is_calm(stay.ended) && !self.is_for_own_user(stay)
        }));
        preempted.sort_by_key(|stay| stay.ended);
        let mut matched: Vec<&Open> = Vec::new();
        for stay in preempted {
            let unmatched = self
                .opens_at(stay.ended)
                .filter(|open| !matched.iter().any(|other| std::ptr::eq(*other, *open)));
            let open = unmatched.min_by_key(|open| open.time.end);
            matched.push(open.ok_or_else(|| {
                (
                    "one end",
                    format!("{stay:?} was preempted, but each open had already ended a session"),
                )
            })?);
        }
        Ok(())
    }

    fn waste(&self, open: &Open) -> Result<(), Finding> {
        let mut waited = Duration::ZERO;
        for at in ticks(open.time.clone()) {
            let could_open = self.is_calm(at)
                && self.is_below_limit(open, at)
                && self
                    .allowed_workers()
                    .any(|worker| self.has_unused_slot(worker, at));
            waited = if could_open {
                waited + TICK
            } else {
                Duration::ZERO
            };
            if waited > WAIT_MAX {
                return Err((
                    "no waste",
                    format!("{open:?} waited beside an unused slot until {at:?}"),
                ));
            }
        }
        Ok(())
    }

    fn turns(&self, open: &Open) -> Result<(), Finding> {
        let passes = |other: &&Open| {
            let at = other.time.end;
            other.session.is_some()
                && other.user != open.user
                && other.time.start > open.time.start
                && at + LAG < open.time.end
                && self.is_calm(at)
                && self.is_below_limit(open, at)
        };
        let mut counts = BTreeMap::<usize, usize>::new();
        for other in self.records.opens.iter().filter(passes) {
            *counts.entry(other.user).or_default() += 1;
        }
        if counts.values().any(|count| *count > PASSES_MAX) {
            return Err((
                "turns",
                format!("{open:?} was passed by later opens of these users: {counts:?}"),
            ));
        }
        Ok(())
    }

    /// The opens that may have caused an end which its worker has seen at this time.
    fn opens_at(&self, at: Duration) -> impl Iterator<Item = &Open> {
        self.records
            .opens
            .iter()
            .filter(move |open| open.time.start <= at && at <= open.time.end + 2 * LAG)
    }

    fn is_for_own_user(&self, stay: &Stay) -> bool {
        let user = self
            .records
            .visits
            .get(&stay.session)
            .map(|visit| visit.user);
        self.plan.is_limited
            && self
                .opens_at(stay.ended)
                .any(|open| user.is_none_or(|user| user == open.user))
    }

    fn is_calm(&self, at: Duration) -> bool {
        !self
            .records
            .restarts
            .iter()
            .any(|down| (down.start..down.end + SETTLES_WITHIN).contains(&at))
    }

    /// Whether the user of an open has certainly no other session or open.
    fn is_below_limit(&self, open: &Open, at: Duration) -> bool {
        let is_own = |stay: &&Stay| {
            Some(&stay.session) != open.session.as_ref()
                && self
                    .records
                    .visits
                    .get(&stay.session)
                    .is_none_or(|visit| visit.user == open.user)
        };
        !self.plan.is_limited
            || self
                .opens_at(at)
                .filter(|other| other.user == open.user)
                .count()
                == 1
                && !self
                    .records
                    .stays
                    .iter()
                    .filter(is_own)
                    .any(|stay| self.may_hold_slot(stay, at))
    }

    fn allowed_workers(&self) -> impl Iterator<Item = usize> {
        let plan = self.plan;
        (0..plan.workers.len()).filter(|worker| plan.weights[plan.workers[*worker].version] > 0)
    }

    fn has_unused_slot(&self, worker: usize, at: Duration) -> bool {
        let stays = self.records.stays.iter();
        stays
            .filter(|stay| stay.worker == worker && self.may_hold_slot(stay, at))
            .count()
            < self.plan.slots
    }

    fn may_hold_slot(&self, stay: &Stay, at: Duration) -> bool {
        // The sidecar checks a new process every 2 s.
        let restart = if self.plan.recycles {
            RESTART_TIME + secs(2) + LAG
        } else {
            Duration::ZERO
        };
        (stay.began.unwrap_or_default().saturating_sub(LAG)..stay.ended + restart).contains(&at)
    }
}
