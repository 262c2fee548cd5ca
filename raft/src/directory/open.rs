//! Applies the options of the command that opens a session: its name, owner and placement, and whether it may share an existing
//! session. [`super::session`] creates the session itself.

use super::Step;
use super::command::{Open, OpenOptions, Reply, User};
use super::session::{Opening, Session, State, Waiting};
use crate::machine::Clock;
use imbl::OrdMap;
use pontoon_proto::id::RequestId;
use std::time::Duration;

impl Step<'_> {
    pub(super) fn open_with(&mut self, open: Open, options: OpenOptions) -> Reply {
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
        self.avoided = avoid;
        let reply = self.open(self.opening(open, user));
        self.packs = false;
        self.avoided.clear();

        if self.state.sessions.contains_key(&id) {
            let access = &mut self.state.access;
            record(&mut access.owners, id, owner);
            record(&mut access.subjects, id, opened_by);
            record(&mut access.credentials, id, credential);
            record(&mut access.envelope_keys, id, envelope_key);
        }
        if let Some(name) = name.filter(|_| self.state.session(id).is_some()) {
            self.state.access.names.insert(id, name);
        }
        reply
    }

    fn opening(&self, open: Open, user: Option<User>) -> Opening {
        let at = open.at;
        let seq = open.seq;
        let session = Session {
            id: open.id,
            tenant: open.tenant,
            function: open.function,
            version: open.version,
            opened: self.now(),
            window_ms: open.window_ms,
            window_asked: open.window_asked,
            absorbed: open.absorbed,
            // Overwritten by the step that stores it.
            state: State::Queued(Waiting {
                at,
                seq,
                arrival: 0,
                deadline: Clock(0),
            }),
            entries: Box::default(),
        };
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

/// Records a value of a session. A retry of its open changes nothing.
fn record<T: Clone>(map: &mut OrdMap<RequestId, T>, id: RequestId, value: Option<T>) {
    if let Some(value) = value {
        map.entry(id).or_insert(value);
    }
}
