//! Groups the cluster's findings by their fix, for the web console.

use pontoon_findings as list;
use pontoon_findings::Severity;
use serde::Serialize;

/// Maximum number of texts in one finding. One lost node may leave each worker with a problem.
const NAMED: usize = 5;

/// The problems that have the same remedy.
#[derive(Serialize)]
pub(super) struct Finding {
    cure: String,
    /// The first distinct texts.
    what: Vec<String>,
    /// The number of problems, including those omitted from `what`.
    total: usize,
    /// The page lists such findings first.
    affects_calls: bool,
}

pub(super) fn merge(all: &[list::Finding], severity: Severity) -> Vec<Finding> {
    let mut findings: Vec<Finding> = Vec::new();
    for list::Finding {
        what,
        cure,
        why,
        affects_calls,
        ..
    } in all.iter().filter(|one| one.severity == severity).cloned()
    {
        let what = if why.is_empty() {
            what
        } else {
            format!("{what} ({why})")
        };
        match findings.iter_mut().find(|known| known.cure == cure) {
            Some(known) if known.what.contains(&what) => {}
            Some(known) => {
                known.total += 1;
                if known.what.len() < NAMED {
                    known.what.push(what);
                }
            }
            None => findings.push(Finding {
                cure,
                what: vec![what],
                total: 1,
                affects_calls,
            }),
        }
    }

    findings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_con_1_identical_findings_appear_once() {
        let problem = |what: &str, cure: &str| list::Finding {
            kind: list::Kind::Node,
            severity: Severity::Problem,
            subject: String::new(),
            what: what.into(),
            cure: cure.into(),
            why: String::new(),
            function_id: String::new(),
            model: String::new(),
            affects_calls: cure == "urgent",
            impact: None,
        };
        let merged = merge(
            &[
                problem("b", "urgent"),
                problem("a", "later"),
                problem("a", "later"),
                problem("c", "later"),
            ],
            Severity::Problem,
        );
        let shown: Vec<_> = merged
            .iter()
            .map(|finding| (finding.what.join(" "), finding.total))
            .collect();
        assert_eq!(shown, [("b".to_owned(), 1), ("a c".to_owned(), 2)]);
    }
}
