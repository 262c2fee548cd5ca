//! The `pontoon` binary, which assembles the other crates of `node/`.
//!
//! [`cli`] parses the command line, [`config`] loads a node's configuration, and [`boot`] starts the node. [`ops`] serves health
//! checks and metrics, and [`waits`] notifies a webhook when calls wait for workers. Windows has only [`cli`].

#[cfg(unix)]
pub mod boot;
pub mod cli;
#[cfg(unix)]
pub mod config;
#[cfg(unix)]
pub mod ops;
#[cfg(unix)]
mod spelling;
mod version;
#[cfg(unix)]
pub mod waits;
