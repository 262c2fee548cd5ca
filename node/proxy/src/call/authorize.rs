//! Authorizes a call: determines its caller, its function and its terms (versions and timeouts), in the contract's order
//! (C-KEY-1).

use super::authenticate::credential::{authenticate, by_key_or_session_token};
use super::body::buffer::Limits;
use super::body::buffer_budget::User;
use super::cached_auth::{CachedAuth, Target};
use super::models::list as openai;
use super::rewrite::request_head::CredentialSource;
use super::select::admit;
use super::select::admit::Terms;
use super::select::function;
use super::select::function::Route;
use super::select::function_name;
use super::select::{allow, browser, host};
use super::{Call, is_unambiguous_subject};
use crate::auth::identity::Caller;
use crate::auth::oidc::Rejected;
use crate::llm::management;
use crate::session::SessionService;
use bytes::Bytes;
use http::Response;
use pontoon_net::clock;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Head;
use pontoon_proto::id::{FunctionId, VersionId};
use pontoon_proto::key;
use pontoon_raft::catalog::Catalog;

/// The result of a successful authorization.
pub(super) enum Authorized {
    /// The caller may call a function on these terms.
    Call(Caller, Terms),
    /// The node must run a local step before forwarding the call, or instead of it.
    Local(Box<LocalStep>),
}

/// A step that needs no worker.
pub(super) enum LocalStep {
    /// Read the request's content, and authorize again.
    ReadContent(User, Limits),
    Mint(Caller),
    /// Respond to a health check with whether its function is serving.
    Health(bool),
    Respond(Response<Bytes>),
}

impl<J: SessionService> Call<'_, J> {
    pub(super) async fn authorize(&mut self, head: &Head<'_>) -> Result<Authorized, Fault> {
        let cx = self.cx;
        if let Some(reason) = cx.catalog.stale() {
            self.log.reason = Some(reason);
            return Err(Fault::DirectoryUnavailable);
        }
        if let Some(token) = self.link_token() {
            let (caller, redirect) = Box::pin(self.open_link(token))
                .await
                .map_err(|rejected| self.log_rejection(rejected))?;
            self.log.caller = Some(caller.clone());
            return Ok(Authorized::Local(Box::new(LocalStep::Respond(redirect))));
        }
        let catalog = cx.catalog.state();
        let now = clock::unix_seconds();
        let cached = self.connection.cached_auth();
        if let Some(cached) = &cached
            && let Some(caller) = cached.caller(head, &catalog, now)
            && let Some(authorized) = self.authorize_cached(cached, caller, head, &catalog)
        {
            return Ok(authorized);
        }
        // Boxed, because most calls are cached.
        let authorized = Box::pin(self.authorize_uncached(head)).await?;
        // A valid entry is not replaced: if different calls alternate, the first kind stays fast and the others avoid the
        // cost of caching.
        if let Authorized::Call(caller, terms) = &authorized
            && !cached.is_some_and(|cached| cached.is_by(&catalog))
        {
            let route = function::route(self.parts, head, caller, &catalog).ok();
            let target = route.and_then(|route| Target::of(route, self.model().map(AsRef::as_ref)));
            self.connection.cache_auth(
                target.and_then(|target| CachedAuth::of(head, target, terms, &catalog, now)),
            );
        }
        Ok(authorized)
    }

    fn authorize_cached(
        &mut self,
        cached: &CachedAuth,
        caller: &Caller,
        head: &Head<'_>,
        catalog: &Catalog,
    ) -> Option<Authorized> {
        let route = function::route(self.parts, head, caller, catalog).ok()?;
        check_rules(self.parts, head, caller, catalog).ok()?;
        self.is_by_content = route == Route::Model;
        let authorized = if self.is_by_content && self.content.is_none() {
            self.registration.set_caller(caller, None);
            let user = (caller.tenant, caller.owner);
            Authorized::Local(Box::new(LocalStep::ReadContent(user, Limits::Reject)))
        } else {
            let terms = cached.terms(head, Target::of(route, self.model().map(AsRef::as_ref))?)?;
            self.log.function = Some(terms.function.id);
            caller
                .key()
                .inspect(|key| self.cx.counters.key_uses.note(*key));
            Authorized::Call(caller.clone(), terms)
        };
        self.log.caller = Some(caller.clone());
        Some(authorized)
    }

    async fn authorize_uncached(&mut self, head: &Head<'_>) -> Result<Authorized, Fault> {
        let caller = self
            .identify(head)
            .await
            .map_err(|rejected| self.log_rejection(rejected))?;
        if !is_unambiguous_subject(caller.subject()) {
            self.log.reason =
                Some("the credential's subject would reach workers as another subject");
            return Err(Fault::InvalidCredential);
        }
        self.log.caller = Some(caller.clone());
        // The call may have to upload its body before its function is known.
        self.registration.set_caller(&caller, None);
        let catalog = self.cx.catalog.state();
        if catalog.suspended(caller.tenant) {
            return Err(Fault::TenantSuspended);
        }
        let local = |step| Ok(Authorized::Local(Box::new(step)));
        let route = function::route(self.parts, head, &caller, &catalog);
        // A minted token inherits the rules of its key.
        if route != Ok(Route::Mint)
            && let Err(reason) = check_rules(self.parts, head, &caller, &catalog)
        {
            self.log.reason = Some(reason);
            self.format.detail = Some(Box::new(reason.to_owned()));
            return Err(Fault::NotAuthorized);
        }
        self.is_by_content = route == Ok(Route::Model);
        let function = match route? {
            Route::Id(id) => id,
            Route::Name(name) => {
                self.in_catalog(|catalog| function_name::by_name(catalog, &caller, name))
                    .await?
            }
            Route::Host(label) => {
                self.in_catalog(|catalog| function_name::by_host(catalog, &caller, label))
                    .await?
            }
            Route::Model if self.content.is_none() => {
                let user = (caller.tenant, caller.owner);
                return local(LocalStep::ReadContent(user, Limits::Reject));
            }
            Route::Model => {
                self.use_json_errors_if(self.model().is_some());
                self.function_by_content(&caller, head).await?
            }
            Route::Models(id) => {
                let of = caller.only_function();
                let parts = self.parts;
                let list =
                    self.in_catalog(|catalog| openai::models(catalog, &caller, of, id, parts));
                return local(LocalStep::Respond(list.await?));
            }
            Route::Mint => return local(LocalStep::Mint(caller)),
        };
        self.log.function = Some(function);
        let terms = self
            .admit_to_sessions(&caller, function, head.version?, head)
            .await?;
        Ok(Authorized::Call(caller, terms))
    }

    /// Authenticates by the usual credential headers. If they contain neither a valid credential nor one of Pontoon's,
    /// `authorization` belongs to the worker, and an API key header or a browser link's cookie is used instead (C-KEY-7).
    async fn identify(&mut self, head: &Head<'_>) -> Result<Caller, Rejected> {
        let usual = authenticate(self.cx, head).await;
        if usual.is_ok()
            || head
                .credential
                .is_ok_and(|credential| credential.starts_with(key::PREFIX))
        {
            return usual;
        }
        let (source, result) = match head.api_key {
            Some(api_key) => (
                CredentialSource::ApiKey,
                Some(by_key_or_session_token(self.cx, api_key).await),
            ),
            None => (CredentialSource::Cookie, self.by_cookie().await),
        };
        self.credential = source;
        result.unwrap_or(usual)
    }

    /// Applies the rules that depend on the request's host and path, and so can't be cached with its credential.
    pub(super) async fn check_target(
        &mut self,
        head: &Head<'_>,
        caller: &Caller,
        terms: &Terms,
    ) -> Result<(), Fault> {
        let domain = self.cx.function_domain.as_deref();
        let other =
            domain.and_then(|domain| host::other_function(self.parts, domain, terms.function.id));
        if let Some(other) = other
            && (browser::is_browser(self.parts) || !Box::pin(self.may_call(head, other)).await?)
        {
            self.log.reason = Some("the request's host belongs to another function");
            return Err(Fault::NotAuthorized);
        }
        let is_owner = caller.session_token().is_none() && caller.tenant == terms.function.tenant;
        if !is_owner
            && terms.interfaces.any_openai()
            && management::is_for_owner(&self.parts.method, &self.parts.uri)
        {
            self.log.reason = Some(
                "session tokens and guests can't use the worker's management routes, or list its objects",
            );
            return Err(Fault::NotAuthorized);
        }
        Ok(())
    }

    /// Whether the request's credential may call this function. Trusts and the authority decide that for each function.
    async fn may_call(&mut self, head: &Head<'_>, function: FunctionId) -> Result<bool, Fault> {
        let head = Head {
            function: Ok(function),
            version: Ok(None),
            cookies: Vec::new(),
            ..*head
        };
        let admitted = match self.identify(&head).await {
            Ok(caller) => self
                .in_catalog(|catalog| admit::admit(catalog, &caller, function, None, false, &head))
                .await
                .map(drop),
            Err(rejected) => Err(rejected.fault),
        };
        match admitted {
            Err(fault @ (Fault::DirectoryUnavailable | Fault::Unchecked)) => Err(fault),
            admitted => Ok(admitted.is_ok()),
        }
    }

    fn log_rejection(&mut self, rejected: Rejected) -> Fault {
        self.log.reason = rejected.reason;
        rejected.fault
    }

    /// Determines the terms of the call.
    pub(super) async fn admit(
        &self,
        caller: &Caller,
        function: FunctionId,
        head: &Head<'_>,
    ) -> Result<Terms, Fault> {
        let version = head.version?;
        let by_model = self.is_by_content;
        self.in_catalog(|catalog| admit::admit(catalog, caller, function, version, by_model, head))
            .await
    }

    /// The same for a call that may belong to a session on an inactive version.
    pub(super) async fn admit_to_sessions(
        &self,
        caller: &Caller,
        function: FunctionId,
        version: Option<VersionId>,
        head: &Head<'_>,
    ) -> Result<Terms, Fault> {
        let by_model = self.is_by_content;
        self.in_catalog(|catalog| {
            admit::admit_to_sessions(catalog, caller, function, version, by_model, head)
        })
        .await
    }

    /// Runs a lookup in this node's replica. `FunctionNotFound` is confirmed by a linearizable read (H-7).
    pub(super) async fn in_catalog<T>(
        &self,
        lookup: impl Fn(&Catalog) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let replica = &self.cx.catalog;
        match lookup(&replica.state()) {
            Err(Fault::FunctionNotFound) => {}
            found => return found,
        }
        lookup(&*replica.read().await.ok_or(Fault::DirectoryUnavailable)?)
    }
}

/// Applies `--allow` of the caller's key, or of the key that has minted its token.
fn check_rules(
    request: &http::request::Parts,
    head: &Head<'_>,
    caller: &Caller,
    catalog: &Catalog,
) -> Result<(), &'static str> {
    match caller.billed_key().map(|key| catalog.allowed(key)) {
        None | Some([]) => Ok(()),
        Some(rules) => allow::check(rules, request, head.absorb),
    }
}
