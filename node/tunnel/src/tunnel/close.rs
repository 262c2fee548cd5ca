//! The reasons why a tunnel closes (contract K-CLS-1): a fixed list that appears in metrics, the log and the admin API.
//!
//! Pure. The first recorded reason wins, because later errors are only its consequences.

use pontoon_proto::connect::printable;
use pontoon_raft::directory::command::EndReason;
use std::sync::OnceLock;

/// Why a tunnel closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CloseReason {
    /// The directory ended its session, with the reason if it is known.
    SessionEnded(Option<EndReason>),
    /// Its client connection released it, and it was not parked for the next one.
    Released,
    /// This node is shutting down.
    NodeStopping,
    /// The other end closed it cleanly: FIN, or GOAWAY with NO_ERROR.
    WorkerClosed,
    /// The worker sent GOAWAY with an error code.
    WorkerGoAway,
    /// The worker violated the HTTP/2 protocol.
    Protocol,
    /// The byte stream failed, for example by a reset or a TCP timeout.
    Broken,
    /// A liveness probe timed out.
    Unresponsive,
    /// The worker's key was revoked.
    KeyRevoked,
}

impl CloseReason {
    /// The label in logs and in the admin API.
    pub fn label(self) -> &'static str {
        match self {
            CloseReason::SessionEnded(_) => "session_ended",
            CloseReason::Released => "released",
            CloseReason::NodeStopping => "node_stopping",
            CloseReason::WorkerClosed => "worker_closed",
            CloseReason::WorkerGoAway => "worker_goaway",
            CloseReason::Protocol => "protocol",
            CloseReason::Broken => "broken",
            CloseReason::Unresponsive => "silent",
            CloseReason::KeyRevoked => "key_revoked",
        }
    }
}

/// The metric's reason labels: those of the interface that Pontoon replaces, which dashboards use, and one of our own.
pub(crate) const METRIC_REASONS: [&str; 7] = [
    "client_closed",
    "worker_closed",
    "shutdown",
    "ttl_expired",
    "capacity_reached",
    "deleted",
    "unknown",
];

/// The metric's code labels, from the same interface.
pub(crate) const METRIC_CODES: [&str; 10] = [
    "none",
    "eof",
    "reset",
    "timeout",
    "closed_conn",
    "context_canceled",
    "h2_goaway",
    "h2_stream",
    "h2_connection",
    "unknown",
];

/// The reason and details of a tunnel's close.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Close {
    /// The reason for the close.
    pub reason: CloseReason,
    /// The HTTP/2 error code of a GOAWAY, if there was one.
    pub code: Option<u32>,
    /// The I/O error of the byte stream, if there was one.
    pub error: Option<std::io::ErrorKind>,
    /// The peer's or the error's message; printable and at most [`pontoon_proto::connect::TEXT_MAX`] bytes.
    pub text: String,
}

impl From<CloseReason> for Close {
    fn from(reason: CloseReason) -> Self {
        Self {
            reason,
            code: None,
            error: None,
            text: String::new(),
        }
    }
}

impl Close {
    /// The metric's reason label, one of [`METRIC_REASONS`].
    pub(crate) fn metric_reason(&self) -> &'static str {
        match self.reason {
            CloseReason::Released => "client_closed",
            CloseReason::NodeStopping => "shutdown",
            CloseReason::KeyRevoked => "deleted",
            CloseReason::WorkerClosed
            | CloseReason::WorkerGoAway
            | CloseReason::Protocol
            | CloseReason::Broken
            | CloseReason::Unresponsive => "worker_closed",
            CloseReason::SessionEnded(None) => "unknown",
            CloseReason::SessionEnded(Some(reason)) => match reason {
                EndReason::Released | EndReason::Cancelled => "client_closed",
                EndReason::Expired | EndReason::TimedOut | EndReason::MaxAge => "ttl_expired",
                EndReason::Preempted | EndReason::QueueFull => "capacity_reached",
                EndReason::Operator | EndReason::Discarded => "deleted",
                EndReason::WorkerLost | EndReason::NoLink | EndReason::RestoreFailed => {
                    "worker_closed"
                }
                EndReason::NodeLost => "unknown",
            },
        }
    }

    /// The metric's code label, one of [`METRIC_CODES`].
    pub(crate) fn metric_code(&self) -> &'static str {
        use std::io::ErrorKind;
        match self.reason {
            CloseReason::SessionEnded(_)
            | CloseReason::Released
            | CloseReason::NodeStopping
            | CloseReason::KeyRevoked => "none",
            CloseReason::WorkerClosed if self.code.is_none() => "eof",
            CloseReason::WorkerClosed | CloseReason::WorkerGoAway => "h2_goaway",
            CloseReason::Protocol if self.code.is_some() => "h2_connection",
            CloseReason::Protocol => "unknown",
            CloseReason::Unresponsive => "timeout",
            CloseReason::Broken => match self.error {
                Some(ErrorKind::ConnectionReset) => "reset",
                Some(ErrorKind::TimedOut) => "timeout",
                Some(ErrorKind::UnexpectedEof) => "eof",
                Some(ErrorKind::BrokenPipe | ErrorKind::NotConnected) => "closed_conn",
                _ => "unknown",
            },
        }
    }
}

/// The kind of the first I/O error in an error's source chain.
pub(crate) fn io_kind(error: &(dyn std::error::Error + 'static)) -> Option<std::io::ErrorKind> {
    let mut cause = Some(error);
    while let Some(error) = cause {
        if let Some(error) = error.downcast_ref::<std::io::Error>() {
            return Some(error.kind());
        }
        cause = error.source();
    }
    None
}

/// Keeps the first reason that it is given.
#[derive(Debug, Default)]
pub(crate) struct Closing(OnceLock<Close>);

impl Closing {
    /// Records a reason unless there is one.
    pub(crate) fn record(&self, reason: CloseReason, code: Option<u32>, text: &str) {
        self.set(reason, code, None, text);
    }

    /// Records that the connection ended with this error.
    pub(crate) fn failed(
        &self,
        reason: CloseReason,
        code: Option<u32>,
        error: &(dyn std::error::Error + 'static),
    ) {
        self.set(reason, code, io_kind(error), &error.to_string());
    }

    fn set(
        &self,
        reason: CloseReason,
        code: Option<u32>,
        error: Option<std::io::ErrorKind>,
        text: &str,
    ) {
        let text = printable(text);
        let _ = self.0.set(Close {
            reason,
            code,
            error,
            text,
        });
    }

    /// The reason, once there is one.
    pub(crate) fn get(&self) -> Option<&Close> {
        self.0.get()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn k_cls_1_the_first_reason_wins() {
        let closing = Closing::default();
        closing.record(CloseReason::Unresponsive, None, "no answer");
        closing.record(CloseReason::Broken, Some(2), "reset");
        assert_eq!(
            closing.get().map(|c| c.reason),
            Some(CloseReason::Unresponsive)
        );
    }

    #[test]
    fn k_cls_1_peer_text_is_cut_to_256_printable_bytes() {
        let text = printable(&"a\n\u{1b}é".repeat(200));
        assert_eq!(text.len(), pontoon_proto::connect::TEXT_MAX);
        assert!(text.bytes().all(|b| (0x20..0x7f).contains(&b)));
        assert_eq!(&text[..4], "a???");
    }

    #[test]
    fn o_met_1_closes_are_counted_under_the_names_that_dashboards_read() {
        let io = |kind| std::io::Error::from(kind);
        let closed = |reason, code, error: Option<std::io::Error>| {
            let closing = Closing::default();
            match error {
                Some(error) => closing.failed(reason, code, &error),
                None => closing.record(reason, code, ""),
            }
            let close = closing.get().unwrap();
            assert!(METRIC_REASONS.contains(&close.metric_reason()));
            assert!(METRIC_CODES.contains(&close.metric_code()));
            (close.metric_reason(), close.metric_code())
        };
        let ended = |reason| CloseReason::SessionEnded(Some(reason));
        for (reason, code, error, wanted) in [
            (
                ended(EndReason::Expired),
                None,
                None,
                ("ttl_expired", "none"),
            ),
            (ended(EndReason::Operator), None, None, ("deleted", "none")),
            (
                ended(EndReason::Preempted),
                None,
                None,
                ("capacity_reached", "none"),
            ),
            (CloseReason::Released, None, None, ("client_closed", "none")),
            (CloseReason::NodeStopping, None, None, ("shutdown", "none")),
            (
                CloseReason::WorkerClosed,
                None,
                None,
                ("worker_closed", "eof"),
            ),
            (
                CloseReason::WorkerGoAway,
                Some(2),
                None,
                ("worker_closed", "h2_goaway"),
            ),
            (
                CloseReason::Protocol,
                Some(1),
                None,
                ("worker_closed", "h2_connection"),
            ),
            (
                CloseReason::Unresponsive,
                None,
                None,
                ("worker_closed", "timeout"),
            ),
            (
                CloseReason::Broken,
                None,
                Some(io(std::io::ErrorKind::ConnectionReset)),
                ("worker_closed", "reset"),
            ),
        ] {
            assert_eq!(closed(reason, code, error), wanted, "{reason:?}");
        }
    }
}
