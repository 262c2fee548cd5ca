//! The headline of a list of findings: whether calls are being served, and if not, why.

use super::{Finding, Kind, Severity};
use serde::Serialize;
use std::collections::BTreeSet;

/// The way in which a finding keeps calls from being served. The headline names the first that any finding has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Impact {
    /// A node's disk is full or has failed, and that costs a region its quorum.
    DiskOutage,
    /// The same, but the other nodes keep the quorums. Calls may still succeed.
    Disk,
    /// A region has no quorum.
    NoQuorum,
    /// The queried node has no quorum in any group, and doesn't reach all other nodes.
    Isolated,
    /// A serving node can't reach a region's leader.
    CutOff,
    /// No node accepts clients.
    NoReadyNode,
    /// Clients reject a certificate.
    ExpiredCertificate,
    /// A function or model is down.
    NoWorker,
    /// Its calls fail.
    FailedCalls,
    /// All its workers are slow or hung. Calls may still succeed.
    Hung,
}

impl Impact {
    /// `names` are those of the affected nodes, regions, functions or models.
    fn describe(self, names: &str) -> String {
        match self {
            Self::DiskOutage => {
                format!("The disk of {names} is full or has failed: new sessions fail")
            }
            Self::Disk => format!("The disk of {names} is full or has failed"),
            Self::NoQuorum => format!("No quorum in {names}: new sessions fail there"),
            Self::Isolated => format!("No quorum in {names}: new sessions fail at this node"),
            Self::CutOff => {
                format!("A node can't reach the leader of {names}: new sessions fail there")
            }
            Self::NoReadyNode => "No node is ready for clients".into(),
            Self::ExpiredCertificate => "Clients reject an expired certificate".into(),
            Self::NoWorker => format!("Calls to {names} are not being served: no ready worker"),
            Self::FailedCalls => format!("Calls to {names} are failing"),
            Self::Hung => format!("All workers of {names} are slow or hung"),
        }
    }
}

/// The headline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Headline {
    /// `bad` while calls fail, `warn` if the cluster needs attention, and otherwise `good`.
    pub level: &'static str,
    /// One sentence.
    pub text: String,
    /// It names an [`Impact`], so no screen may call the cluster healthy.
    #[serde(skip)]
    pub has_impact: bool,
}

impl Headline {
    /// The headline of `findings`. `has_ready_worker` only selects the words.
    pub fn of(findings: &[Finding], has_ready_worker: bool) -> Self {
        let impacts = findings.iter().filter_map(|one| one.impact.as_ref());
        if let Some(first) = impacts.clone().map(|(impact, _)| *impact).min() {
            let is_mild =
                |(impact, _): &(Impact, String)| matches!(impact, Impact::Disk | Impact::Hung);
            let level = if impacts.clone().all(is_mild) {
                "warn"
            } else {
                "bad"
            };
            let names = impacts.filter(|(impact, _)| *impact == first);
            return Self {
                level,
                text: first.describe(&listed(names.map(|(_, name)| name.as_str()))),
                has_impact: true,
            };
        }
        let has_problem = findings.iter().any(|one| one.severity == Severity::Problem);
        let affects_clients = |one: &Finding| {
            one.affects_calls || matches!(one.kind, Kind::ConnectionLimit | Kind::MemoryLimit)
        };
        let needs_attention = has_problem || findings.iter().any(affects_clients);
        let (level, text) = match (needs_attention, has_ready_worker && !has_problem) {
            (true, true) => (
                "warn",
                "Calls are being served, but the cluster needs attention",
            ),
            (true, false) => ("warn", "The cluster needs attention"),
            (false, true) => ("good", "Calls are being served"),
            (false, false) => ("good", "No worker is ready, and no call waits"),
        };
        Self {
            level,
            text: text.into(),
            has_impact: false,
        }
    }
}

/// Up to three names, and the number of the others.
pub fn listed<'a>(names: impl Iterator<Item = &'a str>) -> String {
    let names = Vec::from_iter(BTreeSet::from_iter(names));
    match names.split_at_checked(3) {
        Some((first, rest)) if !rest.is_empty() => {
            format!("{} and {} more", first.join(", "), rest.len())
        }
        _ => names.join(", "),
    }
}
