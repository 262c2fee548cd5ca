//! Serves HTTP, gRPC and WebSocket to clients.
//!
//! [`listen`] has the client sockets and their protocols. [`call`] takes one request to a worker, and its response back.
//! [`telemetry`] has the access log and the counters. [`reload`] keeps connections working while the process is replaced.

mod call;
mod listen;
mod proxies;
mod registry;
mod reload;
mod telemetry;

pub use call::{
    Absences, BufferBudget, CatalogReplica, Context, CookiePolicy, InFlight, Installer, Limits,
    LookupCache, ReloadSteps, StrictPins, enforce_memory_budget,
};
pub use listen::{Listener, serve};
pub use proxies::{Proxies, Range};
pub use registry::Registry;
pub use reload::{Active, Adoption, Load, Retirement};
pub use telemetry::close::CloseReason;
pub use telemetry::counters::Counters;
pub use telemetry::log_limiter::LogLimiter;
