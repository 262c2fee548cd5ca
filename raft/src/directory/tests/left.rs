//! What becomes of a slot when its client leaves, from [`LEFT_FORMAT`] on.

use super::script::{Ask, World, at, session, tenant, version};
use crate::directory::command::{Command, DrainReason, Effect, EndReason, OpenOptions, Reply};
use crate::directory::session::{LEFT_FORMAT, Leaving};
use crate::machine::{Clock, Machine};
use std::time::Duration;

/// Every call was answered, and the version protects nothing.
const DONE: Leaving = Leaving {
    broken_ms: None,
    returned: false,
    protect_ms: 0,
};

/// A call was cut.
const BROKEN: Leaving = Leaving {
    broken_ms: Some(0),
    ..DONE
};

fn with_worker(slots: u32) -> World {
    let mut world = World::of(LEFT_FORMAT);
    assert_eq!(world.attach(1, slots, at(1, 1), 1), Reply::Attached);
    world
}

/// An open of a tenant that doesn't wait.
fn hurried(tenant: u64) -> Ask {
    Ask {
        tenant,
        wait_ms: 0,
        ..Ask::default()
    }
}

#[test]
fn a_slot_that_was_left_goes_to_the_next_one_at_once_and_its_session_lives_until_then() {
    let mut world = with_worker(1);
    let binding = world.bind(1, at(1, 1));
    world.depart(1, at(1, 1), 2, DONE);
    world.pass(75_000);
    // Nobody waits, nobody loses.
    assert_eq!(world.enter(1, at(2, 1), 1), Reply::Bound(binding));
    world.depart(1, at(2, 1), 2, DONE);
    world.pass(5_000);
    assert!(matches!(world.open(2, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(1), "ended Preempted");
    world.depart(2, at(1, 1), 2, DONE);
    world.pass(600_000);
    assert_eq!(world.place(2), "ended Expired");
}

#[test]
fn a_late_leave_serves_whoever_waits_in_its_own_entry() {
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    assert_eq!(world.open(2, Ask::default()), Reply::Queued);
    world.depart(1, at(1, 1), 2, DONE);
    assert_eq!(world.place(2), "bound 1/0");
    let bound = |effect: &Effect| matches!(effect, Effect::Bound { id, .. } if *id == session(2));
    assert!(world.effects.iter().any(bound));
}

#[test]
fn a_broken_leave_keeps_the_slot_for_its_window_whoever_leaves_later() {
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    world.enter(1, at(2, 1), 1);
    world.depart(1, at(2, 1), 2, BROKEN);
    world.pass(10_000);
    world.depart(1, at(1, 1), 2, DONE);
    assert_eq!(world.open(2, Ask::default()), Reply::Queued);
    world.pass(19_000);
    assert_eq!(world.place(1), "held 1/0");
    world.pass(1_000);
    assert_eq!(world.place(2), "bound 1/0");
}

#[test]
fn the_loss_of_one_of_its_nodes_keeps_the_slot_as_a_broken_leave_does() {
    let mut world = with_worker(1);
    world.attach(1, 1, at(3, 1), 1);
    world.bind(1, at(1, 1));
    world.enter(1, at(2, 1), 1);
    world.lost(at(2, 1));
    world.settle();
    world.depart(1, at(1, 1), 2, DONE);
    assert_eq!(world.open(2, hurried(1)), Reply::NoSlot);
    world.pass(30_000);
    assert!(matches!(world.open(2, hurried(1)), Reply::Bound(_)));
}

#[test]
fn who_came_back_once_has_five_seconds_to_come_back_again() {
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    world.depart(1, at(1, 1), 2, DONE);
    world.enter(1, at(1, 1), 3);
    world.depart(1, at(1, 1), 4, DONE);
    world.pass(4_999);
    assert_eq!(world.open(2, hurried(1)), Reply::NoSlot);
    world.pass(1);
    assert!(matches!(world.open(2, hurried(1)), Reply::Bound(_)));
}

#[test]
fn c_rsm_3_a_window_that_was_asked_for_is_kept_and_none_means_none() {
    let mut world = with_worker(2);
    for (number, window_ms) in [(1, 20_000), (2, 0)] {
        let ask = Ask {
            window_ms,
            window_asked: true,
            ..Ask::default()
        };
        assert!(matches!(world.open(number, ask), Reply::Bound(_)));
        let leaving = Leaving {
            protect_ms: 5_000,
            ..DONE
        };
        world.depart(number, at(1, 1), 2, leaving);
    }
    assert!(matches!(world.open(3, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(2), "ended Preempted");
    assert_eq!(world.open(4, hurried(1)), Reply::NoSlot);
    world.pass(20_000);
    assert!(matches!(world.open(4, hurried(1)), Reply::Bound(_)));
}

#[test]
fn a_loop_spares_the_pauses_of_other_tenants() {
    let mut world = with_worker(3);
    for (number, tenant) in [(1, 1), (2, 2), (3, 1)] {
        let ask = Ask {
            tenant,
            ..Ask::default()
        };
        assert!(matches!(world.open(number, ask), Reply::Bound(_)));
        world.depart(number, at(1, 1), 2, DONE);
        world.pass(1_000);
    }
    for number in 10..20 {
        assert!(matches!(world.open(number, hurried(2)), Reply::Bound(_)));
        world.depart(number, at(1, 1), 2, DONE);
    }
    let others = [1, 3].map(|number| world.place(number));
    assert_eq!(others, ["held 1/0", "held 1/2"]);
    // Somebody new takes the one that nobody came back to.
    world.enter(1, at(1, 1), 3);
    world.depart(1, at(1, 1), 4, DONE);
    world.pass(60_000);
    assert!(matches!(world.open(30, hurried(3)), Reply::Bound(_)));
    assert_eq!(world.place(3), "ended Preempted");
}

#[test]
fn of_those_left_longest_the_one_on_the_least_busy_worker_goes_and_a_sick_worker_comes_last() {
    let mut world = with_worker(3);
    world.attach(2, 2, at(1, 1), 1);
    for number in 1..=5 {
        world.bind(number, at(1, 1));
    }
    let full = [1, 2, 3, 4, 5].map(|number| world.place(number));
    assert_eq!(full[0], "bound 1/0");
    assert_eq!(full[1], "bound 2/0");
    world.depart(1, at(1, 1), 2, DONE);
    world.depart(2, at(1, 1), 2, DONE);
    assert!(matches!(world.open(6, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(2), "ended Preempted");
    // The second worker has a free slot because its tunnels fail: the left session of the first one goes before.
    world.end(6, EndReason::NoLink);
    assert!(matches!(world.open(7, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(7), "bound 1/0");
    assert!(matches!(world.open(8, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(8), "bound 2/0");
}

#[test]
fn slots_that_were_left_are_free_for_other_regions_and_for_limits() {
    let mut world = with_worker(2);
    world.bind(1, at(1, 1));
    world.bind(2, at(1, 1));
    let counts = |world: &World| {
        let state = &world.state;
        (
            state.free_slots(version(1)),
            state.sessions_of_tenant(tenant(1)),
        )
    };
    assert_eq!(counts(&world), (0, 2));
    world.depart(1, at(1, 1), 2, DONE);
    assert_eq!(counts(&world), (1, 1));
    world.depart(2, at(1, 1), 2, BROKEN);
    assert_eq!(counts(&world), (1, 1));
    world.pass(30_000);
    assert_eq!(counts(&world), (2, 0));
    world.enter(1, at(1, 1), 3);
    assert_eq!(counts(&world), (1, 1));
}

#[test]
fn a_worker_that_leaves_for_good_keeps_nobody_waiting_for_what_was_left() {
    for (reason, ends) in [
        (DrainReason::Operator, true),
        (DrainReason::Sidecar, true),
        (DrainReason::Health, false),
    ] {
        let mut world = with_worker(3);
        world.bind(1, at(1, 1));
        world.bind(2, at(1, 1));
        world.bind(3, at(1, 1));
        world.depart(1, at(1, 1), 2, DONE);
        world.drain(1, reason, true);
        world.depart(2, at(1, 1), 2, DONE);
        world.depart(3, at(1, 1), 2, BROKEN);
        world.settle();
        let gone = |number| world.place(number) == "ended Expired";
        assert_eq!([1, 2, 3].map(gone), [ends, ends, false], "{reason:?}");
        world.pass(30_000);
        assert_eq!(world.place(3) == "ended Expired", ends, "{reason:?}");
    }
}

#[test]
fn a_replica_answers_alone_only_for_who_surely_has_its_slot() {
    const SOON: u64 = 3_000;
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    let safe = |world: &World, protect| {
        let now = world.state.clock();
        let known = world.state.session(session(1)).unwrap();
        let protect = Duration::from_millis(protect);
        world.state.is_safe(known, protect, Clock(now.0 + SOON))
    };
    // Its connection elsewhere may leave any moment.
    assert!(!safe(&world, 0) && safe(&world, 5_000));
    world.enter(1, at(2, 1), 1);
    assert!(safe(&world, 0));
    world.depart(1, at(2, 1), 2, DONE);
    world.depart(1, at(1, 1), 2, DONE);
    assert!(safe(&world, 0));
    world.pass(2_500);
    assert!(!safe(&world, 0));
    world.pass(2_500);
    assert!(!safe(&world, 5_000));
}

#[test]
fn a_leave_and_the_next_open_share_an_entry() {
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    let depart = Command::Depart {
        id: session(1),
        at: at(1, 1),
        seq: 2,
        leaving: DONE,
    };
    let open = world.opening(2, hurried(1));
    let both = Command::All(vec![depart, open]);
    assert!(matches!(world.apply(both.clone()), Reply::Bound(_)));
    let again = world.apply(both);
    assert!(matches!(again, Reply::Bound(_)), "{again:?}");
    assert_eq!(world.place(1), "ended Preempted");
}

#[test]
fn opens_that_share_are_one_session_until_it_ends() {
    let mut world = with_worker(2);
    // The ids of these tests begin alike.
    let share = |world: &mut World, number: u64, ask: Ask| {
        let options = OpenOptions {
            share: Some(vec![version(1)]),
            ..OpenOptions::default()
        };
        world.open_with(number, ask, options)
    };
    let bound = share(&mut world, 1, Ask::default());
    assert!(matches!(bound, Reply::Bound(_)));
    assert_eq!(share(&mut world, 1, Ask::default()), bound, "a retry");
    let shared = Reply::Shared(session(1));
    assert_eq!(share(&mut world, 2, Ask::default()), shared);
    // Another tenant's caller shares nothing with it.
    assert!(matches!(share(&mut world, 3, hurried(2)), Reply::Bound(_)));
    world.depart(1, at(1, 1), 2, DONE);
    assert_eq!(
        share(&mut world, 4, Ask::default()),
        shared,
        "it was left, and lives"
    );
    let reason = EndReason::Released;
    world.apply(Command::End {
        id: session(1),
        reason,
    });
    assert!(matches!(
        share(&mut world, 5, Ask::default()),
        Reply::Bound(_)
    ));
}
