//! Exit codes, and the error that a command prints on stderr.
//!
//! Codes follow BSD's `sysexits.h`, so that scripts can tell a wrong flag from a cluster that is down.

use std::fmt;
use std::process::ExitCode;

/// An exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Code {
    /// Refused or not found; the text says what.
    Other = 1,
    /// Wrong usage, or an invalid configuration.
    Usage = 64,
    /// No answer, or the cluster is unavailable: trying again may help.
    Unreachable = 69,
    /// A bug in Pontoon.
    Bug = 70,
    /// The cluster is not whole now; trying again later may help.
    NotNow = 75,
    /// The token is missing, unknown or does not permit this.
    Permission = 77,
}

impl Code {
    /// The code with this number; [`Code::Other`] for all others.
    pub fn of(number: u8) -> Self {
        [
            Code::Usage,
            Code::Unreachable,
            Code::Bug,
            Code::NotNow,
            Code::Permission,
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
pub struct Failure {
    /// The exit code.
    pub code: Code,
    /// One line: what is wrong and what to do.
    pub text: String,
    /// What goes to stdout all the same.
    pub answer: String,
}

impl Failure {
    /// A failure with this code and text.
    pub fn new(code: Code, text: impl Into<String>) -> Self {
        Self {
            code,
            text: text.into(),
            answer: String::new(),
        }
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl std::error::Error for Failure {}

/// The failure for an unknown name, with those that exist.
pub(super) fn not_found<'a>(
    what: &str,
    name: &str,
    known: impl Iterator<Item = &'a str>,
) -> Failure {
    let known: Vec<&str> = known.collect();
    Failure::new(
        Code::Other,
        format!(
            "there is no {what} {name:?}; available: {}",
            known.join(", ")
        ),
    )
}
