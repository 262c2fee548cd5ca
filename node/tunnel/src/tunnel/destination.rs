//! The destination of a tunnel: its worker, and its session if it has one.

use pontoon_proto::id::{RegionId, RequestId, WorkerId};
use pontoon_raft::directory::command::Binding;

/// A worker and its home region.
#[derive(Clone, Copy, Debug)]
pub struct WorkerRef {
    /// The worker.
    pub worker: WorkerId,
    /// The region of its directory.
    pub region: RegionId,
}

/// A session with its binding, by which its sidecar fences tunnels.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// The session.
    pub id: RequestId,
    /// The session's home region.
    pub region: RegionId,
    /// The generation of that region's group.
    pub generation: u64,
    /// Its worker and slot.
    pub binding: Binding,
}

impl Target {
    /// The session's worker.
    pub fn worker(&self) -> WorkerRef {
        WorkerRef {
            worker: self.binding.worker,
            region: self.region,
        }
    }
}

/// The destination of a tunnel.
#[derive(Clone, Copy, Debug)]
pub enum Destination {
    Session(Target),
    /// A session that has no worker yet.
    Opening(RequestId),
    /// A worker of a stateless version. The id is the tunnel's own.
    Stateless(RequestId, WorkerRef),
}

impl Destination {
    pub fn id(self) -> RequestId {
        match self {
            Self::Session(Target { id, .. }) | Self::Opening(id) | Self::Stateless(id, _) => id,
        }
    }

    /// The worker, or a placeholder for the log while there is none.
    pub fn worker(self) -> WorkerId {
        let worker = self.worker_ref();
        worker.map_or(WorkerId::from_random([0; 16]), |to| to.worker)
    }

    pub(crate) fn worker_ref(self) -> Option<WorkerRef> {
        match self {
            Self::Session(target) => Some(target.worker()),
            Self::Opening(_) => None,
            Self::Stateless(_, worker) => Some(worker),
        }
    }

    pub fn target(self) -> Option<Target> {
        match self {
            Self::Session(target) => Some(target),
            Self::Opening(_) | Self::Stateless(..) => None,
        }
    }
}
