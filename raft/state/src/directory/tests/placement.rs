//! Tests of placement `pack`, and of workers whose number of slots changes.

use super::access::{OLD, SIDECAR};
use super::script::{Ask, World, at, session, version, worker};
use crate::directory::command::{Command, EndReason, Leaving, OpenOptions, Reply};
use crate::format::ACCESS_FORMAT;
use pontoon_proto::id::{FunctionId, WorkerId};
use proptest::prelude::*;
use uuid::Uuid;

fn attach(world: &mut World, number: u64, slots: u32, stream: u64) {
    let attach = Command::AttachWorker {
        worker: worker(number),
        name: String::new(),
        function: FunctionId(Uuid::from_u128(1)),
        version: version(1),
        slots,
        at: at(1, 1),
        stream,
    };
    let admit = Command::Admit {
        attach: Box::new(attach),
        key: OLD,
        key_valid: true,
        serving: true,
        sidecar: SIDECAR,
    };
    assert_eq!(world.apply(admit), Reply::Attached);
}

fn with_workers(count: u64, slots: u32) -> World {
    let mut world = World::of(ACCESS_FORMAT);
    (1..=count).for_each(|number| attach(&mut world, number, slots, 1));
    world
}

/// Opens a session without waiting, and returns its worker.
fn open(world: &mut World, number: u64, packs: bool) -> Option<WorkerId> {
    let ask = Ask {
        wait_ms: 0,
        ..Ask::default()
    };
    let options = OpenOptions {
        pack: packs,
        ..OpenOptions::default()
    };
    match world.open_with(number, ask, options) {
        Reply::Bound(binding) => Some(binding.worker),
        _ => None,
    }
}

fn leave(world: &mut World, number: u64) {
    world.apply(Command::Depart {
        id: session(number),
        at: at(1, 1),
        seq: 9,
        leaving: Leaving::default(),
    });
}

fn resize(world: &mut World, number: u64, slots: u32) {
    assert_eq!(
        world.apply(Command::ResizeWorker {
            worker: worker(number),
            slots
        }),
        Reply::Done
    );
}

#[test]
fn pack_fills_one_worker_before_the_next() {
    let mut world = with_workers(3, 2);
    let placed: Vec<_> = (1..=7)
        .map(|number| open(&mut world, number, true))
        .collect();
    let expected = [1, 1, 2, 2, 3, 3].map(|number| Some(worker(number)));
    assert_eq!(placed, [&expected[..], &[None]].concat());
}

#[test]
fn pack_keeps_short_sessions_on_one_worker() {
    let mut world = with_workers(3, 2);
    for number in 1..=10 {
        assert_eq!(open(&mut world, number, true), Some(worker(1)));
        leave(&mut world, number);
    }
    assert_eq!(world.state.ended(session(1)), Some(EndReason::Preempted));
    assert!(world.state.session(session(10)).is_some());
}

#[test]
fn more_slots_serve_waiting_opens() {
    let mut world = with_workers(1, 1);
    open(&mut world, 1, false);
    assert_eq!(world.open(2, Ask::default()), Reply::Queued);
    resize(&mut world, 1, 2);
    assert_eq!(world.place(2), "bound 1/1");
}

#[test]
fn fewer_slots_end_no_session_and_admit_none_until_there_is_room() {
    let mut world = with_workers(1, 3);
    for number in 1..=3 {
        open(&mut world, number, false);
    }
    attach(&mut world, 1, 1, 2);
    assert_eq!(world.state.slots_used(worker(1)), 3);
    for number in 1..=3 {
        assert_eq!(world.state.free_slots(version(1)), 0);
        assert_eq!(open(&mut world, 10 + number, false), None);
        leave(&mut world, number);
    }
    assert_eq!(open(&mut world, 20, false), Some(worker(1)));
    assert_eq!(open(&mut world, 21, false), None);
}

proptest! {
    /// `World` also compares the indexes with a full scan after each command.
    #[test]
    fn an_open_succeeds_exactly_if_a_worker_is_below_its_slots(steps in prop::collection::vec((0u8..5, 0u64..60, 1u32..5), 1..60)) {
        let mut world = with_workers(3, 2);
        for (number, (action, other, slots)) in (0..).zip(steps) {
            match action {
                0 => resize(&mut world, 1 + other % 3, slots),
                1 => leave(&mut world, other % (number + 1)),
                2 => drop(world.end(other % (number + 1), EndReason::Released)),
                _ => {
                    let state = &world.state;
                    let with_room: Vec<_> = state.workers().filter(|one| state.slots_used(one.id) < one.slots).map(|one| one.id).collect();
                    match open(&mut world, number, action == 3) {
                        Some(worker) => prop_assert!(with_room.contains(&worker)),
                        None => prop_assert!(with_room.is_empty()),
                    }
                }
            }
        }
    }
}
