//! Runs real nodes and sidecars in one thread, on simulated time, an in-memory network and simulated disks.
//!
//! [`run`] starts a test with a [`Sim`]. A [`Cluster`] has [`Node`]s, a [`Worker`] has a [`Sidecar`], and a [`Client`] calls
//! it. Each of them is a [`Process`] on a [`Machine`], and can be paused or killed. The [`Network`] delays, partitions,
//! resets and drops connections.
//!
//! The same seed gives the same run. `docs/internals/simulation.md` has the model and its limits.

mod backup;
mod client;
mod cluster;
mod connect;
mod function;
mod http1;
mod log;
mod machine;
mod network;
mod node;
mod sidecar;
mod sim;
mod storage;
mod websocket;
mod websocket_echo;
mod worker;

pub use backup::Backup;
pub use client::{Call, Client, Connection, Response};
pub use cluster::Cluster;
pub use connect::Connect;
pub use function::Function;
pub use log::current_log;
pub use machine::{Exit, Machine, Process};
pub use network::{Cut, Firewall, Network, TcpConnection, Traffic};
pub use node::{ADMIN_TOKEN, Node, WrapTransport};
pub use sidecar::Sidecar;
pub use sim::{Sim, run, simulate};
pub use storage::{Commands, Run, Storage};
pub use websocket::WebSocket;
pub use worker::{Condition, ECHO, Lifetime, Received, SUM, WATCH, Worker};

use std::time::Duration;

/// Shorthand for durations in tests.
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// See [`secs`].
pub const fn millis(milliseconds: u64) -> Duration {
    Duration::from_millis(milliseconds)
}
