//! The storage of Pontoon's replicated state, and the consensus layer that replicates it. The state machines are re-exported from
//! [`pontoon_state`].
//!
//! [`store`] is the storage thread over sled, [`group`] the openraft integration, [`identity`] the ownership of the data directory,
//! and `boots` the current boot epoch. [`cluster`] has the groups of one node, and `autopilot` moves each membership towards its
//! placement. [`wakes`] aligns timers, so that an idle process wakes less often.
//!
//! Dependencies between the modules have no cycles.

mod autopilot;
mod boots;
pub mod cluster;
#[cfg(test)]
mod golden;
pub mod group;
pub mod identity;
mod presence;
pub mod store;
pub mod wakes;

use pontoon_state::maps;
pub use pontoon_state::{catalog, codec, directory, machine, member, placement, record, tolerance};
