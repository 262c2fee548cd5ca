//! Finds out how a call names its function: by its `function-id` header, its host, its credential or its content (C-FUN). Also
//! recognizes the paths that the node serves itself: the model list and token minting. Pure.

use super::{admit, host};
use crate::call::models::resolve;
use http::{Method, request};
use pontoon_auth::Caller;
use pontoon_llm::{MediaType, Route};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, Head};
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::Catalog;

/// The path at which session tokens are minted.
const TOKENS: &str = "/.pontoon/tokens";

/// The destination of an authenticated request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Destination<'a> {
    Id(FunctionId),
    /// The function with the name in `function-id`.
    Name(&'a str),
    /// The function with the name in the host, ignoring case.
    Host(&'a str),
    /// The function of the request's `model`, or of its stored object.
    Content,
    /// The caller's only function with `--api openai`.
    OnlyOpenai(FunctionId),
    /// The node lists the models, or describes one.
    Models(Option<&'a str>),
    /// The node mints a session token.
    Mint,
}

pub(crate) fn destination<'a>(
    request: &'a request::Parts,
    head: &Head<'a>,
    route: Route<'a>,
    caller: &Caller,
    catalog: &Catalog,
) -> Result<Destination<'a>, Fault> {
    match (head.function, head.function_name) {
        (Ok(id), _) => return Ok(Destination::Id(id)),
        (_, Some(name)) if host::names_function(request) => return Ok(Destination::Host(name)),
        (_, Some(name)) => return Ok(Destination::Name(name)),
        (Err(Fault::NoFunctionId), None) => {}
        (Err(fault), None) => return Err(fault),
    }
    let is_plain = head.dialect == Dialect::Plain;
    if is_plain && request.uri.path() == TOKENS && request.method == Method::POST {
        return Ok(Destination::Mint);
    }
    let only = caller.only_function();
    if let Some(id) = route.model_list()
        && only.is_none_or(|function| admit::serves_openai(catalog, function))
    {
        return Ok(Destination::Models(id));
    }
    let only_openai = || only_openai(request, head, caller, catalog).map(Destination::OnlyOpenai);
    let found = match only {
        Some(function) => Some(Destination::Id(function)),
        None if !is_plain => None,
        None if route.subject().is_file()
            && let found @ Some(_) = only_openai() =>
        {
            found
        }
        None if route.is_openai() => Some(Destination::Content),
        None if MediaType::of(&request.headers).may_be_json()
            && resolve::any_openai(catalog, caller) =>
        {
            Some(Destination::Content)
        }
        None => only_openai(),
    };
    found.ok_or(Fault::NoFunctionId)
}

/// The function of a plain request that names neither a function nor a model (C-API-6). An absorbed call has to name it, because
/// `pontoon connect` would otherwise settle on one for all its calls.
pub(crate) fn only_openai(
    request: &request::Parts,
    head: &Head<'_>,
    caller: &Caller,
    catalog: &Catalog,
) -> Option<FunctionId> {
    let is_for_node = head.absorb || request.uri.path().starts_with("/.pontoon/");
    resolve::only_openai(catalog, caller).filter(|_| !is_for_node)
}
