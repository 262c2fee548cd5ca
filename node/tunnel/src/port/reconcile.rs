//! Reconciles a directory with the sidecars that are attached to this node: asks them about the sessions of lost nodes,
//! detaches workers whose control stream has closed, and drains those whose key is invalid.

use super::{WorkerPort, key_watch, propose};
use pontoon_proto::id::{KeyId, RegionId, WorkerId};
use pontoon_proto::worker::{Forget, HeldSession, node_message};
use pontoon_raft::directory::command::Command;
use pontoon_raft::machine::{Clock, Machine as _};
use std::time::Duration;

/// For how long after the loss of a node sidecars are asked about its sessions: long enough to ask a paused one again.
const DESERTED_FOR: Duration = Duration::from_secs(25);

/// The maximum number of sessions in one `Forget`, at 40 bytes each.
const FORGET_MAX: usize = 4096;

impl WorkerPort {
    /// Asks sidecars about sessions whose nodes are all lost. If an entry node died before a session's first tunnel, no client
    /// knows the session, and its slot should not stay taken for the reconnect window (H-15). Only the sidecar can tell;
    /// [`super::control`] receives its response.
    pub(crate) fn check_deserted(&self, region: RegionId) {
        let Some(replica) = self.directories.replica(region) else {
            return;
        };
        let is_recent = |since: Clock| replica.clock().since(since) <= DESERTED_FOR;
        // Usually no node was lost, and nothing is scanned.
        if !replica.last_loss().is_some_and(is_recent) {
            return;
        }
        let generation = self.directories.generation(region);
        for worker in self.sidecars.workers() {
            let suspects = replica.sessions_of(worker).filter_map(|session| {
                let binding = session.binding()?;
                is_recent(replica.deserted(session)?).then(|| HeldSession {
                    request_id: session.id.to_bytes().to_vec().into(),
                    generation,
                    binding_index: binding.index,
                    slot: binding.slot,
                })
            });
            for sessions in suspects.collect::<Vec<_>>().chunks(FORGET_MAX) {
                let sessions = sessions.to_vec();
                let forget = node_message::Message::Forget(Forget { sessions });
                self.sidecars.send(worker, forget);
            }
        }
    }

    /// Detaches workers whose control stream here has closed and whose detach was lost.
    pub(crate) fn detach_orphans(&self, region: RegionId) {
        let at = self.at();
        // The replica first: each attachment that it shows was registered here before.
        let Some(replica) = self.directories.replica(region) else {
            return;
        };
        for worker in replica.attached_at(at.node) {
            let open = self.sidecars.stream_number(worker);
            let known = replica.worker(worker).into_iter();
            for one in known.flat_map(|worker| &worker.attachments) {
                let stream = one.stream;
                if one.open && one.at == at && open < Some(stream) {
                    let detach = Command::DetachWorker { worker, at, stream };
                    propose::once(&self.directories, region, detach);
                }
            }
        }
    }

    /// The workers of a region that must lose their tunnels, because their key was revoked.
    pub(crate) fn cut_off_workers(&self, region: RegionId) -> Vec<WorkerId> {
        let Some(replica) = self.directories.replica(region) else {
            return Vec::new();
        };
        let keys = replica.worker_keys();
        keys.filter(|(worker, key)| self.is_cut_off(*worker, *key))
            .map(|(worker, _)| worker)
            .collect()
    }

    /// Whether a worker with this recorded key gets no calls. A control stream has a later key, or is about to close.
    pub(super) fn is_cut_off(&self, worker: WorkerId, key: KeyId) -> bool {
        self.directories.is_cut_off(key) && !self.sidecars.is_attached(worker)
    }

    /// Drains the workers of a region whose key is no longer valid.
    pub(crate) fn drain_invalid_keys(&self, region: RegionId) {
        key_watch::sweep(&self.directories, region);
    }
}
