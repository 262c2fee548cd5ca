//! Tests of the catalog records that entry format 7 added: rules of trusts, private versions and the catalog incarnation.

use super::rules::{World, key, refused};
use super::trust::trust;
use crate::catalog::command::*;
use crate::catalog::{Catalog, JWKS_MAX};
use crate::format::ACCESS_FORMAT;
use crate::machine::{Machine, reborn};
use pontoon_proto::id::{FunctionId, VersionId};
use uuid::Uuid;

const VERSION: VersionId = VersionId(Uuid::from_u128(21));

const FIRST: Incarnation = Incarnation {
    id: [1; 16],
    unix_ms: 1_800_000_000_000,
};

fn issuer() -> TrustedParty {
    TrustedParty::Issuer {
        issuer: "https://id".to_owned(),
        audience: "calls".to_owned(),
    }
}

fn account() -> TrustedParty {
    TrustedParty::Account("nca-1".to_owned())
}

fn subjects(pattern: &str) -> Restrictions {
    Restrictions {
        subjects: vec![pattern.to_owned()],
        ..Restrictions::default()
    }
}

fn claims(name: &str, value: &str) -> Restrictions {
    Restrictions {
        claims: vec![(name.to_owned(), value.to_owned())],
        ..Restrictions::default()
    }
}

fn uri() -> SigningKeys {
    SigningKeys::Uri("https://id/keys".to_owned())
}

fn rules(
    of: TrustedParty,
    restrictions: Option<Restrictions>,
    keys: Option<SigningKeys>,
) -> Command {
    Command::SetTrustRules {
        party: of,
        restrictions,
        keys,
        actor: "ada".to_owned(),
    }
}

fn private(version: VersionId, value: u64) -> Command {
    Command::Set {
        setting: Setting::Private(version),
        value,
        actor: "ada".to_owned(),
    }
}

#[track_caller]
fn apply(world: &mut World, command: Command) {
    assert_eq!(world.say(command), Reply::Done);
}

/// Tenant 1 trusts [`issuer`] and [`account`].
fn in_format(format: u16) -> World {
    let mut world = World::with_two_tenants();
    apply(&mut world, Command::RaiseFormat { format });
    apply(&mut world, trust(1, issuer(), true));
    apply(&mut world, trust(1, account(), true));
    world
}

fn rules_of(state: &Catalog) -> (Restrictions, SigningKeys) {
    let Trust {
        subjects,
        claims,
        functions,
        keys,
        ..
    } = Trust::clone(state.trust(&issuer()).unwrap());
    (
        Restrictions {
            subjects,
            claims,
            functions,
        },
        keys,
    )
}

fn is_private(state: &Catalog) -> bool {
    state
        .version(VERSION)
        .is_some_and(|version| version.private)
}

#[test]
fn format_6_rejects_the_new_commands_and_creates_nothing() {
    let mut world = in_format(ACCESS_FORMAT - 1);
    let other = TrustedParty::Account("nca-2".to_owned());
    let restrict = rules(other.clone(), Some(subjects("a*")), None);
    for command in [
        rules(issuer(), Some(subjects("a*")), None),
        rules(issuer(), None, Some(uri())),
        Command::All(vec![trust(1, other.clone(), true), restrict]),
        private(VERSION, 1),
        Command::SetIncarnation(FIRST),
    ] {
        let why = refused(world.say(command));
        assert!(why.contains("format"), "{why}");
    }
    assert_eq!(world.state.tenant_trusting(&other), None);
    assert_eq!(rules_of(&world.state), Default::default());
    assert!(!is_private(&world.state));
    assert_eq!(world.state.incarnation(), None);
}

#[test]
fn c_key_6_restrictions_and_keys_are_replaced_independently() {
    let mut world = in_format(ACCESS_FORMAT);
    apply(&mut world, rules(issuer(), Some(subjects("a*")), None));
    apply(&mut world, rules(issuer(), None, Some(uri())));
    assert_eq!(rules_of(&world.state), (subjects("a*"), uri()));
    apply(&mut world, rules(issuer(), Some(claims("hd", "x")), None));
    assert_eq!(rules_of(&world.state), (claims("hd", "x"), uri()));

    let audited = world.audited();
    apply(&mut world, trust(1, issuer(), true));
    apply(&mut world, rules(issuer(), Some(claims("hd", "x")), None));
    assert_eq!(rules_of(&world.state), (claims("hd", "x"), uri()));
    assert_eq!(world.audited(), audited);
}

#[test]
fn c_key_6_rules_are_removed_with_their_trust() {
    let mut world = in_format(ACCESS_FORMAT);
    let restrict = rules(issuer(), Some(subjects("a*")), Some(uri()));
    apply(&mut world, restrict.clone());
    apply(&mut world, trust(1, issuer(), false));
    assert!(matches!(world.say(restrict), Reply::NotFound(_)));
    apply(&mut world, trust(2, issuer(), true));
    assert_eq!(rules_of(&world.state), Default::default());
}

#[test]
fn c_key_6_invalid_rules_are_rejected() {
    let mut world = in_format(ACCESS_FORMAT);
    let too_many = Restrictions {
        functions: vec![FunctionId(Uuid::from_u128(11)); 101],
        ..Restrictions::default()
    };
    let too_large = SigningKeys::Jwks("x".repeat(JWKS_MAX + 1).into());
    for command in [
        rules(issuer(), Some(subjects("")), None),
        rules(issuer(), Some(subjects("a\n")), None),
        rules(issuer(), Some(claims("", "x")), None),
        rules(issuer(), Some(claims("hd", "")), None),
        rules(issuer(), Some(too_many), None),
        rules(issuer(), None, Some(too_large)),
        rules(issuer(), None, Some(SigningKeys::Uri("x".repeat(2_049)))),
        rules(account(), Some(claims("hd", "x")), None),
        rules(account(), None, Some(uri())),
    ] {
        let reply = world.say(command.clone());
        assert!(matches!(reply, Reply::Invalid(_)), "{command:?}: {reply:?}");
    }
    apply(&mut world, rules(account(), Some(subjects("a*")), None));
}

#[test]
fn c_rsm_9_a_version_stays_private_until_it_is_deleted() {
    let mut world = in_format(ACCESS_FORMAT);
    let unknown = private(VersionId(Uuid::from_u128(99)), 1);
    assert!(matches!(world.say(unknown), Reply::NotFound(_)));
    apply(&mut world, private(VERSION, 1));
    assert!(matches!(world.say(private(VERSION, 0)), Reply::Invalid(_)));
    assert!(is_private(&world.state));
    let delete = Command::Delete {
        entity: Entity::Version(VERSION),
        actor: "ada".to_owned(),
    };
    apply(&mut world, delete);
    assert!(!is_private(&world.state));
}

#[test]
fn the_first_incarnation_is_kept() {
    let mut world = in_format(ACCESS_FORMAT);
    let second = Incarnation {
        id: [2; 16],
        ..FIRST
    };
    apply(&mut world, Command::SetIncarnation(FIRST));
    apply(&mut world, Command::SetIncarnation(second));
    assert_eq!(world.state.incarnation(), Some(FIRST));
}

#[test]
fn a_snapshot_of_format_6_is_raised_and_then_keeps_the_new_records() {
    let mut world = in_format(ACCESS_FORMAT - 1);
    world.state = reborn(&world.state);
    let format = ACCESS_FORMAT;
    let keys = SigningKeys::Jwks("{}".into());
    for command in [
        Command::RaiseFormat { format },
        rules(issuer(), Some(subjects("a*")), Some(keys.clone())),
        private(VERSION, 1),
        Command::SetIncarnation(FIRST),
    ] {
        apply(&mut world, command);
    }
    let restored = reborn(&world.state);
    restored.check().unwrap();
    assert_eq!(restored.digest(), world.state.digest());
    assert_eq!(rules_of(&restored), (subjects("a*"), keys));
    assert!(is_private(&restored));
    assert_eq!(restored.incarnation(), Some(FIRST));
}

/// Replicas of format 6 must all write the same audit trail, including those of older builds.
#[test]
fn keys_are_audited_with_their_role_from_format_7_on() {
    for (format, kinds) in [
        (ACCESS_FORMAT - 1, ["admin", "admin", "admin"]),
        (ACCESS_FORMAT, ["viewer", "operator", "admin"]),
    ] {
        let mut world = in_format(format);
        let roles = [Role::Viewer, Role::Operator, Role::Admin];
        for ((role, kind), number) in roles.into_iter().zip(kinds).zip(31..) {
            let audited = world.audited();
            apply(&mut world, key(number, number as u8, KeyKind::Admin(role)));
            let entry = world.said_since(audited).concat();
            assert!(entry.contains(&format!("{kind} key")), "{format}: {entry}");
        }
    }
}
