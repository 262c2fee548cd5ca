//! Responds to `GET /v1/models` from the catalog (C-API-4, C-MOD-2).

use super::resolve as listed;
use super::resolve::Entry;
use crate::auth::identity::Caller;
use crate::call::local;
use crate::call::select::function_name;
use bytes::Bytes;
use http::{Response, StatusCode, request};
use pontoon_proto::fault::Fault;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::{Catalog, base_name};
use serde_json::{Value, json};

/// Lists the models of one function or of all, or describes one if `id` is set.
pub(crate) fn models(
    catalog: &Catalog,
    caller: &Caller,
    of: Option<FunctionId>,
    id: Option<&str>,
    request: &request::Parts,
) -> Result<Response<Bytes>, Fault> {
    let is_anthropic = request.headers.contains_key("anthropic-version");
    let entries = listed::entries(catalog, caller, of);
    if let Some(id) = id {
        let name = percent_encoding::percent_decode_str(id).decode_utf8();
        let name = name.map_err(|_| Fault::FunctionNotFound)?;
        let is_meant =
            |one: &&Entry<'_>| one.listed.is_some() && base_name(one.name) == base_name(&name);
        let exact = entries.iter().find(|one| one.name == name);
        // A function's id works as a model too, but is not listed.
        let by_id = || {
            let id = function_name::by_model(catalog, caller, &name)?.ok()?;
            let function = catalog.function(id)?;
            let is_listed = |one: &Entry<'_>| one.function.id == id && one.listed.is_none();
            entries.iter().any(is_listed).then_some(Entry {
                name: &name,
                function,
                listed: None,
            })
        };
        let entry = exact.or_else(|| entries.iter().find(is_meant)).copied();
        let entry = entry.or_else(by_id).ok_or(Fault::FunctionNotFound)?;
        let model = describe(catalog, entry, is_anthropic);
        return Ok(local::json(StatusCode::OK, &model));
    }
    let data = entries
        .iter()
        .map(|one| describe(catalog, *one, is_anthropic));
    let mut list = json!({"object": "list", "data": data.collect::<Vec<_>>()});
    if is_anthropic {
        list["has_more"] = false.into();
        list["first_id"] = entries.first().map(|one| one.name).into();
        list["last_id"] = entries.last().map(|one| one.name).into();
    }
    Ok(local::json(StatusCode::OK, &list))
}

fn describe(catalog: &Catalog, entry: Entry<'_>, is_anthropic: bool) -> Value {
    let listed = entry
        .listed
        .and_then(|json| serde_json::from_str(json).ok());
    let mut model: Value = listed.unwrap_or_else(|| {
        let owner = catalog.tenant(entry.function.tenant);
        // Clients require `created`, and the catalog has no such time.
        json!({"id": entry.name, "object": "model", "created": 0, "owned_by": owner.map(|tenant| &tenant.name)})
    });
    if let Some(fields) = model.as_object_mut().filter(|_| is_anthropic) {
        // The epoch is the API's value for an unknown release date.
        for (name, value) in [
            ("type", "model"),
            ("display_name", entry.name),
            ("created_at", "1970-01-01T00:00:00Z"),
        ] {
            fields.entry(name).or_insert(value.into());
        }
    }
    model
}
