//! Finds the functions that a tenant means by a name.

use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_raft::catalog::Catalog;
use uuid::Uuid;

/// The function that a key or trust means by an id or a name. Own functions win over shared ones.
pub(super) fn find_function(
    catalog: &Catalog,
    tenant: TenantId,
    name: &str,
) -> Result<FunctionId, String> {
    if let Ok(id) = Uuid::try_parse(name) {
        return Ok(FunctionId(id));
    }
    let mut found = own_functions(catalog, tenant, name);
    if found.is_empty() {
        found.extend(
            catalog
                .functions_shared_with(tenant)
                .filter(|one| one.name == name)
                .map(|one| one.id),
        );
    }
    match found[..] {
        [only] => Ok(only),
        [] => Err(format!(
            "this tenant has no function {name:?}, and none of that name is shared with it"
        )),
        _ => Err(ambiguous(name, &found)),
    }
}

pub(super) fn ambiguous(name: &str, ids: &[FunctionId]) -> String {
    let ids: Vec<String> = ids.iter().map(ToString::to_string).collect();
    format!(
        "the name {name:?} is ambiguous; give the id of one of these functions: {}",
        ids.join(", ")
    )
}

/// The tenant's own functions with this name, not counting aliases.
pub(super) fn own_functions(catalog: &Catalog, tenant: TenantId, name: &str) -> Vec<FunctionId> {
    catalog
        .functions_named(tenant, name)
        .filter(|id| catalog.function(*id).is_some_and(|one| one.name == name))
        .collect()
}
