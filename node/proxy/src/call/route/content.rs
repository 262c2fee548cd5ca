//! Routes a request to OpenAI's API by its content: its `model` (C-API, C-MOD), and the stored object that it continues (C-OBJ).
//! It also reads the body of a chat request, whose conversation prefers a worker (C-ANY-9).

use super::admit::{self, Terms};
use super::buffer::Limits;
use super::buffer_budget::User;
use super::holder::Holder;
use super::model::{self, Fields};
use super::openai_path::{self, Object};
use super::{function, function_name, listed, management};
use crate::admission::Eligible;
use crate::auth::identity::Caller;
use crate::auth::recent::Hash;
use crate::call::Call;
use crate::call::authorize::LocalStep;
use crate::call::exchange::Exchange;
use crate::call::local::openai;
use crate::session::SessionService;
use http::header::{CONTENT_ENCODING, CONTENT_LENGTH, CONTENT_TYPE};
use http::{Method, request};
use pontoon_net::tasks;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{Dialect, Head};
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::command::{Function, Version};
use pontoon_raft::catalog::{Catalog, Models, base_name};
use ring::digest::{SHA256, digest};
use std::slice;
use std::sync::Arc;

/// The maximum size of a body that is routed by its content.
const BODY_MAX: usize = 32 << 20;

/// Larger bodies are parsed on another thread, because that would delay other calls for more than a millisecond.
const PARSED_INLINE_MAX: usize = 256 << 10;

const COMPRESSED: &str = "the body is compressed, so its model can't be read; send it uncompressed, or name the function in the \
                          function-id header or the host, or use a key for one function";

const COMPRESSED_FOR_LIST: &str =
    "the body is compressed, and this function allows only some models; send it uncompressed";

const NEEDS_MODEL: &str =
    "this function allows only some models, so the request must name one and no other";

/// The routing information from a request's body or query.
pub(crate) struct Content {
    pub(crate) fields: Fields,
    /// Set if the function was chosen by the request's stored object.
    holder: Option<Holder>,
}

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

fn model_key(caller: &Caller, model: &str) -> Hash {
    let text = [caller.tenant.0.as_bytes(), base_name(model).as_bytes()].concat();
    digest(&SHA256, &text)
        .as_ref()
        .try_into()
        .unwrap_or_default()
}

/// Narrows the terms to the version of some workers, and the call to those.
fn held_by(holder: Holder, terms: &mut Terms) -> Option<Eligible> {
    let version = terms.versions.iter().find(|one| one.id == holder.version)?;
    terms.versions = Arc::new([version.clone()]);
    Some(Eligible::Only(holder.workers))
}

fn is_compressed(request: &request::Parts) -> bool {
    let mut codings = request.headers.get_all(CONTENT_ENCODING).iter();
    codings.any(|coding| !coding.as_bytes().eq_ignore_ascii_case(b"identity"))
}

impl<J: SessionService> Call<'_, J> {
    /// Reads the request's fields. `None` if the client has left.
    pub(crate) async fn read_content(
        &self,
        exchange: &mut Exchange,
        user: User,
        limits: Limits,
    ) -> Result<Option<Content>, Fault> {
        let parts = self.parts;
        let mut fields = Fields::default();
        if parts.method == Method::CONNECT || !exchange.has_body() {
            fields.model = parts.uri.query().and_then(model::in_query);
        } else {
            let Some(body) = self.buffer_body(exchange, user, BODY_MAX, limits).await? else {
                return Ok(None);
            };
            // With conflicting content types, the worker might use a different one than the node.
            let content_type = parts.headers.get(CONTENT_TYPE).cloned();
            let mut types = parts.headers.get_all(CONTENT_TYPE).iter();
            if types.all(|one| Some(one) == content_type.as_ref()) {
                let length = body.len();
                let is_chat = openai_path::is_chat(parts);
                let parse = move || {
                    let content_type = content_type.as_ref().and_then(|value| value.to_str().ok());
                    model::in_body(content_type.unwrap_or_default(), &body, is_chat)
                };
                fields = if length <= PARSED_INLINE_MAX {
                    parse()
                } else {
                    tasks::blocking(parse).await.map_err(|_| Fault::Internal)?
                };
            }
        }
        fields.model.take_if(|model| model.is_empty());
        Ok(Some(Content {
            fields,
            holder: None,
        }))
    }

    pub(crate) fn model(&self) -> Option<&Arc<str>> {
        self.content.as_ref()?.fields.model.as_ref()
    }

    /// The stored object that the request continues.
    fn object(&self) -> Option<Object<'_>> {
        let in_path = Object::in_path(self.parts.uri.path()).map(|(object, _)| object);
        in_path.or_else(|| Object::in_body(self.parts, &self.content.as_ref()?.fields))
    }

    pub(super) fn explain(&mut self, fault: Fault, detail: Option<String>) -> Fault {
        self.format.detail = detail.map(Box::new);
        fault
    }

    /// The function of a request that names none, once its content has been read.
    pub(crate) async fn function_by_content(
        &mut self,
        caller: &Caller,
        head: &Head<'_>,
    ) -> Result<FunctionId, Fault> {
        // Only the tenant's own workers may learn its object ids, and only they are asked for new models.
        let own_terms = |call: &Self| {
            let catalog = call.cx.catalog.state();
            let version = head.version?;
            let admit = |id| admit::admit(&catalog, caller, id, version, true, head).ok();
            let own = catalog.functions_of(caller.tenant);
            Ok::<Vec<Terms>, Fault>(own.filter_map(|function| admit(function.id)).collect())
        };
        if let Some(model) = self.named_model() {
            let answered = || {
                self.cx
                    .objects
                    .answered
                    .lock()
                    .get(&model_key(caller, &model))
                    .copied()
            };
            let found =
                self.in_catalog(|catalog| listed::function_of(catalog, caller, &model, answered));
            return match found.await {
                Err(fault @ Fault::FunctionNotFound) => {
                    let catalog = self.cx.catalog.state();
                    // `/api/pull` names a model that no worker has yet.
                    if management::is_management(&self.parts.method, &self.parts.uri)
                        && let Some(function) = listed::only_auto(&catalog, caller)
                    {
                        return Ok(function);
                    }
                    if !listed::is_claimed(&catalog, caller, &model)
                        && let Some(holder) =
                            self.find_listing(caller, &own_terms(self)?, &model).await?
                    {
                        return Ok(holder.function);
                    }
                    let detail = listed::explain(&catalog, caller, None, &model);
                    Err(self.explain(fault, detail))
                }
                found => found,
            };
        }
        if let Some(object) = self.object() {
            let all = own_terms(self)?;
            let candidates = self.candidates(&all);
            let holder = self.find_holder(caller, object, &candidates).await?;
            if let Some((holder, content)) = holder.zip(self.content.as_mut()) {
                return Ok(content.holder.insert(holder).function);
            }
        }
        Err(if is_compressed(self.parts) {
            self.explain(Fault::NoModel, Some(COMPRESSED.to_owned()))
        } else if self.parts.uri.path().starts_with(function::API) {
            Fault::NoModel
        } else {
            Fault::NoFunctionId
        })
    }

    /// Records that a function has served a model that it doesn't list (C-MOD-5). A caller that names the function can't take a
    /// name from another one that way, and a session token can't record any.
    pub(crate) fn keep_model(&self, caller: &Caller, function: &Function, model: &str) {
        let is_free = || {
            caller.session_token().is_none()
                && !listed::is_known(&self.cx.catalog.state(), caller.tenant, model)
        };
        if function.tenant == caller.tenant
            && self.parts.method == Method::POST
            && (self.is_by_content || is_free())
        {
            self.cx
                .objects
                .answered
                .lock()
                .put(model_key(caller, model), function.id);
        }
    }

    /// The model that the request names, in any field of its API.
    fn named_model(&self) -> Option<Arc<str>> {
        let fields = &self.content.as_ref()?.fields;
        let other = fields.name.as_deref().or(fields.source.as_deref());
        fields.model.clone().or_else(|| {
            other
                .filter(|_| openai_path::is_about_model(self.parts))
                .map(Arc::from)
        })
    }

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
                .and_then(|holder| held_by(holder, terms))
                .unwrap_or(eligible),
        ))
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
        let model = self.model().cloned();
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
