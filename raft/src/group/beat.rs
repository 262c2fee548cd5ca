//! Beats: how a node knows that it counts, and how a leader knows who lives.
//!
//! Each node tells each group's leader once a second that it lives; the leader answers only after a
//! quorum has confirmed it. So a node that got an answer was connected to the majority when it
//! asked, which hearing heartbeats doesn't prove (H-6, H-29). The leader's list of who was heard
//! starts anew with its leadership.

use super::core::{Core, Refused, node_number};
use super::liveness::{CONNECTED, Heartbeat, State};
use super::turns::Turns;
use crate::maps::SortedMap;
use crate::member::{Pace, node_of};
use crate::wakes;
use openraft::async_runtime::watch::WatchReceiver as _;
use pontoon_host::clock::{self, Instant};
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// Interval of beats, up to the next common moment.
const BEAT: Duration = Duration::from_millis(900);

/// The pause after a beat that was not answered: a failover is noticed within a few of these.
const RETRY: Duration = Duration::from_millis(200);

/// What a leader answers to a beat.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct BeatAnswer {
    /// It is the sender's turn to start again.
    pub(crate) restart: bool,
    /// The sender has no vote, by a committed membership.
    pub(crate) no_vote: bool,
    /// Number of voters that may fail now.
    pub(crate) tolerance: Option<i32>,
    /// The index of the leader's last applied entry.
    pub(crate) applied: u64,
}

impl Core {
    /// Serves a beat, also this node's own.
    pub(crate) async fn serve_beat(
        &self,
        member: u64,
        pace: Pace,
        leaving: bool,
    ) -> Result<BeatAnswer, Refused> {
        if self.leading().is_none() {
            // This node is no news to whoever asked it, itself included.
            let other = self.leader().filter(|leader| *leader != self.me);
            return Err(Refused::NotLeader(other));
        }
        self.beats.receive(member, pace, leaving);
        // Before the confirmation, which then stands for it too.
        let members = self.members();
        self.confirmed().await?;
        let no_vote = members.as_ref().is_some_and(|members| {
            let votes = members.voters.iter().any(|set| set.contains(&member));
            members.committed && !votes
        });
        let (tolerance, turn) = {
            let state = self.beats.lock();
            let tolerance = members.map(|members| {
                // At least 0, because a quorum has just responded.
                state
                    .tolerance_at_leader(self.member, &members.voters, clock::now())
                    .max(0)
            });
            (tolerance, state.turns.now())
        };
        Ok(BeatAnswer {
            restart: turn == Some(node_of(member)),
            no_vote,
            tolerance,
            applied: self.applied_index(),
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
        Some(self.beats.lock().received.clone())
    }

    /// Gives a node its turn to start again, or nobody.
    pub(crate) fn give_turn(&self, node: Option<NodeId>) {
        self.beats.lock().turns.give(node, clock::now());
    }

    /// The nodes that have had a turn for longer than this, and still don't have this pace.
    pub(crate) fn overdue(&self, at_most: Duration, pace: Pace) -> Vec<NodeId> {
        let mut state = self.beats.lock();
        let State {
            turns, received, ..
        } = &mut *state;
        let late = |node| {
            let last = received.get(&node);
            last.is_some_and(|last| last.pace != pace)
        };
        turns.overdue(clock::now(), at_most, late)
    }

    /// Whether the node that has its turn is starting again: silent, and for less than this. Another one
    /// that stopped meanwhile might cost the quorum.
    pub(crate) fn waits_for_turn(&self, at_most: Duration) -> bool {
        let turn = self.beats.lock().turns.now();
        let silent = turn.and_then(|node| self.silent_for(node));
        silent.is_some_and(|silent| (CONNECTED..at_most).contains(&silent))
    }

    /// Starts the list of who was heard anew, after a pause in which nobody could be.
    pub(crate) fn forget_heard(&self) {
        self.beats.lock().leading = None;
    }

    /// Since when this leader has not heard of a node; none when this node does not lead.
    pub(crate) fn silent_for(&self, node: NodeId) -> Option<Duration> {
        let since = self.leading()?;
        let state = self.beats.lock();
        let last = state
            .received
            .get(&node)
            .map_or(since, |last| last.at.max(since));
        Some(clock::now().saturating_duration_since(last))
    }

    /// When this leadership was first noticed here; none when this node does not lead.
    pub(crate) fn leading(&self) -> Option<Instant> {
        let leader = self.raft.as_leader().ok().filter(|_| self.leads());
        let mut state = self.beats.lock();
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
                state.turns = Turns::default();
                Some(now)
            }
        }
    }

    /// Whether the replica has stopped for good, as it does when its storage fails.
    pub(crate) fn stopped(&self) -> bool {
        let metrics = self.raft.metrics();
        metrics.borrow_watched().running_state.is_err()
    }

    async fn beat(&self, to: NodeId) -> Result<BeatAnswer, Refused> {
        let leaving = self.beats.leaving();
        if to == self.me {
            return self.serve_beat(self.member, self.pace, leaving).await;
        }
        let within = self.timing.attempt();
        let request = pb::BeatRequest {
            envelope: Some(self.origin.envelope(0)),
            member: self.member,
            pace: pace_number(self.pace),
            leaving,
        };
        let sent = self.transport.beat(to, request, within);
        let Ok(Ok(reply)) = tokio::time::timeout(within, sent).await else {
            return Err(Refused::Unavailable);
        };
        match reply.refusal() {
            pb::Refusal::Unspecified => Ok(BeatAnswer {
                restart: reply.restart,
                no_vote: reply.no_vote,
                tolerance: reply.failure_tolerance,
                applied: reply.applied,
            }),
            pb::Refusal::NotLeader => Err(Refused::NotLeader(node_number(reply.leader_node))),
            _ => Err(Refused::Unavailable),
        }
    }
}

/// A pace on the wire.
fn pace_number(pace: Pace) -> i32 {
    match pace {
        Pace::Lan => pb::Pace::Lan.into(),
        Pace::Wan => pb::Pace::Wan.into(),
    }
}

/// Beats for as long as the core lives.
pub(crate) async fn run(core: Weak<Core>) {
    let mut guess = 0;
    // Whoever is said to lead may be gone, and then only others can say who leads now.
    let mut failed = false;
    loop {
        let Some(core) = core.upgrade() else { return };
        if core.stopped() {
            // It applies nothing any more, so whatever others confirm, this node must not count: who waits
            // for it would wait for ever.
            core.beats.forget();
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
            None => Err(Refused::Unavailable),
        };
        // Also before an answer counts: it may end a silence that nobody has heard of, as after a pause.
        core.beats.publish();
        let is_answered = answered.is_ok();
        let again = match answered {
            Ok(answer) => {
                failed = false;
                if to != core.leader() {
                    core.learn(to);
                }
                let applied = core.applied_index();
                let mut state = core.beats.lock();
                let elapsed = state
                    .confirmed_at
                    .map(|before| sent.saturating_duration_since(before));
                let elapsed = elapsed.filter(|elapsed| *elapsed < CONNECTED);
                state
                    .lag
                    .observe(answer.applied, applied, elapsed.unwrap_or_default());
                state.reached |= to == Some(core.me);
                (state.confirmed_at, state.no_vote) = (Some(sent), answer.no_vote);
                state.took = clock::now().saturating_duration_since(sent);
                state.tolerance = answer.tolerance;
                state.claimed = false;
                drop(state);
                core.beats.publish();
                wakes::set(&core.turn, answer.restart);
                wakes::next(BEAT)
            }
            Err(refused) => {
                let told = match refused {
                    Refused::NotLeader(told) => told,
                    Refused::Unavailable => None,
                };
                core.learn(told);
                if to != Some(core.me) {
                    core.beats.lock().claimed = told == Some(core.me);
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

/// Who else may know the leader, in turn.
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
