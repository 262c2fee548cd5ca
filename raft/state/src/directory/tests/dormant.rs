//! Tests of dormant workers, whose sessions outlast the grace period (K-ATT-9).

use super::access::{OLD, SIDECAR};
use super::script::{Ask, REFUSED_LOST, World, at, session, tenant, version, worker};
use crate::directory::command::*;
use crate::directory::worker::LOST_MEMORY;
use crate::format::DORMANT_FORMAT;
use crate::machine::{Machine as _, reborn};
use pontoon_proto::id::FunctionId;
use proptest::prelude::*;
use uuid::Uuid;

const GRACE_MS: u64 = SIDECAR.grace_ms;
const MEMORY_MS: u64 = LOST_MEMORY.as_millis() as u64;

const SUCCESSOR: SidecarInfo = SidecarInfo {
    instance: 2,
    takes_over: true,
    ..SIDECAR
};

/// Attaches worker 1, which has four slots, at node 2.
fn attach(stream: u64, sidecar: SidecarInfo, key_valid: bool) -> Command {
    Command::Admit {
        attach: Box::new(Command::AttachWorker {
            worker: worker(1),
            name: String::new(),
            function: FunctionId(Uuid::from_u128(1)),
            version: version(1),
            slots: 4,
            at: at(2, 1),
            stream,
        }),
        key: OLD,
        key_valid,
        serving: true,
        sidecar,
    }
}

fn close(stream: u64, stopped: bool) -> Command {
    Command::CloseStream {
        worker: worker(1),
        at: at(2, 1),
        stream,
        silent_ms: 0,
        stopped,
    }
}

fn depart(number: u64, seq: u64, protect_ms: u64) -> Command {
    let leaving = Leaving {
        protect_ms,
        ..Leaving::default()
    };
    Command::Depart {
        id: session(number),
        at: at(1, 1),
        seq,
        leaving,
    }
}

/// Sessions 1 and 2 have clients, and the grace period of their worker has just expired.
fn after_grace(format: u16, stopped: bool) -> World {
    let mut world = World::of(format);
    world.pass(100_000);
    world.apply(attach(1, SIDECAR, true));
    world.bind(1, at(1, 1));
    world.bind(2, at(1, 1));
    world.apply(close(1, stopped));
    world.pass(GRACE_MS);
    world.state = reborn(&world.state);
    world
}

fn dormant() -> World {
    after_grace(DORMANT_FORMAT, false)
}

/// The numbers of workers and sessions, by each list and count.
fn counts(world: &World) -> [usize; 5] {
    let state = &world.state;
    [
        state.workers().count(),
        state.sessions().count(),
        state.sessions_len(),
        state.sessions_of_tenant(tenant(1)) as usize,
        state.sessions_of_version(version(1)) as usize,
    ]
}

#[test]
fn k_att_9_sessions_remain_uncounted_until_the_sidecar_or_its_successor_returns() {
    for sidecar in [SIDECAR, SUCCESSOR] {
        let mut world = dormant();
        world.pass(2 * MEMORY_MS);
        assert_eq!(counts(&world), [0; 5]);
        assert_eq!(world.state.dormant_worker_of(session(1)), Some(worker(1)));
        world.apply(Command::EndDormant { id: session(1) });
        assert_eq!(world.place(1), "ended WorkerLost");

        assert_eq!(world.apply(attach(2, sidecar, true)), Reply::Attached);
        world.apply(Command::EndDormant { id: session(2) });
        assert_eq!(counts(&world), [1; 5]);
        assert_eq!(world.state.free_slots(version(1)), 3);
    }
}

#[test]
fn k_att_9_invalid_key_or_late_copy_of_an_attach_does_not_revive_a_worker() {
    let mut world = dormant();
    let rejected = world.apply(attach(2, SIDECAR, false));
    assert_eq!(rejected, Reply::AttachRefused(AttachRefusal::Key));
    world.apply(attach(1, SIDECAR, true));
    assert!(world.state.is_dormant(worker(1)));
}

#[test]
fn k_att_9_stop_older_format_or_operator_ends_the_sessions() {
    let after = |command| {
        let mut world = dormant();
        world.apply(command);
        world
    };
    let worker = worker(1);
    for mut world in [
        after_grace(DORMANT_FORMAT, true),
        after_grace(DORMANT_FORMAT - 1, false),
        after(Command::WorkerDead { worker }),
        after(Command::EvictWorker { worker }),
        after(Command::DrainWorker {
            worker,
            reason: DrainReason::Operator,
            on: true,
        }),
    ] {
        assert_eq!(world.place(1), "ended WorkerLost");
        assert_eq!(world.apply(attach(2, SIDECAR, true)), REFUSED_LOST);
    }
}

#[test]
fn k_att_9_session_expires_as_on_a_living_worker_and_the_worker_is_then_forgotten() {
    let mut world = dormant();
    world.apply(depart(1, 2, 3_600_000));
    world.apply(depart(2, 2, 0));
    world.pass(600_000);
    assert_eq!(world.place(2), "ended WorkerLost");
    world.pass(3_599_999);
    assert!(world.state.session(session(1)).is_some());
    world.pass(1);
    assert_eq!(world.place(1), "ended WorkerLost");
    world.pass(MEMORY_MS);
    assert!(world.state.worker_lost(worker(1)));
}

proptest! {
    /// [`World`] also compares the indexes with rebuilt ones after each step.
    #[test]
    fn k_att_9_slots_in_effects_match_the_counts_and_ended_sessions_stay_ended(
        steps in proptest::collection::vec((0..7u8, 1..6u64), 1..40),
    ) {
        let mut world = dormant();
        let mut stream = 1;
        let mut in_use = std::collections::BTreeSet::new();
        let mut ended = Vec::new();
        for (seq, (kind, number)) in (2..).zip(steps) {
            let id = session(number);
            stream += u64::from(kind == 0);
            let commands = match kind {
                0 => vec![(0, attach(stream, SIDECAR, true))],
                1 => vec![(0, close(stream, false))],
                2 if !ended.contains(&id) => vec![(0, world.opening(number, Ask { wait_ms: 0, ..Ask::default() }))],
                3 => vec![(0, depart(number, seq, 20_000 * (seq % 2)))],
                4 => vec![(0, Command::Enter { id, at: at(1, 1), seq, window_ms: None })],
                5 => vec![(0, Command::EndDormant { id })],
                _ => vec![(2_000, Command::Tick); 31],
            };
            for (later, command) in commands {
                world.apply_at(crate::machine::Clock(world.state.clock().0 + later), command);
                for effect in &world.effects {
                    match *effect {
                        Effect::Opened { id, .. } | Effect::Preemptible { id, is_preemptible: false } => prop_assert!(in_use.insert(id)),
                        Effect::Preemptible { id, .. } => prop_assert!(in_use.remove(&id)),
                        Effect::Ended { id, .. } => {
                            in_use.remove(&id);
                            ended.push(id);
                        }
                        _ => {}
                    }
                }
                prop_assert_eq!(in_use.len(), counts(&world)[3]);
                prop_assert!(ended.iter().all(|id| world.state.session(*id).is_none()));
            }
        }
    }
}

/// Proves C-QUE-2c.
#[test]
fn returned_sessions_beyond_their_users_limit_become_preemptible_oldest_first() {
    // Session 3 keeps its client. The user has `others` more at another worker.
    for (limit, others, was_dormant, expected) in [
        (4, 1, true, [false, false, false]),
        (3, 1, true, [false, true, false]),
        (3, 3, true, [true, true, false]),
        (1, 0, false, [false, false, false]),
    ] {
        let mut world = World::of(crate::format::SAFE_DEFAULTS_FORMAT);
        world.apply(attach(1, SIDECAR, true));
        for number in 1..=3 {
            super::users::open_as(&mut world, 1, 1, Some(3), number);
        }
        for number in [2, 1] {
            world.pass(1_000);
            world.apply(depart(number, 9, 3_600_000));
        }
        world.apply(close(1, false));
        world.pass(if was_dormant { GRACE_MS } else { 1 });
        world.attach(2, 4, at(1, 1), 1);
        for number in 0..others {
            super::users::open_as(&mut world, 1, 1, Some(3), 10 + number);
        }
        let reply = world.apply(Command::AdmitLimited {
            admit: Box::new(attach(2, SIDECAR, true)),
            worker: worker(1),
            per_user: limit,
        });
        assert_eq!(reply, Reply::Attached);
        let is_preemptible = |number| {
            world
                .state
                .session(session(number))
                .expect("it lives")
                .is_takeable()
        };
        assert_eq!(
            [1, 2, 3].map(is_preemptible),
            expected,
            "limit {limit}, {others} others"
        );
    }
}
