//! Reads a request's body to route it.

pub(crate) mod buffer;
pub(crate) mod buffer_budget;
pub(crate) mod content;
