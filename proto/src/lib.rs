//! What crosses a wire, and nothing else.
//!
//! Read [`id`] for the names of things, [`head`] for what a call says, [`protocols`] and [`cookies`]
//! for two places where it may say so, [`fault`] for what goes wrong and how callers see it, [`key`]
//! for the secrets that callers hold, [`ticket`] for the one with which a sidecar dials back, and
//! [`connect`] for how it says so, [`link`] for the frames of tunnels, [`proxy_header`] for what a load balancer says of its clients,
//! [`trace`] for the trace that a call is a part of, [`cluster`] for what a cluster is called. The
//! generated gRPC types are in [`admin`], [`peer`], [`worker`], [`inference`] and [`nvcf`];
//! [`grpc`] is what their clients and servers share. [`backoff`] spaces out retries.
//! [`websocket`] frames a byte stream, so that it passes HTTP proxies. [`metrics`] has counters and their text format.
//!
//! All modules here are pure: they take bytes, time and randomness as arguments.

pub mod backoff;
pub mod cluster;
pub mod connect;
pub mod cookies;
pub mod fault;
mod generated;
pub mod grpc;
pub mod head;
pub mod id;
pub mod key;
pub mod link;
pub mod metrics;
mod names;
pub mod protocols;
pub mod proxy_header;
pub mod ticket;
pub mod trace;
pub mod websocket;

pub use generated::{admin, inference, nvcf, peer, worker};

/// Response metadata of a write: names of the nodes that had not applied it when it was answered, and
/// may not know for a moment what was written.
pub const LAGGARDS: &str = "pontoon-laggards";

/// The encoded descriptors of all Pontoon services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/pontoon.bin");

/// The same of the demo worker's protocol.
pub const INFERENCE_DESCRIPTORS: &[u8] = include_bytes!("generated/inference.bin");

/// The maximum number of concurrent calls at one worker that take no slot (C-API-4).
pub const UNSLOTTED_MAX: usize = 4;

/// The maximum number of models that one worker lists (K-MOD-1).
pub const MODELS_MAX: usize = 1_000;

/// The maximum size of their entries together, in bytes.
pub const MODEL_LIST_BYTES_MAX: usize = 256 << 10;

/// The maximum length of a model's name, in bytes.
pub const MODEL_NAME_MAX: usize = 256;
