//! The proxy: accepts calls from clients and forwards them to workers.
//!
//! Each module uses only those below it:
//!
//! | module | role |
//! | --- | --- |
//! | [`listen`] | client sockets |
//! | [`call`] | one request and its response |
//! | [`session`], [`balance`] | the choice of a worker, for calls with and without a session |
//! | [`admission`] | limits, versions and regions, for both |
//! | [`upstream`] | a stream to the chosen worker |
//! | [`port`] | the worker port, where sidecars connect |
//! | [`peer`] | connections between nodes |
//! | [`telemetry`] | the access log, counters and recent events |
//! | `outcome` | whether a call has failed, and whose fault that was |
//! | [`tunnel`], [`relay`] | one running tunnel, and those that pass through this node |
//! | [`health`] | failing and stalled workers |
//! | [`io`] | buffers, windows and wrappers of byte streams |

pub mod admission;
pub mod balance;
pub mod call;
pub mod health;
pub mod io;
pub mod listen;
mod outcome;
pub mod peer;
pub mod port;
pub mod proxies;
mod relay;
pub mod session;
pub mod telemetry;
mod timeouts;
pub mod tunnel;
pub mod upstream;
