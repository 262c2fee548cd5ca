//! One group on one node, untyped: its state, finding the leader, and reading.
//!
//! [`Core`] is what the typed handle and the serving side share. Everything here deals in encoded
//! commands and answers.

use super::lanes::Forwards;
use super::liveness::Beats;
use super::log::GroupLog;
use super::machine::Replica;
use super::network::Transport;
use super::peer::Origin;
use super::propose::Proposal;
use super::read::Shared;
use super::types::{Timing, TypeConfig};
use crate::member::{Pace, node_of};
use crate::store::snapshot::Snapshots;
use arc_swap::ArcSwap;
use futures::FutureExt;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::{Raft, ServerState};
use parking_lot::Mutex;
use pontoon_host::clock::{self, Instant};
use pontoon_host::tasks::Loops;
use pontoon_proto::backoff::Backoff;
use pontoon_proto::id::{GroupId, NodeId};
use pontoon_proto::peer as pb;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The delays between attempts. A failover takes several of the longest. They start again when the leader changes, because a new
/// leader rejects requests only until a quorum has acknowledged it.
pub(super) const RETRY: Backoff =
    Backoff::new(Duration::from_millis(10), Duration::from_millis(200));

/// Why a question to the leader has no answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// Perhaps that node leads.
    NotLeader(Option<NodeId>),
    /// No leader, no quorum, or out of reach.
    Unavailable,
}

/// Who is said to lead, by somebody who should know.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Hint {
    leader: NodeId,
    /// Whom this replica saw when it was told: once it sees another one, that is newer.
    instead_of: Option<NodeId>,
}

/// One group on one node.
pub(crate) struct Core {
    pub(crate) id: GroupId,
    pub(crate) generation: u64,
    pub(crate) me: NodeId,
    pub(crate) member: u64,
    pub(crate) kind: u8,
    pub(crate) raft: Raft<TypeConfig, Replica>,
    pub(crate) snapshots: Snapshots,
    pub(crate) origin: Origin,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) timing: Timing,
    pub(crate) pace: Pace,
    pub(crate) queue: mpsc::Sender<Proposal>,
    pub(crate) forwards: Forwards,
    /// Who may know the leader, for a replica that nobody talks to yet.
    pub(crate) known_nodes: Arc<ArcSwap<Vec<NodeId>>>,
    pub(crate) hint: Mutex<Option<Hint>>,
    pub(crate) beats: Arc<Beats>,
    pub(crate) log: GroupLog,
    /// Number of proposals' attempts that no leader answered.
    pub(crate) misses: watch::Sender<u64>,
    /// "Do I lead, as a quorum sees it, and how far?" Only asked while this node leads.
    pub(crate) confirm: Shared<Result<u64, Refused>>,
    /// "How far must a replica be to answer a linearizable read?"
    pub(crate) reads: Shared<Result<u64, Refused>>,
    pub(crate) loops: Loops,
    /// When this replica was started.
    pub(crate) began: Instant,
    /// Whether this replica was stopped.
    pub(crate) ended: watch::Sender<bool>,
    /// Whether the leader has given this node its turn to start again with another timing.
    pub(crate) turn: watch::Sender<bool>,
}

impl Core {
    /// The leader as this replica sees it, unless somebody has told it better since: a replica that is
    /// no member at present hears of no election, and sees for ever who led before.
    pub(crate) fn leader(&self) -> Option<NodeId> {
        let seen = self.seen_leader();
        match *self.hint() {
            Some(hint) if hint.instead_of == seen => Some(hint.leader),
            _ => seen,
        }
    }

    fn seen_leader(&self) -> Option<NodeId> {
        let metrics = self.raft.server_metrics();
        metrics.borrow_watched().current_leader.map(node_of)
    }

    /// Whether this replica believes that it leads. Only a confirmation makes sure.
    pub(crate) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    fn hint(&self) -> parking_lot::MutexGuard<'_, Option<Hint>> {
        self.hint.lock()
    }

    /// Remembers who is said to lead, unless it is this node, which would know.
    pub(crate) fn learn(&self, leader: Option<NodeId>) {
        let hint = leader
            .filter(|leader| *leader != self.me)
            .map(|leader| Hint {
                leader,
                instead_of: self.seen_leader(),
            });
        *self.hint() = hint;
    }

    /// The index that a replica must have applied to answer a read that starts now.
    pub(crate) async fn read_index(&self, within: Duration) -> Option<u64> {
        let deadline = clock::now() + within;
        let mut backoff = RETRY;
        loop {
            let wait = backoff.next_delay();
            match tokio::time::timeout_at(deadline, self.reads.ask()).await {
                Ok(Some(Ok(index))) => return Some(index),
                Err(_) => return None,
                Ok(_) if clock::now() + wait >= deadline => return None,
                Ok(_) => {}
            }
            if self.pause(wait).await {
                backoff.reset();
            }
        }
    }

    /// One attempt at a read index, by whoever leads.
    pub(super) async fn ask_index(&self) -> Result<u64, Refused> {
        match self.leader() {
            Some(node) if node == self.me => self.confirmed().await,
            Some(node) => {
                let within = self.timing.attempt();
                let request = pb::ReadIndexRequest {
                    envelope: Some(self.origin.envelope(0)),
                };
                let asked = self.transport.read_index(node, request, within);
                let Ok(Ok(reply)) = tokio::time::timeout(within, asked).await else {
                    self.learn(None);
                    return Err(Refused::Unavailable);
                };
                match reply.refusal() {
                    pb::Refusal::Unspecified => Ok(reply.index),
                    pb::Refusal::NotLeader => {
                        let leader = node_number(reply.leader_node);
                        self.learn(leader);
                        Err(Refused::NotLeader(leader))
                    }
                    _ => Err(Refused::Unavailable),
                }
            }
            None => Err(Refused::NotLeader(None)),
        }
    }

    /// A read index that a quorum has confirmed after this was called; only at the leader.
    pub(crate) async fn confirmed(&self) -> Result<u64, Refused> {
        self.confirm
            .ask()
            .await
            .unwrap_or(Err(Refused::Unavailable))
    }

    /// Returns when a command that is forwarded to `leader` now should be sent again.
    ///
    /// That is after one attempt, unless the group is merely slow to commit. If the command has reached the leader, it is in this
    /// replica's log by then, and a copy could not overtake it. So the retry is due only when those entries are committed, or when
    /// the leader changes.
    pub(super) async fn retry_due(&self, leader: NodeId) {
        tokio::time::sleep(self.timing.attempt()).await;
        let metrics = self.raft.metrics();
        let last = metrics.borrow_watched().last_log_index;
        let committed = || metrics.borrow_watched().local_committed.map(|id| id.index) >= last;
        while !committed() && self.leader() == Some(leader) {
            self.pause(self.timing.heartbeat).await;
        }
        if self.leader() == Some(leader) {
            // A hint may name a node that is dead.
            self.learn(None);
        }
    }

    /// Waits for `wait`, or until the leader, the vote, the role or the membership changes. Returns whether one has changed.
    pub(super) async fn pause(&self, wait: Duration) -> bool {
        let mut metrics = self.raft.server_metrics();
        // A receiver is given out as if what it shows were news; without this nobody would ever wait.
        metrics.changed().now_or_never();
        let changed = async {
            if metrics.changed().await.is_err() {
                // The replica has ended, and nothing will change any more.
                std::future::pending::<()>().await;
            }
        };
        tokio::time::timeout(wait, changed).await.is_ok()
    }

    /// Returns once this replica was stopped.
    pub(crate) async fn ended(&self) {
        self.ended.subscribe().wait_for(|ended| *ended).await.ok();
    }

    /// Ends the replica: its loops, then consensus. The log stays consistent at any point.
    pub(crate) async fn stop(&self) {
        self.ended.send_replace(true);
        self.loops.stop();
        self.raft.shutdown().await.ok();
    }
}

/// A node number from the wire; 0 is none.
pub(crate) fn node_number(number: u64) -> Option<NodeId> {
    u32::try_from(number)
        .ok()
        .filter(|number| *number != 0)
        .map(NodeId)
}
