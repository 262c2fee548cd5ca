//! Tests of renaming, suspending and deleting tenants, functions and versions, and of the origins in the audit trail.

use super::rules::{World, client, key, refused, tenant, worker};
use super::shares::share;
use crate::catalog::command::*;
use crate::format::SETTINGS_FORMAT;
use crate::machine::reborn;
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use uuid::Uuid;

const TENANT: TenantId = TenantId(Uuid::from_u128(1));
const FUNCTION: FunctionId = FunctionId(Uuid::from_u128(11));
const VERSION: VersionId = VersionId(Uuid::from_u128(21));

fn world() -> World {
    let mut world = World::with_two_tenants();
    let format = SETTINGS_FORMAT;
    assert_eq!(world.say(Command::RaiseFormat { format }), Reply::Done);
    world
}

fn delete(entity: Entity) -> Command {
    Command::Delete {
        entity,
        actor: "ada".to_owned(),
    }
}

fn rename(entity: Entity, name: &str) -> Command {
    Command::Rename {
        entity,
        name: name.to_owned(),
        actor: "ada".to_owned(),
    }
}

fn revoke(number: u128) -> Command {
    Command::RevokeKey {
        id: KeyId(Uuid::from_u128(number)),
        actor: "ada".to_owned(),
    }
}

#[test]
fn delete_is_rejected_while_dependents_exist_and_names_them() {
    let mut world = world();
    let tenant = Entity::Tenant(TENANT);
    let function = Entity::Function(FUNCTION);
    world.say(key(31, 1, client(1, &[])));
    world.say(key(32, 2, client(1, &[11])));
    world.say(key(33, 3, worker(1, 21)));
    world.say(share(11, 2, true));
    world.say(share(12, 1, true));
    let key = |number| Uuid::from_u128(number).to_string();
    let steps = [
        (tenant, FUNCTION.to_string(), None),
        (function, VERSION.to_string(), None),
        (Entity::Version(VERSION), key(33), Some(revoke(33))),
        (Entity::Version(VERSION), String::new(), None),
        (function, key(32), Some(revoke(32))),
        (
            function,
            Uuid::from_u128(2).to_string(),
            Some(share(11, 2, false)),
        ),
        (function, String::new(), None),
        (tenant, key(31), Some(revoke(31))),
        (
            tenant,
            Uuid::from_u128(12).to_string(),
            Some(share(12, 1, false)),
        ),
        (tenant, String::new(), None),
    ];
    for (entity, in_the_way, cure) in steps {
        let reply = world.say(delete(entity));
        if in_the_way.is_empty() {
            assert_eq!(reply, Reply::Done)
        } else {
            assert!(refused(reply).contains(&in_the_way), "{entity:?}")
        }
        if let Some(cure) = cure {
            assert_eq!(world.say(cure), Reply::Done);
        }
    }
    assert!(world.state.tenant(TENANT).is_none() && world.state.function(FUNCTION).is_none());
    assert!(refused(world.say(delete(tenant))).contains("no tenant"));
    // Revoked keys stay, so that no old export revives them.
    assert_eq!(world.state.keys().count(), 3);
    reborn(&world.state);
}

#[test]
fn a_renamed_tenant_keeps_its_id_and_frees_its_name() {
    let mut world = world();
    let entity = Entity::Tenant(TENANT);
    assert!(matches!(
        world.say(rename(entity, "tenant-2")),
        Reply::Conflict(_)
    ));
    for _ in 0..2 {
        assert_eq!(world.say(rename(entity, "acme")), Reply::Done);
    }
    assert_eq!(world.state.tenant_by_name("acme").unwrap().id, TENANT);
    assert_eq!(world.say(tenant(3, "tenant-1")), Reply::Done);
    let function = Entity::Function(FUNCTION);
    assert_eq!(world.say(rename(function, "sum")), Reply::Done);
    assert_eq!(world.state.function(FUNCTION).unwrap().name, "sum");
    assert!(refused(world.say(rename(function, ""))).contains("1 to 128"));
}

#[test]
fn a_resumed_tenant_keeps_its_functions() {
    let mut world = world();
    let set = |value| Command::Set {
        setting: Setting::Suspended(TENANT),
        value,
        actor: "ada".to_owned(),
    };
    assert_eq!(world.say(set(1)), Reply::Done);
    assert!(world.state.suspended(TENANT));
    assert!(!world.state.suspended(TenantId(Uuid::from_u128(2))));
    assert_eq!(world.say(set(0)), Reply::Done);
    assert!(!world.state.suspended(TENANT));
    assert_eq!(world.state.functions_of(TENANT).count(), 1);
}

#[test]
fn audit_entries_have_an_origin_once_the_format_supports_it() {
    let mut world = World::with_two_tenants();
    let origin = Origin {
        unix_ms: 1_800_000_000_500,
        action: "CreateKey".to_owned(),
        subject: "é".repeat(200),
        ..Origin::default()
    };
    let create = |number: u8| key(number.into(), number, client(1, &[]));
    let bare = world.state.with_origin(create(31), origin.clone());
    assert_eq!(bare, create(31));
    assert_eq!(world.say(bare), Reply::Done);
    let format = SETTINGS_FORMAT;
    world.say(Command::RaiseFormat { format });
    let dated = world.state.with_origin(create(32), origin.clone());
    assert_eq!(world.say(dated), Reply::Done);
    assert_eq!(world.say(create(33)), Reply::Done);
    let trail: Vec<_> = world.state.audit_with_origins().collect();
    let [.., old, _, dated, bare] = &trail[..] else {
        panic!("{trail:?}");
    };
    assert!(old.1.is_none() && bare.1.is_none());
    let known = dated.1.unwrap();
    assert_eq!(
        (known.unix_ms, &known.action),
        (origin.unix_ms, &origin.action)
    );
    assert_eq!(known.subject.len(), 256);
    let times = |number| {
        world
            .state
            .key(KeyId(Uuid::from_u128(number)))
            .map(|key| key.times)
            .unwrap_or_default()
    };
    assert_eq!(times(32).created, 1_800_000_000);
    assert_eq!(times(33), KeyTimes::default());
}

#[test]
fn last_use_of_a_key_only_rises_and_is_not_audited() {
    let mut world = world();
    world.say(key(31, 1, client(1, &[])));
    let before = world.audited();
    let id = KeyId(Uuid::from_u128(31));
    for (created, used, after) in [
        (0, 500, (0, 500)),
        (8, 400, (8, 500)),
        (7, 600, (7, 600)),
        (9, 0, (7, 600)),
    ] {
        let stranger = KeyId(Uuid::from_u128(99));
        let times = KeyTimes { created, used };
        let command = Command::KeyTimes(vec![(stranger, times), (id, times)]);
        assert_eq!(world.say(command), Reply::Done);
        let known = world.state.key(id).map(|key| key.times).unwrap_or_default();
        assert_eq!((known.created, known.used), after);
    }
    assert_eq!(world.audited(), before);
}
