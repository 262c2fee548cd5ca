//! A registry of this node's tunnels by session: in use, being dialed, or *parked* (kept idle for a client that may reconnect).
//! Closes them when their session ends. A stateless tunnel is listed under its own id.

use crate::tunnel::close::CloseReason;
use crate::tunnel::{CallKind, Destination, Target, Tunnel, TunnelState};
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_raft::directory::command::EndReason;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of parked tunnels of one session. A resume needs one for each of the client's connections.
const PARKED_MAX: usize = 4;

/// The maximum number of parked tunnels of this node: at about 20 KiB each, 200 MiB. Further ones are closed.
const PARKED_TOTAL_MAX: usize = 10_000;

/// How long a tunnel stays parked. Its session may live for minutes longer, and each tunnel costs the worker a connection.
pub(super) const PARKED_FOR: Duration = Duration::from_secs(10);

/// The number of expendable tunnels to one worker at which the older half is closed. Their links then serve new sessions without
/// a dial. A batch wakes each process once, where single closes would cost as much as the dials.
const EXPENDABLE_MAX: usize = 32;

/// The longest round trip of an expendable tunnel: the time that a resume loses by opening another one on an idle link.
const EXPENDABLE_ROUND_TRIP: Duration = Duration::from_millis(10);

/// The chance that a session's client returns.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeChance {
    /// It has returned before, has lost its connection, or has not called yet.
    Likely,
    /// It has closed its first connection.
    Unlikely,
}

/// All tunnels of this node.
#[derive(Default)]
pub(super) struct Pool(Mutex<State>);

#[derive(Default)]
struct State {
    entries: BTreeMap<RequestId, Entry>,
    parked: usize,
    /// The sessions that have parked an expendable tunnel, oldest first.
    expendable: BTreeMap<WorkerId, VecDeque<RequestId>>,
}

struct Parked {
    tunnel: Tunnel,
    since: Instant,
    /// It is cheap to replace, and probably not needed again.
    is_expendable: bool,
}

#[derive(Default)]
struct Entry {
    /// In use or parked.
    open: Vec<Arc<TunnelState>>,
    parked: Vec<Parked>,
    dialing: usize,
    /// Raised by [`Pool::end`], which invalidates the dials in flight.
    epoch: u64,
}

/// A dial in flight.
pub(super) struct Dialing<'a> {
    pool: &'a Pool,
    pub(super) destination: Destination,
    epoch: u64,
}

impl Dialing<'_> {
    /// Lists the new tunnel; false if its session has ended meanwhile.
    pub(super) fn finish(self, tunnel: &Tunnel) -> bool {
        let listed = self.pool.update(self.destination.id(), |entry| {
            (entry.epoch == self.epoch).then(|| entry.open.push(Arc::clone(&tunnel.state)))
        });
        listed.flatten().is_some()
    }
}

impl Drop for Dialing<'_> {
    fn drop(&mut self) {
        self.pool
            .update(self.destination.id(), |entry| entry.dialing -= 1);
    }
}

impl Pool {
    /// Announces a dial, so that the end of its session can cancel it.
    pub(super) fn dialing(&self, destination: Destination) -> Dialing<'_> {
        let mut state = self.0.lock();
        let entry = state.entries.entry(destination.id()).or_default();
        entry.dialing += 1;
        Dialing {
            pool: self,
            destination,
            epoch: entry.epoch,
        }
    }

    /// A live parked tunnel of this session and binding that supports the call.
    pub(super) fn take(&self, target: &Target, kind: CallKind) -> Option<Tunnel> {
        let binding = |tunnel: &Tunnel| Some(tunnel.state.destination().target()?.binding);
        self.update(target.id, |Entry { parked, .. }| {
            parked.retain(|Parked { tunnel, .. }| {
                tunnel.is_live() && binding(tunnel) == Some(target.binding)
            });
            let at = parked
                .iter()
                .rposition(|parked| parked.tunnel.supports(kind))?;
            Some(parked.remove(at).tunnel)
        })?
    }

    /// Keeps a tunnel for its session, or drops it at a limit. An HTTP/1.1 tunnel is always dropped: its worker may serve one
    /// connection at a time.
    pub(super) fn park(&self, tunnel: Tunnel, chance: ResumeChance) {
        let round_trip = tunnel.state.link.round_trip();
        let is_near = round_trip.is_some_and(|round_trip| round_trip.min <= EXPENDABLE_ROUND_TRIP);
        let is_expendable = is_near && chance == ResumeChance::Unlikely;
        let destination = tunnel.state.destination();
        let state = &mut *self.0.lock();
        let State {
            entries, parked, ..
        } = state;
        if *parked < PARKED_TOTAL_MAX
            && tunnel.is_live()
            && tunnel.supports(CallKind::Grpc)
            && let Some(entry) = entries.get_mut(&destination.id())
            && entry.parked.len() < PARKED_MAX
            && !entry.is_parked(&tunnel.state)
            && entry
                .open
                .iter()
                .any(|open| Arc::ptr_eq(open, &tunnel.state))
        {
            entry.parked.push(Parked {
                tunnel,
                since: clock::now(),
                is_expendable,
            });
            *parked += 1;
            if is_expendable {
                state.add_expendable(destination);
            }
        }
    }

    pub(super) fn is_parked(&self, tunnel: &Arc<TunnelState>) -> bool {
        self.update(tunnel.destination().id(), |entry| entry.is_parked(tunnel)) == Some(true)
    }

    /// Removes a tunnel that has closed.
    pub(super) fn remove(&self, tunnel: &Arc<TunnelState>) {
        self.update(
            tunnel.destination().id(),
            |Entry { open, parked, .. }| {
                open.retain(|other| !Arc::ptr_eq(other, tunnel));
                parked.retain(|other| !Arc::ptr_eq(&other.tunnel.state, tunnel));
            },
        );
    }

    /// Closes the tunnels of a session, including those that are being dialed.
    pub(super) fn end(&self, id: RequestId, reason: CloseReason) {
        let may_finish = |tunnel: &TunnelState| match reason {
            // A client that resumed while its slot was reassigned finishes its calls (H-36).
            CloseReason::SessionEnded(Some(EndReason::Preempted)) => tunnel.is_active(),
            // A worker may close its port, and then finish its calls. A link detects a dead sidecar by itself.
            CloseReason::SessionEnded(Some(EndReason::WorkerLost)) => !tunnel.is_suspended(),
            _ => false,
        };
        self.update(id, |entry| {
            entry.epoch += 1;
            for tunnel in entry.open.drain(..) {
                if may_finish(&tunnel) {
                    tunnel.retire(reason)
                } else {
                    tunnel.close(reason)
                }
            }
            entry.parked.clear();
        });
    }

    /// Closes the tunnels to one worker, including stateless ones, or with `None` all tunnels.
    pub(super) fn end_all(&self, worker: Option<WorkerId>, reason: CloseReason) {
        let leads_to = |entry: &Entry, worker| {
            entry
                .open
                .iter()
                .any(|open| open.destination().worker() == worker)
        };
        let ids: Vec<_> = (self.0.lock().entries.iter())
            .filter(|(_, entry)| worker.is_none_or(|worker| leads_to(entry, worker)))
            .map(|(id, _)| *id)
            .collect();
        for id in ids {
            self.end(id, reason);
        }
    }

    /// Drops the tunnels that have been parked for `age`.
    pub(super) fn sweep(&self, age: Duration) {
        let State {
            entries,
            parked,
            expendable,
        } = &mut *self.0.lock();
        *parked = 0;
        for entry in entries.values_mut() {
            entry.parked.retain(|parked| parked.since.elapsed() < age);
            *parked += entry.parked.len();
        }
        expendable.retain(|_, sessions| {
            sessions.retain(|id| {
                entries
                    .get(id)
                    .is_some_and(|entry| !entry.parked.is_empty())
            });
            !sessions.is_empty()
        });
    }

    /// The open tunnels of a session.
    pub(super) fn tunnels_of(&self, id: RequestId) -> Vec<Arc<TunnelState>> {
        self.0
            .lock()
            .entries
            .get(&id)
            .map_or_else(Vec::new, |entry| entry.open.clone())
    }

    /// The sessions that have a tunnel here.
    pub(super) fn targets(&self) -> Vec<Target> {
        let state = self.0.lock();
        let target = |entry: &Entry| entry.open.first()?.destination().target();
        state.entries.values().filter_map(target).collect()
    }

    /// Changes an entry if it exists, keeps the count of parked tunnels, and removes the entry once it is empty.
    fn update<T>(&self, id: RequestId, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let State {
            entries, parked, ..
        } = &mut *self.0.lock();
        let entry = entries.get_mut(&id)?;
        *parked -= entry.parked.len();
        let result = change(entry);
        *parked += entry.parked.len();
        if entry.open.is_empty() && entry.parked.is_empty() && entry.dialing == 0 {
            entries.remove(&id);
        }
        Some(result)
    }
}

impl State {
    fn add_expendable(&mut self, destination: Destination) {
        let sessions = self.expendable.entry(destination.worker()).or_default();
        sessions.push_back(destination.id());
        if sessions.len() < EXPENDABLE_MAX {
            return;
        }
        for id in sessions.drain(..EXPENDABLE_MAX / 2) {
            if let Some(Entry { parked, .. }) = self.entries.get_mut(&id) {
                self.parked -= parked.extract_if(.., |one| one.is_expendable).count();
            }
        }
    }
}

impl Entry {
    fn is_parked(&self, tunnel: &Arc<TunnelState>) -> bool {
        let mut parked = self.parked.iter();
        parked.any(|other| Arc::ptr_eq(&other.tunnel.state, tunnel))
    }
}
