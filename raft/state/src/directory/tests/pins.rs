//! Golden-file tests of the directory's commands, replies and snapshots. Append variants, never insert, and add each one here.

use super::access::{ALICE, OLD, admit, open_as, set_key};
use super::claims::{claim_for, claimed, release};
use super::ranking::{blocked, open_ranked, ranking};
use super::script::{Ask, World, at, session, version, worker};
use crate::codec::{self, Role};
use crate::directory::Attach;
use crate::directory::command::RankedOpen;
use crate::directory::command::Wrapper;
use crate::directory::command::*;
use crate::directory::released;
use crate::directory::saves::{Progress, SaveReport, StateId, Trouble};
use crate::directory::session::Leaving;
use crate::directory::{Directory, State};
use crate::format::{ACCESS_FORMAT, ISOLATION_FORMAT, LEFT_FORMAT};
use crate::golden::{GOLDEN, assert_variant_order, check_variants};
use crate::machine::Machine;
use bytes::Bytes;
use pontoon_proto::id::FunctionId;
use uuid::Uuid;

const BINDING: Binding = Binding {
    worker: worker(7),
    slot: 3,
    index: 0x0011_0000,
};

const ENDS: [EndReason; 13] = [
    EndReason::Released,
    EndReason::Expired,
    EndReason::WorkerLost,
    EndReason::Cancelled,
    EndReason::NoLink,
    EndReason::Preempted,
    EndReason::TimedOut,
    EndReason::NodeLost,
    EndReason::Operator,
    EndReason::QueueFull,
    EndReason::MaxAge,
    EndReason::RestoreFailed,
    EndReason::Discarded,
];

const DRAINS: [DrainReason; 8] = [
    DrainReason::Health,
    DrainReason::Sidecar,
    DrainReason::Operator,
    DrainReason::NoLink,
    DrainReason::Key,
    DrainReason::Restart,
    DrainReason::Spent,
    DrainReason::Dormant,
];

const REFUSALS: [AttachRefusal; 6] = [
    AttachRefusal::Lost,
    AttachRefusal::Changed,
    AttachRefusal::StaleNode,
    AttachRefusal::Key,
    AttachRefusal::Replaced,
    AttachRefusal::Twin,
];

fn credential() -> Credential {
    Credential {
        key: Some(OLD),
        subject: Some("alice".into()),
    }
}

fn plain_open() -> Open {
    match World::of(ISOLATION_FORMAT).opening(1, Ask::default()) {
        Command::Open(open) => open,
        other => panic!("{other:?}"),
    }
}

fn all_options() -> OpenOptions {
    OpenOptions {
        pack: true,
        avoid: [worker(9)].into(),
        share: Some(vec![version(3)]),
        name: Some(super::names::claim("room", ALICE)),
        owner: Some(ALICE),
        opened_by: Some(Owner([5; 16])),
        credential: Some(credential()),
        envelope_key: Some(EnvelopeKey([6; 16])),
        user: Some(crate::directory::command::User {
            owner: ALICE,
            limit: Some(2),
        }),
    }
}

fn commands() -> Vec<Command> {
    let tick = || Box::new(Command::Tick);
    let worker = worker(7);
    let id = session(5);
    let at = at(2, 3);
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
        Command::Share(Wrapper(tick(), vec![super::script::version(3)])),
        Command::Own(Wrapper(tick(), (id, ALICE))),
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
        Command::Avoid(Wrapper(tick(), [worker].into())),
        Command::OpenedBy(Wrapper(tick(), (id, ALICE))),
        Command::Named(Wrapper(tick(), (id, super::names::claim("room", ALICE)))),
        Command::RetireNames {
            function: super::names::FUNCTION,
            epoch: 7,
        },
        Command::ResizeWorker { worker, slots: 8 },
        Command::Pack(Wrapper(tick(), ())),
        Command::WithCredential(Wrapper(tick(), (id, credential()))),
        Command::OpenWith(Box::new((plain_open(), all_options()))),
        Command::AdmitFrom {
            admit: Box::new(admit(7, 2, OLD, true)),
            host: crate::directory::command::SidecarHost {
                name: "gpu-7".into(),
                address: "192.0.2.7".into(),
                build: "0.4.0".into(),
            },
            exclusive: true,
        },
        open_ranked(&World::new(), 5, ranking(&[1], &[2]), Some(1)),
        Command::Rank {
            version: version(1),
            node: at.node,
            ranking: ranking(&[1], &[2]),
        },
        claim_for(5),
        release(5),
        Command::FenceNames {
            function: super::names::FUNCTION,
            epoch: 7,
        },
        Command::AdmitSpare {
            admit: Box::new(Command::AdmitFrom {
                admit: Box::new(admit(8, 2, OLD, true)),
                host: Default::default(),
                exclusive: false,
            }),
            after_ms: 2_000,
        },
        super::terms::admit(9, 5_000, crate::directory::command::Recycling::On),
        Command::Interrupt { id },
        Command::OpenKeepingNamed(Box::new(crate::directory::command::RankedOpen {
            open: plain_open(),
            options: OpenOptions::default(),
            ranking: ranking(&[], &[2]),
            trial: None,
            keeps_named: false,
            serial: None,
            max_age_ms: 0,
            opened_unix: 0,
        })),
        Command::SetServer {
            worker: super::script::worker(1),
            address: "127.0.0.1:8000".to_owned(),
        },
        Command::Identify { id },
        Command::EndDormant { id },
        Command::AdmitLimited {
            admit: Box::new(super::terms::admit(
                9,
                5_000,
                crate::directory::command::Recycling::Off,
            )),
            worker: super::script::worker(9),
            per_user: 2,
        },
        whole_attach().into_command(true),
        RankedOpen {
            keeps_named: true,
            ..RankedOpen::of((
                plain_open(),
                OpenOptions::default(),
                ranking(&[1], &[]),
                None,
            ))
        }
        .into_command(true),
        unsaved_report(),
        Command::DiscardSave { id },
        Command::AssignSerial { at_least: 7 },
    ]
}

fn unsaved_report() -> Command {
    let id = session(1);
    let trouble = Trouble {
        id,
        name: "room".to_owned(),
        is_save: true,
        has_failed: true,
        output: "no bucket".to_owned(),
    };
    Command::ReportSaves(Box::new(SaveReport {
        worker: worker(1),
        function: super::names::FUNCTION,
        saver: 5,
        grace_ms: 9_000,
        is_stopping: false,
        sessions: vec![(
            id,
            StateId {
                key: [3; 32],
                serial: 7,
            },
            Progress::Unsaved,
        )],
        troubles: vec![trouble],
    }))
}

/// A directory with a save that only a sidecar has remembered.
fn state_with_save() -> Directory {
    let mut world = World::of(crate::format::WHOLE_RECORDS_FORMAT);
    world.apply(unsaved_report());
    world.apply(Command::AssignSerial { at_least: 7 });
    assert!(world.state.save(session(1)).is_some());
    world.state
}

/// An attach with every field of format 13.
fn whole_attach() -> Attach {
    Attach {
        is_key_invalid: true,
        is_unhealthy: true,
        host: Some(Default::default()),
        exclusive: true,
        spare_after_ms: Some(2_000),
        terms: Some(Default::default()),
        per_user: Some(2),
        ..Attach::unwrap(admit(8, 2, OLD, true)).unwrap()
    }
}

#[test]
fn both_forms_of_an_attach_have_all_its_fields() {
    for is_flat in [false, true] {
        let logged = codec::encode(&whole_attach().into_command(is_flat)).unwrap();
        assert_eq!(
            Attach::unwrap(codec::decode(&logged).unwrap()),
            Some(whole_attach())
        );
    }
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

/// A state with every kind of record: bound, held and queued sessions, a tombstone, a detached and a lost worker, and an ended
/// boot epoch.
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

/// A state with a tenant that was served from the queue and waits for its next turn.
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

/// A state with a preemptible, a protected and a resumed session.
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
    let options = OpenOptions {
        opened_by: Some(ALICE),
        name: Some(super::names::claim("room", ALICE)),
        ..OpenOptions::default()
    };
    world.open_with(2, Ask::default(), options);
    world.apply(set_key(1, OLD, false));
    world.state
}

/// A session with all options that this format records.
fn state_with_options(format: u16) -> Directory {
    let mut world = World::of(format);
    world.apply(admit(1, 1, OLD, true));
    let reply = world.open_with(1, Ask::default(), all_options());
    assert!(matches!(reply, Reply::Bound(_)), "{reply:?}");
    world.state
}

#[test]
fn open_of_format_7_has_all_options_but_the_envelope_key_and_the_user() {
    let command = Command::open(plain_open(), all_options(), ACCESS_FORMAT);
    assert!(matches!(command, Command::Avoid(_)), "{command:?}");
    let options = OpenOptions {
        envelope_key: None,
        user: None,
        ..all_options()
    };
    assert_eq!(released::unwrap(command), Some((plain_open(), options)));
    let [old, new] = [ACCESS_FORMAT, ISOLATION_FORMAT].map(state_with_options);
    assert_eq!(old.envelope_key(session(1)), None);
    assert_eq!(new.envelope_key(session(1)), all_options().envelope_key);
    assert_ne!(old.digest(), new.digest());
}

#[test]
fn directory_records_match_golden_files() {
    let mut golden = GOLDEN.of("directory-");
    check_variants(
        &mut golden,
        "command",
        Role::Command,
        Directory::KIND,
        &commands(),
    );
    check_variants(
        &mut golden,
        "reply",
        Role::Reply,
        Directory::KIND,
        &replies(),
    );
    for (name, state) in [
        ("state", state()),
        ("state-turns", state_with_turns()),
        ("state-left", state_with_left()),
        ("state-access", state_with_access()),
        ("state-envelope-key", state_with_options(ISOLATION_FORMAT)),
        ("state-rankings", blocked().state),
        ("state-claims", claimed().state),
        ("state-saves", state_with_save()),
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
fn reason_variants_keep_their_indices() {
    assert_variant_order(&ENDS);
    assert_variant_order(&DRAINS);
    assert_variant_order(&REFUSALS);
}
