//! What a directory writes, byte for byte: append variants, never insert, and add each one here.

use super::access::{ALICE, OLD, admit, open_as, set_key};
use super::script::{Ask, World, at, session, version, worker};
use crate::codec::{self, Role};
use crate::directory::command::*;
use crate::directory::session::{LEFT_FORMAT, Leaving};
use crate::directory::{Directory, State};
use crate::golden::{Golden, assert_variant_order};
use crate::machine::{ACCESS_FORMAT, Machine};
use bytes::Bytes;
use pontoon_proto::id::FunctionId;
use uuid::Uuid;

const BINDING: Binding = Binding {
    worker: worker(7),
    slot: 3,
    index: 0x0011_0000,
};

const ENDS: [EndReason; 9] = [
    EndReason::Released,
    EndReason::Expired,
    EndReason::WorkerLost,
    EndReason::Cancelled,
    EndReason::NoLink,
    EndReason::Preempted,
    EndReason::TimedOut,
    EndReason::NodeLost,
    EndReason::Operator,
];

const DRAINS: [DrainReason; 6] = [
    DrainReason::Health,
    DrainReason::Sidecar,
    DrainReason::Operator,
    DrainReason::NoLink,
    DrainReason::Key,
    DrainReason::Restart,
];

const REFUSALS: [AttachRefusal; 5] = [
    AttachRefusal::Lost,
    AttachRefusal::Changed,
    AttachRefusal::StaleNode,
    AttachRefusal::Key,
    AttachRefusal::Replaced,
];

fn commands() -> Vec<Command> {
    let (worker, id, at) = (worker(7), session(5), at(2, 3));
    vec![
        Command::AttachWorker {
            worker,
            name: "worker-7".into(),
            function: FunctionId(Uuid::from_u128(1)),
            version: version(1),
            slots: 4,
            at,
            stream: 11,
        },
        Command::DetachWorker {
            worker,
            at,
            stream: 11,
        },
        Command::DrainWorker {
            worker,
            reason: DrainReason::NoLink,
            on: true,
        },
        Command::WorkerDead { worker },
        World::new().opening(5, Ask::default()),
        Command::CancelOpen { id },
        Command::Enter {
            id,
            at,
            seq: 12,
            window_ms: Some(30_000),
        },
        Command::Leave {
            id,
            at,
            seq: 13,
            clean: true,
        },
        Command::End {
            id,
            reason: EndReason::Operator,
        },
        Command::NodeUp { at },
        Command::NodeLost { at },
        Command::Tick,
        Command::LinkUp { worker },
        Command::Depart {
            id,
            at,
            seq: 14,
            leaving: Leaving {
                broken_ms: Some(40),
                returned: true,
                protect_ms: 5_000,
            },
        },
        Command::All(vec![Command::Tick, Command::NodeUp { at }]),
        Command::Share {
            open: Box::new(Command::Tick),
            versions: vec![super::script::version(3)],
        },
        Command::Own {
            open: Box::new(Command::Tick),
            id,
            owner: ALICE,
        },
        admit(7, 2, OLD, false),
        set_key(7, OLD, true),
        Command::EvictWorker { worker },
        Command::CloseStream {
            worker,
            at,
            stream: 11,
            silent_ms: 5_200,
            stopped: true,
        },
        Command::UpdateWorker {
            worker,
            grace_ms: 60_000,
            round_trip_us: 800,
            resumed_tunnels: 2,
        },
        Command::Avoid {
            open: Box::new(Command::Tick),
            workers: [worker].into(),
        },
        Command::OpenedBy {
            open: Box::new(Command::Tick),
            id,
            subject: ALICE,
        },
        Command::Named {
            open: Box::new(Command::Tick),
            id,
            claim: super::names::claim("room", ALICE),
        },
        Command::RetireNames {
            function: super::names::FUNCTION,
            epoch: 7,
        },
        Command::ResizeWorker { worker, slots: 8 },
        Command::Pack {
            open: Box::new(Command::Tick),
        },
        Command::WithCredential {
            open: Box::new(Command::Tick),
            id,
            credential: Credential {
                key: Some(OLD),
                subject: Some("alice".into()),
            },
        },
    ]
}

fn replies() -> Vec<Reply> {
    vec![
        Reply::Done,
        Reply::Attached,
        Reply::AttachRefused(AttachRefusal::StaleNode),
        Reply::Bound(BINDING),
        Reply::Queued,
        Reply::NoSlot,
        Reply::QueueFull,
        Reply::Stale,
        Reply::Ended(EndReason::Operator),
        Reply::NotFound,
        Reply::Shared(session(1)),
        Reply::InUse,
    ]
}

/// A state with something of everything: sessions that are bound, held and queued, a tomb, a worker
/// that is detached and one that was lost, a node's life.
fn state() -> Directory {
    let mut world = World::with_worker(2);
    world.attach(2, 1, at(2, 3), 11);
    for number in 1..=5 {
        world.open(number, Ask::default());
    }
    world.apply(Command::Leave {
        id: session(1),
        at: at(1, 1),
        seq: 2,
        clean: true,
    });
    world.drain(1, DrainReason::Operator, true);
    world.apply(Command::CancelOpen { id: session(5) });
    world.dead(2);
    world.apply(Command::NodeUp { at: at(2, 4) });
    world.detach(1, at(1, 1), 1);
    world.pass(1_500);
    world.state
}

/// The same with a tenant that was served from the queue and waits for its next turn.
fn state_with_turns() -> Directory {
    let mut world = World::with_worker(1);
    for number in 1..=4 {
        let ask = Ask {
            tenant: number / 3,
            ..Ask::default()
        };
        world.open(number, ask);
    }
    world.cancel(1);
    let next = world.state.session(session(3)).map(|one| &one.state);
    assert!(matches!(next, Some(State::Queued(_))), "{next:?}");
    world.open(5, Ask::default());
    world.end(2, EndReason::Released);
    let next = world.state.session(session(4)).map(|one| &one.state);
    assert!(matches!(next, Some(State::Next(..))), "{next:?}");
    world.state
}

/// Sessions that were left, are safe or not, and one that somebody came back to.
fn state_with_left() -> Directory {
    let mut world = World::of(LEFT_FORMAT);
    world.attach(1, 4, at(1, 1), 1);
    for (number, broken_ms) in [(1, None), (2, Some(10)), (3, None)] {
        world.bind(number, at(1, 1));
        let leaving = Leaving {
            broken_ms,
            ..Leaving::default()
        };
        world.depart(number, at(1, 1), 2, leaving);
    }
    world.enter(3, at(1, 1), 3);
    let places = [1, 2, 3].map(|number| world.place(number));
    assert_eq!(places, ["held 1/0", "held 1/1", "bound 1/2"]);
    world.state
}

/// A private session on a worker that drains for its key, and a named one of a session token.
fn state_with_access() -> Directory {
    let mut world = World::of(ACCESS_FORMAT);
    world.apply(admit(1, 1, OLD, true));
    open_as(&mut world, 1, ALICE);
    world.apply(Command::RetireNames {
        function: super::names::FUNCTION,
        epoch: 1,
    });
    let open = Command::OpenedBy {
        open: Box::new(world.opening(2, Ask::default())),
        id: session(2),
        subject: ALICE,
    };
    world.apply(Command::Named {
        open: Box::new(open),
        id: session(2),
        claim: super::names::claim("room", ALICE),
    });
    world.apply(set_key(1, OLD, false));
    world.state
}

#[test]
fn what_a_directory_writes_keeps_its_bytes() {
    let mut golden = Golden::of("directory-");
    golden.variants("command", Role::Command, Directory::KIND, &commands());
    golden.variants("reply", Role::Reply, Directory::KIND, &replies());
    for (name, state) in [
        ("state", state()),
        ("state-turns", state_with_turns()),
        ("state-left", state_with_left()),
        ("state-access", state_with_access()),
    ] {
        let mut bytes = Vec::new();
        codec::write_state(&state, &mut bytes).unwrap();
        let found: Bytes = golden.bytes(name, &bytes);
        let found: Directory = codec::read_state(&found[..]).unwrap();
        found.check().unwrap();
        assert_eq!(found.digest(), state.digest());
        assert_eq!(found.clock(), state.clock());
    }
    golden.end();
}

#[test]
fn reasons_keep_their_places_in_the_log() {
    assert_variant_order(&ENDS);
    assert_variant_order(&DRAINS);
    assert_variant_order(&REFUSALS);
}
