//! Decides how a request to a version with `--api openai` finds its workers, and whether that needs its body. Pure.

use crate::call::body::buffer::Limits;
use crate::call::body::{self, BODY_MAX};
use http::header::CONTENT_LENGTH;
use http::{Method, request};
use pontoon_llm::Route;
use pontoon_llm::UNLOAD_BYTES_MAX;
use pontoon_llm::{Class, List, ModelChange, Subject};
use pontoon_llm::{Fields, MediaType, Reading};
use std::collections::BTreeSet;
use std::sync::Arc;

/// The strictest `--models` among a call's versions.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Mode {
    NoModels,
    Auto,
    Declared,
}

#[derive(Clone, Copy)]
pub(super) struct Facts<'a> {
    pub(super) request: &'a request::Parts,
    pub(super) route: Route<'a>,
    /// It is neither gRPC nor gRPC-Web.
    pub(super) is_plain: bool,
    pub(super) is_upgrade: bool,
    pub(super) has_body: bool,
    /// `None` if the body was not read.
    pub(super) fields: Option<&'a Fields>,
    pub(super) mode: Mode,
    /// Every version has `--models`.
    pub(super) has_all_lists: bool,
}

/// The two stages that narrow a request.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Plan<'a> {
    pub(super) catalog: ByCatalog<'a>,
    pub(super) workers: ByWorkers<'a>,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum ByCatalog<'a> {
    Any,
    /// The node lists the models itself, or describes one.
    ListModels(Option<&'a str>),
    Model(Uses),
}

/// The question for the workers that remain. Their lists may be newer than the catalog's.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum ByWorkers<'a> {
    Any,
    /// The node merges their lists. Each worker's copy of a model may have an entry.
    Merge {
        has_copies: bool,
    },
    /// One that has the stored object at this path.
    Object(String),
    /// One that has this route.
    Route(&'a str),
    /// One that lists this model.
    Installed(Arc<str>),
    /// All that list the model which it changes.
    Everywhere(Change<'a>),
    /// The same, but the node can't read the model that a server may find.
    Ambiguous,
    /// One that lists this base model, and otherwise the same one for all uploads of a user.
    Fixed(Option<&'a str>),
}

/// A change of a model (C-MOD-9).
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Change<'a> {
    pub(super) kind: ModelChange,
    /// The name that it changes.
    pub(super) model: &'a str,
    /// The installed model that a copy or a creation needs.
    pub(super) source: Option<&'a str>,
    /// The digests of the uploads that a creation needs.
    pub(super) uploads: &'a BTreeSet<String>,
}

impl<'a> Change<'a> {
    fn of(route: Route<'_>, fields: &'a Fields) -> Option<Self> {
        let kind = route.change()?;
        let source = fields.source.as_deref().filter(|source| !source.is_empty());
        let named = fields.model.as_deref().or(fields.name.as_deref());
        let (model, source) = match kind {
            ModelChange::Pull | ModelChange::Delete => (named.or(source), None),
            ModelChange::Create => (named, source),
            ModelChange::Copy => (fields.change.destination.as_deref(), source),
            ModelChange::Unload => (
                fields.model.as_deref().filter(|_| fields.change.is_unload),
                None,
            ),
        };
        Some(Self {
            kind,
            model: model?,
            source,
            uploads: &fields.change.uploads,
        })
    }

    /// The lookup if no worker lists its model: a new copy or creation goes to a worker that has what it needs.
    pub(super) fn if_new(&self) -> Option<ByWorkers<'a>> {
        match self.kind {
            ModelChange::Copy => Some(
                self.source
                    .map_or(ByWorkers::Any, |source| ByWorkers::Installed(source.into())),
            ),
            ModelChange::Create => Some(ByWorkers::Fixed(
                self.source.filter(|_| self.uploads.is_empty()),
            )),
            ModelChange::Unload => Some(ByWorkers::Any),
            ModelChange::Pull | ModelChange::Delete => None,
        }
    }
}

/// The model that a request may make a worker run.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Uses {
    Nothing,
    Model(Arc<str>),
    Unknown,
}

/// Whether an unread body decides about the worker or the cost. `has_choice` is whether there are several workers.
pub(super) fn needs_body(
    facts: Facts<'_>,
    is_limited: bool,
    has_choice: impl FnOnce() -> bool,
) -> Option<Limits> {
    let Facts {
        request,
        route,
        has_body,
        ..
    } = facts;
    if !facts.is_plain
        || has_body && route.subject().is_file()
        || facts.fields.is_some()
        || facts.model_list().is_some()
    {
        return None;
    }
    let subject = route.subject();
    let has_model = matches!(subject, Subject::Installed | Subject::Base)
        || facts.mode != Mode::NoModels && !facts.is_exempt();
    let length = request.headers.get(CONTENT_LENGTH);
    let length = || {
        length
            .and_then(|value| value.to_str().ok()?.parse().ok())
            .unwrap_or(0)
    };
    // A slow body must not hold one of the few tunnels without a slot.
    if has_model || has_body && route.is_unslotted(true) && length() <= BODY_MAX {
        return Some(Limits::Reject);
    }
    if route.change() == Some(ModelChange::Unload) && (1..=UNLOAD_BYTES_MAX).contains(&length()) {
        return Some(Limits::Stream);
    }
    // Other servers use paths such as `/generate` for files, and for live audio.
    let may_be_json = || match MediaType::of(&request.headers) {
        MediaType::Json => true,
        MediaType::Form | MediaType::Unspecified => length() > 0,
        MediaType::JsonBased | MediaType::Multipart | MediaType::Other => false,
    };
    let may_prefer_worker = matches!(subject, Subject::Conversation | Subject::InputFile)
        || route.has_prompt() && may_be_json();
    // A budget must know whether it is a later turn.
    let is_needed =
        is_limited && route.has_conversation() || may_prefer_worker && has_body && has_choice();
    (has_body && is_needed && !body::is_compressed(request) && length() <= BODY_MAX)
        .then_some(Limits::Stream)
}

pub(super) fn plan(facts: Facts<'_>) -> Plan<'_> {
    let Facts {
        route,
        fields,
        mode,
        ..
    } = facts;
    let installed = fields
        .filter(|_| route.subject() == Subject::Installed)
        .and_then(|fields| route.model(fields));
    let catalog = match facts.model_list() {
        Some(id) => ByCatalog::ListModels(id),
        None if mode == Mode::NoModels || facts.is_exempt() => ByCatalog::Any,
        None if mode == Mode::Auto && installed.is_some() => ByCatalog::Any,
        None => ByCatalog::Model(facts.uses()),
    };
    let is_get = !facts.has_body && !facts.is_upgrade && facts.request.method == Method::GET;
    let workers = match (route.class(), route.subject(), installed) {
        _ if !facts.is_plain => ByWorkers::Any,
        (Some(Class::List(list @ (List::Installed | List::Loaded))), ..) if is_get => {
            ByWorkers::Merge {
                has_copies: list == List::Loaded,
            }
        }
        _ if let Some(change) = fields.and_then(|fields| Change::of(route, fields)) => {
            ByWorkers::Everywhere(change)
        }
        (Some(Class::ChangeModel(_)), ..)
            if fields.is_some_and(|fields| fields.reading != Reading::Complete)
                && facts.has_body =>
        {
            ByWorkers::Ambiguous
        }
        (.., Some(model)) => ByWorkers::Installed(model),
        (_, Subject::Base | Subject::Upload, _) => {
            ByWorkers::Fixed(fields.and_then(|fields| route.base(fields)))
        }
        _ if let Some(path) = route.object(fields) => ByWorkers::Object(path),
        _ => route.server_test().map_or(ByWorkers::Any, ByWorkers::Route),
    };
    Plan { catalog, workers }
}

impl<'a> Facts<'a> {
    fn model_list(self) -> Option<Option<&'a str>> {
        self.route.model_list().filter(|_| self.has_all_lists)
    }

    /// Whether the request may go to a worker that lacks its model.
    fn is_exempt(self) -> bool {
        if self.route.subject().is_file() {
            self.mode != Mode::Declared || !self.route.is_management()
        } else {
            self.is_plain && self.mode == Mode::Auto && self.route.is_management()
        }
    }

    fn uses(self) -> Uses {
        let Facts {
            request,
            route,
            has_body,
            ..
        } = self;
        let Some(fields) = self.fields.filter(|_| self.is_plain) else {
            return Uses::Unknown;
        };
        // This ignores the `source` of a copy: its destination could be outside a declared list of models.
        let name = fields
            .name
            .as_deref()
            .filter(|_| route.subject() == Subject::Installed);
        let model = fields.model.clone().or_else(|| name.map(Arc::from));
        // The server might find a model that the node can't read.
        let is_hidden = has_body && body::is_compressed(request)
            || fields.has_form_model
            || pontoon_llm::other_fields_in_query(
                request.uri.query().unwrap_or_default(),
                model.as_deref(),
            )
            || route.hides_models();
        match model {
            _ if is_hidden => Uses::Unknown,
            Some(model) => Uses::Model(model),
            None if route.runs_nothing() && !has_body && !self.is_upgrade => Uses::Nothing,
            None if route.changes_object() && fields.reading == Reading::Complete => Uses::Nothing,
            None => Uses::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use pontoon_proto::head::Dialect;

    #[test]
    fn c_obj_3_files_and_live_audio_are_not_buffered_for_a_prompt() {
        for (path, kind, length, is_buffered) in [
            ("/generate", "application/json; charset=utf-8", 0, true),
            (
                "/api/v0/completions",
                "application/x-www-form-urlencoded",
                9,
                true,
            ),
            ("/v1/chat/completions", "", 0, true),
            ("/generate", "Application/JSON ; charset=utf-8", 0, true),
            ("/generate", "application/x-ndjson", 9, false),
            ("/generate", "", 0, false),
            ("/invocations", "audio/wav", 0, false),
            ("/generate", "multipart/form-data; boundary=b", 9, false),
            ("/v1/audio/generate", "application/json", 9, false),
            ("/v1/embeddings", "application/json", 9, false),
        ] {
            let mut request = http::Request::post(path).header("content-type", kind);
            if length > 0 {
                request = request.header(CONTENT_LENGTH, length);
            }
            let (request, ()) = request.body(()).unwrap().into_parts();
            let facts = Facts {
                request: &request,
                route: Route::of(&request, Dialect::Plain),
                is_plain: true,
                is_upgrade: false,
                has_body: true,
                fields: None,
                mode: Mode::NoModels,
                has_all_lists: false,
            };
            assert_eq!(
                needs_body(facts, false, || true).is_some(),
                is_buffered,
                "{path} {kind}"
            );
            assert_eq!(needs_body(facts, false, || false), None);
        }
    }
}
