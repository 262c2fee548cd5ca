//! Forwards a call to its worker, in as many attempts as [`retry`] allows.

use super::acquire::locate::{Backend, CallError, Located};
use super::connection::Joining;
use super::exchange::{End, Exchange};
use super::prepare::Prepared;
use super::retry::{self, Decision, Delivery, FailedAttempt, Failover, Target};
use super::rewrite::grpc_web::GrpcWeb;
use super::rewrite::introduction::IdentityValues;
use super::rewrite::request_head::{self, CallInfo, CredentialSource};
use super::rewrite::worker_host::WorkerHost;
use crate::llm::management;
use crate::telemetry::access_log::Ending;
use pontoon_proto::id::RequestId;

use super::Call;
use super::acquire::wanted::Ends;
use super::rewrite::{caching, cors, envelope, headers};
use crate::admission::CallRequest;
use crate::health::{Watched, is_grpc_probe};
use crate::relay::AttemptId;
use crate::session::SessionHandle;
use crate::session::SessionService;
use crate::timeouts;
use crate::tunnel::{CallKind, WorkerStream};
use crate::upstream::Purpose;
use futures::TryFutureExt as _;
use h2::Reason;
use http::HeaderValue;
use http::header::{AUTHORIZATION, EXPECT, ORIGIN};
use http::{HeaderMap, Method, Request, StatusCode};
use pontoon_net::{clock, tasks};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::Dialect;
use pontoon_proto::head::SESSION_NAME;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout_at;

/// The extra time after a retry's tunnel has timed out, in which the directory may be queried for the cause.
const EXPLAIN_TIMEOUT: Duration = Duration::from_secs(2);

/// The timeout for ending, in its directory, a session that the application no longer needs.
const END_TIMEOUT: Duration = Duration::from_secs(30);

impl<J: SessionService> Call<'_, J> {
    pub(super) async fn forward(
        &mut self,
        exchange: &mut Exchange,
        call: &mut Prepared<J::Handle>,
    ) -> Ending {
        let is_stateless = matches!(call.located.backend, Backend::Stateless(_));
        let has_session_header = call
            .terms
            .interfaces
            .session_header(call.located.version)
            .is_some();
        if call.request.shared.is_some() && !is_stateless || has_session_header {
            // Suppresses the cookie: the key or that header identifies the session, and a cookie would outlive it.

            self.connection.needs_cookie(call.located.id);
        }
        let fault = loop {
            if self.needs_grpc_port(call) {
                call.request.kind = CallKind::Grpc;
                call.located.stream = None;
                tokio::select! {
                    biased;
                    stream = Box::pin(self.retry_stream(call, None)) => match stream {
                        Ok(stream) => call.located.stream = Some(stream),
                        Err(fault) => break fault,
                    },
                    () = exchange.client_leaves() => return Ending::LeftEarly,
                }
            }
            let sent_to = call.located.id;
            self.registration.set_id(sent_to);
            let end = match &call.located.backend {
                Backend::Opening(open) => {
                    match Box::pin(self.attempt_while_opening(exchange, open.clone(), call)).await {
                        ControlFlow::Continue(end) => end,
                        ControlFlow::Break(ending) => return ending,
                    }
                }
                _ => {
                    self.attempt(exchange, call.located.stream.take(), call)
                        .await
                }
            };
            exchange.end_attempt(&end);
            let is_harmless = match end {
                End::Failed { again } => again,
                End::Unsendable(fault @ Fault::SessionNotFound) => {
                    return self.reject(exchange, fault.into());
                }
                End::Unsendable(fault) => break fault,
                end => return Ending::Carried(end),
            };
            let attempt = FailedAttempt {
                number: self.log.attempts,
                delivery: delivery(exchange, &call.located, sent_to, is_harmless).await,
                target: target(&call.located.backend, exchange),
                has_request: exchange.can_repeat(),
            };
            let unless_delivered = match retry::decide(attempt) {
                Decision::Retry { unless_delivered } => unless_delivered,
                Decision::FailOver => {
                    if let Backend::Stateless(assignment) = &mut call.located.backend {
                        assignment.fail_over();
                    }
                    None
                }
                Decision::Refuse if exchange.responder.reset(Reason::REFUSED_STREAM) => {
                    return Ending::Carried(End::WorkerReset(Reason::REFUSED_STREAM));
                }
                Decision::Refuse | Decision::Fail => break exchange.last_fault(),
            };
            self.cx.counters.calls_retried.add();
            let failed_at = clock::now();
            let stream = tokio::select! {
                biased;
                stream = Box::pin(self.retry_stream(call, unless_delivered)) => stream,
                () = exchange.client_leaves() => return Ending::LeftEarly,
            };
            self.log.waited_again(failed_at.elapsed());
            match stream {
                Ok(stream) => call.located.stream = Some(stream),
                Err(fault @ Fault::DirectoryUnavailable) => break exchange.unless_delivered(fault),
                // The session had ended before the call arrived.
                Err(fault @ Fault::SessionNotFound) if exchange.was_rejected() => {
                    return self.reject(exchange, fault.into());
                }
                Err(_) => break exchange.last_fault(),
            }
        };
        if let Some(end) = Box::pin(exchange.send_first_response()).await {
            return Ending::Carried(end);
        }
        let fault = retry::final_fault(target(&call.located.backend, exchange), fault);
        let error = CallError {
            is_stateless,
            ..CallError::of(call.located.id, fault)
        };
        self.reject(exchange, error)
    }

    /// Whether a gRPC-Web call has a stream to the HTTP port of a worker that serves gRPC on another one.
    fn needs_grpc_port(&self, call: &Prepared<J::Handle>) -> bool {
        self.format.dialect == Dialect::GrpcWeb
            && call.request.kind == CallKind::Plain
            && call
                .located
                .stream
                .as_ref()
                .is_some_and(WorkerStream::has_grpc_port)
    }

    /// A stream for the next attempt: to the same worker in a session, otherwise to any.
    async fn retry_stream(
        &self,
        call: &mut Prepared<J::Handle>,
        unless_delivered: Option<AttemptId>,
    ) -> Result<WorkerStream, Fault> {
        let request = &call.request;
        match &mut call.located.backend {
            Backend::Session(held) => {
                // The call's own deadline may have passed. A live sidecar still gets enough time to dial.
                let deadline = request.deadline.max(clock::now() + timeouts::FIRST_TUNNEL);
                let stream =
                    held.joined
                        .stream(request.kind, Purpose::Retry { unless_delivered }, deadline);
                let stream = timeout_at(deadline + EXPLAIN_TIMEOUT, stream)
                    .await
                    .unwrap_or(Err(Fault::WorkerLost));
                if let Err(Fault::SessionNotFound) = stream {
                    self.cx.sessions.confirm_end(call.located.id, request).await;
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
        call: &Prepared<J::Handle>,
    ) -> End {
        let host = stream
            .as_ref()
            .and_then(|stream| stream.overrides().host.as_ref());
        let host = host.and_then(|host| WorkerHost::new(self.parts, self.origin.tls, host));
        let (request, stream) = match self.worker_request(exchange, stream, host.as_deref(), call) {
            Ok(ready) => ready,
            Err(fault) => return End::Unsendable(fault),
        };
        let offered = &self.parts.headers;
        let rewrite = move |headers: &mut HeaderMap| {
            if let Some(host) = &host {
                host.rewrite_response(headers);
            }
            self.rewrite_response(headers, call);
        };
        match (&call.upgrade, stream) {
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
        call: &mut Prepared<J::Handle>,
    ) -> ControlFlow<Ending, End> {
        let connection = self.connection;
        let stream = call.located.stream.take();
        let mut open = open.map_ok(|joined| connection.hold_new(&joined, &call.request));
        let (end, opened) = {
            let mut attempt = pin!(self.attempt(exchange, stream, call));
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
            None if end == End::Cancelled => return ControlFlow::Break(Ending::Carried(end)),
            // After a failure the open may have to wait for another worker.
            None => tokio::select! {
                biased;
                opened = open => opened,
                () = exchange.client_leaves(), if has_failed => return ControlFlow::Break(Ending::LeftEarly),
            },
        };
        match opened {
            Ok(held) => {
                call.located = Located::session(held, None);
                self.log.session = Some(call.located.id);
                self.log.version = Some(call.located.version);
                ControlFlow::Continue(end)
            }
            Err(failed) if has_failed => {
                let fault = exchange.unless_delivered(failed.fault);
                ControlFlow::Break(self.reject(exchange, fault.into()))
            }
            // The worker has responded, and the session has ended since.
            Err(_) => ControlFlow::Break(Ending::Carried(end)),
        }
    }

    /// Builds the request for the worker in the stream's protocol, and counts the attempt.
    fn worker_request(
        &mut self,
        exchange: &mut Exchange,
        stream: Option<WorkerStream>,
        host: Option<&WorkerHost>,
        call: &Prepared<J::Handle>,
    ) -> Result<(Request<()>, WorkerStream), Fault> {
        let cx = self.cx;
        let parts = self.parts;
        let version = call.located.version;
        let stream = stream.ok_or(Fault::Internal)?;
        let introduced = IdentityValues::of(&call.caller, &call.terms, version, &cx.region);
        let info = CallInfo {
            session: call.located.id,
            introduction: self.connection.introduce(&introduced),
            forward_credentials: call.terms.forwards_credentials(call.caller.tenant, version),
            client: cx.forwards_address.then_some(self.origin),
            tls: self.origin.tls,
            waited: call.request.began.elapsed(),
            credential: self.credential,
        };
        let mut request =
            request_head::for_worker(parts, &info).map_err(|_| Fault::NotSupported)?;
        if let Some(host) = host {
            host.rewrite_request(&mut request);
        }
        request_head::add_server_key(&mut request, stream.overrides());
        if let Some(header) = call.terms.interfaces.session_header(version) {
            envelope::unwrap(request.headers_mut(), header, call.located.envelope_key)
                .inspect_err(|_| {
                    self.log.reason =
                        Some("the session header's value was not issued in this session")
                })?;
        }
        // A name that ends with a space belongs to a subject's session, and was not chosen by the client.
        if let Some(name) = &call.request.name
            && !name.text.ends_with(' ')
            && let Ok(name) = HeaderValue::from_bytes(name.text.as_bytes())
        {
            request.headers_mut().insert(SESSION_NAME, name);
        }
        exchange.web = match stream {
            WorkerStream::H1(_) => {
                request_head::over_http1(&mut request);
                None
            }
            // An HTTP/2 worker is assumed to support gRPC.
            WorkerStream::H2(..) => GrpcWeb::asked(request.headers_mut()),
        };
        let web_origin = exchange.web.and_then(|_| parts.headers.get(ORIGIN));
        exchange.web_origin = web_origin.cloned().map(Box::new);
        // For a buffered body, `100 Continue` has been sent already.
        if self.log.attempts == 0 && self.content.is_none() && parts.headers.contains_key(EXPECT) {
            exchange.responder.send_continue();
        }
        let is_watched = !call.request.unslotted && !is_grpc_probe(parts.uri.path());
        let watched = is_watched.then(|| Watched {
            model: call.request.model.clone(),
            is_in_session: !matches!(call.located.backend, Backend::Stateless(_)),
            is_grpc: call.request.kind == CallKind::Grpc,
            expects_output: call.upgrade.is_none() && !parts.method.is_safe(),
        });
        exchange.begin_attempt(&stream, watched);
        exchange.reads_tokens = self.parts.method == Method::POST
            && !call.request.unslotted
            && call.terms.interfaces.is_openai(version);
        exchange.reads_model = self.log.model.is_none();
        exchange.keeps_errors = matches!(&call.located.backend, Backend::Stateless(assignment) if assignment.may_fail_over());
        let tunnel = stream.count_call(self.log.trace);
        self.log.sent(tunnel, request.headers_mut());
        if let (Some(upgrade), WorkerStream::H1(_)) = (&call.upgrade, &stream) {
            upgrade.apply(&mut request);
        }
        Ok((request, stream))
    }

    /// Reports to the worker's health whether its server has accepted a call without a credential of the client (K-HLT-5).
    pub(super) fn note_authorization(
        &self,
        exchange: &Exchange,
        call: &Prepared<J::Handle>,
        status: StatusCode,
    ) {
        let Some(worker) = exchange.worker().filter(|_| !call.request.unslotted) else {
            return;
        };
        let version = call.located.version;
        let has_own = || {
            self.parts.headers.contains_key(AUTHORIZATION)
                && (!request_head::is_authorization(&self.parts.headers, self.credential)
                    || call.terms.forwards_credentials(call.caller.tenant, version))
        };
        if status != StatusCode::UNAUTHORIZED {
            worker.note_authorized();
        } else if !has_own() && !management::is_management(&self.parts.method, &self.parts.uri) {
            worker.note_unauthorized(call.terms.interfaces.is_openai(version));
        }
    }

    /// Ends the session of a version with a session header, if the application has none in it (C-APP-2).
    pub(super) fn end_session_if_due(&self, call: &Prepared<J::Handle>, ending: &Ending) {
        let is_due = match call.ends {
            Ends::Never => false,
            Ends::UnlessIssued => !self.is_session_issued,
            Ends::IfAccepted => {
                matches!(ending, Ending::Carried(End::Whole(status)) if status.is_success())
            }
        };
        if !is_due {
            return;
        }
        let cx = Arc::clone(self.cx);
        let id = call.located.id;
        let request = CallRequest {
            deadline: clock::now() + END_TIMEOUT,
            ..call.request.clone()
        };
        tasks::spawn(tasks::Kind::Worker, "session end", async move {
            if let Err(Fault::DirectoryUnavailable) = cx.sessions.release(id, &request).await {
                tracing::info!(session = %id, "the end of a session was not confirmed; at worst it ends when its reconnect window expires");
            }
        });
    }

    /// Rewrites the headers of the worker's response for the client.
    fn rewrite_response(&mut self, headers: &mut HeaderMap, call: &Prepared<J::Handle>) {
        self.log.response_started();
        if let Some(header) = call.terms.interfaces.session_header(call.located.version) {
            self.is_session_issued =
                envelope::wrap(headers, header, call.located.id, call.located.envelope_key);
        }
        let cookie = match call.located.backend {
            Backend::Stateless(_) => None,
            _ => self.cookie(call.located.id),
        };
        headers::for_client(headers, call.located.id, cookie);
        if call.request.kind != CallKind::Grpc {
            headers::date(headers);
            let sets_cookie =
                cookie.is_some() && matches!(self.parts.method, Method::GET | Method::HEAD);
            // A worker behind a browser link doesn't know that its users are authenticated.
            if sets_cookie || self.credential == CredentialSource::Cookie {
                caching::keep_private(headers);
            } else if !request_head::is_authorization(&self.parts.headers, self.credential) {
                caching::keep_private_unless_shared(headers);
            }
        }
        if let Some(origin) = self.format.origin()
            && call.caller.session_token().is_some()
            && self.credential != CredentialSource::Cookie
            && self.format.dialect == Dialect::Plain
        {
            cors::allow_by_default(headers, origin);
        }
        cors::expose(headers);
    }
}

fn target<H: SessionHandle>(backend: &Backend<H>, exchange: &Exchange) -> Target {
    match backend {
        Backend::Stateless(assignment) if assignment.has_failed_over() => {
            Target::Pool(Failover::Used)
        }
        // `--retry` applies as it was when the attempt began.
        Backend::Stateless(_) if exchange.keeps_errors => Target::Pool(Failover::Available),
        Backend::Stateless(_) => Target::Pool(Failover::Off),
        Backend::Session(_) | Backend::Opening(_) => Target::Session,
    }
}

/// Finds out whether the worker may have acted on the attempt that has just failed, which was `sent_to` this id.
async fn delivery<H: SessionHandle>(
    exchange: &mut Exchange,
    located: &Located<H>,
    sent_to: RequestId,
    is_harmless: bool,
) -> Delivery {
    match &located.backend {
        _ if is_harmless => Delivery::Harmless,
        Backend::Stateless(assignment) => {
            let has_responded = exchange.keeps_errors && exchange.has_first_response();
            if !has_responded && assignment.is_undelivered().await {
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
