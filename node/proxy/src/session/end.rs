//! Ending a session on request (C-ABS-2, the admin verb).

use super::Sessions;
use crate::timeouts;
use crate::tunnel::Target;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, EndReason, Reply};
use pontoon_raft::group::Group;
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long the sidecar's confirmation is waited for.
const CONFIRM_WAIT: Duration = Duration::from_secs(5);

/// Whether a worker is lost by then, and its sessions with it: one that is recycled may have died before its sidecar was
/// asked.
async fn is_lost(group: &Group<Directory>, worker: WorkerId, until: Instant) -> bool {
    let mut applied = group.changed();
    while group.state().worker(worker).is_some() {
        if !matches!(timeout_at(until, applied.changed()).await, Ok(Ok(()))) {
            return false;
        }
    }
    true
}

impl Sessions {
    /// Ends any session, and waits for its sidecar to confirm that (H-19).
    ///
    /// # Errors
    ///
    /// `SessionNotFound` if that is certain. `DirectoryUnavailable` if it can't be determined, or the sidecar has not confirmed.
    pub async fn end(&self, id: RequestId, reason: EndReason) -> Result<(), Fault> {
        let deadline = pontoon_net::clock::now() + timeouts::GROUP;
        let group = self.home(id, deadline).await?;
        let state = self.read_for(&group, id, deadline).await?;
        let session = state.session(id).ok_or(Fault::SessionNotFound)?;
        let binding = session.binding();
        let proposed = group
            .propose(Command::End { id, reason }, timeouts::GROUP)
            .await
            .map_err(|_| Fault::DirectoryUnavailable)?;
        match proposed.reply {
            Reply::NotFound => return Err(Fault::SessionNotFound),
            Reply::Ended(before) if before != reason => return Err(Fault::SessionNotFound),
            _ => {}
        }
        self.close_ended(id, Some(reason));
        if let (Some(binding), Some(region)) = (binding, id.region()) {
            let target = Target {
                id,
                region,
                generation: group.generation(),
                binding,
            };
            let until = pontoon_net::clock::now() + CONFIRM_WAIT;
            let confirmed = self.port().request_end(&target, reason, CONFIRM_WAIT).await;
            if !confirmed && !is_lost(&group, binding.worker, until).await {
                // A node that is cut off could still take a client there.
                tracing::warn!(session = %id, worker = %binding.worker, "the sidecar has not confirmed the end of a session");
                return Err(Fault::DirectoryUnavailable);
            }
        }
        Ok(())
    }
}
