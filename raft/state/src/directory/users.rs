//! The users within a tenant: their turns in a version's queue, and their per-user limit (C-QUE-1, C-QUE-2).
//!
//! A user is an [`Owner`] of one tenant on one version. Only opens from format 8 on name theirs. The records here exist while an open
//! waits, or until a session that was opened under a limit ends.

use super::command::{EndReason, Owner, Reply, UserId};
use super::due::Due;
use super::index::Indexes;
use super::precedence::Precedence;
use super::queue::{QUEUE_MAX, QUEUE_TENANT_MAX};
use super::session::{Hold, Session};
use super::{Directory, Step};
use crate::format::{RESERVATION_FORMAT, SCHEDULER_FORMAT};
use crate::machine::Clock;
use imbl::{OrdMap, OrdSet};
use pontoon_proto::id::{RequestId, TenantId, VersionId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use uuid::Uuid;

const OWNERS: RangeInclusive<Owner> = Owner([0; 16])..=Owner([u8::MAX; 16]);

/// The users of one directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Records", into = "Records")]
pub(super) struct Users {
    records: Records,
    /// The waiting opens of each user, by arrival.
    waiting: OrdMap<(UserId, u64), RequestId>,
    /// The users with waiting opens, in the order of their turns.
    turns: OrdMap<(VersionId, TenantId, u64), Owner>,
    sessions: OrdSet<(UserId, RequestId)>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Records {
    /// The user and the arrival of each waiting open.
    #[serde(with = "super::records")]
    places: OrdMap<RequestId, (UserId, u64)>,
    #[serde(with = "super::records")]
    lines: OrdMap<UserId, UserQueue>,
    /// The sessions that count against a limit, including waiting ones.
    #[serde(with = "super::records")]
    limited: OrdMap<RequestId, UserId>,
}

/// The waiting opens of one user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UserQueue {
    /// The arrival of the first one, or a number from the same count that was drawn when the user was last served.
    turn: u64,
    length: u32,
}

impl From<Records> for Users {
    fn from(records: Records) -> Self {
        let turn = |(&(version, tenant, owner), line): (&UserId, &UserQueue)| {
            ((version, tenant, line.turn), owner)
        };
        Self {
            waiting: records.places.iter().map(|(id, at)| (*at, *id)).collect(),
            turns: records.lines.iter().map(turn).collect(),
            sessions: records.limited.iter().map(|(id, of)| (*of, *id)).collect(),
            records,
        }
    }
}

impl From<Users> for Records {
    fn from(users: Users) -> Self {
        users.records
    }
}

impl Users {
    pub(super) fn enqueue(&mut self, id: RequestId, user: UserId, arrival: u64) {
        self.records.places.insert(id, (user, arrival));
        self.waiting.insert((user, arrival), id);
        let line = self.records.lines.get(&user);
        let (turn, length) = line.map_or((arrival, 0), |line| (line.turn, line.length));
        self.put_line(user, turn, length + 1);
    }

    /// Removes an open from its user's line. `next_turn` is set if it was served, which moves the user behind the others.
    pub(super) fn dequeue(&mut self, id: RequestId, next_turn: Option<u64>) {
        let Some(place @ (user, _)) = self.records.places.remove(&id) else {
            return;
        };
        self.waiting.remove(&place);
        if let Some(&UserQueue { turn, length }) = self.records.lines.get(&user) {
            self.put_line(user, next_turn.unwrap_or(turn), length - 1);
        }
    }

    fn put_line(&mut self, user @ (version, tenant, owner): UserId, turn: u64, length: u32) {
        if let Some(before) = self.records.lines.remove(&user) {
            self.turns.remove(&(version, tenant, before.turn));
        }
        if length > 0 {
            self.records.lines.insert(user, UserQueue { turn, length });
            self.turns.insert((version, tenant, turn), owner);
        }
    }

    /// Counts a session against its user's limit.
    pub(super) fn count(&mut self, id: RequestId, user: UserId) {
        self.records.limited.insert(id, user);
        self.sessions.insert((user, id));
    }

    pub(super) fn is_limited(&self, id: RequestId) -> bool {
        self.records.limited.contains_key(&id)
    }

    /// Removes all records of a session that has ended.
    pub(super) fn remove(&mut self, id: RequestId) {
        self.dequeue(id, None);
        if let Some(user) = self.records.limited.remove(&id) {
            self.sessions.remove(&(user, id));
        }
    }

    /// The open to serve in the turn of a tenant, given its oldest one. An open without a user is served by its arrival.
    pub(super) fn next(&self, oldest: RequestId) -> RequestId {
        let next = || {
            let ((version, tenant, _), _) = *self.records.places.get(&oldest)?;
            let owner = self.owners(version, tenant).next()?;
            self.line((version, tenant, owner)).next()
        };
        next().unwrap_or(oldest)
    }

    /// The user of a waiting open, and the number of that user's opens before it, at most `most`.
    pub(super) fn position(&self, id: RequestId, most: usize) -> Option<(Owner, usize)> {
        let (user, _) = *self.records.places.get(&id)?;
        let before = self.line(user).take(most).take_while(|other| *other != id);
        Some((user.2, before.count()))
    }

    /// The users of a tenant that have waiting opens, in turn.
    pub(super) fn owners(
        &self,
        version: VersionId,
        tenant: TenantId,
    ) -> impl Iterator<Item = Owner> + '_ {
        let all = (version, tenant, 0)..=(version, tenant, u64::MAX);
        self.turns.range(all).map(|(_, owner)| *owner)
    }

    fn line(&self, user: UserId) -> impl DoubleEndedIterator<Item = RequestId> + '_ {
        let all = (user, 0)..=(user, u64::MAX);
        self.waiting.range(all).map(|(_, id)| *id)
    }

    /// The last open of the user who has the most, of these tenants, if that user has at least two more than `user`.
    fn displaced_by(&self, user: UserId, tenants: RangeInclusive<TenantId>) -> Option<RequestId> {
        let lines = &self.records.lines;
        let version = user.0;
        let own = lines.get(&user).map_or(0, |line| line.length);
        let all =
            (version, *tenants.start(), *OWNERS.start())..=(version, *tenants.end(), *OWNERS.end());
        let (longest, line) = lines.range(all).max_by_key(|(_, line)| line.length)?;
        self.line(*longest)
            .next_back()
            .filter(|_| line.length > own + 1)
    }

    /// Whether the indexes match the records, and each record has its session.
    pub(super) fn is_consistent(&self, state: &Directory) -> bool {
        let Records {
            places,
            lines,
            limited,
        } = &self.records;
        let waits = |(id, (_, arrival)): (&RequestId, &(UserId, u64))| {
            let waiting = state.sessions.get(id).and_then(|session| session.waiting());
            waiting.is_some_and(|waiting| waiting.arrival == *arrival)
        };
        let lengths: u32 = lines.values().map(|line| line.length).sum();
        *self == Self::from(self.records.clone())
            && (self.turns.len(), lengths as usize) == (lines.len(), places.len())
            && places.iter().all(waits)
            && limited.keys().all(|id| state.sessions.contains_key(id))
    }
}

impl Directory {
    /// The number of a user's sessions under a limit that are `counted`, including waiting ones. Preemptible ones never count.
    pub fn slots_of_user(
        &self,
        version: VersionId,
        tenant: TenantId,
        owner: Owner,
        counted: impl Fn(&Session) -> bool,
    ) -> u32 {
        let sessions = self.limited((version, tenant, owner));
        sessions
            .filter(|session| !session.is_takeable() && counted(session))
            .count() as u32
    }

    /// Whether a session would be ended for a new one of its user, at the per-user limit. It is not while its client
    /// is expected back: within a window that the client has requested, or that a node's drain or loss has started.
    pub fn yields_to_its_user(&self, session: &Session) -> bool {
        if session.is_takeable() {
            return true;
        }
        let Some(hold) = self
            .hold(session)
            .filter(|_| self.format >= SCHEDULER_FORMAT)
        else {
            return false;
        };
        if self.format < RESERVATION_FORMAT {
            return !session.window_asked;
        }
        let is_requested = session.window_asked && self.clock < hold.since.after(session.window());
        let is_interrupted =
            session.awaited != Clock(0) || self.clock < session.lost_until(&self.ended_boots);
        !is_requested && !is_interrupted
    }

    fn limited(&self, user: UserId) -> impl Iterator<Item = &Session> {
        let all = (user, RequestId(Uuid::nil()))..=(user, RequestId(Uuid::max()));
        let ids = self.users.sessions.range(all);
        ids.filter_map(|(_, id)| self.session(*id))
            .filter(|session| !self.indexes.has_dormant_worker(session))
    }
}

/// A session's place among those that yield to their user.
fn yielding_order(session: &Session, hold: Hold) -> (bool, Option<Precedence>, Clock, RequestId) {
    (
        !session.is_takeable(),
        session.precedence(),
        hold.since,
        session.id,
    )
}

impl Step<'_> {
    /// The sessions of a worker have not counted while it was dormant, so their users may now exceed the limit (C-QUE-2c).
    pub(super) fn limit_returned(&mut self, worker: WorkerId, limit: u32) {
        let Some(version) = self.state.worker(worker).map(|worker| worker.version) else {
            return;
        };
        let state = &*self.state;
        let mut returned = BTreeMap::<UserId, Vec<_>>::new();
        for session in state
            .sessions_of(worker)
            .filter(|session| !session.is_takeable() && state.yields_to_its_user(session))
        {
            if let Some((user, hold)) = state
                .users
                .records
                .limited
                .get(&session.id)
                .zip(state.hold(session))
            {
                returned
                    .entry(*user)
                    .or_default()
                    .push(yielding_order(session, hold));
            }
        }
        for ((version, tenant, owner), mut sessions) in returned {
            let excess = self
                .state
                .slots_of_user(version, tenant, owner, |_| true)
                .saturating_sub(limit);
            sessions.sort_unstable();
            for (.., id) in sessions.into_iter().take(excess as usize) {
                if let Some(settled) = self.settled_session(id) {
                    self.put_session(settled);
                }
                self.keep(id);
            }
        }
        self.serve(version);
    }

    pub(super) fn interrupt(&mut self, id: RequestId) -> Reply {
        if let Some(session) = self.state.session(id) {
            let until = self.awaited(session, self.now().after(session.window()));
            self.state.set_awaited(id, until);
        }
        Reply::Done
    }

    /// The `awaited` that keeps a session from yielding to its user before `until`. That deadline also causes an entry, which the
    /// user's waiting opens see.
    pub(super) fn awaited(&self, session: &Session, until: Clock) -> Clock {
        let before = Some(session.awaited)
            .filter(|time| *time != Clock(0))
            .unwrap_or(self.now());
        let is_limited =
            self.state.format >= RESERVATION_FORMAT && self.state.users.is_limited(session.id);
        if is_limited && before < until {
            until
        } else {
            session.awaited
        }
    }

    /// Whether a user may have one more session. Its sessions without a client count, because a resume never waits, so they
    /// are ended to make room, the preemptible ones first.
    pub(super) fn fits_limit(&mut self, user: UserId, limit: u32) -> bool {
        let mut held = 0;
        let mut preemptible = Vec::new();
        for session in self.state.limited(user) {
            match self
                .state
                .hold(session)
                .filter(|_| self.state.yields_to_its_user(session))
            {
                Some(hold) => preemptible.push(yielding_order(session, hold)),
                None => held += 1,
            }
        }
        let Some(kept) = (limit as usize).checked_sub(held + 1) else {
            return false;
        };
        preemptible.sort_unstable();
        preemptible.truncate(preemptible.len().saturating_sub(kept));
        for (.., id) in preemptible {
            // After the limit was lowered, the rest is left to the next open.
            if self.spend() {
                self.finish(id, EndReason::Preempted);
            }
        }
        true
    }

    /// Whether one more open may wait. In a full queue it displaces the last open of the user who has the most.
    pub(super) fn fits_queue(&mut self, session: &Session, user: Option<UserId>) -> bool {
        let version = session.version;
        let tenant = session.tenant;
        let tenants = if self.state.indexes.queued_by(version, tenant) >= QUEUE_TENANT_MAX {
            tenant..=tenant
        } else if self.state.queued(version) >= QUEUE_MAX {
            TenantId(Uuid::nil())..=TenantId(Uuid::max())
        } else {
            return true;
        };
        let users = &self.state.users;
        let displaced = user.and_then(|user| users.displaced_by(user, tenants));
        displaced
            .inspect(|id| self.finish(*id, EndReason::QueueFull))
            .is_some()
    }
}

impl Indexes {
    /// Moves the deadline of a session's `awaited`.
    pub(super) fn awaited_changed(&mut self, id: RequestId, before: Clock, after: Clock) {
        if before != after {
            let [before, after] = [before, after].map(|time| (time != Clock(0)).then_some(time));
            self.moved(Due::Awaited(id), before, after);
        }
    }
}
