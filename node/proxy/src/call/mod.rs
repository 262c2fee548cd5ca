//! Serves one call, from the client's request headers to the last byte of the worker's response.
//!
//! [`serve`] is the whole pipeline. [`local`] responds to requests that need no worker. Otherwise a [`Call`] takes two steps:
//!
//! 1. [`prepare`], in the order of the contract: [`authenticate`] and [`authorize`] the caller, and [`route`] the call.
//! 2. [`forward`]: [`rewrite`] the headers, and move both directions of the [`exchange`] through a stream to the worker.
//!
//! [`fault`] renders errors. [`connection`] is the state that a client connection keeps between its calls. Everything before
//! [`exchange`] knows `http` types only.

mod acquire;
mod authenticate;
mod authorize;
mod body;
mod cached_auth;
mod connection;
mod context;
pub(crate) mod debt;
pub(crate) mod exchange;
mod fault;
mod forward;
mod in_flight;
mod limits;
mod local;
mod models;
mod prepare;
mod retry;
pub(crate) mod rewrite;
mod select;
#[cfg(test)]
mod tests;

pub use body::buffer_budget::BufferBudget;
pub use connection::{Connection, Origin};
pub use context::{CatalogReplica, Context};
pub use in_flight::InFlight;
pub use limits::Limits;
pub use local::install::Installer;
pub use models::holder::Objects;
pub use rewrite::headers::{CookiePolicy, SUBJECT_RULE, is_unambiguous_subject};

use crate::admission::Eligible;
use crate::session::SessionHandle as _;
use crate::session::SessionService;
use crate::telemetry::access_log::{AccessLog, Ending};
use acquire::locate::{Backend, CallError};
use authorize::LocalStep;
use body::content::Content;
use bytes::Bytes;
use exchange::body::Source;
use exchange::responder::Responder;
use exchange::{End, Exchange};
use fault::{Extras, ReplyFormat};
use futures::FutureExt as _;
use http::header::{CACHE_CONTROL, HeaderValue};
use http::{Request, Response};
use in_flight::Registration;
use pontoon_net::drain::{Draining, Stage};
use pontoon_net::{random, tasks};
use pontoon_proto::fault::{Blame, Fault};
use pontoon_proto::head::{NO_QUORUM, REASON, SESSION_SHARED};
use pontoon_proto::id::{RequestId, WorkerId};
use prepare::Next;
use rewrite::request_head::CredentialSource;
use rewrite::{cors, headers};
use select::host;
use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::Arc;

/// A call that may need a worker. Its [`Exchange`] is kept apart, so that the client is watched while the call waits.
struct Call<'a, J: SessionService> {
    cx: &'a Arc<Context<J>>,
    connection: &'a Arc<Connection<J::Handle>>,
    parts: &'a http::request::Parts,
    origin: Origin,
    format: ReplyFormat,
    log: &'a mut AccessLog,
    registration: &'a Registration<'a>,
    credential: CredentialSource,
    /// The fields of the request's body, once they have been read to route it.
    content: Option<Box<Content>>,
    /// The worker of `x-pontoon-worker`.
    chosen: Option<Box<WorkerId>>,
    /// Its function was found by its content, so it runs only on versions with `--api openai`.
    is_by_content: bool,
    /// The worker's response contains its version's session header.
    is_session_issued: bool,
    /// Its versions had become inactive when it needed a new session, so it is prepared again.
    has_outdated_terms: bool,
    /// The log's `reason` is also sent to the client.
    has_public_reason: bool,
    /// It is a health check with a credential, which may select a function.
    is_probe: bool,
}

/// Serves one call of a connection.
///
/// Every call in flight keeps the returned future, so a test limits its size. An `async fn` would store each of its arguments
/// twice. The steps are pinned where they are created, to avoid copying them.
pub(crate) fn serve<J: SessionService>(
    cx: Arc<Context<J>>,
    connection: Arc<Connection<J::Handle>>,
    mut draining: Draining,
    request: Request<Source>,
    responder: Responder,
) -> Pin<Box<impl Future<Output = ()> + Send + 'static>> {
    let (mut parts, body) = request.into_parts();
    if let Some(domain) = &cx.function_domain {
        host::read(&mut parts, domain);
    }
    let mut log = AccessLog::start(connection.number, &parts);
    let open = connection.begin_call();
    let gauge = cx.counters.calls.enter();
    tasks::boxed(|| async move {
        let mut exchange = Exchange::new(body, responder, connection.held.clone());
        let is_unhealthy = || cx.is_unhealthy();
        let is_serving = |draining: &Draining, cx: &Context<J>| {
            draining.stage() == Stage::Serving && !cx.is_unhealthy()
        };
        let is_probe = local::probe::has_credential(&parts) && is_serving(&draining, &cx);
        let ending = if local::watches_health(&parts) {
            Box::pin(local::watch_health(
                &mut exchange,
                &mut draining,
                is_unhealthy,
            ))
            .await;
            Ending::Here
        } else if !is_probe
            && let Some((response, trailers)) = local::answer(
                &parts,
                cx.commit,
                || is_serving(&draining, &cx),
                || cx.catalog.is_withdrawn(),
            )
        {
            exchange.answer(response, trailers);
            Ending::Here
        } else if let Some(installer) = local::install::requested(&cx, &parts) {
            let response = Box::pin(local::install::respond(&cx, installer, &parts)).await;
            exchange.answer(response, None);
            Ending::Here
        } else {
            let origin = cx.origin(&connection, &parts.headers);
            let registration = cx.in_flight.register(connection.number);
            let mut call = Call {
                cx: &cx,
                connection: &connection,
                parts: &parts,
                origin,
                format: ReplyFormat::of(&parts, origin.tls),
                log: &mut log,
                registration: &registration,
                credential: CredentialSource::Usual,
                content: None,
                chosen: None,
                is_by_content: false,
                is_session_issued: false,
                has_outdated_terms: false,
                has_public_reason: false,
                is_probe,
            };
            let ending = {
                let run = pin!(call.run(&mut exchange, &mut draining));
                registration.unless_ended(run).await
            };
            ending.unwrap_or_else(|| call.abort(&mut exchange))
        };
        match &ending {
            Ending::Fault(fault) if log.caller.is_none() && fault.row().blame == Blame::Client => {
                connection.debt.grows();
            }
            _ if log.caller.is_some() => connection.debt.shrinks(),
            _ => {}
        }
        // A reset after the response has begun is ordinary use.
        let is_abandoned = match &ending {
            Ending::LeftEarly => true,
            Ending::Carried(End::Cancelled) => !exchange.is_answered(),
            _ => false,
        };
        log.grpc_status = exchange.grpc_status();
        log.has_stalled = exchange.has_stalled;
        log.worker = exchange.worker().cloned();
        let report = exchange.take_report();
        log.finish(
            &parts,
            &cx.counters,
            &cx.log_limiter,
            &ending,
            exchange.bytes(),
            report,
        );
        exchange.finish();
        open.end(is_abandoned, cx.limits.resets_max);
        drop(gauge);
    })
}

impl<J: SessionService> Call<'_, J> {
    async fn run(&mut self, exchange: &mut Exchange, draining: &mut Draining) -> Ending {
        // A call that is routed by its content is prepared twice.
        let mut prepared = {
            let mut head = self.read_head();
            loop {
                let next = {
                    let next =
                        pin!(self.prepare(&mut head, exchange.switches(), exchange.has_body()));
                    tokio::select! {
                    biased;
                    next = AssertUnwindSafe(next).catch_unwind() => next.unwrap_or(Err(Fault::Internal.into())),
                    () = exchange.client_leaves() => return Ending::LeftEarly,
                    () = draining.reached(Stage::Stopped) => Err(Fault::Draining.into()),
                    }
                };
                match next {
                    Ok(Next::Forward(prepared)) => break prepared,
                    Ok(Next::Again) => {}
                    Ok(Next::Absorbed { session, is_shared }) => {
                        return self.respond_absorbed(exchange, session, is_shared);
                    }
                    Ok(Next::Local(step)) => {
                        if let Some(ending) = Box::pin(self.run_local(exchange, *step)).await {
                            return ending;
                        }
                    }
                    Err(error) => return self.reject(exchange, error),
                }
            }
        };
        // When the node stops, the codec aborts all calls except those that have upgraded their connection.
        let is_upgrade = prepared.upgrade.is_some();
        let ending = {
            let forward = pin!(self.forward(exchange, &mut prepared));
            tokio::select! {
                biased;
                ending = forward => Some(ending),
                () = draining.reached(Stage::Stopped), if is_upgrade => None,
            }
        };
        let ending = ending.unwrap_or_else(|| Ending::Carried(exchange.cancel(None)));
        if let Backend::Session(held) = &prepared.located.backend
            && !matches!(&ending, Ending::Carried(end) if !exchange.was_cut(end))
        {
            held.joined.mark_cut();
        }
        if let (Eligible::WithModel(model), None) =
            (&prepared.request.eligible, &prepared.request.model)
            && matches!(&ending, Ending::Carried(End::Whole(status)) if status.is_success())
        {
            self.keep_model(&prepared.caller, &prepared.terms.function, model);
        }
        if let Ending::Carried(End::Whole(status)) = ending {
            self.note_authorization(exchange, &prepared, status);
        }
        self.end_session_if_due(&prepared, &ending);
        ending
    }

    /// Ends a call on an operator's request.
    fn abort(&mut self, exchange: &mut Exchange) -> Ending {
        self.log.reason = Some(crate::telemetry::access_log::BY_OPERATOR);
        let end = exchange.abort();
        if exchange.is_answered() {
            return Ending::Carried(end);
        }
        let fault = if self.log.attempts > 0 {
            Fault::WorkerLost
        } else {
            Fault::NoWorkerInTime
        };
        self.reject(exchange, fault.into())
    }

    /// Runs a step that needs no worker. `None` if the call is to be prepared again.
    async fn run_local(&mut self, exchange: &mut Exchange, step: LocalStep) -> Option<Ending> {
        let response = match step {
            LocalStep::Respond(response) => Ok(Some(response)),
            LocalStep::Health(is_serving) => {
                let (response, trailers) = local::probe::response(self.parts, is_serving);
                exchange.answer(response, trailers);
                return Some(Ending::Here);
            }
            LocalStep::Mint(caller) => self.mint(exchange, &caller).await,
            LocalStep::ReadContent(user, limits) => {
                match self.read_content(exchange, user, limits).await {
                    Ok(Some(content)) => {
                        self.log.model.clone_from(&content.fields.model);
                        self.content = Some(Box::new(content));
                        self.log.admitted_at = None;
                        return None;
                    }
                    other => other.map(|_| None),
                }
            }
        };
        Some(match response {
            Ok(Some(response)) => self.respond(exchange, response),
            Ok(None) => Ending::LeftEarly,
            Err(fault) => self.reject(exchange, fault.into()),
        })
    }

    /// Sends a response that the node has generated itself.
    fn respond(&self, exchange: &mut Exchange, mut response: Response<Bytes>) -> Ending {
        let headers = response.headers_mut();
        headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        headers::date(headers);
        cors::allow(headers, self.format.origin());
        exchange.answer(response, None);
        Ending::Here
    }

    /// The attributes of a session's cookie, if this connection has not received the cookie yet.
    fn cookie(&self, id: RequestId) -> Option<&'static str> {
        let is_due = self.connection.needs_cookie(id);
        is_due.then(|| self.cx.cookies.attributes(self.format.tls))
    }

    /// Responds to an absorbed call: 200 without a body, with the session's id and cookie.
    fn respond_absorbed(
        &self,
        exchange: &mut Exchange,
        session: Option<RequestId>,
        is_shared: bool,
    ) -> Ending {
        let mut response = Response::new(Bytes::new());
        if let Some(id) = session {
            headers::for_client(response.headers_mut(), id, self.cookie(id));
        }
        for (name, is_set) in [
            (NO_QUORUM, !self.cx.catalog.is_connected()),
            (SESSION_SHARED, is_shared),
        ] {
            if is_set {
                response
                    .headers_mut()
                    .insert(name, HeaderValue::from_static("true"));
            }
        }
        self.respond(exchange, response)
    }

    /// Responds with an error.
    fn reject(&self, exchange: &mut Exchange, error: CallError) -> Ending {
        let log_id = (error.fault == Fault::Internal).then(|| {
            let id = u64::from_le_bytes(random::bytes());
            tracing::error!(
                connection = self.connection.number,
                session = error.session.map(tracing::field::display),
                id = format_args!("{id:016x}"),
                "a call failed with an internal error"
            );
            id
        });
        let cookie = error
            .session
            .filter(|_| !error.is_stateless)
            .and_then(|id| self.cookie(id));
        let extras = Extras {
            session: error.session,
            cookie: cookie.is_some(),
            attributes: self.cx.cookies.attributes(self.format.tls),
            clear_cookie: error.clear_cookie,
            log_id,
        };
        let mut response = fault::render(error.fault, &self.format, extras);
        if let Some(reason) = self.log.reason.filter(|_| self.has_public_reason) {
            response
                .headers_mut()
                .insert(REASON, HeaderValue::from_static(reason));
            cors::expose_name(response.headers_mut(), REASON);
        }
        self.explain_to_browser(&mut response);
        exchange.answer(response, None);
        if let Some(id) = self.log.session.or(self.log.wanted) {
            self.cx
                .sessions
                .rejected(id, self.origin.peer.ip(), error.fault);
        }
        Ending::Fault(error.fault)
    }
}
