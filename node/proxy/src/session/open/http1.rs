//! Keeps new gRPC sessions away from workers that only support HTTP/1.1, if their function has others (C-ANY-7).
//!
//! The directory doesn't know protocols. A node learns a worker's from the first tunnel that a gRPC call can't use, and names
//! such workers in its later opens.

use super::Sessions;
use crate::admission::CallRequest;
use crate::tunnel::CallKind;
use parking_lot::Mutex;
use pontoon_proto::id::{VersionId, WorkerId};
use pontoon_raft::catalog::command::Version;
use pontoon_raft::directory::Directory;
use pontoon_raft::group::Group;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

/// How often an open checks the replicas while only HTTP/1.1 workers have free slots.
pub(super) const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The maximum number of remembered workers, which makes an open at most 70 KB. A full cache is cleared.
const WORKERS_MAX: usize = 4096;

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

    /// Those of a version that a directory still has.
    fn of(&self, version: VersionId, directory: &Directory) -> BTreeSet<WorkerId> {
        let versions = self.0.lock();
        let known = versions.get(&version).into_iter().flatten().copied();
        known.filter(|id| directory.worker(*id).is_some()).collect()
    }
}

/// The effect of known HTTP/1.1 workers on an open.
pub(super) enum Placement {
    /// None: the call is not gRPC, there are no such workers, or there are no others.
    Any,
    /// Another worker has a free slot here.
    At(Group<Directory>, Arc<Version>),
    /// All other workers are full.
    Busy,
}

impl Sessions {
    pub(super) fn place_grpc(&self, request: &CallRequest) -> Placement {
        if !self.avoids_http1(request) {
            return Placement::Any;
        }
        let (mut has_http1, mut has_other, mut free) = (false, false, None);
        for (candidate, group) in self.candidates(request) {
            let (version, state) = (candidate.version, group.state());
            let avoided = self.0.http1_workers.of(version.id, &state);
            has_http1 |= !avoided.is_empty();
            if group.connected() && state.has_worker_except(version.id, &avoided) {
                has_other = true;
                if free.is_none() && state.has_slot_except(version.id, &avoided) {
                    free = Some(Placement::At(group, version));
                }
            }
        }
        match has_http1 && has_other {
            true => free.unwrap_or(Placement::Busy),
            false => Placement::Any,
        }
    }

    /// The workers that an open must avoid, if its version has others in this region.
    pub(super) fn avoided_workers(
        &self,
        request: &CallRequest,
        group: &Group<Directory>,
        version: VersionId,
    ) -> BTreeSet<WorkerId> {
        if !self.avoids_http1(request) {
            return BTreeSet::new();
        }
        let state = group.state();
        let workers = self.0.http1_workers.of(version, &state);
        if state.has_worker_except(version, &workers) {
            workers
        } else {
            BTreeSet::new()
        }
    }

    fn avoids_http1(&self, request: &CallRequest) -> bool {
        let is_known =
            |version: &Arc<Version>| self.0.http1_workers.0.lock().contains_key(&version.id);
        request.kind == CallKind::Grpc
            && request.versions.iter().any(is_known)
            // The option needs format 7, as links do.
            && self.port().supports_links()
    }
}
