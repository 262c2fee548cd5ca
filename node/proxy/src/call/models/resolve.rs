//! Resolves the name of a model for a caller (C-MOD). [`function`] finds its function, and [`workers`] the versions and workers there.
//! Pure.

use super::plan::Uses;
use crate::call::select::function_name;
use pontoon_auth::Caller;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_raft::catalog::command::{Function, Version, VersionState};
use pontoon_raft::catalog::{Catalog, Claim, Model, Models, base_name};
use std::sync::Arc;

/// For how many seconds after the last worker's departure a call for an unknown name waits for a server.
const RETURN_EXPECTED_FOR: u64 = 10 * 60;

/// The models of each version with `--api openai` that takes calls.
pub(super) fn versions<'a>(
    catalog: &'a Catalog,
    function: FunctionId,
) -> impl Iterator<Item = Option<&'a Models>> + use<'a> {
    let takes_calls = move |version: &&Arc<Version>| {
        version.state == VersionState::Active
            && version.is_openai()
            && catalog.weight(function, version.id) != Some(0)
    };
    let all = move || {
        let versions = catalog.versions_of(function).filter(takes_calls);
        versions.map(|one| catalog.models(one.id).map(AsRef::as_ref))
    };
    all().filter(move |models| !models.is_some_and(|models| is_unstarted(models, all().flatten())))
}

/// Whether a version has never had a worker, while a sibling has. It then doesn't count as having every model.
fn is_unstarted<'a>(models: &Models, mut all: impl Iterator<Item = &'a Models>) -> bool {
    models.only().is_empty() && !models.is_started() && all.any(Models::is_started)
}

/// The caller's own function with `--models auto`, if it has exactly one.
pub(crate) fn only_auto(catalog: &Catalog, caller: &Caller) -> Option<FunctionId> {
    let is_auto = |models: &Models| models.only().is_empty();
    let mut all = callable(catalog, caller).filter(|one| {
        one.tenant == caller.tenant && versions(catalog, one.id).flatten().any(is_auto)
    });
    all.next()
        .filter(|_| all.next().is_none())
        .map(|one| one.id)
}

/// The functions that a caller may call: those of its own tenant that have `--api openai`, and then the shared ones.
pub(super) fn callable<'a>(
    catalog: &'a Catalog,
    caller: &'a Caller,
) -> impl Iterator<Item = &'a Arc<Function>> {
    let own = catalog.openai_functions_of(caller.tenant);
    own.chain(catalog.functions_shared_with(caller.tenant))
        .filter(|one| caller.may_invoke(one.id))
}

/// Whether any function of a caller has `--api openai`.
pub(crate) fn any_openai(catalog: &Catalog, caller: &Caller) -> bool {
    callable(catalog, caller).any(|one| versions(catalog, one.id).next().is_some())
}

/// The caller's function with `--api openai`, own or shared, if it has exactly one.
pub(crate) fn only_openai(catalog: &Catalog, caller: &Caller) -> Option<FunctionId> {
    let mut all =
        callable(catalog, caller).filter(|one| versions(catalog, one.id).next().is_some());
    all.next()
        .filter(|_| all.next().is_none())
        .map(|one| one.id)
}

/// The base name of a model that one of these versions declares, lists or remembers.
pub(crate) fn known_name(
    catalog: &Catalog,
    versions: &[Arc<Version>],
    model: &str,
) -> Option<Arc<str>> {
    let mut claims = versions
        .iter()
        .filter_map(|one| catalog.models(one.id)?.claim(model));
    claims
        .any(|claim| claim != Claim::Possible)
        .then(|| base_name(model).into())
}

/// The best [`Claim`] to a model, and its functions. The caller's own come first, so a worker's list never takes calls from its
/// guests' functions. A shared function must name the model.
pub(super) fn claimants<'a>(
    catalog: &'a Catalog,
    caller: &'a Caller,
    model: &str,
) -> (Option<Claim>, Vec<&'a Function>) {
    let rank = |function: &Function| {
        let is_shared = function.tenant != caller.tenant;
        let claims = versions(catalog, function.id)
            .flatten()
            .filter_map(|models| models.claim(model));
        let claim = claims
            .min()
            .filter(|claim| !is_shared || *claim != Claim::Possible)?;
        Some((is_shared, claim))
    };
    let ranks = |functions: &mut dyn Iterator<Item = &'a Arc<Function>>| -> Vec<_> {
        let callable = functions.filter(|one| caller.may_invoke(one.id));
        callable
            .filter_map(|function| Some((rank(function)?, &**function)))
            .collect()
    };
    let mut ranked = ranks(&mut catalog.functions_claiming(caller.tenant, Some(model)));
    if ranked
        .iter()
        .all(|((_, claim), _)| *claim == Claim::Possible)
    {
        ranked = ranks(&mut catalog.functions_claiming(caller.tenant, None));
    }
    if ranked.is_empty() {
        ranked = ranks(&mut catalog.functions_shared_with(caller.tenant));
    }
    let best = ranked.iter().map(|(rank, _)| *rank).min();
    let functions = ranked.into_iter().filter(|(rank, _)| Some(*rank) == best);
    (
        best.map(|(_, claim)| claim),
        functions.map(|(_, function)| function).collect(),
    )
}

/// Whether any function of a tenant declares, lists or remembers a model.
pub(crate) fn is_known(catalog: &Catalog, tenant: TenantId, model: &str) -> bool {
    let mut all = catalog
        .functions_claiming(tenant, Some(model))
        .flat_map(|one| versions(catalog, one.id).flatten());
    all.any(|models| {
        models
            .claim(model)
            .is_some_and(|claim| claim != Claim::Possible)
    })
}

/// Whether any function of the caller has a claim to a model, even an ambiguous one.
pub(crate) fn is_claimed(catalog: &Catalog, caller: &Caller, model: &str) -> bool {
    function_name::by_model(catalog, caller, model).is_some()
        || claimants(catalog, caller, model).0.is_some()
}

/// The functions that a model's name may mean.
pub(super) struct Meaning<'a> {
    pub(super) functions: Vec<&'a Function>,
    /// They have only an unknown list, and have not served the name. A worker that lists it now would precede them.
    pub(super) is_guess: bool,
}

/// Ranks the functions by their lists (C-MOD-5). `answered` returns a function that has served the name with an unknown list. A worker
/// of another function then can't take the name from those with unknown lists.
pub(super) fn meaning<'a>(
    catalog: &'a Catalog,
    caller: &'a Caller,
    model: &str,
    answered: impl FnOnce() -> Option<FunctionId>,
) -> Meaning<'a> {
    let is_own = |one: &Function| one.tenant == caller.tenant;
    let claims = |function, claim| {
        versions(catalog, function)
            .flatten()
            .any(|models| models.claim(model) == Some(claim))
    };
    let all = || callable(catalog, caller).map(AsRef::as_ref);
    // A function that has never had a worker makes no name ambiguous.
    let started_first = |mut functions: Vec<&'a Function>| {
        let is_started =
            |one: &&Function| versions(catalog, one.id).flatten().any(Models::is_started);
        if functions.iter().any(is_started) {
            functions.retain(is_started);
        }
        functions
    };
    let certain = |functions| Meaning {
        functions,
        is_guess: false,
    };
    let (claim, best) = claimants(catalog, caller, model);
    let is_declared = claim == Some(Claim::Declared) && best.iter().copied().all(is_own);
    if !is_declared
        && answered().is_some_and(|id| caller.may_invoke(id) && claims(id, Claim::Possible))
    {
        // Other nodes remember other functions, so the memory must not choose among them.
        return certain(started_first(
            catalog
                .functions_claiming(caller.tenant, None)
                .map(AsRef::as_ref)
                .filter(|one| caller.may_invoke(one.id) && claims(one.id, Claim::Possible))
                .collect(),
        ));
    }
    if claim.is_some_and(|claim| claim != Claim::Possible) {
        return certain(best);
    }
    let accepts =
        |one: &&Function| other_name(versions(catalog, one.id).flatten(), model).is_some();
    let (own, shared): (Vec<_>, Vec<_>) = all().filter(accepts).partition(|one| is_own(one));
    match (own.is_empty(), best.is_empty()) {
        (false, _) => certain(own),
        (true, false) => Meaning {
            functions: started_first(best),
            is_guess: true,
        },
        (true, true) => certain(shared),
    }
}

/// The function of a model. Names and aliases win over the lists of workers. For `answered`, see [`meaning`].
pub(super) fn function(
    catalog: &Catalog,
    caller: &Caller,
    model: &str,
    answered: impl FnOnce() -> Option<FunctionId>,
) -> Result<FunctionId, Fault> {
    function_name::by_model(catalog, caller, model).unwrap_or_else(|| {
        match meaning(catalog, caller, model, answered).functions[..] {
            [only] => Ok(only.id),
            _ => Err(Fault::FunctionNotFound),
        }
    })
}

/// The listed model that has this name among its `aliases`, or else in another letter case. Only for `--models auto`.
fn other_name<'a>(all: impl Iterator<Item = &'a Models>, name: &str) -> Option<&'a str> {
    let has_alias = pontoon_llm::has_alias(name);
    let mut other_case = None;
    for model in all
        .filter(|models| models.only().is_empty())
        .flat_map(Models::entries)
    {
        if has_alias(&model.entry) {
            return Some(&model.id);
        }
        if base_name(&model.id).eq_ignore_ascii_case(base_name(name)) {
            other_case.get_or_insert(&*model.id);
        }
    }
    other_case
}

/// The destination of a call within its function.
pub(super) struct Resolved {
    pub(super) versions: Arc<[Arc<Version>]>,
    /// The call goes to the workers with this model, as they list it. Without one, it may go to any.
    pub(super) model: Option<Arc<str>>,
}

/// Narrows the versions of a function to those that can serve a call.
///
/// # Errors
///
/// `FunctionNotFound` if none has its model, and `NoModel` if all need to know the model.
pub(super) fn workers(
    catalog: &Catalog,
    caller: &Caller,
    versions: &[Arc<Version>],
    uses: &Uses,
) -> Result<Resolved, Fault> {
    let models_of = |one: &Arc<Version>| catalog.models(one.id).map(AsRef::as_ref);
    let all = || versions.iter().filter_map(models_of);
    let is_auto = |models: &Models| models.only().is_empty();
    let fitting = |fits: &dyn Fn(&Models) -> bool| {
        let is_usable = |models| fits(models) && !is_unstarted(models, all());
        Vec::from_iter(
            versions
                .iter()
                .filter(|one| models_of(one).is_none_or(is_usable))
                .cloned(),
        )
    };
    let (mut found, model, fault) = match uses {
        Uses::Nothing => (fitting(&|_| true), None, Fault::NoModel),
        Uses::Unknown => (fitting(&is_auto), None, Fault::NoModel),
        Uses::Model(name) => {
            let claiming = fitting(&|models| models.claim(name).is_some());
            let is_own_name = || {
                function_name::by_model(catalog, caller, name)
                    == versions.first().map(|one| Ok(one.function))
            };
            // A function that has never had a worker doesn't wait for the model of one that the caller may not use (C-MOD-1d).
            let is_foreign = || {
                let is_unstarted = |one| {
                    models_of(one).is_some_and(|models| is_auto(models) && !models.is_started())
                };
                claiming.iter().all(is_unstarted)
                    && is_out_of_reach(catalog, caller, claiming[0].function, name)
            };
            // The worker gets the name that the client has sent, so only `auto` has other names (C-MOD-6).
            let is_guess = claiming.is_empty()
                || all().filter_map(|models| models.claim(name)).min() == Some(Claim::Possible);
            if let Some(listed) = is_guess.then(|| other_name(all(), name)).flatten() {
                let claiming = fitting(&|models| is_auto(models) && models.claim(listed).is_some());
                (claiming, Some(listed.into()), Fault::FunctionNotFound)
            } else if !claiming.is_empty() && !is_foreign() {
                (claiming, Some(name.clone()), Fault::FunctionNotFound)
            } else if all().any(is_auto) && is_own_name() {
                (fitting(&is_auto), None, Fault::NoModel)
            } else {
                return Err(Fault::FunctionNotFound);
            }
        }
    };
    // Weights must not draw a version whose workers lack the model, while those of another have it.
    let is_served = |one: &Arc<Version>| match (&model, models_of(one)) {
        (Some(name), Some(models)) => models.find(name).is_some() || models.is_incomplete(),
        _ => true,
    };
    if found.len() > 1 && found.iter().any(is_served) {
        found.retain(is_served);
    }
    (!found.is_empty())
        .then(|| Resolved {
            versions: found.into(),
            model,
        })
        .ok_or(fault)
}

/// Whether a server of a function must not substitute its own model for this one (C-MOD-8b): the function has listed it before, or any
/// of its tenant lists or remembers it.
pub(super) fn was_listed(catalog: &Catalog, function: FunctionId, model: &str) -> bool {
    let mut forgotten = all_models(catalog, function).flat_map(Models::forgotten);
    forgotten.any(|name| name.eq_ignore_ascii_case(base_name(model)))
        || tenant_lists(catalog, function, model)
}

/// Whether a function's tenant has a model, but no function that the caller may use has.
pub(super) fn is_out_of_reach(
    catalog: &Catalog,
    caller: &Caller,
    function: FunctionId,
    model: &str,
) -> bool {
    tenant_lists(catalog, function, model)
        && !callable(catalog, caller).any(|one| lists(catalog, one.id, model))
}

fn tenant_lists(catalog: &Catalog, function: FunctionId, model: &str) -> bool {
    let tenant = catalog.function(function).map(|one| one.tenant);
    tenant.is_some_and(|tenant| {
        catalog
            .openai_functions_of(tenant)
            .any(|one| lists(catalog, one.id, model))
    })
}

/// Whether any version of a function lists or remembers a model, under any of its names.
pub(super) fn lists(catalog: &Catalog, function: FunctionId, model: &str) -> bool {
    let has_alias = pontoon_llm::has_alias(model);
    let mut entries = all_models(catalog, function).flat_map(Models::entries);
    entries.any(|one| {
        base_name(&one.id).eq_ignore_ascii_case(base_name(model)) || has_alias(&one.entry)
    })
}

/// Whether a version takes calls, has `--models auto`, and has a worker that `awaits` its list. That may turn out to have any model.
pub(super) fn is_loading(
    catalog: &Catalog,
    version: &Version,
    awaits: impl FnOnce() -> bool,
) -> bool {
    version.state == VersionState::Active
        && catalog
            .models(version.id)
            .is_some_and(|models| models.only().is_empty())
        && awaits()
}

fn all_models(catalog: &Catalog, function: FunctionId) -> impl Iterator<Item = &Models> {
    catalog
        .versions_of(function)
        .filter_map(|one| catalog.models(one.id).map(AsRef::as_ref))
}

/// Whether the servers decide about an unknown name: they all list the same models, or the last has just left (C-MOD-8).
/// `unix` is the time in seconds since 1970.
pub(super) fn servers_decide<'a>(all: impl Iterator<Item = Option<&'a Models>>, unix: u64) -> bool {
    let mut first: Option<&[Model]> = None;
    let mut last_departure = None;
    for models in all {
        let Some(models) = models.filter(|models| models.only().is_empty()) else {
            return false;
        };
        last_departure = last_departure.max(models.last_departure());
        for list in models.workers().filter_map(|worker| models.list(worker)) {
            let Some(list) = list else { return false };
            let names = |list: &'a [Model]| list.iter().map(|model| base_name(&model.id));
            if !names(first.get_or_insert(list)).eq(names(list)) {
                return false;
            }
        }
    }
    first.is_some()
        || last_departure.is_some_and(|at| unix.saturating_sub(at) < RETURN_EXPECTED_FOR)
}
