//! The warnings about settings, such as those on which nodes disagree, merged with the warnings that the nodes report.

use super::Facts;
use super::probes::{self, Reporter};
use super::trusts;
use pontoon_findings::Kind;
use pontoon_proto::admin as pb;
use pontoon_proto::format::FORMAT;
use pontoon_proto::peer::NodeState;
use pontoon_raft::catalog::command::{Node, VersionState};
use pontoon_raft::catalog::{Catalog, Claim, base_name};
use pontoon_raft::directory::command::DrainReason;
use pontoon_raft::tolerance;
use pontoon_schema::node_config::{AGREED_SETTINGS, CLUSTER_HOST, DNS_SETTINGS, host_of};
use std::collections::{BTreeMap, BTreeSet};

impl Facts {
    /// The warnings of all nodes that respond, of trusts, of settings, and of workers' keys.
    pub(super) fn setting_warnings(&self) -> Vec<pb::Warning> {
        let catalog = &self.catalog;
        let states = catalog
            .members()
            .filter_map(|node| Some((&*node.name, self.states.get(&node.at.node)?)));
        let states: Vec<_> = states.collect();
        let disagreements = disagreements(&states);
        let hold = unattended_hold(catalog, &states);
        let shared_name = advertised_cluster_host(catalog, &states);
        let reporters = states
            .iter()
            .filter_map(|(name, state)| Some(Reporter::new(catalog.node_by_name(name)?, state)));
        let of_reports = probes::compare(&Vec::from_iter(reporters));
        // All nodes report the same failed orders.
        let mut seen = BTreeSet::new();
        let of_nodes = states
            .into_iter()
            .flat_map(|(node, state)| {
                state
                    .warnings
                    .iter()
                    .cloned()
                    .map(move |warning| (node, warning))
            })
            .filter(move |(_, warning)| seen.insert(warning.what.clone()))
            .map(|(node, warning)| pb::Warning {
                function_id: String::new(),
                model: String::new(),
                what: warning.what,
                cure: warning.cure,
                is_problem: warning.is_problem,
                affects_calls: matches!(
                    Kind::named(&warning.kind),
                    Kind::FailedCalls | Kind::SomeFailures | Kind::EarlierFailures
                ),
                kind: warning.kind,
                subject: if warning.subject.is_empty() {
                    node.to_owned()
                } else {
                    warning.subject
                },
            });
        let of_trusts = catalog
            .trusts()
            .filter_map(|trust| trusts::warning(catalog, trust));
        let mut warnings = Vec::from_iter(of_nodes.chain(disagreements).chain(of_trusts));
        warnings.extend(hold);
        warnings.extend(shared_name);
        warnings.extend(of_reports);
        warnings.extend(too_few_regions(catalog));
        warnings.extend(model_conflicts(catalog));
        for directory in &self.calls.directories {
            let drained = directory
                .workers()
                .filter(|worker| worker.draining.contains(&DrainReason::Key));
            warnings.extend(drained.map(|worker| {
                pb::Warning {
                    what: format!(
                        "worker {} is draining, because its key is revoked or expired",
                        worker.id
                    ),
                    cure: "give its sidecar a valid key, or remove it with `pontoon worker evict`"
                        .to_owned(),
                    kind: Kind::Expiry.into(),
                    subject: worker.id.to_string(),
                    ..Default::default()
                }
            }));
        }
        warnings.sort_by_key(|warning| !warning.affects_calls);
        warnings
    }
}

/// One warning for each set of a tenant's functions whose workers list the same model (C-MOD-5).
fn model_conflicts(catalog: &Catalog) -> Vec<pb::Warning> {
    let mut claims: BTreeMap<_, Vec<String>> = BTreeMap::new();
    let mut declared = BTreeSet::new();
    for function in catalog.functions() {
        let active = catalog
            .versions_of(function.id)
            .filter(|one| one.state == VersionState::Active);
        for models in active.filter_map(|one| catalog.models(one.id)) {
            declared.extend(
                models
                    .only()
                    .iter()
                    .map(|name| (function.tenant, base_name(name))),
            );
            for model in models
                .entries()
                .filter(|model| models.claim(&model.id) == Some(Claim::Listed))
            {
                let names = claims
                    .entry((function.tenant, base_name(&model.id)))
                    .or_default();
                names.extend(
                    Some(catalog.qualified_name(function.id))
                        .filter(|name| names.last() != Some(name)),
                );
            }
        }
    }
    claims.retain(|key @ (tenant, model), names| {
        names.len() > 1
            && !declared.contains(key)
            && catalog.functions_named(*tenant, model).next().is_none()
    });
    let by_functions = BTreeMap::from_iter(
        claims
            .into_iter()
            .map(|((tenant, model), names)| ((tenant, names), model)),
    );
    let warn = |((_, names), model): ((_, Vec<String>), &str)| pb::Warning {
        what: format!(
            "the workers of the functions {} list the model {model}, so calls that name no function get 404",
            names.join(", ")
        ),
        cure: "give it to one of them with `pontoon function alias`, or use a key for one function"
            .to_owned(),
        kind: Kind::Setting.into(),
        subject: model.to_owned(),
        ..Default::default()
    };
    by_functions.into_iter().map(warn).collect()
}

/// A warning if none of the nodes that hold the stored format responds, and so none can report that itself.
fn unattended_hold(catalog: &Catalog, responding: &[(&str, &NodeState)]) -> Option<pb::Warning> {
    let format = catalog.format();
    let holders = catalog.members().filter(|node| node.format <= format);
    let holders = Vec::from_iter(holders.map(|node| &*node.name));
    let is_unattended =
        !holders.is_empty() && responding.iter().all(|(name, _)| !holders.contains(name));
    (catalog.can_serve() && format < FORMAT && is_unattended).then(|| pb::Warning {
        what: format!("only {} holds the stored format at {format}, so after its replacement or removal, a rollback is possible for at most a day", holders.join(", ")),
        cure: format!("to keep that option, first set cluster.max_format = {format} on another node"),
        kind: Kind::Setting.into(),
        subject: holders.join(", "),
        ..Default::default()
    })
}

/// A warning if some nodes advertise the cluster's name, and others their own addresses. That name may lead to any node, so the
/// tunnels that are meant for the former take a detour through another, possibly in another region.
fn advertised_cluster_host(
    catalog: &Catalog,
    responding: &[(&str, &NodeState)],
) -> Option<pb::Warning> {
    let name = responding
        .iter()
        .find_map(|(_, state)| state.settings.get(CLUSTER_HOST))?;
    let is_name = |address: &str| host_of(address).as_ref() == Some(name);
    let of_listener = |address: fn(&Node) -> &str| {
        let (sharing, others): (Vec<_>, Vec<_>) =
            catalog.members().partition(|node| is_name(address(node)));
        let names = Vec::from_iter(sharing.iter().map(|node| &*node.name));
        (!sharing.is_empty() && !others.is_empty()).then(|| names.join(", "))
    };
    let (key, nodes) = match of_listener(|node| &node.worker) {
        Some(nodes) => ("worker", nodes),
        None => ("client", of_listener(|node| &node.client)?),
    };
    Some(pb::Warning {
        what: format!(
            "the cluster's name {name} is advertise.{key} at {nodes}, while other nodes advertise their own addresses"
        ),
        cure: format!(
            "calls can take a detour through another node or region; advertise the node's own address there, with cluster.host = \"{name}\", and run `pontoon node reload`"
        ),
        kind: Kind::Setting.into(),
        subject: nodes,
        ..Default::default()
    })
}

fn too_few_regions(catalog: &Catalog) -> Option<pb::Warning> {
    let regions = Vec::from_iter(
        catalog
            .regions()
            .filter(|region| tolerance::lacks_regions(region, catalog)),
    );
    let names = Vec::from_iter(regions.iter().map(|region| &*region.name));
    let empty = regions
        .iter()
        .find(|region| catalog.members().all(|node| node.region != region.number));
    let cure = match empty {
        Some(empty) => format!(
            "add a node in {0}, or retire it with `pontoon region remove {0}`",
            empty.name
        ),
        None => format!(
            "add a node in a third region, or accept that with `pontoon region survive {} zone`",
            names.first()?
        ),
    };
    Some(pb::Warning {
        what: format!(
            "`survive region` can't be met for {}: the loss of one region can stop the others",
            names.join(", ")
        ),
        cure,
        kind: Kind::Tolerance.into(),
        subject: names.join(", "),
        ..Default::default()
    })
}

/// One warning for each setting in which nodes differ. It names no values, because URLs may hold secrets.
fn disagreements(states: &[(&str, &NodeState)]) -> Vec<pb::Warning> {
    let of_key = |key: &str| {
        let mut by_value: BTreeMap<Option<&String>, Vec<&str>> = BTreeMap::new();
        for (name, state) in states
            .iter()
            .filter(|(_, state)| AGREED_SETTINGS.contains(&key) || state.settings.contains_key(key))
        {
            by_value
                .entry(state.settings.get(key))
                .or_default()
                .push(name);
        }
        let groups: Vec<String> = by_value
            .into_values()
            .map(|names| names.join(", "))
            .collect();
        (groups.len() > 1).then(|| pb::Warning {
            what: format!("nodes disagree on {key}: {}", groups.join(" against ")),
            cure: "give all nodes the same value, and run `pontoon node reload` on those that you have changed"
                .to_owned(),
            kind: Kind::Setting.into(),
            subject: key.to_owned(),
            ..Default::default()
        })
    };
    AGREED_SETTINGS
        .into_iter()
        .chain([CLUSTER_HOST])
        .chain(DNS_SETTINGS)
        .filter_map(of_key)
        .collect()
}
