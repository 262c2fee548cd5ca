//! The stored facts about a worker's sidecar. [`super::contact`] maintains them.

use super::command::ProcessId;
use crate::machine::Clock;
use serde::{Deserialize, Serialize};

/// The directory's knowledge of a worker's sidecar.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The sidecar that has this worker id.
    pub instance: u64,
    /// The worker's process, if the sidecar can identify it.
    pub process: Option<ProcessId>,
    /// The version's grace period, in milliseconds.
    pub grace_ms: u64,
    /// The round trip of a control stream, in microseconds.
    pub round_trip_us: u64,
    /// The number of tunnels that the sidecar has resumed.
    pub resumed_tunnels: u64,
    /// The last outage from which the worker has returned, or at whose end it has become dormant.
    pub last_outage: Option<Outage>,
    /// The time of the last message on any stream that has closed.
    pub(super) last_received: Clock,
    /// The sidecar has exited, and its worker lives on.
    pub(super) stopped: bool,
}

/// A period in which a worker was unreachable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Outage {
    pub(super) from: Clock,
    pub(super) until: Clock,
}
