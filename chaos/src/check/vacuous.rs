//! Checks that a run didn't pass vacuously: each fault needs evidence that it took effect, and enough operations during it.

use super::{Verdict, reject};
use crate::history::{History, Kind, Op};
use crate::scenario::Expect;

/// Numbers of killed processes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Kills {
    /// Number of nodes killed.
    pub nodes: usize,
    /// Number of workers killed.
    pub workers: usize,
}

/// Checks the evidence of each fault, and the numbers of operations and kills.
pub fn vacuous(history: &History, kills: Kills, expect: &Expect) -> Verdict {
    let mut wrong = Vec::new();
    let mut fewest = usize::MAX;
    let mut spans = Vec::new();
    for (number, fault) in history.faults.iter().enumerate() {
        if fault.evidence.is_empty() {
            wrong.push(format!(
                "there is no evidence of this fault: {}",
                fault.what
            ));
        }
        // Even a fault that is undone immediately counts for 5 s, or until the next fault.
        let next = history
            .faults
            .get(number + 1)
            .map_or(u64::MAX, |fault| fault.at);
        let until = fault.until.max(next.min(fault.at + 5_000_000));
        spans.push((fault.at, until));
        let inside = overlapping(history, &spans[number..]);
        fewest = fewest.min(inside);
        if inside < expect.ops_in_fault {
            wrong.push(format!(
                "{inside} operations, not {}, were made during: {}",
                expect.ops_in_fault, fault.what
            ));
        }
    }
    let all = overlapping(history, &spans);
    if !spans.is_empty() && all < expect.ops_in_faults {
        let least = expect.ops_in_faults;
        wrong.push(format!(
            "{all} operations, not {least}, were made during any fault"
        ));
    }
    let failed = history.ops.iter().filter(|op| !op.ok()).count();
    let counts = [
        ("opens", history.count(Kind::Open), expect.opens),
        ("resumes", history.count(Kind::Resume), expect.resumes),
        ("node kills", kills.nodes, expect.node_kills),
        ("worker kills", kills.workers, expect.worker_kills),
        ("failed operations", failed, expect.hurt),
    ];
    let mut figures = Vec::new();
    for (what, count, least) in counts {
        figures.push(format!("{count} {what}"));
        if count < least {
            wrong.push(format!("{count} {what}, at least {least} were expected"));
        }
    }
    reject(&wrong)?;
    if !history.faults.is_empty() {
        figures.push(format!(
            "{} faults with {all} operations, {fewest} or more during each",
            history.faults.len()
        ));
    }
    Ok(figures.join(", "))
}

/// Number of operations that overlap any of these spans.
fn overlapping(history: &History, spans: &[(u64, u64)]) -> usize {
    let overlaps = |op: &&Op| {
        let mut spans = spans.iter();
        spans.any(|(from, until)| op.start < *until && op.end > *from)
    };
    history.ops.iter().filter(overlaps).count()
}

#[cfg(test)]
mod tests {
    use super::super::example::{history, ok, op};
    use super::*;

    #[test]
    fn run_without_operations_or_fault_evidence_is_rejected() {
        let expect = Expect {
            ops_in_fault: 1,
            ops_in_faults: 1,
            ..Expect::default()
        };
        let check = |history: &History| vacuous(history, Kills::default(), &expect);
        let inside = op("s", Kind::Open, 150, ok("w/1", 1));
        let good = history(vec![inside.clone()]);
        assert!(check(&good).is_ok());
        let mut unseen = good.clone();
        unseen.faults[0].evidence.clear();
        assert!(check(&unseen).is_err());
        let before = history(vec![op("s", Kind::Open, 50, ok("w/1", 1))]);
        assert!(check(&before).is_err());
        assert!(check(&history(Vec::new())).is_err());
        let more = Expect {
            ops_in_faults: 2,
            ..expect.clone()
        };
        assert!(vacuous(&good, Kills::default(), &more).is_err());
        let kills = Expect {
            node_kills: 1,
            ..expect
        };
        assert!(vacuous(&good, Kills::default(), &kills).is_err());
    }
}
