//! Node heartbeats: they show a node that it is connected to a quorum, and the leader which nodes are alive.
//!
//! Each node sends each group's leader a heartbeat once a second, and the leader responds only after a quorum has confirmed its
//! leadership. So a response proves that the node was connected to the majority when it sent the request, which receiving
//! Raft's own heartbeats does not (H-6, H-29). The leader's record of heartbeats is reset with each leadership.

use super::core::{Core, LeaderError, node_number};
use super::history::Checkpoint;
use super::liveness::{Heartbeat, Sender, State};
use super::quorum::Quorum;
use super::rolling_restart::RestartTurns;
use crate::maps::SortedMap;
use crate::member::{TimingProfile, node_of};
use crate::wakes;
use openraft::async_runtime::watch::WatchReceiver as _;
use pontoon_host::clock::{self, Instant};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval of heartbeats, rounded up to the next shared wake-up. It includes the wait for the response, which takes up to three
/// round trips; otherwise distant nodes would lose their quorum between two heartbeats.
const INTERVAL: Duration = Duration::from_millis(900);

/// Retry delay after a failed heartbeat. A failover is noticed within a few retries.
const RETRY: Duration = Duration::from_millis(200);

/// The leader's response to a heartbeat.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HeartbeatResponse {
    /// It is the sender's turn to restart its replica.
    pub(crate) restart: bool,
    /// The sender has no vote, by a committed membership.
    pub(crate) no_vote: bool,
    /// Number of voters that may fail now.
    pub(crate) tolerance: Option<i32>,
    /// The index of the leader's last applied entry.
    pub(crate) applied: u64,
    /// The leader's running checksum.
    pub(crate) checkpoint: Option<Checkpoint>,
    /// No entry after this one was committed when the heartbeat arrived.
    pub(crate) read_index: Option<u64>,
}

impl Core {
    /// Serves a heartbeat, including this node's own.
    pub(crate) async fn serve_heartbeat(
        &self,
        sender: Sender,
    ) -> Result<HeartbeatResponse, LeaderError> {
        if self.leading().is_none() {
            // Redirecting the sender to this node would not help.
            let other = self.leader().filter(|leader| *leader != self.me);
            return Err(LeaderError::NotLeader(other));
        }
        let member = sender.member;
        self.heartbeats.receive(sender);
        // Read before the confirmation, so that the confirmation covers it.
        let members = self.members();
        let read_index = self.confirmed().await?;
        let no_vote = members.as_ref().is_some_and(|members| {
            let votes = members.voters.iter().any(|set| set.contains(&member));
            members.committed && !votes
        });
        let (tolerance, turn) = {
            let state = self.heartbeats.lock();
            let tolerance = members.map(|members| {
                // At least 0, because a quorum has just responded.
                state
                    .tolerance_at_leader(self.member, &members.voters, clock::now())
                    .max(0)
            });
            (tolerance, state.turns.now())
        };
        Ok(HeartbeatResponse {
            restart: turn == Some(node_of(member)),
            no_vote,
            tolerance,
            applied: self.applied_index(),
            checkpoint: self.history.latest(),
            read_index: Some(read_index),
        })
    }

    fn applied_index(&self) -> u64 {
        let metrics = self.raft.metrics();
        let applied = metrics.borrow_watched().last_applied;
        applied.map_or(0, |id| id.index)
    }

    /// Each node's last heartbeat during this leadership; `None` if this node does not lead.
    pub(crate) fn heartbeats(&self) -> Option<SortedMap<NodeId, Heartbeat>> {
        self.leading()?;
        Some(self.heartbeats.lock().received.clone())
    }

    /// Sets the node whose turn it is to restart, if any.
    pub(crate) fn give_turn(&self, node: Option<NodeId>) {
        self.heartbeats.lock().turns.give(node, clock::now());
    }

    /// The nodes that have had a turn for longer than this, and still don't have this timing profile.
    pub(crate) fn overdue(&self, at_most: Duration, profile: TimingProfile) -> Vec<NodeId> {
        let mut state = self.heartbeats.lock();
        let State {
            turns, received, ..
        } = &mut *state;
        let late = |node| {
            let last = received.get(&node);
            last.is_some_and(|last| last.sender.profile != profile)
        };
        turns.overdue(clock::now(), at_most, late)
    }

    /// Whether the node that has the turn is restarting: it has been unresponsive, for less than `at_most`. Stopping another
    /// one now might lose the quorum.
    pub(crate) fn waits_for_turn(&self, at_most: Duration) -> bool {
        let turn = self.heartbeats.lock().turns.now();
        let silent = turn.and_then(|node| self.silent_for(node));
        silent.is_some_and(|silent| (Quorum::CONNECTED_FOR..at_most).contains(&silent))
    }

    /// Resets the record of heartbeats, after a pause in which none could be received.
    pub(crate) fn reset_heartbeats(&self) {
        self.heartbeats.lock().leading = None;
    }

    /// The time since this leader's last heartbeat from a node; `None` if this node does not lead.
    pub(crate) fn silent_for(&self, node: NodeId) -> Option<Duration> {
        let since = self.leading()?;
        let state = self.heartbeats.lock();
        let last = state
            .received
            .get(&node)
            .map_or(since, |last| last.at.max(since));
        Some(clock::now().saturating_duration_since(last))
    }

    /// The time at which this node first noticed its current leadership; `None` if it does not lead.
    pub(crate) fn leading(&self) -> Option<Instant> {
        let leader = self.raft.as_leader().ok().filter(|_| self.leads());
        let mut state = self.heartbeats.lock();
        let Some(leader) = leader else {
            state.leading = None;
            return None;
        };
        match state.leading {
            Some((id, since)) if id == *leader.leader_id() => Some(since),
            _ => {
                let now = clock::now();
                state.leading = Some((*leader.leader_id(), now));
                state.received = SortedMap::default();
                state.inherited = state.tolerance.zip(state.confirmed_at);
                state.turns = RestartTurns::default();
                Some(now)
            }
        }
    }

    /// Whether the replica has stopped permanently, for example after a storage error.
    pub(crate) fn stopped(&self) -> bool {
        let metrics = self.raft.metrics();
        metrics.borrow_watched().running_state.is_err()
    }

    /// Sends a heartbeat, and compares this replica with the leader's.
    async fn beat(&self, to: NodeId) -> Result<HeartbeatResponse, LeaderError> {
        let applied = self.applied_index();
        let answer = self.send_heartbeat(to).await?;
        if to == self.me {
            // A leader's read index is at least that of its own first entry.
            if answer.read_index <= Some(answer.applied) {
                self.history.lead();
            }
        } else if answer
            .read_index
            .is_some_and(|committed| committed < applied)
        {
            self.history.report(applied, to);
        } else if let Some(checkpoint) = answer.checkpoint {
            self.history.compare(checkpoint, to);
        }
        Ok(answer)
    }

    async fn send_heartbeat(&self, to: NodeId) -> Result<HeartbeatResponse, LeaderError> {
        let leaving = self.heartbeats.leaving() || self.history.divergence().is_some();
        let farthest = self.heartbeats.farthest();
        if to == self.me {
            let sender = Sender {
                member: self.member,
                profile: self.profile,
                leaving,
                farthest,
            };
            return self.serve_heartbeat(sender).await;
        }
        let within = self.timing.attempt();
        let request = pb::BeatRequest {
            envelope: Some(self.origin.envelope(0)),
            member: self.member,
            pace: profile_number(self.profile),
            leaving,
            farthest_ms: farthest.as_millis() as u32,
        };
        let sent = self.transport.beat(to, request, within);
        let Ok(Ok(reply)) = tokio::time::timeout(within, sent).await else {
            return Err(LeaderError::Unavailable);
        };
        match reply.refusal() {
            pb::Refusal::Unspecified => Ok(HeartbeatResponse {
                restart: reply.restart,
                no_vote: reply.no_vote,
                tolerance: reply.failure_tolerance,
                applied: reply.applied,
                checkpoint: reply.checked_index.map(|index| Checkpoint {
                    index,
                    checksum: reply.checksum,
                }),
                read_index: reply.read_index,
            }),
            pb::Refusal::NotLeader => Err(LeaderError::NotLeader(node_number(reply.leader_node))),
            _ => Err(LeaderError::Unavailable),
        }
    }
}

/// The wire form of a timing profile.
fn profile_number(profile: TimingProfile) -> i32 {
    match profile {
        TimingProfile::Lan => pb::Pace::Lan.into(),
        TimingProfile::Wan => pb::Pace::Wan.into(),
        TimingProfile::Far => pb::Pace::Far.into(),
    }
}

/// Sends heartbeats until the core is dropped.
pub(crate) async fn run(core: Weak<Core>) {
    let mut guess = 0;
    // After a failure, ask other nodes: the presumed leader may be dead.
    let mut failed = false;
    loop {
        let Some(core) = core.upgrade() else { return };
        if core.stopped() {
            // The replica applies nothing any more, so this node must report itself disconnected. Otherwise reads would wait
            // forever.
            core.heartbeats.disconnect();
            drop(core);
            tokio::time::sleep(RETRY).await;
            continue;
        }
        let sent = clock::now();
        let mut server = core.raft.server_metrics();
        let leader_before = server.borrow_watched().current_leader;
        let known = core.leader().filter(|_| !failed);
        let to = known.or_else(|| next_guess(&core, &mut guess));
        let answered = match to {
            Some(node) => core.beat(node).await,
            None => Err(LeaderError::Unavailable),
        };
        // Publish before recording the response too: it may end a disconnection that watchers haven't seen yet, as after a
        // pause.
        core.heartbeats.publish();
        let is_answered = answered.is_ok();
        let again = match answered {
            Ok(answer) => {
                failed = false;
                if to != core.leader() {
                    core.learn(to);
                }
                let applied = core.applied_index();
                let mut state = core.heartbeats.lock();
                let elapsed = state
                    .confirmed_at
                    .map(|before| sent.saturating_duration_since(before));
                let elapsed = elapsed.filter(|elapsed| *elapsed < Quorum::CONNECTED_FOR);
                state
                    .lag
                    .observe(answer.applied, applied, elapsed.unwrap_or_default());
                if elapsed.is_none() {
                    let unfinished = state.outage.filter(|(_, index)| applied < *index);
                    let since = unfinished.map(|(since, _)| since).or(state.confirmed_at);
                    state.outage = since.map(|since| (since, answer.applied));
                }
                state.reached |= to == Some(core.me);
                state.confirmed_at = Some(sent);
                state.has_stopped = false;
                state.no_vote = answer.no_vote;
                state.took = clock::now().saturating_duration_since(sent);
                state.tolerance = answer.tolerance;
                state.claimed = false;
                drop(state);
                core.heartbeats.publish();
                wakes::set(&core.turn, answer.restart);
                wakes::next(INTERVAL.saturating_sub(sent.elapsed()))
            }
            Err(refused) => {
                let told = match refused {
                    LeaderError::NotLeader(told) => told,
                    LeaderError::Unavailable => None,
                };
                core.learn(told);
                if to != Some(core.me) {
                    core.heartbeats.lock().claimed = told == Some(core.me);
                }
                failed = told.is_none() && !failed;
                clock::now() + RETRY
            }
        };
        drop(core);
        // A new leader is asked immediately.
        let elected = async {
            while server.changed().await.is_ok() {
                let leader = server.borrow_watched().current_leader;
                if leader.is_some() && leader != leader_before {
                    return;
                }
            }
            std::future::pending().await
        };
        tokio::select! {
            biased;
            () = tokio::time::sleep_until(again) => {}
            () = elected, if !is_answered => failed = false,
        }
    }
}

/// The next node to ask for the leader, round-robin.
fn next_guess(core: &Arc<Core>, guess: &mut usize) -> Option<NodeId> {
    let known_nodes = core.known_nodes.load();
    let others: Vec<NodeId> = known_nodes
        .iter()
        .copied()
        .filter(|node| *node != core.me)
        .collect();
    *guess = guess.wrapping_add(1);
    (!others.is_empty()).then(|| others[*guess % others.len()])
}
