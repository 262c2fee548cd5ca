//! Gets a session or a slot for a call.

pub(crate) mod inactive;
pub(crate) mod keepalive;
pub(crate) mod locate;
pub(crate) mod named;
pub(crate) mod stateless;
pub(crate) mod wanted;
