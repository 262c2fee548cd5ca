//! The state of an HTTP/1.1 client connection, and the decision when it closes. It reads no clock; [`super::h1`] drives it.

use crate::call::Limits;
use crate::telemetry::close::CloseReason;
use tokio::time::Instant;

/// The progress of the client's side of the connection.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Input {
    /// All bytes so far belong to requests that have begun.
    #[default]
    Idle,
    /// Bytes have arrived that don't form a request yet.
    Headers,
    /// The client has closed its sending half.
    HalfClosed,
    Reset,
    /// Another protocol does all reading.
    Upgraded,
    /// The node has aborted a response.
    Aborted,
}

/// The properties of a request that outlast its call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Request {
    /// It is marked as the last, so its client may half-close and still wait for the response.
    pub(super) is_last: bool,
    /// A close can end its response, so only a reset shows that it was aborted.
    pub(super) is_http10: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Event {
    Bytes,
    Request(Request),
    /// A call is in flight, and has the bytes that have arrived.
    InCall,
    /// The codec has the whole response.
    Responded,
    Eof,
    Reset,
    Upgrade,
    Abort,
    /// A response has `connection: close`, so that the client follows DNS to another region.
    Rebalance,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct State {
    pub(super) input: Input,
    /// The latest one.
    pub(super) request: Option<Request>,
    /// Its response is complete. A close then cancels nothing, although the worker may still read the request.
    has_response: bool,
    pub(super) is_rebalanced: bool,
}

impl State {
    pub(super) fn step(&mut self, event: Event) {
        if let Event::Request(request) = event {
            self.request = Some(request);
            self.has_response = false;
        }
        self.has_response |= matches!(event, Event::Responded);
        self.is_rebalanced |= matches!(event, Event::Rebalance);
        self.input = match (self.input, event) {
            (_, Event::Abort) => Input::Aborted,
            (_, Event::Upgrade) => Input::Upgraded,
            (Input::Idle, Event::Bytes) => Input::Headers,
            (Input::Headers, Event::Request(_) | Event::InCall) => Input::Idle,
            (Input::Idle | Input::Headers, Event::Eof) => Input::HalfClosed,
            (Input::Idle | Input::Headers, Event::Reset) => Input::Reset,
            (input, _) => input,
        };
    }

    /// Whether more requests may arrive.
    pub(super) fn is_open(self) -> bool {
        matches!(self.input, Input::Idle | Input::Headers)
    }

    /// Whether a graceful close would make an aborted response look complete.
    pub(super) fn needs_reset(self) -> bool {
        self.input == Input::Aborted && self.request.is_some_and(|request| request.is_http10)
    }

    fn has_client_left(self) -> bool {
        self.input == Input::Reset
            || self.input == Input::HalfClosed
                && !self.has_response
                && !self.request.is_some_and(|request| request.is_last)
    }
}

/// The node's part in closing the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shutdown {
    No,
    Idle,
    /// Responses have `connection: close`.
    Draining,
    /// The node stops, and aborts the connection at this time even with a call in flight.
    Stopping(Instant),
}

impl Shutdown {
    pub(super) fn reason(self) -> Option<CloseReason> {
        match self {
            Self::No => None,
            Self::Idle => Some(CloseReason::Idle),
            Self::Draining | Self::Stopping(_) => Some(CloseReason::Drained),
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Activity {
    Call,
    /// The headers of a request have been incomplete since then.
    Headers(Instant),
    IdleSince(Instant),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    WaitUntil(Instant),
    CloseIdle,
    /// The client has left, or doesn't complete its headers.
    Drop(CloseReason),
    /// The node stops.
    Abort,
}

pub(super) fn decide(
    state: State,
    activity: Activity,
    shutdown: Shutdown,
    limits: &Limits,
    now: Instant,
) -> Decision {
    let idle_timeout = if state.request.is_some() {
        limits.idle_http1
    } else {
        limits.idle
    };
    let at = |due, decision| {
        if now >= due {
            decision
        } else {
            Decision::WaitUntil(due)
        }
    };
    match (activity, shutdown) {
        (_, Shutdown::Stopping(due)) if now >= due => Decision::Abort,
        (Activity::Headers(since), _) => at(
            since + limits.handshake,
            Decision::Drop(CloseReason::NoRequest),
        ),
        (Activity::Call, Shutdown::Draining | Shutdown::Stopping(_)) if state.has_client_left() => {
            Decision::Drop(CloseReason::Drained)
        }
        (Activity::Call, _) if state.has_client_left() => Decision::Drop(CloseReason::Broken),
        (Activity::IdleSince(since), Shutdown::No) => at(since + idle_timeout, Decision::CloseIdle),
        (_, Shutdown::Stopping(due)) => Decision::WaitUntil(due),
        // The end of a call doesn't wake the connection's task, so it has to poll.
        _ => Decision::WaitUntil(now + limits.idle.min(idle_timeout)),
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Abort, CloseIdle, Drop, WaitUntil};
    use super::*;
    use std::time::Duration;

    #[test]
    fn c_lsn_4_connection_closes_when_it_is_idle_mute_or_left() {
        let limits = Limits::default();
        let began = pontoon_net::clock::now();
        let at = |seconds| began + Duration::from_secs(seconds);
        let request = |is_last| {
            Event::Request(Request {
                is_last,
                is_http10: false,
            })
        };
        let idle = Activity::IdleSince(began);
        for (events, activity, shutdown, expected) in [
            (&[][..], idle, Shutdown::No, CloseIdle),
            (&[request(false)], idle, Shutdown::No, WaitUntil(at(620))),
            (
                &[Event::Bytes],
                Activity::Headers(began),
                Shutdown::No,
                Drop(CloseReason::NoRequest),
            ),
            (
                &[request(false), Event::Eof],
                Activity::Call,
                Shutdown::No,
                Drop(CloseReason::Broken),
            ),
            (
                &[request(false), Event::Eof],
                Activity::Call,
                Shutdown::Draining,
                Drop(CloseReason::Drained),
            ),
            (
                &[request(true), Event::Eof],
                Activity::Call,
                Shutdown::No,
                WaitUntil(at(60)),
            ),
            (
                &[request(true), Event::Reset],
                Activity::Call,
                Shutdown::No,
                Drop(CloseReason::Broken),
            ),
            (
                &[request(false)],
                Activity::Call,
                Shutdown::Stopping(at(30)),
                Abort,
            ),
        ] {
            let mut state = State::default();
            events.iter().for_each(|event| state.step(*event));
            assert_eq!(
                decide(state, activity, shutdown, &limits, at(30)),
                expected,
                "{events:?}"
            );
        }
    }
}
