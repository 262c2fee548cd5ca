//! ReadIndex (Raft dissertation, 6.4): how far a replica must be to answer a read that starts now, as
//! the leader says once a quorum has confirmed it.
//!
//! The consensus library could confirm, too. It takes an answer to an earlier message for one to every
//! later message that carried nothing new, though, so answers that were held up on their way can confirm a
//! leader that has been followed by another one. So only the index is the library's, and the question ours.

use super::core::{Core, Refused};
use super::liveness::spare;
use super::peer::Peers;
use super::read::Shared;
use super::types::Vote;
use crate::member::node_of;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{LinearizableReadError, RaftError};
use openraft::raft::linearizable_read::LinearizerOption;
use pontoon_host::tasks;
use std::collections::BTreeSet;
use std::sync::{Arc, Weak};

/// One of a core's shared questions, and the loop that asks it.
type Question = (Shared<Result<u64, Refused>>, BoxFuture<'static, ()>);

/// `confirm` and `reads` of a core that is being made.
pub(crate) fn questions(core: Weak<Core>) -> (Question, Question) {
    let leader = core.clone();
    let confirm = Shared::new(move || confirm(leader.clone()).boxed());
    let reads = Shared::new(move || {
        let core = core.clone();
        async move {
            match core.upgrade() {
                Some(core) => core.ask_index().await,
                None => Err(Refused::Unavailable),
            }
        }
        .boxed()
    });
    ((confirm.0, confirm.1.boxed()), (reads.0, reads.1.boxed()))
}

/// The read index, confirmed by a quorum after this was called; only at the leader.
async fn confirm(core: Weak<Core>) -> Result<u64, Refused> {
    let core = core.upgrade().ok_or(Refused::Unavailable)?;
    let within = core.timing.attempt();
    let vote = match core.raft.as_leader() {
        Ok(leader) => Vote {
            leader_id: *leader.leader_id(),
            committed: true,
        },
        Err(forward) => return Err(Refused::NotLeader(forward.leader_id.map(node_of))),
    };
    let confirmed = async {
        // The library's own lease is good enough for an index that is only taken here.
        let option = LinearizerOption::new(None, true).with_wait_timeout(within);
        let index = match core.raft.get_read_linearizer(option).await {
            Ok(linearizer) => linearizer.read_log_id().index(),
            Err(RaftError::APIError(LinearizableReadError::ForwardToLeader(forward))) => {
                return Err(Refused::NotLeader(forward.leader_id.map(node_of)));
            }
            Err(_) => return Err(Refused::Unavailable),
        };
        let followed = core.followed(vote).await;
        followed.then_some(index).ok_or(Refused::Unavailable)
    };
    let confirmed = tokio::time::timeout(2 * within, confirmed).await;
    confirmed.unwrap_or(Err(Refused::Unavailable))
}

impl Core {
    /// Whether a quorum has given its vote to nobody after this leader, this node, when it is asked now.
    async fn followed(self: &Arc<Self>, vote: Vote) -> bool {
        let metrics = self.raft.server_metrics();
        let voters = {
            let metrics = metrics.borrow_watched();
            let membership = metrics.membership_config.membership();
            membership.get_joint_config().clone()
        };
        let peers = Peers {
            origin: self.origin.clone(),
            transport: self.transport.clone(),
        };
        let others: BTreeSet<u64> = voters.iter().flatten().copied().collect();
        let others = others.into_iter().filter(|member| *member != self.member);
        let within = self.timing.attempt();
        let mut asked: FuturesUnordered<_> = others
            .map(|member| {
                let peer = self.asked.take(member);
                let mut peer = peer.unwrap_or_else(|| peers.asked(member));
                let core = Arc::downgrade(self);
                async move {
                    let follows = peer.follows(vote, within).await;
                    if follows && let Some(core) = core.upgrade() {
                        core.asked.keep(peer);
                    }
                    follows.then_some(member)
                }
            })
            .collect();
        let mut followers = BTreeSet::from([self.member]);
        while spare(&voters, |member| followers.contains(&member)) < 0 {
            match asked.next().await {
                Some(follower) => followers.extend(follower),
                None => return false,
            }
        }
        // Whoever is given up loses his stream, and the next question needs another one.
        if !asked.is_empty()
            && let Ok(late) = Arc::clone(&self.asked.late).try_acquire_owned()
        {
            tasks::detach(async move {
                while asked.next().await.is_some() {}
                drop(late);
            });
        }
        true
    }
}
