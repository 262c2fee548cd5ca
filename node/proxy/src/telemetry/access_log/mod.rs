//! The access log: writes one event per call, and updates the call counters. Calls that reached no session are logged
//! up to a limit (see `log_limiter`).
//!
//! An entry ends in one [`pontoon_health::Finished`], which [`count`] adds to the counters, the traffic, the usage and the recent
//! calls, and [`line`](mod@line) to the log. [`span`] completes its trace.
//!
//! It contains no secrets: no headers except ids, no query string, and no error text written by a peer.

mod carried;
mod count;
mod finished;
mod line;
mod span;

pub(crate) use carried::count_carried;

use super::counters::Counters;
use super::log_limiter::LogLimiter;
use http::{HeaderMap, request};
use pontoon_auth::{Caller, Holder};
use pontoon_health::{Budget, End, Ending, Facts, Model, WorkerHealth};
use pontoon_llm::Report;
use pontoon_net::traces::{self, Span};
use pontoon_net::{clock, random};
use pontoon_proto::id::{FunctionId, RequestId, VersionId};
use pontoon_proto::reload::CallSummary;
use pontoon_proto::trace::Trace;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum logged length of a path. gRPC paths are shorter, and log lines must stay short.
const PATH_MAX: usize = 256;

/// Maximum logged length of a method. Clients can invent their own.
const METHOD_MAX: usize = 32;

/// The entry of one call, filled in as the call proceeds.
pub(crate) struct AccessLog {
    connection: u64,
    started_at: Instant,
    response_at: Option<Instant>,
    /// When the first byte of the response's body was forwarded.
    pub(crate) first_data_at: Option<Instant>,
    /// Stands for the `x-request-id` that its worker has set.
    id_of_worker: Option<RequestId>,
    /// The trace context that the client sent.
    pub(crate) trace: Option<Trace>,
    pub(crate) caller: Option<Caller>,
    /// The holder of a genuine credential that was rejected.
    pub(crate) holder: Option<Box<Holder>>,
    /// The id that the client has received in `x-request-id`.
    id: Option<RequestId>,
    pub(crate) function: Option<FunctionId>,
    /// Its model, if its body was read.
    pub(crate) model: Model,
    /// Its version knows that model, so it may be a label.
    pub(crate) is_model_known: bool,
    /// That model is its function's name or alias.
    pub(crate) is_model_function: bool,
    /// It takes no slot, so it is no usage.
    pub(crate) is_cheap: bool,
    /// It holds a slot itself, from its first attempt on.
    pub(crate) is_stateless: bool,
    /// This process has retired during the call, so the active one counts it.
    pub(crate) is_carried: bool,

    /// When the wait for a worker began; set once the caller is authorized for the function.
    pub(crate) admitted_at: Option<Instant>,
    /// The time from then to the first attempt, and between attempts.
    queued: Option<Duration>,
    pub(crate) version: Option<VersionId>,
    pub(crate) session: Option<RequestId>,
    /// The session that the client has named.
    pub(crate) wanted: Option<RequestId>,
    /// The worker of the last attempt.
    pub(crate) worker: Option<Arc<WorkerHealth>>,
    /// For a turn of a conversation, whether its first attempt went to the worker that this node remembered for it.
    pub(crate) remembered: Option<bool>,
    /// Why the call was rejected, or got no slot.
    pub(crate) reason: Option<&'static str>,
    pub(crate) facts: Facts,
    /// Its user's budget, until the call is charged.
    pub(crate) budget: Option<Arc<Budget>>,
    /// The tokens that it was charged without a server's report.
    pub(crate) estimated_tokens: u64,
    attempts: u32,
    /// The number of the last attempt's tunnel, as in that tunnel's own log line.
    tunnel: Option<NonZeroU64>,
    span: Span,
}

impl AccessLog {
    /// Starts the entry of a call whose headers have arrived.
    pub(crate) fn start(connection: u64, request: &request::Parts, started_at: Instant) -> Self {
        Self {
            connection,
            started_at,
            response_at: None,
            first_data_at: None,
            id_of_worker: None,
            trace: Trace::read(&request.headers),
            caller: None,
            holder: None,
            id: None,
            admitted_at: None,
            queued: None,
            function: None,
            model: None,
            is_model_known: false,
            is_model_function: false,
            is_cheap: false,
            is_stateless: false,
            is_carried: false,

            version: None,
            session: None,
            wanted: None,
            worker: None,
            remembered: None,
            reason: None,
            facts: Facts::default(),
            budget: None,
            estimated_tokens: 0,
            attempts: 0,
            tunnel: None,
            span: traces::request("call", &request.headers),
        }
    }

    /// Records an attempt over `tunnel`, and propagates the call's span to the worker in `headers`.
    pub(crate) fn sent(&mut self, tunnel: u64, headers: &mut HeaderMap) {
        self.attempts += 1;
        self.tunnel = NonZeroU64::new(tunnel);
        if self.attempts == 1 {
            self.queued = self.admitted_at.map(|at| at.elapsed());
            let mut span = self.span.first_part("tunnel");
            span.set("pontoon.tunnel", tunnel as i64);
        }
        self.span.lead(headers);
    }

    /// Adds the wait for a further attempt to the time in the queue.
    pub(crate) fn waited_again(&mut self, time: Duration) {
        self.queued = self.queued.map(|before| before + time);
    }

    /// The call's own id. That of a stateless call is its `nvcf-reqid`.
    pub(crate) fn id(&mut self) -> RequestId {
        let stateless = self.session.filter(|_| self.is_stateless);
        *self.id.get_or_insert_with(|| {
            stateless.unwrap_or_else(|| RequestId::from_random(random::bytes()))
        })
    }

    /// Takes the id that the worker has given the call. Its `nvcf-reqid` still finds it.
    pub(crate) fn adopt_id(&mut self, text: &[u8]) {
        self.id_of_worker = Some(pontoon_health::call_id(text));
    }

    /// Records the start of the worker's response.
    pub(crate) fn response_started(&mut self) {
        self.response_at = Some(clock::now());
    }

    /// Counts and logs a finished call. `bytes` are those sent to the worker and to the client. Returns the summary of a carried call.
    pub(crate) fn finish(
        mut self,
        request: &request::Parts,
        counters: &Counters,
        log_limiter: &Arc<LogLimiter>,
        ending: &Ending,
        bytes: (u64, u64),
        report: Option<Report>,
    ) -> Option<Box<CallSummary>> {
        let has_tokens = report
            .as_ref()
            .is_some_and(|report| report.tokens.is_some());
        let call = self.finished(request, ending, bytes, report);
        let is_keepalive = call.function.is_none() && count::is_keepalive(request);
        if !is_keepalive {
            self.add_to_usage(ending, &call, counters);
        }
        let label = match ending {
            Ending::Here => "answered here",
            Ending::Fault(_) => "fault",
            Ending::LeftEarly | Ending::Forwarded(End::Cancelled) => "cancelled",
            Ending::Forwarded(End::Whole(_)) => "whole",
            Ending::Forwarded(End::WorkerReset(_)) => "reset by the worker",
            Ending::Forwarded(_) => "broken",
        };
        let carried = self.is_carried.then(|| carried::to_message(&call));
        // A method is a token, so each byte is a character.
        let method = request.method.as_str();
        let method = &method[..method.len().min(METHOD_MAX)];
        let path = request.uri.path();
        let path = &path[..path.floor_char_boundary(PATH_MAX)];
        if self.span.is_recorded() {
            self.describe(method, path, label, ending);
        }
        if self.is_logged(ending, label, log_limiter, counters) {
            self.write_line(method, path, label, ending, &call, has_tokens);
        }
        count::count(counters, call, is_keepalive);
        carried
    }
}
