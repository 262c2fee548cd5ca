//! Exit codes, and the error that a command prints on stderr.
//!
//! Codes follow BSD's `sysexits.h`, so that scripts can tell a wrong flag from a cluster that is down.

use std::fmt;
use std::process::ExitCode;

/// An exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    /// The request was rejected, or its target was not found.
    Other = 1,
    /// Wrong usage, or an invalid configuration.
    Usage = 64,
    /// No node responded, or the cluster is unavailable. A retry may help.
    Unreachable = 69,
    /// A bug in Pontoon.
    Bug = 70,
    /// The operating system has failed a request, such as for a port or a process.
    System = 71,
    /// The cluster is not healthy or not ready. A later retry may help.
    NotNow = 75,
    /// The token is missing, unknown or does not permit this.
    Permission = 77,
    /// The nodes have rejected the sidecar permanently, or another has replaced it. A restart does not help.
    Rejected = 78,
}

impl Code {
    /// The code with this number; [`Code::Other`] for all others.
    pub fn of(number: u8) -> Self {
        [
            Code::Usage,
            Code::Unreachable,
            Code::Bug,
            Code::System,
            Code::NotNow,
            Code::Permission,
            Code::Rejected,
        ]
        .into_iter()
        .find(|code| *code as u8 == number)
        .unwrap_or(Code::Other)
    }
}

impl From<Code> for ExitCode {
    fn from(code: Code) -> Self {
        ExitCode::from(code as u8)
    }
}

/// A command that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CommandError {
    /// The exit code.
    pub code: Code,
    /// The error message: the problem and its remedy, in one line.
    pub text: String,
    /// Output that is printed on stdout despite the failure.
    pub output: String,
}

impl CommandError {
    /// A failure with this code and text.
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            output: String::new(),
        }
    }
}

impl fmt::Display for CommandError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for CommandError {}

/// The failure for an unknown name. It lists the known names.
pub(super) fn not_found<'a>(
    what: &str,
    name: &str,
    known: impl Iterator<Item = &'a str>,
) -> CommandError {
    let known: Vec<&str> = known.collect();
    CommandError::new(
        Code::Other,
        format!(
            "there is no {what} {name:?}; available: {}",
            known.join(", ")
        ),
    )
}
