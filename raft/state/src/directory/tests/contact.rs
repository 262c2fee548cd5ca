//! Tests of the grace period of unreachable workers, and of the takeover by a restarted sidecar.

use super::access::{OLD, SIDECAR};
use super::script::{Ask, REFUSED_LOST, World, at, session, version, worker};
use crate::directory::command::*;
use crate::format::ACCESS_FORMAT;
use crate::machine::reborn;
use pontoon_proto::id::FunctionId;
use uuid::Uuid;

const SUCCESSOR: SidecarInfo = SidecarInfo {
    instance: 2,
    takes_over: true,
    ..SIDECAR
};

const BROKEN: Leaving = Leaving {
    broken_ms: Some(0),
    returned: false,
    protect_ms: 0,
};

/// Attaches worker 1, which has one slot.
fn attach(world: &mut World, node: u32, stream: u64, sidecar: SidecarInfo) -> Reply {
    world.apply(Command::Admit {
        attach: Box::new(Command::AttachWorker {
            worker: worker(1),
            name: String::new(),
            function: FunctionId(Uuid::from_u128(1)),
            version: version(1),
            slots: 1,
            at: at(node, 1),
            stream,
        }),
        key: OLD,
        key_valid: true,
        serving: true,
        sidecar,
    })
}

fn close(world: &mut World, node: u32, stream: u64, silent_ms: u64, stopped: bool) {
    let worker = worker(1);
    let at = at(node, 1);
    world.apply(Command::CloseStream {
        worker,
        at,
        stream,
        silent_ms,
        stopped,
    });
}

/// Worker 1 is attached at node 2 with a grace period of 60 s, and has session 1 through node 1.
fn with_session() -> World {
    let mut world = World::of(ACCESS_FORMAT);
    world.pass(100_000);
    assert_eq!(attach(&mut world, 2, 1, SIDECAR), Reply::Attached);
    world.bind(1, at(1, 1));
    world
}

#[track_caller]
fn assert_lost_after(mut world: World, ms: u64) {
    world.state = reborn(&world.state);
    world.pass(ms - 1);
    assert!(world.state.is_unreachable(worker(1)));
    assert!(world.state.session(session(1)).is_some());
    world.pass(1);
    assert_eq!(world.place(1), "ended WorkerLost");
}

#[test]
fn k_att_6_grace_period_counts_from_the_last_message_on_any_stream() {
    for silences in [[5_000, 1_000], [1_000, 5_000]] {
        let mut world = with_session();
        attach(&mut world, 3, 1, SIDECAR);
        close(&mut world, 2, 1, silences[0], false);
        close(&mut world, 3, 1, silences[1], false);
        assert_lost_after(world, 59_000);
    }
}

#[test]
fn k_att_6_grace_period_applies_when_the_last_node_is_lost() {
    let mut world = with_session();
    world.lost(at(2, 1));
    assert_lost_after(world, 60_000);
}

#[test]
fn a_late_close_leaves_time_for_an_attach_in_flight() {
    let mut world = with_session();
    close(&mut world, 2, 1, 90_000, false);
    assert_lost_after(world, 3_000);
}

#[test]
fn an_update_changes_the_grace_period() {
    let mut world = with_session();
    world.apply(Command::UpdateWorker {
        worker: worker(1),
        grace_ms: 20_000,
        round_trip_us: 1,
        resumed_tunnels: 0,
    });
    close(&mut world, 2, 1, 0, false);
    assert_lost_after(world, 20_000);
}

/// Proves K-ATT-6b.
#[test]
fn k_att_6_reconnect_window_is_paused_while_the_worker_is_unreachable() {
    // The window would end after the outage, once during it, and twice during it.
    for outage in [4_000, 25_000, 55_000] {
        let mut world = with_session();
        world.depart(1, at(1, 1), 2, BROKEN);
        world.pass(10_000);
        close(&mut world, 2, 1, 0, false);
        world.open(
            2,
            Ask {
                wait_ms: 600_000,
                ..Ask::default()
            },
        );
        world.pass(outage);
        attach(&mut world, 2, 2, SIDECAR);
        world.pass(19_999);
        assert_eq!(world.place(1), "held 1/0", "{outage}");
        world.pass(1);
        assert_eq!(world.place(2), "bound 1/0", "{outage}");
    }
}

#[test]
fn tunnels_that_failed_before_an_outage_do_not_count_after_it() {
    let mut world = with_session();
    for number in 1..=3 {
        world.end(number, EndReason::NoLink);
        world.open(number + 1, Ask::default());
    }
    close(&mut world, 2, 1, 0, false);
    assert_eq!(world.place(4), "queued");
    attach(&mut world, 2, 2, SIDECAR);
    assert_eq!(world.place(4), "bound 1/0");
}

#[test]
fn k_att_3_sessions_of_a_stopped_sidecar_wait_8_s_for_a_successor() {
    let mut world = with_session();
    world.drain(1, DrainReason::Restart, true);
    world.depart(1, at(1, 1), 2, Leaving::default());
    close(&mut world, 2, 1, 0, true);
    assert_lost_after(world, 8_000);
}

#[test]
fn a_stopped_sidecar_without_sessions_is_lost_immediately() {
    let mut world = with_session();
    world.end(1, EndReason::Released);
    close(&mut world, 2, 1, 0, true);
    assert!(world.state.worker_lost(worker(1)));
}

#[test]
fn h_21_successor_clears_the_drain_and_locks_its_predecessor_out() {
    let mut world = with_session();
    world.drain(1, DrainReason::Restart, true);
    close(&mut world, 2, 1, 0, true);
    for node in [2, 3] {
        assert_eq!(attach(&mut world, node, 2, SUCCESSOR), Reply::Attached);
    }
    assert!(world.state.has_worker(version(1)));
    let replaced = Reply::AttachRefused(AttachRefusal::Replaced);
    assert_eq!(attach(&mut world, 4, 1, SIDECAR), replaced);
    for node in [2, 3] {
        close(&mut world, node, 2, 0, false);
    }
    assert_lost_after(world, 60_000);
}

#[test]
fn c_rsm_7_takeover_needs_an_unreachable_worker_of_the_same_process() {
    let mut world = World::of(ACCESS_FORMAT);
    assert_eq!(attach(&mut world, 2, 1, SUCCESSOR), REFUSED_LOST);
    let mut world = with_session();
    assert_eq!(attach(&mut world, 3, 1, SUCCESSOR), REFUSED_LOST);
    close(&mut world, 2, 1, 0, false);
    for process in [None, Some(ProcessId([8; 32]))] {
        let other = SidecarInfo {
            process,
            ..SUCCESSOR
        };
        assert_eq!(attach(&mut world, 3, 1, other), REFUSED_LOST);
    }
    world.pass(60_000);
    assert_eq!(attach(&mut world, 3, 1, SUCCESSOR), REFUSED_LOST);
}

#[test]
fn a_successor_whose_takeover_was_undone_gets_a_new_id_instead_of_exiting() {
    let mut world = with_session();
    let settled = SidecarInfo {
        takes_over: false,
        ..SUCCESSOR
    };
    assert_eq!(attach(&mut world, 3, 1, settled), REFUSED_LOST);
}
