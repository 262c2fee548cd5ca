//! Counts the stateless calls that are in flight or waiting across the cluster, per tenant, version, worker and user.
//!
//! The counts are not replicated. Nodes exchange them in pings, so those of other nodes are about a second old.

use parking_lot::{Mutex, MutexGuard};
use pontoon_net::clock;
use pontoon_proto::id::{NodeId, TenantId, VersionId, WorkerId};
use pontoon_proto::peer::{CallCount, call_count::Of};
use pontoon_raft::catalog::command::Limited;
use pontoon_raft::directory::command::Owner;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// How long a tenant's or version's counter without calls is kept, because other nodes compute deltas of its `begun`.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The wait for a per-user limit from which other nodes leave a slot. A handover takes up to a second, in which the slot is idle.
const TURN: Duration = Duration::from_secs(2);

/// The key of a user of a version. Owners are hashes and the ids are random, so no user can choose the key of another.
pub fn user_key(version: VersionId, (tenant, owner): (TenantId, Owner)) -> [u8; 16] {
    (version.0.as_u128() ^ tenant.0.as_u128() ^ u128::from_be_bytes(owner.0)).to_be_bytes()
}

/// The slots of a per-user limit that this node leaves to those at which the user has waited longer (C-SCH-4). Otherwise a node
/// whose calls fill the limit would keep it forever. Each gets one slot per [`TURN`] of its wait, because several nodes may take
/// the remaining slot at the same time.
pub fn slots_ceded(elsewhere: &[Instant], here: Option<Instant>, now: Instant) -> usize {
    let ahead = elsewhere
        .iter()
        .filter(|since| here.is_none_or(|own| **since < own));
    ahead
        .map(|since| {
            (now.saturating_duration_since(*since).as_millis() / TURN.as_millis()) as usize
        })
        .sum()
}

/// The key of a counter.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Counted {
    /// A tenant's calls in flight.
    Tenant(TenantId),
    /// A version's calls in flight.
    Version(VersionId),
    /// A version's calls that wait for a free worker.
    Waiting(VersionId),
    /// A worker's calls in flight.
    Worker(WorkerId),
    /// One user's calls in flight on a version with a per-user limit, by a hash of both.
    User([u8; 16]),
    /// The calls that wait for one model of a version, by a hash of both.
    WaitingForModel([u8; 16]),
}

impl Counted {
    /// The counter of the calls that wait for a model, given its base name.
    pub fn waiting_for(version: VersionId, model: &str) -> Self {
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, model.as_bytes());
        let version = version.to_bytes();
        Self::WaitingForModel(std::array::from_fn(|at| version[at] ^ hash.as_ref()[at]))
    }
}

impl From<Limited> for Counted {
    fn from(of: Limited) -> Self {
        match of {
            Limited::Tenant(id) => Counted::Tenant(id),
            Limited::Version(id) => Counted::Version(id),
        }
    }
}

/// The maximum number of counters per call.
const BY: usize = 3;

/// The counts of all nodes. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct CallCounts(Arc<Mutex<State>>);

#[derive(Debug, Default)]
struct State {
    own: BTreeMap<Counted, Count>,
    others: BTreeMap<NodeId, BTreeMap<Counted, ReportedCount>>,
    /// The number of calls started at other nodes since the last `begun_elsewhere`.
    fresh: BTreeMap<Counted, u64>,
    /// Since when users have waited for their limit at this node, by the hash of [`Counted::User`].
    waits: BTreeMap<[u8; 16], Instant>,
    waits_elsewhere: BTreeMap<NodeId, BTreeMap<[u8; 16], Instant>>,
    waits_reported: watch::Sender<()>,
}

#[derive(Debug)]
struct Count {
    now: u32,
    begun: u64,
    last: Instant,
}

impl State {
    fn add(&mut self, of: Counted, last: Instant) {
        let count = self.own.entry(of).or_insert(Count {
            now: 0,
            begun: 0,
            last,
        });
        count.now += 1;
        count.begun += 1;
        count.last = last;
    }

    fn remove(&mut self, of: Counted) {
        if let Some(count) = self.own.get_mut(&of) {
            count.now -= 1;
        }
    }

    fn forget_idle(&mut self) {
        self.own.retain(|of, count| {
            count.now > 0
                || (count.last.elapsed() < KEPT_FOR
                    && !matches!(
                        of,
                        Counted::Worker(_) | Counted::User(_) | Counted::WaitingForModel(_)
                    ))
        });
    }
}

/// A counter as reported by another node.
#[derive(Clone, Copy, Debug)]
struct ReportedCount {
    now: u32,
    begun: u64,
}

/// A guard that counts a call until it is dropped.
#[derive(Debug)]
pub struct CountedCall {
    usage: CallCounts,
    by: [Option<Counted>; BY],
}

impl CallCounts {
    /// Counts a call.
    pub fn count(&self, by: [Option<Counted>; BY]) -> CountedCall {
        let now = clock::now();
        let mut state = self.lock();
        by.iter().flatten().for_each(|of| state.add(*of, now));
        drop(state);
        let usage = self.clone();
        CountedCall { usage, by }
    }

    /// The count at all other nodes.
    pub fn elsewhere(&self, of: Counted) -> u64 {
        let state = self.lock();
        let others = state.others.values().filter_map(|said| said.get(&of));
        others.map(|said| u64::from(said.now)).sum()
    }

    /// Sets since when a user has waited for the per-user limit here.
    pub fn set_wait(&self, user: [u8; 16], since: Option<Instant>) {
        let waits = &mut self.lock().waits;
        match since {
            Some(since) => waits.insert(user, since),
            None => waits.remove(&user),
        };
    }

    /// The time that [`Self::set_wait`] has set.
    pub fn wait_here(&self, user: [u8; 16]) -> Option<Instant> {
        self.lock().waits.get(&user).copied()
    }

    /// Those times at the other nodes.
    pub fn waits_elsewhere(&self, user: [u8; 16]) -> Vec<Instant> {
        let state = self.lock();
        state
            .waits_elsewhere
            .values()
            .filter_map(|waits| waits.get(&user).copied())
            .collect()
    }

    /// Subscribes to the reports that may change [`Self::waits_elsewhere`].
    pub fn waits_reported(&self) -> watch::Receiver<()> {
        self.lock().waits_reported.subscribe()
    }

    /// The count at all nodes.
    pub fn total(&self, of: Counted) -> u64 {
        let here = self.lock().own.get(&of).map_or(0, |count| count.now);
        u64::from(here) + self.elsewhere(of)
    }

    /// All counts above 0, summed over all nodes.
    pub fn totals(&self) -> BTreeMap<Counted, u64> {
        let state = self.lock();
        let own = state.own.iter().map(|(of, count)| (of, count.now));
        let others = state
            .others
            .values()
            .flatten()
            .map(|(of, said)| (of, said.now));
        let mut totals = BTreeMap::new();
        for (of, count) in own.chain(others).filter(|(_, count)| *count > 0) {
            *totals.entry(*of).or_default() += u64::from(count);
        }
        totals
    }

    /// The number of calls started at other nodes since this was last called.
    pub fn begun_elsewhere(&self) -> BTreeMap<Counted, u64> {
        std::mem::take(&mut self.lock().fresh)
    }

    /// This node's counters, for a ping response.
    pub fn own(&self) -> Vec<CallCount> {
        let mut state = self.lock();
        state.forget_idle();
        let told = state.own.iter().map(|(of, count)| {
            let (of, id) = match of {
                Counted::Tenant(id) => (Of::Tenant, id.to_bytes()),
                Counted::Version(id) => (Of::Version, id.to_bytes()),
                Counted::Waiting(id) => (Of::Waiting, id.to_bytes()),
                Counted::Worker(id) => (Of::Worker, id.to_bytes()),
                Counted::User(id) => (Of::User, *id),
                Counted::WaitingForModel(id) => (Of::WaitingForModel, *id),
            };
            CallCount {
                of: of.into(),
                id: id.to_vec().into(),
                now: count.now,
                begun: count.begun,
            }
        });
        let waits = state.waits.iter().map(|(user, since)| CallCount {
            of: Of::UserWait.into(),
            id: user.to_vec().into(),
            now: u32::try_from(since.elapsed().as_millis()).unwrap_or(u32::MAX),
            begun: 0,
        });
        told.chain(waits).collect()
    }

    /// Replaces a peer's counters. `told` is empty if the peer did not respond.
    pub fn record(&self, node: NodeId, told: Vec<CallCount>) {
        let mut state = self.lock();
        let waits = told
            .iter()
            .filter(|one| one.of() == Of::UserWait)
            .filter_map(|one| {
                let since = clock::now().checked_sub(Duration::from_millis(one.now.into()))?;
                Some((one.id[..].try_into().ok()?, since))
            });
        let waits = BTreeMap::from_iter(waits);
        if !waits.is_empty() || state.waits_elsewhere.contains_key(&node) {
            state.waits_reported.send_replace(());
        }
        state.waits_elsewhere.insert(node, waits);
        state.waits_elsewhere.retain(|_, waits| !waits.is_empty());
        let said = told.into_iter().filter_map(|one| {
            let of = match one.of() {
                Of::Unspecified | Of::UserWait => return None,
                Of::WaitingForModel => Counted::WaitingForModel(one.id[..].try_into().ok()?),
                Of::Tenant => Counted::Tenant(TenantId::from_slice(&one.id)?),
                Of::Version => Counted::Version(VersionId::from_slice(&one.id)?),
                Of::Waiting => Counted::Waiting(VersionId::from_slice(&one.id)?),
                Of::Worker => Counted::Worker(WorkerId::from_slice(&one.id)?),
                Of::User => Counted::User(one.id[..].try_into().ok()?),
            };
            let said = ReportedCount {
                now: one.now,
                begun: one.begun,
            };
            Some((of, said))
        });
        let said: BTreeMap<Counted, ReportedCount> = said.collect();
        let before = if said.is_empty() {
            state.others.remove(&node)
        } else {
            state.others.insert(node, said.clone())
        };
        // A peer's first report has no baseline for a delta.
        let Some(before) = before else { return };
        for (of, said) in said {
            let known = before.get(&of).map_or(0, |before| before.begun);
            // The peer's counter may have been reset.
            let fresh = said.begun.checked_sub(known).unwrap_or(said.begun);
            if fresh > 0 {
                *state.fresh.entry(of).or_default() += fresh;
            }
        }
    }

    /// Forgets the reports of removed nodes, which no ping would replace, and idle counters, which a single node never reports.
    pub fn retain(&self, is_member: impl Fn(&NodeId) -> bool) {
        let mut state = self.lock();
        state.forget_idle();
        state.others.retain(|node, _| is_member(node));
        if !state.waits_elsewhere.keys().all(&is_member) {
            state.waits_elsewhere.retain(|node, _| is_member(node));
            state.waits_reported.send_replace(());
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl CountedCall {
    /// Moves the call to another worker's counter. The worker must be the last of the call's keys.
    pub fn moves_to(&mut self, worker: WorkerId) {
        let mut state = self.usage.lock();
        if let Some(last) = self.by.iter_mut().flatten().last() {
            state.remove(std::mem::replace(last, Counted::Worker(worker)));
            state.add(*last, clock::now());
        }
    }
}

impl Drop for CountedCall {
    fn drop(&mut self) {
        let mut state = self.usage.lock();
        self.by.iter().flatten().for_each(|of| state.remove(*of));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_know_each_others_calls_and_how_many_have_begun() {
        let [here, there] = [(); 2].map(|()| CallCounts::default());
        let tenant = Counted::Tenant(TenantId::from_random([1; 16]));
        let version = Counted::Version(VersionId::from_random([2; 16]));
        let first = there.count([Some(tenant), Some(version), None]);
        here.record(NodeId(2), there.own());
        let _second = there.count([Some(tenant), None, None]);
        drop(first);
        here.record(NodeId(2), there.own());
        let _own = here.count([Some(tenant), None, None]);
        assert_eq!((here.elsewhere(tenant), here.total(tenant)), (1, 2));
        assert_eq!(here.total(version), 0);
        let begun = here.begun_elsewhere();
        assert_eq!(begun.into_iter().collect::<Vec<_>>(), [(tenant, 1)]);
        here.record(NodeId(2), Vec::new());
        assert_eq!(here.total(tenant), 1);
    }

    #[test]
    fn c_sch_4_longer_wait_elsewhere_is_left_more_slots() {
        let at = |second| clock::now() + Duration::from_secs(second);
        let [older, own, newer, now] = [0, 3, 4, 7].map(at);
        assert_eq!(slots_ceded(&[older, newer], Some(own), now), 3);
        assert_eq!(slots_ceded(&[newer, now], None, now), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn node_without_peers_forgets_idle_counters() {
        let usage = CallCounts::default();
        let [busy, idle] = [1, 2].map(|id| Counted::Version(VersionId::from_random([id; 16])));
        let worker = Counted::Worker(WorkerId::from_random([4; 16]));
        let _in_flight = usage.count([Some(busy), None, None]);
        drop(usage.count([Some(idle), Some(Counted::User([3; 16])), Some(worker)]));
        usage.retain(|_| false);
        assert_eq!(usage.lock().own.len(), 2);
        tokio::time::advance(KEPT_FOR).await;
        usage.retain(|_| false);
        assert_eq!(Vec::from_iter(usage.lock().own.keys().copied()), [busy]);
    }

    #[tokio::test(start_paused = true)]
    async fn removed_node_leaves_no_calls_and_no_waits() {
        let [here, there] = [(); 2].map(|()| CallCounts::default());
        let user = [1; 16];
        let _call = there.count([Some(Counted::User(user)), None, None]);
        there.set_wait(user, Some(clock::now()));
        for node in [2, 3] {
            here.record(NodeId(node), there.own());
        }
        here.retain(|node| *node == NodeId(3));
        assert_eq!(
            (
                here.elsewhere(Counted::User(user)),
                here.waits_elsewhere(user).len()
            ),
            (1, 1)
        );
    }
}
