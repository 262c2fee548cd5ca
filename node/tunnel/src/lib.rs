//! Gives a call a stream to its worker, through the worker's sidecar.
//!
//! Sidecars connect to the worker [`port`]. [`upstream`] finds or requests a tunnel for a call, and [`tunnel`] runs one. [`history`]
//! and [`metrics`] record what became of tunnels and sessions.

mod history;
mod metrics;
mod port;
pub mod timeouts;
mod tunnel;
mod upstream;

pub use history::{ClientConnection, Event as SessionEvent, PastConnection};
pub use metrics::{Metrics, OPENS_REFUSED};
pub use port::{
    DialFor, Directories, Grant, Identity, KeyRejection, NoResponse, RetiredTunnels, WorkerPort,
    binding, retire_models, serve as serve_worker_port,
};
pub use tunnel::{
    CallKind, Credit, Hold, Lease, Overrides, StreamPermit, Target, Transport, Tunnel, TunnelError,
    TunnelState, WorkerRef, WorkerStream,
};
pub use upstream::{
    Purpose, ResumeChance, Reuse, Scope, SpeculativeTunnel, StatelessWorker, TunnelRequest,
    TunnelSet, Upstream,
};
