//! Helpers for the unit tests of several packages: certificates, captured logs, paused time, golden files,
//! and mocks of an identity provider and an authorization service.

#![allow(
    clippy::unwrap_used,
    reason = "only tests use it, and what fails here fails them"
)]

mod authority;
mod clock;
mod golden;
mod issuer;
mod log;
mod tls;

pub use authority::AuthorityServer;
pub use clock::advance_time_when_idle;
pub use golden::{Golden, GoldenFiles};
pub use issuer::{Algorithm, FailureMode, Issuer, SigningKey};
pub use log::Log;
pub use tls::{CLUSTER, Ca};
