//! Checks a directory's invariants, and compares its indexes with ones rebuilt from the records.

use super::Directory;
use super::index::{Indexes, Load};
use super::session::State;
use crate::machine::SLOTS_MAX;
use imbl::OrdMap;
use pontoon_proto::id::{RequestId, VersionId, WorkerId};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// Checks everything; the error names what is broken, and where.
pub(super) fn check(state: &Directory) -> Result<(), String> {
    slots(state)?;
    queues(state)?;
    entries(state)?;
    endings(state)?;
    let named = state
        .sessions
        .values()
        .filter(|session| session.name.is_some());
    ensure(named.count() == state.indexes.names.len(), || {
        "a name has no session, or several".to_owned()
    })?;
    ensure(state.users.is_consistent(state), || {
        "the records of users differ from their sessions".to_owned()
    })?;
    indexes(&state.indexes, &Indexes::of(state))
}

fn ensure(holds: bool, broken: impl FnOnce() -> String) -> Result<(), String> {
    if holds { Ok(()) } else { Err(broken()) }
}

/// Sessions and slots map one to one, slots are within the worker's capacity, and binding indices are unique.
fn slots(state: &Directory) -> Result<(), String> {
    let mut taken: BTreeMap<(WorkerId, u32), RequestId> = BTreeMap::new();
    let mut indices = BTreeSet::new();
    for session in state.sessions.values() {
        let Some(binding) = session.binding() else {
            continue;
        };
        let id = session.id;
        let Some(worker) = state.workers.get(&binding.worker) else {
            return Err(format!("1: session {id} is bound to no known worker"));
        };
        ensure(worker.version == session.version, || {
            format!("1: session {id} is on another version")
        })?;
        // Only a worker with a contact may have lost slots.
        let slots = state.contact(worker.id).map_or(worker.slots, |_| SLOTS_MAX);
        ensure(binding.slot < slots, || {
            format!("2: session {id} has a slot beyond capacity")
        })?;
        ensure(indices.insert(binding.index), || {
            format!("1: session {id} shares its binding index")
        })?;
        ensure(binding.index <= state.bindings, || {
            format!("1: session {id} is bound in the future")
        })?;
        if let Some(other) = taken.insert((binding.worker, binding.slot), id) {
            return Err(format!(
                "1: sessions {other} and {id} share slot {}",
                binding.slot
            ));
        }
    }
    for worker in state.workers.keys() {
        let used = taken.range((*worker, 0)..=(*worker, u32::MAX)).count();
        let counted = state.indexes.loads.get(worker).map_or(0, |load| load.used);
        ensure(used == counted as usize, || {
            format!("2: worker {worker} counts {counted} slots, and has {used}")
        })?;
    }
    Ok(())
}

/// Queued opens hold no slot, and queue positions and turns are unique. Only a tenant's first open has a turn, which is later
/// than its own position.
fn queues(state: &Directory) -> Result<(), String> {
    let mut places: BTreeSet<(VersionId, u64)> = BTreeSet::new();
    for session in state.sessions.values() {
        let Some(waiting) = session.waiting() else {
            continue;
        };
        ensure(session.entries.is_empty(), || {
            format!("3: queued {} is entered", session.id)
        })?;
        ensure(
            waiting.arrival <= state.arrivals && places.insert((session.version, waiting.arrival)),
            || format!("3: queued {} shares its place", session.id),
        )?;
        let Some(turn) = session.turn() else { continue };
        let first = state.indexes.first_of(session.version, session.tenant);
        ensure(first == Some((session.id, turn)), || {
            format!("3: queued {} has a turn and is not first", session.id)
        })?;
        let drawn = (waiting.arrival + 1)..=state.arrivals;
        ensure(
            drawn.contains(&turn) && places.insert((session.version, turn)),
            || format!("3: queued {} has no turn of its own", session.id),
        )?;
    }
    Ok(())
}

/// A bound session has a node inside, a held one has none, and each node has at most one entry.
fn entries(state: &Directory) -> Result<(), String> {
    for session in state.sessions.values() {
        let inside = session.entries.iter().any(|entry| entry.inside);
        let right = match session.state {
            State::Queued(_) | State::Next(..) => true,
            State::Bound(_) | State::BoundAgain(..) => inside,
            State::Held(..) | State::Left(..) => !inside,
        };
        ensure(right, || {
            format!("entries of {} do not fit its state", session.id)
        })?;
        let ordered = session.entries.is_sorted_by_key(|entry| entry.node);
        let nodes: BTreeSet<_> = session.entries.iter().map(|entry| entry.node).collect();
        ensure(ordered && nodes.len() == session.entries.len(), || {
            format!("entries of {} are out of order", session.id)
        })?;
    }
    Ok(())
}

/// An id is alive or ended, never both.
fn endings(state: &Directory) -> Result<(), String> {
    let both = |id: &&RequestId| state.sessions.contains_key(*id);
    if let Some(id) = state.tombstones.keys().find(both) {
        return Err(format!("4: session {id} lives and has ended"));
    }
    let both = |id: &&WorkerId| state.workers.contains_key(*id);
    if let Some(id) = state.lost.keys().find(both) {
        return Err(format!("4: worker {id} lives and was lost"));
    }
    Ok(())
}

fn indexes(kept: &Indexes, fresh: &Indexes) -> Result<(), String> {
    same("slots", &kept.slots, &fresh.slots)?;
    same("left_by", &kept.left_by, &fresh.left_by)?;
    same("dependents", &kept.dependents, &fresh.dependents)?;
    same("queue", &kept.queue, &fresh.queue)?;
    same("turns", &kept.turns, &fresh.turns)?;
    same("queued_by", &kept.queued_by, &fresh.queued_by)?;
    same("tally", &kept.tally, &fresh.tally)?;
    same("free", &kept.free, &fresh.free)?;
    same(
        "yielding_workers",
        &kept.yielding_workers,
        &fresh.yielding_workers,
    )?;
    same("pools", &kept.pools, &fresh.pools)?;
    same("blocking", &kept.blocking, &fresh.blocking)?;
    same("lost", &kept.lost, &fresh.lost)?;
    same("dormant", &kept.dormant, &fresh.dormant)?;
    same("spares", &kept.spares, &fresh.spares)?;
    same("names", &kept.names, &fresh.names)?;
    same("due", &kept.due, &fresh.due)?;
    same("ends", &kept.ends, &fresh.ends)?;
    same("tombs", &kept.tombstones, &fresh.tombstones)?;
    let loads = |of: &Indexes| -> OrdMap<WorkerId, Load> {
        // A worker's highest used slot depends on history; the set of free slots does not.
        of.loads
            .iter()
            .map(|(id, load)| (*id, load.without_past()))
            .collect()
    };
    same("loads", &loads(kept), &loads(fresh))?;
    for (&worker, load) in &kept.loads {
        let holes: Vec<u32> = load.holes.iter().copied().collect();
        let free = |slot: &u32| *slot < load.top && !kept.slots.is_taken(worker, *slot);
        ensure(
            holes.iter().all(free) && holes.len() == (load.top - load.used) as usize,
            || format!("index holes of {worker} are {holes:?} below {}", load.top),
        )?;
    }
    Ok(())
}

fn same<T: PartialEq + Debug>(name: &str, kept: &T, fresh: &T) -> Result<(), String> {
    ensure(kept == fresh, || {
        format!("index {name} is {kept:?}, and should be {fresh:?}")
    })
}
