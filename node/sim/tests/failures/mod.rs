//! Simulated tests of nodes and regions that fail, and of clusters that change under load.
//!
//! [`setup`], [`groups`] and [`load`] are helpers; each other module is a topic. Failures that need a real process or a real
//! disk are in `node/tests/failures`.

mod groups;
mod load;
mod setup;

mod connect;
mod detours;
mod disks;
mod distances;
mod dormant;
mod drain;
mod like_direct;
mod located_clients;
mod membership;
mod new_address;
mod node_loss;
mod pauses;
mod quorum_loss;
mod rebalancing;
mod region_loss;
mod repairs;
mod reservations;
mod restore;
mod second_cluster;
mod session_ends;
mod silent_clients;
mod stale_replicas;
mod uncommitted_workers;
