//! Checks the catalog's invariants, and compares its indexes with a full scan of the records.

use super::audit::AUDIT_MAX;
use super::command::{KeyKind, Node, NodeStatus, Region};
use super::limit::LIMITS_MAX;
use super::{Catalog, Indexes};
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
    let tenants = records.tenant_limits.keys().chain(&records.suspended);
    let mut tenants = tenants
        .chain(records.user_limits.keys())
        .chain(catalog.trusts().map(|trust| &trust.tenant));
    ensure(
        tenants.all(|id| records.tenants.contains_key(id)),
        "a limit, suspension or trust has no tenant",
    )?;
    ensure(
        records.user_limits.values().all(|all| !all.is_empty()),
        "limits of users are empty",
    )?;
    let room = if catalog.format() < LIMITS_FORMAT {
        0
    } else {
        LIMITS_MAX
    };
    ensure(
        catalog.limits().count() <= room,
        "there are too many limits",
    )?;
    let weighed = records.weights.iter().all(|(function, weights)| {
        let of = |id| records.versions.get(id).map(|one| one.function);
        !weights.is_empty() && weights.iter().all(|(id, _)| of(id) == Some(*function))
    });
    ensure(weighed, "a weight is no version's of its function")?;
    let routed = !records.weights.is_empty();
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
    let functions = records.aliases.keys().chain(records.name_regions.keys());
    ensure(
        functions
            .chain(records.function_epochs.keys())
            .all(|id| records.functions.contains_key(id))
            && records
                .models
                .keys()
                .all(|id| records.versions.contains_key(id)),
        "a routing record has no function or version",
    )?;
    let access = records.incarnation.is_some()
        || !records.aliases.is_empty()
        || !records.name_regions.is_empty()
        || records.token_secret.is_some();
    ensure(
        !access || catalog.format() >= ACCESS_FORMAT,
        "there are records of format 7 before that format",
    )?;
    let set = !records.dated.is_empty() || !records.parties.is_empty();
    ensure(
        !set || catalog.format() >= SETTINGS_FORMAT,
        "there are settings before their format",
    )?;
    ensure(
        records.audit.len() + records.dated.len() <= AUDIT_MAX,
        "the audit trail is too long",
    )
}
