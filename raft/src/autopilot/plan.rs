//! Chooses the autopilot's next step, as a pure function of the leader's view of its group.
//!
//! Each step is computed from the current membership. In order of priority: finish a pending change of voters, make the timing
//! safe, transfer leadership if this node is leaving, drop obsolete learners, add new ones, move voters, shorten the
//! timing, and move leadership to the home region.

use super::timing::WAN_MAX;
use crate::catalog::command::NodeStatus;
use crate::maps::SortedMap;
use crate::member::{TimingProfile, node_of};
use crate::placement::{Placement, failure_tolerance};
use pontoon_proto::id::{NodeId, RegionId};
use std::collections::BTreeSet;
use std::time::Duration;

/// A learner that lags by at most this many entries is caught up. That is one second at full load, and takes a few messages.
const BEHIND_MAX: u64 = 2_000;

/// The leader's view of its group and the cluster.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// This member, which leads.
    pub(crate) me: u64,
    /// The region of the group; none for the catalog.
    pub(crate) home: Option<RegionId>,
    /// One set of voters; two while they change.
    pub(crate) voters: Vec<BTreeSet<u64>>,
    pub(crate) learners: BTreeSet<u64>,
    /// Which of the learners and voters have nearly all entries.
    pub(crate) caught_up: BTreeSet<u64>,
    /// All nodes of the cluster, removed ones included.
    pub(crate) nodes: SortedMap<NodeId, NodeView>,
    /// The desired placement, without dead nodes.
    pub(crate) desired: Placement,
    /// The placement if no node were dead.
    pub(crate) intended: Placement,
    /// The group's timing according to the catalog.
    pub(crate) profile: TimingProfile,
    /// The timing that the measured round trips call for. `None` if it is unchanged, unknown, or fixed by configuration.
    pub(crate) suitable_timing: Option<TimingProfile>,
    /// Nodes that did not restart in their turn, and are no longer waited for.
    pub(crate) overdue: Vec<NodeId>,
}

/// The leader's view of one node.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeView {
    pub(crate) region: RegionId,
    pub(crate) status: NodeStatus,
    /// The member id and timing from its heartbeat, if that is recent.
    pub(crate) heartbeat: Option<(u64, TimingProfile)>,
    /// Its longest round trip to another voter, from that heartbeat.
    pub(crate) farthest: Option<Duration>,
    /// Its heartbeats have had no gap for a while.
    pub(crate) is_stable: bool,
    /// The node is about to leave, and leads only if no other voter can.
    pub(crate) leaving: bool,
    /// Whether its round-trip time allows `lan` timing, if known.
    pub(crate) near: Option<bool>,
}

/// An action of the autopilot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Finish a pending change of voters.
    Settle,
    /// Add a learner.
    Add(u64),
    /// Remove a learner.
    Drop(u64),
    /// Change the voter set.
    Vote(BTreeSet<u64>),
    /// Transfer leadership to this voter.
    HandOver(u64),
    /// Record a new timing in the catalog.
    TimingProfile(TimingProfile),
    /// Give this node its turn to restart its replica with the catalog's timing.
    Turn(NodeId),
}

/// The next step, if one is wanted and safe.
pub(crate) fn next(view: &View) -> Option<Step> {
    let [voters] = &view.voters[..] else {
        return Some(Step::Settle);
    };
    if let Some(longer) = view.suitable_timing.filter(|timing| *timing > view.profile) {
        return Some(Step::TimingProfile(longer));
    }
    if let Some(step) = view.turn(voters) {
        return Some(step);
    }
    view.leave(voters)
        .or_else(|| view.drop_learner())
        .or_else(|| view.add_learner(voters))
        .or_else(|| view.vote(voters))
        .or_else(|| view.shorten(voters))
        .or_else(|| view.go_home(voters))
}

/// A node that missed its turn, and may restart concurrently with any other step.
pub(crate) fn spare_turn(view: &View) -> Option<NodeId> {
    let waits = view.voters.iter().any(|voters| view.waits_for_all(voters));
    view.overdue.first().copied().filter(|_| !waits)
}

impl View {
    /// The suitable timing, if it is shorter than the group's.
    pub(super) fn shorter_timing(&self) -> Option<TimingProfile> {
        self.suitable_timing.filter(|timing| *timing < self.profile)
    }

    /// Whether restarts must wait. Switching to `lan` is not worth losing the quorum, so it requires all voters to be live.
    fn waits_for_all(&self, voters: &BTreeSet<u64>) -> bool {
        self.profile == TimingProfile::Lan && !voters.iter().all(|member| self.is_alive(*member))
    }

    /// Restarts the members whose timing differs from the catalog's, one at a time, the leader last. Voters don't change until
    /// all have it (H-28).
    fn turn(&self, voters: &BTreeSet<u64>) -> Option<Step> {
        if self.waits_for_all(voters) {
            return None;
        }
        let other = |member: &&u64| {
            let node = node_of(**member);
            let seat = self.nodes.get(&node);
            let seat = seat.filter(|seat| seat.status == NodeStatus::Member);
            let heard = seat.and_then(|seat| seat.heartbeat);
            // A distant voter may have taken `far` by itself, before the catalog has recorded that.
            let is_distant = seat.and_then(|seat| seat.farthest) > Some(WAN_MAX);
            let may_stay =
                |profile| profile == self.profile || profile == TimingProfile::Far && is_distant;
            heard.is_some_and(|(heard, profile)| heard == **member && !may_stay(profile))
                && !self.overdue.contains(&node)
        };
        let members = voters.iter().chain(&self.learners);
        let mut late: Vec<u64> = members.filter(other).copied().collect();
        if late == [self.me] {
            let mut timed = voters.clone();
            timed.retain(|member| self.has_profile(*member));
            return Some(match self.successor(&timed) {
                Some(successor) => Step::HandOver(successor),
                None => Step::Turn(node_of(self.me)),
            });
        }
        late.retain(|member| *member != self.me);
        late.first().map(|member| Step::Turn(node_of(*member)))
    }

    /// Transfers leadership from a leaving node to a voter that stays.
    fn leave(&self, voters: &BTreeSet<u64>) -> Option<Step> {
        if !self.is_leaving(self.me) {
            return None;
        }
        self.successor(&self.staying(voters)).map(Step::HandOver)
    }

    /// Whether a member's node is about to leave.
    fn is_leaving(&self, member: u64) -> bool {
        let seat = self.nodes.get(&node_of(member));
        seat.is_some_and(|seat| seat.leaving)
    }

    /// The members that are not known to be leaving.
    fn staying(&self, of: &BTreeSet<u64>) -> BTreeSet<u64> {
        let staying = of.iter().filter(|member| !self.is_leaving(**member));
        staying.copied().collect()
    }

    /// Drops a learner whose node was removed, is dead, or rejoined as a new member. The catalog keeps a removed node until it
    /// has exited, because the node learns of its removal from the catalog's entries.
    fn drop_learner(&self) -> Option<Step> {
        let gone = |member: &&u64| match self.nodes.get(&node_of(**member)) {
            None => true,
            Some(seat) => {
                let superseded = seat.heartbeat.is_some_and(|(heard, _)| heard > **member);
                let must_hear = seat.status == NodeStatus::Removed
                    && self.home.is_none()
                    && self.is_alive(**member);
                seat.status != NodeStatus::Member && !must_hear || superseded
            }
        };
        self.learners.iter().find(gone).copied().map(Step::Drop)
    }

    /// Adds a responsive node that is not in the group. The catalog also adds a removed one: it was down or still joining at
    /// its removal, and exits only once it has applied that entry.
    fn add_learner(&self, voters: &BTreeSet<u64>) -> Option<Step> {
        self.nodes
            .values()
            .filter(|seat| match seat.status {
                NodeStatus::Member => true,
                NodeStatus::Removed => self.home.is_none(),
                NodeStatus::Dead => false,
            })
            .filter_map(|seat| seat.heartbeat)
            .map(|(member, _)| member)
            .find(|member| !voters.contains(member) && !self.learners.contains(member))
            .map(Step::Add)
    }

    /// Moves the voter set towards the desired one. Prefers swapping voters, then adding, then removing.
    fn vote(&self, voters: &BTreeSet<u64>) -> Option<Step> {
        let wanted = self.wanted(voters);
        if wanted.is_empty() {
            return None;
        }
        let mut more: Vec<u64> = wanted
            .difference(voters)
            .copied()
            .filter(|member| self.learners.contains(member) && self.caught_up.contains(member))
            .collect();
        if self.profile == TimingProfile::Lan {
            // With `lan` timing, one remote voter can keep elections from ever finishing.
            if more.iter().any(|member| self.near(*member) == Some(false)) {
                return Some(Step::TimingProfile(TimingProfile::Wan));
            }
            more.retain(|member| self.near(*member) == Some(true));
        }
        let fewer = self.leavers(voters, &wanted);
        let growing = wanted.len() > voters.len() + 1;
        steps(&more, &fewer, voters.len() % 2 == 1, growing)
            .into_iter()
            .find_map(|(come, go)| {
                let mut next = voters.clone();
                next.extend(&come);
                next.retain(|member| !go.contains(member));
                self.is_safe(voters, &next, &wanted)
                    .then(|| self.leave_first(voters, next))?
            })
    }

    /// Whether a member is near enough for `lan` timing, if known.
    fn near(&self, member: u64) -> Option<bool> {
        self.nodes.get(&node_of(member))?.near
    }

    /// Changes the voters to `next`. A leader that is not among them first transfers leadership to a remaining voter.
    fn leave_first(&self, voters: &BTreeSet<u64>, next: BTreeSet<u64>) -> Option<Step> {
        if next.contains(&self.me) {
            return Some(Step::Vote(next));
        }
        let staying: BTreeSet<u64> = voters.intersection(&next).copied().collect();
        self.successor(&staying).map(Step::HandOver)
    }

    /// The current member ids of the desired voters. A voter stays until the node that replaces it has sent a heartbeat.
    fn wanted(&self, voters: &BTreeSet<u64>) -> BTreeSet<u64> {
        let now: SortedMap<NodeId, u64> = voters.iter().map(|one| (node_of(*one), *one)).collect();
        let removed = |node: &NodeId| self.status(node) == NodeStatus::Removed;
        let mut absent = if self.desired.voters.len() < self.intended.voters.len() {
            self.refilled(now.keys().copied().collect())
        } else {
            self.desired.voters.clone()
        };
        let mut wanted = BTreeSet::new();
        absent.retain(|node| {
            let heard = self.nodes.get(node).and_then(|seat| seat.heartbeat);
            let known = now.get(node).copied();
            let member = heard.map(|(member, _)| member).max(known);
            wanted.extend(member);
            member.is_none()
        });
        let region = |node: &NodeId| self.nodes.get(node).map(|seat| seat.region);
        // Prefer a stand-in from the same region, even a briefly unresponsive one, then one from the region with the fewest
        // voters, so that the group tolerates as many region failures as before. A dead voter is better than none: it may
        // return with its log.
        let away = |member: u64| match self.nodes.get(&node_of(member)) {
            _ if self.is_alive(member) => 0,
            // Excludes a member whose node has rejoined under a new id.
            Some(seat) if seat.status == NodeStatus::Member && seat.heartbeat.is_none() => 1,
            _ => 2,
        };
        for (most, near) in [(0, true), (1, true), (0, false), (2, true), (2, false)] {
            absent.retain(|node| {
                let may_stay = voters.iter().filter(|member| {
                    let of = node_of(**member);
                    !wanted.contains(*member)
                        && away(**member) <= most
                        && !removed(&of)
                        && (!near || region(&of) == region(node))
                });
                let beside = |member: &&u64| {
                    let here = region(&node_of(**member));
                    let others = wanted.iter().map(|other| region(&node_of(*other)));
                    others.filter(|other| *other == here).count()
                };
                let stays = may_stay.min_by_key(beside).copied();
                wanted.extend(stays);
                stays.is_none()
            });
        }
        wanted
    }

    /// The voters to use if dead nodes alone would shrink the group. Keeps the intended size, because fewer copies repair
    /// nothing. Live voters stay; then come the desired ones, then other nodes up to each region's share. Dead voters stay only
    /// as a last resort.
    fn refilled(&self, voters: BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let region = |node: &NodeId| self.nodes.get(node).map(|seat| seat.region);
        let mut shares: SortedMap<_, usize> = SortedMap::default();
        for node in &self.intended.voters {
            *shares.get_or_insert_with(region(node), || 0) += 1;
        }
        let share = shares.values().max().copied().unwrap_or_default();
        let of = |status| {
            let voters = voters.iter().copied();
            voters.filter(move |node| self.status(node) == status)
        };
        let mut nodes: BTreeSet<NodeId> = of(NodeStatus::Member).collect();
        let size = self.intended.voters.len().max(nodes.len());
        let fill = |nodes: &mut BTreeSet<NodeId>, with: &mut dyn Iterator<Item = NodeId>| {
            for node in with {
                if nodes.len() < size {
                    nodes.insert(node);
                }
            }
        };
        fill(&mut nodes, &mut self.desired.voters.iter().copied());
        for node in &self.desired.learners {
            let here = nodes.iter().filter(|other| region(other) == region(node));
            if here.count() < share && shares.contains_key(&region(node)) {
                fill(&mut nodes, &mut std::iter::once(*node));
            }
        }
        fill(&mut nodes, &mut of(NodeStatus::Dead));
        nodes
    }

    /// A node's status in the catalog. Unknown nodes count as removed.
    fn status(&self, node: &NodeId) -> NodeStatus {
        let seat = self.nodes.get(node);
        seat.map_or(NodeStatus::Removed, |seat| seat.status)
    }

    /// The voters to remove: unresponsive ones first, the leader last.
    fn leavers(&self, voters: &BTreeSet<u64>, wanted: &BTreeSet<u64>) -> Vec<u64> {
        let mut leavers: Vec<u64> = voters.difference(wanted).copied().collect();
        leavers.sort_by_key(|member| (self.is_alive(*member), *member == self.me, *member));
        leavers
    }

    /// Whether a member has sent a recent heartbeat.
    fn is_alive(&self, member: u64) -> bool {
        let seat = self.nodes.get(&node_of(member));
        let heard = seat.and_then(|seat| seat.heartbeat);
        heard.is_some_and(|(heard, _)| heard == member)
    }

    /// Whether a change of voters is safe. It must not reduce the fault tolerance, or the number of copies of a committed
    /// entry, below both the current and the final value.
    fn is_safe(&self, from: &BTreeSet<u64>, to: &BTreeSet<u64>, wanted: &BTreeSet<u64>) -> bool {
        let tolerance =
            |set: &BTreeSet<u64>| failure_tolerance(set, |member| self.is_alive(*member));
        let copies = |set: &BTreeSet<u64>| set.len() / 2 + 1;
        let meant = self.intended.voters.len() / 2 + 1;
        tolerance(to) >= tolerance(from).min(tolerance(wanted)).max(0)
            && copies(to) >= copies(from).min(meant)
            && (!self.tolerates_region_loss(from)
                || self.tolerates_region_loss(to)
                || !self.tolerates_region_loss(wanted))
    }

    /// Whether no region has half of the voters or more.
    fn tolerates_region_loss(&self, set: &BTreeSet<u64>) -> bool {
        let mut held: SortedMap<RegionId, usize> = SortedMap::default();
        for member in set {
            if let Some(seat) = self.nodes.get(&node_of(*member)) {
                *held.get_or_insert_with(seat.region, || 0) += 1;
            }
        }
        held.values().all(|count| 2 * count < set.len())
    }

    /// Shortens the timing, once the desired voters are in place.
    fn shorten(&self, voters: &BTreeSet<u64>) -> Option<Step> {
        let there =
            *voters == self.wanted(voters) && voters.iter().all(|member| self.is_alive(*member));
        self.shorter_timing()
            .filter(|_| there)
            .map(Step::TimingProfile)
    }

    /// Transfers leadership to the home region. That is never urgent, so it waits for a stable node.
    fn go_home(&self, voters: &BTreeSet<u64>) -> Option<Step> {
        let home = self.home?;
        let at_home = |member: u64| {
            let seat = self.nodes.get(&node_of(member));
            seat.is_some_and(|seat| seat.region == home)
        };
        if at_home(self.me) {
            return None;
        }
        let mut there = self.staying(voters);
        there.retain(|member| {
            let seat = self.nodes.get(&node_of(*member));
            at_home(*member) && seat.is_some_and(|seat| seat.is_stable)
        });
        self.successor(&there).map(Step::HandOver)
    }

    /// Whether a member's recent heartbeat reports the catalog's timing.
    fn has_profile(&self, member: u64) -> bool {
        let seat = self.nodes.get(&node_of(member));
        seat.is_some_and(|seat| seat.heartbeat == Some((member, self.profile)))
    }

    /// Picks the next leader from `of`. It must be live and caught up, and use the catalog's timing or one above `lan`, whose heartbeats
    /// are still frequent enough for the others. Prefers one that is not leaving, then one with the catalog's timing, then one
    /// at home.
    fn successor(&self, of: &BTreeSet<u64>) -> Option<u64> {
        let fit = |member: &&u64| {
            let Some(seat) = self.nodes.get(&node_of(**member)) else {
                return false;
            };
            let soon_enough = |profile| profile == self.profile || profile > TimingProfile::Lan;
            **member != self.me
                && seat.status == NodeStatus::Member
                && seat
                    .heartbeat
                    .is_some_and(|(heard, profile)| heard == **member && soon_enough(profile))
                && self.caught_up.contains(member)
        };
        let away = |member: &&u64| {
            let seat = self.nodes.get(&node_of(**member));
            seat.map(|seat| Some(seat.region) != self.home)
        };
        of.iter()
            .filter(fit)
            .min_by_key(|member| {
                let late = !self.has_profile(**member);
                (self.is_leaving(**member), late, away(member))
            })
            .copied()
    }
}

/// The candidate changes as (added, removed) voters, in order of preference: swaps, additions, removals.
///
/// An even number of voters tolerates no more failures than one fewer, so an odd set grows and shrinks by two. It changes by
/// one only if there is a single candidate, and never grows by one while two more are wanted.
fn steps(more: &[u64], fewer: &[u64], odd: bool, growing: bool) -> Vec<(Vec<u64>, Vec<u64>)> {
    let mut steps = Vec::new();
    for come in more {
        steps.extend(fewer.iter().map(|go| (vec![*come], vec![*go])));
    }
    let groups = |from: &[u64]| -> Vec<Vec<u64>> {
        let pairs = from
            .iter()
            .enumerate()
            .flat_map(|(place, one)| from[place + 1..].iter().map(|two| vec![*one, *two]));
        let ones = from.iter().map(|one| vec![*one]);
        if odd && from.len() > 1 {
            pairs.collect()
        } else {
            ones.collect()
        }
    };
    if !(odd && growing && more.len() == 1) {
        steps.extend(groups(more).into_iter().map(|come| (come, Vec::new())));
    }
    steps.extend(groups(fewer).into_iter().map(|go| (Vec::new(), go)));
    steps
}

/// Which members have nearly all entries up to `last`.
pub(crate) fn caught_up(matched: &SortedMap<u64, u64>, last: u64) -> BTreeSet<u64> {
    let near = |(_, at): &(&u64, &u64)| **at + BEHIND_MAX >= last && **at > 0;
    matched
        .iter()
        .filter(near)
        .map(|(member, _)| *member)
        .collect()
}

#[cfg(test)]
#[path = "plan_tests.rs"]
mod tests;
