//! The result of a group's heartbeats: whether this node is connected, and at the leader, which nodes are alive. `beat` sends them.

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

/// A node is connected for this long after a confirmed heartbeat, which tolerates the loss of two.
pub(crate) const CONNECTED: Duration = Duration::from_secs(3);

/// One node's view of the heartbeats of one group.
#[derive(Debug, Default)]
pub(crate) struct Beats {
    state: Mutex<State>,
    /// This node is about to leave, and should not lead.
    leaving: AtomicBool,
    /// Whether this node is connected, as of its last heartbeat, confirmed or not.
    connected: watch::Sender<bool>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// The send time of the last confirmed heartbeat.
    pub(super) answered: Option<Instant>,
    /// Its round trip.
    pub(super) took: Duration,
    /// The leadership during which `heard` was collected, and its start.
    pub(super) leading: Option<(LeaderId, Instant)>,
    /// The last heartbeat of each node.
    pub(super) heard: SortedMap<NodeId, Heard>,
    /// The order in which nodes restart with another timing.
    pub(super) turns: Turns,
    /// By the last response, this node has no vote.
    pub(super) no_vote: bool,
    /// Number of voters that may fail, by the last response.
    pub(super) tolerance: Option<i32>,
    /// Another node reports that this node's number leads.
    pub(super) claimed: bool,
    pub(super) lag: Lag,
    /// A leader has opened a replication stream to this process, or this process has led.
    pub(super) reached: bool,
}

/// A node's last heartbeat, at the leader.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Heard {
    pub(crate) at: Instant,
    /// Its member id.
    pub(crate) member: u64,
    /// Its replica's timing.
    pub(crate) pace: Pace,
    /// It is about to leave.
    pub(crate) leaving: bool,
}

impl Beats {
    /// The age of this node's last confirmed heartbeat.
    pub(crate) fn age(&self) -> Option<Duration> {
        let answered = self.lock().answered?;
        Some(clock::now().saturating_duration_since(answered))
    }

    /// Whether a quorum has recently confirmed a heartbeat.
    pub(crate) fn is_connected(&self) -> bool {
        self.age().is_some_and(|age| age < CONNECTED)
    }

    /// Subscribes to [`Self::is_connected`].
    pub(crate) fn connection(&self) -> watch::Receiver<bool> {
        self.connected.subscribe()
    }

    pub(super) fn publish(&self) {
        wakes::set(&self.connected, self.is_connected());
    }

    /// The round trip of the last confirmed heartbeat: to the leader, its quorum and back.
    pub(crate) fn took(&self) -> Option<Duration> {
        let state = self.lock();
        state.answered.map(|_| state.took)
    }

    /// Whether a leader has recently reported that this node has no vote.
    pub(crate) fn no_vote(&self) -> bool {
        self.is_connected() && self.lock().no_vote
    }

    /// Number of voters that may fail without losing the quorum, as a leader has recently reported.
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

    /// Whether others report this node's number as the leader. If this node does not lead, they are outdated, or another process
    /// uses its number.
    pub(crate) fn claimed(&self) -> bool {
        self.lock().claimed
    }

    pub(super) fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Resets the state for a new incarnation of the group.
    pub(crate) fn forget(&self) {
        *self.lock() = State::default();
        self.publish();
    }

    /// Sets whether heartbeats report that this node is about to leave.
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
        // A late heartbeat of an earlier incarnation is ignored.
        let known = state.heard.get_or_insert_with(node_of(member), || heard);
        if known.member <= member {
            *known = heard;
        }
    }
}
