//! Reads whether a session has connections, and how long it keeps its slot without any.

use super::Directory;
use super::precedence::{PREEMPT_AFTER, Precedence};
use super::session::{Entry, Hold, Session, State};
use crate::format::{LEFT_FORMAT, SCHEDULER_FORMAT};
use crate::machine::Clock;
use pontoon_proto::id::NodeBoot;
use std::time::Duration;

impl Directory {
    /// The session's current hold: its own, or the one that began when the last node at which it was entered was lost, whether
    /// or not that has been swept yet.
    pub fn hold(&self, session: &Session) -> Option<Hold> {
        match &session.state {
            State::Held(_, hold) => Some(*hold),
            State::Left(_, left) => Some(Hold {
                since: left.since,
                until: left.until,
                clean: left.takeable,
            }),
            State::Bound(_) | State::BoundAgain(..) => {
                session.lost_hold(&self.ended_boots, self.protection_of(session))
            }
            State::Queued(_) | State::Next(..) => None,
        }
    }

    /// Whether a session is certain to keep its slot until `until`, regardless of later reports on its connections. `protect`
    /// is how long its version protects a slot after a clean close.
    pub fn is_safe(&self, session: &Session, protect: Duration, until: Clock) -> bool {
        let may_yield = self.format >= SCHEDULER_FORMAT && self.users.is_limited(session.id);
        if session.is_takeable() || may_yield {
            return false;
        }
        if let Some(hold) = self.hold(session) {
            let taken = session.precedence().map(Precedence::free_from);
            return until < hold.until && taken.is_none_or(|from| until < from);
        }
        // Its last connection may leave now.
        let past = session.past();
        let safe = if self.format < LEFT_FORMAT {
            PREEMPT_AFTER
        } else {
            session.safe_for(past.client, protect)
        };
        until < self.clock.after(safe).max(past.safe)
    }

    /// The start of the hold, if the boot epochs of all nodes that ever entered the session have ended, regardless of the
    /// progress of sweeps. `None` if one of them is live, or the session is not bound.
    pub fn deserted(&self, session: &Session) -> Option<Clock> {
        let gone = |entry: &Entry| self.boot_over(entry.at());
        let hold = self.hold(session)?;
        session.entries.iter().all(gone).then_some(hold.since)
    }

    /// The last time that any boot epoch ended. No session was deserted later.
    pub fn last_loss(&self) -> Option<Clock> {
        self.ended_boots.values().map(|boots| boots.ended_at).max()
    }

    /// The nodes that have a connection in the session, in their current boot epochs.
    pub fn entered<'a>(&'a self, session: &'a Session) -> impl Iterator<Item = NodeBoot> + 'a {
        session
            .entries
            .iter()
            .filter(|entry| entry.inside && !self.boot_over(entry.at()))
            .map(|entry| entry.at())
    }
}
