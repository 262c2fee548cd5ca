//! Buffers, flow-control windows and byte stream wrappers. They are independent of calls and sessions.

pub mod accept_queue;
pub mod burst;
pub mod coalescer;
pub mod gather;
pub mod linger;
pub mod pipe;
pub mod prefixed;
pub mod streams;
pub mod window;
