//! The follower's side of heartbeats: a response does not wait for the sync of unrelated entries.
//!
//! The consensus library responds to an append request only once everything that it has accepted is durable. If syncs take longer
//! than the heartbeat interval, the leader then loses its lease and rejects writes. A request without entries claims only two
//! things, and both can be checked without that sync:
//!
//! * The follower had voted for no later leader when the request arrived. This is read from the library's state afterwards, and
//!   votes only increase.
//! * The vote and the log up to `prev_log_id` are durable. This is read from the flush point.

use super::core::Core;
use super::slow_sync::Flushed;
use super::types::{LogId, TypeConfig, Vote};
use openraft::raft::{AppendEntriesRequest, StreamAppendResult};
use pontoon_host::clock;
use std::time::Duration;

/// How long a heartbeat waits for the library's own response. With a healthy disk that comes first.
const SYNC_WAIT: Duration = Duration::from_millis(10);

/// Whether a success response to `leader` would acknowledge only what is durable, and confirm no deposed leader. `voted` is the
/// follower's latest vote, durable or not.
fn may_acknowledge(leader: Vote, prev: Option<LogId>, voted: Vote, flushed: Flushed) -> bool {
    // Both ids are in this leader's log, so the later one implies the earlier one.
    voted == leader && flushed.0 == leader && prev <= flushed.1
}

impl Core {
    /// Serves an append request without entries. Returns `None` if the replica has stopped.
    pub(super) async fn serve_heartbeat(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Option<StreamAppendResult<TypeConfig>> {
        let (leader, prev) = (request.vote, request.prev_log_id);
        tokio::select! {
            biased;
            // The library gets the request in either case: it renews the lease, and learns what is committed.
            response = self.raft.append_entries(request) => {
                self.slow_sync.clear();
                Some(response.ok()?.into_stream_result(prev, prev))
            }
            Some(true) = self.acknowledges_early(leader, prev) => Some(Ok(prev)),
        }
    }

    async fn acknowledges_early(&self, leader: Vote, prev: Option<LogId>) -> Option<bool> {
        tokio::time::sleep(SYNC_WAIT).await;
        let voted = self.raft.with_raft_state(|state| *state.vote_ref());
        let voted = voted.await.ok()?;
        let flushed = self.raft.watch_log_progress().get()?;
        let flushed = (flushed.vote, flushed.last_log_id);
        let stalled = self.slow_sync.is_stalled(flushed, clock::now());
        Some(!stalled && may_acknowledge(leader, prev, voted, flushed))
    }
}

#[cfg(test)]
mod tests {
    use super::super::types::{LeaderId, log_id};
    use super::*;
    use openraft::vote::RaftLeaderId as _;

    fn vote(term: u64, committed: bool) -> Vote {
        Vote {
            leader_id: LeaderId::new(term, 1),
            committed,
        }
    }

    #[test]
    fn only_durable_state_of_the_current_leader_is_acknowledged() {
        let (old, leader, candidate) = (vote(1, true), vote(2, true), vote(3, false));
        let at = |index| Some(log_id(2, 1, index));
        for (prev, voted, flushed, expected, case) in [
            (at(7), leader, (leader, at(7)), true, "durable"),
            (at(6), leader, (leader, at(7)), true, "earlier entry"),
            (None, leader, (leader, None), true, "only the vote"),
            (at(8), leader, (leader, at(7)), false, "entry not synced"),
            (at(7), leader, (leader, None), false, "log not matched"),
            (None, leader, (old, None), false, "vote not synced"),
            (None, candidate, (leader, at(7)), false, "deposed"),
        ] {
            let acknowledged = may_acknowledge(leader, prev, voted, flushed);
            assert_eq!(acknowledged, expected, "{case}");
        }
    }
}
