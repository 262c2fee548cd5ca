//! Forwards a call to its worker, in as many attempts as [`retry`] allows.

use super::acquire::Acquired;
use super::acquire::locate::{Backend, Located};
use super::acquire::wanted::{self, EndCondition};
use super::authenticate::Identity;
use super::body::Body;
use super::connection::Joining;
use super::exchange::attempt::{Handling, Metering};
use super::exchange::responder::Responder;
use super::exchange::{End, Exchange};
use super::in_flight::{Claim, Phase};
use super::models::cache::Pull;
use super::models::lookup::Candidate;
use super::models::{EligibleWorkers, by_content};
use super::progress::Progress;
use super::retry::{self, Decision, Delivery, FailedAttempt, Failover, Target};
use super::rewrite::grpc_web::GrpcWeb;
use super::rewrite::identity_headers::IdentityValues;
use super::rewrite::request_head::{self, CallInfo, CredentialSource};
use super::rewrite::worker_host::WorkerHost;
use super::rewrite::{caching, call_id, cors, envelope, headers};
use super::select::admit::CallSettings;
use super::select::selection::Selection;
use super::stop::CallError;
use super::{Call, budget};
use futures::TryFutureExt as _;
use h2::Reason;
use http::HeaderValue;
use http::header::{ACCEPT_ENCODING, AUTHORIZATION, EXPECT, ORIGIN};
use http::{HeaderMap, Method, Request, StatusCode};
use pontoon_auth::Caller;
use pontoon_health::{Ending, Watched, is_grpc_probe};
use pontoon_llm::Class;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::{clock, tasks};
use pontoon_peer::relay::AttemptId;
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Dialect;
use pontoon_proto::head::SESSION_NAME;
use pontoon_proto::head::Wanted;
use pontoon_proto::id::RequestId;
use pontoon_scheduler::{CallRequest, Eligible, SessionHandle, SessionService};
use pontoon_tunnel::{CallKind, Purpose, WorkerStream, timeouts};
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout_at;

/// The extra time after a retry's tunnel has timed out, in which the directory may be queried for the cause.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for ending, in its directory, a session that the application no longer needs.
const END_TIMEOUT: Duration = Duration::from_secs(30);

/// A call that is ready to be forwarded.
pub(super) struct Prepared<M: SessionHandle> {
    pub(super) located: Located<M>,
    request: CallRequest,
    wanted: Wanted,
    pub(super) caller: Caller,
    pub(super) source: CredentialSource,
    pub(super) terms: CallSettings,
    is_by_content: bool,
    pub(super) is_openai_only: bool,
    is_buffered: bool,
    has_model: bool,
    is_later_turn: bool,
    _pull: Option<Pull>,
    /// The workers that make the same change.
    pub(super) others: Vec<Candidate>,
}

impl<M: SessionHandle> Prepared<M> {
    pub(super) fn new(
        acquired: Acquired<M>,
        identity: Identity,
        selection: Selection,
        narrowed: EligibleWorkers,
        body: &Body,
    ) -> Self {
        Self {
            located: acquired.located,
            request: acquired.request,
            wanted: acquired.wanted,
            caller: identity.caller,
            source: identity.source,
            terms: selection.terms,
            is_by_content: selection.is_by_content,
            is_openai_only: selection.is_openai_only,
            is_buffered: body.fields().is_some(),
            has_model: body.model().is_some(),
            is_later_turn: body
                .fields()
                .and_then(|fields| fields.prompt)
                .is_some_and(|prompt| prompt.has_output),
            _pull: narrowed.pull,
            others: narrowed.others,
        }
    }

    fn claim(&self) -> Claim {
        let has_session = match self.located.backend {
            Backend::Opening(_) => return Claim::Opening,
            Backend::Session(_) => true,
            Backend::Stateless(_) => false,
        };
        Claim::Worker {
            version: self.located.version,
            has_session,
            has_slot: !has_session && !self.request.unslotted,
        }
    }
}

/// The state of the forwarding, besides the exchange.
struct Forwarder<'a, 'p, J: SessionService> {
    call: &'a Call<'a, J>,
    progress: &'a mut Progress<'p>,
    /// The worker's response contains its version's session header.
    is_session_issued: bool,
    /// The call's credential is in `authorization`.
    is_authorization: bool,
}

/// `None` if the successor of this process must make the next attempt.
pub(super) async fn run<J: SessionService>(
    call: &Call<'_, J>,
    exchange: &mut Exchange,
    draining: &mut Draining,
    progress: &mut Progress<'_>,
    prepared: &mut Prepared<J::Handle>,
) -> Option<Ending> {
    let mut forwarder = Forwarder {
        call,
        progress,
        is_session_issued: false,
        is_authorization: request_head::is_authorization(&call.parts.headers, prepared.source),
    };
    let leaves_codec = call.upgrade().is_some() && matches!(exchange.responder, Responder::H1(_));
    let ending = {
        let forward = pin!(forwarder.forward(exchange, prepared));
        // When the node stops, the codec aborts all calls except those that have upgraded their connection.
        tokio::select! {
            biased;
            ending = forward => Some(ending?),
            () = draining.reached(Stage::Stopped), if leaves_codec => None,
        }
    };
    let ending = ending.unwrap_or_else(|| Ending::Forwarded(exchange.cancel(None)));
    // Before the slot is free, so that the next call in the queue sees the charge.
    budget::charge(call.registration, exchange, &ending, forwarder.progress.log);
    if let Backend::Session(held) = &prepared.located.backend
        && !matches!(&ending, Ending::Forwarded(end) if !exchange.was_cut(end))
    {
        held.current().mark_cut();
        call.registration.report(|report| report.was_cut = true);
    }
    if let Ending::Forwarded(End::Whole(status)) = ending {
        if let (Eligible::WithModel(model), None) =
            (&prepared.request.eligible, &prepared.request.model)
            && status.is_success()
        {
            by_content::remember(
                call,
                &prepared.caller,
                &prepared.terms.function,
                model,
                prepared.is_by_content,
            );
        }
        forwarder.note_authorization(exchange, prepared, status);
    }
    forwarder.end_session_if_due(prepared, &ending);
    Some(ending)
}

impl<J: SessionService> Forwarder<'_, '_, J> {
    fn reject(&mut self, exchange: &mut Exchange, error: CallError) -> Ending {
        self.progress.reject(self.call, exchange, error)
    }

    async fn forward(
        &mut self,
        exchange: &mut Exchange,
        prepared: &mut Prepared<J::Handle>,
    ) -> Option<Ending> {
        let is_stateless = matches!(prepared.located.backend, Backend::Stateless(_));
        let has_session_header = prepared
            .terms
            .interfaces
            .session_header(prepared.located.version)
            .is_some();
        if prepared.request.shared.is_some() && !is_stateless || has_session_header {
            // Suppresses the cookie: the key or that header identifies the session, and a cookie would outlive it.

            self.call.connection.needs_cookie(prepared.located.id);
        }
        let fault = loop {
            if self.needs_grpc_port(prepared) {
                prepared.request.kind = CallKind::Grpc;
                prepared.located.stream = None;
                match Box::pin(self.await_retry(exchange, prepared, None)).await {
                    ControlFlow::Continue(Ok(stream)) => prepared.located.stream = Some(stream),
                    ControlFlow::Continue(Err(fault)) => break fault,
                    ControlFlow::Break(ending) => return ending,
                }
            }
            let sent_to = prepared.located.id;
            let tunnel = prepared.located.stream.as_ref().map(WorkerStream::state);
            self.call
                .registration
                .set_attempt(sent_to, prepared.claim(), tunnel);
            exchange.gate = (!is_stateless).then(|| self.call.connection.gate(sent_to));
            let end = match &prepared.located.backend {
                Backend::Opening(open) => {
                    match Box::pin(self.attempt_while_opening(exchange, open.clone(), prepared))
                        .await
                    {
                        ControlFlow::Continue(end) => end,
                        ControlFlow::Break(ending) => return Some(ending),
                    }
                }
                _ => {
                    self.attempt(exchange, prepared.located.stream.take(), prepared)
                        .await
                }
            };
            exchange.end_attempt(&end);
            let is_harmless = match end {
                End::Failed { again } => again,
                End::Unsendable(fault @ Fault::SessionNotFound) => {
                    return Some(self.reject(exchange, fault.into()));
                }
                End::Unsendable(fault) => break fault,
                end => return Some(Ending::Forwarded(end)),
            };
            let attempt = FailedAttempt {
                number: exchange.attempts,
                delivery: delivery(exchange, &prepared.located, sent_to, is_harmless),
                target: target(&prepared.located.backend, exchange),
                has_request: exchange.can_repeat(),
            };
            let unless_delivered = match retry::decide(attempt) {
                Decision::Retry { unless_delivered } => unless_delivered,
                Decision::FailOver => {
                    if let Backend::Stateless(assignment) = &mut prepared.located.backend {
                        assignment.fail_over();
                    }
                    None
                }
                Decision::Refuse if exchange.responder.reset(Reason::REFUSED_STREAM) => {
                    return Some(Ending::Forwarded(End::WorkerReset(Reason::REFUSED_STREAM)));
                }
                Decision::Refuse | Decision::Fail => break exchange.last_fault(),
            };
            self.call.cx.counters.calls_retried.add();
            let failed_at = clock::now();
            let stream =
                match Box::pin(self.await_retry(exchange, prepared, unless_delivered)).await {
                    ControlFlow::Continue(stream) => stream,
                    ControlFlow::Break(ending) => return ending,
                };
            self.progress.log.waited_again(failed_at.elapsed());
            match stream {
                Ok(stream) => prepared.located.stream = Some(stream),
                Err(fault @ Fault::DirectoryUnavailable) => break exchange.unless_delivered(fault),
                // The session had ended before the call arrived.
                Err(fault @ Fault::SessionNotFound) if exchange.was_rejected() => {
                    return Some(self.reject(exchange, fault.into()));
                }
                Err(_) => break exchange.last_fault(),
            }
        };
        if let Some(end) = Box::pin(exchange.send_first_response()).await {
            return Some(Ending::Forwarded(end));
        }
        let fault = retry::final_fault(target(&prepared.located.backend, exchange), fault);
        let error = CallError {
            is_stateless,
            ..CallError::of(prepared.located.id, fault)
        };
        Some(self.reject(exchange, error))
    }

    /// Waits for [`Self::retry_stream`]. Breaks if the client leaves, and with `None` if a reload takes the call over.
    async fn await_retry(
        &self,
        exchange: &mut Exchange,
        prepared: &mut Prepared<J::Handle>,
        unless_delivered: Option<AttemptId>,
    ) -> ControlFlow<Option<Ending>, Result<WorkerStream, Fault>> {
        let registration = self.call.registration;
        let has_failed_over = matches!(&prepared.located.backend, Backend::Stateless(assignment) if assignment.has_failed_over());
        let can_hand_off =
            unless_delivered.is_none() && !has_failed_over && exchange.can_hand_off();
        // A reload waits briefly for a call that it can't take over.
        registration.set_claim(Claim::None);
        tokio::select! {
            biased;
            () = registration.reached(Phase::Paused), if can_hand_off => ControlFlow::Break(None),
            () = registration.reached(Phase::Retired) => ControlFlow::Continue(Err(Fault::WorkerLost)),
            stream = self.retry_stream(prepared, unless_delivered) => ControlFlow::Continue(stream),
            () = exchange.client_leaves() => ControlFlow::Break(Some(Ending::LeftEarly)),
        }
    }

    /// Whether a gRPC-Web call has a stream to the HTTP port of a worker that serves gRPC on another one.
    fn needs_grpc_port(&self, prepared: &Prepared<J::Handle>) -> bool {
        self.call.head.dialect == Dialect::GrpcWeb
            && prepared.request.kind == CallKind::Duplex
            && prepared
                .located
                .stream
                .as_ref()
                .is_some_and(WorkerStream::has_grpc_port)
    }

    /// A stream for the next attempt: to the same worker in a session, otherwise to any.
    async fn retry_stream(
        &self,
        prepared: &mut Prepared<J::Handle>,
        unless_delivered: Option<AttemptId>,
    ) -> Result<WorkerStream, Fault> {
        let request = &prepared.request;
        match &mut prepared.located.backend {
            Backend::Session(held) => {
                self.call
                    .connection
                    .gate(prepared.located.id)
                    .opened()
                    .await;
                let joined = &held.current();
                let dial = |deadline: tokio::time::Instant| async move {
                    let purpose = Purpose::Retry { unless_delivered };
                    let stream = joined.stream(request.kind, purpose, deadline);
                    let in_time = timeout_at(deadline + EXPLAIN_TIMEOUT, stream).await;
                    in_time.unwrap_or(Err(Fault::WorkerLost))
                };
                // The call's own deadline may have passed. A live sidecar still gets enough time to dial.
                let mut stream =
                    dial(request.deadline.max(clock::now() + timeouts::FIRST_TUNNEL)).await;
                let sessions = &self.call.cx.sessions;
                let timeout = prepared.terms.timeout;
                if stream.is_err()
                    && let Some(deadline) =
                        sessions.outage_deadline(prepared.located.id, request.began, timeout)
                {
                    stream = dial(deadline).await;
                }
                let id = prepared.located.id;
                if matches!(stream, Err(Fault::NoWorkerInTime)) && sessions.is_dormant(id) {
                    stream = match sessions.require(id, request).await {
                        Ok(()) => dial(clock::now() + timeouts::FIRST_TUNNEL).await,
                        Err(fault) => Err(fault),
                    };
                }
                if let Err(Fault::SessionNotFound) = stream {
                    sessions.confirm_end(id, request).await;
                }
                stream
            }
            Backend::Stateless(assignment) => assignment.stream(request).await,
            // The first attempt ends only once the session is open.
            Backend::Opening(_) => Err(Fault::Internal),
        }
    }

    /// Sends the request on one stream, and forwards the response.
    async fn attempt(
        &mut self,
        exchange: &mut Exchange,
        stream: Option<WorkerStream>,
        prepared: &Prepared<J::Handle>,
    ) -> End {
        let host = stream
            .as_ref()
            .and_then(|stream| stream.overrides().host.as_ref());
        let host =
            host.and_then(|host| WorkerHost::new(self.call.parts, self.call.origin.tls, host));
        let (request, stream) =
            match self.worker_request(exchange, stream, host.as_deref(), prepared) {
                Ok(ready) => ready,
                Err(fault) => return End::Unsendable(fault),
            };
        let call = self.call;
        let offered = &call.parts.headers;
        let rewrite = move |headers: &mut HeaderMap| {
            if let Some(host) = &host {
                host.rewrite_response(headers);
            }
            self.rewrite_response(headers, prepared);
        };
        match (call.upgrade(), stream) {
            (Some(upgrade), WorkerStream::H1(lease)) => {
                Box::pin(exchange.upgrade(upgrade, request, lease, offered, rewrite)).await
            }
            (_, stream) => exchange.attempt(request, stream, rewrite).await,
        }
    }

    /// Runs a speculative attempt and the open of its session concurrently. Continues once both have finished and `call` is
    /// in the session, which may differ from the one that the attempt was sent to.
    async fn attempt_while_opening(
        &mut self,
        exchange: &mut Exchange,
        open: Joining<J::Handle>,
        prepared: &mut Prepared<J::Handle>,
    ) -> ControlFlow<Ending, End> {
        let connection = self.call.connection;
        let stream = prepared.located.stream.take();
        let registration = self.call.registration;
        let mut open = open.map_ok(|joined| {
            registration.set_claim(Claim::Worker {
                version: joined.version(),
                has_session: true,
                has_slot: false,
            });
            connection.hold_new(&joined, &prepared.request)
        });
        let (end, opened) = {
            let mut attempt = pin!(self.attempt(exchange, stream, prepared));
            tokio::select! {
                biased;
                opened = &mut open => (attempt.await, Some(opened)),
                end = &mut attempt => (end, None),
            }
        };
        exchange.end_attempt(&end);
        let has_failed = matches!(end, End::Failed { .. });
        let opened = match opened {
            Some(opened) => opened,
            None if end == End::Cancelled => return ControlFlow::Break(Ending::Forwarded(end)),
            // After a failure the open may have to wait for another worker.
            None => tokio::select! {
                biased;
                opened = open => opened,
                () = exchange.client_leaves(), if has_failed => return ControlFlow::Break(Ending::LeftEarly),
            },
        };
        match opened {
            Ok(held) => {
                prepared.located = Located::session(held, None);
                self.progress
                    .located(prepared.located.id, prepared.located.version);
                ControlFlow::Continue(end)
            }
            Err(failed) if has_failed => {
                let fault = exchange.unless_delivered(failed.fault);
                ControlFlow::Break(self.reject(exchange, fault.into()))
            }
            // The worker has responded, and the session has ended since.
            Err(_) => ControlFlow::Break(Ending::Forwarded(end)),
        }
    }

    /// Builds the request for the worker in the stream's protocol, and counts the attempt.
    fn worker_request(
        &mut self,
        exchange: &mut Exchange,
        stream: Option<WorkerStream>,
        host: Option<&WorkerHost>,
        prepared: &Prepared<J::Handle>,
    ) -> Result<(Request<()>, WorkerStream), Fault> {
        let cx = self.call.cx;
        let parts = self.call.parts;
        let version = prepared.located.version;
        let stream = stream.ok_or(Fault::Internal)?;
        let introduced = IdentityValues::of(&prepared.caller, &prepared.terms, version, &cx.region);
        let limits_routes = prepared.terms.limits_routes(&prepared.caller, version);
        let info = CallInfo {
            limits_routes,
            session: prepared.located.id,
            identity_headers: self.call.connection.identity_headers(&introduced),
            forward_credentials: prepared
                .terms
                .forwards_credentials(prepared.caller.tenant, version),
            client: cx.forwards_address.then_some(self.call.origin),
            tls: self.call.origin.tls,
            waited: prepared.request.began.elapsed(),
            credential: prepared.source,
            secret: self.call.secret(prepared.source),
        };
        let mut request =
            request_head::for_worker(parts, &info).map_err(|_| Fault::NotSupported)?;
        if let Some(host) = host {
            host.rewrite_request(&mut request);
        }
        // A management route may need a key of its own.
        let replaces =
            || prepared.terms.prefers_server_key(version) && !self.call.route.is_management();
        // The server's key would pass the check that a worker makes of its public routes' callers.
        let is_withheld =
            prepared.caller.is_stranger() && !prepared.terms.interfaces.is_openai(version);
        let has_server_key = !is_withheld
            && request_head::add_server_key(&mut request, stream.overrides(), replaces);
        let has_own_key =
            is_withheld || !has_server_key && request.headers().contains_key(AUTHORIZATION);
        if let Some(header) = prepared.terms.interfaces.session_header(version) {
            envelope::unwrap(request.headers_mut(), header, prepared.located.envelope_key)
                .inspect_err(|_| {
                    self.progress.log.reason =
                        Some("the session header's value was not issued in this session")
                })?;
        }
        // A name that ends with a space belongs to a subject's session, and was not chosen by the client.
        if let Some(name) = &prepared.request.name
            && !name.text.ends_with(' ')
            && let Ok(name) = HeaderValue::from_bytes(name.text.as_bytes())
        {
            request.headers_mut().insert(SESSION_NAME, name);
        }
        let web = match stream {
            WorkerStream::H1(_) => {
                request_head::over_http1(&mut request);
                None
            }
            // An HTTP/2 worker is assumed to support gRPC.
            WorkerStream::H2(..) => GrpcWeb::asked(request.headers_mut()),
        };
        let web_origin = web.and_then(|_| parts.headers.get(ORIGIN));
        // For a buffered body, `100 Continue` has been sent already.
        if exchange.attempts == 0 && !prepared.is_buffered && parts.headers.contains_key(EXPECT) {
            exchange.responder.send_continue();
        }
        // The wait for other workers is no stall of this one. Strangers must not get a worker ejected.
        let is_watched = !prepared.request.unslotted
            && !prepared.caller.is_stranger()
            && exchange.others.is_none()
            && !is_grpc_probe(parts.uri.path());
        let watched = is_watched.then(|| Watched {
            model: prepared.request.model.clone(),
            is_in_session: !matches!(prepared.located.backend, Backend::Stateless(_)),
            is_grpc: prepared.request.kind == CallKind::Grpc,
            expects_output: self.call.upgrade().is_none() && !parts.method.is_safe(),
        });
        let reads_tokens = self.call.parts.method == Method::POST
            && !prepared.request.unslotted
            && prepared.terms.interfaces.is_openai(version);
        let is_metered = reads_tokens
            && prepared
                .request
                .budget
                .as_ref()
                .is_some_and(|budget| budget.limit.tokens.is_some());
        if is_metered {
            // The counts in a compressed response can't be read.
            request.headers_mut().remove(ACCEPT_ENCODING);
        }
        let handling = Handling {
            runs_model: self.call.route.class() == Some(Class::Run)
                && prepared.terms.interfaces.is_openai(version),
            has_own_key,
            must_upgrade: limits_routes
                && self.call.upgrade().is_some()
                && self.call.route.is_open(true)
                && !self.call.route.is_open(false),
            keeps_errors: matches!(&prepared.located.backend, Backend::Stateless(assignment) if assignment.may_fail_over()),
            reads_tokens,
            reads_model: !prepared.has_model,
            metering: is_metered.then(|| {
                let route = self.call.route;
                match (
                    route.may_run_model(),
                    prepared.is_later_turn && route.has_conversation(),
                ) {
                    (false, _) => Metering::Free,
                    (true, false) => Metering::Estimate,
                    (true, true) => Metering::LaterTurn,
                }
            }),
            web,
            web_origin: web_origin.cloned().map(Box::new),
        };
        exchange.begin_attempt(&stream, handling, watched);
        let tunnel = stream.count_call(self.progress.log.trace);
        self.progress.log.sent(tunnel, request.headers_mut());
        if let (Some(upgrade), WorkerStream::H1(_)) = (self.call.upgrade(), &stream) {
            upgrade.apply(&mut request);
        }
        Ok((request, stream))
    }

    /// Reports to the worker's health whether its server has accepted a call without a credential of the client (K-HLT-5).
    fn note_authorization(
        &self,
        exchange: &Exchange,
        prepared: &Prepared<J::Handle>,
        status: StatusCode,
    ) {
        let Some(worker) = exchange.worker().filter(|_| !prepared.request.unslotted) else {
            return;
        };
        let version = prepared.located.version;
        if status != StatusCode::UNAUTHORIZED {
            worker.note_authorized();
        } else if !exchange.attempt.handling.has_own_key && !self.call.route.is_management() {
            worker.note_unauthorized(prepared.terms.interfaces.is_openai(version));
        }
    }

    /// Ends the session of a version with a session header, if the application has none in it (C-APP-2).
    fn end_session_if_due(&self, prepared: &Prepared<J::Handle>, ending: &Ending) {
        if prepared
            .terms
            .interfaces
            .session_header(prepared.located.version)
            .is_none()
        {
            return;
        }
        let is_named = prepared.request.name.is_some();
        let is_due = match wanted::ends(prepared.wanted, self.call.parts, &prepared.terms, is_named)
        {
            EndCondition::Never => false,
            EndCondition::UnlessIssued => !self.is_session_issued,
            EndCondition::IfAccepted => {
                matches!(ending, Ending::Forwarded(End::Whole(status)) if status.is_success())
            }
        };
        if !is_due
            || self
                .call
                .registration
                .report(|report| report.ends_session = true)
        {
            return;
        }
        let cx = Arc::clone(self.call.cx);
        let id = prepared.located.id;
        let request = CallRequest {
            deadline: clock::now() + END_TIMEOUT,
            ..prepared.request.clone()
        };
        tasks::spawn(tasks::Kind::Worker, "session end", async move {
            if let Err(Fault::DirectoryUnavailable) = cx.sessions.release(id, &request).await {
                tracing::info!(session = %id, "the end of a session was not confirmed; at worst it ends when its reconnect window expires");
            }
        });
    }

    /// Rewrites the headers of the worker's response for the client.
    fn rewrite_response(&mut self, headers: &mut HeaderMap, prepared: &Prepared<J::Handle>) {
        self.progress.log.response_started();
        if let Some(header) = prepared
            .terms
            .interfaces
            .session_header(prepared.located.version)
        {
            self.is_session_issued = envelope::wrap(
                headers,
                header,
                prepared.located.id,
                prepared.located.envelope_key,
            );
        }
        let has_session = !matches!(prepared.located.backend, Backend::Stateless(_));
        headers::for_client(headers, prepared.located.id);
        let has_cookie = has_session
            && self
                .progress
                .set_cookies(self.call, headers, Some(prepared.located.id));
        if prepared.request.kind != CallKind::Grpc {
            headers::date(headers);
            let sets_cookie =
                has_cookie && matches!(self.call.parts.method, Method::GET | Method::HEAD);
            // A worker behind a browser link doesn't know that its users are authenticated.
            if sets_cookie || prepared.source == CredentialSource::Cookie {
                caching::keep_private(headers);
            } else if !self.is_authorization {
                caching::keep_private_unless_shared(headers);
            }
        }
        if prepared.caller.session_token().is_some()
            && let Some(origin) = self.call.parts.headers.get(ORIGIN)
            && prepared.source != CredentialSource::Cookie
            && self.call.head.dialect == Dialect::Plain
        {
            cors::allow_by_default(headers, origin);
        }
        cors::expose(headers);
        if prepared
            .terms
            .interfaces
            .is_openai(prepared.located.version)
        {
            call_id::add(headers, self.progress.log);
        }
        if let Some(budget) = &prepared.request.budget {
            budget::describe(headers, budget);
        }
    }
}

fn target<H: SessionHandle>(backend: &Backend<H>, exchange: &Exchange) -> Target {
    match backend {
        Backend::Stateless(assignment) if assignment.has_failed_over() => {
            Target::Pool(Failover::Used)
        }
        // `--retry` applies as it was when the attempt began.
        Backend::Stateless(_) if exchange.attempt.handling.keeps_errors => {
            Target::Pool(Failover::Available)
        }
        Backend::Stateless(_) => Target::Pool(Failover::Off),
        Backend::Session(_) | Backend::Opening(_) => Target::Session,
    }
}

/// Finds out whether the worker may have acted on the attempt that has just failed, which was `sent_to` this id.
fn delivery<H: SessionHandle>(
    exchange: &mut Exchange,
    located: &Located<H>,
    sent_to: RequestId,
    is_harmless: bool,
) -> Delivery {
    match &located.backend {
        _ if is_harmless => Delivery::Harmless,
        Backend::Stateless(assignment) => {
            let has_responded =
                exchange.attempt.handling.keeps_errors && exchange.has_first_response();
            if !has_responded && assignment.is_undelivered() {
                Delivery::Harmless
            } else {
                Delivery::Possible
            }
        }
        // The open has moved to another worker, whose sidecar knows nothing of the attempt.
        _ if located.id != sent_to => Delivery::Possible,
        _ => exchange
            .speculative_attempt()
            .map_or(Delivery::Possible, Delivery::Speculative),
    }
}
