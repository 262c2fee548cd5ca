//! Converts records of the catalog and the directories to messages of the admin API.

use super::region_policy::Regions;
use pontoon_proto::admin as pb;
use pontoon_proto::id::{NodeId, RequestId, TenantId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{
    Function, Key, KeyKind, Limit, Limited, NodeStatus, Region, Tenant, Version, VersionState,
};
use pontoon_raft::directory::command::{Credential, DrainReason, EndReason};
use pontoon_raft::directory::{Directory, Session, State, Worker};
use pontoon_raft::machine::Machine as _;
use pontoon_raft::member::{Survive, TimingProfile};
use pontoon_raft::tolerance;

/// A node's name, or its number while the catalog has no name for it.
pub(super) fn node_name(catalog: &Catalog, node: NodeId) -> String {
    catalog
        .node(node)
        .map_or_else(|| format!("node {node}"), |known| known.name.clone())
}

/// Whether a node was removed from the cluster. Its address stays known, but it is not expected to respond.
pub(super) fn is_removed(catalog: &Catalog, node: NodeId) -> bool {
    catalog
        .node(node)
        .is_some_and(|known| known.status == NodeStatus::Removed)
}

pub(super) fn region(catalog: &Catalog, region: &Region) -> pb::Region {
    let nearest = region
        .nearest
        .iter()
        .filter_map(|number| catalog.region(*number));
    let nearest = nearest.filter(|other| !other.is_removed);
    pb::Region {
        name: region.name.clone(),
        number: u32::from(region.number.0),
        survive: match region.survive {
            Survive::Region => "region",
            Survive::Zone => "zone",
        }
        .into(),
        generation: region.generation,
        pace: timing_profile(region.profile).into(),
        nearest: nearest.map(|other| other.name.clone()).collect(),
        gone: region.is_removed,
        problem: if tolerance::lacks_regions(region, catalog) {
            "needs nodes in three regions"
        } else {
            ""
        }
        .into(),
        notes: Vec::new(),
        location: String::new(),
    }
}

pub(super) fn timing_profile(profile: TimingProfile) -> &'static str {
    match profile {
        TimingProfile::Lan => "lan",
        TimingProfile::Wan => "wan",
        TimingProfile::Far => "far",
    }
}

pub(super) fn node_status(status: NodeStatus) -> &'static str {
    match status {
        NodeStatus::Member => "member",
        NodeStatus::Dead => "dead",
        NodeStatus::Removed => "removed",
    }
}

pub(super) fn tenant(catalog: &Catalog, tenant: &Tenant, sessions_now: u64) -> pb::Tenant {
    let bounds = catalog.limit(Limited::Tenant(tenant.id));
    pb::Tenant {
        id: tenant.id.to_string(),
        name: tenant.name.clone(),
        limit: Some(limit(bounds)),
        sessions_now,
        suspended: catalog.suspended(tenant.id),
        user_limits: catalog
            .user_limits(tenant.id)
            .into_iter()
            .flatten()
            .map(|(subject, limit)| pb::UserLimit {
                subject: subject.clone(),
                rate_per_minute: limit.rate,
                tokens_per_day: limit.tokens,
            })
            .collect(),
    }
}

fn limit(limit: Limit) -> pb::Limit {
    pb::Limit {
        sessions_max: limit.sessions,
        rate: limit.rate.map(|rate| rate.per_1000s as f64 / 1000.0),
        burst: limit.rate.map(|rate| rate.burst),
    }
}

/// A key, without its hash.
pub(super) fn key(catalog: &Catalog, key: &Key) -> pb::Key {
    let actor = &*key.actor;
    let creator = actor.strip_prefix("key ");
    let creator = creator.and_then(|id| catalog.key(id.parse().ok()?));
    let creator = creator
        .map(|key| &key.subject)
        .filter(|subject| !subject.is_empty());
    let tenant_name = |id: &TenantId| {
        let tenant = catalog.tenant(*id);
        tenant.map_or_else(String::new, |tenant| tenant.name.clone())
    };
    let mut view = pb::Key {
        created_unix: key.times.created,
        used_unix: key.times.used,
        created_by: creator.map_or(actor, String::as_str).to_owned(),
        id: key.id.to_string(),
        subject: key.subject.clone(),
        expires_unix: key.expires_unix.unwrap_or(0),
        revoked: key.revoked,
        one_session: key.one_session,
        may_mint: key.may_mint,
        user_header: key.user_header.as_deref().unwrap_or_default().to_owned(),
        public: key.public,
        allow: key.allow.clone(),
        manage: matches!(key.kind, KeyKind::Client { .. }) && !key.no_manage,
        keeps_calls: key.revoked && key.aborted_at.is_none(),
        ..pb::Key::default()
    };
    match &key.kind {
        KeyKind::Client { tenant, functions } => {
            view.kind = "client".into();
            view.tenant_id = tenant.to_string();
            view.tenant = tenant_name(tenant);
            view.function_ids = functions.iter().map(ToString::to_string).collect();
        }
        KeyKind::Worker { tenant, version } => {
            view.kind = "worker".into();
            view.tenant_id = tenant.to_string();
            view.tenant = tenant_name(tenant);
            view.version_id = version.to_string();
        }
        KeyKind::Admin(role) => view.kind = role.name().into(),
    }
    view
}

pub(super) fn function(catalog: &Catalog, function: &Function) -> pb::Function {
    let weights = catalog
        .weights(function.id)
        .iter()
        .map(|(version, weight)| pb::Weight {
            version_id: version.to_string(),
            weight: *weight,
        });
    pb::Function {
        id: function.id.to_string(),
        tenant_id: function.tenant.to_string(),
        name: function.name.clone(),
        qualified_name: catalog.qualified_name(function.id),
        tenant: catalog
            .tenant(function.tenant)
            .map(|tenant| tenant.name.clone())
            .unwrap_or_default(),
        weights: weights.collect(),
        aliases: catalog.aliases(function.id).to_vec(),
        shared_with: catalog
            .guests(function.id)
            .map(|guest| guest.to_string())
            .collect(),
    }
}

pub(super) fn version(
    catalog: &Catalog,
    version: &Version,
    sessions_now: u64,
    waiting: u64,
) -> pb::Version {
    let policy = super::version_settings::to_message(version);
    let (spill, regions) = match Regions::of(catalog, version) {
        Regions::Any => ("any", Vec::new()),
        Regions::Home => ("home", Vec::new()),
        Regions::Only(names) => ("only", names),
    };
    pb::Version {
        id: version.id.to_string(),
        function_id: version.function.to_string(),
        policy: Some(policy),
        state: match version.state {
            VersionState::Active => "active",
            VersionState::Inactive => "inactive",
        }
        .into(),
        limit: Some(limit(version.limit)),
        sessions_now,
        weight: catalog.weight(version.function, version.id),
        spill: spill.into(),
        regions,
        waiting,
        name: version.name.as_deref().unwrap_or_default().to_owned(),
        copied_from: String::new(),
        remembered_models: catalog
            .models(version.id)
            .into_iter()
            .flat_map(|models| models.remembered())
            .map(|model| model.id.clone())
            .collect(),
        qualified_function: catalog.qualified_name(version.function),
        function: catalog
            .function(version.function)
            .map(|function| function.name.clone())
            .unwrap_or_default(),
    }
}

pub(super) fn worker(
    catalog: &Catalog,
    region: &str,
    directory: &Directory,
    worker: &Worker,
) -> pb::Worker {
    let attached: Vec<String> = directory
        .attached(worker)
        .map(|at| node_name(catalog, at.node))
        .collect();
    let reasons: Vec<&str> = worker
        .draining
        .iter()
        .map(|one| drain_reason(*one))
        .collect();
    let contact = directory.contact(worker.id);
    let host = worker.host.as_deref().cloned().unwrap_or_default();
    let models = catalog
        .models(worker.version)
        .and_then(|models| models.list(worker.id)?.as_deref())
        .unwrap_or_default();
    pb::Worker {
        version: catalog
            .version_name(worker.version)
            .unwrap_or_default()
            .to_owned(),
        users: Vec::new(),
        models: models.iter().map(|model| model.id.clone()).collect(),
        round_trip_ms: contact.map(|contact| (contact.round_trip_us as f64 / 100.0).round() / 10.0),
        resumed_tunnels: contact.map_or(0, |contact| contact.resumed_tunnels),
        id: worker.id.to_string(),
        name: worker.name.to_string(),
        region: region.into(),
        function_id: worker.function.to_string(),
        version_id: worker.version.to_string(),
        slots: worker.slots,
        slots_used: directory.slots_used(worker.id),
        state: if attached.is_empty() {
            "unreachable".into()
        } else if reasons.is_empty() && directory.spare_after(worker.id).is_some() {
            "spare".into()
        } else if reasons.is_empty() {
            "ready".into()
        } else {
            format!("draining ({})", reasons.join(", "))
        },
        attached_at: attached,
        problem: String::new(),
        host: host.name,
        source_address: host.address,
        sidecar_version: host.build,
        qualified_function: catalog.qualified_name(worker.function),
        function: catalog
            .function(worker.function)
            .map(|function| function.name.clone())
            .unwrap_or_default(),
        key_id: directory
            .worker_key(worker.id)
            .map(|key| key.to_string())
            .unwrap_or_default(),
    }
}

pub(super) fn session(
    catalog: &Catalog,
    region: &str,
    directory: &Directory,
    session: &Session,
) -> pb::Session {
    let binding = session.binding();
    let state = match &session.state {
        State::Queued(_) | State::Next(..) => "queued",
        _ if directory.dormant_worker_of(session.id).is_some() => "dormant",
        // A session whose entry nodes are all lost is held, regardless of its stored state.
        _ if directory.hold(session).is_some() => "held",
        _ => "bound",
    };
    let credential = directory.credential(session.id);
    let worker = binding.and_then(|binding| directory.worker_or_dormant(binding.worker));
    let name = worker.map_or("", |worker| &worker.name);
    let host = worker
        .and_then(|worker| worker.host.as_ref())
        .map_or("", |host| &host.name);
    let since = |at| directory.clock().since(at).as_millis() as u64;
    let age = (session.opened_unix > 0)
        .then(|| pontoon_net::clock::unix_seconds().saturating_sub(session.opened_unix) * 1_000);
    let idle_ms = directory
        .hold(session)
        .map_or(0, |hold| since(hold.since).max(1));
    pb::Session {
        function: catalog
            .function(session.function)
            .map(|function| function.name.clone())
            .unwrap_or_default(),
        qualified_function: catalog.qualified_name(session.function),
        version: catalog
            .version_name(session.version)
            .unwrap_or_default()
            .to_owned(),
        machine: machine_name(name, host).to_owned(),
        worker: name.to_owned(),
        worker_host: host.to_owned(),
        age_ms: age.unwrap_or_else(|| since(session.opened)).max(idle_ms),
        idle_ms,
        subject: credential
            .map_or("", |credential| subject(catalog, credential))
            .to_owned(),
        key_id: credential
            .and_then(|credential| credential.key)
            .map_or_else(String::new, |key| key.to_string()),
        request_id: session.id.to_string(),
        region: region.into(),
        tenant_id: session.tenant.to_string(),
        function_id: session.function.to_string(),
        version_id: session.version.to_string(),
        worker_id: binding.map_or_else(String::new, |binding| binding.worker.to_string()),
        slot: binding.map_or(0, |binding| binding.slot),
        binding_index: binding.map_or(0, |binding| binding.index),
        state: state.into(),
        entered_at: directory
            .entered(session)
            .map(|at| node_name(catalog, at.node))
            .collect(),
        window_ms: session.window_ms,
        name: directory
            .name_of(session.id)
            .map(|name| name.text.clone())
            .unwrap_or_default(),
    }
}

/// The name of a session's user; empty if the directory doesn't have its credential.
pub(super) fn user(catalog: &Catalog, directory: &Directory, id: RequestId) -> String {
    let credential = directory.credential(id);
    credential
        .map(|one| pontoon_auth::user_name(subject(catalog, one), one.key))
        .unwrap_or_default()
}

/// The subject of a session's credential.
pub(super) fn subject<'a>(catalog: &'a Catalog, credential: &'a Credential) -> &'a str {
    let of_key = || Some(&*catalog.key(credential.key?)?.subject);
    credential
        .subject
        .as_deref()
        .or_else(of_key)
        .unwrap_or_default()
}

/// A worker's name, and the phrase that names its host.
pub(super) fn machine(directory: &Directory, worker: &Worker) -> (String, String) {
    let name = Some(worker.name.to_string()).filter(|name| !name.is_empty());
    let host = directory
        .sidecar_host(worker.id)
        .filter(|host| !host.name.is_empty());
    (
        name.unwrap_or_else(|| worker.id.to_string()),
        host.map_or_else(String::new, |host| format!(" on {}", host.name)),
    )
}

/// A worker's name, or its host if that name is only the default, which is the worker's address.
pub(crate) fn machine_name<'a>(worker: &'a str, host: &'a str) -> &'a str {
    if worker.contains(':') && !host.is_empty() {
        host
    } else {
        worker
    }
}

/// An id in a peer's message as text; empty if there is none.
pub(super) fn id_text(bytes: &[u8]) -> String {
    uuid::Uuid::from_slice(bytes).map_or_else(|_| String::new(), |id| id.to_string())
}

/// The message for a session that ended less than a minute ago, of which only the reason is known.
pub(super) fn ended_session(region: &str, id: RequestId, reason: EndReason) -> pb::Session {
    pb::Session {
        request_id: id.to_string(),
        region: region.into(),
        state: format!("ended ({})", reason.texts().state),
        ..pb::Session::default()
    }
}

fn drain_reason(reason: DrainReason) -> &'static str {
    match reason {
        DrainReason::Health => "health",
        DrainReason::Sidecar | DrainReason::Restart | DrainReason::Spent => "sidecar",
        DrainReason::Operator => "operator",
        DrainReason::NoLink => "no link",
        DrainReason::Key => "key",
        DrainReason::Dormant => "dormant",
    }
}
