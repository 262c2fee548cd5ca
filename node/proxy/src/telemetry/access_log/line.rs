//! Writes the log line of a finished call.

use super::AccessLog;
use crate::telemetry::counters::Counters;
use crate::telemetry::log_limiter::LogLimiter;
use pontoon_auth::Caller;
use pontoon_health::{End, Ending, Finished, Outcome};
use pontoon_net::log;
use std::sync::Arc;

impl AccessLog {
    /// Whether the call gets a line. Calls without a session are limited, and the successes of sessions are sampled.
    pub(super) fn is_logged(
        &self,
        ending: &Ending,
        label: &'static str,
        limiter: &Arc<LogLimiter>,
        counters: &Counters,
    ) -> bool {
        let is_allowed = match (self.session, ending) {
            (None, Ending::Fault(fault)) => limiter.allows(fault.row().label, counters),
            (None, _) => limiter.allows(label, counters),
            (Some(_), Ending::Forwarded(End::Whole(_))) if self.facts.error_event.is_none() => {
                limiter.samples()
            }
            (Some(_), _) => true,
        };
        is_allowed && tracing::enabled!(target: log::CALLS, tracing::Level::INFO)
    }

    pub(super) fn write_line(
        self,
        method: &str,
        path: &str,
        outcome: &'static str,
        ending: &Ending,
        call: &Finished,
        has_tokens: bool,
    ) {
        let Finished {
            duration: total,
            first_byte,
            first_data,
            queued,
            bytes,
            ..
        } = *call;
        let tokens = has_tokens.then_some(call.tokens);
        let model = call.asked_model.clone();
        let (fault, error, status) = match ending {
            Ending::Fault(fault) => (Some(fault.row().label), Some(fault.row().text), None),
            Ending::Forwarded(End::Whole(status)) => (None, None, Some(status.as_u16())),
            _ => (None, None, None),
        };
        let failed_at = self.worker.clone().filter(|_| {
            matches!(
                call.outcome,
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
            let holder = self.holder.as_deref();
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
                request_id = self.id.filter(|id| self.session != Some(*id)).map(display),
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
                first_body_byte_us = first_data.map(|time| time.as_micros() as u64),
                total_us = total.as_micros() as u64,
                subject = caller.map(Caller::subject).or(holder.map(|holder| &*holder.subject)),
                key = caller.and_then(Caller::billed_key).or(holder.and_then(|holder| holder.key)).map(display),
                error,
                queue_us = queued.map(|time| time.as_micros() as u64),
                worker = self.worker.as_ref().map(|worker| display(worker.id)),
                worker_name = failed_at.as_ref().map(|worker| &*worker.name),
                worker_problem = problem.map(|problem| problem.to_string()),
                remembered_worker = self.remembered,
                model = model.as_deref(),
                input_tokens = tokens.map(|tokens| tokens[0]),
                cached_tokens = tokens.map(|tokens| tokens[1]),
                output_tokens = tokens.map(|tokens| tokens[2]),
                "call"
            );
        });
    }
}
