//! Keeps the sidecars' latest lists of sessions that have a client at a node without a quorum (C-RSM-11).

use bytes::Bytes;
use parking_lot::Mutex;
use pontoon_net::clock;
use pontoon_proto::id::{RequestId, WorkerId};
use std::collections::BTreeMap;
use std::time::Duration;
use tokio::time::Instant;

/// How long a list is valid. A sidecar repeats it every second.
const VALID_FOR: Duration = Duration::from_secs(5);

/// The lists that are not empty, each with its time.
#[derive(Default)]
pub struct InUse(Mutex<BTreeMap<WorkerId, (Instant, Vec<RequestId>)>>);

impl InUse {
    /// Replaces a worker's list.
    pub(super) fn report(&self, worker: WorkerId, ids: &[Bytes]) {
        let ids = Vec::from_iter(ids.iter().filter_map(|id| RequestId::from_slice(id)));
        if ids.is_empty() {
            self.0.lock().remove(&worker);
        } else {
            self.0.lock().insert(worker, (clock::now(), ids));
        }
    }

    /// The sessions of all valid lists, each with the worker that claims to have it.
    pub fn sessions(&self) -> Vec<(WorkerId, RequestId)> {
        let mut lists = self.0.lock();
        lists.retain(|_, (at, _)| at.elapsed() < VALID_FOR);
        lists
            .iter()
            .flat_map(|(worker, (_, ids))| ids.iter().map(|id| (*worker, *id)))
            .collect()
    }
}
