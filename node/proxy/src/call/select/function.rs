//! Determines the function that a call is for, by its `function-id` header, host or model (C-FUN). Also recognizes the paths
//! that the node serves itself: the model list and token minting. Pure.

use super::{admit, host};
use crate::auth::identity::Caller;
use crate::call::models::resolve as listed;
use crate::llm::MODELS;
use http::header::CONTENT_TYPE;
use http::{Method, request};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, Head};
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::Catalog;

pub(crate) use crate::llm::API;

/// The path at which session tokens are minted.
const TOKENS: &str = "/.pontoon/tokens";

/// The destination of an authenticated request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Route<'a> {
    Id(FunctionId),
    /// The function with the name in `function-id`.
    Name(&'a str),
    /// The function with the name in the host, ignoring case.
    Host(&'a str),
    /// The function of the request's `model`, or of its stored object.
    Model,
    /// The node lists the models, or describes one.
    Models(Option<&'a str>),
    /// The node mints a session token.
    Mint,
}

pub(crate) fn route<'a>(
    request: &'a request::Parts,
    head: &Head<'a>,
    caller: &Caller,
    catalog: &Catalog,
) -> Result<Route<'a>, Fault> {
    match (head.function, head.function_name) {
        (Ok(id), _) => return Ok(Route::Id(id)),
        (_, Some(name)) if host::names_function(request) => return Ok(Route::Host(name)),
        (_, Some(name)) => return Ok(Route::Name(name)),
        (Err(Fault::NoFunctionId), None) => {}
        (Err(fault), None) => return Err(fault),
    }
    let path = if head.dialect == Dialect::Plain {
        request.uri.path()
    } else {
        ""
    };
    if path == TOKENS && request.method == Method::POST {
        return Ok(Route::Mint);
    }
    let only = caller.only_function();
    if !path.is_empty()
        && let Some(id) = models_path(request)
        && only.is_none_or(|function| admit::serves_openai(catalog, function))
    {
        return Ok(Route::Models(id));
    }
    match only {
        Some(function) => Ok(Route::Id(function)),
        None if path.starts_with(API) => Ok(Route::Model),
        None if !path.is_empty() && may_be_json(request) && listed::any_openai(catalog, caller) => {
            Ok(Route::Model)
        }
        None => Err(Fault::NoFunctionId),
    }
}

/// `Some(None)` for `GET /v1/models`, and `Some(Some(id))` for `GET /v1/models/ID`.
pub(crate) fn models_path(request: &request::Parts) -> Option<Option<&str>> {
    let rest = request.uri.path().strip_prefix(MODELS)?;
    (request.method == Method::GET && (rest.is_empty() || rest.starts_with('/')))
        .then(|| rest.get(1..).filter(|id| !id.is_empty()))
}

/// Whether a request is a `POST` of JSON, or has a content type that curl and `fetch` send by default.
fn may_be_json(request: &request::Parts) -> bool {
    let is_json = |value: &http::HeaderValue| {
        let value = value.to_str().unwrap_or_default().to_ascii_lowercase();
        let essence = value.split(';').next().unwrap_or_default().trim();
        essence.ends_with("json")
            || matches!(essence, "application/x-www-form-urlencoded" | "text/plain")
    };
    request.method == Method::POST && request.headers.get(CONTENT_TYPE).is_none_or(is_json)
}
