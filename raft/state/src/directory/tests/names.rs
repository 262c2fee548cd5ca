//! Tests of named sessions in a directory: uniqueness, private names, cancellation, and names that have left the region.

use super::access::{ALICE, OLD, admit};
use super::script::{Ask, World, session};
use crate::directory::command::*;
use crate::format::ACCESS_FORMAT;
use crate::machine::{Machine as _, reborn};
use pontoon_proto::id::{FunctionId, RequestId, TenantId};
use std::sync::Arc;
use uuid::Uuid;

pub(super) const FUNCTION: FunctionId = FunctionId(Uuid::from_u128(1));
const BOB: Owner = Owner([2; 16]);
const EPOCH: u64 = 5;

pub(super) fn claim(text: &str, caller: Owner) -> NameClaim {
    let name = Name {
        function: FUNCTION,
        tenant: TenantId(Uuid::from_u128(1)),
        text: text.into(),
    };
    NameClaim {
        name: Arc::new(name),
        caller,
        private: false,
        epoch: EPOCH,
    }
}

/// One worker with one slot, so the second session is queued.
fn with_worker() -> World {
    let mut world = World::of(ACCESS_FORMAT);
    assert_eq!(world.apply(admit(1, 1, OLD, true)), Reply::Attached);
    world
}

fn open(world: &mut World, number: u64, claim: NameClaim) -> Reply {
    let options = OpenOptions {
        name: Some(claim),
        ..OpenOptions::default()
    };
    world.open_with(number, Ask::default(), options)
}

fn find(world: &World, text: &str, caller: Owner) -> Option<RequestId> {
    let restored = reborn(&world.state);
    restored.check().unwrap();
    restored
        .named(&claim(text, caller).name, caller)
        .map(|session| session.id)
}

#[test]
fn name_has_one_session_until_that_ends() {
    let mut world = with_worker();
    let bound = open(&mut world, 1, claim("room", ALICE));
    assert!(matches!(bound, Reply::Bound(_)));
    assert_eq!(open(&mut world, 1, claim("room", ALICE)), bound, "a retry");
    assert_eq!(
        open(&mut world, 2, claim("room", BOB)),
        Reply::Shared(session(1))
    );
    assert_eq!(open(&mut world, 3, claim("Room", BOB)), Reply::Queued);
    world.end(1, EndReason::Released);
    assert_eq!(
        open(&mut world, 1, claim("room", ALICE)),
        Reply::Ended(EndReason::Released),
        "a late copy"
    );
    assert_eq!(find(&world, "room", ALICE), None);
    assert_eq!(open(&mut world, 4, claim("room", BOB)), Reply::Queued);
    assert_eq!(find(&world, "room", ALICE), Some(session(4)));
}

#[test]
fn private_names_are_per_owner() {
    let mut world = with_worker();
    let private = |caller| NameClaim {
        private: true,
        ..claim("room", caller)
    };
    open(&mut world, 1, private(ALICE));
    assert_eq!(find(&world, "room", BOB), None);
    assert_eq!(
        open(&mut world, 2, claim("room", ALICE)),
        Reply::Shared(session(1))
    );
    assert_eq!(open(&mut world, 3, claim("room", BOB)), Reply::Queued);
    assert_eq!(open(&mut world, 4, private(BOB)), Reply::Shared(session(3)));
    assert_eq!(find(&world, "room", ALICE), Some(session(1)));
}

#[test]
fn cancel_ends_named_session_only_while_it_is_queued() {
    let mut world = with_worker();
    open(&mut world, 1, claim("bound", ALICE));
    open(&mut world, 2, claim("queued", ALICE));
    world.cancel(1);
    world.cancel(2);
    assert_eq!(
        [find(&world, "bound", BOB), find(&world, "queued", BOB)],
        [Some(session(1)), None]
    );
}

#[test]
fn h_43_stale_node_cannot_open_name_in_retired_region() {
    let mut world = with_worker();
    let retire = Command::RetireNames {
        function: FUNCTION,
        epoch: EPOCH,
    };
    open(&mut world, 1, claim("room", ALICE));
    assert_eq!(world.apply(retire.clone()), Reply::InUse);
    world.end(1, EndReason::Released);
    assert_eq!(world.apply(retire), Reply::Done);
    assert_eq!(open(&mut world, 2, claim("room", ALICE)), Reply::Stale);
    let later = NameClaim {
        epoch: EPOCH + 1,
        ..claim("room", ALICE)
    };
    assert!(matches!(open(&mut world, 3, later), Reply::Bound(_)));
}
