//! The result of a group's beats: whether this node is connected, and at the leader, which nodes are alive. `beat` sends them.

use super::lag::Lag;
use super::turns::Turns;
use super::types::LeaderId;
use crate::clock::{self, Instant};
use crate::maps::SortedMap;
use crate::member::{Pace, node_of};
use crate::wakes;
use parking_lot::{Mutex, MutexGuard};
use pontoon_proto::id::NodeId;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;

/// A node whose last answered beat is younger counts as connected: two beats may be lost.
pub(crate) const CONNECTED: Duration = Duration::from_secs(3);

/// What one node knows of the beats of one group.
#[derive(Debug, Default)]
pub(crate) struct Beats {
    state: Mutex<State>,
    /// This node is about to leave, and had better not lead.
    leaving: AtomicBool,
    /// Whether this node is connected, as of its last beat, answered or not.
    connected: watch::Sender<bool>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// When the last beat that was answered had been sent.
    pub(super) answered: Option<Instant>,
    /// How long its answer took.
    pub(super) took: Duration,
    /// The leadership during which the others were heard, and since when.
    pub(super) leading: Option<(LeaderId, Instant)>,
    /// Who was heard.
    pub(super) heard: SortedMap<NodeId, Heard>,
    /// Whose turn it is to start again with another timing.
    pub(super) turns: Turns,
    /// By the last answer, this node has no vote.
    pub(super) no_vote: bool,
    /// Number of voters that may fail, by the last answer.
    pub(super) tolerance: Option<i32>,
    /// Another node says that this node's number leads.
    pub(super) claimed: bool,
    pub(super) lag: Lag,
    /// A leader has opened a replication stream to this process, or this process has led.
    pub(super) reached: bool,
}

/// What a leader knows of one node by its last beat.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    pub(crate) at: Instant,
    /// Which member it is.
    pub(crate) member: u64,
    /// How patient its replica is.
    pub(crate) pace: Pace,
    /// It is about to leave.
    pub(crate) leaving: bool,
}

impl Beats {
    /// Since this node's last confirmed word to the group.
    pub(crate) fn age(&self) -> Option<Duration> {
        let answered = self.lock().answered?;
        Some(clock::now().saturating_duration_since(answered))
    }

    /// Whether this node counts.
    pub(crate) fn is_connected(&self) -> bool {
        self.age().is_some_and(|age| age < CONNECTED)
    }

    /// The same as it changes.
    pub(crate) fn connection(&self) -> watch::Receiver<bool> {
        self.connected.subscribe()
    }

    pub(super) fn publish(&self) {
        wakes::set(&self.connected, self.is_connected());
    }

    /// How long the last confirmed one was on its way, to the leader, its quorum and back.
    pub(crate) fn took(&self) -> Option<Duration> {
        let state = self.lock();
        state.answered.map(|_| state.took)
    }

    /// Whether a leader has said lately that this node has no vote.
    pub(crate) fn no_vote(&self) -> bool {
        self.is_connected() && self.lock().no_vote
    }

    /// Number of voters that may fail without losing the quorum, as a leader has said lately.
    pub(crate) fn tolerance(&self) -> Option<i32> {
        let age = self.age()?;
        self.lock().tolerance.filter(|_| age < CONNECTED)
    }

    /// Whether this replica stays behind a leader that it reaches.
    pub(crate) fn is_stuck(&self) -> bool {
        self.is_connected() && self.lock().lag.is_stuck()
    }

    /// Whether a leader has reached this process.
    pub(crate) fn was_reached(&self) -> bool {
        self.lock().reached
    }

    pub(crate) fn set_reached(&self) {
        self.lock().reached = true;
    }

    /// Whether others say that this node's number leads. When it does not, they may not have noticed
    /// yet, or another process leads under it.
    pub(crate) fn claimed(&self) -> bool {
        self.lock().claimed
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Another incarnation of the group begins: what was confirmed of the one before counts for
    /// nothing.
    pub(crate) fn forget(&self) {
        *self.lock() = State::default();
        self.publish();
    }

    /// Says with each beat from now on whether this node is about to leave.
    pub(crate) fn set_leaving(&self, leaving: bool) {
        self.leaving.store(leaving, Ordering::Relaxed);
    }

    /// Whether this node is about to leave.
    pub(crate) fn leaving(&self) -> bool {
        self.leaving.load(Ordering::Relaxed)
    }

    pub(super) fn heard(&self, member: u64, pace: Pace, leaving: bool) {
        let heard = Heard {
            at: clock::now(),
            member,
            pace,
            leaving,
        };
        let mut state = self.lock();
        // A late beat of an earlier life says nothing of this one.
        let known = state.heard.get_or_insert_with(node_of(member), || heard);
        if known.member <= member {
            *known = heard;
        }
    }
}
