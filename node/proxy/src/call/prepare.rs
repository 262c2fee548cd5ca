//! Prepares a call for forwarding: authorizes it, validates it, and finds its session or worker. The checks run in the
//! contract's order (C-KEY-1).

use super::Call;
use super::acquire::keepalive::Keepalive;
use super::acquire::locate::{Backend, CallError, Located, Lookup};
use super::acquire::wanted;
use super::acquire::wanted::Ends;
use super::authorize::{Authorized, LocalStep};
use super::exchange::upgrade::Upgrade;
use super::fault::ErrorBody;
use super::local::probe;
use super::models::narrow::Narrowed;
use super::models::resolve as listed;
use super::rewrite::request_head;
use super::rewrite::request_head::CredentialSource;
use super::select::admit;
use super::select::admit::Terms;
use super::select::{browser, function, interface};
use crate::admission::Patience;
use crate::admission::{CallRequest, Eligible};
use crate::auth::identity::Caller;
use crate::auth::identity::Reach;
use crate::llm::route as openai_path;
use crate::session::pin::Key;
use crate::session::{SessionHandle, SessionService};
use crate::tunnel::CallKind;
use http::Method;
use http::header::ORIGIN;
use pontoon_net::{clock, random};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::KEEPALIVE;
use pontoon_proto::head::{Dialect, Head, Wanted};
use pontoon_proto::id::RequestId;
use pontoon_raft::catalog::Catalog;
use pontoon_raft::directory::command::Name;
use std::sync::Arc;
use tokio::time::Instant;

/// The next step of a call.
pub(super) enum Next<M: SessionHandle> {
    Forward(Box<Prepared<M>>),
    /// An absorbed call needs no worker. Its response names the session that it opened or found.
    Absorbed {
        session: Option<RequestId>,
        /// Other clients of its caller get the same one.
        is_shared: bool,
    },
    Local(Box<LocalStep>),
    /// The call must be prepared again.
    Again,
}

/// A call that is ready to be forwarded.
pub(super) struct Prepared<M: SessionHandle> {
    pub(super) located: Located<M>,
    pub(super) request: CallRequest,
    pub(super) caller: Caller,
    pub(super) terms: Terms,
    pub(super) upgrade: Option<Box<Upgrade>>,
    pub(super) ends: Ends,
}

/// The properties of an authorized call from which its request for a worker is built.
struct Intent<'h, 'a> {
    head: &'h Head<'h>,
    caller: &'h Caller,
    terms: &'a Terms,
    is_upgrade: bool,
    has_body: bool,
}

impl<'a, J: SessionService> Call<'a, J> {
    /// `can_upgrade` is whether the client's connection can switch protocols.
    pub(super) async fn prepare(
        &mut self,
        head: &mut Head<'a>,
        can_upgrade: bool,
        has_body: bool,
    ) -> Result<Next<J::Handle>, CallError> {
        let upgrade = Upgrade::wanted(self.parts, can_upgrade, random::bytes)?.map(Box::new);
        if self.is_probe
            && let Some(is_serving) = Box::pin(self.probe(head)).await
        {
            return Ok(Next::Local(Box::new(LocalStep::Health(is_serving))));
        }
        let (caller, mut terms) = match self.authorize(head).await? {
            Authorized::Call(caller, terms) => (caller, terms),
            Authorized::Local(step) => return Ok(Next::Local(step)),
        };
        if let Some(of_session) = self.inactive_terms(head, &caller, &terms, upgrade.is_some()) {
            terms = of_session;
        } else if !terms.is_active() && !matches!(head.session, Wanted::Named(_)) {
            // This replica may not know an active version yet (H-7).
            terms = Box::pin(self.admit(&caller, terms.function.id, head)).await?;
        }
        self.use_json_errors_if(terms.interfaces.all(interface::is_openai));
        self.registration
            .set_caller(&caller, Some(terms.function.id));
        self.check_target(head, &caller, &terms).await?;
        let mut lookup = {
            let mut eligible = Eligible::All;
            if head.chooses_worker {
                self.choose_worker(&caller, &mut terms)?;
            }
            if !self.is_probe && self.may_narrow(&terms) {
                let narrow = self.narrow(&caller, &mut terms, head, has_body, upgrade.is_some());
                eligible = match Box::pin(narrow).await? {
                    Narrowed::To(eligible) => eligible,
                    Narrowed::After(step) => return Ok(Next::Local(Box::new(step))),
                };
            }
            if let Some(worker) = self.chosen.as_deref().copied() {
                eligible =
                    Box::pin(self.narrow_to_chosen(&caller, &terms, worker, &eligible)).await?;
            }
            let catalog = self.cx.catalog.state();
            let name = self.choose_session(head, &caller, &terms, &catalog)?;
            let intent = Intent {
                head,
                caller: &caller,
                terms: &terms,
                is_upgrade: upgrade.is_some(),
                has_body,
            };
            let request = self.request(&intent, name, eligible, &catalog)?;
            self.log.admitted_at = Some(request.began);
            self.lookup(&intent, request)?
        };
        let absorbs = head.absorb && matches!(self.parts.method, Method::POST | Method::DELETE);
        let is_stateless = lookup.choose_stateless(&self.parts.headers);
        let keepalive = absorbs.then(|| Keepalive::of(self.parts)).flatten();
        if absorbs && (is_stateless || matches!(head.session, Wanted::Named(_)))
            || keepalive.is_some_and(|kind| kind != Keepalive::Open)
        {
            // It needs no slot, so it is no call of its function.
            self.log.admitted_at = None;
        }
        let located = match (is_stateless, absorbs) {
            (true, true) => return Err(Fault::NoSessions.into()),
            (true, false) if lookup.request.unslotted && lookup.request.kind == CallKind::Grpc => {
                Box::pin(self.assign_or_queue(&mut lookup.request))
                    .await
                    .map_err(CallError::from)
            }
            (true, false) if let Some(&worker) = self.chosen.as_deref() => {
                match Box::pin(self.assign_chosen(&lookup.request, worker)).await {
                    Some(located) => located.map_err(CallError::from),
                    None => return Ok(Next::Again),
                }
            }
            (true, false) => self.assign(&lookup.request).await.map_err(CallError::from),
            (false, true) => {
                let absorbed = match keepalive {
                    Some(keepalive) => Box::pin(lookup.keep_alive(keepalive)).await,
                    None => Box::pin(lookup.absorb(&self.parts.method)).await,
                };
                let is_shared = wanted::is_selected_by_credential(&caller, &terms);
                return absorbed
                    .map(|session| Next::Absorbed { session, is_shared })
                    .or_else(|error| self.after_lookup_error(error, &lookup));
            }
            (false, false) => {
                if lookup.request.name.is_some() && self.parts.headers.contains_key(KEEPALIVE) {
                    Box::pin(lookup.check_name(&self.parts.headers)).await?;
                }
                lookup.locate().await
            }
        };
        let located = match located.map_err(|error| self.after_lookup_error(error, &lookup)) {
            Ok(located) => located,
            Err(next) => return next,
        };
        self.log.session = Some(located.id);
        self.log.version = Some(located.version);
        if let Backend::Stateless(assignment) = &located.backend {
            self.log.is_stateless = true;
            self.log.remembered = assignment.has_remembered_worker();
        }
        if !terms
            .versions
            .iter()
            .any(|known| known.id == located.version)
        {
            // A replica has lagged. The catalog knows the session's version by now (H-7).
            let admit_again = async {
                let terms = self
                    .admit_to_sessions(&caller, terms.function.id, Some(located.version), head)
                    .await?;
                self.check_target(head, &caller, &terms).await?;
                Ok::<_, CallError>(terms)
            };
            terms = Box::pin(admit_again).await?;
        }
        let interface = terms.interfaces.get(located.version);
        self.use_json_errors_if(interface.is_some_and(interface::is_openai));
        let request = lookup.request;
        let ends = match terms.interfaces.session_header(located.version) {
            Some(_) => wanted::ends(head, self.parts, &terms, request.name.is_some()),
            None => Ends::Never,
        };
        Ok(Next::Forward(Box::new(Prepared {
            located,
            request,
            caller,
            terms,
            upgrade,
            ends,
        })))
    }

    /// The terms of the inactive version on which the call's session runs, if any.
    fn inactive_terms(
        &mut self,
        head: &Head<'_>,
        caller: &Caller,
        terms: &Terms,
        is_upgrade: bool,
    ) -> Option<Terms> {
        let all = terms
            .inactive
            .as_ref()
            .filter(|_| !self.has_outdated_terms)?;
        let catalog = self.cx.catalog.state();
        let found = all.iter().find(|terms| {
            let mut head = Head {
                cookies: head.cookies.clone(),
                ..*head
            };
            let name = wanted::choose(&mut head, self.parts, caller, terms, &catalog);
            let intent = Intent {
                head: &head,
                caller,
                terms,
                is_upgrade,
                has_body: false,
            };
            let request =
                name.and_then(|name| self.request(&intent, name, Eligible::All, &catalog));
            let lookup = request.and_then(|request| self.lookup(&intent, request));
            lookup.is_ok_and(|lookup| lookup.has_session())
        });
        found.map(|terms| terms.for_call(head))
    }

    /// Gives a call one more try if its versions are inactive by now, because the function may have another.
    fn after_lookup_error(
        &mut self,
        error: CallError,
        lookup: &Lookup<'_, J>,
    ) -> Result<Next<J::Handle>, CallError> {
        if error.fault == Fault::FunctionNotFound
            && !std::mem::replace(&mut self.has_outdated_terms, true)
        {
            return Ok(Next::Again);
        }
        self.explain_timeout(&error, lookup);
        Err(error)
    }

    /// Records why a call without a session has timed out in its queue.
    fn explain_timeout(&mut self, error: &CallError, lookup: &Lookup<'_, J>) {
        let is_timeout = error.fault == Fault::NoWorkerInTime;
        let is_resume = lookup.head.session != Wanted::Any
            && lookup
                .request
                .versions
                .iter()
                .any(|one| !self.cx.catalog.state().stateless(one.id));
        if is_timeout && error.session.is_none() && !is_resume {
            let reason = self.cx.balancer.explain(&lookup.request);
            self.log.reason = Some(reason);
            // SDKs show only the message.
            if self.format.body == ErrorBody::Json && self.format.dialect == Dialect::Plain {
                self.format.detail = Some(Box::new(reason.to_owned()));
            }
            self.has_public_reason = true;
        }
    }

    /// Reads Pontoon's own headers.
    pub(super) fn read_head(&mut self) -> Head<'a> {
        let mut head = Head::read(&self.parts.headers);
        if let (Err(_), Some(api_key)) = (head.credential, head.api_key) {
            head.credential = Ok(api_key);
            self.credential = CredentialSource::ApiKey;
        }
        self.log_wanted(&head);
        self.use_json_errors_if(
            !head.names_a_function() && self.parts.uri.path().starts_with(function::API),
        );
        self.cx.counters.ignored(head.ignored);
        head
    }

    fn log_wanted(&mut self, head: &Head<'_>) {
        if let Wanted::Named(id) = head.session {
            self.log.wanted = Some(id);
        }
    }

    pub(super) fn use_json_errors_if(&mut self, is_openai: bool) {
        if is_openai {
            self.format.body = ErrorBody::Json;
        }
    }

    /// Validates the rest of the request, so that no session is opened for an invalid one. Then sets the requested session in
    /// `head`, or returns the session's name.
    fn choose_session(
        &mut self,
        head: &mut Head<'_>,
        caller: &Caller,
        terms: &Terms,
        catalog: &Catalog,
    ) -> Result<Option<Arc<Name>>, Fault> {
        head.version?;
        request_head::authority(self.parts).map_err(|_| Fault::NotSupported)?;
        let name = wanted::choose(head, self.parts, caller, terms, catalog)?;
        self.log_wanted(head);
        Ok(name)
    }

    /// Builds the request for a worker.
    fn request(
        &mut self,
        intent: &Intent<'_, '_>,
        name: Option<Arc<Name>>,
        eligible: Eligible,
        catalog: &Catalog,
    ) -> Result<CallRequest, Fault> {
        let Intent {
            head,
            caller,
            terms,
            is_upgrade,
            has_body,
        } = *intent;
        let function = terms.function.id;
        let version = head.version?;
        let is_routed = name.is_some()
            || terms
                .interfaces
                .iter()
                .any(|one| one.session_header.is_some());
        // All visitors of a website have the same key, and must not share a session.
        let may_share = head.session == Wanted::Any
            && !is_routed
            && !head.absorb
            && !self.parts.headers.contains_key(ORIGIN);
        let shared = may_share
            .then(|| caller.shares(catalog, function, version))
            .flatten();
        if shared.is_some() && !admit::live_in_one_region(catalog, &terms.versions) {
            return Err(Fault::SeveralRegions);
        }
        // The wait for a worker begins once a buffered body has arrived, and continues if the call is prepared again.
        let began = if self.content.is_some() || eligible != Eligible::All {
            self.log.admitted_at.unwrap_or_else(clock::now)
        } else {
            self.log.started_at()
        };
        let kind = match head.dialect {
            _ if is_upgrade => CallKind::Upgrade,
            Dialect::Grpc => CallKind::Grpc,
            Dialect::GrpcWeb | Dialect::Plain => CallKind::Plain,
        };
        let mut request = self.plain_request(caller, terms, kind, began);
        request.private = admit::any_private(catalog, &terms.versions);
        // A stored object or a chosen worker has one version, so the weights don't apply.
        request.named =
            version.is_some() || matches!(eligible, Eligible::Only(_) | Eligible::Exactly(_));
        request.unslotted = match kind {
            CallKind::Upgrade => false,
            CallKind::Grpc => probe::is_health_or_reflection(self.parts.uri.path()),
            CallKind::Plain => {
                self.is_probe && !has_body
                    || head.dialect == Dialect::Plain
                        && terms.interfaces.all(interface::is_openai)
                        && (!has_body || self.content.is_some())
                        && openai_path::is_unslotted(self.parts, has_body)
            }
        };
        self.log.is_cheap = request.unslotted;
        if request.unslotted {
            // Such a call always dials.
            request.deadline = request.deadline.max(began + crate::timeouts::FIRST_TUNNEL);
        }
        request.shared = shared;
        request.name = name;
        if eligible != Eligible::All {
            // The log has the listed name of an alias or another letter case.
            let name = self.log.model.as_ref();
            request.model =
                name.and_then(|name| listed::known_name(catalog, &terms.versions, name));
            if request.model.is_some() {
                self.log.model.clone_from(&request.model);
                self.log.is_model_known = true;
            }
        }
        self.log.is_model_function = self.model().is_some_and(|name| {
            **name == *terms.function.name
                || catalog
                    .aliases(function)
                    .iter()
                    .any(|alias| **alias == **name)
        });
        request.eligible = eligible;
        Ok(request)
    }

    /// Builds a request for a slot at any worker, without a session.
    pub(super) fn plain_request(
        &self,
        caller: &Caller,
        terms: &Terms,
        kind: CallKind,
        began: Instant,
    ) -> CallRequest {
        CallRequest {
            tenant: caller.tenant,
            owner: caller.owner,
            credential: caller.recorded(),
            reach: caller.reach(),
            private: false,
            client: self.origin.peer.ip(),
            function: terms.function.id,
            versions: terms.versions.clone(),
            named: false,
            may_run_any: caller.may_run_any(),
            window: terms.window,
            deadline: began + terms.wait,
            patience: Patience {
                wait: terms.wait,
                queue_deadline: began
                    + terms
                        .timeout
                        .map_or(terms.queue, |timeout| timeout.min(terms.queue)),
            },
            began,
            kind,
            shared: None,
            name: None,
            unslotted: false,
            eligible: Eligible::All,
            model: None,
        }
    }

    /// Builds the lookup of the call's session, which uses the connection's pin if the call allows that.
    fn lookup<'h>(
        &self,
        intent: &Intent<'h, '_>,
        request: CallRequest,
    ) -> Result<Lookup<'h, J>, Fault>
    where
        'a: 'h,
    {
        let head = intent.head;
        let is_personal = request.private || request.reach != Reach::Tenant;
        Ok(Lookup {
            cx: self.cx,
            connection: self.connection,
            caller: intent.caller,
            head,
            key: Key {
                function: request.function,
                version: head.version?,
                tenant: request.tenant,
                subject: intent.caller.subject().to_owned(),
                owner: is_personal.then_some((request.owner, request.reach)),
            },
            pins: intent.terms.pins
                && !head.absorb
                && !intent.is_upgrade
                && request.shared.is_none()
                && request.name.is_none(),
            is_navigation: head.session == Wanted::Cookie && browser::is_navigation(self.parts),
            request,
        })
    }
}
