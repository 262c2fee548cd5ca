//! Tests of access control in a directory: the owners of private sessions, and the keys of workers.

use super::script::{Ask, REFUSED_LOST, World, at, session, version, worker};
use crate::codec;
use crate::directory::Directory;
use crate::directory::command::*;
use crate::format::ACCESS_FORMAT;
use crate::machine::{Machine, reborn};
use pontoon_proto::id::{FunctionId, KeyId};
use uuid::Uuid;

pub(super) const ALICE: Owner = Owner([1; 16]);
const BOB: Owner = Owner([2; 16]);

pub(super) const OLD: KeyId = KeyId(Uuid::from_u128(41));
const NEW: KeyId = KeyId(Uuid::from_u128(42));

pub(super) const SIDECAR: SidecarInfo = SidecarInfo {
    instance: 1,
    process: Some(ProcessId([7; 32])),
    takes_over: false,
    grace_ms: 60_000,
    round_trip_us: 800,
};

const REJECTED: Reply = Reply::AttachRefused(AttachRefusal::Key);

/// Attaches a worker with one slot at a node.
fn attach(number: u64, node: u32) -> Command {
    Command::AttachWorker {
        worker: worker(number),
        name: format!("worker-{number}"),
        function: FunctionId(Uuid::from_u128(1)),
        version: version(1),
        slots: 1,
        at: at(node, 1),
        stream: 1,
    }
}

/// As [`attach`], for a healthy worker with a key.
pub(super) fn admit(number: u64, node: u32, key: KeyId, key_valid: bool) -> Command {
    Command::Admit {
        attach: Box::new(attach(number, node)),
        key,
        key_valid,
        serving: true,
        sidecar: SIDECAR,
    }
}

pub(super) fn set_key(number: u64, key: KeyId, valid: bool) -> Command {
    let worker = worker(number);
    Command::SetWorkerKey { worker, key, valid }
}

pub(super) fn open_as(world: &mut World, number: u64, owner: Owner) -> Reply {
    let options = OpenOptions {
        owner: Some(owner),
        ..OpenOptions::default()
    };
    world.open_with(number, Ask::default(), options)
}

/// Worker 1 is attached at node 1 with the key `OLD`.
fn with_worker() -> World {
    let mut world = World::of(ACCESS_FORMAT);
    assert_eq!(world.apply(admit(1, 1, OLD, true)), Reply::Attached);
    world
}

/// The key and the drain reasons of worker 1.
fn key_state(state: &Directory) -> (Option<KeyId>, Vec<DrainReason>) {
    let reasons = state.worker(worker(1)).unwrap().draining.iter();
    (state.worker_key(worker(1)), reasons.copied().collect())
}

/// Whether a session is open to `ALICE` and to `BOB`.
fn open_to(state: &Directory, number: u64) -> [bool; 2] {
    [ALICE, BOB].map(|caller| state.is_open_to(session(number), caller))
}

#[test]
fn c_rsm_9_bound_and_queued_sessions_are_open_only_to_their_owners() {
    let mut world = with_worker();
    assert!(matches!(open_as(&mut world, 1, ALICE), Reply::Bound(_)));
    assert_eq!(open_as(&mut world, 2, BOB), Reply::Queued);
    assert_eq!(world.open(3, Ask::default()), Reply::Queued);
    assert_eq!(open_to(&world.state, 1), [true, false]);
    assert_eq!(open_to(&world.state, 2), [false, true]);
    assert_eq!(open_to(&world.state, 3), [true, true]);

    world.end(1, EndReason::Released);
    assert_eq!(world.place(2), "bound 1/0");
    assert_eq!(open_to(&world.state, 2), [false, true]);
}

#[test]
fn c_rsm_9_a_repeated_open_keeps_the_first_owner() {
    let mut world = with_worker();
    open_as(&mut world, 1, ALICE);
    open_as(&mut world, 1, BOB);
    assert_eq!(open_to(&world.state, 1), [true, false]);
}

#[test]
fn owners_and_keys_are_dropped_with_their_sessions_and_workers() {
    let mut world = with_worker();
    for number in 1..=3 {
        open_as(&mut world, number, ALICE);
    }
    world.cancel(2);
    // A late open of a cancelled session creates nothing, so it has no owner.
    assert!(matches!(open_as(&mut world, 2, BOB), Reply::Ended(_)));
    world.dead(1);
    world.pass(60_000);
    assert_eq!(world.place(3), "ended TimedOut");
    assert!(world.state.sessions.is_empty() && world.state.worker_keys().next().is_none());
}

#[test]
fn k_att_4_an_invalid_key_drains_the_worker_until_it_has_a_valid_one() {
    for renew in [set_key(1, NEW, true), admit(1, 2, NEW, true)] {
        let mut world = with_worker();
        world.bind(1, at(1, 1));
        assert_eq!(world.apply(set_key(1, OLD, false)), Reply::Done);
        assert_eq!(key_state(&world.state), (Some(OLD), vec![DrainReason::Key]));
        assert_eq!(world.place(1), "bound 1/0");
        world.end(1, EndReason::Released);
        assert_eq!(world.open(2, Ask::default()), Reply::Queued);

        world.apply(renew);
        assert_eq!(key_state(&world.state), (Some(NEW), vec![]));
        assert_eq!(world.place(2), "bound 1/0");
    }
}

#[test]
fn k_att_4_only_the_worker_that_had_an_invalid_key_reattaches_with_it() {
    let mut world = with_worker();
    assert_eq!(world.apply(admit(2, 1, OLD, false)), REJECTED);
    assert!(world.state.worker(worker(2)).is_none());
    assert_eq!(world.apply(admit(1, 2, NEW, false)), REJECTED);
    assert_eq!(key_state(&world.state), (Some(OLD), vec![]));

    // The waiting open is not bound between the attach and the drain.
    world.detach(1, at(1, 1), 1);
    assert_eq!(world.open(1, Ask::default()), Reply::Queued);
    assert_eq!(world.apply(admit(1, 2, OLD, false)), Reply::Attached);
    assert_eq!(key_state(&world.state), (Some(OLD), vec![DrainReason::Key]));
    assert_eq!(world.place(1), "queued");
}

#[test]
fn k_att_4_a_replaced_key_can_neither_drain_nor_attach_the_worker() {
    let mut world = with_worker();
    world.apply(admit(1, 2, NEW, true));
    assert_eq!(world.apply(set_key(1, OLD, false)), Reply::Done);
    assert_eq!(world.apply(admit(1, 3, OLD, false)), REJECTED);
    assert_eq!(key_state(&world.state), (Some(NEW), vec![]));
    assert_eq!(world.apply(set_key(2, NEW, true)), Reply::NotFound);
}

#[test]
fn k_att_4_a_worker_that_attached_before_format_7_drains_too() {
    let mut world = World::of(ACCESS_FORMAT - 1);
    world.apply(attach(1, 1));
    assert_eq!(key_state(&world.state), (None, vec![]));
    world.format = ACCESS_FORMAT;
    world.apply(set_key(1, OLD, false));
    assert_eq!(key_state(&world.state), (Some(OLD), vec![DrainReason::Key]));
}

#[test]
fn k_hlt_1_an_unhealthy_worker_gets_no_waiting_open_whatever_its_key() {
    let mut world = World::of(ACCESS_FORMAT);
    world.open(1, Ask::default());
    world.apply(Command::Admit {
        attach: Box::new(attach(1, 1)),
        key: OLD,
        key_valid: true,
        serving: false,
        sidecar: SIDECAR,
    });
    world.apply(admit(1, 2, NEW, true));
    world.apply(set_key(1, NEW, true));
    assert_eq!(key_state(&world.state).1, [DrainReason::Health]);
    assert_eq!(world.place(1), "queued");
    world.drain(1, DrainReason::Health, false);
    assert_eq!(world.place(1), "bound 1/0");
}

#[test]
fn k_att_4_eviction_ends_sessions_and_retires_the_worker_id() {
    let mut world = with_worker();
    open_as(&mut world, 1, ALICE);
    let worker = worker(1);
    assert_eq!(world.apply(Command::EvictWorker { worker }), Reply::Done);
    assert!(world.effects.contains(&Effect::WorkerEvicted { worker }));
    assert_eq!(world.place(1), "ended WorkerLost");
    assert_eq!(world.apply(admit(1, 2, NEW, true)), REFUSED_LOST);
    assert_eq!(world.apply(admit(1, 2, OLD, false)), REJECTED);
}

#[test]
fn owners_and_keys_survive_a_snapshot() {
    let mut world = with_worker();
    open_as(&mut world, 1, ALICE);
    world.apply(set_key(1, OLD, false));
    let restored = reborn(&world.state);
    restored.check().unwrap();
    assert_eq!(restored.digest(), world.state.digest());
    assert_eq!(restored.region, world.state.region);
    assert_eq!(open_to(&restored, 1), [true, false]);
    assert_eq!(key_state(&restored), (Some(OLD), vec![DrainReason::Key]));
}

#[test]
fn a_snapshot_without_owners_and_keys_has_the_bytes_of_format_6() {
    let snapshot = |format| {
        let mut world = World::of(format);
        world.apply(attach(1, 1));
        world.bind(1, at(1, 1));
        let mut bytes = Vec::new();
        codec::write_state(&world.state, &mut bytes).unwrap();
        bytes
    };
    assert_eq!(snapshot(ACCESS_FORMAT), snapshot(ACCESS_FORMAT - 1));
}
