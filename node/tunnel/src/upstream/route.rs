//! Decides how a session gets a new tunnel to its worker. The purpose of the request determines which routes are tried: a
//! parked tunnel, a node near the worker, or a link to the sidecar. Pure.

use crate::tunnel::CallKind;
use pontoon_peer::relay::AttemptId;
use std::time::Duration;

/// The reason for a new tunnel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Any route will do.
    Normal,
    /// The first tunnel of a session. If its sidecar is unreachable, the session must still be able to open elsewhere.
    Open,
    /// The slot may have been reassigned. Skips parked tunnels, so that the sidecar validates the resume.
    Revalidate,
    /// A call failed before its response. Only tunnels that are known to reach the worker will do.
    Retry {
        /// The sidecar rejects the retry if the worker has seen this speculative attempt.
        unless_delivered: Option<AttemptId>,
    },
    /// The directory has no quorum. The sidecar must confirm the binding.
    NoQuorum,
}

/// A source of tunnels.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Route {
    /// An idle tunnel that an earlier connection of the session left here.
    Parked,
    /// A speculative tunnel through a node near a remote worker.
    Remote,
    /// An idle link to the sidecar, or one that it dials now.
    Link,
}

/// The use of an idle link.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reuse {
    /// Calls follow the order immediately, if the sidecar supports that.
    Pipelined,
    /// They wait for the sidecar's confirmation.
    Confirmed,
    /// The call needs a new link.
    Never,
}

impl Purpose {
    pub(super) fn reuse(self) -> Reuse {
        match self {
            Self::Normal | Self::Revalidate => Reuse::Pipelined,
            Self::Open | Self::Retry { .. } => Reuse::Confirmed,
            Self::NoQuorum => Reuse::Never,
        }
    }

    /// The routes to try, fastest first.
    pub(super) fn routes(self) -> &'static [Route] {
        use Route::{Link, Parked, Remote};
        match self {
            Self::Normal | Self::Open => &[Parked, Remote, Link],
            Self::Revalidate => &[Remote, Link],
            Self::Retry {
                unless_delivered: None,
            } => &[Parked, Link],
            Self::Retry { .. } | Self::NoQuorum => &[Link],
        }
    }
}

/// A request for a tunnel to a session's worker.
#[derive(Clone, Copy, Debug)]
pub struct TunnelRequest {
    /// The kind of its first call.
    pub kind: CallKind,
    /// Selects the routes that are tried.
    pub purpose: Purpose,
    /// How long the call waits for it.
    pub timeout: Duration,
    /// The directory has not confirmed the resume yet. If the slot is reassigned meanwhile, the sidecar lets this tunnel finish
    /// its calls (H-36).
    pub returning: bool,
}

impl TunnelRequest {
    /// A request with [`Purpose::Normal`].
    pub const fn new(kind: CallKind, timeout: Duration) -> Self {
        Self {
            kind,
            purpose: Purpose::Normal,
            timeout,
            returning: false,
        }
    }

    /// The same request for a resume that the directory has not confirmed.
    pub const fn returning(self, purpose: Purpose) -> Self {
        Self {
            purpose,
            returning: true,
            ..self
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Route::{Link, Parked, Remote};
    use super::*;

    #[test]
    fn each_purpose_has_its_routes() {
        let retry = |attempt| Purpose::Retry {
            unless_delivered: AttemptId::new(attempt),
        };
        let table: [(Purpose, &[Route]); 5] = [
            (Purpose::Normal, &[Parked, Remote, Link]),
            // A parked tunnel would bypass the sidecar's fence (H-36).
            (Purpose::Revalidate, &[Remote, Link]),
            // The one retry must not be speculative again.
            (retry(0), &[Parked, Link]),
            // Only a dial carries the condition to the sidecar (H-37).
            (retry(7), &[Link]),
            // Any other order could revive a session that the sidecar has forgotten.
            (Purpose::NoQuorum, &[Link]),
        ];
        for (purpose, routes) in table {
            assert_eq!(purpose.routes(), routes, "{purpose:?}");
        }
    }
}
