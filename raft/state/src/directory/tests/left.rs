//! Tests of slot protection and preemption after a client leaves, from format 6 on.

use super::script::{Ask, World, at, session, tenant, version};
use crate::directory::command::{Command, DrainReason, Effect, EndReason, OpenOptions, Reply};
use crate::directory::session::Leaving;
use crate::format::{IDENTIFIED_FORMAT, LEFT_FORMAT};
use crate::machine::{Clock, Machine, reborn};
use std::time::Duration;

/// A clean close: every call has completed, and the version sets no protection.
const DONE: Leaving = Leaving {
    broken_ms: None,
    returned: false,
    protect_ms: 0,
};

/// A call was aborted.
const BROKEN: Leaving = Leaving {
    broken_ms: Some(0),
    ..DONE
};

fn with_worker(slots: u32) -> World {
    let mut world = World::of(LEFT_FORMAT);
    assert_eq!(world.attach(1, slots, at(1, 1), 1), Reply::Attached);
    world
}

/// A tenant's open that does not queue.
fn hurried(tenant: u64) -> Ask {
    Ask {
        tenant,
        wait_ms: 0,
        ..Ask::default()
    }
}

#[test]
fn left_session_is_resumable_until_an_open_preempts_it() {
    let mut world = with_worker(1);
    let binding = world.bind(1, at(1, 1));
    world.depart(1, at(1, 1), 2, DONE);
    world.pass(75_000);
    // No open is waiting, so the session can still be resumed.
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
fn leave_serves_the_queue_in_the_same_entry() {
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    assert_eq!(world.open(2, Ask::default()), Reply::Queued);
    world.depart(1, at(1, 1), 2, DONE);
    assert_eq!(world.place(2), "bound 1/0");
    let bound = |effect: &Effect| matches!(effect, Effect::Bound { id, .. } if *id == session(2));
    assert!(world.effects.iter().any(bound));
}

#[test]
fn broken_connection_protects_the_slot_despite_later_clean_leaves() {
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
fn node_loss_protects_the_slot_like_a_broken_connection() {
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
fn resumed_session_is_protected_for_five_seconds() {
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
fn c_sch_2_identified_session_is_preempted_later_but_not_protected() {
    let identify = Command::Identify { id: session(1) };
    for (format, is_late, preempted) in [
        (IDENTIFIED_FORMAT, false, [2, 1]),
        (IDENTIFIED_FORMAT, true, [2, 1]),
        (IDENTIFIED_FORMAT - 1, false, [1, 2]),
    ] {
        let mut world = World::of(format);
        world.attach(1, 2, at(1, 1), 1);
        world.bind(1, at(1, 1));
        world.bind(2, at(1, 1));
        if !is_late {
            world.apply(identify.clone());
        }
        world.state = reborn(&world.state);
        world.depart(1, at(1, 1), 2, DONE);
        if is_late {
            world.apply(identify.clone());
        }
        world.pass(1);
        world.depart(2, at(1, 1), 2, DONE);
        for (new, old) in (3..).zip(preempted) {
            assert!(matches!(world.open(new, hurried(1)), Reply::Bound(_)));
            assert_eq!(world.place(old), "ended Preempted", "{format} {is_late}");
        }
    }
}

#[test]
fn c_rsm_3_requested_window_is_honored_even_if_zero() {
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
fn looping_tenant_preempts_only_its_own_sessions() {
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
    // A new tenant preempts the session that was never resumed.
    world.enter(1, at(1, 1), 3);
    world.depart(1, at(1, 1), 4, DONE);
    world.pass(60_000);
    assert!(matches!(world.open(30, hurried(3)), Reply::Bound(_)));
    assert_eq!(world.place(3), "ended Preempted");
}

#[test]
fn preemption_prefers_the_least_busy_worker_and_avoids_failing_ones() {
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
    // The second worker has a free slot only because its tunnels fail, so the first one's left session is preempted instead.
    world.end(6, EndReason::NoLink);
    assert!(matches!(world.open(7, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(7), "bound 1/0");
    assert!(matches!(world.open(8, hurried(1)), Reply::Bound(_)));
    assert_eq!(world.place(8), "bound 2/0");
}

#[test]
fn preemptible_slots_count_as_free() {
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
fn permanent_drain_ends_preemptible_sessions() {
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
fn is_safe_only_while_the_slot_is_protected() {
    const SOON: u64 = 3_000;
    let mut world = with_worker(1);
    world.bind(1, at(1, 1));
    let safe = |world: &World, protect| {
        let now = world.state.clock();
        let known = world.state.session(session(1)).unwrap();
        let protect = Duration::from_millis(protect);
        world.state.is_safe(known, protect, Clock(now.0 + SOON))
    };
    // Its connection at another node may close at any moment.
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
    // The ids of these tests have the same prefix.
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
