//! The link protocol: resumable tunnels between an entry node and a sidecar (K-CON-8).
//!
//! A **tunnel** is the ordered byte stream between an entry node and one connection to a worker. A **link** is a connection that
//! the sidecar has dialed. It carries one tunnel at a time in [`frame`]s, so a tunnel can outlive its link, and a link its tunnel.
//!
//! [`Tunnel`] is the state of one end, and [`Liveness`] detects a dead link. Both are pure; `pontoon_net::link` does the I/O.

pub mod frame;
mod liveness;
#[cfg(test)]
mod tests;
mod tunnel;

pub use frame::{Decoder, Frame, Item, Resume, RoundTrip};
pub use liveness::{Liveness, LivenessStatus};
pub use tunnel::{Tunnel, WINDOW_INITIAL, WINDOW_MAX};

/// A frame that the protocol does not allow. It ends its link.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("link protocol violation: {0}")]
pub struct Violation(pub &'static str);

impl From<Violation> for std::io::Error {
    fn from(violation: Violation) -> Self {
        Self::new(std::io::ErrorKind::InvalidData, violation)
    }
}

fn require(holds: bool, otherwise: &'static str) -> Result<(), Violation> {
    holds.then_some(()).ok_or(Violation(otherwise))
}
