//! Counts this node's client connections in each session.
//!
//! Only transitions are proposed: 0 -> 1 is `Enter`, and 1 -> 0 is a leave. Sequence numbers increase for the lifetime of the
//! process, so a late duplicate of an older transition has no effect.

use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{NodeBoot, RequestId, VersionId};
use pontoon_tunnel::{ClientConnection, Target};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// How this node's last connection has left a session.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct LeaveDetails {
    /// The time since one of its connections broke.
    pub(super) since_break: Option<Duration>,
    /// This node, and not the client, has caused that.
    pub(super) is_interrupted: bool,
    /// A client has resumed the session here.
    pub(super) was_resumed: bool,
}

/// This node's state for one session.
pub(super) struct LocalSession {
    pub(super) target: Target,
    pub(super) version: VersionId,
    /// The sequence number of the first connection's `Enter`.
    pub(super) enter_seq: u64,
    is_ended: AtomicBool,
    /// The boot epoch in which the directory has recorded this node in the session; 0 if unconfirmed.
    entered_boot: AtomicU64,
    /// The longest reconnect window that calls at this node have requested, in milliseconds.
    window_ms: AtomicU64,
    /// A client has resumed the session at this node, by its id or cookie.
    was_resumed: AtomicBool,
    /// The directory knows that a client has the session's id, or that is being proposed.
    pub(super) is_identified: AtomicBool,
    connections: Mutex<Connections>,
}

/// The connections of this node in a session.
#[derive(Default)]
struct Connections {
    clients: Vec<ClientConnection>,
    /// This node stands in for a client at another node; see [`super::proxy`].
    is_proxy: bool,
    /// When a connection last broke.
    broken_at: Option<Instant>,
    /// This node's drain has ended a connection.
    is_interrupted: bool,
}

impl Connections {
    fn is_empty(&self) -> bool {
        self.clients.is_empty() && !self.is_proxy
    }
}

impl LocalSession {
    /// Records that the directory has this node in the session.
    pub(super) fn mark_entered(&self, at: NodeBoot) {
        self.entered_boot.fetch_max(at.boot, Ordering::Relaxed);
    }

    pub(super) fn is_entered(&self, at: NodeBoot) -> bool {
        self.entered_boot.load(Ordering::Relaxed) == at.boot
    }

    /// Records a reconnect window. Returns whether it is the longest so far.
    pub(super) fn extend_window(&self, window: Option<Duration>) -> bool {
        let ms = window.map_or(0, |window| window.as_millis() as u64);
        self.window_ms.fetch_max(ms, Ordering::Relaxed) < ms
    }

    /// The longest requested reconnect window, in milliseconds.
    pub(super) fn window_ms(&self) -> Option<u64> {
        let ms = self.window_ms.load(Ordering::Relaxed);
        (ms > 0).then_some(ms)
    }

    pub(super) fn clear_window(&self) {
        self.window_ms.store(0, Ordering::Relaxed);
    }

    /// The clients that are connected to the session at this node.
    pub(super) fn clients(&self) -> Vec<ClientConnection> {
        let connections = self.connections.lock();
        connections.clients.clone()
    }

    pub(super) fn has_clients(&self) -> bool {
        !self.connections.lock().clients.is_empty()
    }

    /// Records that a client has resumed the session.
    pub(super) fn mark_resumed(&self) {
        self.was_resumed.store(true, Ordering::Relaxed);
    }

    /// Records that this node's drain ends a connection.
    pub(super) fn mark_interrupted(&self) {
        self.connections.lock().is_interrupted = true;
    }

    pub(super) fn was_resumed(&self) -> bool {
        self.was_resumed.load(Ordering::Relaxed)
    }

    pub(super) fn mark_ended(&self) {
        self.is_ended.store(true, Ordering::Release);
    }

    pub(super) fn is_ended(&self) -> bool {
        self.is_ended.load(Ordering::Acquire)
    }
}

/// The sessions that have a connection at this node, including one that is still joining.
///
/// The lock is held for a map operation only, and never on the path of a call inside a session.
#[derive(Default)]
pub(super) struct LocalSessions {
    map: Mutex<BTreeMap<RequestId, Arc<LocalSession>>>,
    sequence: AtomicU64,
}

impl LocalSessions {
    /// The next sequence number of this process.
    pub(super) fn next_sequence(&self) -> u64 {
        self.sequence.fetch_add(1, Ordering::Relaxed) + 1
    }

    /// Adds a connection. For the first one, also returns the sequence number of its `Enter`, which is due unless the open
    /// included it. The number is taken under the lock, so that a session's transitions are numbered in order.
    pub(super) fn join(
        &self,
        target: Target,
        version: VersionId,
        client: ClientConnection,
    ) -> (Arc<LocalSession>, Option<u64>) {
        self.add(target, version, |connections| {
            connections.clients.push(client)
        })
    }

    /// Adds this node as a proxy. The caller proposes the `Enter`.
    pub(super) fn join_as_proxy(&self, target: Target, version: VersionId) -> Arc<LocalSession> {
        self.add(target, version, |connections| connections.is_proxy = true)
            .0
    }

    fn add(
        &self,
        target: Target,
        version: VersionId,
        add: impl FnOnce(&mut Connections),
    ) -> (Arc<LocalSession>, Option<u64>) {
        let mut map = self.map.lock();
        let local = map.entry(target.id).or_insert_with(|| {
            Arc::new(LocalSession {
                target,
                version,
                enter_seq: self.next_sequence(),
                is_ended: AtomicBool::new(false),
                entered_boot: AtomicU64::new(0),
                window_ms: AtomicU64::new(0),
                was_resumed: AtomicBool::new(false),
                is_identified: AtomicBool::new(false),
                connections: Mutex::default(),
            })
        });
        let mut connections = local.connections.lock();
        let first = connections.is_empty();
        add(&mut connections);
        (local.clone(), first.then_some(local.enter_seq))
    }

    /// Removes a connection. For the last one, returns the sequence number of the leave, and how the session was left.
    pub(super) fn leave(
        &self,
        local: &LocalSession,
        client: ClientConnection,
        broken: bool,
    ) -> Option<(u64, LeaveDetails)> {
        self.remove(local, broken, |connections| {
            let at = connections.clients.iter().position(|one| *one == client);
            at.map(|at| connections.clients.swap_remove(at));
        })
    }

    /// As [`Self::leave`], for the proxy. Its client may have been cut off, so it leaves as if its node were lost.
    pub(super) fn leave_as_proxy(&self, local: &LocalSession) -> Option<(u64, LeaveDetails)> {
        self.remove(local, true, |connections| {
            connections.is_proxy = false;
            connections.is_interrupted = true;
        })
    }

    fn remove(
        &self,
        local: &LocalSession,
        broken: bool,
        remove: impl FnOnce(&mut Connections),
    ) -> Option<(u64, LeaveDetails)> {
        let mut map = self.map.lock();
        let mut connections = local.connections.lock();
        if broken {
            connections.broken_at = Some(clock::now());
        }
        remove(&mut connections);
        if !connections.is_empty() {
            return None;
        }
        map.remove(&local.target.id);
        let details = LeaveDetails {
            since_break: connections.broken_at.map(|at| at.elapsed()),
            is_interrupted: connections.is_interrupted,
            was_resumed: local.was_resumed(),
        };
        Some((self.next_sequence(), details))
    }

    /// A new sequence number for an `Enter`, which may be a repeat; `None` if the session has no connection here.
    pub(super) fn next_enter_seq(&self, id: RequestId) -> Option<u64> {
        let map = self.map.lock();
        map.contains_key(&id).then(|| self.next_sequence())
    }

    /// A new sequence number for a leave; `None` if the session has a connection here.
    pub(super) fn next_leave_seq(&self, id: RequestId) -> Option<u64> {
        let map = self.map.lock();
        (!map.contains_key(&id)).then(|| self.next_sequence())
    }

    pub(super) fn get(&self, id: RequestId) -> Option<Arc<LocalSession>> {
        self.map.lock().get(&id).cloned()
    }

    pub(super) fn count(&self) -> usize {
        self.map.lock().len()
    }

    pub(super) fn all(&self) -> Vec<Arc<LocalSession>> {
        self.map.lock().values().cloned().collect()
    }
}
