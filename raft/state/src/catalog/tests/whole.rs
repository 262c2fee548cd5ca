//! Tests of the commands with whole records and fields, and of their form in format 13.

use super::pins::{id, issuer};
use super::rules::World;
use crate::catalog::Catalog;
use crate::catalog::command::*;
use crate::codec::{self, Role as Kind};
use crate::golden::{GOLDEN, check_first_variants};
use crate::machine::{Machine as _, reborn};
use crate::record::{Record, Whole};
use pontoon_proto::id::{FunctionId, KeyId, TenantId, VersionId};
use std::sync::Arc;

const TENANT: TenantId = TenantId(id(1));
const FUNCTION: FunctionId = FunctionId(id(11));

fn actor() -> String {
    "ada".to_owned()
}

/// Every field of a version of format 14, in the order of their tags.
fn version_fields() -> Vec<VersionField> {
    use VersionField as F;
    let interface = Interface {
        api: Some(Api::Openai),
        ..Interface::default()
    };
    vec![
        F::State(VersionState::Inactive),
        F::Slots(3),
        F::WindowMs(4),
        F::WindowMaxMs(5),
        F::IdleMs(6),
        F::WaitMs(7),
        F::ForwardCredentials(true),
        F::Pin(Pin::Strict),
        F::Affinity(Some("x-user".into())),
        F::Private(true),
        F::SharedNames(true),
        F::Interface(Some(interface.into())),
        F::Models(Some(["small".to_owned()].into())),
        F::ProtectMs(8),
        F::GraceMs(Some(60_000)),
        F::Packs(true),
        F::PerUser(Some(2)),
        F::Retries(true),
        F::NoEjection(true),
        F::QueueMs(Some(0)),
        F::Name(Some("v1".into())),
        F::Limit(Limit {
            sessions: Some(9),
            rate: None,
        }),
        F::Regions(RegionPolicy::Home),
        F::Order(1),
    ]
}

/// The same for a key. No key can have all of them.
fn key_fields() -> Vec<KeyField> {
    use KeyField as F;
    vec![
        F::Times(KeyTimes {
            created: 1,
            used: 2,
        }),
        F::OneSession(true),
        F::MayMint(true),
        F::Allow(vec!["GET /".to_owned()]),
        F::UserHeader(Some("x-user".into())),
        F::NoManage(true),
        F::Public(true),
        F::AbortedAt(Some(3)),
    ]
}

fn trust_fields() -> Vec<TrustField> {
    use TrustField as F;
    vec![
        F::Subjects(vec!["a*".to_owned()]),
        F::Claims(vec![("groups".to_owned(), "ml".to_owned())]),
        F::Functions(vec![FUNCTION]),
        F::Keys(SigningKeys::Uri("https://id.example/keys".to_owned())),
        F::Manage(true),
    ]
}

fn version() -> Version {
    Version::new(VersionId(id(50)), FUNCTION, actor()).with(version_fields())
}

fn key(number: u8, fields: &[usize]) -> Key {
    let id = KeyId(id(number.into()));
    let kind = KeyKind::Client {
        tenant: TENANT,
        functions: vec![FUNCTION],
    };
    Key::new(id, kind, crate::catalog::public_hash(id), actor())
        .with(fields.iter().map(|at| key_fields()[*at].clone()))
}

/// One command of each variant, in their order.
pub(super) fn commands() -> Vec<Command> {
    let fields = vec![
        VersionField::Slots(8),
        VersionField::GraceMs(None),
        VersionField::QueueMs(None),
        VersionField::PerUser(None),
    ];
    vec![
        version().into(),
        key(60, &[0, 1, 2, 3, 5]).into(),
        Command::ChangeVersion {
            id: version().id,
            fields,
            actor: actor(),
        },
        Command::ChangeKey {
            id: KeyId(id(60)),
            fields: vec![KeyField::NoManage(false)],
            actor: actor(),
        },
        Command::ChangeTrust {
            party: issuer(),
            fields: trust_fields(),
            actor: actor(),
        },
        Command::SetSuspended {
            tenant: TENANT,
            suspended: true,
            actor: actor(),
        },
    ]
}

fn empty(format: u16) -> Catalog {
    let mut state = World::with_two_tenants().state;
    state.write_format(1, format);
    state
}

/// A catalog with every field, except for those that its format lacks.
pub(super) fn state(format: u16) -> Catalog {
    let mut state = empty(format);
    let mut all = commands();
    all[0] = Version {
        order: state.next_order(FUNCTION),
        ..version()
    }
    .into();
    all.insert(
        0,
        Command::SetTrust {
            party: issuer(),
            tenant: TENANT,
            trusted: true,
            actor: actor(),
        },
    );
    all.extend([
        key(61, &[4]).into(),
        Key {
            revoked: true,
            ..key(62, &[3, 5, 6, 7])
        }
        .into(),
    ]);
    // The second time is a retry.
    for command in all
        .into_iter()
        .flat_map(|command| [command.clone(), command])
    {
        let logged = codec::encode(&state.for_log(command.clone()).unwrap()).unwrap();
        let reply = state.apply(
            2,
            state.clock(),
            codec::decode(&logged).unwrap(),
            &mut Vec::new(),
        );
        assert_eq!(reply, Reply::Done, "{command:?}");
    }
    state.check().unwrap();
    state
}

#[test]
fn tags_of_fields_are_pinned() {
    let mut golden = GOLDEN.of("field-");
    check_first_variants(
        &mut golden,
        "version",
        Kind::Command,
        Catalog::KIND,
        &version_fields(),
    );
    check_first_variants(
        &mut golden,
        "key",
        Kind::Command,
        Catalog::KIND,
        &key_fields(),
    );
    check_first_variants(
        &mut golden,
        "trust",
        Kind::Command,
        Catalog::KIND,
        &trust_fields(),
    );
    golden.end();
}

#[test]
fn both_formats_store_the_same_records_and_keep_them_in_a_snapshot() {
    let [old, new] = [13, 14].map(state);
    let unordered = |one: &Arc<Version>| Version {
        order: 0,
        ..Version::clone(one)
    };
    assert!(
        old.versions()
            .map(unordered)
            .eq(new.versions().map(unordered))
    );
    assert!(old.keys().eq(new.keys()) && old.trusts().eq(new.trusts()));
    assert_eq!(new.version(version().id).unwrap().order, 1);
    for state in [old, new] {
        let copy = reborn(&state);
        assert!(
            copy.versions().eq(state.versions())
                && copy.keys().eq(state.keys())
                && copy.trusts().eq(state.trusts())
        );
        assert!(copy.suspended(TENANT));
        copy.check().unwrap();
    }
}

#[test]
fn o_upg_2_field_of_the_next_format_is_rejected_with_the_way_to_raise_it() {
    let text = empty(13).for_log(version().into()).unwrap_err().to_string();
    assert!(
        text.contains("`order`") && text.contains("finish-upgrade"),
        "{text}"
    );
}

#[test]
fn format_13_gets_only_commands_that_the_last_release_decodes() {
    let first_new = codec::encode(&commands()[0]).unwrap()[0];
    for command in commands().into_iter().skip(1).chain([Version {
        order: 0,
        ..version()
    }
    .into()])
    {
        let parts = match empty(13).for_log(command).unwrap() {
            Command::All(parts) => parts,
            only => vec![only],
        };
        assert!(
            parts
                .iter()
                .all(|part| codec::encode(part).unwrap()[0] < first_new),
            "{parts:?}"
        );
    }
}

#[test]
fn unknown_field_is_never_decoded() {
    let head = version().head();
    let unknown = codec::encode(&(head, vec![(1_000u32, 1u64)])).unwrap();
    assert!(codec::decode::<Whole<Version>>(&unknown).is_err());
}
