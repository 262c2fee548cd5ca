//! Tests the claims that keep a name unique across regions.

use super::access::ALICE;
use super::names::{FUNCTION, claim};
use super::script::{Ask, World, at, session};
use crate::directory::command::{Claim, Command, Leaving, OpenOptions, Reply};
use crate::format::{ISOLATION_FORMAT, SCHEDULER_FORMAT};
use crate::machine::reborn;

fn world(format: u16) -> World {
    let mut world = World::of(format);
    world.attach(1, 1, at(1, 1), 1);
    world
}

fn open(world: &mut World, number: u64, name: &str) -> Reply {
    let options = OpenOptions {
        name: Some(claim(name, ALICE)),
        ..OpenOptions::default()
    };
    world.open_with(number, Ask::default(), options)
}

pub(super) fn claim_for(number: u64) -> Command {
    Command::ClaimName {
        claim: claim("room", ALICE),
        id: session(number),
    }
}

pub(super) fn release(number: u64) -> Command {
    Command::ReleaseClaims(vec![Claim {
        name: claim("room", ALICE).name,
        owner: None,
        id: session(number),
        end: None,
    }])
}

pub(super) fn claimed() -> World {
    let mut world = world(SCHEDULER_FORMAT);
    assert_eq!(world.apply(claim_for(1)), Reply::Done);
    world
}

#[test]
fn h_43_claim_excludes_other_claims_opens_and_moves_until_it_is_released() {
    let mut world = claimed();
    world.state = reborn(&world.state);
    let retire = Command::RetireNames {
        function: FUNCTION,
        epoch: 5,
    };
    let replies =
        [claim_for(1), release(2), claim_for(2), retire].map(|command| world.apply(command));
    assert_eq!(
        replies,
        [Reply::Done, Reply::Done, Reply::InUse, Reply::InUse]
    );
    assert_eq!(open(&mut world, 2, "room"), Reply::InUse);
    world.apply(release(1));
    assert!(matches!(open(&mut world, 2, "room"), Reply::Bound(_)));
    assert_eq!(world.apply(claim_for(3)), Reply::Shared(session(2)));
}

#[test]
fn h_43_fence_keeps_sessions_and_rejects_late_opens() {
    let mut world = world(SCHEDULER_FORMAT);
    open(&mut world, 1, "hall");
    world.apply(Command::FenceNames {
        function: FUNCTION,
        epoch: 5,
    });
    assert_eq!(open(&mut world, 2, "hall"), Reply::Shared(session(1)));
    assert_eq!(
        [open(&mut world, 3, "room"), world.apply(claim_for(4))],
        [Reply::Stale, Reply::Stale]
    );
}

/// Proves C-NAM-3c.
#[test]
fn c_nam_3_preempted_session_leaves_a_claim_from_format_9_on() {
    for (format, expected) in [
        (ISOLATION_FORMAT, Reply::Queued),
        (SCHEDULER_FORMAT, Reply::InUse),
    ] {
        let mut world = world(format);
        open(&mut world, 1, "room");
        world.depart(1, at(1, 1), 9, Leaving::default());
        open(&mut world, 2, "hall");
        assert_eq!(open(&mut world, 3, "room"), expected);
    }
}
