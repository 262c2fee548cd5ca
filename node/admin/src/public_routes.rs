//! Checks a new public key against its function's versions, and describes the routes of public keys (C-PUB).

use pontoon_auth::LinkBase;
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Key, KeyKind, VersionState};

/// The maximum number of routes in the status.
const ROUTES_MAX: usize = 1_000;

/// Rejects a new public key whose function has no stateless version. An import has no such rule, because versions come and go.
pub(crate) fn check_stateless(catalog: &Catalog, key: &Key) -> Result<(), String> {
    let lacks_version = |function| {
        let mut versions = catalog.versions_of(function);
        catalog.function(function).is_some() && !versions.any(|one| one.is_stateless())
    };
    match &key.kind {
        KeyKind::Client { functions, .. } if key.public => match functions[..] {
            [function] if lacks_version(function) => Err(format!(
                "callers without a key get no session, and function {} has no stateless version: publish one with --stateless",
                catalog.qualified_name(function)
            )),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

/// The routes of all valid public keys.
pub(crate) fn all(
    catalog: &Catalog,
    base: Option<&LinkBase>,
    unix_now: u64,
) -> Vec<pb::PublicRoute> {
    let valid = catalog
        .all_public_keys()
        .filter(|(_, key)| key.is_valid(unix_now));
    let routes = valid.flat_map(|(function, key)| of_key(catalog, base, function, key));
    routes.take(ROUTES_MAX).collect()
}

/// One route for each rule of a public key.
pub(crate) fn of_key<'a>(
    catalog: &'a Catalog,
    base: Option<&'a LinkBase>,
    function: FunctionId,
    key: &'a Key,
) -> impl Iterator<Item = pb::PublicRoute> + 'a {
    let serving = catalog
        .versions_of(function)
        .filter(|one| one.state == VersionState::Active && one.is_stateless());
    let limits = Vec::from_iter(serving.map(|one| one.per_user));
    let rules = key.allow.iter();
    let rules = rules.filter_map(|rule| rule.split_once(' '));
    rules.map(move |(method, path)| pb::PublicRoute {
        key_id: key.id.to_string(),
        subject: key.subject.clone(),
        function: catalog.qualified_name(function),
        method: method.to_owned(),
        path: path.to_owned(),
        url: base.map_or_else(String::new, |base| base.origin(function) + path),
        is_served: !limits.is_empty(),
        may_hold_all_slots: limits.contains(&None),
    })
}
