//! Checks that no stateless call runs twice, and that a call fails only if its worker was lost or its node was unresponsive.

use super::{Verdict, reject};
use crate::history::{History, LostWorker, Op};

/// How long after the death of a worker or its sidecar calls may still be sent to it, in microseconds.
const UNNOTICED: u64 = 1_000_000;

/// How long such a call may wait for a resume of its tunnel, in microseconds: the default grace period of 9 s, and a margin.
const SUSPENDED: u64 = 11_000_000;

/// Whether a call that no worker started may have been in flight to a lost worker. Its node can't know then that a retry is safe.
fn may_be_in_flight(lost: &LostWorker, op: &Op) -> bool {
    op.start < lost.from + UNNOTICED && op.end < lost.from + SUSPENDED
}

/// Checks that each failed call has a cause, and that no call was started twice.
pub fn begun(history: &History, slots: u32) -> Verdict {
    let mut wrong = Vec::new();
    for (id, workers) in &history.begun {
        if workers.len() > 1 {
            wrong.push(format!("{id} was begun by {}", workers.join(" and ")));
        }
    }
    let (at_nodes, failed): (Vec<_>, Vec<_>) = (history.ops.iter().filter(|op| !op.ok()))
        .partition(|op| history.outages.iter().any(|outage| outage.affects(op)));
    for op in &failed {
        let begun = history.begun.get(&op.session);
        let mut lost = history.lost.iter().filter(|lost| lost.from <= op.end);
        let excused = lost.any(|lost| match begun {
            Some(workers) => workers.contains(&lost.worker),
            None => may_be_in_flight(lost, op),
        });
        if !excused {
            let id = &op.session;
            let at = op.end / 1_000;
            let outcome = &op.outcome;
            wrong.push(format!(
                "no lost worker had {id:?}, which failed at {at} ms: {outcome:?}"
            ));
        }
    }
    let failed = failed.len();
    let lost = history.lost.len();
    if failed > lost * slots as usize {
        wrong.push(format!(
            "{failed} calls failed, and the {lost} lost workers have {slots} slots each"
        ));
    }
    reject(&wrong)?;
    let begun = history.begun.len();
    let at_nodes = at_nodes.len();
    Ok(format!(
        "{begun} calls were begun, once each; {failed} failed with {lost} lost workers of {slots} slots, and {at_nodes} with unresponsive nodes"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;
    use crate::history::{Kind, Outage};

    #[test]
    fn outage_excuses_failures_only_at_its_node() {
        const S: u64 = 1_000_000;
        for (node, at, is_excused) in [
            ("a-1", 0, false),
            ("a-1", 14 * S, true),
            ("b-1", 5 * S, false),
        ] {
            let mut history = history(vec![op("a", Kind::Open, at, failed(14))]);
            let node = node.to_owned();
            let from = S;
            let until = 15 * S;
            history.outages.push(Outage { node, from, until });
            assert_eq!(begun(&history, 1).is_ok(), is_excused, "{at}");
        }
    }

    #[test]
    fn unexcused_failure_and_duplicate_execution_are_rejected() {
        let fails = op("b", Kind::Open, 2 * UNNOTICED, failed(14));
        let mut history = history(vec![op("a", Kind::Open, 0, ok("w/1", 1)), fails]);
        let by = |workers: &[&str]| workers.iter().map(|name| (*name).to_owned()).collect();
        history.begun.insert("a".to_owned(), by(&["w/1"]));
        assert!(begun(&history, 1).is_err());
        history.lost.push(LostWorker {
            worker: "v/1".to_owned(),
            from: 2 * UNNOTICED,
            until: u64::MAX,
        });
        assert!(begun(&history, 1).is_ok(), "it was on its way");
        assert!(begun(&history, 0).is_err());
        history.ops[1].end += SUSPENDED / 2;
        assert!(begun(&history, 1).is_ok(), "it waited for a resume");
        let mut late = history.clone();
        late.ops[1].end += SUSPENDED;
        assert!(begun(&late, 1).is_err(), "it outlasted the grace period");
        history.lost[0].from = UNNOTICED;
        assert!(begun(&history, 1).is_err(), "that was long ago");
        history.begun.insert("b".to_owned(), by(&["v/1"]));
        assert!(begun(&history, 1).is_ok());
        history.begun.insert("b".to_owned(), by(&["w/1"]));
        assert!(begun(&history, 1).is_err(), "its worker lives");
        history.begun.insert("b".to_owned(), by(&["v/1", "w/1"]));
        assert!(begun(&history, 1).is_err());
    }
}
