//! Pontoon's wire formats: parsers, typed ids, the error table and the generated gRPC code.
//!
//! * Calls: [`head`] parses a call's headers, with [`protocols`] for the WebSocket protocol list, [`cookies`], and
//!   [`trace`] for its trace context. [`proxy_header`] parses a load balancer's PROXY header, and [`fault`] is the
//!   error table.
//! * Identity: [`id`] has the typed ids, [`key`] the API keys, and [`cluster`] the cluster id and join tokens.
//! * Tunnels: a sidecar presents a [`ticket`] in a request that [`connect`] parses. [`link`] has the frames of tunnels,
//!   and [`websocket`] frames a byte stream so that it passes HTTP proxies.
//! * gRPC: the generated types are in [`admin`], [`peer`], [`worker`], [`reload`], [`inference`] and [`nvcf`], and [`grpc`] has the
//!   code that their clients and servers share.
//! * Upgrades: [`mod@format`] lists the stored formats and their features.
//! * Utilities: [`backoff`] spaces out retries, and [`metrics`] has counters and their text format.
//!
//! All modules here are pure: they take bytes, time and randomness as arguments.

pub mod backoff;
pub mod cluster;
pub mod connect;
pub mod cookies;
pub mod fault;
pub mod format;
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
pub mod reload;
mod search;
pub mod sentences;
pub mod ticket;
pub mod trace;
pub mod websocket;

pub use generated::{admin, inference, nvcf, peer, worker};

/// The response metadata of a write that names the nodes which had not applied it yet. They may briefly serve stale
/// reads.
pub const LAGGARDS: &str = "pontoon-laggards";

/// The encoded descriptors of all Pontoon services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!("generated/pontoon.bin");

/// The encoded descriptors of the demo worker's protocol.
pub const INFERENCE_DESCRIPTORS: &[u8] = include_bytes!("generated/inference.bin");

/// The maximum number of concurrent calls at one worker that take no slot (C-API-4).
pub const UNSLOTTED_MAX: usize = 4;

/// The maximum number of models that one worker lists (K-MOD-1).
pub const MODELS_MAX: usize = 1_000;

/// The maximum size of their entries together, in bytes.
pub const MODEL_LIST_BYTES_MAX: usize = 256 << 10;

/// The maximum length of a model's name, in bytes.
pub const MODEL_NAME_MAX: usize = 256;

/// The key and the serial of a session's state, as its `--restore` and `--save` get them. Serials sort as their numbers do.
pub fn state_texts(key: &[u8], serial: u64) -> [String; 2] {
    [hex::encode(key), format!("{serial:016x}")]
}
