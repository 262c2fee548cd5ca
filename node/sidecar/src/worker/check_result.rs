//! The result of one health check, from which [`super::health`] derives the worker's state.

#[derive(Debug)]
pub(super) enum CheckResult {
    Serving,
    NotServing,
    /// The worker responds, but not as the configured check requires.
    Wrong(String),
    /// The connection was refused.
    Refused,
    /// A forwarder has accepted it, and has no server.
    NoServer,
    /// The worker is unreachable.
    Failed(String),
    /// The worker accepts connections, but doesn't respond.
    Busy(String),
}
