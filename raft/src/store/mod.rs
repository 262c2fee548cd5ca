//! Durable storage for all groups: logs, votes and marks in one key-value engine, and snapshots in files.
//!
//! [`log`] has the handle of one group's log. [`Store`] is the handle of the storage thread (`writer`), which owns the engine,
//! takes the jobs of all groups in order, and makes them durable with one shared sync. `core` has its logic, `layout` a log's
//! keys, `open` the state of an open log, `recover` the verification at startup, and [`durable`] the detection of lost writes.
//!
//! [`engine`] has the engine's trait: [`disk`] implements it for real (with `journal` and `slots`), and [`memory`] for
//! simulations. [`snapshot`] has the snapshot files. Nothing here depends on openraft: entries are framed records with an
//! index.
//!
//! Damage is detected when a log is opened. A damaged log is rejected as a whole; only an operator salvages its valid part. If the last batch before
//! a crash is the damaged one, a single node can't tell whether it was acknowledged; see [`durable`].

mod core;
pub mod disk;
pub(crate) mod durable;
pub mod engine;
mod error;
mod job;
mod journal;
mod layout;
pub mod log;
pub mod memory;
mod open;
mod recover;
mod slots;
pub mod snapshot;
#[cfg(test)]
mod tests;
mod writer;

pub use self::core::{Failure, Written};
pub use error::StoreError;
pub use job::Recovered;
pub use log::Log;
pub use writer::{Steps, Store};
