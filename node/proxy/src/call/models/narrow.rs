//! Narrows a call to the versions and workers of its function that have its model (C-MOD) or its stored object (C-OBJ).

use super::holder::Holder;
use super::list as openai;
use super::resolve as listed;
use crate::admission::Eligible;
use crate::auth::identity::Caller;
use crate::call::Call;
use crate::call::authorize::LocalStep;
use crate::call::body::buffer::Limits;
use crate::call::body::content::{BODY_MAX, is_compressed};
use crate::call::select::admit::Terms;
use crate::call::select::{function, function_name};
use crate::llm::route as openai_path;
use crate::llm::route::Object;
use crate::llm::{fields as model, management};
use crate::session::SessionService;
use http::Method;
use http::header::CONTENT_LENGTH;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, Head};
use pontoon_raft::catalog::command::Version;
use pontoon_raft::catalog::{Catalog, Models};
use std::slice;
use std::sync::Arc;

const COMPRESSED_FOR_LIST: &str =
    "the body is compressed, and this function allows only some models; send it uncompressed";

const NEEDS_MODEL: &str =
    "this function allows only some models, so the request must name one and no other";

/// The result of [`Call::narrow`].
pub(crate) enum Narrowed {
    To(Eligible),
    After(LocalStep),
}

/// The model that a request may make a worker run.
#[derive(Clone, Copy)]
enum Uses<'a> {
    Nothing,
    Model(&'a str),
    Unknown,
}

/// The meaning of a name that no version of the function claims.
enum Unclaimed {
    /// Another name of this listed model.
    Model(Arc<str>),
    /// The function's own name or alias.
    Function,
}

impl Uses<'_> {
    fn fits(self, models: &Models) -> bool {
        match self {
            Uses::Nothing => true,
            Uses::Model(name) => models.claim(name).is_some(),
            Uses::Unknown => models.only().is_empty(),
        }
    }
}

/// Narrows the terms to the version of some workers, and the call to those.
fn held_by(holder: Holder, terms: &mut Terms) -> Option<Eligible> {
    let version = terms.versions.iter().find(|one| one.id == holder.version)?;
    terms.versions = Arc::new([version.clone()]);
    Some(Eligible::Only(holder.workers))
}

impl<J: SessionService> Call<'_, J> {
    /// Whether [`Call::narrow`] has anything to do. False for most calls.
    pub(crate) fn may_narrow(&self, terms: &Terms) -> bool {
        let has_choice = || match &terms.versions[..] {
            [only] => self.cx.balancer.has_several_workers(only.id),
            _ => true,
        };
        terms.interfaces.has_models()
            || terms.interfaces.any_openai()
                && (self.object().is_some()
                    || (openai_path::is_ollama_list(self.parts)
                        || self.content.is_none() && openai_path::prefers_a_worker(self.parts))
                        && has_choice())
    }

    /// Narrows a call to the versions and workers that have its model or its object.
    pub(crate) async fn narrow(
        &mut self,
        caller: &Caller,
        terms: &mut Terms,
        head: &Head<'_>,
        has_body: bool,
        is_upgrade: bool,
    ) -> Result<Narrowed, Fault> {
        let parts = self.parts;
        let user = (caller.tenant, caller.owner);
        let is_plain = head.dialect == Dialect::Plain;
        let mut eligible = Eligible::All;
        if is_plain
            && !has_body
            && !is_upgrade
            && openai_path::is_ollama_list(parts)
            && let Some(merged) = self.merge_lists(caller, terms).await?
        {
            return Ok(Narrowed::After(LocalStep::Respond(merged)));
        }
        if terms.interfaces.has_models() {
            let catalog = self.cx.catalog.state();
            let models = |one: &Arc<Version>| catalog.models(one.id);
            if let Some(id) = function::models_path(parts).filter(|_| is_plain)
                && terms.versions.iter().all(|one| models(one).is_some())
            {
                let of = Some(terms.function.id);
                let list =
                    self.in_catalog(|catalog| openai::models(catalog, caller, of, id, parts));
                return Ok(Narrowed::After(LocalStep::Respond(list.await?)));
            }
            let mut all = terms.versions.iter().filter_map(models);
            let is_limited = all.any(|models| !models.only().is_empty());
            let is_exempt = openai_path::is_upload(parts)
                || !is_limited && management::is_management(&parts.method, &parts.uri);
            let is_about_model = is_plain && !is_limited && openai_path::is_about_model(parts);
            if is_plain && (!is_exempt || is_about_model) && self.content.is_none() {
                return Ok(Narrowed::After(LocalStep::ReadContent(
                    user,
                    Limits::Reject,
                )));
            }
            let installed = self.named_model().filter(|_| is_about_model);
            if let Some(installed) = installed.filter(|_| is_exempt || self.model().is_none()) {
                // The catalog may not have the latest pull or deletion yet.
                let holder = self
                    .find_listing(caller, slice::from_ref(terms), &installed)
                    .await?;
                eligible = holder
                    .and_then(|holder| held_by(holder, terms))
                    .unwrap_or_default();
            } else if !(is_plain && is_exempt) {
                eligible = self
                    .narrow_by_model(caller, terms, is_plain, has_body, is_upgrade)
                    .await?;
            }
        }
        // A slow body must not hold one of the few tunnels without a slot.
        if is_plain && has_body && self.content.is_none() && openai_path::is_unslotted(parts, true)
        {
            return Ok(Narrowed::After(LocalStep::ReadContent(
                user,
                Limits::Reject,
            )));
        }
        let is_unread = self.content.is_none() && has_body && openai_path::prefers_a_worker(parts);
        if !is_plain || !(is_unread || self.object().is_some()) {
            return Ok(Narrowed::To(eligible));
        }
        let mut holder = self
            .content
            .as_ref()
            .and_then(|content| content.holder.clone());
        let candidates = self.candidates(slice::from_ref(terms));
        if holder.is_none() && candidates.len() > 1 {
            let length = parts.headers.get(CONTENT_LENGTH);
            let length = length.and_then(|value| value.to_str().ok()?.parse().ok());
            if is_unread && !is_compressed(parts) && length.unwrap_or(0) <= BODY_MAX {
                return Ok(Narrowed::After(LocalStep::ReadContent(
                    user,
                    Limits::Stream,
                )));
            }
            if let Some(object) = self.object() {
                holder = self.find_holder(caller, object, &candidates).await?;
            }
        }
        Ok(Narrowed::To(
            holder
                .and_then(|holder| self.with_model(holder, &eligible))
                .and_then(|holder| held_by(holder, terms))
                .unwrap_or(eligible),
        ))
    }

    /// Those of an object's workers that may have the call's model. Some servers would run their own model instead.
    fn with_model(&self, mut holder: Holder, eligible: &Eligible) -> Option<Holder> {
        let catalog = self.cx.catalog.state();
        if let (Eligible::WithModel(name), Some(models)) =
            (eligible, catalog.models(holder.version))
        {
            let workers = holder.workers.iter().copied();
            holder.workers = workers
                .filter(|worker| models.worker_has(*worker, name) != Some(false))
                .collect();
        }
        (!holder.workers.is_empty()).then_some(holder)
    }

    /// Resolves a name that is not in the lists of a function with `--models auto` (C-MOD-6).
    fn unclaimed(&self, caller: &Caller, terms: &Terms, name: &str) -> Option<Unclaimed> {
        let catalog = self.cx.catalog.state();
        let all = || {
            terms
                .versions
                .iter()
                .map(|one| catalog.models(one.id).map(AsRef::as_ref))
        };
        let is_started = |models: &&Models| !listed::is_unstarted(models, all().flatten());
        if all().any(|models| {
            models.is_none_or(|models| models.claim(name).is_some() && is_started(&models))
        }) {
            return None;
        }
        let is_own = || {
            all().flatten().any(|models| models.only().is_empty())
                && function_name::by_model(&catalog, caller, name) == Some(Ok(terms.function.id))
        };
        let listed =
            listed::other_name(all().flatten(), name).map(|id| Unclaimed::Model(id.into()));
        listed.or_else(|| is_own().then_some(Unclaimed::Function))
    }

    async fn narrow_by_model(
        &mut self,
        caller: &Caller,
        terms: &mut Terms,
        is_plain: bool,
        has_body: bool,
        is_upgrade: bool,
    ) -> Result<Eligible, Fault> {
        let parts = self.parts;
        // Unlike `named_model`, this ignores the `source` of a copy: its destination could be outside a declared list of models.
        let name = || {
            self.content
                .as_ref()?
                .fields
                .name
                .as_deref()
                .filter(|_| openai_path::is_about_model(parts))
        };
        let model = self.model().cloned().or_else(|| name().map(Arc::from));
        let unclaimed = model
            .as_deref()
            .and_then(|name| self.unclaimed(caller, terms, name));
        let query = parts.uri.query().unwrap_or_default();
        let is_read = matches!(parts.method, Method::GET | Method::HEAD)
            || parts.method == Method::DELETE && Object::in_path(parts.uri.path()).is_some();
        let uses = match model.as_deref() {
            // The server might find a model that the node can't read.
            _ if !is_plain || has_body && is_compressed(parts) => Uses::Unknown,
            _ if (self.content.as_ref()).is_some_and(|one| one.fields.has_form_model) => {
                Uses::Unknown
            }
            _ if model::other_in_query(query, model.as_deref()) => Uses::Unknown,
            _ if !is_read && openai_path::hides_models(parts) => Uses::Unknown,
            Some(model) => match &unclaimed {
                None => Uses::Model(model),
                Some(Unclaimed::Model(listed)) => Uses::Model(listed),
                Some(Unclaimed::Function) => Uses::Unknown,
            },
            None if is_read && !has_body && !is_upgrade => Uses::Nothing,
            None if openai_path::is_about_object(parts) && !self.is_unreadable() => Uses::Nothing,
            None => Uses::Unknown,
        };
        let serving = |catalog: &Catalog| {
            let fits = |one: &&Arc<Version>| {
                let all = terms
                    .versions
                    .iter()
                    .filter_map(|one| catalog.models(one.id));
                catalog.models(one.id).is_none_or(|models| {
                    // The worker gets the name that the client has sent.
                    let is_allowed = unclaimed.is_none() || models.only().is_empty();
                    is_allowed
                        && uses.fits(models)
                        && !listed::is_unstarted(models, all.map(AsRef::as_ref))
                })
            };
            // Weights must not draw a version whose workers lack the model, while those of another have it.
            let is_served = |one: &&Arc<Version>| match (uses, catalog.models(one.id)) {
                (Uses::Model(name), Some(models)) => {
                    models.find(name).is_some() || models.is_incomplete()
                }
                _ => true,
            };
            let fitting = terms.versions.iter().filter(fits);
            let mut versions: Arc<[_]> = fitting.clone().filter(is_served).cloned().collect();
            if versions.is_empty() {
                versions = fitting.cloned().collect();
            }
            match uses {
                _ if !versions.is_empty() => Ok(versions),
                Uses::Model(_) => Err(Fault::FunctionNotFound),
                _ => Err(Fault::NoModel),
            }
        };
        match (self.in_catalog(serving).await, uses) {
            (Ok(versions), _) => terms.versions = versions,
            (Err(fault @ Fault::FunctionNotFound), Uses::Model(model)) => {
                let holder = self
                    .find_listing(caller, slice::from_ref(terms), model)
                    .await?;
                if let Some(eligible) = holder.and_then(|holder| held_by(holder, terms)) {
                    return Ok(eligible);
                }
                let catalog = self.cx.catalog.state();
                let of = Some(terms.function.id);
                return Err(self.explain(fault, listed::explain(&catalog, caller, of, model)));
            }
            (Err(fault @ Fault::NoModel), _) => {
                let detail = if is_compressed(parts) {
                    COMPRESSED_FOR_LIST
                } else {
                    NEEDS_MODEL
                };
                return Err(self.explain(fault, Some(detail.to_owned())));
            }
            (Err(fault), _) => return Err(fault),
        }
        Ok(match (uses, &unclaimed, &model) {
            (Uses::Model(_), Some(Unclaimed::Model(name)), _) | (Uses::Model(_), _, Some(name)) => {
                self.log.model = Some(name.clone());
                Eligible::WithModel(name.clone())
            }
            _ => Eligible::All,
        })
    }

    /// Whether the body may have a model that could not be read.
    fn is_unreadable(&self) -> bool {
        (self.content.as_ref()).is_some_and(|content| content.fields.is_unreadable)
    }
}
