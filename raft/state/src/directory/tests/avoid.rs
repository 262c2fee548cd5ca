//! Tests that a new session gets no slot on the workers that its `Open` command excludes.

use super::script::{Ask, World, at, session, version, worker};
use crate::directory::command::{Command, Leaving, OpenOptions, Reply};
use crate::format::ACCESS_FORMAT;
use pontoon_proto::id::WorkerId;
use std::collections::BTreeSet;

/// Opens a session without waiting, and returns its worker.
fn open(world: &mut World, number: u64, avoided: &BTreeSet<WorkerId>) -> Option<WorkerId> {
    let ask = Ask {
        wait_ms: 0,
        ..Ask::default()
    };
    let has_slot = world.state.has_slot_except(version(1), avoided);
    let options = OpenOptions {
        avoid: avoided.clone(),
        ..OpenOptions::default()
    };
    let reply = world.open_with(number, ask, options);
    assert_eq!(has_slot, reply != Reply::NoSlot, "{reply:?}");
    match reply {
        Reply::Bound(binding) => Some(binding.worker),
        _ => None,
    }
}

#[test]
fn c_any_7_open_takes_neither_free_nor_left_slots_of_avoided_workers() {
    let mut world = World::of(ACCESS_FORMAT);
    for number in [1, 2] {
        world.attach(number, 1, at(1, 1), 1);
    }
    let first = BTreeSet::from([worker(1)]);
    let none = BTreeSet::new();
    assert_eq!(open(&mut world, 1, &first), Some(worker(2)));
    assert_eq!(open(&mut world, 2, &first), None);
    assert_eq!(open(&mut world, 3, &none), Some(worker(1)));

    for (left, number, expected) in [(3, 4, None), (1, 5, Some(worker(2)))] {
        world.apply(Command::Depart {
            id: session(left),
            at: at(1, 1),
            seq: 9,
            leaving: Leaving::default(),
        });
        assert_eq!(open(&mut world, number, &first), expected);
    }
    assert!(world.state.session(session(3)).is_some());

    assert!(world.state.has_worker_except(version(1), &first));
    world.dead(2);
    assert!(!world.state.has_worker_except(version(1), &first));
}
