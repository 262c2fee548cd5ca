//! One running tunnel: an authenticated byte stream, dialed by a sidecar, on which this node is the HTTP client.
//!
//! [`driver`] turns a [`transport`] into a [`Tunnel`], and runs it until it ends for one of the reasons in [`close`]. Calls
//! take a [`WorkerStream`] from that [`handle`]. [`crate::upstream`] creates tunnels and keeps them.

pub(crate) mod close;
mod credit;
mod destination;
pub(crate) mod driver;
mod handle;
mod late_end;
mod liveness;
mod metered;
mod state;
mod transport;
mod waits;

pub use credit::Credit;
pub(crate) use destination::Destination;
pub use destination::{Target, WorkerRef};
pub use handle::{CallKind, Lease, StreamPermit, Tunnel, WorkerStream};
pub use state::{Hold, TunnelState};
pub use transport::{Overrides, Transport};

/// The reason why no tunnel came up.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TunnelError {
    /// No node has a control stream of the worker.
    #[error("the worker's sidecar is not attached to any reachable node")]
    NotAttached,
    /// The sidecar reported a failed dial, or did not dial in time.
    #[error("timed out waiting for the sidecar to dial back")]
    NoDial,
    /// The ticket table is full, or file descriptors are scarce; no sidecar was asked.
    #[error("this node has too many pending tunnels, or too few file descriptors")]
    Full,
    /// The slot's previous session is finishing a call (H-36), or the sidecar has too many dials. The worker is not to blame.
    #[error("the slot or the sidecar is busy")]
    Busy,
    /// The sidecar's `--on-end` is still running. The session keeps its slot, and the worker is not to blame.
    #[error("the worker is still releasing an earlier session")]
    Releasing,
    /// The sidecar's `--restore` is still running. The session keeps its slot, and the worker is not to blame.
    #[error("the session's state is still being restored")]
    Restoring,
    /// That command has failed, so the session has ended. The worker is not to blame.
    #[error("the session's state could not be restored")]
    RestoreFailed,
    /// A gRPC call needs HTTP/2.
    #[error("the worker only supports HTTP/1.1")]
    Http1Only,
    /// The tunnel has closed.
    #[error("the tunnel closed before its first call")]
    Closed,
    /// The worker was unreachable for a part of the dial, so the failure says nothing about its session.
    #[error("an outage of the worker interrupted the dial")]
    Outage,
}
