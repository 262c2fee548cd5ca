//! Buffers, flow-control windows and byte stream wrappers. They are independent of calls and sessions.

pub(crate) mod accept_queue;
pub(crate) mod burst;
pub(crate) mod coalescer;
pub(crate) mod gather;
pub(crate) mod linger;
pub(crate) mod pipe;
pub(crate) mod prefixed;
pub(crate) mod streams;
pub mod window;
