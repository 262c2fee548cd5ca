//! Records what the steps of a call have established, and responds with that if the call ends early. No step reads it.

use super::authenticate::{link, resource};
use super::exchange::responder::Responder;
use super::exchange::{End, Exchange};
use super::fault::{self, ErrorBody, Extras, ReplyFormat};
use super::local::{probe, session_end};
use super::rewrite::set_cookies::CookieUpdate;
use super::rewrite::{call_id, cors, headers};
use super::stop::{CallError, Reason, Stop};
use super::wasted_calls::WastedCalls;
use super::{Call, budget, memory};
use crate::telemetry::access_log::AccessLog;
use http::HeaderMap;
use http::header::{CACHE_CONTROL, HeaderValue, ORIGIN, WWW_AUTHENTICATE};
use pontoon_auth::{Caller, Rejected};
use pontoon_health::Ending;
use pontoon_net::random;
use pontoon_proto::fault::{Blame, Code, Fault};
use pontoon_proto::head::{Dialect, REASON, Wanted};
use pontoon_proto::id::{RequestId, VersionId};
use pontoon_scheduler::SessionService;

pub(super) struct Progress<'a> {
    pub(super) log: &'a mut AccessLog,
    error_body: ErrorBody,
    /// The session that the call is in, or else asks for.
    session: Option<RequestId>,
    pub(super) cookies: CookieUpdate,
}

impl<'a> Progress<'a> {
    pub(super) fn begin<J: SessionService>(call: &Call<'_, J>, log: &'a mut AccessLog) -> Self {
        let mut progress = Self {
            log,
            error_body: ErrorBody::Text,
            session: None,
            cookies: CookieUpdate::default(),
        };
        progress.wants(call.head.session);
        progress.use_json_errors_if(!call.head.names_a_function() && call.route.is_openai());
        progress
    }

    pub(super) fn authenticated(&mut self, caller: &Caller) {
        self.log.caller = Some(caller.clone());
    }

    /// Records the holder of a rejected credential.
    pub(super) fn rejected(&mut self, mut rejected: Rejected) -> Rejected {
        self.log.holder = rejected.holder.take();
        rejected
    }

    pub(super) fn use_json_errors_if(&mut self, is_openai: bool) {
        if is_openai {
            self.error_body = ErrorBody::Json;
        }
    }

    pub(super) fn wants(&mut self, session: Wanted) {
        if let Wanted::Named(id) = session {
            self.session = Some(id);
            self.log.wanted = Some(id);
        }
    }

    pub(super) fn located(&mut self, id: RequestId, version: VersionId) {
        self.session = Some(id);
        self.log.session = Some(id);
        self.log.version = Some(version);
    }

    /// Updates the client's cookies, and returns whether it has. Those of a session are sent once on each connection.
    pub(super) fn set_cookies<J: SessionService>(
        &self,
        call: &Call<'_, J>,
        headers: &mut HeaderMap,
        session: Option<RequestId>,
    ) -> bool {
        let session = session.filter(|id| call.connection.needs_cookie(*id));
        self.cookies.apply(
            headers,
            session,
            call.cx.cookies.attributes(call.origin.tls),
        )
    }

    /// Counts the finished call for the throttling of its connection.
    pub(super) fn count_for_throttling(&self, wasted_calls: &WastedCalls, ending: &Ending) {
        let is_client_error =
            matches!(ending, Ending::Fault(fault) if fault.row().blame == Blame::Client);
        match &self.log.caller {
            Some(caller) if !caller.is_stranger() => wasted_calls.shrinks(),
            None if !is_client_error => {}
            _ => wasted_calls.grows(),
        }
    }

    /// Ends a call on an operator's request.
    pub(super) fn abort<J: SessionService>(
        &mut self,
        call: &Call<'_, J>,
        exchange: &mut Exchange,
    ) -> Ending {
        let end = exchange.abort();
        let reason = Reason::Logged("an operator has ended the call");
        self.aborted(call, exchange, end, Fault::NoWorkerInTime, reason)
    }

    /// Ends a call to free its memory.
    pub(super) fn evict<J: SessionService>(
        &mut self,
        call: &Call<'_, J>,
        exchange: &mut Exchange,
    ) -> Ending {
        let end = exchange.evict(memory::ABORTED);
        self.aborted(
            call,
            exchange,
            end,
            Fault::RateExceeded,
            Reason::Public(memory::ABORTED),
        )
    }

    /// Responds to an aborted call, unless its response has begun. `unsent` is the error if no worker has seen it.
    fn aborted<J: SessionService>(
        &mut self,
        call: &Call<'_, J>,
        exchange: &mut Exchange,
        end: End,
        unsent: Fault,
        reason: Reason,
    ) -> Ending {
        self.log.reason = reason.logged();
        if exchange.is_answered() {
            return Ending::Forwarded(end);
        }
        let fault = if exchange.attempts > 0 {
            Fault::WorkerLost
        } else {
            unsent
        };
        self.reject(call, exchange, CallError::because(fault, reason))
    }

    /// Ends a call of a silent client, as if its connection had closed.
    pub(super) fn interrupt<J: SessionService>(
        &mut self,
        call: &Call<'_, J>,
        exchange: &mut Exchange,
    ) -> Ending {
        self.log.reason = Some(match exchange.responder {
            Responder::H2(_) => "the client has missed a PING",
            Responder::H1(_) | Responder::Forwarded(_) => "the client is unresponsive",
        });
        let end = exchange.interrupt();
        if exchange.attempts == 0 {
            return Ending::LeftEarly;
        }
        if !exchange.is_answered() {
            // The client is to blame, so it doesn't count as this error.
            self.reject(call, exchange, Fault::WorkerLost.into());
        }
        Ending::Forwarded(end)
    }

    pub(super) fn stop<J: SessionService>(
        &mut self,
        call: &Call<'_, J>,
        exchange: &mut Exchange,
        stop: Stop,
    ) -> Option<Ending> {
        let (response, trailers) = match stop {
            Stop::Paused => return None,
            Stop::Left => return Some(Ending::LeftEarly),
            Stop::Reject(error) => return Some(self.reject(call, exchange, error)),
            Stop::Health(is_serving) => probe::response(call.parts, is_serving),
            Stop::SessionEnded => session_end::response(),
            Stop::Respond(mut response) => {
                let headers = response.headers_mut();
                headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
                headers::date(headers);
                cors::allow(headers, call.parts.headers.get(ORIGIN));
                (*response, None)
            }
        };
        exchange.answer(response, trailers);
        Some(Ending::Here)
    }

    /// Responds with an error.
    pub(super) fn reject<J: SessionService>(
        &mut self,
        call: &Call<'_, J>,
        exchange: &mut Exchange,
        error: CallError,
    ) -> Ending {
        let log_id = (error.fault == Fault::Internal).then(|| {
            let id = u64::from_le_bytes(random::bytes());
            tracing::error!(
                connection = call.connection.number,
                session = error.session.map(tracing::field::display),
                id = format_args!("{id:016x}"),
                "a call failed with an internal error"
            );
            id
        });
        if error.fault == Fault::DirectoryUnavailable && call.cx.catalog.is_withdrawn() {
            call.connection.mark_rejected();
        }
        let extras = Extras {
            session: error.session,
            log_id,
        };
        let mut format = ReplyFormat::of(call.parts);
        format.body = self.error_body;
        let limits = self
            .log
            .budget
            .as_ref()
            .and_then(|budget| budget.renewed(&call.cx.catalog.state()));
        let explanation = limits
            .as_ref()
            .and_then(|limits| budget::explain(error.fault, limits));
        format.detail = match &error.reason {
            Reason::Public(reason) => Some(*reason),
            Reason::Detail(detail) => Some(&**detail),
            Reason::LacksScopes(_) => error.reason.logged(),
            Reason::Both(both) => Some(&*both.1),
            Reason::ExpiredKey => Some("the key has expired"),
            // SDKs show only the message.
            Reason::Timeout(reason)
                if format.body == ErrorBody::Json && format.dialect == Dialect::Plain =>
            {
                Some(*reason)
            }
            _ => explanation.as_deref(),
        };
        let mut response = fault::render(error.fault, &format, extras);
        // With any other status, a library would stop using the connection, and its application's calls would hide the cause.
        if call.is_background_stream() && error.fault != Fault::Draining {
            let unimplemented = HeaderValue::from(Code::Unimplemented as u16);
            response.headers_mut().insert("grpc-status", unimplemented);
        }
        self.cookies.deletes_common |= error.clear_cookie;
        let own = self
            .cookies
            .scope
            .filter(|own| error.clear_own_cookie && !self.cookies.deleted.contains(own));
        self.cookies.deleted.extend(own);
        self.set_cookies(
            call,
            response.headers_mut(),
            error.session.filter(|_| !error.is_stateless),
        );
        self.log.reason = error.reason.logged().or(self.log.reason);
        if self.error_body == ErrorBody::Json {
            call_id::add(response.headers_mut(), self.log);
        }
        if let Reason::Timeout(reason) = error.reason {
            response
                .headers_mut()
                .insert(REASON, HeaderValue::from_static(reason));
            cors::expose_name(response.headers_mut(), REASON);
        }
        if let Some(budget) = &limits {
            budget::describe(response.headers_mut(), budget);
        }
        if let Reason::LacksScopes(trust) = &error.reason {
            resource::challenge(call, Some(trust), response.headers_mut());
        } else if response.headers().contains_key(WWW_AUTHENTICATE) {
            resource::challenge(call, None, response.headers_mut());
        }
        link::explain_to_browser(call, &mut response);
        exchange.answer(response, None);
        if let Some(id) = self.session {
            call.cx
                .sessions
                .rejected(id, call.origin.peer.ip(), error.fault);
        }
        Ending::Fault(error.fault)
    }
}
