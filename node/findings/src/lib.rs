//! Turns a cluster's facts into one list of findings, which `status`, `cluster health`, the console and a metric show. Pure.
//!
//! Nodes and the command line share it. [`nodes`] has the rules for nodes and groups, and [`disks`] those for their storage. A
//! [`Headline`] sums up the list.

mod disks;
mod headline;
mod kind;
pub mod node_names;
mod nodes;
#[cfg(test)]
mod tests;

pub use headline::{Headline, Impact, listed};
pub use kind::Kind;

use pontoon_proto::admin as pb;
use serde::Serialize;

/// One node's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct ClusterView {
    /// The settings, and the warnings that the nodes report.
    pub cluster: pb::Cluster,
    /// One node for each name; see [`node_names`].
    pub nodes: Vec<pb::Node>,
    /// All groups.
    pub groups: Vec<pb::Group>,
    /// All workers.
    pub workers: Vec<pb::Worker>,
}

/// The effect of a finding on the exit code of `cluster health`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// It fails.
    Problem,
    /// It fails with `--strict`.
    Warning,
    /// None: the state is deliberate or old, but easily forgotten.
    Note,
}

/// One condition of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// Its kind.
    pub kind: Kind,
    /// Its severity.
    pub severity: Severity,
    /// The name of the affected node, group, worker, function or model; `A/B` for the link from node A to node B.
    pub subject: String,
    /// The affected component, and its condition.
    pub what: String,
    /// The fix, with commands in backticks. Findings with the same one can be grouped.
    pub cure: String,
    /// The cause that is specific to this component. Empty if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// The id of the function whose calls it is about; otherwise empty.
    #[serde(skip)]
    pub function_id: String,
    /// The model of those calls; empty for the function itself.
    #[serde(skip)]
    pub model: String,
    /// Whether calls wait or fail because of it.
    #[serde(skip)]
    pub affects_calls: bool,
    /// Set if it keeps calls from being served, with the name of the affected region, function or model.
    #[serde(skip)]
    pub impact: Option<(Impact, String)>,
}

impl Finding {
    fn problem(kind: Kind, subject: &str, what: String, cure: impl Into<String>) -> Self {
        Self {
            kind,
            severity: Severity::Problem,
            subject: subject.into(),
            what,
            cure: cure.into(),
            why: String::new(),
            function_id: String::new(),
            model: String::new(),
            affects_calls: false,
            impact: None,
        }
    }

    fn reported(warning: &pb::Warning, is_problem: bool) -> Self {
        let kind = Kind::named(&warning.kind);
        let subject = warning.subject.clone();
        let impact = match kind {
            _ if warning.is_problem => Some(Impact::ExpiredCertificate),
            Kind::NoWorker => Some(Impact::NoWorker),
            Kind::FailedCalls => Some(Impact::FailedCalls),
            Kind::Hung => Some(Impact::Hung),
            _ => None,
        };
        Self {
            impact: impact.map(|impact| (impact, subject.clone())),
            severity: if is_problem {
                Severity::Problem
            } else {
                Severity::Warning
            },
            function_id: warning.function_id.clone(),
            model: warning.model.clone(),
            affects_calls: warning.affects_calls || warning.is_problem,
            ..Self::problem(kind, &subject, warning.what.clone(), &warning.cure)
        }
    }
}

impl ClusterView {
    /// Whether any worker takes new calls.
    pub fn has_ready_worker(&self) -> bool {
        self.workers.iter().any(is_ready)
    }

    /// Lists the findings, beginning with those that affect calls, and causes before symptoms. With `without`, lists those that
    /// would exist if that node stopped.
    pub fn findings(&self, without: Option<&str>) -> Vec<Finding> {
        // An expired certificate is no reason to keep a node running, and a restart may renew it.
        let reported =
            |one: &pb::Warning| Finding::reported(one, one.is_problem && without.is_none());
        let mut findings = Vec::from_iter(self.cluster.warnings.iter().map(reported));
        findings.extend(self.problems(without, &findings));
        findings.extend(self.notes());
        if findings.iter().any(|one| one.affects_calls) {
            for cause in findings.iter_mut().filter(|one| one.kind < Kind::Quorum) {
                cause.affects_calls = true;
            }
        }
        findings.sort_by_key(|one| {
            (
                (!one.affects_calls).then_some(one.severity),
                one.kind.clone(),
            )
        });
        findings
    }

    fn notes(&self) -> Vec<Finding> {
        let reported = self.cluster.notes.iter();
        let mut notes = Vec::from_iter(reported.map(|note| Finding::reported(note, false)));
        for pb::Node { name, stage, .. } in self.nodes.iter().filter(|node| is_drained(node)) {
            notes.push(Finding::problem(
                Kind::Setting,
                name,
                format!("node {name} is {stage}"),
                format!("`pontoon node undrain {name}` returns it to service"),
            ));
        }
        if !self.cluster.autopilot {
            notes.push(Finding::problem(
                Kind::Setting,
                "autopilot",
                "the autopilot is paused".into(),
                "`pontoon cluster autopilot resume` lets it replace lost voters",
            ));
        }
        if let [_, second] =
            Vec::from_iter(self.nodes.iter().filter(|node| node.standing != "removed"))[..]
        {
            notes.push(Finding::problem(
                Kind::Tolerance,
                &second.name,
                "a second node adds no fault tolerance".into(),
                "add a third, so that sessions can open after the loss of any one",
            ));
        }
        notes
            .into_iter()
            .map(|note| Finding {
                severity: Severity::Note,
                ..note
            })
            .collect()
    }
}

/// Whether a worker takes new calls.
pub fn is_ready(worker: &pb::Worker) -> bool {
    matches!(&*worker.state, "ready" | "spare")
}

/// Whether a node is draining or drained.
fn is_drained(node: &pb::Node) -> bool {
    node.standing == "member" && node.stage.starts_with("drain")
}
