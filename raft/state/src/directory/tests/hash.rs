//! Tests that a directory's state hash covers every bit of every record, and nothing else.

use super::script::{Ask, World, at, session, worker};
use crate::directory::Directory;
use crate::directory::command::Owner;
use crate::directory::command::{DrainReason, EndReason, Reply};
use crate::machine::{Machine, flipped, reborn};
use crate::record::Whole;
use pontoon_proto::id::KeyId;
use std::sync::Arc;

/// A directory with records of every kind, and sessions in every state.
fn varied() -> Directory {
    let mut world = World::new();
    // A draining worker, one at two nodes, and one whose loss is remembered.
    world.attach(1, 8, at(1, 1), 1);
    world.bind(1, at(1, 1));
    world.dead(9);
    world.attach(2, 2, at(1, 1), 1);
    world.attach(2, 2, at(2, 4), 7);
    world.drain(1, DrainReason::Operator, true);
    // Bound, entered at two nodes.
    world.bind(2, at(1, 1));
    world.enter(2, at(2, 4), 5);
    // Held.
    world.pass(1_700);
    world.bind(3, at(2, 4));
    world.leave(3, at(2, 4), 2, true);
    // A queued session, an ended one, and an ended boot epoch.
    let ask = Ask {
        at: at(2, 4),
        ..Ask::default()
    };
    assert_eq!(world.open(4, ask), Reply::Queued);
    world.cancel(5);
    world.lost(at(7, 3));
    let places: Vec<String> = (1..=5).map(|number| world.place(number)).collect();
    let expected = [
        "bound 1/0",
        "bound 2/0",
        "held 2/1",
        "queued",
        "ended Cancelled",
    ];
    assert_eq!(places, expected);
    let mut state = world.state;
    Arc::make_mut(state.sessions.get_mut(&session(1)).unwrap()).owner = Some(Owner([7; 16]));
    state.edit_worker(worker(1), |worker| {
        worker.key = Some(KeyId::from_random([8; 16]))
    });
    state
}

/// Asserts that substituting each of the `wrong` records changes the hash.
fn planted<T>(state: &Directory, what: &str, wrong: Vec<T>, plant: impl Fn(&mut Directory, T)) {
    let hash = state.digest();
    assert!(wrong.len() > 8, "{what}: hardly anything can be read");
    for record in wrong {
        let mut other = state.clone();
        plant(&mut other, record);
        assert_ne!(other.digest(), hash, "{what}");
    }
}

#[test]
fn a_bit_in_any_record_changes_the_state_hash() {
    let state = varied();
    // Named one by one, so that a new kind of record can't be forgotten here.
    let Directory {
        region,
        clock,
        bindings,
        arrivals,
        sessions,
        workers,
        ended_boots,
        tombstones,
        lost,
        retired_names: _,
        claims: _,
        users: _,
        rankings: _,
        restarts: _,
        saves: _,
        indexes: _,
        format: _,
        entry: _,
    } = state.clone();
    for (id, record) in sessions {
        let wrong = flipped(&Whole(Arc::unwrap_or_clone(record)));
        planted(&state, "session", wrong, |other, Whole(one)| {
            other.sessions.insert(id, Arc::new(one));
        });
    }
    for (id, record) in workers {
        let wrong = flipped(&Whole(Arc::unwrap_or_clone(record)));
        planted(&state, "worker", wrong, |other, Whole(one)| {
            other.workers.insert(id, Arc::new(one));
        });
    }
    for (id, boots) in ended_boots {
        planted(&state, "life", flipped(&boots), |other, one| {
            other.ended_boots.insert(id, one);
        });
    }
    for (id, mut tomb) in tombstones {
        tomb.binding = None;
        planted(&state, "tombstone", flipped(&tomb), |other, one| {
            other.tombstones.insert(id, one);
        });
    }
    for (id, until) in lost {
        planted(&state, "lost worker", flipped(&until), |other, one| {
            other.lost.insert(id, one);
        });
    }
    planted(&state, "retired names", (0..9).collect(), |other, epoch| {
        other.retired_names.insert(super::names::FUNCTION, epoch);
    });
    // Region numbers have 12 bits, and the stored form uses the top two bits as flags.
    let mut regions = flipped(&region);
    regions.retain(|region| region.0 < 1 << 14);
    planted(&state, "region", regions, |other, one| {
        other.region = one;
    });
    planted(&state, "clock", flipped(&clock), |other, one| {
        other.clock = one;
    });
    planted(&state, "bindings", flipped(&bindings), |other, one| {
        other.bindings = one;
    });
    planted(&state, "arrivals", flipped(&arrivals), |other, one| {
        other.arrivals = one;
    });
}

#[test]
fn removed_or_rekeyed_record_changes_the_state_hash() {
    let state = varied();
    let hash = state.digest();
    let changes: [fn(&mut Directory); 6] = [
        |state| {
            state.sessions.remove(&session(2));
        },
        |state| {
            state.workers.remove(&worker(2));
        },
        |state| {
            state.ended_boots.remove(&at(7, 3).node);
        },
        |state| {
            state.tombstones.remove(&session(5));
        },
        |state| {
            state.lost.remove(&worker(9));
        },
        |state| {
            let until = state.lost.remove(&worker(9)).unwrap();
            state.lost.insert(worker(10), until);
        },
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut other = state.clone();
        change(&mut other);
        assert_ne!(other.digest(), hash, "change {number}");
    }
}

#[test]
fn state_hash_is_independent_of_history() {
    let state = varied();
    let copy = reborn(&state);
    assert_eq!(copy.digest(), state.digest());
    copy.check().unwrap();
    // Both get the same further commands, on trees that were built differently.
    let worlds = [state, copy].map(|state| {
        let mut world = World::new();
        world.state = state;
        world.end(2, EndReason::Released);
        world.pass(40_000);
        world
    });
    assert_eq!(worlds[0].state.digest(), worlds[1].state.digest());
    assert_eq!(worlds[0].place(3), "ended Expired");
}

#[test]
fn snapshot_with_unsorted_records_is_rejected() {
    let mut bytes = Vec::new();
    crate::codec::write_state(&varied(), &mut bytes).unwrap();
    // The first two sessions exchange their ids.
    let find = |number: u64| {
        let id = session(number).to_bytes();
        bytes.windows(16).position(|window| window == id).unwrap()
    };
    let low = find(1);
    let high = find(2);
    let mut swapped = bytes.clone();
    swapped[low..low + 16].copy_from_slice(&session(2).to_bytes());
    swapped[high..high + 16].copy_from_slice(&session(1).to_bytes());
    assert!(crate::codec::read_state::<Directory>(&bytes[..]).is_ok());
    assert!(crate::codec::read_state::<Directory>(&swapped[..]).is_err());
}
