//! The system and network layer of nodes and sidecars: time, randomness, tasks, sockets, DNS, TLS, logs and metrics.
//!
//! [`clock`], [`random`], [`tasks`] and [`socket`] are the only modules that use the operating system's versions of
//! these; clippy rejects direct use elsewhere. The other modules:
//!
//! * Connecting: [`discovery`] resolves names, [`tls`] encrypts, [`forward_proxy`] dials through an HTTP proxy, and
//!   [`external`] is the client for external servers. A [`worker_token`] has what a sidecar needs to attach.
//! * Protocols on an open connection: [`grpc`], [`http1`], [`websocket`], length-prefixed [`messages`], and [`link`]
//!   for resumable tunnels. [`http2`] has the shared HTTP/2 settings.
//! * [`io`] has buffers, flow-control windows, and wrappers of byte streams.
//! * Limits: [`rate`] is a token bucket, [`budget`] limits the memory of windows, and [`descriptors`] raises the limit
//!   on open files.
//! * The process: [`cores`] runs the threads that serve clients, [`drain`] and [`shutdown`] stop it gracefully, and
//!   [`traces`] exports spans to a collector.
//! * The machine: [`platform`] has what is specific to an operating system, [`ports`] finds free ports, [`fingerprint`] detects
//!   changed files, and [`text`] reads text files.
//!
//! [`known_servers`] lists the workers that our own requests can harm. [`on_wake`] makes the rare branches of a hot task cheap, and
//! [`unwritten`] reports when a codec has written a chunk. [`memory`] counts what each call holds.
//!
//! In a simulated [`host`], time, randomness, tasks, TCP sockets and signals are the simulation's.

pub mod budget;
#[cfg(unix)]
pub mod channel;
pub mod cidr;
pub mod clock;
pub mod cores;
pub mod descriptors;
pub mod discovery;
pub mod drain;
pub mod duration;
pub mod external;
mod fingerprint;
pub mod forward_proxy;
pub mod grpc;
pub mod http1;
pub mod http2;
pub mod io;
pub mod known_servers;
pub mod link;
pub mod log;
pub mod memory;
pub mod messages;
pub mod metrics;
pub mod movable;
pub mod on_wake;
pub mod ports;
pub mod random;
pub mod rate;
pub mod shutdown;
pub mod socket;
pub mod stdout;
pub mod tasks;
pub mod text;
pub mod tls;
pub mod traces;
pub mod unwritten;
pub mod websocket;
pub mod worker_token;

pub use pontoon_host::{self as host, platform};
