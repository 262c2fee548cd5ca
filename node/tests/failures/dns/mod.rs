//! Tests of the DNS service of real nodes, queried with `dig`, `kdig` and a hand-written client. They cover its records, the
//! protocol's edge cases, and failover when a region dies.
//!
//! [`world`] is the cluster, and [`asking`] has the DNS clients.

mod asking;
mod world;

mod corners;
mod dev;
mod losses;
mod records;
