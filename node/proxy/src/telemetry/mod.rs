//! The records that a node keeps for operators.
//!
//! The [`access_log`] has a line for each call, and feeds the client side's [`counters`], the [`traffic`] of each function, and
//! the daily [`usage`].
//! [`metrics`] counts sessions, tunnels and relays. [`history`] keeps recent events for `pontoon session explain`.

pub(crate) mod access_log;
pub mod activity;
pub mod close;
pub mod counters;
pub(crate) mod history;
pub mod log_limiter;
pub mod metrics;
pub mod traffic;
pub mod usage;
