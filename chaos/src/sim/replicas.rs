//! The simulation's checks of replicated state: replicas are equal at the same log index, applied entries are on enough disks,
//! and a session keeps its binding and ends once. A task in each node checks every state that its replicas publish.

use super::consensus::GroupKey;
use super::deployment::node_id;
use super::history::End;
use super::world::World;
use parking_lot::Mutex;
use pontoon_proto::id::{NodeId, RegionId, RequestId};
use pontoon_raft::directory::Directory;
use pontoon_raft::directory::command::{Binding, DrainReason, Effect, EndReason};
use pontoon_raft::group::Group;
use pontoon_raft::machine::Machine;
use pontoon_raft::store::memory::Held;
use pontoon_sim::Node;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// States are hashed and validated at multiples of this index. Doing that for each would double the cost of a run.
const VALIDATE_EVERY: u64 = 4;

/// A session as the directories have shown it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Session {
    pub(super) generation: u64,
    /// The first index at which it was seen.
    index: u64,
    pub(super) binding: Option<Binding>,
    pub(super) end: Option<End>,
}

#[derive(Default)]
struct State {
    /// The running process of each node, and the groups that have a task there.
    watched: BTreeMap<NodeId, (pontoon_host::Host, BTreeSet<u32>)>,
    digests: BTreeMap<(GroupKey, u64), [u8; 32]>,
    /// The highest index that any replica has applied.
    applied: BTreeMap<GroupKey, u64>,
    sessions: BTreeMap<RequestId, Session>,
    /// The sessions without an end.
    live: BTreeSet<RequestId>,
    /// The region that an operator recovers, with its previous generation.
    recovered: Option<(RegionId, u64)>,
    /// The number of disks that must have a newly applied entry.
    copies: usize,
}

pub(super) struct Replicas {
    world: World,
    nodes: Vec<Node>,
    state: Mutex<State>,
}

pub(super) fn key_of<M: Machine>(group: &Group<M>) -> GroupKey {
    (u32::from(group.id().number()), group.generation())
}

impl State {
    fn is_abandoned(&self, region: Option<RegionId>, generation: u64) -> bool {
        self.recovered
            .is_some_and(|(recovered, old)| region == Some(recovered) && generation <= old)
    }
}

impl Replicas {
    pub(super) fn new(world: &World, nodes: Vec<Node>) -> Arc<Replicas> {
        Arc::new(Replicas {
            world: world.clone(),
            nodes,
            state: Mutex::default(),
        })
    }

    /// Starts the tasks for new processes and new groups.
    pub(super) fn watch(self: &Arc<Self>) {
        for (index, node) in self.nodes.iter().enumerate() {
            let Some(groups) = node.groups() else {
                continue;
            };
            let id = node_id(index);
            let host = node.process().host().clone();
            let mut state = self.state.lock();
            state.watched.retain(|_, (host, _)| !host.dead());
            let (host, watched) = state.watched.entry(id).or_insert((host, BTreeSet::new()));
            if watched.insert(key_of(groups.catalog()).0) {
                host.spawn(Arc::clone(self).watch_group(id, groups.catalog().clone(), |_, _| {}));
            }
            for (_, group) in groups.regions() {
                if watched.insert(key_of(&group).0) {
                    host.spawn(Arc::clone(self).watch_directory(id, group));
                }
            }
        }
    }

    /// Sets the number of disks that must have each entry from now on.
    pub(super) fn require_copies(&self, copies: usize) {
        self.state.lock().copies = copies;
    }

    /// Stops checking the sessions of a region's generation, because a recovery may lose them or their ends.
    pub(super) fn abandon(&self, region: RegionId, generation: u64) {
        self.state.lock().recovered = Some((region, generation));
    }

    /// The ends of these sessions, without the sessions that a recovery may have lost.
    pub(super) fn ends(
        &self,
        ids: impl Iterator<Item = RequestId>,
    ) -> BTreeMap<RequestId, Option<End>> {
        let state = self.state.lock();
        let end = |id: RequestId| {
            let known = state.sessions.get(&id);
            let generation = known.map_or(0, |session| session.generation);
            let end = known.and_then(|session| session.end);
            (!state.is_abandoned(id.region(), generation)).then_some((id, end))
        };
        ids.filter_map(end).collect()
    }

    pub(super) fn session(&self, id: RequestId) -> Option<Session> {
        self.state.lock().sessions.get(&id).copied()
    }

    /// The highest index that any replica of a group has applied.
    pub(super) fn applied(&self, group: GroupKey) -> u64 {
        self.state.lock().applied.get(&group).copied().unwrap_or(0)
    }

    async fn watch_group<M: Machine>(
        self: Arc<Self>,
        node: NodeId,
        group: Group<M>,
        mut check: impl FnMut(u64, &M) + Send,
    ) {
        let mut changed = group.changed();
        while changed.changed().await.is_ok() {
            let key = key_of(&group);
            let index = *changed.borrow_and_update();
            let state = group.state();
            // A replica that starts again has applied nothing, and shows its previous state.
            if index == 0 {
                continue;
            }
            self.check_durable(key, index);
            if index.is_multiple_of(VALIDATE_EVERY) {
                self.validate(node, key, index, &*state);
            }
            check(index, &state);
        }
    }

    async fn watch_directory(self: Arc<Self>, node: NodeId, group: Group<Directory>) {
        let replicas = Arc::clone(&self);
        let watched = group.clone();
        let mut effects = group.effects();
        let mut restored = group.restored();
        let mut ends = BTreeSet::new();
        let mut previous = group.state();
        let check = move |index, state: &Directory| {
            while let Ok(effect) = effects.try_recv() {
                if let Effect::Ended { id, .. } = effect {
                    replicas.check_notified(node, (id, group.generation()), &mut ends);
                }
            }
            if restored.borrow_and_update().has_changed() {
                replicas
                    .world
                    .count_if(skips_binding_and_end(&previous, state), "H-17");
            }
            previous = group.state();
            replicas.check_sessions(group.generation(), index, state);
            let is_set_aside = state
                .workers()
                .any(|one| one.draining.contains(&DrainReason::NoLink));
            replicas.world.count_if(is_set_aside, "H-27");
        };
        self.watch_group(node, watched, check).await;
    }

    /// `ends` has the sessions, with their generations, of whose end the process was notified before.
    fn check_notified(
        &self,
        node: NodeId,
        end: (RequestId, u64),
        ends: &mut BTreeSet<(RequestId, u64)>,
    ) {
        if !ends.insert(end) {
            let reason = format!("{node} was notified twice that {} has ended", end.0);
            self.world.fail("effect-once", reason);
        }
    }

    fn validate<M: Machine>(&self, node: NodeId, group: GroupKey, index: u64, state: &M) {
        if let Err(error) = state.check() {
            self.world.fail(
                "invariants",
                format!("{group:?} of {node} at {index}: {error}"),
            );
        }
        let digest = state.digest();
        let other = self.state.lock().digests.insert((group, index), digest);
        self.world.count_if(other.is_some(), "states compared");
        if other.is_some_and(|other| other != digest) {
            let reason = format!("{group:?} of {node} differs from another replica at {index}");
            self.world.fail("replicas-equal", reason);
        }
    }

    /// Checks that enough disks have an entry when it is first applied.
    fn check_durable(&self, group: GroupKey, index: u64) {
        let mut state = self.state.lock();
        let applied = state.applied.entry(group).or_default();
        if index <= *applied {
            return;
        }
        *applied = index;
        let mut copies: BTreeMap<Held, usize> = BTreeMap::new();
        for node in &self.nodes {
            *copies
                .entry(node.disk().holds(group.0 as u16, index))
                .or_default() += 1;
        }
        copies.remove(&Held::Nothing);
        let purged = copies.remove(&Held::Purged).unwrap_or(0);
        let count = purged + copies.into_values().max().unwrap_or(0);
        if count < state.copies {
            self.world.fail(
                "durable",
                format!("entry {index} of {group:?} is on {count} disks"),
            );
        }
    }

    fn check_sessions(&self, generation: u64, index: u64, directory: &Directory) {
        let state = &mut *self.state.lock();
        let region = Some(directory.region());
        // Its sessions are still recorded. Otherwise, one that the recovery keeps would count as opened after it.
        let is_abandoned = state.is_abandoned(region, generation);
        for session in directory.sessions().chain(directory.dormant_sessions()) {
            let id = session.id;
            let binding = session.binding();
            let known = state.sessions.entry(id).or_insert_with(|| {
                state.live.insert(id);
                Session {
                    generation,
                    index,
                    binding,
                    end: None,
                }
            });
            if is_abandoned || known.generation != generation {
                continue;
            }
            if let Some(end) = known.end.filter(|end| end.index <= index) {
                self.world.fail(
                    "no-return",
                    format!("{id} is live at {index} after {end:?}"),
                );
            }
            if let Some(binding) = binding
                && *known.binding.get_or_insert(binding) != binding
            {
                let reason = format!("{id} is bound to {:?} and to {binding:?}", known.binding);
                self.world.fail("bound-once", reason);
            }
        }
        if is_abandoned {
            return;
        }
        state.live.retain(|id| {
            let is_due =
                |known: &&mut Session| known.generation == generation && known.index <= index;
            let known = state.sessions.get_mut(id).filter(is_due);
            let Some(known) =
                known.filter(|_| id.region() == region && directory.session(*id).is_none())
            else {
                return true;
            };
            let at = self.world.now();
            known.end = directory.ended(*id).map(|reason| End { index, at, reason });
            match known.end {
                Some(end) => self.record_end(*id, known.binding.is_some(), end.reason),
                None => self.world.fail(
                    "lost",
                    format!("{id} was live at {} and is unknown at {index}", known.index),
                ),
            }
            false
        });
    }

    fn record_end(&self, id: RequestId, is_bound: bool, reason: EndReason) {
        self.world.trace(format_args!("{id} has ended: {reason:?}"));
        self.world.count(&format!("ends: {reason:?}"));
        if reason == EndReason::NodeLost {
            self.world.count(if is_bound { "H-15" } else { "H-14" });
        }
    }
}

/// Whether a replica has both gained a bound session and lost a session between two states.
fn skips_binding_and_end(before: &Directory, after: &Directory) -> bool {
    let mut bound = after.sessions().filter(|one| one.binding().is_some());
    bound.any(|one| before.session(one.id).is_none())
        && before.sessions().any(|one| after.session(one.id).is_none())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sim::world::failed_check;
    use pontoon_proto::id::{FunctionId, NodeBoot, TenantId, VersionId, WorkerId};
    use pontoon_raft::directory::command::{Command, Open};
    use pontoon_raft::machine::Clock;
    use pontoon_sim::Cluster;

    const REGION: RegionId = RegionId(1);
    const NODE: NodeId = NodeId(1);
    const GROUP: GroupKey = (1, 1);

    fn id() -> RequestId {
        RequestId::mint(REGION, [1; 16])
    }

    fn apply(mut directory: Directory, command: Command) -> Directory {
        directory.apply(1, Clock(0), command, &mut Vec::new());
        directory
    }

    /// A directory with a session on the worker of this number.
    fn bound_to(worker: u8) -> Directory {
        let function = FunctionId::from_random([1; 16]);
        let version = VersionId::from_random([1; 16]);
        let at = NodeBoot {
            node: NODE,
            boot: 1,
        };
        let attach = Command::AttachWorker {
            worker: WorkerId::from_random([worker; 16]),
            name: "worker".to_owned(),
            function,
            version,
            slots: 1,
            at,
            stream: 1,
        };
        let open = Open {
            id: id(),
            tenant: TenantId::from_random([1; 16]),
            function,
            version,
            at,
            seq: 1,
            asked: Clock(0),
            wait_ms: 0,
            window_ms: 30_000,
            absorbed: false,
            window_asked: false,
        };
        apply(apply(Directory::new(REGION), attach), Command::Open(open))
    }

    fn failed_check_of(test: impl FnOnce(&Replicas)) -> Option<String> {
        failed_check(async |world| {
            let nodes = Cluster::new(&world.sim, &Cluster::ONE_REGION).nodes();
            test(&Replicas::new(world, nodes));
        })
    }

    #[test]
    fn session_must_keep_its_binding_until_its_only_end() {
        let end = Command::End {
            id: id(),
            reason: EndReason::Released,
        };
        let bound = bound_to(1);
        let ended = apply(bound_to(1), end);
        let moved = bound_to(2);
        let empty = Directory::new(REGION);
        for (states, check) in [
            ([&bound, &ended, &ended], None),
            ([&bound, &bound, &moved], Some("bound-once")),
            ([&bound, &bound, &empty], Some("lost")),
            ([&bound, &ended, &bound], Some("no-return")),
        ] {
            let failed = failed_check_of(|replicas| {
                for (index, state) in (1..).zip(states) {
                    replicas.check_sessions(1, index, state);
                }
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    #[test]
    fn only_sessions_opened_after_a_recovery_are_checked() {
        for (first_generation, check) in [(1, None), (2, Some("lost"))] {
            let failed = failed_check_of(|replicas| {
                replicas.abandon(REGION, 1);
                replicas.check_sessions(first_generation, 1, &bound_to(1));
                replicas.check_sessions(2, 2, &bound_to(1));
                replicas.check_sessions(2, 3, &Directory::new(REGION));
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    #[test]
    fn replicas_must_be_equal_at_the_same_index() {
        for (worker, check) in [(1, None), (2, Some("replicas-equal"))] {
            let failed = failed_check_of(|replicas| {
                replicas.validate(NODE, GROUP, 4, &bound_to(1));
                replicas.validate(NodeId(2), GROUP, 4, &bound_to(worker));
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    /// A state machine that never passes its own check.
    #[derive(Clone, Debug, serde::Serialize, serde::Deserialize)]
    struct Broken;

    impl Machine for Broken {
        type Command = ();
        type Reply = ();
        type Effect = ();
        const KIND: u8 = 0;

        fn clock(&self) -> Clock {
            Clock(0)
        }
        fn apply(&mut self, _: u64, _: Clock, (): (), _: &mut Vec<()>) {}
        fn next_due(&self) -> Option<Clock> {
            None
        }
        fn tick() {}
        fn check(&self) -> Result<(), String> {
            Err("an index is wrong".to_owned())
        }
    }

    #[test]
    fn state_must_pass_its_own_check() {
        let failed = failed_check_of(|replicas| replicas.validate(NODE, GROUP, 4, &Broken));
        assert_eq!(failed.as_deref(), Some("invariants"));
    }

    #[test]
    fn applied_entry_must_be_on_enough_disks() {
        for (copies, check) in [(0, None), (1, Some("durable"))] {
            let failed = failed_check_of(|replicas| {
                replicas.require_copies(copies);
                replicas.check_durable(GROUP, 1);
            });
            assert_eq!(failed.as_deref(), check);
        }
    }

    #[test]
    fn end_must_be_notified_once_in_a_generation() {
        for (generation, check) in [(2, None), (1, Some("effect-once"))] {
            let failed = failed_check_of(|replicas| {
                let mut ends = BTreeSet::new();
                replicas.check_notified(NODE, (id(), 1), &mut ends);
                replicas.check_notified(NODE, (id(), generation), &mut ends);
            });
            assert_eq!(failed.as_deref(), check);
        }
    }
}
