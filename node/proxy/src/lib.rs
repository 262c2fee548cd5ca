//! The proxy: accepts calls from clients and forwards them to workers.
//!
//! Each module uses only those below it:
//!
//! | module | role |
//! | --- | --- |
//! | [`listen`] | client sockets |
//! | [`call`] | one request and its response |
//! | [`tokens`], [`authority`] | credentials that other systems issued |
//! | [`session`], [`balance`] | the choice of a worker, for calls with and without a session |
//! | [`admission`] | limits, versions and regions, for both |
//! | [`upstream`] | a stream to the chosen worker |
//! | [`port`] | the worker port, where sidecars connect |
//! | [`tunnel`] | one running tunnel |
//! | [`peer`], `relay` | connections between nodes, and tunnels that pass through them |

pub mod admission;
pub mod authority;
pub mod balance;
mod burst;
pub mod call;
mod coalescer;
mod gather;
mod history;
mod linger;
pub mod listen;
pub mod metrics;
pub mod peer;
mod pipe;
pub mod port;
mod prefixed;
pub mod proxies;
mod recent;
mod relay;
pub mod session;
pub mod session_token;
mod sign_in;
mod timeouts;
pub mod tokens;
pub mod traffic;
pub mod tunnel;
pub mod upstream;
pub mod window;
