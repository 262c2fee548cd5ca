//! No slot stays free for long while a call without a session waits.

use super::Verdict;
use crate::history::History;
use std::collections::BTreeMap;

/// Time in which a worker that is back must get calls again, in microseconds: its sidecar checks its health every 2 s, and a
/// process that was killed starts and attaches first.
const BACK: u64 = 8_000_000;

/// Calls that a worker had when it was lost are in no answer. They had begun within this time, in microseconds.
const UNSEEN: u64 = 500_000;

/// Spans of time.
type Spans = Vec<(u64, u64)>;

/// Finds the longest time for which a call waited while one and the same worker had a free slot, and checks that it is within
/// the bound, which is in milliseconds. A call that waits for a worker which stands still doesn't count until that goes on.
/// Outages of nodes don't count: remote calls leave slots free while they travel, and [`super::capacity()`] checks that time.
pub fn idle(history: &History, slots: u32, idle_ms: Option<u64>) -> Verdict {
    let mut changes = BTreeMap::<&str, Vec<(u64, i64)>>::new();
    let mut waits = Vec::new();
    for op in &history.ops {
        let Some(served) = &op.served else { continue };
        let name = served.name();
        let begun = op.end.saturating_sub(served.took).max(op.start);
        changes
            .entry(name)
            .or_default()
            .extend([(begun, 1), (op.end, -1)]);
        let away = history.away.iter().filter(|away| away.worker == name);
        let away = away.filter(|away| away.from < begun && away.until > op.start);
        let from = away.map(|away| away.until).max().unwrap_or(op.start);
        waits.push((from.min(begun), begun, op));
    }
    let free = changes.into_iter().map(|(name, changes)| {
        let away = history.away.iter().filter(|away| away.worker == name);
        let away = away.map(|away| (away.from, away.until.saturating_add(BACK)));
        let outages = history.outages.iter();
        let outages = outages.map(|outage| (outage.from, outage.recovered_by()));
        (
            name,
            without(free(changes, i64::from(slots)), away.chain(outages)),
        )
    });
    let free: Vec<(&str, Spans)> = free.collect();
    let mut longest = (0, String::new());
    for (from, until, op) in waits {
        for (name, free) in &free {
            let first = free.partition_point(|span| span.1 <= from);
            let spans = free[first..].iter().take_while(|span| span.0 < until);
            for span in spans {
                let idle = span.1.min(until) - span.0.max(from);
                if idle > longest.0 {
                    let at = op.start / 1_000;
                    longest = (
                        idle,
                        format!("{} at {at} ms, while {name} had a free slot", op.node),
                    );
                }
            }
        }
    }
    let (idle, whose) = (longest.0 / 1_000, longest.1);
    let figures = format!("the longest wait beside a free slot took {idle} ms: a call to {whose}");
    match idle_ms.is_some_and(|most| idle > most) {
        true => Err(figures),
        false => Ok(figures),
    }
}

/// When fewer than `slots` calls are under way.
fn free(mut changes: Vec<(u64, i64)>, slots: i64) -> Spans {
    changes.sort_unstable();
    let (mut spans, mut active, mut from) = (Vec::new(), 0, Some(0));
    for (at, change) in changes {
        active += change;
        match (active < slots, from) {
            (false, Some(begun)) => {
                spans.push((begun, at));
                from = None;
            }
            (true, None) => from = Some(at),
            _ => {}
        }
    }
    spans.extend(from.map(|from| (from, u64::MAX)));
    spans
}

/// The spans in which a worker could take calls.
fn without(mut spans: Spans, unusable: impl Iterator<Item = (u64, u64)>) -> Spans {
    for (from, until) in unusable {
        let from = from.saturating_sub(UNSEEN);
        let parts = spans.into_iter().flat_map(|span| {
            let parts = [(span.0, span.1.min(from)), (span.0.max(until), span.1)];
            parts.into_iter().filter(|part| part.0 < part.1)
        });
        spans = parts.collect();
    }
    spans
}

#[cfg(test)]
mod tests {
    use super::super::example::{history, served};
    use super::*;
    use crate::history::Away;

    #[test]
    fn a_call_that_waits_beside_a_free_slot_is_refused() {
        const S: u64 = 1_000_000;
        let busy = served("a", "w/1", (0, 0, 9 * S), 1);
        // It has waited for 5 s. The other worker was free until then, and would be so for 2 s, had it been away.
        let waited = served("b", "v/1", (2 * S, 7 * S, 8 * S), 1);
        let mut history = history(vec![busy, waited]);
        assert!(idle(&history, 1, Some(5_000)).is_ok());
        assert!(idle(&history, 1, Some(4_999)).is_err());
        history.away.push(Away {
            worker: "u".to_owned(),
            from: 0,
            until: 9 * S,
        });
        assert!(idle(&history, 1, Some(4_999)).is_err());
        history.away[0].worker = "v".to_owned();
        assert!(idle(&history, 1, Some(0)).is_ok());
    }
}
