//! Binds opens by their entry node's [`Ranking`] of the workers, also while they wait in the queue (C-SCH-2, C-SCH-3).
//!
//! An open takes a trusted worker's unused slot, a spare's, a suspect's, a trusted worker's preemptible slot, or a suspect's, in
//! that order. A queue uses the ranking of its first open. Rankings are stored only while their version's queue is not empty.

use super::command::{EndReason, Ranking};
use super::{Directory, Step};
use imbl::OrdMap;
use pontoon_proto::id::{NodeId, TenantId, VersionId, WorkerId};
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::sync::Arc;

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rankings {
    /// Without empty ones.
    by_node: OrdMap<(VersionId, NodeId), Arc<Ranking>>,
    /// The ranking for which a queue waits although failed workers may have slots. Those slots must not schedule a tick.
    pub(super) blocking: OrdMap<VersionId, Arc<Ranking>>,
}

impl Rankings {
    pub(super) fn is_empty(&self) -> bool {
        self.by_node.is_empty() && self.blocking.is_empty()
    }
}

impl Directory {
    /// Whether the first open of a queue has found no slot by its node's ranking. Other nodes may still see free ones.
    pub fn is_blocked(&self, version: VersionId) -> bool {
        self.rankings.blocking.contains_key(&version)
    }

    /// The ranking of a node's waiting opens; `None` if it trusts all workers.
    pub fn ranking(&self, version: VersionId, node: NodeId) -> Option<&Arc<Ranking>> {
        self.rankings.by_node.get(&(version, node))
    }
}

impl Step<'_> {
    /// Stores a node's ranking, if opens wait.
    pub(super) fn rank(&mut self, version: VersionId, node: NodeId, ranking: &Ranking) {
        let is_needed = *ranking != Ranking::default() && self.state.queued(version) > 0;
        let by_node = &mut self.state.rankings.by_node;
        if is_needed {
            by_node.insert((version, node), Arc::new(ranking.clone()));
        } else if !by_node.is_empty() {
            by_node.remove(&(version, node));
        }
    }

    /// Removes the rankings of an empty queue.
    pub(super) fn forget_rankings(&mut self, version: VersionId) {
        let by_node = &mut self.state.rankings.by_node;
        while let Some((&key, _)) = by_node
            .range((version, NodeId(0))..=(version, NodeId(u32::MAX)))
            .next()
        {
            by_node.remove(&key);
        }
    }

    /// Records the ranking by which the first open of a queue has found no slot.
    pub(super) fn block(&mut self, version: VersionId, ranking: Option<Arc<Ranking>>) {
        let blocking = &mut self.state.rankings.blocking;
        if blocking.get(&version) != ranking.as_ref() {
            match ranking {
                Some(ranking) => blocking.insert(version, ranking),
                None => blocking.remove(&version),
            };
            self.state.indexes.blocking_changed(version, blocking);
        }
    }

    /// As [`Step::make_room`], in the order of a ranking.
    pub(super) fn make_room_ranked(
        &mut self,
        version: VersionId,
        tenant: TenantId,
        avoided: &BTreeSet<WorkerId>,
        ranking: &Ranking,
    ) -> Option<WorkerId> {
        if *ranking == Ranking::default() && self.state.indexes.spares.is_empty() {
            return self.make_room(version, tenant, avoided);
        }
        let mut absent = avoided | &ranking.failed;
        if !self.state.has_worker_except(version, &absent) {
            absent.clone_from(avoided);
        }
        let untrusted = &absent | &ranking.suspects;
        if !self.state.indexes.spares.is_empty() {
            let mut irregular = untrusted.clone();
            irregular.extend(&self.state.indexes.spares);
            let regular = self.pick(version, &irregular);
            if regular.is_some_and(|worker| !self.fails(worker)) {
                return self.make_room(version, tenant, &irregular);
            }
            if let Some(spare) = self.pick(version, &untrusted) {
                return Some(spare);
            }
        }
        if self.pick(version, &untrusted).is_none()
            && let Some(suspect) = self.pick(version, &absent)
        {
            return Some(suspect);
        }
        self.make_room(version, tenant, &untrusted)
            .or_else(|| self.make_room(version, tenant, &absent))
    }

    /// Finds a slot at a worker on trial. That preempts a session only if no other worker has an unused slot, apart from failed ones.
    pub(super) fn make_room_for_trial(
        &mut self,
        version: VersionId,
        worker: WorkerId,
        ranking: &Ranking,
    ) -> Option<WorkerId> {
        self.settle_worker(worker);
        let is_ready =
            self.state.worker(worker)?.version == version && self.state.indexes.is_ready(worker);
        if is_ready && self.state.unused_slots_at(worker) > 0 {
            return Some(worker);
        }
        let (place, id) = self.state.indexes.first_yielding(worker)?;
        let may_preempt =
            is_ready && self.state.indexes.may_replace_at(worker) && self.may_preempt(place);
        (may_preempt && self.pick(version, &ranking.failed).is_none()).then(|| {
            self.spend();
            self.finish(id, EndReason::Preempted);
            worker
        })
    }
}
