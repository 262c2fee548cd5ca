//! The consequences of a stored format that can't hold the safe defaults of new records (O-UPG-2).

/// The consequence for a version with sessions.
pub const VERSION_IS_SHARED: &str =
    "a new version has `--pin connection`, and is shared unless it has --private, as in 0.8.0";

/// The consequence for a client key.
pub const KEY_MANAGES: &str =
    "new client keys can manage the servers of `--api openai` versions, as in 0.8.0";

/// The consequence for a trust.
pub const TRUST_MANAGES: &str =
    "all trusts can manage the servers of `--api openai` versions, as in 0.8.0";

/// The consequence for a revocation.
pub const CALLS_CONTINUE: &str =
    "a revoked key's calls continue, and its workers keep their sessions, as in 0.8.0";

/// The cause of those consequences, and their remedy.
pub const RAISE_FORMAT: &str = "the cluster's stored format is below 13; to raise it, upgrade all nodes, and run `pontoon cluster finish-upgrade`, after which you can't roll back";
