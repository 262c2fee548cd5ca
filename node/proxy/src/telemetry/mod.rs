//! The records of clients' connections and calls.
//!
//! The [`access_log`] has a line for each call, and feeds the [`counters`], the traffic of each function, and the daily usage.

pub(crate) mod access_log;
pub(crate) mod close;
pub(crate) mod counters;
pub(crate) mod log_limiter;
