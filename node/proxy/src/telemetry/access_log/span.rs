//! Describes a finished call in its OpenTelemetry span.

use super::AccessLog;
use pontoon_health::{End, Ending, Facts, GRPC_SERVER_ERRORS};
use pontoon_llm::ErrorEvent;

impl AccessLog {
    /// Sets the span's attributes. Names outside `pontoon.` follow OpenTelemetry's conventions.
    pub(super) fn describe(
        &mut self,
        method: &str,
        path: &str,
        outcome: &'static str,
        ending: &Ending,
    ) {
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
