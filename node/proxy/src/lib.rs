//! The proxy: takes calls from clients and carries them to workers.
//!
//! A module uses those after it and none before it: [`listen`] (client sockets), [`call`] (one exchange), [`tokens`]
//! and [`authority`] (callers whom others know), [`session`] (which worker), [`balance`] (the same for calls without sessions),
//! [`tunnel`] (the byte stream to it), [`peer`] (connections between nodes), [`relay`] (tunnels that pass through another
//! node).

pub mod authority;
pub mod balance;
mod burst;
pub mod call;
mod coalescer;
mod gather;
mod linger;
pub mod listen;
pub mod peer;
mod pipe;
mod prefixed;
pub mod proxies;
mod recent;
mod relay;
pub mod session;
pub mod tokens;
pub mod tunnel;
pub mod window;
