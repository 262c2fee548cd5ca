//! Builds a directory's indexes in bulk from the records of a snapshot.
//!
//! For each index in turn, the items are collected, sorted, and built into full tree nodes. That is several times as fast as a
//! million single updates, and takes at most 40 MB extra for a million sessions (the largest item has 40 bytes). Tests compare
//! the result with that of incremental updates.

use super::{CallerId, Dependent, Due, Indexes, Keys, QueuePosition, Slots, dependents};
use crate::directory::Directory;
use crate::directory::command::Recycling;
use crate::directory::session::Session;
use crate::machine::Clock;
use crate::maps::{SortedMap, dense};
use pontoon_proto::id::{NodeBoot, RequestId, WorkerId};
use uuid::Uuid;

/// The index keys of each session.
fn keys(state: &Directory) -> impl Iterator<Item = (RequestId, Keys)> + '_ {
    sessions(state).map(|session| (session.id, Keys::of(Some(session))))
}

fn sessions(state: &Directory) -> impl Iterator<Item = &Session> {
    state.sessions.values().map(AsRef::as_ref)
}

/// An item of a per-worker index: the key and the session.
type Item<K> = ((WorkerId, K), RequestId);

/// The items of one such index, in order.
fn sorted<K: Ord>(state: &Directory, key: impl Fn(Keys) -> Option<(WorkerId, K)>) -> Vec<Item<K>> {
    let items = keys(state).filter_map(|(id, keys)| Some((key(keys)?, id)));
    let mut items: Vec<_> = items.collect();
    items.sort_unstable();
    items
}

/// Groups sorted items by worker.
fn by_worker<K>(items: &[Item<K>]) -> impl Iterator<Item = (WorkerId, &[Item<K>])> {
    let worker = |((worker, _), _): &Item<K>| *worker;
    let parts = items.chunk_by(move |one, other| worker(one) == worker(other));
    parts.map(move |part| (worker(&part[0]), part))
}

impl Indexes {
    /// Builds everything from the records.
    pub(in crate::directory) fn of(state: &Directory) -> Indexes {
        let mut indexes = Indexes {
            blocking: state.rankings.blocking.clone(),
            ..Indexes::default()
        };
        for worker in state.workers.values() {
            indexes.worker_changed(None, Some(worker));
            if worker
                .terms
                .is_some_and(|terms| terms.recycling == Recycling::On)
            {
                indexes.recycling_began(worker.id);
            }
        }
        for session in sessions(state) {
            if indexes.counts(session) {
                indexes.tally.add(session.tenant, session.version);
            }
            indexes.awaited_changed(session.id, Clock(0), session.awaited);
            indexes.moved(Due::MaxAge(session.id), None, session.too_old_at());
            indexes.names.extend(
                session
                    .name
                    .as_deref()
                    .map(|name| (name.clone(), session.id)),
            );
        }
        indexes.fill_dependents(state);
        indexes.fill_slots(state);
        indexes.fill_yielding(state);
        indexes.fill_times(state);
        for worker in state.workers.keys() {
            indexes.reindex_worker(*worker);
        }
        indexes.fill_queues(state);
        for (&node, &life) in state.ended_boots.iter() {
            indexes.ended_boots_changed(node, life);
        }
        for (&(_, id), restart) in &state.restarts {
            indexes.moved(Due::Restart(id), None, Some(restart.due));
        }
        for (&id, save) in &state.saves.by_session {
            indexes.moved(Due::Save(id), None, Some(save.deadline));
        }
        for (&id, &until) in &state.lost {
            indexes.moved(Due::Lost(id), None, Some(until));
        }
        indexes
    }

    /// Adds the dependents of sessions. Those of workers are already indexed.
    fn fill_dependents(&mut self, state: &Directory) {
        let mut by_boot: SortedMap<NodeBoot, (Vec<Uuid>, Vec<Uuid>)> = SortedMap::default();
        for (at, dependent) in sessions(state).flat_map(|session| dependents(Some(session))) {
            let (waiting, inside) = by_boot.get_or_insert_with(at, Default::default);
            match dependent {
                Dependent::Attached(_) => {}
                Dependent::Waiting(id) => waiting.push(id.0),
                Dependent::Entered(id) => inside.push(id.0),
            }
        }
        for (at, (waiting, inside)) in by_boot {
            self.dependents.fill(at, waiting, inside);
        }
    }

    fn fill_slots(&mut self, state: &Directory) {
        let taken = sorted(state, |keys| keys.slot);
        for (worker, of_worker) in by_worker(&taken) {
            let Some(load) = self.loads.get_mut(&worker) else {
                continue;
            };
            let mut holes = Vec::new();
            for ((_, slot), _) in of_worker {
                holes.extend(load.top..*slot);
                load.top = slot + 1;
                load.used += 1;
            }
            load.holes = dense::set(holes);
        }
        self.slots = Slots::of(taken.into_iter());
    }

    fn fill_yielding(&mut self, state: &Directory) {
        let yielding = sorted(state, |keys| keys.yields);
        for (worker, of_worker) in by_worker(&yielding) {
            let Some(load) = self.loads.get_mut(&worker) else {
                continue;
            };
            let places = of_worker.iter().map(|&((_, place), id)| (place, id));
            let takeable = places.clone().filter(|(place, _)| place.is_takeable());
            load.takeable = takeable.count() as u32;
            load.yielding = dense::set(places.collect());
        }
    }

    fn fill_times(&mut self, state: &Directory) {
        let left = sessions(state)
            .filter(|session| session.is_takeable() && !self.has_dormant_worker(session));
        let left = left.filter_map(|session| {
            let caller = CallerId::new(session.version, session.tenant);
            Some((caller, session.precedence()?, session.id))
        });
        self.left_by = dense::set(left.collect());
        let ends = keys(state).filter_map(|(id, keys)| Some((keys.due?, id)));
        self.ends = dense::set(ends.collect());
        let tombstones = state.tombstones.iter().map(|(&id, tomb)| (tomb.until, id));
        self.tombstones = dense::set(tombstones.collect());
    }

    fn fill_queues(&mut self, state: &Directory) {
        let queued = keys(state).filter_map(|(id, keys)| Some((keys.queue?, id)));
        let mut queued: Vec<(QueuePosition, RequestId)> = queued.collect();
        queued.sort_unstable_by_key(|(place, _)| place.key());
        let mut versions = Vec::new();
        let mut queue = dense::Builder::new();
        for (place, id) in queued {
            let QueuePosition {
                version, tenant, ..
            } = place;
            if versions.last() != Some(&version) {
                versions.push(version);
            }
            let count = self.queued_by.entry((version, tenant)).or_insert(0);
            *count += 1;
            // The first of each tenant has its tenant's turn.
            if *count == 1 {
                self.turns.insert(version, place.turn, tenant);
            }
            self.pools.entry(version).or_default().queued += 1;
            queue.push(place.key(), (id, place.turn));
        }
        self.queue = queue.finish();
        for version in versions {
            let pool = self.pool(version);
            self.put_pool(version, pool);
        }
    }
}
