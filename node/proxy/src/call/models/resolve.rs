//! Resolves the `model` of an OpenAI request to a function, by function names, aliases and the model lists that workers report.
//! Also builds the entries of `GET /v1/models` (C-MOD). Pure.

use crate::auth::identity::Caller;
use crate::call::select::function_name;
use pontoon_proto::fault::Fault;
use pontoon_proto::id::{FunctionId, TenantId};
use pontoon_raft::catalog::command::{Api, Function, Version, VersionState};
use pontoon_raft::catalog::{Catalog, Claim, Models, base_name};
use std::collections::BTreeMap;
use std::sync::Arc;

/// The maximum number of names in an error message. The rest are only counted.
const NAMED_MAX: usize = 50;

/// A name that a caller can use as `model`.
#[derive(Clone, Copy)]
pub(crate) struct Entry<'a> {
    pub(crate) name: &'a str,
    pub(crate) function: &'a Function,
    /// The worker's JSON object, if a worker has listed it.
    pub(crate) listed: Option<&'a str>,
}

/// The models of each version with `--api openai` that takes calls.
fn versions<'a>(
    catalog: &'a Catalog,
    function: FunctionId,
) -> impl Iterator<Item = Option<&'a Models>> + use<'a> {
    let takes_calls = move |version: &&Arc<Version>| {
        let interface = catalog.interface(version.id);
        version.state == VersionState::Active
            && interface.is_some_and(|one| one.api == Some(Api::Openai))
            && catalog.weight(function, version.id) != Some(0)
    };
    let all = move || {
        let versions = catalog.versions_of(function).filter(takes_calls);
        versions.map(|one| catalog.models(one.id).map(AsRef::as_ref))
    };
    all().filter(move |models| !models.is_some_and(|models| is_unstarted(models, all().flatten())))
}

/// Whether a version has never had a worker, while a sibling has. It then doesn't count as having every model.
pub(crate) fn is_unstarted<'a>(models: &Models, mut all: impl Iterator<Item = &'a Models>) -> bool {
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

/// The functions that a caller may call: those of its own tenant first.
fn callable<'a>(
    catalog: &'a Catalog,
    caller: &'a Caller,
) -> impl Iterator<Item = &'a Arc<Function>> {
    let own = catalog.functions_of(caller.tenant);
    own.chain(catalog.functions_shared_with(caller.tenant))
        .filter(|one| caller.may_invoke(one.id))
}

/// Whether any function of a caller has `--api openai`.
pub(crate) fn any_openai(catalog: &Catalog, caller: &Caller) -> bool {
    callable(catalog, caller).any(|one| versions(catalog, one.id).next().is_some())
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

/// The functions with the best [`Claim`] to a model. The caller's own come first, so a worker's list never takes calls from its
/// guests' functions. A shared function must name the model.
fn claimants<'a>(catalog: &'a Catalog, caller: &'a Caller, model: &str) -> Vec<&'a Function> {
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
    let ranked: Vec<_> = callable(catalog, caller)
        .filter_map(|function| Some((rank(function)?, &**function)))
        .collect();
    let best = ranked.iter().map(|(rank, _)| *rank).min();
    let best = ranked.into_iter().filter(|(rank, _)| Some(*rank) == best);
    best.map(|(_, function)| function).collect()
}

/// Whether any function of a tenant declares, lists or remembers a model.
pub(crate) fn is_known(catalog: &Catalog, tenant: TenantId, model: &str) -> bool {
    let mut all = catalog
        .functions_of(tenant)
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
        || !claimants(catalog, caller, model).is_empty()
}

/// The function of a model. Names and aliases win over the lists of workers. `answered` returns the function that has served it
/// before with an unknown list, which a worker of another one can't take it from.
pub(crate) fn function_of(
    catalog: &Catalog,
    caller: &Caller,
    model: &str,
    answered: impl FnOnce() -> Option<FunctionId>,
) -> Result<FunctionId, Fault> {
    if let Some(named) = function_name::by_model(catalog, caller, model) {
        return named;
    }
    let claims = |function, claim| {
        versions(catalog, function)
            .flatten()
            .any(|models| models.claim(model) == Some(claim))
    };
    let mut best = claimants(catalog, caller, model);
    let is_declared = best
        .first()
        .is_some_and(|one| one.tenant == caller.tenant && claims(one.id, Claim::Declared));
    if !is_declared
        && let Some(kept) =
            answered().filter(|id| caller.may_invoke(*id) && claims(*id, Claim::Possible))
    {
        return Ok(kept);
    }
    if best.is_empty() {
        let accepts =
            |one: &&Function| other_name(versions(catalog, one.id).flatten(), model).is_some();
        best.extend(callable(catalog, caller).map(AsRef::as_ref).filter(accepts));
        if best.iter().any(|one| one.tenant == caller.tenant) {
            best.retain(|one| one.tenant == caller.tenant);
        }
    }
    match best[..] {
        [only] => Ok(only.id),
        _ => Err(Fault::FunctionNotFound),
    }
}

/// The listed model that has this name among its `aliases`, or else in another letter case. Only for `--models auto`.
pub(crate) fn other_name<'a>(all: impl Iterator<Item = &'a Models>, name: &str) -> Option<&'a str> {
    #[derive(serde::Deserialize)]
    struct Aliases {
        aliases: Vec<String>,
    }
    let quoted = serde_json::to_string(name).ok()?;
    let mut other_case = None;
    for model in all
        .filter(|models| models.only().is_empty())
        .flat_map(Models::entries)
    {
        let aliases = || {
            serde_json::from_str::<Aliases>(&model.entry)
                .into_iter()
                .flat_map(|entry| entry.aliases)
        };
        if model.entry.contains(&quoted) && aliases().any(|alias| alias == name) {
            return Some(&model.id);
        }
        if base_name(&model.id).eq_ignore_ascii_case(base_name(name)) {
            other_case.get_or_insert(&*model.id);
        }
    }
    other_case
}

/// The models that a caller can call, by name: those of one function, or of all.
pub(crate) fn entries<'a>(
    catalog: &'a Catalog,
    caller: &'a Caller,
    of: Option<FunctionId>,
) -> Vec<Entry<'a>> {
    // By base name: the entry of the best claim, and whether another function has the same claim.
    let mut listed: BTreeMap<&str, ((bool, Claim), Entry<'_>, bool)> = BTreeMap::new();
    let mut entries = BTreeMap::new();
    let resolves =
        |name, id| function_name::by_model(catalog, caller, name).map(|found| found == Ok(id));
    for function in callable(catalog, caller).filter(|one| of.is_none_or(|id| one.id == id)) {
        let entry = |name, listed| Entry {
            name,
            function,
            listed,
        };
        // Without a list, the function's names are the only ones known to work.
        let has_no_list = |models: &Models| {
            models.only().is_empty() && models.is_incomplete() && models.entries().next().is_none()
        };
        if versions(catalog, function.id).any(|models| models.is_none_or(has_no_list)) {
            let names = catalog.aliases(function.id).iter().chain([&function.name]);
            let names = names.filter(|name| resolves(name, function.id) == Some(true));
            entries.extend(names.map(|name| (name.as_str(), entry(name, None))));
        }
        for models in versions(catalog, function.id).flatten() {
            let reported = models.entries().map(|one| entry(&one.id, Some(&one.entry)));
            let declared = models.only().iter().map(|name| entry(name, None));
            for new in reported.chain(declared) {
                let rank = (
                    function.tenant != caller.tenant,
                    models.claim(new.name).unwrap_or(Claim::Possible),
                );
                let best = listed
                    .entry(base_name(new.name))
                    .or_insert((rank, new, false));
                if rank < best.0 {
                    *best = (rank, new, false);
                } else if rank == best.0 {
                    best.2 |= best.1.function.id != function.id;
                }
            }
        }
    }
    for (_, entry, is_ambiguous) in listed.into_values() {
        let is_own = |function: &Function| function.tenant == caller.tenant;
        let is_ambiguous = is_ambiguous
            || !is_own(entry.function)
                && claimants(catalog, caller, entry.name)
                    .into_iter()
                    .any(is_own);
        if of.is_some() || resolves(entry.name, entry.function.id).unwrap_or(!is_ambiguous) {
            entries.insert(entry.name, entry);
        }
    }
    entries.into_values().collect()
}

/// The reason why a model was not found, if `--models` is in use. `of` is the function, if the request has one.
pub(crate) fn explain(
    catalog: &Catalog,
    caller: &Caller,
    of: Option<FunctionId>,
    model: &str,
) -> Option<String> {
    callable(catalog, caller)
        .filter(|one| of.is_none_or(|id| one.id == id))
        .find(|one| versions(catalog, one.id).flatten().next().is_some())?;
    let claimants = claimants(catalog, caller, model);
    if of.is_none() && claimants.len() > 1 {
        let names = enumerate(claimants.iter().map(|function| function.name.as_str()));
        return Some(format!(
            "the model {model:?} may belong to the functions {names}; name one in the function-id header"
        ));
    }
    let entries = entries(catalog, caller, of);
    Some(if entries.is_empty() {
        format!("there is no model {model:?}, and no worker lists any")
    } else {
        let names = enumerate(entries.iter().map(|entry| entry.name));
        format!("there is no model {model:?}; the models are {names}")
    })
}

fn enumerate<'a>(names: impl ExactSizeIterator<Item = &'a str>) -> String {
    let rest = names.len().saturating_sub(NAMED_MAX);
    let names = names.take(NAMED_MAX).collect::<Vec<_>>().join(", ");
    match rest {
        0 => names,
        rest => format!("{names} and {rest} more"),
    }
}
