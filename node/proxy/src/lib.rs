//! Serves HTTP, gRPC and WebSocket to clients.
//!
//! [`listen`] has the client sockets and their protocols. [`call`] takes one request to a worker, and its response back.
//! [`telemetry`] has the access log and the counters.

pub mod call;
pub mod listen;
pub mod proxies;
pub mod telemetry;
