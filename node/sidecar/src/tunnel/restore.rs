//! Holds a session's tunnels back until its state is restored (K-SAV-2).

use super::orders::OpenError;
use crate::incarnation::WorkerIncarnation;
use crate::saves::Restore;
use pontoon_net::clock;
use pontoon_proto::connect::RESTORE_WAIT;
use pontoon_proto::id::RequestId;
use pontoon_proto::worker::SessionState;
use std::sync::Arc;
use tokio::time::Instant;

impl WorkerIncarnation {
    /// Begins the restore of `state` if that is the first, and waits for its result until shortly after the tunnel was `ordered`.
    /// The restore continues after an error.
    pub(super) async fn await_restore(
        self: &Arc<Self>,
        id: RequestId,
        state: Option<Box<SessionState>>,
        ordered: Instant,
    ) -> Result<(), OpenError> {
        // Under the lock, so that the session's end finds its restore.
        if let Some(state) = state
            && let sessions = self.lock()
            && !sessions.ended
            && sessions.held.contains_key(&id)
        {
            let incarnation = Arc::clone(self);
            let on_failure = move || drop(incarnation.end(id, "restore_failed"));
            self.saves
                .restore(id, &state, self.worker.identity.fingerprint(), on_failure);
        }
        let mut table = self.saves.table.subscribe();
        let result = async {
            table
                .wait_for(|table| table.restore(id).is_some())
                .await
                .ok()?
                .restore(id)
        };
        match clock::within(RESTORE_WAIT.saturating_sub(ordered.elapsed()), result)
            .await
            .flatten()
        {
            Some(Restore::Succeeded) => Ok(()),
            Some(Restore::Failed) => Err(OpenError::RestoreFailed),
            Some(Restore::Ended) => Err(OpenError::Failed("the session has ended".to_owned())),
            None => Err(OpenError::Restoring),
        }
    }

    /// The error for a session that found no capacity. If it waits for a save that may never succeed, it ends, and opens elsewhere.
    pub(super) fn without_capacity(self: &Arc<Self>, id: RequestId) -> OpenError {
        if self.saves.blocked_slots() == 0 {
            return OpenError::Releasing;
        }
        self.end(id, "cancelled");
        OpenError::Busy
    }
}
