//! Identifies the caller.

pub(crate) mod credential;
pub(crate) mod link;
