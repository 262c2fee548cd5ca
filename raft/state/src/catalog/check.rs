//! Checks the catalog's invariants, and compares its indexes with a full scan of the records.

use super::audit::AUDIT_MAX;
use super::command::{KeyKind, Limit, Limited, Node, NodeStatus, Region, RegionPolicy};
use super::limit::LIMITS_MAX;
use super::{Catalog, Indexes, Routing};
use crate::format::{ACCESS_FORMAT, LIMITS_FORMAT, ROUTES_FORMAT, SETTINGS_FORMAT, SHARES_FORMAT};
use std::sync::Arc;

/// Checks all invariants. The error names the first that is violated.
pub(super) fn check(catalog: &Catalog) -> Result<(), String> {
    let records = &catalog.records;
    let ensure = |holds: bool, broken: &str| {
        if holds {
            Ok(())
        } else {
            Err(broken.to_owned())
        }
    };
    let indexes = &catalog.indexes;
    ensure(
        *indexes == Indexes::of(records),
        "an index does not fit the records",
    )?;
    ensure(
        indexes.tenant_by_name.len() == records.tenants.len(),
        "two tenants share a name",
    )?;
    ensure(
        indexes.key_by_hash.len() == records.keys.len(),
        "two keys share a hash",
    )?;
    let found = |region: &Arc<Region>| {
        let first = catalog.region_by_name(&region.name);
        first.is_some_and(|first| first.number == region.number)
    };
    ensure(catalog.regions().all(found), "two regions share a name")?;
    let found = |node: &Arc<Node>| {
        let first = catalog.node_by_name(&node.name);
        first.is_some_and(|first| first.at.node == node.at.node)
    };
    ensure(catalog.members().all(found), "two nodes share a name")?;
    let dead = |node: &&Arc<Node>| node.status == NodeStatus::Dead;
    let mut dead = catalog.nodes().filter(dead).map(|node| node.region);
    let first = dead.next();
    ensure(
        dead.all(|region| Some(region) == first),
        "nodes of two regions are dead at once",
    )?;
    let owned = records
        .functions
        .values()
        .all(|one| records.tenants.contains_key(&one.tenant));
    ensure(owned, "a function has no tenant")?;
    let owned = records
        .versions
        .values()
        .all(|one| records.functions.contains_key(&one.function));
    ensure(owned, "a version has no function")?;
    // A revoked key may refer to deleted records.
    let references_exist = records.keys.values().all(|key| match &key.kind {
        _ if key.revoked => true,
        KeyKind::Client { tenant, functions } => {
            records.tenants.contains_key(tenant)
                && functions
                    .iter()
                    .all(|id| records.functions.contains_key(id))
        }
        KeyKind::Worker { tenant, version } => {
            records.tenants.contains_key(tenant) && records.versions.contains_key(version)
        }
        KeyKind::Admin(_) => true,
    });
    ensure(references_exist, "a key opens what does not exist")?;
    let owned = catalog.limits().all(|(of, limit)| {
        let known = match of {
            Limited::Tenant(id) => records.tenants.contains_key(&id),
            Limited::Version(id) => records.versions.contains_key(&id),
        };
        known && limit != Limit::default()
    });
    ensure(owned, "a limit bounds nothing")?;
    let room = if catalog.format() < LIMITS_FORMAT {
        0
    } else {
        LIMITS_MAX
    };
    ensure(records.limits.len() <= room, "there are too many limits")?;
    let weighed = records.weights.iter().all(|(function, weights)| {
        let of = |id| records.versions.get(id).map(|one| one.function);
        !weights.is_empty() && weights.iter().all(|(id, _)| of(id) == Some(*function))
    });
    ensure(weighed, "a weight is no version's of its function")?;
    let placed = records.region_policies.iter().all(|(id, region_policy)| {
        **region_policy != RegionPolicy::Any && records.versions.contains_key(id)
    });
    ensure(placed, "no version lives where it may")?;
    let routed = !records.weights.is_empty() || !records.region_policies.is_empty();
    ensure(
        !routed || catalog.format() >= ROUTES_FORMAT,
        "there are routes before their format",
    )?;
    let foreign = records.shares.iter().all(|(function, (), guest)| {
        let owner = records.functions.get(&function).map(|one| one.tenant);
        records.tenants.contains_key(&guest) && owner.is_some_and(|owner| owner != guest)
    });
    ensure(foreign, "a function is shared with nobody else")?;
    ensure(
        records.shares.is_empty() || catalog.format() >= SHARES_FORMAT,
        "there are shares before their format",
    )?;
    let mut settings = records.more.iter();
    let known = settings.all(|(setting, value)| *value != 0 && catalog.has_record_of(*setting));
    ensure(known, "a setting is nobody's")?;
    let mut stateless = records.stateless.keys();
    ensure(
        stateless.all(|id| records.versions.contains_key(id)),
        "no version is stateless",
    )?;
    let mut dated = records.key_times.keys();
    ensure(
        dated.all(|id| records.keys.contains_key(id)),
        "the times of a key are nobody's",
    )?;
    ensure(
        records
            .allowed
            .keys()
            .chain(records.user_headers.keys())
            .all(|id| records.keys.contains_key(id)),
        "allowed methods and paths, or a user header, belong to no key",
    )?;
    ensure(
        records
            .user_limits
            .iter()
            .all(|(tenant, all)| records.tenants.contains_key(tenant) && !all.is_empty()),
        "limits of users are empty, or belong to no tenant",
    )?;
    let mut trusting = records.parties.values();
    ensure(
        trusting.all(|tenant| records.tenants.contains_key(tenant)),
        "somebody speaks for no tenant",
    )?;
    let mut ruled = records.trust_rules.keys().chain(&records.managing);
    ensure(
        ruled.all(|party| records.parties.contains_key(party)),
        "rules belong to no trust",
    )?;
    let routing = &records.routing;
    let mut functions = routing
        .aliases
        .keys()
        .chain(routing.name_regions.keys())
        .chain(records.function_epochs.keys());
    ensure(
        functions.all(|id| records.functions.contains_key(id))
            && routing
                .interfaces
                .keys()
                .chain(routing.version_names.keys())
                .chain(records.models.keys())
                .all(|id| records.versions.contains_key(id)),
        "a routing record has no function or version",
    )?;
    let access = !records.trust_rules.is_empty()
        || records.incarnation.is_some()
        || *routing != Routing::default()
        || records.token_secret.is_some();
    ensure(
        !access || catalog.format() >= ACCESS_FORMAT,
        "there are records of format 7 before that format",
    )?;
    let set = records.more.keys().next().is_some()
        || !records.stateless.is_empty()
        || !records.dated.is_empty()
        || !records.key_times.is_empty()
        || !records.parties.is_empty();
    ensure(
        !set || catalog.format() >= SETTINGS_FORMAT,
        "there are settings before their format",
    )?;
    ensure(
        records.audit.len() + records.dated.len() <= AUDIT_MAX,
        "the audit trail is too long",
    )
}
