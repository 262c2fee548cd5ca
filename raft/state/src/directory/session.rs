//! A session's record and states, and the commands that open, enter, leave and end it.
//!
//! ```text
//!            Open, no slot            slot frees              Leave of the last node
//!   (none) ───────────────▶ Queued ───────────────▶ Bound ─────────────────────────▶ Held
//!      │                      │                     ▲   ▲ ▲          Enter            │ │
//!      │ Open, slot free      │ Cancel, deadline,   │   │ └───────────────────────────┘ │
//!      ├──────────────────────┼─────────────────────┘   │                               │
//!      │ Open absorbed        │ owner lost              │ End, worker lost     window + margin,
//!      └──────────────────────┼──────────────────────── │ ──────────────▶ Held  preempted, End
//!                             ▼                         ▼                               ▼
//!                           Ended(reason): a tombstone for 60 s, then nothing
//! ```
//!
//! Queued has a second form, Next, for a tenant's first open after that tenant was served.
//!
//! From format 6 on, a session without connections is Left instead of Held. Its slot is protected for a while, and then
//! becomes preemptible (*takeable*). Unless it is preempted, the session then lives for [`KEPT`]. Bound has a second form,
//! BoundAgain, with the history that matters when the session is next left.
//!
//! A binding is written once, in the step to Bound or Held, and never changes. Entries of an ended boot epoch are ignored. They
//! are removed when the session is next touched or swept ([`Session::settled`]), and reads skip them
//! ([`Directory::hold`](super::Directory::hold)).

pub use super::command::Leaving;
use super::command::{Binding, Credential, EndReason, EnvelopeKey, Owner, Reply};
use super::names::Scoped;
use super::precedence::Precedence;
pub use super::precedence::{Class, ClientHistory};
use super::{EndedBoots, Found, Step};
use crate::format::{
    ACCESS_FORMAT, IDENTIFIED_FORMAT, ISOLATION_FORMAT, LEFT_FORMAT, RESERVATION_FORMAT,
    SPARED_NAMES_FORMAT, WHOLE_RECORDS_FORMAT,
};
use crate::machine::Clock;
use crate::maps::SortedMap;
use crate::record::record;
use pontoon_proto::id::{FunctionId, NodeBoot, NodeId, RequestId, TenantId, VersionId};
use serde::{Deserialize, Serialize};
use std::sync::Arc;
use std::time::Duration;

/// How much longer than its window a held session lives.
///
/// While a node's last quorum-confirmed heartbeat is younger than half of this, it serves a resume from its own replica, and
/// proposes the `Enter` concurrently. The other half lets that `Enter` commit, elections included, before a `Tick` may end the
/// session.
pub const ENTER_MARGIN: Duration = Duration::from_secs(5);

/// Minimum duration of a hold that began with the loss of a node.
///
/// The clients did not choose to leave: they need to notice (up to 5 s of keepalive) and to dial
/// another node (up to 5 s).
pub const LOST_HOLD_MIN: Duration = Duration::from_secs(10);

/// Time for which an ended or cancelled id is remembered, and the maximum age of an `Open`.
///
/// One value serves both, so that the tombstone of a cancel exists for as long as its `Open` could still be applied.
pub const TOMBSTONE: Duration = Duration::from_secs(60);

/// How long a session can still be resumed after its window, if no open needs its slot.
pub const KEPT: Duration = Duration::from_secs(600);

/// Minimum protection of the slot after each leave, once a session has been resumed. Its client evidently uses several
/// connections in sequence.
pub const RETURNS_WITHIN: Duration = Duration::from_secs(5);

record! {
    /// A live session, or one that waits for its slot.
    pub struct Session: SessionField {
        /// Its public id.
        id: RequestId,
        /// The caller's tenant.
        tenant: TenantId,
        /// The function called.
        function: FunctionId,
        /// The function's version.
        version: VersionId,
        /// The state clock at which its `Open` was applied.
        opened: Clock,
        /// The reconnect window: how long it is held without connections, in milliseconds. The largest that was requested.
        window_ms: u64,
        /// A client requested the window, so the session is not preempted within it.
        window_asked: bool,
        /// It was opened by an absorbed call: never preempted.
        absorbed: bool,
        /// Its lifecycle state.
        state: State,
        /// The latest report of each node, in node order. Entries stay after a leave, so that older messages of the same boot epoch
        /// are recognized. Those of ended epochs are ignored.
        entries: Box<[Entry]>,
    } optional {
        /// Set if it is private: the only caller that may resume or end it.
        owner: Option<Owner> => Owner(ACCESS_FORMAT),
        /// The subject of the session token that has opened it. Rare fields are pointers, to keep the record small.
        opened_by: Option<Arc<Owner>> => OpenedBy(ACCESS_FORMAT),
        /// The credential that has opened it.
        credential: Option<Credential> => Credential(ACCESS_FORMAT),
        /// Its name, with its owner if that has names of its own.
        name: Option<Arc<Scoped>> => Name(ACCESS_FORMAT),
        /// The key that signs the application's ids, if it is private and has a session header.
        envelope_key: Option<Arc<EnvelopeKey>> => EnvelopeKey(ISOLATION_FORMAT),
        /// The time until which it does not yield to its user's other clients, under a per-user limit; 0 for none.
        awaited: Clock => Awaited(RESERVATION_FORMAT),
        /// Its [serial](super::saves::StateId); 0 unless its version has `--saved`.
        serial: u64 => Serial(WHOLE_RECORDS_FORMAT),
        /// Its sidecar has reported the restore of its state.
        is_restored: bool => IsRestored(WHOLE_RECORDS_FORMAT),
        /// It ends this long after `opened`, in milliseconds; 0 for no limit. The time in the queue is added when it gets its slot.
        max_age_ms: u64 => MaxAgeMs(WHOLE_RECORDS_FORMAT),
        /// The time of its open in seconds since 1970, for display; 0 if unknown. The directory's clock misses quiet periods.
        opened_unix: u64 => OpenedUnix(WHOLE_RECORDS_FORMAT),
    }
}

/// A session's lifecycle state; see the module's diagram.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum State {
    /// It waits for a slot.
    Queued(Waiting),
    /// It has a worker, and a connection at some node.
    Bound(Binding),
    /// It has a worker and no connection.
    Held(Binding, Hold),
    /// It waits for a slot as the first open of a tenant that was served before. The number is the tenant's turn, from the same
    /// counter as [`Waiting::arrival`]. Only from format 3 on.
    Next(Waiting, u64),
    /// Like `Bound`, with history that matters when it is left. Only from format 6 on.
    BoundAgain(Binding, ReconnectHistory),
    /// It has a worker and no connection. Only from format 6 on.
    Left(Binding, Left),
}

/// The history that determines how long a session's slot is protected when it is left.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReconnectHistory {
    /// The evidence that its client returns to it.
    pub client: ClientHistory,
    /// The end of the window that a broken connection started. The slot is protected until then, regardless of later leaves.
    pub safe: Clock,
}

/// A session without connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Left {
    /// The time at which the last connection ended.
    pub since: Clock,
    /// Whether a waiting open may preempt it.
    pub takeable: bool,
    /// The time at which a protected session becomes takeable, or a takeable one ends.
    pub until: Clock,
    /// Its place in the order of preemption.
    pub class: Class,
}

/// A queued open.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Waiting {
    /// The entry node. The open is dropped when this boot epoch ends.
    pub at: NodeBoot,
    /// The sequence of the first `Enter`.
    pub seq: u64,
    /// Its position among its tenant's opens: lower is earlier.
    pub arrival: u64,
    /// The time at which it times out.
    pub deadline: Clock,
}

/// The period in which a session without connections waits for a client to resume it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hold {
    /// The start of the hold.
    pub since: Clock,
    /// The end of the window. The session lives [`ENTER_MARGIN`] longer, for `Enter`s in flight.
    pub until: Clock,
    /// The last connection closed cleanly, so that the slot may be taken early.
    pub clean: bool,
}

impl Hold {
    /// The time at which the session ends unless it is resumed.
    pub fn ends(&self) -> Clock {
        self.until.after(ENTER_MARGIN)
    }
}

/// One node's latest report on its connections in a session; 24 bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The node.
    pub node: NodeId,
    /// Its boot epoch.
    pub boot: u64,
    /// The newest sequence number seen from it.
    pub seq: u64,
    /// Whether it has a connection in the session.
    pub inside: bool,
}

impl Entry {
    /// The node and boot epoch that made this report.
    pub fn at(&self) -> NodeBoot {
        NodeBoot {
            node: self.node,
            boot: self.boot,
        }
    }
}

impl Session {
    /// Its worker and slot; `None` while it is queued.
    pub fn binding(&self) -> Option<Binding> {
        match self.state {
            State::Queued(_) | State::Next(..) => None,
            State::Bound(binding)
            | State::Held(binding, _)
            | State::BoundAgain(binding, _)
            | State::Left(binding, _) => Some(binding),
        }
    }

    /// Whether its record shows a connection at some node. Ended boot epochs still count here.
    pub(super) fn is_entered(&self) -> bool {
        matches!(self.state, State::Bound(_) | State::BoundAgain(..))
    }

    /// The time at which it reaches its maximum age.
    pub(super) fn too_old_at(&self) -> Option<Clock> {
        (self.max_age_ms > 0 && self.binding().is_some())
            .then(|| self.opened.after(Duration::from_millis(self.max_age_ms)))
    }

    /// Whether it is preemptible, so that its slot counts as free.
    pub fn is_takeable(&self) -> bool {
        matches!(&self.state, State::Left(_, left) if left.takeable)
    }

    /// Its queue state; `None` once it has a worker.
    pub fn waiting(&self) -> Option<&Waiting> {
        match &self.state {
            State::Queued(waiting) | State::Next(waiting, _) => Some(waiting),
            _ => None,
        }
    }

    /// Its tenant's turn, if this open stores it.
    pub(super) fn turn(&self) -> Option<u64> {
        match &self.state {
            State::Next(_, turn) => Some(*turn),
            _ => None,
        }
    }

    /// The reply to an `Open` or `Enter` for it.
    pub(super) fn answer(&self) -> Reply {
        self.binding().map_or(Reply::Queued, Reply::Bound)
    }

    /// Whether a hold after a clean close may be preempted: the session was not absorbed, and no client requested a window.
    fn yields(&self) -> bool {
        !self.absorbed && !self.window_asked
    }

    /// Its position in the preemption order; `None` if it is not preemptible.
    pub(super) fn precedence(&self) -> Option<Precedence> {
        match &self.state {
            State::Left(_, left) if left.takeable => {
                Some(Precedence::takeable(left.class, left.since))
            }
            State::Held(_, hold) if hold.clean && self.yields() => {
                Some(Precedence::held(hold.since))
            }
            _ => None,
        }
    }

    pub(super) fn window(&self) -> Duration {
        Duration::from_millis(self.window_ms)
    }

    /// How long its slot is protected after a clean close.
    pub(super) fn safe_for(&self, client: ClientHistory, protect: Duration) -> Duration {
        if !self.yields() {
            self.window()
        } else if client == ClientHistory::Resumed {
            protect.max(RETURNS_WITHIN)
        } else {
            protect
        }
    }

    /// The history to keep when it is entered again.
    pub(super) fn past(&self) -> ReconnectHistory {
        let returned = |safe| ReconnectHistory {
            client: ClientHistory::Resumed,
            safe,
        };
        match &self.state {
            State::BoundAgain(_, past) => *past,
            State::Left(_, left) if !left.takeable => returned(left.until),
            State::Held(_, hold) if !hold.clean => returned(hold.ends()),
            State::Left(..) | State::Held(..) => returned(Clock::default()),
            State::Bound(_) | State::Queued(_) | State::Next(..) => ReconnectHistory::default(),
        }
    }

    /// The hold that begins at `since` when the last connection has gone.
    fn held(&self, since: Clock, end: HoldCause) -> Hold {
        let window = Duration::from_millis(self.window_ms);
        let (least, clean) = match end {
            HoldCause::Clean => (Duration::ZERO, true),
            HoldCause::Unclean => (Duration::ZERO, false),
            HoldCause::NodeLost => (LOST_HOLD_MIN, false),
        };
        Hold {
            since,
            until: since.after(window.max(least)),
            clean,
        }
    }

    /// The hold that began when the last boot epoch in which it was entered ended. `None` if an entry is still valid, or the
    /// session is not bound.
    pub(super) fn lost_hold(
        &self,
        ended_boots: &SortedMap<NodeId, EndedBoots>,
        protect: Duration,
    ) -> Option<Hold> {
        if !self.is_entered() {
            return None;
        }
        let mut since = Clock::default();
        for entry in self.entries.iter().filter(|entry| entry.inside) {
            let boots = ended_boots
                .get(&entry.node)
                .filter(|boots| boots.ended(entry.at()))?;
            since = since.max(boots.ended_at);
        }
        let hold = self.held(since, HoldCause::NodeLost);
        Some(Hold {
            until: hold.until.max(self.past().safe).max(since.after(protect)),
            ..hold
        })
    }

    /// A copy of the session without the entries of ended boot epochs; `None` if it has no such entry.
    fn settled(
        &self,
        ended_boots: &SortedMap<NodeId, EndedBoots>,
        format: u16,
        protect: Duration,
    ) -> Option<Session> {
        let over = |at: NodeBoot| {
            ended_boots
                .get(&at.node)
                .is_some_and(|boots| boots.ended(at))
        };
        if !self.entries.iter().any(|entry| over(entry.at())) {
            return None;
        }
        let mut next = self.clone();
        let hold = self.lost_hold(ended_boots, protect);
        if let (Some(binding), true) = (self.binding(), self.is_entered()) {
            next.state = match hold {
                Some(hold) if format < LEFT_FORMAT => State::Held(binding, hold),
                Some(hold) => {
                    let left = Left {
                        since: hold.since,
                        takeable: false,
                        until: hold.until,
                        class: self.past().client.class(),
                    };
                    State::Left(binding, left)
                }
                None if format < LEFT_FORMAT => self.state.clone(),
                None => self
                    .past()
                    .broke(self.lost_until(ended_boots))
                    .entered(binding),
            };
        }
        next.entries = self
            .entries
            .iter()
            .filter(|entry| !over(entry.at()))
            .copied()
            .collect();
        Some(next)
    }

    /// The end of the window that began with the loss of a node at which it was entered.
    pub(super) fn lost_until(&self, ended_boots: &SortedMap<NodeId, EndedBoots>) -> Clock {
        let inside = self.entries.iter().filter(|entry| entry.inside);
        let lost = inside.filter_map(|entry| {
            let boots = ended_boots
                .get(&entry.node)
                .filter(|boots| boots.ended(entry.at()))?;
            Some(self.held(boots.ended_at, HoldCause::NodeLost).until)
        });
        lost.max().unwrap_or_default()
    }

    /// The state of the session if its last connection ends at `now`.
    fn left(&self, now: Clock, past: ReconnectHistory, protect: Duration) -> Left {
        let safe = now.after(self.safe_for(past.client, protect));
        let until = safe.max(past.safe);
        let takeable = until <= now;
        Left {
            since: now,
            takeable,
            until: if takeable { now.after(KEPT) } else { until },
            class: past.client.class(),
        }
    }

    /// Records a node's report. Returns false if it is a duplicate or outdated.
    fn note(&mut self, at: NodeBoot, seq: u64, inside: bool) -> bool {
        let entry = Entry {
            node: at.node,
            boot: at.boot,
            seq,
            inside,
        };
        match self
            .entries
            .binary_search_by_key(&at.node, |known| known.node)
        {
            Ok(place) if self.entries[place].seq >= seq => false,
            Ok(place) => {
                self.entries[place] = entry;
                true
            }
            Err(place) => {
                let (before, after) = self.entries.split_at(place);
                self.entries = [before, &[entry], after].concat().into();
                true
            }
        }
    }

    /// The session once it is bound to a slot, from the queue or directly by its `Open`.
    pub(super) fn bound(
        mut self,
        binding: Binding,
        at: NodeBoot,
        seq: u64,
        now: Clock,
        protect: Duration,
    ) -> Session {
        self.note(at, seq, !self.absorbed);
        if self.max_age_ms > 0 {
            self.max_age_ms += now.since(self.opened).as_millis() as u64;
        }
        self.state = if self.absorbed {
            let hold = self.held(now, HoldCause::Unclean);
            let until = hold.until.max(now.after(protect));
            State::Held(binding, Hold { until, ..hold })
        } else {
            State::Bound(binding)
        };
        self
    }
}

impl ReconnectHistory {
    /// Adds a broken connection whose window ends at `until`.
    fn broke(self, until: Clock) -> ReconnectHistory {
        ReconnectHistory {
            safe: self.safe.max(until),
            ..self
        }
    }

    /// The state of an entered session with this past.
    fn entered(self, binding: Binding) -> State {
        if self == ReconnectHistory::default() {
            State::Bound(binding)
        } else {
            State::BoundAgain(binding, self)
        }
    }
}

/// How a hold began.
enum HoldCause {
    /// GOAWAY NO_ERROR, FIN with no open stream, our own idle GOAWAY.
    Clean,
    /// Any other close, or no connection yet.
    Unclean,
    /// The node was lost.
    NodeLost,
}

impl Step<'_> {
    /// Cancels an open: ends the session that it may have created, and leaves a tombstone so that no late copy revives it.
    pub(super) fn cancel(&mut self, id: RequestId) -> Reply {
        match self.state.find(id) {
            // Other callers may have found it by its name.
            Found::Live(session) if session.binding().is_some() && session.name.is_some() => {}
            Found::Live(session) => {
                let version = session.version;
                self.finish(id, EndReason::Cancelled);
                self.serve(version);
            }
            Found::Ended(_) => {}
            Found::Unknown => self.write_tombstone(id, EndReason::Cancelled, None),
        }
        Reply::Done
    }

    /// Records that a node has a connection in the session again.
    pub(super) fn enter(
        &mut self,
        id: RequestId,
        at: NodeBoot,
        seq: u64,
        window_ms: Option<u64>,
    ) -> Reply {
        let mut session = match self.present(id, at) {
            Ok(session) => session,
            Err(reply) => return reply,
        };
        let Some(binding) = session.binding() else {
            return Reply::Queued;
        };
        let carried = session
            .entries
            .iter()
            .any(|one| one.inside && one.at() == at);
        let mut past = session.past();
        if session.note(at, seq, true) {
            if !carried {
                past.client = ClientHistory::Resumed;
                session.awaited = Clock::default();
            }
            session.state = if self.state.format < LEFT_FORMAT {
                State::Bound(binding)
            } else {
                past.entered(binding)
            };
            if let Some(window_ms) = window_ms {
                // A window that a client requests replaces the version's.
                let asked = session.window_asked || self.state.format < LEFT_FORMAT;
                let before = if asked { session.window_ms } else { 0 };
                session.window_ms = before.max(window_ms);
                session.window_asked = true;
            }
            self.put_session(session);
        }
        Reply::Bound(binding)
    }

    /// Records that a node has no more connections in the session.
    pub(super) fn leave(&mut self, id: RequestId, at: NodeBoot, seq: u64, clean: bool) -> Reply {
        let mut session = match self.present(id, at) {
            Ok(session) => session,
            Err(reply) => return reply,
        };
        let Some(binding) = session.binding() else {
            return Reply::Done;
        };
        if session.note(at, seq, false) {
            let entered = session.entries.iter().any(|entry| entry.inside);
            if session.is_entered() && !entered {
                let cause = if clean {
                    HoldCause::Clean
                } else {
                    HoldCause::Unclean
                };
                session.state = State::Held(binding, session.held(self.now(), cause));
            }
            self.put_session(session);
        }
        Reply::Done
    }

    /// Like `leave`, from format 6 on. How the client left decides how long the slot is protected. A waiting open gets
    /// an unprotected slot immediately.
    pub(super) fn depart(
        &mut self,
        id: RequestId,
        at: NodeBoot,
        seq: u64,
        leaving: Leaving,
    ) -> Reply {
        let mut session = match self.present(id, at) {
            Ok(session) => session,
            Err(reply) => return reply,
        };
        let Some(binding) = session.binding() else {
            return Reply::Done;
        };
        if !session.note(at, seq, false) {
            return Reply::Done;
        }
        if session.is_entered() {
            let now = self.now();
            let mut past = session.past();
            if leaving.returned {
                past.client = ClientHistory::Resumed;
            }
            if let Some(ago) = leaving.broken_ms {
                let window = session.window_ms.saturating_sub(ago);
                past = past.broke(now.after(Duration::from_millis(window)));
            }
            session.state = if session.entries.iter().any(|entry| entry.inside) {
                past.entered(binding)
            } else {
                let protect = Duration::from_millis(leaving.protect_ms);
                if self.state.format >= RESERVATION_FORMAT {
                    past.safe = past.safe.max(now.after(protect));
                }
                if session.window_asked {
                    session.awaited = self.awaited(&session, now.after(session.window()));
                }
                State::Left(
                    binding,
                    self.classified(id, session.left(now, past, protect)),
                )
            };
        }
        let version = session.version;
        let takeable = session.is_takeable();
        self.put_session(session);
        if takeable {
            self.serve(version);
        }
        Reply::Done
    }

    /// Records that a client has sent the session's id. The command may arrive after that client has left.
    pub(super) fn identify(&mut self, id: RequestId) -> Reply {
        let known = self.state.session(id);
        let Some(session) = known.filter(|_| self.state.format >= IDENTIFIED_FORMAT) else {
            return Reply::Done;
        };
        let past = session.past();
        let state = match session.state {
            State::Bound(binding) | State::BoundAgain(binding, _)
                if past.client == ClientHistory::Unknown =>
            {
                let client = ClientHistory::Identified;
                ReconnectHistory { client, ..past }.entered(binding)
            }
            State::Left(binding, left) if left.class == Class::Unresumed => {
                let class = Class::Resumed;
                State::Left(binding, Left { class, ..left })
            }
            _ => return Reply::Done,
        };
        let session = Session {
            state,
            ..Session::clone(session)
        };
        self.put_session(session);
        Reply::Done
    }

    /// Handles the deadline of a left session. A protected one becomes takeable, unless its worker is draining permanently.
    /// Returns false if the session must end.
    pub(super) fn keep(&mut self, id: RequestId) -> bool {
        let Some(session) = self.state.sessions.get(&id) else {
            return false;
        };
        let (since, class) = match &session.state {
            State::Left(_, left) if !left.takeable => (left.since, left.class),
            State::Held(_, hold) => (hold.since, Class::Unresumed),
            _ => return false,
        };
        let Some(binding) = session.binding() else {
            return false;
        };
        let leaves = self.state.indexes.is_leaving(binding.worker);
        if self.state.format < LEFT_FORMAT || leaves {
            return false;
        }
        let left = Left {
            since,
            takeable: true,
            until: self.now().after(KEPT),
            class,
        };
        let session = Session {
            state: State::Left(binding, self.classified(id, left)),
            ..Session::clone(session)
        };
        self.put_session(session);
        true
    }

    /// Puts a named session in its class.
    fn classified(&self, id: RequestId, mut left: Left) -> Left {
        if self.state.format >= SPARED_NAMES_FORMAT && self.state.name_of(id).is_some() {
            left.class = Class::Named;
        }
        left
    }

    /// Ends a session and serves the queue.
    pub(super) fn end(&mut self, id: RequestId, reason: EndReason) -> Reply {
        let (version, binding) = match self.state.find(id) {
            Found::Live(session) => (session.version, session.binding()),
            Found::Ended(reason) => return Reply::Ended(reason),
            Found::Unknown => return Reply::NotFound,
        };
        self.finish(id, reason);
        if let (EndReason::NoLink, Some(binding)) = (reason, binding) {
            self.link_failed(binding.worker);
        }
        self.serve(version);
        Reply::Done
    }

    /// A settled copy of the live session, for a command from boot epoch `at`. The error is the reply.
    fn present(&mut self, id: RequestId, at: NodeBoot) -> Result<Session, Reply> {
        match self.state.find(id) {
            Found::Ended(reason) => return Err(Reply::Ended(reason)),
            Found::Unknown => return Err(Reply::NotFound),
            Found::Live(_) => {}
        }
        if self.state.boot_over(at) {
            return Err(Reply::Stale);
        }
        self.retire_before(at);
        // This boot epoch may have ended the one in which the open was queued.
        let session = match self.state.find(id) {
            Found::Live(session) => Session::clone(session),
            Found::Ended(reason) => return Err(Reply::Ended(reason)),
            Found::Unknown => return Err(Reply::NotFound),
        };
        Ok(self.settled_session(id).unwrap_or(session))
    }

    /// A copy of a session without the entries of ended boot epochs, whose clients are awaited from now on; `None` if it has no such
    /// entry.
    pub(super) fn settled_session(&mut self, id: RequestId) -> Option<Session> {
        let state = &*self.state;
        let session = state.sessions.get(&id)?;
        let mut settled = session.settled(
            &state.ended_boots,
            state.format,
            state.protection_of(session),
        )?;
        // The caller may not store the copy.
        settled.awaited = self.awaited(session, session.lost_until(&state.ended_boots));
        self.state.set_awaited(id, settled.awaited);
        Some(settled)
    }
}
