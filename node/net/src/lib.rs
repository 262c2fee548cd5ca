//! The machine, as the rest of Pontoon sees it: time, randomness, tasks, sockets, names, TLS, logs and counters.
//!
//! [`clock`], [`random`], [`tasks`] and [`socket`] are the only files that touch the real thing; clippy refuses the
//! originals elsewhere. [`cores`] are the threads that serve clients. [`discovery`] turns names into addresses, [`tls`]
//! makes connections private, [`http2`] has the settings that all HTTP/2 connections share, [`rate`] has a token bucket,
//! [`drain`] and [`shutdown`] say how a process ends. [`sock_diag`] asks the kernel for its sockets. [`traces`] tell a
//! collector where time goes. [`messages`] are those that follow each other on a stream. [`fingerprint`] tells when a file
//! has changed, [`text`] reads what people have saved, and [`ports`] finds free ones. [`forward_proxy`] is the way out of
//! networks that have no other, and [`outside`] asks servers that are no part of Pontoon. [`descriptors`] raises the limit on
//! open files. [`grpc`], [`http1`] and [`websocket`] run their protocols over connections that are already open. [`link`]
//! carries resumable tunnels, and [`budget`] limits the memory of windows. A [`worker_token`] has what a sidecar needs to attach.
//!
//! [`on_wake`] makes the rare branches of a hot task cheap.
//!
//! In a simulated [`host`], time, randomness, tasks, TCP sockets and signals are the simulation's.

pub mod budget;
pub mod cidr;
pub mod clock;
pub mod cores;
pub mod descriptors;
pub mod discovery;
pub mod drain;
pub mod duration;
mod fingerprint;
pub mod forward_proxy;
pub mod grpc;
pub mod http1;
pub mod http2;
pub mod link;
pub mod log;
pub mod messages;
pub mod metrics;
pub mod on_wake;
pub mod outside;
pub mod ports;
pub mod random;
pub mod rate;
pub mod shutdown;
pub mod sock_diag;
pub mod socket;
pub mod tasks;
pub mod text;
pub mod tls;
pub mod traces;
pub mod websocket;
pub mod worker_token;

pub use pontoon_host as host;
