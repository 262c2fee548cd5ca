//! Tests of the settings that are stored beside the records, and of atomic batches of commands.

use super::rules::{World, refused, version};
use crate::catalog::command::*;
use crate::format::SETTINGS_FORMAT;
use pontoon_proto::id::VersionId;
use std::time::Duration;
use uuid::Uuid;

const VERSION: VersionId = VersionId(Uuid::from_u128(21));

fn protect(version: VersionId, value: u64) -> Command {
    Command::Set {
        setting: Setting::Protect(version),
        value,
        actor: "ada".to_owned(),
    }
}

fn raise(world: &mut World, format: u16) {
    assert_eq!(world.say(Command::RaiseFormat { format }), Reply::Done);
}

#[test]
fn an_upgrade_sets_the_legacy_protect_time_only_on_existing_versions() {
    let mut world = World::with_two_tenants();
    raise(&mut world, SETTINGS_FORMAT - 1);
    assert!(refused(world.say(protect(VERSION, 1))).contains("format"));
    raise(&mut world, SETTINGS_FORMAT);
    assert_eq!(world.state.protect(VERSION), Duration::from_secs(5));
    assert_eq!(
        world.say(version(23, 11, super::rules::standard())),
        Reply::Done
    );
    let new = VersionId(Uuid::from_u128(23));
    assert_eq!(world.state.protect(new), Duration::ZERO);
    assert_eq!(world.say(protect(VERSION, 0)), Reply::Done);
    assert_eq!(world.state.protect(VERSION), Duration::ZERO);
}

#[test]
fn a_new_cluster_has_no_legacy_protect_time() {
    let mut world = World::with_two_tenants();
    raise(&mut world, SETTINGS_FORMAT);
    assert_eq!(world.state.protect(VERSION), Duration::ZERO);
}

#[test]
fn a_batch_is_applied_atomically() {
    let mut world = World::with_two_tenants();
    raise(&mut world, SETTINGS_FORMAT);
    let new = VersionId(Uuid::from_u128(23));
    let create = |policy| version(23, 11, policy);
    let unknown = VersionId(Uuid::from_u128(99));
    for wrong in [
        vec![create(super::rules::standard()), protect(unknown, 1)],
        vec![create(super::rules::standard()), protect(new, u64::MAX)],
    ] {
        assert_ne!(world.say(Command::All(wrong)), Reply::Done);
        assert!(world.state.version(new).is_none());
    }
    let both = vec![create(super::rules::standard()), protect(new, 1_500)];
    // The second round is a retry after a lost reply.
    for _ in 0..2 {
        assert_eq!(world.say(Command::All(both.clone())), Reply::Done);
    }
    assert_eq!(world.state.protect(new), Duration::from_millis(1_500));
}

#[test]
fn a_version_is_made_stateless_at_creation() {
    let mut world = World::with_two_tenants();
    let new = VersionId(Uuid::from_u128(23));
    let both = || {
        let create = version(23, 11, super::rules::standard());
        let stateless = Command::SetStateless {
            version: new,
            affinity: "x-user".to_owned(),
            actor: "ada".to_owned(),
        };
        Command::All(vec![create, stateless])
    };
    raise(&mut world, SETTINGS_FORMAT - 1);
    assert_ne!(world.say(both()), Reply::Done);
    raise(&mut world, SETTINGS_FORMAT);
    assert_eq!(world.say(both()), Reply::Done);
    assert!(world.state.stateless(new) && !world.state.stateless(VERSION));
    assert_eq!(
        world.state.version(new).unwrap().affinity.as_deref(),
        Some("x-user")
    );
}
