//! Runs, connects to and monitors the worker beside this sidecar.
//!
//! [`target`] connects to it, [`protocol`] detects whether it supports HTTP/2, and [`forwarder`] whether its port has a server.
//! [`detected`] keeps the results. [`health`] detects that it has died, and [`identity`] that it has restarted.
//! [`child`] runs it below a [`supervisor`] if the sidecar is given its command,
//! and no other server has its [`port`].
//! [`health_poll`] and [`canary`] detect an engine that fails or hangs behind a live server. [`drain_hook`] notifies it of drains.

mod backlog;
pub(crate) mod canary;
mod check_result;
pub(crate) mod child;
pub(crate) mod detected;
pub(crate) mod drain_hook;
pub(crate) mod end_hook;
pub(crate) mod first_start;
pub(crate) mod forwarder;
mod grpc_health;
pub mod health;
pub(crate) mod health_poll;
pub(crate) mod host;
pub(crate) mod http;
pub(crate) mod identity;
pub(crate) mod model_reads;
pub(crate) mod models;
mod owners;
pub(crate) mod port;
pub(crate) mod protocol;
pub(crate) mod remote;
pub(crate) mod reuse_port;
pub(crate) mod run_directory;
pub(crate) mod shared_port;
pub mod shell;
pub(crate) mod silence;
#[cfg_attr(windows, path = "no_supervisor.rs")]
pub(crate) mod supervisor;
pub mod target;
pub(crate) mod users;
pub(crate) mod websockets;

/// Set in the environment of a [`shell`] command, whose start is not logged.
const COMMAND_VARIABLE: &str = "PONTOON_COMMAND";

/// Names the [`run_directory`] that a supervisor locks.
const LOCK_VARIABLE: &str = "PONTOON_LOCK";
