//! The error type of this crate: a human-readable message.

use std::path::Path;

/// The reason why starting, querying or measuring something failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Error(pub String);

impl Error {
    /// Adds a hint on how to skip a system that can't be installed.
    pub(crate) fn unavailable(self, system: &str) -> Self {
        Self(format!("{self}; leave {system} out with --skip"))
    }

    /// An error that names the failed action and its path.
    pub(crate) fn file(action: &str, path: &Path, error: &std::io::Error) -> Self {
        Self(format!("cannot {action} {}: {error}", path.display()))
    }
}

impl From<std::io::Error> for Error {
    fn from(error: std::io::Error) -> Self {
        Self(error.to_string())
    }
}

impl From<tonic::Status> for Error {
    fn from(status: tonic::Status) -> Self {
        Self(format!("{:?}: {}", status.code(), status.message()))
    }
}
