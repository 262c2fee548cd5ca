//! Opens a session: applies its name, owner and placement, finds a session that it may share, and binds or queues it.

use super::command::{Effect, Open, OpenOptions, RankedOpen, Ranking, Reply, User, UserId};
use super::session::{Session, State, TOMBSTONE, Waiting};
use super::{Found, SESSIONS_MAX, Step};
use crate::format::SCHEDULER_FORMAT;
use crate::machine::Clock;
use pontoon_proto::id::{NodeBoot, WorkerId};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

/// The arguments of an `Open`; the fields are those of the command.
struct Opening {
    session: Session,
    at: NodeBoot,
    seq: u64,
    asked: Clock,
    wait: Duration,
    user: Option<User>,
}

/// The workers that an open may be bound to.
struct Targets {
    avoided: BTreeSet<WorkerId>,
    ranking: Ranking,
    trial: Option<WorkerId>,
    keeps_named: bool,
}

impl Step<'_> {
    pub(super) fn open_with(&mut self, ranked: RankedOpen) -> Reply {
        let RankedOpen {
            open,
            options,
            ranking,
            trial,
            keeps_named,
            serial,
            max_age_ms,
            opened_unix,
        } = ranked;
        let OpenOptions {
            pack,
            avoid,
            share,
            name,
            owner,
            opened_by,
            credential,
            envelope_key,
            user,
        } = options;
        let id = open.id;
        let name = match name.map(|claim| self.claim_name(id, claim)) {
            Some(Err(reply)) => return reply,
            Some(Ok(new)) => new,
            None => None,
        };
        let shared =
            share.and_then(|versions| self.state.alike(id, open.tenant, open.function, &versions));
        if let Some(other) = shared {
            return Reply::Shared(other.id);
        }
        self.packs = pack;
        let mut opening = self.opening(open, user);
        opening.session.serial = serial.map_or(0, |source| self.serial(source));
        opening.session.max_age_ms = max_age_ms;
        opening.session.opened_unix = opened_unix;
        let reply = self.open(
            opening,
            &Targets {
                avoided: avoid,
                ranking,
                trial,
                keeps_named,
            },
        );
        self.packs = false;

        // A retry of the open changes nothing.
        if let Some(session) = self.state.sessions.get_mut(&id).map(Arc::make_mut) {
            session.owner = session.owner.or(owner);
            session.opened_by = session.opened_by.take().or(opened_by.map(Arc::new));
            session.credential = session.credential.take().or(credential);
            session.envelope_key = session.envelope_key.take().or(envelope_key.map(Arc::new));
        }
        if let Some(name) = name.filter(|_| self.state.session(id).is_some()) {
            self.set_name(id, name);
        }
        reply
    }

    /// Opens a session, or repeats the reply to an earlier copy of the same `Open`.
    fn open(&mut self, opening: Opening, targets: &Targets) -> Reply {
        let Opening {
            session,
            at,
            seq,
            asked,
            wait,
            user,
        } = opening;
        let id = session.id;
        let version = session.version;
        match self.state.find(id) {
            Found::Live(session) => return session.answer(),
            Found::Ended(reason) => return Reply::Ended(reason),
            Found::Unknown => {}
        }
        let foreign = id.region() != Some(self.state.region);
        if foreign || self.now().since(asked) >= TOMBSTONE || self.state.boot_over(at) {
            return Reply::Stale;
        }
        self.retire_before(at);
        if self.state.sessions.len() >= SESSIONS_MAX && !self.end_any_dormant() {
            return Reply::QueueFull;
        }
        let ranking = &targets.ranking;
        self.rank(version, at.node, ranking);
        // Queued opens come first, even if slots have only just become free.
        self.serve(version);
        let limit = user.and_then(|user| user.limit);
        let user = user.map(|user| (version, session.tenant, user.owner));
        let limited = user.zip(limit);
        if limited.is_some_and(|(user, limit)| !self.fits_limit(user, limit)) {
            return Reply::InUse;
        }
        // Any slot that is left now is one that the queue can't use, or the user's own.
        let may_overtake = self.state.format >= SCHEDULER_FORMAT && self.touches > 0;
        if (self.state.queued(version) == 0 || may_overtake)
            && let Some(worker) = self.place(&session, targets)
        {
            self.announce(&session, at, limited.map(|(user, _)| user));
            return Reply::Bound(self.bind(session, worker, at, seq));
        }
        if wait.is_zero() {
            return Reply::NoSlot;
        }
        if !self.fits_queue(&session, user) {
            return Reply::QueueFull;
        }
        self.announce(&session, at, limited.map(|(user, _)| user));
        self.enqueue(session, at, seq, wait);
        self.rank(version, at.node, ranking);
        if let Some(user) = user {
            self.state.users.enqueue(id, user, self.state.arrivals);
        }
        self.serve(version);
        match self.state.find(id) {
            Found::Live(session) => session.answer(),
            Found::Ended(reason) => Reply::Ended(reason),
            Found::Unknown => Reply::NotFound,
        }
    }

    /// Finds a slot for an open that does not wait.
    fn place(&mut self, session: &Session, targets: &Targets) -> Option<WorkerId> {
        let Targets {
            avoided,
            ranking,
            trial,
            keeps_named,
        } = targets;
        self.keeps_named = *keeps_named;
        let worker = trial
            .and_then(|worker| self.make_room_for_trial(session.version, worker, ranking))
            .or_else(|| self.make_room_ranked(session.version, session.tenant, avoided, ranking));
        self.keeps_named = false;
        worker
    }

    /// Counts a new session against the rate limits of other nodes, and against its user's limit if there is one.
    fn announce(&mut self, session: &Session, at: NodeBoot, limited: Option<UserId>) {
        if let Some(user) = limited {
            self.state.users.count(session.id, user);
        }
        self.effects.push(Effect::Opened {
            id: session.id,
            tenant: session.tenant,
            version: session.version,
            at,
        });
    }

    fn opening(&self, open: Open, user: Option<User>) -> Opening {
        let at = open.at;
        let seq = open.seq;
        let Open {
            id,
            tenant,
            function,
            version,
            window_ms,
            window_asked,
            absorbed,
            ..
        } = open;
        // Overwritten by the step that stores it.
        let state = State::Queued(Waiting {
            at,
            seq,
            arrival: 0,
            deadline: Clock(0),
        });
        let session = Session::of((
            id,
            tenant,
            function,
            version,
            self.now(),
            window_ms,
            window_asked,
            absorbed,
            state,
            Box::default(),
        ));
        Opening {
            session,
            at,
            seq,
            asked: open.asked,
            user,
            wait: Duration::from_millis(open.wait_ms),
        }
    }
}
