//! The stored formats that this build reads and serves.
//!
//! Every log entry carries a format, which decides what its commands mean. Older entries are applied as older builds apply them,
//! so replicas agree during an upgrade. The catalog raises the format once every node has supported a newer one for a day.
//!
//! 0.1.0 has format 5, and each later release one more. A node serves at the last release's format too, so it must
//! check the catalog's format before it proposes a command of a newer one.

/// The newest format that this build applies.
pub const FORMAT: u16 = 14;

/// The oldest format at which a node serves: that of the last release. Below it, a node only takes part in the catalog.
pub const MIN_SERVED_FORMAT: u16 = 13;

/// Replicas keep a running checksum of their entries, and store it in snapshots.
pub const CHECKSUM_FORMAT: u16 = 10;
