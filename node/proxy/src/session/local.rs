//! The sessions in which this node takes part, and how many of its connections are in each.
//!
//! Only the edges are proposed: 0 -> 1 is `Enter`, 1 -> 0 is a leave. Sequence numbers rise over the
//! whole life of the process, so that a late copy of an older edge changes nothing.

use crate::telemetry::history::Visitor;
use crate::tunnel::Target;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{NodeBoot, RequestId, VersionId};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// One session, as this node takes part in it.
pub(super) struct LocalSession {
    pub(super) target: Target,
    pub(super) version: VersionId,
    /// The number of the `Enter` that was due with the first connection.
    pub(super) seq: u64,
    ended: AtomicBool,
    /// The boot under which the directory has this node in the session; 0: it is not known to.
    entered: AtomicU64,
    /// The longest reconnect window that calls here asked for, milliseconds.
    window_ms: AtomicU64,
    /// Somebody came back to it here, by its id or cookie.
    returned: AtomicBool,
    connections: Mutex<Connections>,
}

/// The connections of this node in a session.
#[derive(Default)]
struct Connections {
    present: Vec<Visitor>,
    /// When one of them broke last.
    broke: Option<Instant>,
}

impl LocalSession {
    /// The directory has this node in the session.
    pub(super) fn entered(&self, at: NodeBoot) {
        self.entered.fetch_max(at.boot, Ordering::Relaxed);
    }

    pub(super) fn is_entered(&self, at: NodeBoot) -> bool {
        self.entered.load(Ordering::Relaxed) == at.boot
    }

    /// Notes a reconnect window; whether it is longer than all before it.
    pub(super) fn extend_window(&self, window: Option<Duration>) -> bool {
        let ms = window.map_or(0, |window| window.as_millis() as u64);
        self.window_ms.fetch_max(ms, Ordering::Relaxed) < ms
    }

    /// The longest of them, milliseconds.
    pub(super) fn window_ms(&self) -> Option<u64> {
        let ms = self.window_ms.load(Ordering::Relaxed);
        (ms > 0).then_some(ms)
    }

    pub(super) fn forget_window(&self) {
        self.window_ms.store(0, Ordering::Relaxed);
    }

    /// Whose connections are in it here.
    pub(super) fn present(&self) -> Vec<Visitor> {
        let connections = self.connections.lock();
        connections.present.clone()
    }

    /// Somebody comes back to the session.
    pub(super) fn returns(&self) {
        self.returned.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_returned(&self) -> bool {
        self.returned.load(Ordering::Relaxed)
    }

    pub(super) fn end(&self) {
        self.ended.store(true, Ordering::Release);
    }

    pub(super) fn is_ended(&self) -> bool {
        self.ended.load(Ordering::Acquire)
    }
}

/// Every session with at least one connection here, or one that is just coming.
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

    /// Counts one more connection in. With the first one, the number of the `Enter` that is due then,
    /// unless the open has done it. It is drawn under the lock: edges of one session are numbered in the
    /// order in which they happened.
    pub(super) fn join(
        &self,
        target: Target,
        version: VersionId,
        visitor: Visitor,
    ) -> (Arc<LocalSession>, Option<u64>) {
        let mut map = self.map.lock();
        let local = map.entry(target.id).or_insert_with(|| {
            Arc::new(LocalSession {
                target,
                version,
                seq: self.next_sequence(),
                ended: AtomicBool::new(false),
                entered: AtomicU64::new(0),
                window_ms: AtomicU64::new(0),
                returned: AtomicBool::new(false),
                connections: Mutex::default(),
            })
        });
        let mut connections = local.connections.lock();
        connections.present.push(visitor);
        let first = connections.present.len() == 1;
        (local.clone(), first.then_some(local.seq))
    }

    /// Counts one out. With the last one, the number of the leave that is due then, and how long ago one broke.
    pub(super) fn leave(
        &self,
        local: &LocalSession,
        visitor: Visitor,
        broken: bool,
    ) -> Option<(u64, Option<Duration>)> {
        let mut map = self.map.lock();
        let mut connections = local.connections.lock();
        if broken {
            connections.broke = Some(clock::now());
        }
        let at = connections.present.iter().position(|one| *one == visitor);
        at.map(|at| connections.present.swap_remove(at));
        if !connections.present.is_empty() {
            return None;
        }
        map.remove(&local.target.id);
        let ago = connections.broke.map(|at| at.elapsed());
        Some((self.next_sequence(), ago))
    }

    /// The number of an `Enter` of a session that is carried here, also if that is not new.
    pub(super) fn carried(&self, id: RequestId) -> Option<u64> {
        let map = self.map.lock();
        map.contains_key(&id).then(|| self.next_sequence())
    }

    /// The number of a leave of a session that nobody carries here.
    pub(super) fn left(&self, id: RequestId) -> Option<u64> {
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
