//! End-to-end tests with clients, workers and sidecars as real processes. Tests that need no real process are in
//! `node/sim/tests`.
//!
//! Most tests share one cluster, and leave it as they found it. [`story`] runs the documentation's examples, [`any_worker`] and
//! [`workers`] use real servers, [`stateless`] covers versions without sessions, and [`credentials`] an identity provider with TLS.

mod any_worker;
mod credentials;
mod stateless;
mod story;
mod workers;
