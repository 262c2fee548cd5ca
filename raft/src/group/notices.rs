//! Coalesces commit notices: append requests that have no entries, and only advance a member's commit index.
//!
//! The next entry carries the commit index too. Under load one follows immediately, so most notices can be dropped. The delay
//! also lets the proposer's reply go out first.

use super::types::TypeConfig;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use pontoon_host::clock;
use std::time::Duration;

/// How long a notice waits for the next request: as long as the first call of a new session takes, which it would slow down.
/// Members apply committed entries that much later.
const WAITS: Duration = Duration::from_millis(2);

type Request = AppendEntriesRequest<TypeConfig>;

/// Drops each request without entries that another request follows in time.
pub(super) fn gather(requests: BoxStream<'static, Request>) -> BoxStream<'static, Request> {
    let gathered = futures::stream::unfold(requests.fuse(), |mut requests| async move {
        let mut next = requests.next().await?;
        let deadline = clock::now() + WAITS;
        while next.entries.is_empty()
            && let Ok(Some(later)) = tokio::time::timeout_at(deadline, requests.next()).await
        {
            next = later;
        }
        if next.entries.is_empty() {
            // An idle runtime runs timers up to 1 ms late, so this one often fires in the wakeup for the next proposal.
            tokio::task::yield_now().await;
            next = requests.next().now_or_never().flatten().unwrap_or(next);
        }
        Some((next, requests))
    });
    gathered.boxed()
}

#[cfg(test)]
mod tests {
    use super::super::types::{self, Entry, LeaderId, Vote};
    use super::*;
    use openraft::EntryPayload;
    use openraft::vote::RaftLeaderId as _;
    use tokio::sync::mpsc;

    fn request(committed: u64, entries: u64) -> Request {
        let entry = |index| Entry {
            log_id: types::log_id(1, 1, index),
            payload: EntryPayload::Blank,
        };
        AppendEntriesRequest {
            vote: Vote {
                leader_id: LeaderId::new(1, 1),
                committed: true,
            },
            prev_log_id: Some(types::log_id(1, 1, committed)),
            leader_commit: Some(types::log_id(1, 1, committed)),
            entries: (committed + 1..)
                .take(entries as usize)
                .map(entry)
                .collect(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn notice_is_dropped_only_if_another_request_follows_in_time() {
        let (sender, receiver) = mpsc::channel(8);
        let requests = futures::stream::unfold(receiver, |mut receiver| async move {
            Some((receiver.recv().await?, receiver))
        });
        let mut gathered = gather(requests.boxed());
        for (committed, entries) in [(1, 1), (2, 0), (3, 0), (4, 2), (6, 0)] {
            sender.try_send(request(committed, entries)).unwrap();
        }
        let mut next = async || {
            let next = gathered.next().await?;
            Some((next.leader_commit?.index, next.entries.len()))
        };
        assert_eq!(next().await, Some((1, 1)));
        assert_eq!(next().await, Some((4, 2)));
        assert_eq!(next().await, Some((6, 0)));
        sender.try_send(request(7, 0)).unwrap();
        drop(sender);
        assert_eq!(next().await, Some((7, 0)));
        assert_eq!(next().await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn entry_proposed_at_the_deadline_replaces_the_notice() {
        let (sender, requests) = futures::channel::mpsc::unbounded();
        sender.unbounded_send(request(1, 0)).unwrap();
        let deadline = clock::now() + WAITS;
        pontoon_host::tasks::detach(async move {
            tokio::time::sleep_until(deadline).await;
            // A proposal passes through several tasks.
            pontoon_host::tasks::detach(
                async move { sender.unbounded_send(request(1, 1)).unwrap() },
            );
        });
        let first = gather(requests.boxed()).next().await.unwrap();
        assert_eq!((first.entries.len(), clock::now()), (1, deadline));
    }

    #[tokio::test(start_paused = true)]
    async fn continuous_notices_are_not_delayed_forever() {
        let requests = futures::stream::unfold(0, |committed| async move {
            tokio::time::sleep(WAITS).await;
            Some((request(committed, 0), committed + 1))
        });
        let first = gather(requests.boxed()).next().await.unwrap();
        assert!(first.leader_commit.unwrap().index <= 2);
    }
}
