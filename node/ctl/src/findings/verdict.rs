//! The headline of a list of findings: whether calls are being served, and if not, why.

use super::{Finding, Seen, Severity, is_ready, kind};
use serde::Serialize;

/// The headline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Verdict {
    /// `bad` while calls fail, `warn` if the cluster needs attention, and otherwise `good`.
    pub level: &'static str,
    /// One sentence.
    pub text: String,
}

impl Verdict {
    /// The headline of `findings`, which are those of `seen`.
    pub fn of(seen: &Seen, findings: &[Finding]) -> Self {
        // Up to three subjects. Calls need no quorum of the catalog.
        let subjects = |kind: &str| {
            let of_kind = findings.iter().filter(|one| {
                one.kind == kind && !(one.subject == "catalog" && one.severity == Severity::Problem)
            });
            let mut names = Vec::from_iter(of_kind.map(|one| one.subject.as_str()));
            names.sort_unstable();
            names.dedup();
            match names.split_at_checked(3) {
                Some((first, rest)) if !rest.is_empty() => {
                    Some(format!("{} and {} more", first.join(", "), rest.len()))
                }
                _ => Some(names.join(", ")).filter(|names| !names.is_empty()),
            }
        };
        let needs_attention = findings.iter().any(|one| {
            one.severity == Severity::Problem
                || one.affects_calls
                || one.kind == kind::CONNECTION_LIMIT
        });
        let has_workers = seen.workers.iter().any(is_ready);
        let (level, text) = match () {
            () if let Some(names) = subjects(kind::QUORUM) => (
                "bad",
                format!("No quorum in {names}: new sessions fail there"),
            ),
            () if let Some(names) = subjects(kind::CUT_OFF) => (
                "bad",
                format!("A node can't reach the leader of {names}: new sessions fail there"),
            ),
            () if let Some(names) = subjects(kind::NO_WORKER) => (
                "bad",
                format!("Calls to {names} are not being served: no ready worker"),
            ),
            () if let Some(names) = subjects(kind::FAILED_CALLS) => {
                ("bad", format!("Calls to {names} are failing"))
            }
            () if needs_attention && has_workers => (
                "warn",
                "Calls are being served, but the cluster needs attention".into(),
            ),
            () if needs_attention => ("warn", "The cluster needs attention".into()),
            () if has_workers => ("good", "Calls are being served".into()),
            () => ("good", "No worker is ready, and no call waits".into()),
        };
        Self { level, text }
    }

    /// Whether calls fail now.
    pub fn is_bad(&self) -> bool {
        self.level == "bad"
    }
}
