//! One replicated group: the typed face over the consensus library.
//!
//! Read [`handle`] for what a group offers, and `setup` and [`network`] for what it needs. Behind them: `core` (one replica,
//! untyped), `current` (the replica that a group has at present), `begin` (how it starts), `propose` (the leader's
//! batches), `forward` (commands on their way to it), `read` (shared questions), `confirm` (whether a quorum still
//! follows), `beat` (who lives), `succession` (who leads next), `members` (who votes), `machine` and `log` (what the
//! library drives and stores), `peer` and [`serve`] (what it sends and receives), `notices` (what need not be sent),
//! `heartbeat` (responses during a slow sync), `abort` (what it sends ends in time), [`types`] (how it is set up),
//! `stored` (what a folder has of it). `core` holds the state of `beat`, `confirm`, `forward` and `heartbeat`:
//! `liveness`, `asked`, `lanes` and `slow_sync`. The library's types do not leave this folder.

mod abort;
mod asked;
pub(crate) mod beat;
mod begin;
mod confirm;
mod core;
mod current;
mod error;
mod forward;
#[cfg(test)]
mod golden;
mod handle;
mod heartbeat;
mod lag;
mod lanes;
pub(crate) mod liveness;
mod log;
mod machine;
pub(crate) mod members;
pub mod network;
mod notices;
mod peer;
mod propose;
mod read;
mod runtime;
pub mod serve;
mod setup;
mod slow_sync;
pub(crate) mod stored;
mod succession;
#[cfg(test)]
mod suite;
mod turns;
pub mod types;

pub use error::{GroupError, ProposeError, Unavailable};
pub use handle::{Group, Proposed, Status};
pub use setup::{Birth, Setup};
pub use types::Timing;
