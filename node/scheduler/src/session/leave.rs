//! Reports to a session's directory that this node's last connection has left the session.
//!
//! A clean leave waits briefly for this node's next open in the region, and is batched into the same log entry. A client that
//! connects, calls once and closes then costs one entry, and finds its own slot free. If no open follows, the leave is proposed
//! alone.

use super::Sessions;
use super::local::{LeaveDetails, LocalSession};
use parking_lot::{Mutex, MutexGuard};
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::id::{RegionId, RequestId, VersionId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Command;
use pontoon_raft::directory::session::Leaving;
use pontoon_raft::group::Group;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// How long a leave is retried before it is left to reconciliation.
const RETRY_FOR: Duration = Duration::from_secs(30);

/// How long a leave waits for an open to be batched with.
const BATCH_DELAY: Duration = Duration::from_millis(5);

/// The maximum number of leaves that are batched with one open.
const BATCH_MAX: usize = 64;

/// A leave that waits for an open.
struct Waiting {
    version: VersionId,
    command: Command,
}

/// This node's pending leaves, by session.
#[derive(Default)]
pub(super) struct Leaves {
    waiting: Mutex<BTreeMap<RequestId, Waiting>>,
    /// The leaves that are being proposed.
    in_flight: Mutex<BTreeSet<RequestId>>,
}

impl Leaves {
    /// How many slots of a version are about to be free in a region.
    pub(super) fn freeing(&self, region: RegionId, version: VersionId) -> usize {
        let waiting = self.lock();
        let here = waiting.iter().filter(|(id, _)| id.region() == Some(region));
        here.filter(|(_, one)| one.version == version).count()
    }

    /// Whether a leave of this session is waiting or in flight.
    pub(super) fn has(&self, id: RequestId) -> bool {
        self.lock().contains_key(&id) || self.in_flight().contains(&id)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().is_empty() && self.in_flight().is_empty()
    }

    /// Drops a waiting leave, because a client has rejoined the session.
    pub(super) fn forget(&self, id: RequestId) {
        self.lock().remove(&id);
    }

    fn take(&self, region: RegionId) -> Vec<(RequestId, Command)> {
        let mut waiting = self.lock();
        let ids = waiting.keys().copied();
        let ids = ids.filter(|id| id.region() == Some(region));
        let ids: Vec<_> = ids.take(BATCH_MAX).collect();
        self.in_flight().extend(&ids);
        let taken = ids.iter().filter_map(|id| waiting.remove_entry(id));
        taken.map(|(id, one)| (id, one.command)).collect()
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<RequestId, Waiting>> {
        self.waiting.lock()
    }

    fn in_flight(&self) -> MutexGuard<'_, BTreeSet<RequestId>> {
        self.in_flight.lock()
    }
}

/// Leaves that are batched with an open. Unless the entry is known to be applied, they are proposed separately on drop.
pub(super) struct LeaveBatch<'a> {
    sessions: &'a Sessions,
    group: Group<Directory>,
    leaves: Vec<(RequestId, Command)>,
}

impl LeaveBatch<'_> {
    /// Prepends the leaves to `open`.
    pub(super) fn with(&self, open: Command) -> Command {
        if self.leaves.is_empty() {
            return open;
        }
        let leaves = self.leaves.iter().map(|(_, leave)| leave.clone());
        let mut all: Vec<Command> = leaves.collect();
        all.push(open);
        Command::All(all)
    }

    /// Marks the entry as applied.
    pub(super) fn told(&mut self) {
        let mut under_way = self.sessions.0.leaves.in_flight();
        for (id, _) in self.leaves.drain(..) {
            under_way.remove(&id);
        }
    }
}

impl Drop for LeaveBatch<'_> {
    fn drop(&mut self) {
        for (id, leave) in self.leaves.drain(..) {
            self.sessions.tell(self.group.clone(), id, leave);
        }
    }
}

impl Sessions {
    /// Takes the waiting leaves of a region, to batch them with an open.
    pub(super) fn leave_batch(&self, region: RegionId, group: &Group<Directory>) -> LeaveBatch<'_> {
        LeaveBatch {
            sessions: self,
            group: group.clone(),
            leaves: self.0.leaves.take(region),
        }
    }

    /// Reports that this node's last connection has left a session.
    pub(super) fn leave(&self, local: &LocalSession, seq: u64, departure: LeaveDetails) {
        let target = local.target;
        // The successor of a retired process is in the session now.
        let Some(group) = self
            .0
            .cluster
            .region(target.region)
            .filter(|_| !self.port().is_retired())
        else {
            return;
        };
        if self.visited(local, seq, departure) {
            return;
        }
        let command = self.leave_command(target.id, local.version, seq, departure);
        if departure.since_break.is_some() || matches!(command, Command::Leave { .. }) {
            return self.tell(group, target.id, command);
        }
        let waiting = Waiting {
            version: local.version,
            command,
        };
        self.0.leaves.lock().insert(target.id, waiting);
        let sessions = self.clone();
        tasks::spawn(Kind::Worker, "session leave", async move {
            tokio::time::sleep(BATCH_DELAY).await;
            let alone = sessions.0.leaves.lock().remove(&target.id);
            if let Some(alone) = alone {
                sessions.tell(group, target.id, alone.command);
            }
        });
    }

    /// The command for a leave.
    pub(super) fn leave_command(
        &self,
        id: RequestId,
        version: VersionId,
        seq: u64,
        departure: LeaveDetails,
    ) -> Command {
        let at = self.0.cluster.at();
        let catalog = self.0.cluster.catalog().state();
        let leaving = Leaving {
            protect_ms: catalog.protect(version).as_millis() as u64,
            broken_ms: departure.since_break.map(|ago| ago.as_millis() as u64),
            returned: departure.was_resumed,
        };
        let depart = Command::Depart {
            id,
            at,
            seq,
            leaving,
        };
        if departure.is_interrupted {
            return Command::All(vec![Command::Interrupt { id }, depart]);
        }
        depart
    }

    fn tell(&self, group: Group<Directory>, id: RequestId, leave: Command) {
        self.0.leaves.in_flight().insert(id);
        let sessions = self.clone();
        tasks::spawn(Kind::Worker, "session leave", async move {
            if let Err(error) = group.propose(leave, RETRY_FOR).await {
                tracing::debug!(session = %id, %error, "leaving a session was not confirmed; the next reconciliation retries it, or this node's shutdown implies it");
            }
            sessions.0.leaves.in_flight().remove(&id);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leave_is_tracked_until_it_is_applied() {
        let leaves = Leaves::default();
        let region = RegionId(1);
        let id = RequestId::mint(region, [1; 16]);
        let waiting = Waiting {
            version: VersionId::from_random([2; 16]),
            command: Command::Tick,
        };
        leaves.lock().insert(id, waiting);
        assert!(leaves.has(id));
        assert_eq!(leaves.take(region), [(id, Command::Tick)]);
        assert!(leaves.has(id));
        leaves.in_flight().remove(&id);
        assert!(!leaves.has(id));
    }
}
