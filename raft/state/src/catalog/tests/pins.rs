//! Golden tests that pin the encoding of the catalog's commands, replies and snapshots.
//!
//! Append variants, never insert them, and add each new one here.

use crate::catalog::Catalog;
use crate::catalog::command::UserLimitChange;
use crate::catalog::command::*;
use crate::catalog::recovery::next_generation;
use crate::codec::{self, Role as Kind};
use crate::format::{ACCESS_FORMAT, LIMITS_FORMAT, ROUTES_FORMAT, SETTINGS_FORMAT, SHARES_FORMAT};
use crate::golden::{GOLDEN, check_variants};
use crate::machine::{Clock, Machine};
use crate::member::{Survive, TimingProfile};
use pontoon_proto::id::{
    FunctionId, GroupId, KeyId, NodeBoot, NodeId, RegionId, TenantId, VersionId,
};
use uuid::Uuid;

pub(super) const fn id(number: u128) -> Uuid {
    Uuid::from_u128(number)
}

fn actor() -> String {
    "key 42".into()
}

fn node() -> Node {
    Node {
        at: NodeBoot {
            node: NodeId(1),
            boot: 2,
        },
        name: "us-east-1".into(),
        region: RegionId(1),
        client: "10.0.0.1:8001".into(),
        worker: "10.0.0.1:8002".into(),
        peer: "10.0.0.1:8003".into(),
        admin: "10.0.0.1:8004".into(),
        ops: "10.0.0.1:8005".into(),
        data_dir_id: [9; 16],
        data_epoch: 1,
        format: 1,
        status: NodeStatus::Dead,
    }
}

fn key(number: u128, kind: KeyKind) -> Command {
    Command::CreateKey(Key {
        subject: "somebody".into(),
        expires_unix: Some(1_900_000_000),
        ..Key::new(KeyId(id(number)), kind, [number as u8; 32], actor())
    })
}

pub(super) fn kinds() -> [KeyKind; 3] {
    [
        KeyKind::Client {
            tenant: TenantId(id(1)),
            functions: vec![FunctionId(id(3))],
        },
        KeyKind::Worker {
            tenant: TenantId(id(1)),
            version: VersionId(id(4)),
        },
        KeyKind::Admin(Role::Operator),
    ]
}

fn region() -> Region {
    let voter = FirstVoter {
        node: NodeId(1),
        data_epoch: 2,
    };
    Region {
        nearest: vec![RegionId(2)],
        ..Region::new(RegionId(1), "us-east", Survive::Zone, vec![voter])
    }
}

fn commands() -> Vec<Command> {
    let node_id = NodeId(1);
    let region_id = RegionId(1);
    vec![
        Command::CreateTenant(Tenant {
            id: TenantId(id(1)),
            name: "acme".into(),
            actor: actor(),
        }),
        key(2, kinds()[0].clone()),
        Command::RevokeKey {
            id: KeyId(id(2)),
            actor: actor(),
        },
        Command::CreateFunction(Function {
            id: FunctionId(id(3)),
            tenant: TenantId(id(1)),
            name: "resnet".into(),
            actor: actor(),
        }),
        Command::CreateVersion(Version {
            state: VersionState::Inactive,
            pin: Pin::Never,
            ..Version::new(VersionId(id(4)), FunctionId(id(3)), actor())
        }),
        Command::SetVersionState {
            id: VersionId(id(4)),
            state: VersionState::Active,
            actor: actor(),
        },
        Command::AddRegion(region()),
        Command::PutNode(node()),
        Command::Tick,
        Command::AdmitNode(Admission {
            data_dir_id: [9; 16],
            initial_member: Some(node_id),
            initial_member_count: 3,
            region: "us-east".into(),
            survive: Survive::Zone,
            node: node(),
        }),
        Command::MarkNode {
            node: node_id,
            dead: true,
        },
        Command::RemoveNode {
            node: node_id,
            actor: actor(),
        },
        Command::SetSurvive {
            region: region_id,
            survive: Survive::Region,
            actor: actor(),
        },
        Command::SetPace {
            group: GroupId::Region(region_id),
            profile: TimingProfile::Lan,
        },
        Command::SetNearest {
            region: region_id,
            nearest: vec![RegionId(3), RegionId(2)],
        },
        Command::RecoverRegion {
            region: region_id,
            generation: 2,
            seed: node_id,
            actor: actor(),
        },
        Command::RemoveRegion {
            region: region_id,
            actor: actor(),
        },
        Command::SetAutopilot {
            on: false,
            actor: actor(),
        },
        Command::RaiseFormat { format: 2 },
        Command::Note {
            what: "node 1 votes in region 1".into(),
        },
        Command::SetLimit {
            of: Limited::Version(VersionId(id(4))),
            change: LimitChange {
                sessions: Some(100),
                per_1000s: Some(2_500),
                burst: None,
            },
            actor: actor(),
        },
        Command::SetWeights {
            function: FunctionId(id(3)),
            weights: vec![(VersionId(id(4)), 95)],
            actor: actor(),
        },
        Command::SetSpill {
            version: VersionId(id(4)),
            region_policy: RegionPolicy::Only(vec![RegionId(1)]),
            actor: actor(),
        },
        Command::Record {
            what: "drain of node n1".into(),
            actor: actor(),
        },
        Command::SetShare {
            function: FunctionId(id(3)),
            tenant: TenantId(id(5)),
            shared: true,
            actor: actor(),
        },
        Command::Set {
            setting: Setting::Protect(VersionId(id(4))),
            value: 5_000,
            actor: actor(),
        },
        Command::All(vec![
            Command::Tick,
            Command::Note {
                what: "something".into(),
            },
        ]),
        Command::Recover(Recovery {
            generation: next_generation([1], node_id),
            held: HighestNumbers {
                node: 7,
                data_epoch: 2,
                region: 3,
            },
            actor: actor(),
        }),
        Command::SetStateless {
            version: VersionId(id(4)),
            affinity: "x-user".into(),
            actor: actor(),
        },
        Command::By {
            origin: Origin {
                unix_ms: 1_800_000_000_000,
                action: "CreateKey".into(),
                target: "somebody".into(),
                role: Some(Role::Admin),
                subject: "ada".into(),
                address: "10.0.0.9:50000".into(),
            },
            command: Box::new(key(20, kinds()[0].clone())),
        },
        Command::KeyTimes(vec![(
            KeyId(id(20)),
            KeyTimes {
                created: 1_700_000_000,
                used: 1_800_003_600,
            },
        )]),
        Command::Rename {
            entity: Entity::Function(FunctionId(id(3))),
            name: "resnet50".into(),
            actor: actor(),
        },
        Command::Delete {
            entity: Entity::Version(VersionId(id(4))),
            actor: actor(),
        },
        Command::SetTrust {
            party: issuer(),
            tenant: TenantId(id(1)),
            trusted: true,
            actor: actor(),
        },
        Command::SetTrustRules {
            party: issuer(),
            restrictions: Some(Restrictions {
                subjects: vec!["repo:acme/*".into()],
                claims: vec![("scope".into(), "invoke".into())],
                functions: vec![FunctionId(id(3))],
            }),
            keys: Some(SigningKeys::Jwks(r#"{"keys":[]}"#.into())),
            actor: actor(),
        },
        Command::SetIncarnation(Incarnation {
            id: [7; 16],
            unix_ms: 1_800_000_000_000,
        }),
        Command::SetInterface {
            version: VersionId(id(4)),
            interface: Interface {
                api: Some(Api::Openai),
                session_header: Some("mcp-session-id".into()),
                session_key: Some(SessionKey::Query("room".into())),
            },
            actor: actor(),
        },
        Command::SetAlias {
            function: FunctionId(id(3)),
            alias: "org/model:7b".into(),
            present: true,
            actor: actor(),
        },
        Command::LockNames {
            function: FunctionId(id(3)),
            unix_ms: 1_800_000_000_000,
        },
        Command::UnlockNames {
            function: FunctionId(id(3)),
            epoch: 7,
        },
        Command::SetTokenSecret {
            secret: TokenSecret([8; 32]),
            rotated_by: Some(actor()),
        },
        Command::ChangePolicy {
            version: VersionId(id(4)),
            change: PolicyChange {
                slots: Some(8),
                wait_ms: Some(1_000),
                ..PolicyChange::default()
            },
            actor: actor(),
        },
        Command::MoveNames {
            function: FunctionId(id(3)),
            retired: Some(7),
            region: RegionId(2),
            unix_ms: 1_800_000_000_000,
        },
        Command::SetModels {
            version: VersionId(id(4)),
            only: vec!["a".to_owned()],
            actor: actor(),
        },
        Command::ListModels {
            version: VersionId(id(4)),
            worker: pontoon_proto::id::WorkerId(id(8)),
            list: Some(
                [crate::catalog::Model {
                    id: "a".to_owned(),
                    entry: r#"{"id":"a"}"#.to_owned(),
                }]
                .into(),
            ),
            gone: vec![pontoon_proto::id::WorkerId(id(9))],
        },
        Command::SetAllow {
            key: KeyId(id(5)),
            rules: vec!["POST /v1/*".to_owned()],
            actor: actor(),
        },
        Command::Acme {
            host: "gw.example.com".to_owned(),
            step: crate::catalog::acme::Step::Issued(crate::catalog::acme::Issued {
                directory: "https://ca.example.com/".to_owned(),
                chain: "chain".to_owned(),
                key: crate::catalog::acme::Private("key".to_owned()),
                not_before: 1,
                not_after: 2,
            }),
        },
        Command::RetireModels {
            version: VersionId(id(4)),
            gone: vec![pontoon_proto::id::WorkerId(id(8))],
            unix: 1_800_000_000,
        },
        Command::ForgetModel {
            version: VersionId(id(4)),
            model: "a".to_owned(),
            actor: actor(),
        },
        Command::SetTrustManage {
            party: issuer(),
            may_manage: true,
            actor: actor(),
        },
        user_limit(TenantId(id(1))),
        user_header(KeyId(id(2))),
    ]
}

fn user_limit(tenant: TenantId) -> Command {
    let change = UserLimitChange {
        rate: Some(Some(60)),
        tokens: Some(None),
    };
    Command::SetUserLimit {
        tenant,
        subject: "bob".to_owned(),
        change,
        actor: actor(),
    }
}

fn user_header(key: KeyId) -> Command {
    Command::SetUserHeader {
        key,
        header: "x-user".to_owned(),
        actor: actor(),
    }
}

fn needs_access_format(command: &Command) -> bool {
    matches!(
        command,
        Command::SetTrustRules { .. }
            | Command::SetIncarnation(_)
            | Command::SetInterface { .. }
            | Command::SetAlias { .. }
            | Command::LockNames { .. }
            | Command::UnlockNames { .. }
            | Command::SetTokenSecret { .. }
            | Command::ChangePolicy { .. }
    )
}

pub(super) fn issuer() -> TrustedParty {
    TrustedParty::Issuer {
        issuer: "https://id.example".into(),
        audience: "calls".into(),
    }
}

fn replies() -> Vec<Reply> {
    vec![
        Reply::Done,
        Reply::Conflict("by another".into()),
        Reply::NotFound("tenant".into()),
        Reply::Invalid("slots".into()),
        Reply::Stale,
        Reply::Admitted {
            node: NodeId(1),
            data_epoch: 2,
        },
        Reply::Refused("not now".into()),
        Reply::Removed("node a was removed".into()),
    ]
}

/// A state with every kind of record of the first format.
fn state() -> Catalog {
    let mut state = Catalog::new();
    let keys = kinds().into_iter().zip(10..);
    let keys = keys.map(|(kind, number)| key(number, kind));
    let lasting = commands().into_iter().filter(|command| {
        let removes = matches!(
            command,
            Command::RemoveNode { .. }
                | Command::RemoveRegion { .. }
                | Command::SetLimit { .. }
                | Command::SetWeights { .. }
                | Command::SetSpill { .. }
                | Command::Record { .. }
                | Command::SetShare { .. }
                | Command::Set { .. }
                | Command::All(_)
                | Command::Recover(_)
                | Command::SetStateless { .. }
                | Command::By { .. }
                | Command::KeyTimes(_)
                | Command::Rename { .. }
                | Command::Delete { .. }
                | Command::SetTrust { .. }
                | Command::MoveNames { .. }
                | Command::SetModels { .. }
                | Command::ListModels { .. }
                | Command::SetAllow { .. }
                | Command::Acme { .. }
                | Command::RetireModels { .. }
                | Command::ForgetModel { .. }
                | Command::SetTrustManage { .. }
                | Command::SetUserLimit { .. }
                | Command::SetUserHeader { .. }
        );
        !removes && !needs_access_format(command)
    });
    for (command, index) in lasting.chain(keys).zip(1..) {
        let now = Clock(index * 100);
        state.apply(index, now, command, &mut Vec::new());
        state.check().unwrap();
    }
    state
}

/// Adds limits to `state`.
fn limited_state() -> Catalog {
    let mut state = state();
    let format = LIMITS_FORMAT;
    let limit = |of| Command::SetLimit {
        of,
        change: LimitChange {
            sessions: Some(10),
            per_1000s: Some(500),
            burst: Some(7),
        },
        actor: actor(),
    };
    let commands = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
        limit(Limited::Tenant(TenantId(id(1)))),
        limit(Limited::Version(VersionId(id(4)))),
    ];
    for (command, index) in commands.into_iter().zip(100..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }
    state.check().unwrap();
    state
}

/// Adds weights and regions to `limited_state`.
fn routed_state() -> Catalog {
    let mut state = limited_state();
    let format = ROUTES_FORMAT;
    let before = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
        Command::SetVersionState {
            id: VersionId(id(4)),
            state: VersionState::Active,
            actor: actor(),
        },
    ];
    let all = commands();
    let routes = all.into_iter().filter(|command| {
        matches!(
            command,
            Command::SetWeights { .. } | Command::SetSpill { .. }
        )
    });
    for (command, index) in before.into_iter().chain(routes).zip(200..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }
    state.check().unwrap();
    state
}

/// Adds a shared function to `routed_state`.
fn shared_state() -> Catalog {
    let mut state = routed_state();
    let format = SHARES_FORMAT;
    let before = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
        Command::CreateTenant(Tenant {
            id: TenantId(id(5)),
            name: "guest".into(),
            actor: actor(),
        }),
    ];
    let shares = commands().into_iter();
    let shares = shares.filter(|command| matches!(command, Command::SetShare { .. }));
    for (command, index) in before.into_iter().chain(shares).zip(300..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }
    state.check().unwrap();
    state
}

/// Adds the records of `SETTINGS_FORMAT` to `shared_state`. Its version predates the `Protect` setting.
fn state_with_settings() -> Catalog {
    let mut state = shared_state();
    let format = SETTINGS_FORMAT;
    let before = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
    ];
    let newer = commands().into_iter().filter(|command| {
        matches!(
            command,
            Command::SetStateless { .. }
                | Command::By { .. }
                | Command::KeyTimes(_)
                | Command::Rename { .. }
                | Command::SetTrust { .. }
        )
    });
    for command in before.into_iter().chain(newer) {
        let index = 400;
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }
    state.check().unwrap();
    state
}

/// `state_with_settings` after a recovery.
fn recovered_state() -> Catalog {
    let mut state = state_with_settings();
    let recovery = commands().into_iter();
    let mut recovery = recovery.filter(|command| matches!(command, Command::Recover(_)));
    let recovery = recovery.next().unwrap();
    let reply = state.apply(500, Clock(50_000), recovery, &mut Vec::new());
    assert_eq!(reply, Reply::Done);
    state.check().unwrap();
    state
}

/// A state of format 7, with one of each record that it adds.
fn state_with_access() -> Catalog {
    let mut state = state_with_settings();
    let format = ACCESS_FORMAT;
    let before = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
        Command::Set {
            setting: Setting::Private(VersionId(id(4))),
            value: 1,
            actor: actor(),
        },
        Command::CreateVersion(Version::new(VersionId(id(40)), FunctionId(id(3)), actor())),
        Command::SetSpill {
            version: VersionId(id(40)),
            region_policy: RegionPolicy::Only(vec![RegionId(1)]),
            actor: actor(),
        },
    ];
    let newer = commands().into_iter().filter(needs_access_format);
    for (command, index) in before.into_iter().chain(newer).zip(600..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }
    state.check().unwrap();
    state
}

/// A state of format 8, with a function that has an epoch.
fn state_with_epoch() -> Catalog {
    let mut state = state_with_access();
    let format = crate::format::ISOLATION_FORMAT;
    let function = Function {
        id: FunctionId(id(30)),
        tenant: TenantId(id(1)),
        name: "recent".into(),
        actor: actor(),
    };
    let commands = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
        Command::CreateFunction(function),
    ];
    for (command, index) in commands.into_iter().zip(700..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done);
    }
    let epochs = [3, 30].map(|function| state.function_epoch(FunctionId(id(function))));
    assert_eq!(epochs, [0, 702]);
    state
}

/// The version of `state_with_models` that has `--models auto`.
pub(super) const VERSION: VersionId = VersionId(id(41));

/// A state of format 9, with a queue timeout and a remembered model.
pub(super) fn state_with_models() -> Catalog {
    let mut state = state_with_epoch();
    let format = crate::format::SCHEDULER_FORMAT;
    let version = VERSION;
    let worker = pontoon_proto::id::WorkerId(id(8));
    let model = crate::catalog::Model {
        id: "a".to_owned(),
        entry: "{}".to_owned(),
    };
    let interface = Interface {
        api: Some(Api::Openai),
        ..Interface::default()
    };
    let commands = [
        Command::PutNode(Node { format, ..node() }),
        Command::RaiseFormat { format },
        Command::CreateVersion(Version::new(version, FunctionId(id(30)), actor())),
        Command::SetStateless {
            version,
            affinity: "x-user".into(),
            actor: actor(),
        },
        Command::SetInterface {
            version,
            interface,
            actor: actor(),
        },
        Command::SetModels {
            version,
            only: Vec::new(),
            actor: actor(),
        },
        Command::Set {
            setting: Setting::Queue(version),
            value: 600_001,
            actor: actor(),
        },
        Command::ListModels {
            version,
            worker,
            list: Some([model].into()),
            gone: Vec::new(),
        },
        Command::RetireModels {
            version,
            gone: vec![worker],
            unix: 50,
        },
    ];
    for (command, index) in commands.into_iter().zip(800..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done, "{index}");
    }
    state
}

/// Adds the parts of format 13 to `state_with_models`.
fn state_with_managing_trust() -> Catalog {
    let mut state = state_with_models();
    let (version, models) = state.versions_with_models().next().unwrap();
    let model = models.remembered().next().unwrap().id.clone();
    let manage = Command::SetTrustManage {
        party: issuer(),
        may_manage: true,
        actor: actor(),
    };
    let forget = Command::ForgetModel {
        version,
        model,
        actor: actor(),
    };
    state.write_format(899, crate::format::SAFE_DEFAULTS_FORMAT);
    let key = state
        .keys()
        .find(|key| matches!(key.kind, KeyKind::Client { .. }) && !key.one_session)
        .unwrap()
        .id;
    let users = [
        user_limit(state.tenants().next().unwrap().id),
        user_header(key),
    ];
    for (command, index) in [manage, forget].into_iter().chain(users).zip(900..) {
        let reply = state.apply(index, Clock(index * 100), command, &mut Vec::new());
        assert_eq!(reply, Reply::Done, "{index}");
    }
    assert_eq!(state.models(version).unwrap().forgotten().count(), 1);
    state
}

#[test]
fn catalog_encoding_matches_the_golden_files() {
    let mut golden = GOLDEN.of("catalog-");
    check_variants(
        &mut golden,
        "command",
        Kind::Command,
        Catalog::KIND,
        &[commands(), super::whole::commands()].concat(),
    );
    check_variants(&mut golden, "reply", Kind::Reply, Catalog::KIND, &replies());
    for (name, state) in [
        ("state", state()),
        ("state-limits", limited_state()),
        ("state-routes", routed_state()),
        ("state-shares", shared_state()),
        ("state-settings", state_with_settings()),
        ("state-recovered", recovered_state()),
        ("state-access", state_with_access()),
        ("state-epoch", state_with_epoch()),
        ("state-models", state_with_models()),
        ("state-managing", state_with_managing_trust()),
        ("state-whole", super::whole::state(14)),
    ] {
        let mut bytes = Vec::new();
        codec::write_state(&state, &mut bytes).unwrap();
        let found = golden.bytes(name, &bytes);
        let found: Catalog = codec::read_state(&found[..]).unwrap();
        found.check().unwrap();
        assert_eq!(found.digest(), state.digest());
        assert!(found.limits().eq(state.limits()));
    }
    golden.end();
}
