//! Tests that the catalog's state hash covers every bit of every record.

use super::limits::set;
use super::routes::{only, region_policy, weigh};
use super::rules::{World, client, key, node, region, worker};
use super::shares::share;
use super::trust::trust;
use crate::catalog::command::{
    Command, Function, Incarnation, Limited, Origin, Reply, Restrictions, Setting, TokenSecret,
    TrustedParty,
};
use crate::catalog::{Catalog, Records};
use crate::machine::{Machine, flipped, reborn};
use crate::maps::{ByOwner, SortedMap};
use crate::record::{Record, Whole};
use imbl::OrdMap;
use pontoon_proto::format::FORMAT;
use std::sync::Arc;

/// A catalog with records of every kind.
fn varied() -> Catalog {
    let mut world = World::with_two_tenants();
    let format = FORMAT;
    let protect = Setting::Protect(pontoon_proto::id::VersionId(uuid::Uuid::from_u128(21)));
    let of = Limited::Tenant(pontoon_proto::id::TenantId(uuid::Uuid::from_u128(1)));
    for command in [
        Command::RaiseFormat { format },
        Command::CreateFunction(Function {
            id: pontoon_proto::id::FunctionId(uuid::Uuid::from_u128(19)),
            tenant: pontoon_proto::id::TenantId(uuid::Uuid::from_u128(1)),
            name: "recent".to_owned(),
            actor: String::new(),
        }),
        set(of, Some(5), Some(1_000), Some(2)),
        key(31, 1, client(1, &[11])),
        key(32, 2, worker(2, 22)),
        region(1, "here", &[1, 2, 3]),
        node(1, 4, "one", 7001),
        weigh(11, &[(21, 95)]),
        region_policy(21, only(&[1])),
        share(11, 2, true),
        Command::Set {
            setting: protect,
            value: 7,
            actor: String::new(),
        },
        Command::SetStateless {
            version: pontoon_proto::id::VersionId(uuid::Uuid::from_u128(21)),
            affinity: "x-user".to_owned(),
            actor: String::new(),
        },
        Command::By {
            origin: Origin {
                unix_ms: 1_800_000_000_000,
                ..Origin::default()
            },
            command: Box::new(key(33, 3, client(1, &[]))),
        },
        trust(1, TrustedParty::Account("nca-1".to_owned()), true),
        Command::SetTrustRules {
            party: TrustedParty::Account("nca-1".to_owned()),
            restrictions: Some(Restrictions {
                subjects: vec!["a*".to_owned()],
                ..Restrictions::default()
            }),
            keys: None,
            actor: String::new(),
        },
        Command::SetTrustManage {
            party: TrustedParty::Account("nca-1".to_owned()),
            may_manage: true,
            actor: String::new(),
        },
        Command::SetIncarnation(Incarnation {
            id: [9; 16],
            unix_ms: 1_800_000_000_000,
        }),
        Command::SetAlias {
            function: pontoon_proto::id::FunctionId(uuid::Uuid::from_u128(11)),
            alias: "model".to_owned(),
            present: true,
            actor: String::new(),
        },
        Command::SetTokenSecret {
            secret: TokenSecret([8; 32]),
            rotated_by: None,
        },
    ] {
        assert_eq!(world.say(command), Reply::Done);
    }
    world.state
}

/// Substitutes each corrupted record for the original, and asserts that the hash changes.
fn planted<T>(state: &Catalog, what: &str, wrong: Vec<T>, plant: impl Fn(&mut Records, T)) {
    let hash = state.digest();
    assert!(wrong.len() > 8, "{what}: hardly anything can be read");
    for record in wrong {
        let mut other = state.clone();
        plant(&mut other.records, record);
        assert_ne!(other.digest(), hash, "{what}");
    }
}

/// Runs `planted` for every record in each of these maps.
macro_rules! planted_all {
    ($state:expr, $($kind:ident),*) => {$(
        assert!(!$kind.is_empty(), stringify!($kind));
        for (id, record) in $kind {
            planted($state, stringify!($kind), flipped(&*record), |other, one| {
                other.$kind.insert(id, Arc::new(one));
            });
        }
    )*};
}

/// Plants every wrong bit of these records and their optional fields.
fn planted_fields<K: Ord + Clone, T: Record + PartialEq + std::fmt::Debug>(
    state: &Catalog,
    all: OrdMap<K, Arc<T>>,
    place: fn(&mut Records) -> &mut OrdMap<K, Arc<T>>,
    is_covered: fn(&K, &T) -> bool,
) {
    for (id, record) in all {
        let wrong = flipped(&Whole(T::clone(&record)))
            .into_iter()
            .map(|one| one.0);
        let hash = state.digest();
        for one in wrong.filter(|one| *one != *record && is_covered(&id, one)) {
            let mut other = state.clone();
            place(&mut other.records).insert(id.clone(), Arc::new(one.clone()));
            assert_ne!(other.digest(), hash, "{one:?}");
        }
    }
}

#[test]
fn a_bit_in_any_record_changes_the_state_hash() {
    let state = varied();
    let Records {
        clock,
        tenants,
        keys,
        functions,
        versions,
        regions,
        nodes,
        settings,
        audit,
        tenant_limits,
        suspended,
        user_limits,
        weights,
        shares,
        aliases,
        name_regions: _,
        function_epochs,
        models,
        parties,
        dated,
        generations: _,
        skipped: _,
        incarnation,
        token_secret,
        acme,
    } = state.records.clone();
    planted_all!(&state, tenants, functions, regions, nodes);
    planted_fields(&state, keys, |records| &mut records.keys, |_, _| true);
    planted_fields(
        &state,
        versions,
        |records| &mut records.versions,
        |_, one| one.models.is_none(),
    );
    // A trust's party is stored only as its key.
    planted_fields(
        &state,
        parties,
        |records| &mut records.parties,
        |party, one| one.party == *party,
    );
    for (place, record) in audit.iter().enumerate() {
        planted(&state, "audit", flipped(&**record), |other, one| {
            Arc::make_mut(&mut other.audit)[place] = Arc::new(one);
        });
    }
    for (of, limit) in tenant_limits {
        planted(&state, "limits", flipped(&limit), |other, one| {
            other.tenant_limits.insert(of, one);
        });
    }
    for (of, weights) in weights {
        planted(&state, "weights", flipped(&weights), |other, one| {
            other.weights.insert(of, one);
        });
    }
    for (function, (), guest) in shares.iter() {
        let wrong = flipped(&(function, guest));
        planted(&state, "shares", wrong, |other, one| {
            other.shares.remove(function, (), guest);
            other.shares.insert(one.0, (), one.1);
        });
    }
    for (place, record) in dated.iter().enumerate() {
        planted(&state, "dated", flipped(&**record), |other, one| {
            Arc::make_mut(&mut other.dated)[place] = Arc::new(one);
        });
    }
    planted(
        &state,
        "incarnation",
        flipped(&incarnation),
        |other, one| other.incarnation = one,
    );
    assert!(!aliases.is_empty());
    for (function, aliases) in aliases {
        planted(&state, "aliases", flipped(&aliases), |other, one| {
            other.aliases.insert(function, one);
        });
    }
    planted(
        &state,
        "token secret",
        flipped(&token_secret),
        |other, one| other.token_secret = one,
    );
    planted(
        &state,
        "epoch",
        flipped(&function_epochs.values().copied().next().unwrap()),
        |other, one| {
            let (id, _) = *other.function_epochs.get_min().unwrap();
            other.function_epochs.insert(id, one);
        },
    );
    let version = *state.records.versions.keys().next().unwrap();
    assert!(models.is_empty() && user_limits.is_empty());
    let tenant = *state.records.tenants.keys().next().unwrap();
    planted(&state, "user_limits", (1..10).collect(), |other, rate| {
        let limit = crate::catalog::command::UserLimit {
            rate: Some(rate),
            tokens: None,
        };
        other
            .user_limits
            .insert(tenant, imbl::OrdMap::unit(String::new(), limit));
    });
    planted(&state, "suspended", flipped(&tenant), |other, one| {
        other.suspended = suspended.update(one);
    });
    planted(&state, "recoveries", (1..10).collect(), |other, number| {
        other.generations.insert(number);
        other
            .skipped
            .insert(crate::catalog::command::Skipped::Nodes, number);
    });
    planted(&state, "models", vec![Arc::default(); 9], |other, one| {
        other.models.insert(version, one);
    });
    planted(&state, "acme", (0..9).collect(), |other, unix| {
        other.acme = acme.clone();
        Arc::make_mut(&mut other.acme).orders.push(unix);
    });
    planted(&state, "settings", flipped(&settings), |other, one| {
        other.settings = one
    });
    planted(&state, "clock", flipped(&clock), |other, one| {
        other.clock = one
    });
}

#[test]
fn removing_a_record_changes_the_state_hash() {
    fn first<K: Ord + Clone, V: Clone>(map: &mut OrdMap<K, V>) {
        *map = map.without_min().1;
    }
    fn first_small<K: Ord + Clone, V: Clone>(map: &mut SortedMap<K, V>) {
        *map = map.clone().into_iter().skip(1).collect();
    }
    let state = varied();
    let changes: [fn(&mut Records); 13] = [
        |records| records.incarnation = None,
        |records| drop(Arc::make_mut(&mut records.dated).pop_front()),
        |records| first(&mut records.parties),
        |records| first(&mut records.tenants),
        |records| first(&mut records.keys),
        |records| first(&mut records.functions),
        |records| first(&mut records.versions),
        |records| first_small(&mut records.regions),
        |records| first_small(&mut records.nodes),
        |records| drop(Arc::make_mut(&mut records.audit).pop_front()),
        |records| first(&mut records.tenant_limits),
        |records| first(&mut records.weights),
        |records| records.shares = ByOwner::default(),
    ];
    for (number, change) in changes.iter().enumerate() {
        let mut other = state.clone();
        change(&mut other.records);
        assert_ne!(other.digest(), state.digest(), "change {number}");
    }
}

#[test]
fn the_state_hash_survives_a_snapshot() {
    let state = varied();
    let copy = reborn(&state);
    assert_eq!(copy.digest(), state.digest());
    copy.check().unwrap();
}
