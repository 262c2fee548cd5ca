//! Checks Raft's safety and leader stability, by observing the messages of leaders and the terms of replicas.
//!
//! In openraft, a term may have several leaders one after the other, ordered by their member numbers. So each pair of term
//! and member must belong to a single process.

use super::world::World;
use parking_lot::Mutex;
use pontoon_proto::id::NodeId;
use pontoon_proto::peer as pb;
use pontoon_raft::group::Status;
use pontoon_raft::member::node_of;
use pontoon_sim::{millis, secs};
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

/// The number and the generation of a group.
pub(super) type GroupKey = (u32, u64);

/// One process of a node: the node's id, and the number of the process.
pub(super) type NodeProcess = (NodeId, u64);

/// An isolated node may still enter a new term for this time, because a received message may wait for the disk.
const ISOLATION_GRACE: Duration = secs(2);

/// The maximum time between leaders that count as one election. Of two concurrent candidates, the one with the higher number
/// deposes the other even if it was not elected itself, and the next attempt follows within the election timeout.
const COLLISION: Duration = millis(900);

/// An uninterrupted time in which a running process receives no messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Isolation {
    pub(super) boot: u64,
    pub(super) since: Duration,
}

/// The leader changes of a group after healing.
#[derive(Default)]
struct LeaderChanges {
    last: Option<Duration>,
    elections: u32,
    /// Since the last membership change, because other voters may require another leader.
    transfers: u32,
    /// The target of the last transfer.
    successor: Option<u64>,
}

#[derive(Default)]
struct State {
    /// The hash of each entry, by group, index, term and member.
    entries: BTreeMap<(GroupKey, u64, u64, u64), u64>,
    /// The term and member of each committed entry, by group and index.
    committed: BTreeMap<(GroupKey, u64), (u64, u64)>,
    /// By group, term and member.
    leaders: BTreeMap<(GroupKey, u64, u64), NodeProcess>,
    /// The index of the last membership.
    memberships: BTreeMap<GroupKey, u64>,
    /// The isolation of a replica, when it was first seen, and the term after [`ISOLATION_GRACE`].
    isolated: BTreeMap<(NodeId, GroupKey), (Isolation, Duration, Option<u64>)>,
    /// `None` before healing.
    changes: Option<BTreeMap<GroupKey, LeaderChanges>>,
}

pub(super) struct Consensus {
    world: World,
    state: Mutex<State>,
}

impl Consensus {
    pub(super) fn new(world: World) -> Consensus {
        Consensus {
            world,
            state: Mutex::default(),
        }
    }

    /// Checks a message of a leader.
    pub(super) fn check_append(
        &self,
        sender: NodeProcess,
        group: GroupKey,
        request: &pb::AppendRequest,
    ) {
        let Some(vote) = &request.vote else { return };
        self.check_leader(sender, group, vote);
        for entry in &request.entries {
            if let Some(id) = &entry.log_id {
                self.check_entry(group, id, &entry.record);
            }
        }
        let Some(commit) = &request.leader_commit else {
            return;
        };
        let ids = request.entries.iter().map(|entry| entry.log_id.as_ref());
        let ids = ids.chain([request.prev_log_id.as_ref(), Some(commit)]);
        for id in ids.flatten().filter(|id| id.index <= commit.index) {
            self.check_committed(group, id);
        }
    }

    fn check_leader(&self, sender: NodeProcess, group: GroupKey, vote: &pb::Vote) {
        let pb::Vote { term, member, .. } = *vote;
        let previous = self
            .state
            .lock()
            .leaders
            .insert((group, term, member), sender);
        if previous.is_none() {
            self.world.count("leader changes");
            self.world.trace(format_args!(
                "{} leads {group:?} in term {term} as {member:x}",
                sender.0
            ));
            self.check_stability(group, member);
        }
        if previous.is_some_and(|previous| previous != sender) || node_of(member) != sender.0 {
            let reason =
                format!("{sender:?} and {previous:?} lead {group:?} in term {term} as {member:x}");
            self.world.fail("one-leader", reason);
        }
    }

    /// Starts counting leader changes.
    pub(super) fn healed(&self) {
        self.state.lock().changes = Some(BTreeMap::new());
    }

    /// Stops counting them.
    pub(super) fn allow_leader_changes(&self) {
        self.state.lock().changes = None;
    }

    /// Resets the count, because a new fault, or a node that starts or exits, may change the leader again.
    pub(super) fn reset_leader_changes(&self) {
        self.state
            .lock()
            .changes
            .iter_mut()
            .for_each(BTreeMap::clear);
    }

    /// Records that a leader transfers its group to a member.
    pub(super) fn transfer_started(&self, group: GroupKey, member: u64) {
        if let Some(changes) = &mut self.state.lock().changes {
            changes.entry(group).or_default().successor = Some(member);
        }
    }

    /// Counts a leader change after healing: a returning node must not depose the leader, and autopilots must agree on one.
    fn check_stability(&self, group: GroupKey, member: u64) {
        let mut state = self.state.lock();
        let Some(changes) = &mut state.changes else {
            return;
        };
        let changes = changes.entry(group).or_default();
        let now = self.world.now();
        let last = changes.last.replace(now);
        match changes.successor.take_if(|next| *next == member) {
            Some(_) => changes.transfers += 1,
            None if last.is_some_and(|last| now < last + COLLISION) => return,
            None => changes.elections += 1,
        }
        let LeaderChanges {
            elections,
            transfers,
            ..
        } = *changes;
        self.world.count_if(
            elections.max(transfers) == 2,
            "second leader changes after healing",
        );
        if elections.max(transfers) > 2 {
            let reason = format!(
                "{group:?} had {elections} elections and {transfers} transfers after healing"
            );
            self.world.fail("one-election", reason);
        }
    }

    fn check_entry(&self, group: GroupKey, id: &pb::LogId, record: &[u8]) {
        let mut hasher = DefaultHasher::new();
        record.hash(&mut hasher);
        let key = (group, id.index, id.term, id.member);
        let hash = hasher.finish();
        if *self.state.lock().entries.entry(key).or_insert(hash) != hash {
            let reason = format!("{group:?} has two entries {} of term {}", id.index, id.term);
            self.world.fail("log-matching", reason);
        }
    }

    fn check_committed(&self, group: GroupKey, id: &pb::LogId) {
        let this = (id.term, id.member);
        let first = *self
            .state
            .lock()
            .committed
            .entry((group, id.index))
            .or_insert(this);
        if first != this {
            let reason = format!(
                "entry {} of {group:?} was committed by {first:?} and by {this:?}",
                id.index
            );
            self.world.fail("committed", reason);
        }
    }

    /// Records the membership of a leader.
    pub(super) fn observe_leader(&self, group: GroupKey, status: &Status) {
        let mut state = self.state.lock();
        let known = state.memberships.entry(group).or_insert(status.membership);
        if *known >= status.membership {
            return;
        }
        *known = status.membership;
        if let Some(changes) = state.changes.as_mut().and_then(|all| all.get_mut(&group)) {
            changes.transfers = 0;
        }
        self.world.count("membership changes");
        self.world
            .trace(format_args!("{group:?} has the voters {:?}", status.voters));
    }

    /// Checks that an isolated node begins no term: with a higher one it would depose a healthy leader when it returns.
    pub(super) fn check_term(
        &self,
        node: NodeId,
        group: GroupKey,
        isolated: Option<(Isolation, u64)>,
    ) {
        let mut state = self.state.lock();
        let now = self.world.now();
        let previous = state.isolated.remove(&(node, group));
        let Some((isolation, term)) = isolated else {
            return;
        };
        let previous = previous.filter(|(previous, ..)| *previous == isolation);
        let (_, since, mut first) = previous.unwrap_or((isolation, now, None));
        if now >= since + ISOLATION_GRACE {
            self.world
                .count_if(first.is_none(), "terms of isolated nodes checked");
            if *first.get_or_insert(term) != term {
                let reason = format!("{node} is isolated and began term {term} of {group:?}");
                self.world.fail("pre-vote", reason);
            }
        }
        state
            .isolated
            .insert((node, group), (isolation, since, first));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;
    use pontoon_raft::member::member;

    const GROUP: GroupKey = (0, 1);

    /// A message in which a process of a node sends entry 1 as the leader of a term, and reports it as committed.
    #[derive(Clone, Copy)]
    struct Append {
        node: u32,
        boot: u64,
        term: u64,
        record: &'static str,
    }

    const FIRST: Append = Append {
        node: 1,
        boot: 1,
        term: 1,
        record: "a",
    };

    fn send(consensus: &Consensus, append: Append, has_entry: bool) {
        let node = NodeId(append.node);
        let term = append.term;
        let member = member(node, 1, 0);
        let log_id = has_entry.then_some(pb::LogId {
            term,
            member,
            index: 1,
        });
        let request = pb::AppendRequest {
            vote: Some(pb::Vote {
                term,
                member,
                committed: true,
            }),
            entries: vec![pb::Entry {
                log_id,
                record: append.record.into(),
            }],
            leader_commit: log_id,
            ..pb::AppendRequest::default()
        };
        consensus.check_append((node, append.boot), GROUP, &request);
    }

    #[test]
    fn second_message_must_agree_with_the_first() {
        for (second, check) in [
            (FIRST, None),
            (
                Append {
                    record: "b",
                    ..FIRST
                },
                Some("log-matching"),
            ),
            (
                Append {
                    node: 2,
                    term: 2,
                    ..FIRST
                },
                Some("committed"),
            ),
            (Append { boot: 2, ..FIRST }, Some("one-leader")),
        ] {
            let failed = failed_check(async |world| {
                let consensus = Consensus::new(world.clone());
                send(&consensus, FIRST, true);
                send(&consensus, second, true);
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    #[test]
    fn healed_group_may_have_two_elections() {
        for (elections, check) in [(2, None), (3, Some("one-election"))] {
            let failed = failed_check(async |world| {
                let consensus = Consensus::new(world.clone());
                consensus.healed();
                for term in 1..=elections {
                    send(&consensus, Append { term, ..FIRST }, false);
                    world.sim.advance(COLLISION).await;
                }
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    #[test]
    fn isolated_node_must_keep_its_term() {
        for (last, check) in [(2, None), (3, Some("pre-vote"))] {
            let failed = failed_check(async |world| {
                let consensus = Consensus::new(world.clone());
                let isolation = Isolation {
                    boot: 1,
                    since: world.now(),
                };
                for term in [1, 2, last] {
                    consensus.check_term(NodeId(1), GROUP, Some((isolation, term)));
                    world.sim.advance(ISOLATION_GRACE).await;
                }
            });
            assert_eq!(failed.as_deref(), check);
        }
    }
}
