//! The stored formats, and the first one that has each feature.
//!
//! Every log entry carries a format, which decides what its commands mean. Older entries are applied as older builds apply them,
//! so replicas agree during an upgrade. The catalog raises the format once every node supports a newer one.
//!
//! 0.1.0 has format 5, and each later release one more. A feature gets a constant of its own, even if it shares its number.

/// The newest format that this build applies.
pub const FORMAT: u16 = 12;

/// The oldest format at which a node serves: that of the last release. Below it, a node only takes part in the catalog.
pub const MIN_SERVED_FORMAT: u16 = 12;

/// Limits on the sessions of tenants and versions.
pub const LIMITS_FORMAT: u16 = 2;

/// Weights and regions of versions.
pub const ROUTES_FORMAT: u16 = 3;
/// Audit entries for operators' actions on processes.
pub const RECORDS_FORMAT: u16 = 3;
/// Tenants take turns in a directory's queues.
pub const TURNS_FORMAT: u16 = 3;

/// Functions that several tenants call.
pub const SHARES_FORMAT: u16 = 4;
/// A removed initial member rejoins with an unused life.
pub const LIVES_FORMAT: u16 = 4;
/// A worker whose last open got no tunnel is chosen last.
pub const WARY_FORMAT: u16 = 4;

/// The commands of one entry share a directory's limit on touched records (H-34).
pub const SHARED_FORMAT: u16 = 5;

/// Settings beside the catalog's records, stateless versions, and trusts.
pub const SETTINGS_FORMAT: u16 = 6;
/// A session whose client has left becomes preemptible, and lives until its slot is taken.
pub const LEFT_FORMAT: u16 = 6;

/// Restrictions of trusts, private and named sessions, session tokens, the keys and grace periods of workers, takeovers, the
/// catalog incarnation, interfaces of versions, and aliases.
pub const ACCESS_FORMAT: u16 = 7;

/// Options of opens, signed application ids, epochs of functions, users' turns and limits, retries, the switch for ejection,
/// hosts of workers, and names that move between regions.
pub const ISOLATION_FORMAT: u16 = 8;
/// The methods and paths that a key may send.
pub const ALLOW_FORMAT: u16 = 8;
/// The model lists of workers.
pub const MODELS_FORMAT: u16 = 8;
/// ACME accounts, orders and certificates.
pub const ACME_FORMAT: u16 = 8;

/// Workers are ranked by their health, a session without a client yields at its user's limit, and there are queue timeouts and
/// spare workers.
pub const SCHEDULER_FORMAT: u16 = 9;
/// The models of departed workers are remembered.
pub const REMEMBERED_MODELS_FORMAT: u16 = 9;
/// Named sessions open in any region, with a claim in the directory that holds the names.
pub const CLAIMS_FORMAT: u16 = 9;
/// The state between two ACME certificates: `Retry-After`, renewal information, and requested renewals.
pub const ACME_RENEWAL_FORMAT: u16 = 9;
/// `version set` changes every mutable setting, and the admin socket mints links.
pub const ADMIN_FORMAT: u16 = 9;

/// Replicas keep a running checksum of their entries, and store it in snapshots.
pub const CHECKSUM_FORMAT: u16 = 10;
/// A directory knows each worker's `--protect`, and keeps the sessions that a node has interrupted from their users' other clients.
pub const RESERVATION_FORMAT: u16 = 10;
/// A directory keeps a worker with `--recycle` from getting a second session, so its sidecar need not drain.
pub const RECYCLE_FORMAT: u16 = 10;
/// Named sessions are preempted last, and never for an open that has an unused slot.
pub const SPARED_NAMES_FORMAT: u16 = 10;
/// A directory knows the address of each worker's server.
pub const SERVERS_FORMAT: u16 = 10;
/// The rule `inference` of a key.
pub const INFERENCE_FORMAT: u16 = 10;
/// The `Retry-After` of each CA.
pub const ACME_LIMITS_FORMAT: u16 = 10;

/// A session whose client has sent its id is preempted after those whose client never has.
pub const IDENTIFIED_FORMAT: u16 = 11;

/// The timing profile `far`.
pub const FAR_TIMING_FORMAT: u16 = 12;

/// Dormant workers, whose sessions remain after the grace period.
pub const DORMANT_FORMAT: u16 = 12;
