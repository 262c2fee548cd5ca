//! The `pontoon` binary: the node, and every other command.
//!
//! The call path is in the package `proxy`, the process beside a worker in `sidecar`, and the admin commands in `ctl`.
//! All of them build on `net`. This crate assembles them: [`cli`] parses the command line, [`config`] loads a node's
//! configuration, and [`boot`] starts the node. [`admin`] serves the admin API, [`ops`] health checks and metrics, and
//! [`dns`] DNS queries. [`waits`] notifies a webhook when calls wait for workers. [`dev`] runs a whole cluster on one
//! machine, with the function in [`demo`].

pub mod acme;
pub mod admin;
pub mod boot;
pub mod cli;
pub mod config;
pub mod demo;
pub mod dev;
pub mod dns;
pub mod ops;
mod spelling;
mod stdout;
mod version;
pub mod waits;
