//! The errors that keep a node from starting or make it exit, and their exit codes.

use crate::config::ConfigError;

/// Bad configuration (sysexits.h EX_CONFIG is 78; the contract fixes 64, O-CFG-1).
const EXIT_CONFIG: u8 = 64;

/// Why a node did not start, or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The configuration is invalid.
    #[error("invalid configuration: {0}")]
    Config(#[from] ConfigError),
    /// The node can't start or continue. The message says what to do.
    #[error("{0}")]
    Start(String),
    /// A reload can't make this change.
    #[error("{0}")]
    NeedsRestart(String),
    /// An operator has removed the node. That is no failure, so that a supervisor does not restart it.
    #[error("{0}")]
    Removed(String),
    /// The data directory is no longer writable.
    #[error(
        "cannot write to the data directory ({0}): exiting so that a supervisor can restart this node"
    )]
    Storage(String),
}

impl Error {
    /// The process's exit code.
    pub fn exit_code(&self) -> u8 {
        match self {
            Error::Removed(_) => 0,
            Error::Config(_) => EXIT_CONFIG,
            Error::Start(_) | Error::NeedsRestart(_) | Error::Storage(_) => 1,
        }
    }
}
