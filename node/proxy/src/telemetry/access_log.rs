//! The access log: writes one event per call, and updates the call counters. Calls that reached no session are logged
//! up to a limit (see `log_limiter`).
//!
//! It contains no secrets: no headers except ids, no query string, and no error text written by a peer.

use super::counters::Counters;
use super::log_limiter::LogLimiter;
use super::traffic::{Failure, Finished};
use super::usage::{Group, Totals};
use crate::health::{Model, WorkerHealth, is_grpc_probe};
use crate::outcome::{CallFailure, End, Ending, Facts, GRPC_SERVER_ERRORS, Outcome};
use http::{HeaderMap, request};
use pontoon_auth::Caller;
use pontoon_llm::ErrorEvent;
use pontoon_llm::Report;
use pontoon_net::clock;
use pontoon_net::log;
use pontoon_net::traces::{self, Span};
use pontoon_proto::fault::Fault;
use pontoon_proto::head::{ABSORB, KEEPALIVE};
use pontoon_proto::id::{FunctionId, KeyId, RequestId, VersionId};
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
    /// The trace context that the client sent.
    pub(crate) trace: Option<Trace>,
    pub(crate) caller: Option<Caller>,
    /// The key for whose expiry the call was rejected.
    pub(crate) expired_key: Option<KeyId>,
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
            trace: Trace::read(&request.headers),
            caller: None,
            expired_key: None,
            admitted_at: None,
            queued: None,
            function: None,
            model: None,
            is_model_known: false,
            is_model_function: false,
            is_cheap: false,
            is_stateless: false,

            version: None,
            session: None,
            wanted: None,
            worker: None,
            remembered: None,
            reason: None,
            facts: Facts::default(),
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

    /// Records the start of the worker's response.
    pub(crate) fn response_started(&mut self) {
        self.response_at = Some(clock::now());
    }

    /// Counts and logs a finished call. `bytes` are those sent to the worker and to the client.
    pub(crate) fn finish(
        mut self,
        request: &request::Parts,
        counters: &Counters,
        log_limiter: &Arc<LogLimiter>,
        ending: &Ending,
        bytes: (u64, u64),
        report: Option<Report>,
    ) {
        counters.bytes_up.add_many(bytes.0);
        counters.bytes_down.add_many(bytes.1);
        let (outcome, fault, status) = match ending {
            Ending::Here => ("answered here", None, None),
            Ending::Fault(fault) => {
                counters.fault(*fault);
                ("fault", Some(*fault), None)
            }
            Ending::LeftEarly | Ending::Forwarded(End::Cancelled) => {
                counters.calls_cancelled.add();
                ("cancelled", None, None)
            }
            Ending::Forwarded(End::Whole(status)) => ("whole", None, Some(status.as_u16())),
            Ending::Forwarded(End::WorkerReset(_)) => ("reset by the worker", None, None),
            Ending::Forwarded(_) => {
                counters.calls_broken.add();
                ("broken", None, None)
            }
        };
        let total = self.started_at.elapsed();
        let first_byte = self
            .response_at
            .map(|at| at.saturating_duration_since(self.started_at));
        let queued = self.queued.or_else(|| Some(self.admitted_at?.elapsed()));
        self.facts.unserved_wait = queued.filter(|_| self.attempts == 0);
        let counted = Outcome::of_call(ending, self.facts);
        if self.facts.error_event.is_some() {
            self.reason = Some("the stream has ended in an error event");
        }
        let tokens = report.as_ref().and_then(|report| report.tokens);
        // A server with a broken engine still responds to these.
        let is_probe =
            || self.is_cheap || request.method.is_safe() || is_grpc_probe(request.uri.path());
        let finished = Finished {
            tokens: match tokens {
                Some(tokens) => [tokens.input, tokens.cached, tokens.output, 0],
                None => [0, 0, 0, u64::from(report.is_some())],
            },
            function: self.admitted_at.and(self.function),
            model: self.known_model(),
            failure: counted.is_failure().then(|| self.failure(ending, counted)),
            user: self.caller.as_ref().map(Caller::user_id),
            worker: self
                .worker
                .as_ref()
                .map(|worker| worker.id)
                .filter(|_| counted.is_failure() || !is_probe()),
            outcome: counted,
            is_doubtful: self.facts.error_event == Some(ErrorEvent::Doubtful),
            was_served: counted == Outcome::Succeeded
                || counted == Outcome::Cancelled && bytes.1 > 0,
            ended_at: self.started_at + total,
            duration: total,
            first_byte,
            queued,
        };
        if finished.function.is_some() || !is_keepalive(request) {
            counters.traffic.record(&finished);
        }
        if !matches!(ending, Ending::Here) {
            self.add_usage(counters, finished);
        }
        self.model = self.model.take().or_else(|| report?.model);
        // A method is a token, so each byte is a character.
        let method = request.method.as_str();
        let method = &method[..method.len().min(METHOD_MAX)];
        let path = request.uri.path();
        let path = &path[..path.floor_char_boundary(PATH_MAX)];
        let is_whole = status.is_some() && self.facts.error_event.is_none();
        if self.span.is_recorded() {
            self.describe(method, path, outcome, ending);
        }
        let (fault, error) = fault
            .map(Fault::row)
            .map(|row| (row.label, row.text))
            .unzip();
        let is_logged = match self.session {
            None => log_limiter.allows(fault.unwrap_or(outcome), counters),
            Some(_) => !is_whole || log_limiter.samples(),
        };
        if !is_logged || !tracing::enabled!(target: log::CALLS, tracing::Level::INFO) {
            return;
        }
        let failed_at = self.worker.clone().filter(|_| {
            matches!(
                counted,
                Outcome::WorkerError(_) | Outcome::Unavailable | Outcome::Cancelled
            )
        });
        let problem = failed_at
            .as_ref()
            .and_then(|worker| Some(Box::new(worker.problem()?)));
        // Copied, because the originals would keep the connection's read buffer allocated.
        let both = [method, path].concat();
        let between = method.len();
        log::defer(move || {
            let (method, path) = both.split_at(between);
            let other_session = self.wanted.filter(|wanted| self.session != Some(*wanted));
            let caller = self.caller.as_ref();
            tracing::info!(
                target: log::CALLS,
                connection = self.connection,
                method,
                path,
                tenant = caller.map(|caller| display(caller.tenant)),
                function = self.function.map(display),
                version = self.version.map(display),
                session = self.session.map(display),
                wanted = other_session.map(display),
                trace = self.trace.map(display),
                span = self.trace.map(|trace| display(trace.span())),
                attempts = self.attempts,
                tunnel = self.tunnel,
                outcome,
                fault,
                reason = self.reason,
                status,
                bytes_up = bytes.0,
                bytes_down = bytes.1,
                first_byte_us = first_byte.map(|time| time.as_micros() as u64),
                total_us = total.as_micros() as u64,
                subject = caller.map(Caller::subject),
                key = caller.and_then(Caller::billed_key).or(self.expired_key).map(display),
                error,
                queue_us = queued.map(|time| time.as_micros() as u64),
                worker = self.worker.as_ref().map(|worker| display(worker.id)),
                worker_name = failed_at.as_ref().map(|worker| &*worker.name),
                worker_problem = problem.map(|problem| problem.to_string()),
                remembered_worker = self.remembered,
                model = self.model.as_deref(),
                input_tokens = tokens.map(|tokens| tokens.input),
                cached_tokens = tokens.map(|tokens| tokens.cached),
                output_tokens = tokens.map(|tokens| tokens.output),
                "call"
            );
        });
    }

    fn add_usage(&self, counters: &Counters, call: Finished) {
        let Some((caller, function)) = self
            .caller
            .as_ref()
            .zip(call.function)
            .filter(|_| !self.is_cheap)
        else {
            return;
        };
        let slot_time = self
            .admitted_at
            .zip(self.queued)
            .filter(|_| self.is_stateless);
        let slot_time = slot_time
            .map(|(at, queued)| call.duration.saturating_sub(at - self.started_at + queued));
        let totals = Totals {
            calls: 1,
            failures: call.outcome.is_failure().into(),
            slot_us: slot_time.unwrap_or_default().as_micros() as u64,
            tokens: call.tokens,
        };
        let model = call
            .model
            .or_else(|| self.model.clone().filter(|_| self.is_model_function));
        let group = Group::new(caller.tenant, caller.billed_key(), function, model);
        counters
            .traffic
            .daily
            .add(&group, caller.subject(), &totals);
    }

    fn known_model(&self) -> Model {
        self.model.as_ref().filter(|_| self.is_model_known).cloned()
    }

    fn failure(&self, ending: &Ending, outcome: Outcome) -> Failure {
        let (status, is_error_of_worker) = match (ending, self.facts.grpc_status) {
            (Ending::Fault(fault), _) => (fault.row().http_status.to_string(), false),
            (Ending::Forwarded(End::Whole(_)), Some(code @ 1..)) => (format!("gRPC {code}"), true),
            (Ending::Forwarded(End::Whole(status)), _) => {
                (status.as_str().to_owned(), *status == 500)
            }
            _ => (String::new(), false),
        };
        let has_stalled = outcome == Outcome::WorkerError(Some(CallFailure::Stall));
        let stalled_at = self.worker.as_ref().filter(|_| has_stalled);
        Failure {
            cause: self.cause(ending),
            user: self.caller.as_ref().map(Caller::user).unwrap_or_default(),
            status,
            worker: self.worker.clone(),
            // An error event is the 500 of a response that has begun.
            may_be_of_request: is_error_of_worker || self.facts.error_event.is_some(),
            recovery: stalled_at.map(|worker| worker.recovery(&self.known_model())),
        }
    }

    /// The cause of a failure, for operators.
    fn cause(&self, ending: &Ending) -> String {
        match (ending, self.facts.grpc_status) {
            _ if self.facts.error_event.is_some() => "an error event from a worker".to_owned(),
            (Ending::Fault(fault), _) => self.reason.unwrap_or(fault.row().text).to_owned(),
            (Ending::Forwarded(End::Whole(_)), Some(code @ 1..)) => {
                format!("gRPC status {code} from a worker")
            }
            (Ending::Forwarded(End::Whole(status)), _) => {
                format!("status {} from a worker", status.as_u16())
            }
            (Ending::LeftEarly, _) => "the client left the queue".to_owned(),
            _ if self.facts.has_stalled => "no output from a worker".to_owned(),
            _ => "a broken response".to_owned(),
        }
    }

    /// Sets the span's attributes. Names outside `pontoon.` follow OpenTelemetry's conventions.
    fn describe(&mut self, method: &str, path: &str, outcome: &'static str, ending: &Ending) {
        let span = &mut self.span;
        span.show("http.request.method", Some(method));
        span.show("url.path", Some(path));
        span.show(
            "pontoon.tenant",
            self.caller.as_ref().map(|caller| caller.tenant),
        );
        span.show("pontoon.function", self.function);
        span.show("pontoon.version", self.version);
        span.show("pontoon.session", self.session.or(self.wanted));
        span.set("pontoon.connection", self.connection as i64);
        span.set("pontoon.attempts", i64::from(self.attempts));
        span.set("pontoon.outcome", outcome);
        let status = match ending {
            Ending::Fault(fault) => Some(fault.row().http_status),
            Ending::Forwarded(End::Whole(status)) => Some(status.as_u16()),
            _ => None,
        };
        if let Some(status) = status {
            span.set("http.response.status_code", i64::from(status));
        }
        if let Some(code) = self.facts.grpc_status {
            span.set("rpc.grpc.status_code", i64::from(code));
        }
        if let Ending::Fault(fault) = ending {
            span.set("pontoon.fault", fault.row().label);
        }
        if let Some(error) = server_error(ending, outcome, self.facts) {
            span.set("error.type", error.clone());
            span.fail(error);
        }
    }
}

/// Whether `pontoon connect` has sent a request by itself. Only one that opens a session stands for a user's call.
fn is_keepalive(request: &request::Parts) -> bool {
    request.headers.contains_key(KEEPALIVE) && request.headers.contains_key(ABSORB)
}

/// The `error.type` of a server span, if the call failed. By OpenTelemetry's conventions for HTTP and gRPC, a mistake of the
/// client (4xx) is not an error of the server.
fn server_error(ending: &Ending, outcome: &str, facts: Facts) -> Option<String> {
    match ending {
        _ if facts
            .error_event
            .is_some_and(|event| event != ErrorEvent::OfClient) =>
        {
            Some("error event".to_owned())
        }
        Ending::Here | Ending::LeftEarly | Ending::Forwarded(End::Cancelled) => None,
        Ending::Fault(fault) => {
            (fault.row().http_status >= 500).then(|| fault.row().label.to_owned())
        }
        Ending::Forwarded(End::Whole(status)) if status.is_server_error() => {
            Some(status.as_str().to_owned())
        }
        Ending::Forwarded(End::Whole(_)) => facts
            .grpc_status
            .filter(|code| GRPC_SERVER_ERRORS.contains(code))
            .map(|code| code.to_string()),
        Ending::Forwarded(_) => Some(outcome.to_owned()),
    }
}
