//! Completes a call's entry as a [`Finished`].

use super::AccessLog;
use http::{StatusCode, request};
use pontoon_auth::{Caller, user_name};
use pontoon_health::{CallFailure, End, Ending, Finished, Interruption, Outcome, is_grpc_probe};
use pontoon_llm::{ErrorEvent, Report};
use pontoon_proto::fault::Fault;
use pontoon_proto::peer::CallResult;
use pontoon_proto::trace::Trace;
use std::borrow::Cow;

impl AccessLog {
    pub(super) fn finished(
        &mut self,
        request: &request::Parts,
        ending: &Ending,
        bytes: (u64, u64),
        report: Option<Report>,
    ) -> Finished {
        let queued = self.queued.or_else(|| Some(self.admitted_at?.elapsed()));
        self.facts.unserved_wait = queued.filter(|_| self.attempts == 0);
        if self.facts.error_event.is_some() {
            self.reason = Some("the stream has ended in an error event");
        }
        let outcome = Outcome::of_call(ending, self.facts);
        let (status, interruption) = match ending {
            Ending::Here => (200, None),
            Ending::Fault(fault) => (fault.row().http_status, Some(Interruption::Fault(*fault))),
            Ending::Forwarded(End::Whole(status)) => (status.as_u16(), None),
            Ending::Forwarded(End::WorkerReset(_)) => (0, None),
            Ending::LeftEarly | Ending::Forwarded(End::Cancelled) => {
                (0, Some(Interruption::Cancelled))
            }
            Ending::Forwarded(_) => (0, Some(Interruption::Broken)),
        };
        let (tenant, user_name) = match (&self.caller, &self.holder) {
            (Some(caller), _) => (Some(caller.tenant), caller.user()),
            (None, Some(holder)) => (holder.tenant, user_name(&holder.subject, holder.key)),
            (None, None) => Default::default(),
        };
        // A server with a broken engine still responds to these.
        let is_probe =
            || self.is_cheap || request.method.is_safe() || is_grpc_probe(request.uri.path());
        let is_error_of_worker = matches!(
            (ending, self.facts.grpc_status),
            (Ending::Forwarded(End::Whole(_)), Some(1..))
                | (
                    Ending::Forwarded(End::Whole(StatusCode::INTERNAL_SERVER_ERROR)),
                    _
                )
        );
        let worker = self.worker.as_ref();
        let stalled_at =
            worker.filter(|_| outcome == Outcome::WorkerError(Some(CallFailure::Stall)));
        let model = self.model.as_ref().filter(|_| self.is_model_known).cloned();
        let since_start = |at: Option<_>| {
            at.map(|at: tokio::time::Instant| at.saturating_duration_since(self.started_at))
        };
        let duration = self.started_at.elapsed();
        Finished {
            id: self.id_of_worker.or(self.id).or(self.session),
            session: self.session.or(self.wanted),
            trace: self.trace.map(Trace::id),
            tenant,
            user: self.caller.as_ref().map(Caller::user_id),
            user_name,
            function: self.admitted_at.and(self.function),
            asked_function: self.function,
            recovery: stalled_at.map(|worker| Box::new(worker.recovery(&model))),
            model,
            tokens: match report.as_ref().map(|report| report.tokens) {
                Some(Some(tokens)) => [tokens.input, tokens.cached, tokens.output, 0],
                lacking => [0, 0, 0, lacking.is_some().into()],
            },
            asked_model: self.model.clone().or_else(|| report?.model),
            worker: worker
                .map(|worker| worker.id)
                .filter(|_| outcome.is_failure() || !is_probe()),
            worker_names: worker.map(|worker| worker.names()),
            outcome,
            interruption,
            status,
            grpc_status: self.facts.grpc_status,
            reason: self.reason_of(outcome, ending),
            is_doubtful: self.facts.error_event == Some(ErrorEvent::Doubtful)
                || matches!(outcome, Outcome::WorkerError(_))
                    && self.caller.as_ref().is_some_and(Caller::is_stranger),
            // An error event is the 500 of a response that has begun.
            may_be_of_request: is_error_of_worker || self.facts.error_event.is_some(),
            ended_at: self.started_at + duration,
            duration,
            first_byte: since_start(self.response_at),
            first_data: since_start(self.first_data_at),
            queued,
            bytes,
        }
    }

    /// The cause of anything but a success, for operators.
    fn reason_of(&self, outcome: Outcome, ending: &Ending) -> Cow<'static, str> {
        match (
            outcome.result(matches!(ending, Ending::Fault(_))),
            ending,
            self.facts.grpc_status,
        ) {
            (CallResult::Ok, ..) => "".into(),
            (CallResult::Cancelled, ..) if self.facts.is_ended_by_operator => {
                "an operator has ended the call".into()
            }
            (CallResult::Cancelled, ..) => {
                self.reason.unwrap_or("the client has cancelled it").into()
            }
            (CallResult::Rejected, Ending::Fault(fault), _) => self.rejection(*fault),
            _ if self.facts.error_event.is_some() => "an error event from a worker".into(),
            (_, Ending::Fault(fault), _) => self.reason.unwrap_or(fault.row().text).into(),
            (_, Ending::Forwarded(End::Whole(_)), Some(code @ 1..)) => {
                format!("gRPC status {code} from a worker").into()
            }
            (_, Ending::Forwarded(End::Whole(status)), _) => {
                format!("status {} from a worker", status.as_u16()).into()
            }
            (_, Ending::LeftEarly, _) => "the client left the queue".into(),
            _ if self.facts.has_stalled => "no output from a worker".into(),
            _ => "a broken response".into(),
        }
    }

    /// The error's text, and what the client is not told.
    fn rejection(&self, fault: Fault) -> Cow<'static, str> {
        let detail = self.reason.or(match fault {
            Fault::FunctionNotFound if self.model.is_some() => Some("unknown or ambiguous model"),
            Fault::UserRateReached { .. } => Some("the user's rate"),
            Fault::LimitReached { .. } => Some("a limit of the tenant or the version"),
            _ => None,
        });
        let text = fault.row().text;
        detail.map_or(text.into(), |detail| format!("{text}: {detail}").into())
    }
}
