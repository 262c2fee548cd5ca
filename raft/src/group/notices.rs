//! What a leader tells its members without an entry: how much of the log is committed.
//!
//! The next entry says it too. Under load one comes at once, so most of these messages need not be sent; and the answer to
//! whoever proposed the entry goes out before them.

use super::types::TypeConfig;
use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _};
use openraft::raft::AppendEntriesRequest;
use pontoon_host::clock;
use std::time::Duration;

/// How long such a message waits for the next one: as long as the first call of a new session takes, which it would slow down.
/// A member applies that much later what is committed.
const WAITS: Duration = Duration::from_millis(2);

type Request = AppendEntriesRequest<TypeConfig>;

/// Leaves out each message without entries behind which another one comes in time.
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
    async fn a_message_without_entries_is_left_out_only_if_another_one_comes_in_time() {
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
    async fn a_member_that_gets_no_entries_yet_hears_from_its_leader_while_others_are_busy() {
        let requests = futures::stream::unfold(0, |committed| async move {
            tokio::time::sleep(WAITS).await;
            Some((request(committed, 0), committed + 1))
        });
        let first = gather(requests.boxed()).next().await.unwrap();
        assert!(first.leader_commit.unwrap().index <= 2);
    }
}
