//! Buffers, windows and wrappers of byte streams. They know nothing of calls or sessions.

pub(crate) mod burst;
pub(crate) mod coalescer;
pub(crate) mod gather;
pub(crate) mod linger;
pub(crate) mod pipe;
pub(crate) mod prefixed;
pub mod window;
