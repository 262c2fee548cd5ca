//! The typed face of a group.

use super::begin::{self, Untyped};
use super::core::Core;
use super::current::Current;
use super::error::{GroupError, ProposeError, Unavailable};
use super::liveness::Beats;
use super::machine::Published;
use super::setup::Setup;
use super::types::LogId;
use crate::codec;
use crate::machine::Machine;
use crate::member::{Pace, node_of};
use bytes::Bytes;
use openraft::async_runtime::watch::WatchReceiver as _;
use pontoon_host::clock;
use pontoon_proto::id::{GroupId, NodeId};
use pontoon_proto::metrics::Histogram;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{broadcast, watch};

/// Minimum time between two starts of a replica that dies.
const REVIVED_AFTER: Duration = Duration::from_secs(30);

/// The answer to a proposal.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Proposed<R> {
    /// What the state machine said.
    pub reply: R,
    /// The entry that holds the command.
    pub index: u64,
}

/// One replicated group, as one node takes part in it.
///
/// The replica behind the handle can be exchanged ([`Group::restart`]): what readers see only moves
/// forward meanwhile, and callers that wait go on with the new one.
pub struct Group<M: Machine>(Arc<Inner<M>>);

struct Inner<M: Machine> {
    id: GroupId,
    current: Current,
    published: Arc<Published<M>>,
    beats: Arc<Beats>,
    empty: M,
    commits: Arc<Histogram>,
}

impl<M: Machine> Clone for Group<M> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<M: Machine> Group<M> {
    /// Recovers the replica from snapshot and log, and takes part. `machine` is the empty state.
    pub async fn start(setup: Setup, machine: M) -> Result<Self, GroupError> {
        let published = Arc::new(Published::new(&machine));
        let beats = Arc::<Beats>::default();
        let id = setup.id;
        let core = begin(setup, machine.clone(), &published, &beats).await?;
        Ok(Self(Arc::new(Inner {
            id,
            current: Current::new(core),
            published,
            beats,
            empty: machine,
            commits: Arc::default(),
        })))
    }

    /// Exchanges the replica: another timing, or another incarnation, whose state may be older than
    /// what was seen of the one before. The old one must have been stopped by [`Self::pause`].
    pub async fn restart(&self, setup: Setup) -> Result<(), GroupError> {
        if setup.generation != self.generation() {
            match setup.shown_from {
                0 => self.0.published.reset(&self.0.empty),
                from => self.0.published.go_on(from),
            }
            self.0.beats.forget();
        }
        let empty = self.0.empty.clone();
        let core = begin(setup, empty, &self.0.published, &self.0.beats).await?;
        self.0.current.exchange(core);
        Ok(())
    }

    /// Stops the replica until [`Self::restart`]; callers wait for that.
    pub async fn pause(&self) {
        self.core().stop().await;
    }

    /// Which group.
    pub fn id(&self) -> GroupId {
        self.0.id
    }

    /// Its incarnation.
    pub fn generation(&self) -> u64 {
        self.core().generation
    }

    /// How patient this replica is.
    pub fn pace(&self) -> Pace {
        self.core().pace
    }

    /// Which member this replica is.
    pub fn member(&self) -> u64 {
        self.core().member
    }

    /// Whether the leader has given this node its turn to start the replica again.
    pub(crate) fn has_turn(&self) -> bool {
        *self.core().turn.borrow()
    }

    /// Whether the group was stopped for good.
    pub(crate) fn is_stopped(&self) -> bool {
        self.0.current.is_stopped()
    }

    /// Whether the replica was paused and not started again.
    pub(crate) fn ended(&self) -> bool {
        *self.core().ended.borrow()
    }

    /// Whether the replica has died by itself and may be started again: a snapshot could not be written or read, for
    /// instance. What it died of may still be there, so it is not tried at once.
    pub(crate) fn is_to_be_revived(&self) -> bool {
        let core = self.core();
        core.stopped() && core.began.elapsed() >= REVIVED_AFTER
    }

    /// Returns true once something of the group is on this node's disk, false when the replica ends
    /// before.
    pub(crate) async fn holds_data(&self) -> bool {
        let core = self.core();
        let mut data = core.raft.metrics();
        loop {
            let holds = {
                let metrics = data.borrow_watched();
                metrics.last_log_index.is_some() || metrics.vote.leader_id.term > 0
            };
            if holds {
                return true;
            }
            tokio::select! {
                changed = data.changed() => if changed.is_err() { return false },
                () = core.ended() => return false,
            }
        }
    }

    /// This replica's state, as of the last applied batch. Takes no lock.
    pub fn state(&self) -> Arc<M> {
        self.0.published.state.load_full()
    }

    /// Proposes a command and waits until it is applied here or at the leader, whichever answers.
    ///
    /// It is batched with others at the leader, forwarded from elsewhere, and repeated while that is
    /// safe: commands are idempotent by their own ids.
    ///
    /// # Errors
    /// [`ProposeError::Unavailable`]: surely nothing was proposed. [`ProposeError::Unknown`]: some
    /// attempt may have been applied, or may yet be.
    pub async fn propose(
        &self,
        command: M::Command,
        within: Duration,
    ) -> Result<Proposed<M::Reply>, ProposeError> {
        let command: Bytes = codec::encode(&command)
            .map_err(|_| ProposeError::Unavailable)?
            .into();
        let began = clock::now();
        let (reply, index) = self.0.current.propose(command, began + within).await?;
        self.0.commits.observe(began.elapsed());
        let reply = codec::decode(&reply).map_err(|_| ProposeError::Unknown)?;
        Ok(Proposed { reply, index })
    }

    /// The durations of this node's successful proposals.
    pub fn commit_durations(&self) -> Arc<Histogram> {
        Arc::clone(&self.0.commits)
    }

    /// The state as of now or later: whatever was answered before this call is in it.
    ///
    /// One ReadIndex at the leader serves all callers that wait for it to start.
    pub async fn read(&self, within: Duration) -> Result<Arc<M>, Unavailable> {
        let deadline = clock::now() + within;
        let index = self.0.current.read_index(deadline).await?;
        let rest = deadline.saturating_duration_since(clock::now());
        self.applied_at_least(index, rest).await
    }

    /// The state once this replica has applied the entry at `index`.
    pub async fn applied_at_least(
        &self,
        index: u64,
        within: Duration,
    ) -> Result<Arc<M>, Unavailable> {
        let mut applied = self.0.published.applied.subscribe();
        let reached = applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout(within, reached).await {
            Ok(Ok(_)) => Ok(self.state()),
            _ => Err(Unavailable),
        }
    }

    /// Hints that something changed: entries that were not in the log when this node started. A
    /// snapshot emits none. Whoever lags or comes late must reconcile from [`Self::state`].
    pub fn effects(&self) -> broadcast::Receiver<M::Effect> {
        self.0.published.effects.subscribe()
    }

    /// Changes whenever the state has moved without effects: by a snapshot, by the replay of a start,
    /// by another incarnation. Whoever acts on effects reconciles then.
    pub fn restored(&self) -> watch::Receiver<u64> {
        self.0.published.restored.subscribe()
    }

    /// The index of the last applied entry, as it changes.
    pub fn changed(&self) -> watch::Receiver<u64> {
        self.0.published.applied.subscribe()
    }

    /// Since this node's last beat that a quorum confirmed was sent.
    pub fn beat_age(&self) -> Option<Duration> {
        self.0.beats.age()
    }

    /// Changes when a proposal of this node got no answer from a leader, and is about to be repeated.
    pub fn misses(&self) -> watch::Receiver<u64> {
        self.core().misses.subscribe()
    }

    /// How long that beat was on its way, to the leader, its quorum and back.
    pub fn beat_took(&self) -> Option<Duration> {
        self.0.beats.took()
    }

    /// Since when no quorum has confirmed a word of this node; counted from the start of its replica at most.
    pub fn silence(&self) -> Duration {
        let age = self.beat_age();
        age.unwrap_or_else(|| self.core().began.elapsed())
    }

    /// Whether this node counts: its last confirmed beat is younger than 3 s.
    pub fn connected(&self) -> bool {
        self.0.beats.is_connected()
    }

    /// Whether this replica has lacked an entry for 10 s although it reaches the leader.
    pub fn is_stuck(&self) -> bool {
        self.0.beats.is_stuck()
    }

    /// Whether a leader has reached this process since it started. Reaching the leader does not prove that.
    pub fn was_reached(&self) -> bool {
        self.0.beats.was_reached()
    }

    /// [`Self::connected`] as it changes. A silence shows once a beat has failed or is answered late.
    pub fn connection(&self) -> watch::Receiver<bool> {
        self.0.beats.connection()
    }

    /// Number of voters that may fail without losing the quorum, as the leader said within the last 3 s; a voter whose
    /// log was lost has failed, whether its node lives or not.
    pub fn failure_tolerance(&self) -> Option<i32> {
        self.0.beats.tolerance()
    }

    /// Whether the group counts on this node's vote: by its own replica, unless the leader knows
    /// better. A replica that was dropped from the group gets no entries, and believes for ever that
    /// it votes.
    pub fn needs_me(&self) -> bool {
        self.status().votes && !self.0.beats.no_vote()
    }

    /// For people.
    pub fn status(&self) -> Status {
        let core = self.core();
        let metrics = core.raft.metrics();
        let metrics = metrics.borrow_watched();
        let members = metrics.membership_config.membership();
        let index = |id: &Option<LogId>| id.map_or(0, |id| id.index);
        Status {
            leader: core.leader(),
            voters: members.voter_ids().map(node_of).collect(),
            learners: members.non_write_voter_ids().map(node_of).collect(),
            votes: members.voter_ids().any(|member| member == core.member),
            membership: index(metrics.membership_config.log_id()),
            term: metrics.current_term,
            last_log: metrics.last_log_index.unwrap_or(0),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            purged: index(&metrics.purged),
            failed: metrics
                .running_state
                .as_ref()
                .err()
                .map(ToString::to_string),
        }
    }

    /// Takes a snapshot now and forgets what it makes superfluous, at the next policy point.
    pub async fn snapshot(&self) {
        self.core().raft.trigger().snapshot().await.ok();
    }

    /// Says whether this node is about to leave: then others lead the group instead, while there are
    /// others.
    pub fn set_leaving(&self, leaving: bool) {
        self.0.beats.set_leaving(leaving);
    }

    /// Who leads, as far as this replica knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.core().leader()
    }

    /// Whether this replica believes that it leads; only a read or a beat makes sure.
    pub fn leads(&self) -> bool {
        self.core().leads()
    }

    /// Asks another voter to lead instead of this node, which leads now; done when it was asked.
    ///
    /// # Errors
    /// Why nobody was asked, for people.
    pub(crate) async fn hand_over(&self, to: NodeId) -> Result<(), String> {
        let core = self.core();
        let members = core.members();
        let members = members.ok_or("this node is no longer the group's leader: retry")?;
        let mut voters = members.voters.iter().flatten();
        let voter = voters.find(|member| node_of(**member) == to);
        let voter = voter.ok_or("the target node is no longer a voter of the group")?;
        core.hand_over(*voter).await;
        Ok(())
    }

    /// Since when this leader has not heard of a node; none when it does not lead.
    pub fn silent_for(&self, node: NodeId) -> Option<Duration> {
        self.core().silent_for(node)
    }

    pub(crate) fn core(&self) -> Arc<Core> {
        self.0.current.core()
    }

    /// Ends this node's part for good.
    pub async fn stop(&self) {
        self.0.current.stop().await;
    }
}

/// Starts a replica of a typed machine.
async fn begin<M: Machine>(
    setup: Setup,
    machine: M,
    published: &Arc<Published<M>>,
    beats: &Arc<Beats>,
) -> Result<Arc<Core>, GroupError> {
    let machine = Untyped::new(machine, published).map_err(|why| GroupError::Files {
        group: setup.id,
        source: io::Error::other(why),
    })?;
    begin::begin(setup, machine, beats.clone()).await
}

/// How a group is doing, as one replica sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Status {
    /// Who leads, as far as this replica knows.
    pub leader: Option<NodeId>,
    /// Who votes.
    pub voters: Vec<NodeId>,
    /// Who only listens.
    pub learners: Vec<NodeId>,
    /// Whether this replica votes; a node may vote by an earlier member only, whose data is gone.
    pub votes: bool,
    /// The entry that holds the membership.
    pub membership: u64,
    /// The present term.
    pub term: u64,
    /// The last entry in this replica's log.
    pub last_log: u64,
    /// The last entry that it knows to be committed.
    pub committed: u64,
    /// The last entry that it has applied.
    pub applied: u64,
    /// The last entry in its snapshot.
    pub snapshot: u64,
    /// The last entry that it has forgotten.
    pub purged: u64,
    /// Why this replica has stopped, if it has.
    pub failed: Option<String>,
}
