//! Two types for a directory's timed cleanup, which `expiry` runs: `Due`, the kinds of work that have a deadline, and the
//! record of a node's ended boot epochs.

use crate::machine::Clock;
use pontoon_proto::id::{NodeBoot, NodeId, RequestId, VersionId, WorkerId};
use serde::{Deserialize, Serialize};

/// Work that has a deadline. Equal deadlines are processed in this order, so queues are served before sweeps continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    /// A version has waiting opens, and a slot for the first of them.
    Queue(VersionId),
    /// A node's ended boot epochs must be swept.
    Node(NodeId),
    /// A worker is lost now, or is being swept.
    Worker(WorkerId),
    /// A session's hold or queue wait expires.
    Session(RequestId),
    /// A tombstone expires.
    Tombstone(RequestId),
    /// The record of a lost worker's id expires.
    Lost(WorkerId),
    /// A worker that is draining permanently has preemptible sessions, which can be ended.
    Leaving(WorkerId),
    /// A session's client is no longer awaited, so the session yields to its user again.
    Awaited(RequestId),
    /// The new process of a worker with `--recycle` is overdue.
    Restart(WorkerId),
    /// A session reaches its maximum age.
    MaxAge(RequestId),
    /// The lease of a save expires, or its record.
    Save(RequestId),
}

/// A node's ended boot epochs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EndedBoots {
    /// This boot epoch and all earlier ones have ended.
    pub through: u64,
    /// The time at which the newest of them ended.
    pub ended_at: Clock,
    /// They may have left records that must still be swept.
    pub sweeping: bool,
}

impl EndedBoots {
    /// Whether this boot epoch has ended.
    pub(super) fn ended(&self, at: NodeBoot) -> bool {
        at.boot <= self.through
    }
}
