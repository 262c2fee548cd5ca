//! Decides the fate of a session whose worker is dormant, once a call needs it: the worker returns, or the session ends (K-ATT-9).
//!
//! After a partition, the directory may be wrong about a worker whose sidecar has stayed attached. So the nodes are asked first.
//! Nothing else in [`super`] ends such a session: a resume or a dial only fails with `NoWorkerInTime`.

use super::Sessions;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::Command;
use pontoon_raft::group::{Group, Quorum};
use pontoon_tunnel::{WorkerRef, timeouts};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};

/// How long a call waits for an attach before it asks the nodes again. The attach may have been rejected.
const ASK_AGAIN: Duration = Duration::from_millis(500);

/// Returns once a session's worker is not dormant in the local replica, or at `until`.
pub(super) async fn await_change(group: &Group<Directory>, id: RequestId, until: Instant) {
    let mut applied = group.changed();
    let changed = async {
        while group.state().dormant_worker_of(id).is_some() && applied.changed().await.is_ok() {}
    };
    let _or_still_dormant = timeout_at(until, changed).await;
}

impl Sessions {
    /// The directory of a session, if its local replica shows the session's worker as dormant.
    pub(super) fn dormant_in(&self, id: RequestId) -> Option<Group<Directory>> {
        let group = self.0.cluster.region(id.region()?)?;
        group.state().dormant_worker_of(id).map(|_| group)
    }

    /// Returns once a session's worker is not dormant.
    ///
    /// # Errors
    ///
    /// `SessionNotFound` if the session has ended, `NoWorkerInTime` if the attach is still pending at the deadline, and
    /// `DirectoryUnavailable` without a quorum.
    pub(super) async fn revive_or_end(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        deadline: Instant,
    ) -> Result<(), Fault> {
        // A call that has waited through the grace period is past its deadline.
        let deadline = deadline.max(clock::now() + timeouts::GROUP);
        let region = group.state().region();
        while let Some(worker) = group.state().dormant_worker_of(id) {
            if !self
                .port()
                .request_attach(WorkerRef { region, worker })
                .await
            {
                let end = |within| async move {
                    let proposed = group
                        .propose(Command::EndDormant { id }, within)
                        .await
                        .ok()?;
                    group.applied_at_least(proposed.index, within).await.ok()
                };
                self.retry(group, deadline, end).await?;
            } else if group.quorum() >= Quorum::Down {
                return Err(Fault::DirectoryUnavailable);
            } else if clock::now() >= deadline {
                return Err(Fault::NoWorkerInTime);
            } else {
                await_change(group, id, deadline.min(clock::now() + ASK_AGAIN)).await;
            }
        }
        group
            .state()
            .session(id)
            .map(drop)
            .ok_or(Fault::SessionNotFound)
    }
}
