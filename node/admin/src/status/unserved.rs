//! Words the notes about models that are offered, and have no worker (O-WRN-8).

use super::State;
use super::rows::{Rows, gets_calls};
use pontoon_findings::{Kind, listed};
use pontoon_net::text::shell_word;
use pontoon_proto::admin as pb;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::command::Version;
use pontoon_raft::catalog::{Catalog, Claim};
use std::collections::BTreeMap;

/// The maximum number of functions with a note.
const NOTES_MAX: usize = 100;

/// The functions that `/v1/models` lists, or whose models it lists. Some may be repeated.
pub(super) fn offered_functions(catalog: &Catalog) -> impl Iterator<Item = FunctionId> {
    let offered =
        |one: &&Version| catalog.models(one.id).is_some() || is_named_as_model(catalog, one);
    catalog
        .versions()
        .map(|one| &**one)
        .filter(offered)
        .map(|version| version.function)
}

/// Whether clients send the name of this version's function as their model.
fn is_named_as_model(catalog: &Catalog, version: &Version) -> bool {
    version.is_openai() && version.models.is_none() && gets_calls(catalog, version)
}

/// One note for each function. A row with callers is `down` instead.
pub(super) fn notes(catalog: &Catalog, rows: &Rows<'_>) -> Vec<pb::Warning> {
    let mut unserved: BTreeMap<FunctionId, Vec<&str>> = BTreeMap::new();
    for (&(id, model), row) in rows {
        let is_offered = || {
            !model.is_empty()
                || catalog
                    .versions_of(id)
                    .any(|one| is_named_as_model(catalog, one))
        };
        if State::of(&row.status) == State::NoWorker && is_offered() {
            unserved.entry(id).or_default().push(model);
        }
    }
    let notes = unserved
        .into_iter()
        .filter_map(|(id, models)| note(catalog, id, &models));
    notes.take(NOTES_MAX).collect()
}

/// An empty name among the `models` stands for the function's own.
fn note(catalog: &Catalog, id: FunctionId, models: &[&str]) -> Option<pb::Warning> {
    let function = catalog.function(id)?.name.as_str();
    let names = listed(
        models
            .iter()
            .map(|name| if name.is_empty() { function } else { name }),
    );
    let function = catalog.qualified_name(id);
    let what = match models {
        [""] => format!("function {function} is offered as a model, but has no ready worker"),
        [_] => format!("model {names} of function {function} is offered, but has no ready worker"),
        _ => format!("models {names} of function {function} are offered, but have no ready worker"),
    };
    let mut cure = "start a worker, or calls will wait and then fail".to_owned();
    if let Some(command) = models
        .iter()
        .find_map(|model| forget_command(catalog, id, model))
    {
        cure = format!("{cure}; if a model is retired, run `{command}`");
    }
    Some(pb::Warning {
        what,
        cure,
        kind: Kind::UnservedModel.into(),
        subject: names,
        function_id: id.to_string(),
        model: if let [only] = models { only } else { "" }.to_owned(),
        ..Default::default()
    })
}

/// The command that forgets a model, if its function only remembers it.
pub(super) fn forget_command(catalog: &Catalog, id: FunctionId, model: &str) -> Option<String> {
    let claims = catalog
        .versions_of(id)
        .filter_map(|one| catalog.models(one.id)?.claim(model));
    claims.min().filter(|claim| *claim == Claim::Remembered)?;
    let name = &*catalog.qualified_name(id);
    let is_ambiguous = catalog.functions().any(|one| {
        (one.name == name || catalog.has_qualified_name(one, name)) && one.id != id
            || name
                .rsplit_once('/')
                .is_some_and(|(start, _)| one.name == start)
    }) || catalog
        .versions()
        .any(|one| catalog.version_name(one.id) == Some(name));
    let function = if is_ambiguous {
        id.to_string()
    } else {
        name.to_owned()
    };
    Some(format!(
        "pontoon version forget-model {} {}",
        shell_word(&function),
        shell_word(model)
    ))
}
