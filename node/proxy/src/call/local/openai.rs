//! The parts of OpenAI's API that a node handles itself: routing by `model`, and the list of models (C-API).

use crate::auth::identity::Caller;
use crate::call::exchange::Exchange;
use crate::call::route::buffer_budget::User;
use crate::call::route::function;
use crate::call::route::{admit, model};
use crate::call::{Call, local};
use crate::session::SessionService;
use bytes::Bytes;
use http::header::CONTENT_TYPE;
use http::{Method, Response, StatusCode, request};
use pontoon_net::tasks;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::FUNCTION_NAME_MAX;
use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_raft::catalog::Catalog;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The maximum size of a body that is routed by its model.
const BODY_MAX: usize = 32 << 20;

/// Larger bodies are parsed on another thread, because that would delay other calls for more than a millisecond.
const PARSED_INLINE_MAX: usize = 256 << 10;

/// Whether a request may bypass the slots of a version with `--api openai`.
pub(crate) fn is_unslotted(request: &request::Parts) -> bool {
    request.method == Method::GET && matches!(request.uri.path(), function::MODELS | "/health")
}

impl<J: SessionService> Call<'_, J> {
    /// Reads the request's model. `None` if the client has left.
    pub(crate) async fn read_model(
        &self,
        exchange: &mut Exchange,
        user: User,
    ) -> Result<Option<String>, Fault> {
        let parts = self.parts;
        let model = if parts.method == Method::CONNECT || !exchange.has_body() {
            parts.uri.query().and_then(model::in_query)
        } else {
            let Some(body) = self.buffer_body(exchange, user, BODY_MAX).await? else {
                return Ok(None);
            };
            // The worker might use the other one.
            if parts
                .headers
                .get_all(CONTENT_TYPE)
                .iter()
                .nth(1)
                .is_some_and(|second| Some(second) != parts.headers.get(CONTENT_TYPE))
            {
                return Err(Fault::NoModel);
            }
            let (content_type, length) = (parts.headers.get(CONTENT_TYPE).cloned(), body.len());
            let parse = move || {
                let content_type = content_type.as_ref().and_then(|value| value.to_str().ok());
                model::in_body(content_type.unwrap_or_default(), &body)
            };
            match length <= PARSED_INLINE_MAX {
                true => parse(),
                false => tasks::blocking(parse).await.map_err(|_| Fault::Internal)?,
            }
        };
        match model.as_ref().map_or(0, String::len) {
            0 => Err(Fault::NoModel),
            1..=FUNCTION_NAME_MAX => Ok(model),
            _ => Err(Fault::FunctionNotFound),
        }
    }
}

/// Responds to `GET /v1/models`, or to `GET /v1/models/ID` if `id` is set.
pub(crate) fn models(
    catalog: &Catalog,
    caller: &Caller,
    id: Option<&str>,
) -> Result<Response<Bytes>, Fault> {
    let describe = |name: &str, function: FunctionId| {
        let owner = catalog
            .function(function)
            .and_then(|function| catalog.tenant(function.tenant));
        // Clients require `created`, and the catalog has no such time.
        json!({"id": name, "object": "model", "created": 0, "owned_by": owner.map(|tenant| &tenant.name)})
    };
    if let Some(id) = id {
        let name = percent_encoding::percent_decode_str(id).collect::<Vec<u8>>();
        let name = str::from_utf8(&name).map_err(|_| Fault::FunctionNotFound)?;
        let function = function::by_model(catalog, caller, name)
            .ok()
            .filter(|function| caller.may_invoke(*function));
        return Ok(local::json(
            StatusCode::OK,
            &describe(name, function.ok_or(Fault::FunctionNotFound)?),
        ));
    }
    // As in `function::by_model`, own functions win over shared ones, and a name that is still ambiguous means none.
    let mut by_name: BTreeMap<&str, (TenantId, Option<FunctionId>)> = BTreeMap::new();
    let functions = catalog
        .functions_of(caller.tenant)
        .chain(catalog.functions_shared_with(caller.tenant));
    for function in
        functions.filter(|one| caller.may_invoke(one.id) && admit::serves_openai(catalog, one.id))
    {
        for name in catalog.aliases(function.id).iter().chain([&function.name]) {
            let (tenant, meant) = by_name
                .entry(name)
                .or_insert((function.tenant, Some(function.id)));
            let is_shadowed = *tenant == caller.tenant && function.tenant != caller.tenant;
            *meant = meant.filter(|id| *id == function.id || is_shadowed);
        }
    }
    let data: Vec<Value> = by_name
        .into_iter()
        .filter_map(|(name, (_, function))| Some(describe(name, function?)))
        .collect();
    Ok(local::json(
        StatusCode::OK,
        &json!({"object": "list", "data": data}),
    ))
}
