//! Replicated state: what Pontoon remembers, and how it stays remembered.
//!
//! Pure: [`machine`] (what a state machine is), [`directory`] and [`catalog`] (the two that we have), `maps` (what
//! they are made of), [`placement`] (who shall vote), [`member`] (replicas by number), [`codec`] (how records look
//! on disk). With IO: [`store`] (the one storage thread over sled), [`group`] (all of the consensus glue),
//! [`identity`] (whose data folder it is), `boots` (the present boot), [`cluster`] (the groups of one node),
//! `autopilot` (walks memberships towards the placement). [`wakes`] lets an idle process sleep.
//!
//! A module uses only those that don't use it.

mod autopilot;
mod boots;
pub mod catalog;
pub mod cluster;
pub mod codec;
pub mod directory;
#[cfg(test)]
mod golden;
pub mod group;

pub mod identity;
pub mod machine;
mod maps;
pub mod member;
pub mod outlook;
pub mod placement;
mod presence;
pub mod store;
pub mod wakes;
