//! Finds the tenant, function or version that a request names by its id or its name.

use super::Context;
use super::function_names::find_function;
use super::read::parse;
use super::write::unknown;
use pontoon_proto::id::{FunctionId, TenantId, VersionId};
use pontoon_raft::catalog::Catalog;
use pontoon_raft::catalog::command::{Function, Version};
use std::str::FromStr;
use tonic::Status;

impl Context {
    /// A tenant by its id or name. The id wins, because a name may equal another tenant's id.
    pub(super) fn tenant_named(&self, name: &str) -> Result<TenantId, Status> {
        let catalog = self.catalog();
        let by_id = name.parse().ok().and_then(|id| catalog.tenant(id));
        let known = by_id.or_else(|| catalog.tenant_by_name(name));
        known
            .map(|tenant| tenant.id)
            .ok_or_else(|| unknown("tenant", &format!("{name:?}")))
    }

    /// As [`Self::tenant_named`], but an unknown id is returned, because this replica may lag. `field` is for errors.
    pub(super) fn tenant_id(&self, field: &str, text: &str) -> Result<TenantId, Status> {
        self.tenant_named(text)
            .or_else(|_| unknown_id(field, "tenant", text))
    }

    /// The same for a function.
    pub(super) fn function_id(&self, field: &str, text: &str) -> Result<FunctionId, Status> {
        function_named(&self.catalog(), text)?
            .map_or_else(|| unknown_id(field, "function", text), Ok)
    }

    /// The version with this id, name, FUNCTION/NAME or TENANT/FUNCTION/NAME. `field` is the request's field, for errors.
    pub(super) fn version_named(&self, field: &str, text: &str) -> Result<VersionId, Status> {
        if text.is_empty() || text.parse::<VersionId>().is_ok() {
            return parse(field, text);
        }
        let catalog = self.catalog();
        let (function, name) = text
            .rsplit_once('/')
            .map_or((None, text), |(function, name)| (Some(function), name));
        let find =
            |is_meant: &dyn Fn(&Function, &str) -> bool| {
                let is_of_function = |version: &Version| {
                    function.is_none_or(|text| {
                        catalog
                            .function(version.function)
                            .is_some_and(|one| is_meant(one, text))
                    })
                };
                Vec::from_iter(catalog.versions().filter(|version| {
                    version.name.as_deref() == Some(name) && is_of_function(version)
                }))
            };
        let mut found = find(&|one, text| one.name == text || text.parse() == Ok(one.id));
        if found.is_empty() {
            found = find(&|one, text| catalog.has_qualified_name(one, text));
        }
        match found[..] {
            [only] => Ok(only.id),
            [] => Err(Status::invalid_argument(format!(
                "{field} is not a UUID, and no version has that name: see `pontoon version list`"
            ))),
            _ => Err(Status::invalid_argument(format!(
                "several versions are named {text:?}: give FUNCTION/NAME or TENANT/FUNCTION/NAME, or the id from `pontoon version list`"
            ))),
        }
    }
}

/// As [`Context::function_id`], but the tenant's own functions come first, and then those that are shared with it.
pub(super) fn function_for(
    catalog: &Catalog,
    tenant: TenantId,
    field: &str,
    text: &str,
) -> Result<FunctionId, Status> {
    match find_function(catalog, tenant, text) {
        Ok(id) => Ok(id),
        Err(_) => {
            function_named(catalog, text)?.map_or_else(|| unknown_id(field, "function", text), Ok)
        }
    }
}

fn unknown_id<T: FromStr>(field: &str, noun: &str, text: &str) -> Result<T, Status> {
    if text.is_empty() {
        return Err(Status::invalid_argument(format!(
            "{field} is missing: give the id or name of a {noun}"
        )));
    }
    let error =
        format!("{field} is not a UUID, and no {noun} has that name: see `pontoon {noun} list`");
    text.parse().map_err(|_| Status::invalid_argument(error))
}

/// The function with this id or name, if there is one.
pub(crate) fn function_named(catalog: &Catalog, text: &str) -> Result<Option<FunctionId>, Status> {
    if let Some(function) = text.parse().ok().and_then(|id| catalog.function(id)) {
        return Ok(Some(function.id));
    }
    let mut found = Vec::from_iter(catalog.functions().filter(|one| one.name == text));
    if found.is_empty() {
        found.extend(
            catalog
                .functions()
                .filter(|one| catalog.has_qualified_name(one, text)),
        );
    }
    match found[..] {
        [] | [_] => Ok(found.first().map(|function| function.id)),
        _ => Err(Status::invalid_argument(format!(
            "several tenants have a function named {text:?}: give TENANT/NAME, or its id from `pontoon function list`"
        ))),
    }
}
