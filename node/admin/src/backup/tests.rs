//! Tests of exports and imports between in-memory catalogs.

use super::file::{Export, Unusable};
use super::plan::Plan;
use pontoon_proto::format::FORMAT;
use pontoon_proto::id::{FunctionId, KeyId, NodeId, RegionId, TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Command, Entity, FirstVoter, Function, Key, KeyKind, KeyTimes, LimitChange, Limited, Region,
    RegionPolicy, Reply, Restrictions, Role, Setting, SigningKeys, Tenant, TrustedParty, Version,
    VersionState,
};
use pontoon_raft::codec;
use pontoon_raft::machine::{Clock, Machine as _};
use pontoon_raft::member::Survive;
use uuid::Uuid;

/// An export in the first format. Later builds read it, too.
const FIRST: &str = include_str!("format-1.json");

const ACME: TenantId = TenantId(Uuid::from_u128(1));
const GUEST: TenantId = TenantId(Uuid::from_u128(2));
const SUM: FunctionId = FunctionId(Uuid::from_u128(11));
const PLAIN: FunctionId = FunctionId(Uuid::from_u128(12));
const OLD: VersionId = VersionId(Uuid::from_u128(21));
const NEW: VersionId = VersionId(Uuid::from_u128(22));
const SPARE: VersionId = VersionId(Uuid::from_u128(23));

fn key_id(number: u128) -> KeyId {
    KeyId(Uuid::from_u128(number))
}

#[track_caller]
fn say(catalog: &mut Catalog, command: Command) {
    let said = format!("{command:?}");
    let reply = catalog.apply(1, Clock(0), command, &mut Vec::new());
    assert_eq!(reply, Reply::Done, "{said}");
    assert_eq!(catalog.check(), Ok(()), "{said}");
}

/// A cluster that has only these regions.
fn empty(regions: &[&str]) -> Catalog {
    let mut catalog = Catalog::new();
    for (number, name) in (1..).zip(regions) {
        let voter = FirstVoter {
            node: NodeId(1),
            data_epoch: 1,
        };
        let region = Region::new(RegionId(number), name, Survive::Region, vec![voter]);
        say(&mut catalog, Command::AddRegion(region));
    }
    say(&mut catalog, Command::RaiseFormat { format: FORMAT });
    catalog
}

fn by(text: &str) -> String {
    text.to_owned()
}

fn key(number: u128, kind: KeyKind) -> Key {
    Key {
        subject: format!("holder {number}"),
        ..Key::new(key_id(number), kind, [number as u8; 32], by("a"))
    }
}

/// A catalog with every kind of record, including some that could not be created again in the same order.
fn full() -> Catalog {
    let mut catalog = empty(&["us", "eu"]);
    let tenant = |id, name: &str| {
        Command::CreateTenant(Tenant {
            id,
            name: name.into(),
            actor: by("a"),
        })
    };
    let function = |id, name: &str| {
        Command::CreateFunction(Function {
            id,
            tenant: ACME,
            name: name.into(),
            actor: by("a"),
        })
    };
    let version = |id, function| {
        Command::CreateVersion(Version {
            slots: 4,
            ..Version::new(id, function, by("a"))
        })
    };
    let limit = |of, sessions| Command::SetLimit {
        of,
        change: LimitChange {
            sessions: Some(sessions),
            per_1000s: Some(2_500),
            burst: None,
        },
        actor: by("a"),
    };
    let share = |shared| Command::SetShare {
        function: SUM,
        tenant: GUEST,
        shared,
        actor: by("a"),
    };
    let set = |setting, value| Command::Set {
        setting,
        value,
        actor: by("a"),
    };
    let client = |tenant, functions| KeyKind::Client { tenant, functions };
    let worker = KeyKind::Worker {
        tenant: ACME,
        version: OLD,
    };
    for command in [
        tenant(ACME, "acme \"é\""),
        tenant(GUEST, "guest"),
        limit(Limited::Tenant(ACME), 10),
        function(SUM, "sum"),
        function(PLAIN, "plain"),
        version(OLD, SUM),
        version(NEW, SUM),
        version(SPARE, PLAIN),
        limit(Limited::Version(NEW), 3),
        set(Setting::Protect(NEW), 5_000),
        Command::SetSpill {
            version: OLD,
            region_policy: RegionPolicy::Only(vec![RegionId(2), RegionId(1)]),
            actor: by("a"),
        },
        Command::SetSpill {
            version: SPARE,
            region_policy: RegionPolicy::Home,
            actor: by("a"),
        },
        Command::SetWeights {
            function: SUM,
            weights: vec![(NEW, 5), (OLD, 0)],
            actor: by("a"),
        },
        share(true),
        Command::CreateKey(key(31, client(ACME, vec![]))),
        Command::CreateKey(key(32, client(GUEST, vec![SUM]))),
        Command::CreateKey(key(33, worker)),
        Command::CreateKey(key(34, KeyKind::Admin(Role::Operator))),
        Command::CreateKey(Key {
            expires_unix: Some(1_800_000_000),
            ..key(35, client(ACME, vec![PLAIN]))
        }),
        set(Setting::OneSession(key_id(31)), 1),
        // The key still names the function, and the weights still name the version.
        share(false),
        Command::SetVersionState {
            id: NEW,
            state: VersionState::Inactive,
            actor: by("a"),
        },
        revoke(35),
    ] {
        say(&mut catalog, command);
    }
    catalog
}

fn revoke(number: u128) -> Command {
    Command::RevokeKey {
        id: key_id(number),
        actor: by("a"),
    }
}

fn exported(catalog: &Catalog) -> Export {
    let cluster = "0f1e".to_owned();
    let time = "2026-12-20T23:45:00Z".to_owned();
    Export::of(catalog, cluster, time, false)
}

/// Imports an export that has no conflicts. Returns the number of steps.
#[track_caller]
fn import(catalog: &mut Catalog, export: &Export) -> usize {
    let plan = Plan::new(catalog, export, "b");
    assert_eq!(plan.conflicts, Vec::<String>::new());
    let steps = plan.steps.len();
    for step in plan.steps {
        say(catalog, Command::All(step.clone()));
    }
    steps
}

#[test]
fn import_copies_everything_and_is_idempotent() {
    let mut all = full();
    let stateless = Command::SetStateless {
        version: SPARE,
        affinity: "x-user".to_owned(),
        actor: by("a"),
    };
    say(&mut all, stateless);
    let suspended = Command::Set {
        setting: Setting::Suspended(GUEST),
        value: 1,
        actor: by("a"),
    };
    say(&mut all, suspended);
    let times = KeyTimes {
        created: 1_700_000_000,
        used: 0,
    };
    say(&mut all, Command::KeyTimes(vec![(key_id(31), times)]));
    for party in [
        TrustedParty::Issuer {
            issuer: by("https://id"),
            audience: by("calls"),
        },
        TrustedParty::Account(by("nca-1")),
    ] {
        let trust = Command::SetTrust {
            party,
            tenant: ACME,
            trusted: true,
            actor: by("a"),
        };
        say(&mut all, trust);
    }
    let export = exported(&all);
    let text = export.write().unwrap();
    assert_eq!(Export::read(text.as_bytes()).unwrap(), export);
    // Its regions have other numbers.
    let mut other = empty(&["asia", "eu", "us"]);
    assert_eq!(import(&mut other, &export), 1);
    assert_eq!(exported(&other), export);
    assert_eq!(import(&mut other, &export), 0);
    let audit = other.audit().last().unwrap();
    assert_eq!(audit.actor, "b");
    assert!(audit.what.contains("0f1e"), "{}", audit.what);
}

fn exported_in_format_1() -> Export {
    let mut export = exported(&full());
    export.format = 1;
    export
}

#[test]
fn export_format_1_is_read_and_its_records_are_written_unchanged() {
    // The second line has the format, and the last but one the checksum.
    let records = |text: &str| {
        let lines = Vec::from_iter(text.lines().map(str::to_owned));
        lines[2..lines.len() - 2].to_vec()
    };
    assert_eq!(records(&exported(&full()).write().unwrap()), records(FIRST));
    assert_eq!(
        Export::read(FIRST.as_bytes()).unwrap(),
        exported_in_format_1()
    );
}

#[test]
fn export_is_read_as_windows_programs_save_it() {
    let crlf = FIRST.replace('\n', "\r\n");
    let marked = format!("\u{feff}{crlf}");
    let utf16 = Vec::from_iter(marked.encode_utf16().flat_map(u16::to_le_bytes));
    for file in [crlf.as_bytes(), marked.as_bytes(), &utf16] {
        Export::check_start(file).unwrap();
        assert_eq!(Export::read(file).unwrap(), exported_in_format_1());
    }
    assert!(Export::read(&utf16[..utf16.len() - 1]).is_err());
}

#[test]
fn truncated_or_modified_files_are_rejected() {
    let whole = FIRST.trim_end().as_bytes();
    assert!(Export::read(whole).is_ok());
    for end in 0..whole.len() {
        let refused = Export::read(&whole[..end]).unwrap_err();
        let cut = matches!(refused, Unusable::Truncated | Unusable::Foreign);
        assert!(cut, "{end}: {refused}");
    }
    for at in 0..whole.len() {
        let mut changed = whole.to_vec();
        changed[at] ^= 1;
        assert!(Export::read(&changed).is_err(), "{at}");
    }
    let refused = |text: &str| Export::read(text.as_bytes()).unwrap_err();
    assert!(matches!(refused("{}"), Unusable::Foreign));
    let newer = FIRST.replacen("export\": 1,", "export\": 99,", 1);
    assert!(matches!(refused(&newer), Unusable::Newer(99)));
    let edited = FIRST.replacen("guest", "owner", 1);
    assert!(matches!(refused(&edited), Unusable::Edited));
}

#[test]
fn a_key_that_was_revoked_anywhere_is_revoked() {
    let mut old = full();
    let before = exported(&old);
    let mut other = empty(&["us", "eu"]);
    import(&mut other, &before);
    say(&mut other, revoke(31));
    assert_eq!(import(&mut other, &before), 0);
    assert!(other.key(key_id(31)).unwrap().revoked);
    // A later revocation in the source cluster is imported too.
    say(&mut old, revoke(33));
    assert_eq!(import(&mut other, &exported(&old)), 1);
    assert_eq!(import(&mut other, &before), 0);
    for number in [31, 33, 35] {
        assert!(other.key(key_id(number)).unwrap().revoked, "{number}");
    }
}

#[test]
fn a_revoked_key_whose_function_was_deleted_still_revokes_it_elsewhere() {
    let mut old = full();
    let mut other = empty(&["us", "eu"]);
    import(&mut other, &exported(&old));
    for entity in [Entity::Version(SPARE), Entity::Function(PLAIN)] {
        let actor = by("a");
        say(&mut old, Command::Delete { entity, actor });
    }
    // Key 35 was limited to that function.
    let export = exported(&old);
    assert!(export.keys.iter().any(|key| key.id == key_id(35)));
    assert_eq!(import(&mut other, &export), 0);
    import(&mut empty(&["us", "eu"]), &export);
}

/// Asserts that there is exactly one conflict, and returns it.
#[track_caller]
fn conflict(catalog: &Catalog, export: &Export) -> String {
    let conflicts = Plan::new(catalog, export, "b").conflicts;
    assert_eq!(conflicts.len(), 1, "{conflicts:#?}");
    conflicts.concat()
}

#[test]
fn a_conflict_is_reported_once_with_its_remedy() {
    let export = exported(&full());
    let mut other = empty(&["us", "eu"]);
    say(
        &mut other,
        Command::CreateTenant(Tenant {
            id: TenantId(Uuid::from_u128(7)),
            name: "guest".into(),
            actor: by("b"),
        }),
    );
    // The tenant's key causes no second conflict.
    let said = conflict(&other, &export);
    assert!(
        said.contains("name is taken") && said.contains("pontoon tenant rename"),
        "{said}"
    );

    let mut other = empty(&["us", "eu"]);
    import(&mut other, &export);
    say(
        &mut other,
        Command::SetVersionState {
            id: OLD,
            state: VersionState::Inactive,
            actor: by("b"),
        },
    );
    let said = conflict(&other, &export);
    assert!(said.contains("\"inactive\" here and \"active\""), "{said}");
    assert!(said.contains("`pontoon version set`"), "{said}");
}

#[test]
fn a_missing_region_is_a_conflict_until_it_is_mapped() {
    let mut export = exported(&full());
    let mut other = empty(&["us", "asia"]);
    let said = conflict(&other, &export);
    assert!(said.contains("--region eu=NAME"), "{said}");
    assert!(said.contains("us, asia"), "{said}");
    export.rename_regions(|name| (name == "eu").then(|| "asia".to_owned()));
    import(&mut other, &export);
    let regions = vec![RegionId(2), RegionId(1)];
    assert_eq!(*other.region_policy(OLD), RegionPolicy::Only(regions));
    export.rename_regions(|_| Some("us".to_owned()));
    let mut other = empty(&["us"]);
    import(&mut other, &export);
    assert_eq!(
        *other.region_policy(OLD),
        RegionPolicy::Only(vec![RegionId(1)])
    );
}

#[test]
fn a_large_import_is_split_into_steps_and_can_be_resumed() {
    let mut export = exported(&full());
    let one = export.keys[0].clone();
    export.keys.extend((0..10_000_u128).map(|number| {
        let mut key = one.clone();
        key.id = key_id(1_000 + number);
        key.sha256.0[..16].copy_from_slice(&number.to_be_bytes());
        key
    }));
    let mut other = empty(&["us", "eu"]);
    let steps = Plan::new(&other, &export, "b").steps;
    assert!(steps.len() >= 40, "{}", steps.len());
    for step in steps.into_iter().take(10) {
        assert!(codec::encode(&step).unwrap().len() < 256 << 10);
        for _ in 0..2 {
            let reply = other.apply(1, Clock(0), Command::All(step.clone()), &mut Vec::new());
            assert_eq!(reply, Reply::Done);
        }
    }
    // The import is interrupted here, and restarted.
    let rest = Plan::new(&other, &export, "b");
    assert!(rest.conflicts.is_empty() && rest.steps.len() >= 30);
    for step in rest.steps {
        other.apply(1, Clock(0), Command::All(step), &mut Vec::new());
    }
    assert_eq!(exported(&other).keys.len(), export.keys.len());
    assert!(Plan::new(&other, &export, "b").steps.is_empty());
}

fn issuer() -> TrustedParty {
    TrustedParty::Issuer {
        issuer: by("https://id"),
        audience: by("calls"),
    }
}

/// [`full`] with an unrestricted trust.
fn trusting() -> Catalog {
    let mut catalog = full();
    let trust = Command::SetTrust {
        party: issuer(),
        tenant: ACME,
        trusted: true,
        actor: by("a"),
    };
    say(&mut catalog, trust);
    catalog
}

fn restrict() -> Command {
    Command::SetTrustRules {
        party: issuer(),
        restrictions: Some(Restrictions {
            subjects: vec![by("repo:acme/*")],
            claims: vec![(by("scope"), by("invoke"))],
            functions: vec![PLAIN],
        }),
        keys: Some(SigningKeys::Jwks(r#"{"keys":[]}"#.into())),
        actor: by("a"),
    }
}

fn make_private() -> Command {
    Command::Set {
        setting: Setting::Private(OLD),
        value: 1,
        actor: by("a"),
    }
}

#[test]
fn c_key_6_and_c_rsm_9_restrictions_survive_export_and_import() {
    let mut source = trusting();
    say(&mut source, restrict());
    say(&mut source, make_private());
    let text = exported(&source).write().unwrap();
    let export = Export::read(text.as_bytes()).unwrap();
    let mut target = empty(&["us", "eu"]);
    import(&mut target, &export);
    assert_eq!(target.trust(&issuer()), source.trust(&issuer()));
    assert!(target.version(OLD).unwrap().private && !target.version(NEW).unwrap().private);
    assert_eq!(import(&mut target, &export), 0);
}

#[test]
fn an_import_conflicts_if_only_one_side_has_restrictions() {
    for (command, field) in [(restrict(), "trust_rules"), (make_private(), "private")] {
        let open = trusting();
        let mut restricted = trusting();
        say(&mut restricted, command);
        for (target, source) in [(&open, &restricted), (&restricted, &open)] {
            let conflict = conflict(target, &exported(source));
            assert!(conflict.contains(field), "{conflict}");
        }
    }
}

#[test]
fn a_grace_period_survives_export_and_import() {
    for value in [9_000, 60_000] {
        let mut source = trusting();
        let setting = Setting::Grace(OLD);
        let actor = by("a");
        say(
            &mut source,
            Command::Set {
                setting,
                value,
                actor,
            },
        );
        let text = exported(&source).write().unwrap();
        let mut target = empty(&["us", "eu"]);
        import(&mut target, &Export::read(text.as_bytes()).unwrap());
        assert_eq!(target.grace(OLD).as_millis(), u128::from(value));
    }
}
