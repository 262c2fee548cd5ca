//! Decides whether a call has succeeded, was cancelled or has failed, and whose fault that was. Pure.
//!
//! Worker health, retries, the log, metrics, usage and the cluster's findings all use this one [`Outcome`].

use h2::Reason;
use http::StatusCode;
use pontoon_llm::ErrorEvent;
use pontoon_proto::fault::{Blame, Fault};
use std::fmt;
use std::time::Duration;

/// A client that leaves after waiting this long for a worker has probably timed out, so its call counts as failed.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// The gRPC codes that OpenTelemetry counts as errors of the server: UNKNOWN, DEADLINE_EXCEEDED, UNIMPLEMENTED, INTERNAL, UNAVAILABLE and DATA_LOSS.
pub const GRPC_SERVER_ERRORS: [u8; 6] = [2, 4, 12, 13, 14, 15];

/// How an attempt ended.
#[derive(Debug, PartialEq, Eq)]
pub enum End {
    /// Both directions completed.
    Whole(StatusCode),
    /// The client reset the stream or left.
    Cancelled,
    /// The worker reset the stream, and the reset was forwarded.
    WorkerReset(Reason),
    /// The tunnel broke before any response; nothing was sent to the client.
    Failed {
        /// The worker has certainly not processed the call, so a retry is safe.
        again: bool,
    },
    /// The tunnel broke after the response had begun: the client's stream ended with an error (C-ERR-10).
    Broken,
    /// The request can't be sent.
    Unsendable(Fault),
}

/// How a call ended, for the log and the counters.
pub enum Ending {
    /// The node responded itself: health, info, or an absorbed call.
    Here,
    /// The call was forwarded to a worker.
    Forwarded(End),
    /// The node responded with an error.
    Fault(Fault),
    /// The client left before the call was forwarded.
    LeftEarly,
}

/// What else is known about a call.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// The `grpc-status` of the worker's response.
    pub grpc_status: Option<u8>,
    /// The error event with which a model's stream has ended.
    pub error_event: Option<ErrorEvent>,
    /// It runs a model, and the server gets no credential of the client. So the client can't be the cause of a 401.
    pub is_keyless_run: bool,
    /// This node has closed the tunnel.
    pub was_closed_here: bool,
    /// Its client's machine is gone, so the worker may have ended it for a missed ping.
    pub is_client_gone: bool,
    /// It has stalled, and has ended without output.
    pub has_stalled: bool,
    /// An operator has ended it.
    pub is_ended_by_operator: bool,
    /// The time that it has waited for a worker, if it got none.
    pub unserved_wait: Option<Duration>,
}

/// The result of a call, with the party that is at fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The client has got a complete response without an error.
    Succeeded,
    /// A 4xx status or its equivalent, from the node or the worker.
    ClientError,
    /// Rejected by a limit or a full queue.
    Limited,
    /// The client or an operator has ended it early.
    Cancelled,
    /// The client left after it had waited for a worker.
    Abandoned,
    /// The node responded with a 5xx status: no worker in time, a lost worker, no quorum.
    Unavailable,
    /// The worker responded with an error, or its response broke off. `None` if that says nothing about its health.
    WorkerError(Option<CallFailure>),
}

/// The failures that count against a worker (C-EJE-1).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFailure {
    /// It has responded with this HTTP status.
    Status(u16),
    /// It has responded with this gRPC status.
    Grpc(u8),
    /// The worker has reset the stream.
    Reset,
    /// The response was lost.
    Lost,
    /// The call had stalled, and has ended without output.
    Stall,
    /// Its stream has ended in an error event.
    ErrorEvent,
}

impl Outcome {
    /// The values of the metrics' label, by [`Self::index`].
    pub(crate) const LABELS: [&str; 7] = [
        "ok",
        "client_error",
        "limited",
        "cancelled",
        "abandoned",
        "unavailable",
        "worker_error",
    ];

    /// The outcome of a whole call.
    pub fn of_call(ending: &Ending, facts: Facts) -> Self {
        match ending {
            Ending::Here => Self::Succeeded,
            _ if facts.is_ended_by_operator => Self::Cancelled,
            Ending::LeftEarly if facts.unserved_wait >= Some(ABANDONED_AFTER) => Self::Abandoned,
            Ending::LeftEarly => Self::Cancelled,
            Ending::Fault(Fault::WorkerLost) if facts.is_client_gone => Self::Cancelled,
            Ending::Fault(fault) => match fault.row().http_status {
                429 => Self::Limited,
                500.. if fault.row().blame != Blame::Client => Self::Unavailable,
                _ => Self::ClientError,
            },
            Ending::Forwarded(end) => Self::of_attempt(end, facts),
        }
    }

    /// The part of [`Self::of_call`] for a call that has reached a worker.
    pub fn of_attempt(end: &End, facts: Facts) -> Self {
        let failure = |failure| Self::WorkerError(Some(failure));
        match (end, facts.error_event) {
            // Clients close the stream when they read the error.
            (_, Some(ErrorEvent::OfServer)) => failure(CallFailure::ErrorEvent),
            (_, Some(ErrorEvent::OfClient)) => Self::ClientError,
            (_, Some(ErrorEvent::Doubtful)) => Self::WorkerError(None),
            (End::Broken | End::Failed { .. } | End::WorkerReset(_), _) if facts.is_client_gone => {
                Self::Cancelled
            }
            (End::Whole(_), _)
                if facts.is_client_gone && matches!(facts.grpc_status, Some(1 | 14)) =>
            {
                Self::Cancelled
            }
            (End::Whole(status), _) => match (status.as_u16(), facts.grpc_status) {
                (401, _) if facts.is_keyless_run => failure(CallFailure::Status(401)),
                (status @ (429 | 500 | 502..=504), _) => failure(CallFailure::Status(status)),
                (_, Some(code @ (2 | 8 | 13..=15))) => failure(CallFailure::Grpc(code)),
                // The server doesn't have the method. Tools probe for reflection and health that way.
                (501, _) | (_, Some(12)) => Self::ClientError,
                (500.., _) => Self::WorkerError(None),
                (_, Some(code)) if GRPC_SERVER_ERRORS.contains(&code) => Self::WorkerError(None),
                (400.., _) | (_, Some(1..)) => Self::ClientError,
                _ => Self::Succeeded,
            },
            (End::Cancelled, _) if facts.has_stalled => failure(CallFailure::Stall),
            (End::Cancelled, _) => Self::Cancelled,
            (
                End::WorkerReset(
                    Reason::CANCEL | Reason::REFUSED_STREAM | Reason::ENHANCE_YOUR_CALM,
                ),
                _,
            ) => Self::WorkerError(None),
            (End::WorkerReset(_), _) => failure(CallFailure::Reset),
            (End::Failed { again: false } | End::Broken, _) if !facts.was_closed_here => {
                failure(CallFailure::Lost)
            }
            (End::Failed { .. } | End::Broken | End::Unsendable(_), _) => Self::WorkerError(None),
        }
    }

    /// Its label in the metrics.
    pub fn label(self) -> &'static str {
        Self::LABELS[self.index()]
    }

    /// The outcome with this label, without its details.
    pub fn from_label(label: &str) -> Option<Self> {
        let all = [
            Self::Succeeded,
            Self::ClientError,
            Self::Limited,
            Self::Cancelled,
            Self::Abandoned,
            Self::Unavailable,
            Self::WorkerError(None),
        ];
        all.into_iter().find(|outcome| outcome.label() == label)
    }

    /// Whether the service has failed its caller.
    pub fn is_failure(self) -> bool {
        matches!(
            self,
            Self::Abandoned | Self::Unavailable | Self::WorkerError(_)
        )
    }

    /// Its position among the labels of a metric.
    pub fn index(self) -> usize {
        match self {
            Self::Succeeded => 0,
            Self::ClientError => 1,
            Self::Limited => 2,
            Self::Cancelled => 3,
            Self::Abandoned => 4,
            Self::Unavailable => 5,
            Self::WorkerError(_) => 6,
        }
    }
}

impl CallFailure {
    /// Whether a server that is only full may respond this way: 429, 503 or `RESOURCE_EXHAUSTED`.
    pub(crate) fn may_be_overload(self) -> bool {
        matches!(self, Self::Status(429 | 503) | Self::Grpc(8))
    }
}

impl fmt::Display for CallFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(status) => write!(f, "status {status}"),
            Self::Grpc(code) => write!(f, "gRPC status {code}"),
            Self::Reset => f.write_str("a stream reset"),
            Self::Lost => f.write_str("a lost connection"),
            Self::Stall => f.write_str("a stall"),
            Self::ErrorEvent => f.write_str("an error event"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Proves C-EJE-1g.
    #[test]
    fn c_eje_1_missing_method_is_an_error_of_the_client() {
        for (status, grpc_status) in [
            (StatusCode::NOT_IMPLEMENTED, None),
            (StatusCode::OK, Some(12)),
        ] {
            let facts = Facts {
                grpc_status,
                ..Facts::default()
            };
            assert_eq!(
                Outcome::of_attempt(&End::Whole(status), facts),
                Outcome::ClientError
            );
        }
    }

    fn is_worker_failure(end: &End, facts: Facts) -> bool {
        matches!(
            Outcome::of_attempt(end, facts),
            Outcome::WorkerError(Some(_))
        )
    }

    #[test]
    fn c_eje_1b_only_the_listed_results_count_against_a_worker() {
        let statuses = (200..600_u16).filter(|status| {
            let end = End::Whole(StatusCode::from_u16(*status).unwrap());
            is_worker_failure(&end, Facts::default())
        });
        assert_eq!(Vec::from_iter(statuses), [429, 500, 502, 503, 504]);
        let codes = (0..=16_u8).filter(|code| {
            let facts = Facts {
                grpc_status: Some(*code),
                ..Facts::default()
            };
            is_worker_failure(&End::Whole(StatusCode::OK), facts)
        });
        assert_eq!(Vec::from_iter(codes), [2, 8, 13, 14, 15]);
        for (end, has_stalled, expected) in [
            (End::WorkerReset(Reason::INTERNAL_ERROR), false, true),
            (End::Failed { again: false }, false, true),
            (End::Broken, false, true),
            (End::Cancelled, true, true),
            (End::Cancelled, false, false),
        ] {
            let facts = Facts {
                has_stalled,
                ..Facts::default()
            };
            assert_eq!(is_worker_failure(&end, facts), expected, "{end:?}");
        }
    }

    #[test]
    fn c_eje_1d_unauthorized_is_a_failure_only_without_the_clients_own_key() {
        let end = End::Whole(StatusCode::UNAUTHORIZED);
        for is_keyless_run in [false, true] {
            let facts = Facts {
                is_keyless_run,
                ..Facts::default()
            };
            assert_eq!(is_worker_failure(&end, facts), is_keyless_run);
        }
    }
}
