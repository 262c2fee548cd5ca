//! The state machine of the session that all calls share (C-LOC-1, C-LOC-2). Pure: [`Machine::step`] takes an event and the time, and
//! returns the actions that [`super`] executes.
//!
//! ```text
//!             Call                Opened
//!   Closed ─────────▶ Opening ─────────────▶ Open
//!     ▲                │   │                 │ ▲
//!     │  failed, or no │   │ no sessions     │ │ Served in a session
//!     │  call is left  │   └──▶ Stateless ───┼─┘
//!     ├────────────────┘                     │
//!     └──────────── lost or Deleted ─────────┘
//! ```

use crate::failure::Failure;
use http::HeaderValue;
use pontoon_proto::id::RequestId;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::time::Instant;

/// The time that a node may take to end a session after its client has deleted it. Until then, its name still finds it.
const DELETED_WITHIN: Duration = Duration::from_secs(2);

/// The number of a call that needs a session.
pub(super) type CallId = u64;

/// A session, as a node has confirmed it.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Found {
    pub(super) id: RequestId,
    /// A name or the credential selects it, so other clients may use it.
    pub(super) is_shared: bool,
    /// The credential of the request.
    pub(super) by: HeaderValue,
}

#[derive(Clone, Debug)]
pub(super) enum Event {
    /// A call needs a session. Its local connection last used this one.
    Call(CallId, Option<RequestId>),
    Cancelled(CallId),
    /// An open has waited for another interval.
    StillOpening,
    /// The result of an open; `None` if the function has no sessions.
    Opened(Result<Option<Found>, Failure>),
    /// A call without a session has run in this one.
    Served(Found),
    Resumed(Found),
    /// A resume with this credential has not found the session.
    NotFound(RequestId, HeaderValue),
    /// A call has got a node's error for this session.
    LossReported(RequestId),
    /// A client has ended the session itself.
    Deleted(RequestId),
    Exit,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Action {
    /// A call may be sent, in this session if it needs one.
    Admit(CallId, Result<Option<RequestId>, Failure>),
    Open,
    /// Opens after a moment.
    OpenAgain,
    /// Cancels the open, which leaves its queue.
    CancelOpen,
    /// Prints the id of a new session, and resumes it.
    Announce(RequestId),
    /// Logs a loss, with the time since the last resume.
    Lose(RequestId, Duration),
    End(RequestId),
}

#[derive(Debug)]
enum State {
    /// The next call opens a session.
    Closed,
    /// An open is in flight, and these calls wait for it. Only one that takes long is cancelled without them, because a
    /// cancel that crosses its response leaves a session with an unknown id.
    Opening(BTreeSet<CallId>),
    /// It was last confirmed at this time.
    Open(Found, Instant),
    Stateless,
    Exiting,
}

#[derive(Debug)]
pub(super) struct Machine {
    state: State,
    /// How long a new credential may fail to find the session. It may be another user's, and in the file by mistake.
    window: Duration,
    /// The sessions that were lost: 16 bytes for each. A local connection may report its own at any later time.
    lost: BTreeSet<RequestId>,
    /// The last of them, until any call has got its error.
    unreported: Option<RequestId>,
    deleted: Option<(RequestId, Instant)>,
}

impl Machine {
    pub(super) fn new(window: Duration) -> Self {
        Self {
            state: State::Closed,
            window,
            lost: BTreeSet::new(),
            unreported: None,
            deleted: None,
        }
    }

    /// The session to keep.
    pub(super) fn session(&self) -> Option<RequestId> {
        match &self.state {
            State::Open(found, _) => Some(found.id),
            _ => None,
        }
    }

    pub(super) fn is_lost(&self, id: RequestId) -> bool {
        self.lost.contains(&id)
    }

    pub(super) fn step(&mut self, event: Event, now: Instant) -> Vec<Action> {
        let state = std::mem::replace(&mut self.state, State::Exiting);
        let mut actions = Vec::new();
        self.state = self.next(state, event, now, &mut actions);
        actions
    }

    fn next(
        &mut self,
        state: State,
        event: Event,
        now: Instant,
        actions: &mut Vec<Action>,
    ) -> State {
        match (state, event) {
            (state, Event::Call(call, used)) => self.call(state, call, used, actions),
            (State::Opening(mut calls), Event::Cancelled(call)) => {
                calls.remove(&call);
                State::Opening(calls)
            }
            (State::Opening(calls), Event::StillOpening) if calls.is_empty() => {
                actions.push(Action::CancelOpen);
                State::Closed
            }
            (State::Opening(calls), Event::Opened(result)) => {
                self.opened(calls, result, now, actions)
            }
            (State::Closed, Event::Opened(Ok(None))) => State::Stateless,
            (State::Open(found, _), Event::Exit) => {
                actions.extend(end(&found));
                State::Exiting
            }
            (_, Event::Exit) => State::Exiting,
            (State::Stateless, Event::Served(found)) => open(found, now, actions),
            (State::Open(found, _), Event::Resumed(resumed)) if resumed.id == found.id => {
                let is_shared = found.is_shared || resumed.is_shared;
                State::Open(
                    Found {
                        is_shared,
                        ..resumed
                    },
                    now,
                )
            }
            (State::Open(found, at), Event::NotFound(id, by))
                if id == found.id && (by == found.by || now - at >= self.window) =>
            {
                self.lose(id, now - at, actions);
                self.unreported = Some(id);
                State::Closed
            }
            (state, Event::LossReported(id)) => {
                self.unreported.take_if(|unreported| *unreported == id);
                state
            }
            (State::Open(found, _), Event::Deleted(id)) if id == found.id => {
                self.deleted = Some((id, now));
                State::Closed
            }
            (state, _) => state,
        }
    }

    fn call(
        &mut self,
        mut state: State,
        call: CallId,
        used: Option<RequestId>,
        actions: &mut Vec<Action>,
    ) -> State {
        if self.unreported.take().is_some() || used.is_some_and(|id| self.is_lost(id)) {
            actions.push(Action::Admit(call, Err(Failure::session_lost())));
            return state;
        }
        match &mut state {
            State::Closed => {
                actions.push(Action::Open);
                return State::Opening([call].into());
            }
            State::Opening(calls) => calls.extend([call]),
            State::Open(found, _) => actions.push(Action::Admit(call, Ok(Some(found.id)))),
            State::Stateless => actions.push(Action::Admit(call, Ok(None))),
            State::Exiting => actions.push(Action::Admit(
                call,
                Err(Failure::unreachable("it is exiting")),
            )),
        }
        state
    }

    fn opened(
        &self,
        calls: BTreeSet<CallId>,
        result: Result<Option<Found>, Failure>,
        now: Instant,
        actions: &mut Vec<Action>,
    ) -> State {
        let is_ending = |id| {
            self.deleted
                .is_some_and(|(deleted, at)| deleted == id && now - at < DELETED_WITHIN)
        };
        let (state, admission) = match result {
            Ok(Some(found)) if calls.is_empty() => {
                actions.extend(end(&found));
                return State::Closed;
            }
            Ok(Some(found)) if is_ending(found.id) => {
                actions.push(Action::OpenAgain);
                return State::Opening(calls);
            }
            Ok(Some(found)) => (open(found.clone(), now, actions), Ok(Some(found.id))),
            Ok(None) => (State::Stateless, Ok(None)),
            Err(failure) => (State::Closed, Err(failure)),
        };
        actions.extend(
            calls
                .into_iter()
                .map(|call| Action::Admit(call, admission.clone())),
        );
        state
    }

    fn lose(&mut self, id: RequestId, gap: Duration, actions: &mut Vec<Action>) {
        self.lost.insert(id);
        actions.push(Action::Lose(id, gap));
    }
}

fn open(found: Found, now: Instant, actions: &mut Vec<Action>) -> State {
    actions.push(Action::Announce(found.id));
    State::Open(found, now)
}

fn end(found: &Found) -> Option<Action> {
    (!found.is_shared).then_some(Action::End(found.id))
}

#[cfg(test)]
mod tests {
    use super::Action::{Admit, Announce, End, Lose, Open, OpenAgain};
    use super::Event::{Call, Cancelled, Deleted, Exit, LossReported, NotFound, Opened};
    use super::*;

    const KEY: HeaderValue = HeaderValue::from_static("key");

    fn id(number: u8) -> RequestId {
        RequestId::from_random([number; 16])
    }

    fn found(number: u8, is_shared: bool) -> Found {
        Found {
            id: id(number),
            is_shared,
            by: KEY,
        }
    }

    /// Checks the actions of each event, which are one second apart.
    #[track_caller]
    fn check(steps: &[(Event, &[Action])]) {
        let mut machine = Machine::new(Duration::from_secs(3));
        let mut now = pontoon_net::clock::now();
        for (event, expected) in steps {
            now += Duration::from_secs(1);
            assert_eq!(machine.step(event.clone(), now), *expected, "{event:?}");
        }
    }

    /// Proves C-LOC-1f.
    #[test]
    fn c_loc_1_only_an_own_session_is_ended_at_the_exit_or_without_a_call() {
        for is_shared in [false, true] {
            let ends = |number| Vec::from_iter((!is_shared).then_some(End(id(number))));
            check(&[
                (Call(1, None), &[Open]),
                (Cancelled(1), &[]),
                (Opened(Ok(Some(found(1, is_shared)))), &ends(1)),
                (Call(9, None), &[Open]),
                (Cancelled(9), &[]),
                (Event::StillOpening, &[Action::CancelOpen]),
                (Call(2, None), &[Open]),
                (Call(3, None), &[]),
                (Cancelled(2), &[]),
                (Event::StillOpening, &[]),
                (
                    Opened(Ok(Some(found(2, is_shared)))),
                    &[Announce(id(2)), Admit(3, Ok(Some(id(2))))],
                ),
                (Exit, &ends(2)),
            ]);
        }
    }

    #[test]
    fn c_loc_2_loss_reaches_the_next_call_and_each_connection_that_used_the_session() {
        let lost = |call| Admit(call, Err(Failure::session_lost()));
        let other_key = || NotFound(id(1), HeaderValue::from_static("other"));
        check(&[
            (Call(1, None), &[Open]),
            (
                Opened(Ok(Some(found(1, false)))),
                &[Announce(id(1)), Admit(1, Ok(Some(id(1))))],
            ),
            (other_key(), &[]),
            (NotFound(id(1), KEY), &[Lose(id(1), Duration::from_secs(2))]),
            (Call(2, None), &[lost(2)]),
            (Call(3, None), &[Open]),
            (
                Opened(Ok(Some(found(2, false)))),
                &[Announce(id(2)), Admit(3, Ok(Some(id(2))))],
            ),
            (Call(4, Some(id(1))), &[lost(4)]),
            (NotFound(id(2), KEY), &[Lose(id(2), Duration::from_secs(2))]),
            (LossReported(id(2)), &[]),
            (Call(5, None), &[Open]),
        ]);
    }

    /// Proves C-LOC-2d.
    #[test]
    fn c_loc_2_deleted_session_is_no_loss_and_is_not_joined_again() {
        let mut machine = Machine::new(Duration::ZERO);
        let now = pontoon_net::clock::now();
        let opened = |number| Opened(Ok(Some(found(number, true))));
        for event in [
            Call(1, None),
            opened(1),
            Deleted(id(1)),
            NotFound(id(1), KEY),
        ] {
            machine.step(event, now);
        }
        assert_eq!(machine.step(Call(2, Some(id(1))), now), [Open]);
        assert_eq!(machine.step(opened(1), now), [OpenAgain]);
        assert_eq!(
            machine.step(opened(2), now),
            [Announce(id(2)), Admit(2, Ok(Some(id(2))))]
        );
    }
}
