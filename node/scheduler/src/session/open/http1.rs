//! Keeps new gRPC sessions away from workers that only support HTTP/1.1, if their function has others (C-ANY-7).
//!
//! The directory doesn't know protocols. A node learns a worker's from the first tunnel that a gRPC call can't use, and names
//! such workers in its later opens.

use parking_lot::Mutex;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::directory::Directory;
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of remembered workers, which makes an open at most 70 KB. A full cache is cleared.
pub(super) const WORKERS_MAX: usize = 4096;

/// The HTTP/1.1 workers to which gRPC sessions of this node were bound.
#[derive(Default)]
pub(in crate::session) struct Http1Workers(Mutex<BTreeMap<VersionId, BTreeSet<WorkerId>>>);

impl Http1Workers {
    pub(super) fn insert(&self, version: VersionId, worker: WorkerId) {
        let mut versions = self.0.lock();
        if versions.values().map(BTreeSet::len).sum::<usize>() >= WORKERS_MAX {
            versions.clear();
        }
        versions.entry(version).or_default().insert(worker);
    }

    /// The known HTTP/1.1 workers of a version that are still in `directory`.
    pub(super) fn of(&self, version: VersionId, directory: &Directory) -> BTreeSet<WorkerId> {
        let versions = self.0.lock();
        let known = versions.get(&version).into_iter().flatten().copied();
        known.filter(|id| directory.worker(*id).is_some()).collect()
    }
}
