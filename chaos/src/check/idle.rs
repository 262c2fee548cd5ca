//! Checks that no slot stays free for long while a stateless call waits.

use super::Verdict;
use crate::history::History;
use std::collections::BTreeMap;

/// Time within which a recovered worker must get calls again, in microseconds. Its sidecar checks its health every 2 s, and a
/// killed process must first start and attach.
const BACK: u64 = 8_000_000;

/// No response reports the calls that a worker had when it was lost. They started at most this long before, in microseconds.
const UNSEEN: u64 = 500_000;

/// Time intervals, as start and end.
type Spans = Vec<(u64, u64)>;

/// Finds the longest time that a call waited while one worker had a free slot, and checks it against `idle_ms`.
///
/// Time spent waiting for a paused or dead worker doesn't count. Neither do node outages: remote calls leave slots free while
/// they are in transit, and [`super::capacity()`] covers that time.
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
    let idle = longest.0 / 1_000;
    let whose = longest.1;
    let figures = format!("the longest wait beside a free slot took {idle} ms: a call to {whose}");
    if idle_ms.is_some_and(|most| idle > most) {
        Err(figures)
    } else {
        Ok(figures)
    }
}

/// The intervals in which fewer than `slots` calls are in flight.
fn free(mut changes: Vec<(u64, i64)>, slots: i64) -> Spans {
    changes.sort_unstable();
    let mut spans = Vec::new();
    let mut active = 0;
    let mut from = Some(0);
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

/// Removes the intervals in which a worker could not take calls from `spans`.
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
    use crate::history::WorkerOutage;

    #[test]
    fn waiting_while_a_slot_is_free_is_rejected() {
        const S: u64 = 1_000_000;
        let busy = served("a", "w/1", (0, 0, 9 * S), 1);
        // This call waits for 5 s while its worker has a free slot. That is excused only if this worker was unavailable.
        let waited = served("b", "v/1", (2 * S, 7 * S, 8 * S), 1);
        let mut history = history(vec![busy, waited]);
        assert!(idle(&history, 1, Some(5_000)).is_ok());
        assert!(idle(&history, 1, Some(4_999)).is_err());
        history.away.push(WorkerOutage {
            worker: "u".to_owned(),
            from: 0,
            until: 9 * S,
        });
        assert!(idle(&history, 1, Some(4_999)).is_err());
        history.away[0].worker = "v".to_owned();
        assert!(idle(&history, 1, Some(0)).is_ok());
    }
}
