//! Reads the `model` (C-API, C-MOD) and the stored object (C-OBJ) of a request to OpenAI's API, and finds its function by them.
//! It also reads the body of a chat request, whose conversation prefers a worker (C-ANY-9).

use super::buffer::Limits;
use super::buffer_budget::User;
use crate::auth::identity::Caller;
use crate::auth::recent::Hash;
use crate::call::Call;
use crate::call::exchange::Exchange;
use crate::call::models::holder::Holder;
use crate::call::models::resolve as listed;
use crate::call::select::admit;
use crate::call::select::admit::Terms;
use crate::call::select::function;
use crate::llm::fields as model;
use crate::llm::fields::Fields;
use crate::llm::management;
use crate::llm::route as openai_path;
use crate::llm::route::Object;
use crate::session::SessionService;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE};
use http::{Method, request};
use pontoon_net::tasks;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Head;
use pontoon_proto::id::FunctionId;
use pontoon_raft::catalog::base_name;
use pontoon_raft::catalog::command::Function;
use ring::digest::{SHA256, digest};
use std::sync::Arc;

/// The maximum size of a body that is routed by its content.
pub(crate) const BODY_MAX: usize = 32 << 20;

/// Larger bodies are parsed on another thread, because that would delay other calls for more than a millisecond.
const PARSED_INLINE_MAX: usize = 256 << 10;

const COMPRESSED: &str = "the body is compressed, so its model can't be read; send it uncompressed, or name the function in the \
                          function-id header or the host, or use a key for one function";

/// The routing information from a request's body or query.
pub(crate) struct Content {
    pub(crate) fields: Fields,
    /// Set if the function was chosen by the request's stored object.
    pub(crate) holder: Option<Holder>,
}

fn model_key(caller: &Caller, model: &str) -> Hash {
    let text = [caller.tenant.0.as_bytes(), base_name(model).as_bytes()].concat();
    digest(&SHA256, &text)
        .as_ref()
        .try_into()
        .unwrap_or_default()
}

pub(crate) fn is_compressed(request: &request::Parts) -> bool {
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
    pub(crate) fn object(&self) -> Option<Object<'_>> {
        let in_path = Object::in_path(self.parts.uri.path()).map(|(object, _)| object);
        in_path.or_else(|| Object::in_body(self.parts, &self.content.as_ref()?.fields))
    }

    pub(crate) fn explain(&mut self, fault: Fault, detail: Option<String>) -> Fault {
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
    pub(crate) fn named_model(&self) -> Option<Arc<str>> {
        let fields = &self.content.as_ref()?.fields;
        let other = fields.name.as_deref().or(fields.source.as_deref());
        fields.model.clone().or_else(|| {
            other
                .filter(|_| openai_path::is_about_model(self.parts))
                .map(Arc::from)
        })
    }
}
