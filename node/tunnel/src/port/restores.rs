//! Tells a sidecar which state to restore before a session's first tunnel, on a version with `--saved` (C-SAV-2).

use super::WorkerPort;
use crate::timeouts;
use crate::tunnel::Target;
use pontoon_proto::worker::SessionState;
use tokio::time::timeout;

impl WorkerPort {
    /// Whether a session's sidecar may still hold its tunnels back. No call may be sent ahead of such a tunnel.
    pub(crate) fn is_restoring(&self, target: &Target) -> bool {
        self.directories
            .replica(target.region)
            .is_some_and(|replica| {
                let worker = replica.worker(target.binding.worker);
                worker.is_some_and(|worker| worker.saver.is_some())
                    && replica
                        .session(target.id)
                        .is_none_or(|session| !session.is_restored)
            })
    }

    /// The state for the order of such a session's tunnel. Without it, the sidecar has the node ask again.
    pub(crate) async fn state_to_restore(&self, target: &Target) -> Option<SessionState> {
        // The directory's reply to an open may precede the replica's update.
        let bound = self.await_binding(target.id, target.region);
        timeout(timeouts::REMOTE_BINDING, bound).await.ok()?.ok()?;
        let replica = self.directories.replica(target.region)?;
        let state = replica.session(target.id)?.state_id()?;
        Some(SessionState {
            request_id: target.id.to_bytes().to_vec().into(),
            key: state.key.to_vec().into(),
            serial: state.serial,
            name: replica.name_of(target.id)?.text.clone(),
            ..SessionState::default()
        })
    }
}
