//! Integration tests of Raft groups, with several nodes in one process and real or simulated storage.
//!
//! [`promises`] tests one group's guarantees, [`cluster`] all groups of a cluster, [`membership`] membership changes,
//! [`succession`] fast failover, and [`catch_up`] lagging followers. [`crash`] and [`kill`] kill processes, and [`controls`]
//! shows that the checks catch planted bugs. [`large`], [`purge`], [`rate`] and [`slots`] are measurements.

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
