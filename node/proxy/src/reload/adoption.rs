//! The active process's knowledge of one retired process: its client connections, and the calls that it carries.

use super::connection::{self, Adopted};
use super::placeholder::Placeholders;
use super::{Active, forwarded};
use parking_lot::Mutex;
use pontoon_net::channel::Outbox;
use pontoon_proto::reload::{self as pb, report::Report};
use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

/// The age from which a forwarded call counts as a stream.
const STREAM_AFTER: Duration = Duration::from_secs(1);

/// The connections and calls of one retired process. Dropping it ends them, as if they had broken.
pub struct Adoption {
    active: Active,
    orders: Outbox<pb::Order>,
    connections: Mutex<BTreeMap<u64, Adopted>>,
    placeholders: Arc<Placeholders>,
}

/// The work of a process.
#[derive(Clone, Debug, Default)]
pub struct Load {
    /// Its client connections.
    pub connections: u64,
    /// The calls on those, and the calls that it carries.
    pub calls: u64,
    /// The users of these calls.
    pub users: Vec<String>,
}

impl Active {
    /// The work on this process's own connections.
    pub fn load(&self) -> Load {
        let own = BTreeSet::from_iter(self.registry.connections.lock().own.keys().copied());
        let (calls, users) = self
            .cx
            .in_flight
            .of_connections(|number| own.contains(&number));
        Load {
            connections: own.len() as u64,
            calls,
            users,
        }
    }
}

impl Adoption {
    /// Takes over the connections of a process in a snapshot. Its calls follow with [`Self::adopt_calls`].
    pub fn new(active: &Active, process: &pb::Process, orders: Outbox<pb::Order>) -> Self {
        let adoption = Self {
            active: active.clone(),
            placeholders: Arc::new(Placeholders::new(active.clone(), orders.clone())),
            orders,
            connections: Mutex::default(),
        };
        for snapshot in &process.connections {
            adoption.adopt(snapshot);
        }
        adoption
    }

    /// Registers the placeholders of the process's calls. Those may be on the connections of an older process.
    pub fn adopt_calls(&self, process: &pb::Process) {
        process
            .calls
            .iter()
            .for_each(|call| self.placeholders.add(call));
    }

    fn adopt(&self, snapshot: &pb::Connection) {
        if let Some(adopted) = connection::adopt(&self.active, snapshot, self.orders.clone()) {
            self.connections.lock().insert(snapshot.number, adopted);
        }
    }

    /// Applies a report about a connection or a call.
    pub fn apply(&self, report: Report, socket: Option<OwnedFd>) {
        match (report, socket) {
            (Report::Opened(snapshot), _) => self.adopt(&snapshot),
            (Report::Forward(forward), Some(socket)) => {
                forwarded::serve(&self.active, forward.connection, socket)
            }
            (Report::Presence(change), _) => self
                .connections
                .lock()
                .get(&change.connection)
                .into_iter()
                .for_each(|adopted| adopted.set_presence(change)),
            (Report::Closed(closed), _) => self
                .connections
                .lock()
                .remove(&closed.connection)
                .into_iter()
                .for_each(|adopted| adopted.close(&self.active, &closed)),
            (Report::CallEnded(ended), _) => self.placeholders.end(&ended),
            _ => {}
        }
    }

    /// Writes the current connections and calls into the process's entry of a snapshot.
    pub fn snapshot(&self, process: &mut pb::Process) {
        process.connections = self
            .connections
            .lock()
            .values()
            .map(Adopted::snapshot)
            .collect();
        process.calls = self.placeholders.snapshot();
    }

    /// The work that depends on the process.
    pub fn load(&self) -> Load {
        let connections = BTreeSet::from_iter(self.connections.lock().keys().copied());
        let (mut calls, users) = self
            .active
            .cx
            .in_flight
            .of_connections(|number| connections.contains(&number));
        let mut users = BTreeSet::from_iter(users);
        for user in self
            .placeholders
            .users(|number| !connections.contains(&number))
        {
            calls += 1;
            users.insert(user);
        }
        Load {
            connections: connections.len() as u64,
            calls,
            users: users
                .into_iter()
                .take(pontoon_net::drain::USERS_MAX)
                .collect(),
        }
    }

    /// Whether the process has a stream or a pin, which its exit would end. It takes a second if there are calls.
    pub async fn is_needed(&self) -> bool {
        let connections = Vec::from_iter(
            self.connections
                .lock()
                .values()
                .map(|adopted| Arc::clone(&adopted.connection)),
        );
        if !self.placeholders.is_empty()
            || connections
                .iter()
                .any(|connection| connection.is_pinned(&self.active.cx))
        {
            return true;
        }
        let busy = Vec::from_iter(
            connections
                .iter()
                .filter(|connection| connection.idle().0 > 0),
        );
        if !busy.is_empty() {
            busy.iter()
                .for_each(|connection| _ = connection.age_calls());
            tokio::time::sleep(STREAM_AFTER).await;
        }
        busy.iter().any(|connection| !connection.age_calls())
    }
}

impl Drop for Adoption {
    fn drop(&mut self) {
        self.placeholders.clear();
    }
}
