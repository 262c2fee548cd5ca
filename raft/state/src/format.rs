//! The first stored format that has each feature, for the rules that replay older log entries and read older snapshots.
//!
//! No other package needs these, because a node serves only from [`pontoon_proto::format::MIN_SERVED_FORMAT`] on. A feature gets a
//! constant of its own, even if it shares its number.

/// Limits on the sessions of tenants and versions.
pub(crate) const LIMITS_FORMAT: u16 = 2;

/// Weights and regions of versions.
pub(crate) const ROUTES_FORMAT: u16 = 3;
/// Audit entries for operators' actions on processes.
pub(crate) const RECORDS_FORMAT: u16 = 3;
/// Tenants take turns in a directory's queues.
pub(crate) const TURNS_FORMAT: u16 = 3;

/// Functions that several tenants call.
pub(crate) const SHARES_FORMAT: u16 = 4;
/// A removed initial member rejoins with an unused life.
pub(crate) const LIVES_FORMAT: u16 = 4;
/// A worker whose last open got no tunnel is chosen last.
pub(crate) const WARY_FORMAT: u16 = 4;

/// The commands of one entry share a directory's limit on touched records (H-34).
pub(crate) const SHARED_FORMAT: u16 = 5;

/// Settings beside the catalog's records, stateless versions, and trusts.
pub(crate) const SETTINGS_FORMAT: u16 = 6;
/// A session whose client has left becomes preemptible, and lives until its slot is taken.
pub(crate) const LEFT_FORMAT: u16 = 6;

/// Restrictions of trusts, private and named sessions, session tokens, the keys and grace periods of workers, takeovers, the
/// catalog incarnation, interfaces of versions, and aliases.
pub(crate) const ACCESS_FORMAT: u16 = 7;

/// Options of opens, signed application ids, epochs of functions, users' turns and limits, retries, the switch for ejection,
/// hosts of workers, and names that move between regions.
pub(crate) const ISOLATION_FORMAT: u16 = 8;
/// The methods and paths that a key may send.
pub(crate) const ALLOW_FORMAT: u16 = 8;
/// The model lists of workers.
pub(crate) const MODELS_FORMAT: u16 = 8;
/// ACME accounts, orders and certificates.
pub(crate) const ACME_FORMAT: u16 = 8;

/// Workers are ranked by their health, a session without a client yields at its user's limit, and there are queue timeouts and
/// spare workers.
pub(crate) const SCHEDULER_FORMAT: u16 = 9;
/// The models of departed workers are remembered.
pub(crate) const REMEMBERED_MODELS_FORMAT: u16 = 9;
/// Named sessions open in any region, with a claim in the directory that holds the names.
pub(crate) const CLAIMS_FORMAT: u16 = 9;
/// The state between two ACME certificates: `Retry-After`, renewal information, and requested renewals.
pub(crate) const ACME_RENEWAL_FORMAT: u16 = 9;

/// A directory knows each worker's `--protect`, and keeps the sessions that a node has interrupted from their users' other clients.
pub(crate) const RESERVATION_FORMAT: u16 = 10;
/// Named sessions are preempted last, and never for an open that has an unused slot.
pub(crate) const SPARED_NAMES_FORMAT: u16 = 10;
/// The rule `inference` of a key.
pub(crate) const INFERENCE_FORMAT: u16 = 10;
/// The `Retry-After` of each CA.
pub(crate) const ACME_LIMITS_FORMAT: u16 = 10;

/// A session whose client has sent its id is preempted after those whose client never has.
pub(crate) const IDENTIFIED_FORMAT: u16 = 11;

/// Dormant workers, whose sessions remain after the grace period.
pub(crate) const DORMANT_FORMAT: u16 = 12;

/// Private sessions with shared names, strict pins, the permission to manage a model server, revocations that abort calls,
/// forgotten models, and the per-user limit for the sessions of a returning worker.
pub(crate) const SAFE_DEFAULTS_FORMAT: u16 = 13;

/// The rejection of a removed node has a variant of its own.
pub(crate) const REMOVAL_REPLY_FORMAT: u16 = 14;
/// Commands with whole records and their fields, and the order of versions.
pub(crate) const WHOLE_RECORDS_FORMAT: u16 = 14;
