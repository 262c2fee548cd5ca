//! Proposes `Enter`, which tells a session's directory that a client is connected to the session at this node. Proposes it
//! again if the directory has dropped this node from the session. Also proposes `Identify`, once a client has sent the id.

use super::Sessions;
use super::local::LocalSession;
use futures::{StreamExt as _, stream};
use pontoon_net::tasks::{self, Kind};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::RequestId;
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Command, Reply};
use pontoon_raft::group::Group;
use pontoon_tunnel::timeouts;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of concurrent proposals when many sessions are entered or left. A node may have tens of thousands, and
/// their holds end soon (H-10).
pub(super) const CONCURRENCY: usize = 256;

impl Sessions {
    /// Proposes the first `Enter` until the group responds, for as long as it may just be electing a leader. A retry repeats its
    /// sequence number, so it counts once.
    pub(super) async fn enter(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        seq: u64,
        window: Option<Duration>,
        deadline: Instant,
    ) -> Result<(), Fault> {
        let cluster = &self.0.cluster;
        let locals = &self.0.locals;
        let window_ms = window.map(|window| window.as_millis() as u64);
        let mut at = cluster.at();
        let mut seq = Some(seq);
        let propose = |within| {
            if cluster.at() != at {
                // A new boot epoch needs a new number, unless the clients have left meanwhile.
                at = cluster.at();
                seq = locals.next_enter_seq(id);
            }
            let at = at;
            let seq = seq;
            async move {
                let Some(seq) = seq else { return Some(Ok(())) };
                let enter = Command::Enter {
                    id,
                    at,
                    seq,
                    window_ms,
                };
                let entered = self.propose_enter(group, id, enter, within).await?;
                if let (Ok(()), Some(local)) = (entered, locals.get(id)) {
                    local.mark_entered(at);
                }
                Some(entered)
            }
        };
        self.retry(group, deadline, propose).await?
    }

    /// Proposes one `Enter` for a session that has connections here, with the longest requested reconnect window. False if the
    /// group did not respond.
    pub(super) async fn enter_once(&self, local: &LocalSession) -> bool {
        let id = local.target.id;
        let Some(group) = self.0.cluster.region(local.target.region) else {
            return false;
        };
        // If its clients have left meanwhile, their leave must stay the later command.
        let Some(seq) = self
            .0
            .locals
            .next_enter_seq(id)
            .filter(|_| !local.is_ended())
        else {
            return true;
        };
        let at = self.0.cluster.at();
        let window_ms = local.window_ms();
        let enter = Command::Enter {
            id,
            at,
            seq,
            window_ms,
        };
        let entered = self.propose_enter(&group, id, enter, timeouts::GROUP).await;
        if entered == Some(Ok(())) {
            local.mark_entered(at);
        }
        entered.is_some()
    }

    /// Reports that a client has sent a session's id, unless that has been done. No call waits for it.
    pub(super) fn identify(&self, local: &Arc<LocalSession>) {
        let cluster = &self.0.cluster;
        if local.is_identified.load(Ordering::Relaxed)
            || local.is_identified.swap(true, Ordering::Relaxed)
        {
            return;
        }
        let Some(group) = cluster.region(local.target.region) else {
            return;
        };
        let local = Arc::clone(local);
        tasks::spawn(Kind::Worker, "session identify", async move {
            let id = local.target.id;
            let proposed = group.propose(Command::Identify { id }, timeouts::GROUP);
            // After a failure, the next call proposes it again.
            let is_applied = proposed.await.is_ok();
            local.is_identified.store(is_applied, Ordering::Relaxed);
        });
    }

    /// Enters sessions again that the directory no longer has this node in, for example because it was declared lost during a
    /// pause or partition (H-10). The next reconciliation repeats what fails.
    pub(super) async fn reenter(&self, locals: Vec<Arc<LocalSession>>) {
        let enter = |local: Arc<LocalSession>| async move {
            self.enter_once(&local).await;
        };
        stream::iter(locals)
            .for_each_concurrent(CONCURRENCY, enter)
            .await;
    }

    /// Proposes an `Enter`, and closes the session here if it has ended. `None` without a response, or if this node's boot
    /// epoch is over.
    async fn propose_enter(
        &self,
        group: &Group<Directory>,
        id: RequestId,
        enter: Command,
        within: Duration,
    ) -> Option<Result<(), Fault>> {
        let reason = match group.propose(enter, within).await.ok()?.reply {
            Reply::Bound(_) => return Some(Ok(())),
            Reply::Ended(reason) => Some(reason),
            Reply::NotFound => None,
            _ => return None,
        };
        self.close_ended(id, reason);
        Some(Err(Fault::SessionNotFound))
    }
}
