//! Groups with real or simulated storage, several nodes in one process.
//!
//! [`promises`] is what a group keeps, [`cluster`] what the groups of a cluster do together, [`membership`] who takes
//! part, [`succession`] who leads next, [`catch_up`] how a lagging follower recovers; [`crash`] and [`kill`] end processes
//! without warning, and [`controls`] show that the checks catch planted defects. [`large`], [`purge`], [`rate`] and
//! [`slots`] measure.

#[path = "../world/mod.rs"]
mod world;

mod catch_up;
mod cluster;
mod controls;
mod crash;
mod kill;
mod large;
mod membership;
mod promises;
mod purge;
mod rate;
mod slots;
mod succession;
