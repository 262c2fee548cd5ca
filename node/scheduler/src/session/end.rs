//! Ends a session on request (C-ABS-2, `session end`), and confirms an end at the sidecar before it is reported (C-RSM-10).
//!
//! A node that has just lost its peers still admits resumes, and only the sidecar can reject them (H-19).

use super::Sessions;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{RequestId, WorkerId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, Command, EndReason, Reply};
use pontoon_raft::group::{Group, Quorum};
use pontoon_tunnel::{Target, timeouts};
use std::time::Duration;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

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
        let deadline = clock::now() + timeouts::GROUP;
        let group = self.home(id, deadline).await?;
        let state = self.read_for(&group, id, deadline).await?;
        let session = state.session(id).ok_or(Fault::SessionNotFound)?;
        let binding = session.binding();
        if state.dormant_worker_of(id).is_some() {
            match self
                .revive_or_end(&group, id, clock::now() + timeouts::GROUP)
                .await
            {
                Ok(()) => {}
                Err(Fault::SessionNotFound) => return Ok(()),
                Err(_) => return Err(Fault::DirectoryUnavailable),
            }
        }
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
        let until = clock::now() + CONFIRM_WAIT;
        if let Some(binding) = binding
            && !self
                .end_at_sidecar(&group, id, binding, reason, until)
                .await
        {
            tracing::warn!(session = %id, worker = %binding.worker, "the sidecar has not confirmed the end of a session");
            return Err(Fault::DirectoryUnavailable);
        }
        Ok(())
    }

    /// As [`Self::end`]. With `Discarded`, it also gives up the save of a session that has ended (C-SAV-4).
    ///
    /// # Errors
    ///
    /// `SessionNotFound` if there is nothing to end or to give up. `DirectoryUnavailable` if the result is unknown.
    pub async fn end_for_operator(&self, id: RequestId, reason: EndReason) -> Result<(), Fault> {
        match self.end(id, reason).await {
            // A dormant session has ended for another reason by now.
            Ok(()) | Err(Fault::SessionNotFound) if reason == EndReason::Discarded => {}
            result => return result,
        }
        let group = self.home(id, clock::now() + timeouts::GROUP).await?;
        let proposed = group
            .propose(Command::DiscardSave { id }, timeouts::GROUP)
            .await;
        match proposed.map_err(|_| Fault::DirectoryUnavailable)?.reply {
            Reply::Done => Ok(()),
            _ => Err(Fault::SessionNotFound),
        }
    }

    /// Returns when no node admits a resume of an ended session: its sidecar has confirmed the end, or the heartbeat of every
    /// node that missed the end is stale. Also returns if the session is live or unknown, or its worker is lost.
    pub(super) async fn await_final_end(&self, id: RequestId, deadline: Instant) {
        let Some(group) = id.region().and_then(|region| self.0.cluster.region(region)) else {
            return;
        };
        let mut state = group.state();
        if state.session(id).is_some() {
            // The leader rejected an `Enter`, and this replica lags.
            match self.read_latest(&group, deadline).await {
                Ok(latest) => state = latest,
                Err(_) => return sleep(Quorum::FRESH_FOR).await,
            }
        }
        let end = state.recent_end(id);
        drop(state);
        let Some(end) = end.filter(|end| end.age < Quorum::FRESH_FOR) else {
            return;
        };
        let until = clock::now() + (Quorum::FRESH_FOR - end.age);
        match end.binding {
            Some(binding) => drop(
                self.end_at_sidecar(&group, id, binding, end.reason, until)
                    .await,
            ),
            None => sleep_until(until).await,
        }
    }

    /// Has a sidecar end a session. Returns true once it has confirmed that or its worker is lost, and false at `until`.
    pub(super) async fn end_at_sidecar(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        binding: Binding,
        reason: EndReason,
        until: Instant,
    ) -> bool {
        let target = Target {
            id,
            region: group.state().region(),
            generation: group.generation(),
            binding,
        };
        let within = until.saturating_duration_since(clock::now());
        self.port().request_end(&target, reason, within).await
            || is_lost(group, binding.worker, until).await
    }
}
