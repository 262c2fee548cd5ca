//! The conformance table: maps each requirement ("row") of the contract to its check and to a mutant that violates it, and runs
//! the check of a row.
//!
//! A check is a function of a target, so it can run against the suite's cluster, another deployment, or a *mutant*: a proxy
//! that violates exactly this row. A check that passes through its mutant proves nothing, and [`super::mutants`] detects those.

use super::mutant::Mutant;
use super::target::{CheckResult, HttpVersion, Target, run};
use crate::support::cluster::LogsOnPanic;
use std::future::Future;
use std::pin::Pin;

/// An async check of one row against a target.
pub type Check = fn(Target) -> Pin<Box<dyn Future<Output = CheckResult> + Send>>;

/// The HTTP versions over which a row is checked.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HttpVersions {
    H2,
    H1,
    Both,
}

/// The kind of target that a row's check requires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// Any address.
    Client,
    /// The suite's own cluster, where a check can create keys and functions and kill processes.
    Cluster,
}

/// One row, or a named part of one: `C-LSN-1/h2`.
pub struct Row {
    pub id: &'static str,
    pub wires: HttpVersions,
    pub needs: Needs,
    pub check: Check,
    pub mutant: Mutant,
}

/// Boxes an async function for the table.
#[macro_export]
macro_rules! check {
    ($check:path) => {
        |target| Box::pin($check(target))
    };
}

/// Like `assert_eq!`, but returns an error instead of panicking.
#[macro_export]
macro_rules! same {
    ($is:expr, $wanted:expr, $($what:tt)+) => {
        match (&$is, &$wanted) {
            (is, wanted) if *is != *wanted => {
                return Err(format!("{}: {is:?}, and not {wanted:?}", format!($($what)+)));
            }
            _ => {}
        }
    };
}

/// Like `assert!`, but returns an error instead of panicking.
#[macro_export]
macro_rules! ensure {
    ($holds:expr, $($what:tt)+) => {
        if !$holds {
            return Err(format!($($what)+));
        }
    };
}

/// All sections.
pub fn sections() -> Vec<(&'static str, &'static [Row])> {
    vec![
        ("keys", super::keys::ROWS),
        ("ids", super::ids::ROWS),
        ("answers", super::answers::ROWS),
        ("faults", super::faults::ROWS),
        ("sessions", super::sessions::ROWS),
        ("forwarding", super::forwarding::ROWS),
        ("pressure", super::pressure::ROWS),
        ("listener", super::listener::ROWS),
        ("floods", super::floods::ROWS),
        ("health", super::health::ROWS),
        ("cors", super::cors::ROWS),
        ("http1", super::http1::ROWS),
        ("websocket", super::websocket::ROWS),
    ]
}

/// All rows.
pub fn rows() -> Vec<&'static Row> {
    sections().into_iter().flat_map(|(_, rows)| rows).collect()
}

impl Row {
    /// The contract's id, without the name of a part.
    pub fn contract_id(&self) -> &'static str {
        self.id.split('/').next().unwrap_or(self.id)
    }

    /// The HTTP version that the row's own test uses.
    pub fn wire(&self) -> HttpVersion {
        if self.wires == HttpVersions::H1 {
            HttpVersion::H1
        } else {
            HttpVersion::H2
        }
    }
}

/// Whether a row can be checked against this target. Prints a notice if not.
pub fn can_be_checked(row: &Row, target: &Target) -> bool {
    let can = row.needs == Needs::Client || target.world.own.is_some();
    if !can {
        eprintln!("not judged: {} needs a cluster of the suite's own", row.id);
    }
    can
}

/// Checks a row against the target of this run.
#[track_caller]
pub fn prove(id: &str) {
    let row = rows().into_iter().find(|row| row.id == id);
    let row = row.unwrap_or_else(|| panic!("the table has no row {id}"));
    let target = Target::shared(row.wire());
    let _logs: Option<LogsOnPanic> = target
        .world
        .own
        .as_ref()
        .map(|own| own.cluster.logs_on_panic());
    if !can_be_checked(row, &target) {
        return;
    }
    if let Err(wrong) = run((row.check)(target)) {
        panic!("{id}: {wrong}");
    }
}
