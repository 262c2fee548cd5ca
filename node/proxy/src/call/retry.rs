//! Decides whether a failed attempt of a call is retried. No call runs twice, unless its version has `--retry` (C-ANY-8). Pure;
//! [`super::forward`] carries the decision out.

use pontoon_peer::relay::AttemptId;
use pontoon_proto::fault::Fault;

/// The maximum number of attempts of a call in a session.
const SESSION_ATTEMPTS: u32 = 2;

/// The same for a stateless call, whose attempts go to different workers.
const STATELESS_ATTEMPTS: u32 = 4;

/// Whether the worker may have acted on a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Delivery {
    /// It has not, or repeating the request has no further effect.
    Harmless,
    /// The attempt was sent speculatively, and only the sidecar knows.
    Speculative(AttemptId),
    /// It may have.
    Possible,
}

/// The workers that another attempt may go to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Target {
    /// The worker of the call's session.
    Session,
    /// Any worker of a stateless version.
    Pool(Failover),
}

/// The state of the one retry that `--retry` allows after the call may have run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failover {
    Off,
    Available,
    Used,
}

/// An attempt that ended before its response began.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedAttempt {
    /// Counted from 1.
    pub(super) number: u32,
    pub(super) delivery: Delivery,
    pub(super) target: Target,
    /// All bytes that were read of the request are still buffered.
    pub(super) has_request: bool,
}

/// The next step of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Send the request again. The sidecar rejects it if the worker has seen the attempt `unless_delivered`.
    Retry { unless_delivered: Option<AttemptId> },
    /// Send it to another worker, although it may have run.
    FailOver,
    /// Reset the stream with `REFUSED_STREAM`: the client still has the whole request, and may retry it.
    Refuse,
    /// Respond with an error.
    Fail,
}

pub(super) fn decide(attempt: FailedAttempt) -> Decision {
    let attempts_max = match attempt.target {
        Target::Session => SESSION_ATTEMPTS,
        Target::Pool(_) => STATELESS_ATTEMPTS,
    };
    let can_retry = attempt.has_request && attempt.number < attempts_max;
    match (attempt.delivery, attempt.target) {
        (Delivery::Harmless, _) if can_retry => Decision::Retry {
            unless_delivered: None,
        },
        // An earlier attempt may have run.
        (Delivery::Harmless, Target::Pool(Failover::Used)) => Decision::Fail,
        (Delivery::Harmless, Target::Session) if attempt.number > 1 => Decision::Fail,
        (Delivery::Harmless, _) => Decision::Refuse,
        _ if !can_retry => Decision::Fail,
        (_, Target::Pool(Failover::Available)) => Decision::FailOver,
        (Delivery::Speculative(id), _) => Decision::Retry {
            unless_delivered: Some(id),
        },
        (Delivery::Possible, _) => Decision::Fail,
    }
}

/// The error of a call that ends with `fault`. Clients retry most errors, so one that has failed over gets C-ERR-9.
pub(super) fn final_fault(target: Target, fault: Fault) -> Fault {
    match target {
        Target::Pool(Failover::Used) => Fault::WorkerLost,
        _ => fault,
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Fail, FailOver, Refuse, Retry};
    use super::Delivery::{Harmless, Possible, Speculative};
    use super::Failover::{Available, Off, Used};
    use super::Target::{Pool, Session};
    use super::*;

    #[test]
    fn c_any_8_only_a_harmless_attempt_or_one_failover_is_retried() {
        let id = AttemptId::MIN;
        let resend = Retry {
            unless_delivered: None,
        };
        let ask_sidecar = Retry {
            unless_delivered: Some(id),
        };
        for (target, delivery, number, has_request, expected) in [
            (Session, Harmless, 1, true, resend),
            (Session, Harmless, 1, false, Refuse),
            (Session, Harmless, 2, true, Fail),
            (Session, Speculative(id), 1, true, ask_sidecar),
            (Session, Speculative(id), 1, false, Fail),
            (Session, Speculative(id), 2, true, Fail),
            (Session, Possible, 1, true, Fail),
            (Pool(Off), Harmless, 3, true, resend),
            (Pool(Off), Harmless, 4, true, Refuse),
            (Pool(Off), Harmless, 1, false, Refuse),
            (Pool(Off), Possible, 1, true, Fail),
            (Pool(Available), Harmless, 1, true, resend),
            (Pool(Available), Possible, 1, true, FailOver),
            (Pool(Available), Possible, 1, false, Fail),
            (Pool(Available), Possible, 4, true, Fail),
            (Pool(Used), Possible, 2, true, Fail),
            (Pool(Used), Harmless, 2, true, resend),
            (Pool(Used), Harmless, 4, true, Fail),
        ] {
            let attempt = FailedAttempt {
                number,
                delivery,
                target,
                has_request,
            };
            assert_eq!(decide(attempt), expected, "{attempt:?}");
        }
    }

    /// Proves C-ANY-8c.
    #[test]
    fn c_any_8_call_that_has_failed_over_is_never_reported_as_not_run() {
        let fault = Fault::NoWorkerInTime;
        assert_eq!(final_fault(Pool(Used), fault), Fault::WorkerLost);
        assert_eq!(final_fault(Pool(Available), fault), fault);
    }
}
