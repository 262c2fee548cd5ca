//! Finds the function of a request that names none, by its model (C-API-1, C-MOD-5) or its stored object (C-OBJ-1). Also responds to
//! `GET /v1/models`, which resolves names in the same way.

use super::cache::Holder;
use super::list::{self, Entry};
use super::lookup::{self, WorkerLookup};
use super::resolve::{self, Meaning};
use crate::call::Call;
use crate::call::authenticate::Identity;
use crate::call::body::{self, Body};
use crate::call::select::function::only_openai;
use crate::call::select::{admit, function_name};
use crate::call::stop::{CallError, Stop};
use http::Method;
use percent_encoding::percent_decode_str;
use pontoon_auth::Caller;
use pontoon_llm::Class;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::command::Function;
use pontoon_scheduler::SessionService;

const COMPRESSED: &str = "the body is compressed, so its model can't be read; send it uncompressed, or name the function in the \
                          function-id header or the host, or use a key for one function";

/// Also returns the workers of the object, if that has decided.
pub(in crate::call) async fn function<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    body: &Body,
) -> Result<(FunctionId, Option<Holder>), CallError> {
    if let Some(model) = body.fields().and_then(|fields| call.route.model(fields)) {
        return Ok((of_model(call, identity, &model).await?, None));
    }
    // With one function, its own lookup finds the object.
    if !body::is_compressed(call.parts)
        && body
            .fields()
            .is_some_and(|fields| call.route.lacks_model(fields))
        && let Some(function) = only_openai(
            call.parts,
            &call.head,
            &identity.caller,
            &call.cx.catalog.state(),
        )
    {
        return Ok((function, None));
    }
    if let Some(path) = call.route.object(body.fields())
        && let Some(holder) = own_workers(call, identity)?
            .find_object_holder(&path)
            .await?
    {
        return Ok((holder.function, Some(holder)));
    }
    Err(if body::is_compressed(call.parts) {
        CallError::with_detail(Fault::NoModel, COMPRESSED)
    } else if call.route.is_openai() {
        Fault::NoModel.into()
    } else {
        Fault::NoFunctionId.into()
    })
}

async fn of_model<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    model: &str,
) -> Result<FunctionId, CallError> {
    let caller = &identity.caller;
    let answered = || call.cx.lookup_cache.function_of(caller, model);
    let catalog = call.cx.catalog.state();
    let is_named = function_name::by_model(&catalog, caller, model).is_some();
    if !is_named {
        match resolve::meaning(&catalog, caller, model, answered) {
            Meaning {
                functions,
                is_guess: true,
            } => {
                let mut others = own_workers(call, identity)?;
                others.candidates.retain(|one| {
                    functions
                        .iter()
                        .all(|guessed| guessed.id != one.terms.function.id)
                });
                if let Some(holder) = others.find_model_holder(model).await? {
                    return Ok(holder.function);
                }
            }
            Meaning { functions, .. } => {
                if let [only] = functions[..] {
                    return Ok(only.id);
                }
            }
        }
    }
    if !resolve::is_claimed(&catalog, caller, model)
        && let Some(function) = loading_function(call, caller, model)
    {
        return Ok(function);
    }
    // That function's own lookup asks the workers. A linearizable read would make each such call depend on a quorum.
    if call.route.class() == Some(Class::Run)
        && resolve::function(&catalog, caller, model, answered).is_err()
        && !resolve::is_claimed(&catalog, caller, model)
        && let Some(function) = resolve::only_auto(&catalog, caller)
        && resolve::servers_decide(resolve::versions(&catalog, function), clock::unix_seconds())
        && !resolve::was_listed(&catalog, function, model)
    {
        return Ok(function);
    }
    match call
        .cx
        .in_catalog(|catalog| resolve::function(catalog, caller, model, answered))
        .await
    {
        Err(Fault::FunctionNotFound) => {}
        found => return Ok(found?),
    }
    let catalog = call.cx.catalog.state();
    let functions = resolve::meaning(&catalog, caller, model, answered).functions;
    if !is_named && functions.len() > 1 {
        return Err(list::ambiguous(&catalog, model, &functions));
    }
    // A pull names a model that no worker has yet.
    if call.route.is_management()
        && let Some(function) = resolve::only_auto(&catalog, caller)
    {
        return Ok(function);
    }
    if !resolve::is_claimed(&catalog, caller, model)
        && let Some(holder) = own_workers(call, identity)?
            .find_model_holder(model)
            .await?
    {
        return Ok(holder.function);
    }
    Err(list::not_found(&catalog, caller, None, model))
}

/// The caller's own function whose new worker may turn out to have a model: the one that has listed it, or else the only one.
fn loading_function<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    model: &str,
) -> Option<FunctionId> {
    let catalog = call.cx.catalog.state();
    let is_loading = |id: &FunctionId| {
        let mut versions = catalog.versions_of(*id);
        versions.any(|one| {
            resolve::is_loading(&catalog, one, || call.cx.balancer.awaits_models(one.id))
        })
    };
    let own = resolve::callable(&catalog, caller).filter(|one| one.tenant == caller.tenant);
    let all = Vec::from_iter(own.map(|one| one.id).filter(is_loading));
    match all[..] {
        [only] => Some(only),
        _ => all
            .into_iter()
            .find(|id| resolve::lists(&catalog, *id, model)),
    }
}

/// Responds with the models of one function or of all, or describes the one with this id.
pub(in crate::call) async fn list<J: SessionService>(
    call: &Call<'_, J>,
    identity: &Identity,
    of: Option<FunctionId>,
    id: Option<&str>,
) -> Result<!, Stop> {
    let name = id
        .map(|id| percent_decode_str(id).decode_utf8())
        .transpose();
    let name = name.map_err(|_| Fault::FunctionNotFound)?;
    let listed = call.cx.in_catalog(|catalog| {
        list::models(catalog, &identity.caller, of, name.as_deref(), call.parts)
    });
    let response = match (listed.await, name.as_deref()) {
        // A call would reach a worker that lists it now.
        (Err(fault @ Fault::FunctionNotFound), Some(name)) => {
            let mut pool = own_workers(call, identity)?;
            pool.candidates
                .retain(|one| of.is_none_or(|id| one.terms.function.id == id));
            let holder = pool.find_model_holder(name).await?.ok_or(fault)?;
            let catalog = call.cx.catalog.state();
            let function = catalog.function(holder.function).ok_or(fault)?;
            list::describe_one(
                &catalog,
                Entry {
                    name,
                    function,
                    listed: None,
                },
                call.parts,
            )
        }
        (response, _) => response?,
    };
    Err(Stop::Respond(Box::new(response)))
}

/// Only the tenant's own workers may learn its object ids, and only they are asked for new models.
fn own_workers<'a, J: SessionService>(
    call: &'a Call<'a, J>,
    identity: &'a Identity,
) -> Result<WorkerLookup<'a, J>, Fault> {
    let caller = &identity.caller;
    let catalog = call.cx.catalog.state();
    let version = call.version(caller)?;
    let own = catalog.openai_functions_of(caller.tenant);
    let all = own
        .filter_map(|one| admit::admit(&catalog, caller, one.id, version, true, &call.head).ok());
    let candidates = all
        .flat_map(|terms| lookup::candidates(call, &terms, None))
        .collect();
    Ok(WorkerLookup {
        call,
        identity,
        candidates,
    })
}

/// Records that a function has served a model that it doesn't list (C-MOD-5). A caller that names the function can't take a name from
/// another one that way, and neither a session token nor a caller without a credential can record any.
pub(in crate::call) fn remember<J: SessionService>(
    call: &Call<'_, J>,
    caller: &Caller,
    function: &Function,
    model: &str,
    is_by_content: bool,
) {
    let is_free = || {
        caller.session_token().is_none()
            && !caller.is_stranger()
            && !resolve::is_known(&call.cx.catalog.state(), caller.tenant, model)
    };
    if function.tenant == caller.tenant
        && call.parts.method == Method::POST
        && (is_by_content || is_free())
    {
        call.cx
            .lookup_cache
            .set_function_of(caller, model, function.id);
    }
}
