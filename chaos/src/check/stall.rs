//! Checks that clients can open new sessions again soon after each fault.

use super::Verdict;
use crate::history::{History, Kind};

/// Time after a fault in which stalls count, unless the next fault comes first, in microseconds.
const COUNTED: u64 = 15_000_000;

/// Finds the longest time without a successful open for each fault, in microseconds. It begins with the last success
/// before the fault.
pub fn stalls(history: &History) -> Vec<u64> {
    let opens = history.ops.iter();
    let opens = opens.filter(|op| op.kind == Kind::Open && op.ok());
    let mut ends: Vec<u64> = opens.map(|op| op.end).collect();
    ends.sort_unstable();
    // Clients open no more sessions once the run is finishing.
    let asked = history.ops.iter().filter(|op| op.kind == Kind::Open);
    let last = asked.map(|op| op.end).max().unwrap_or(0);
    let next = history.faults.iter().skip(1).map(|fault| fault.at);
    let next = next.chain([last]);
    history
        .faults
        .iter()
        .zip(next)
        .map(|(fault, next)| {
            let until = next.min(fault.at + COUNTED);
            let before = ends.partition_point(|end| *end <= fault.at);
            let last = before.checked_sub(1).map_or(0, |before| ends[before]);
            let inside = ends[before..].iter().copied();
            let inside = inside.take_while(|end| *end < until).chain([until]);
            let mut last = last;
            let mut longest = 0;
            for end in inside {
                longest = longest.max(end - last);
                last = end;
            }
            longest
        })
        .collect()
}

/// Checks that the median stall is at most `stall_ms`, and the longest at most twice that.
pub fn stall(mut stalls: Vec<u64>, stall_ms: Option<u64>) -> Verdict {
    stalls.sort_unstable();
    let at = |share: usize| stalls.get(share).copied().unwrap_or(0) / 1_000;
    let median = at(stalls.len() / 2);
    let longest = at(stalls.len().saturating_sub(1));
    let figures = format!(
        "longest time without an open per fault: median {median} ms, longest {longest} ms of {}",
        stalls.len()
    );
    if stall_ms.is_some_and(|bound| median > bound || longest > 2 * bound) {
        Err(figures)
    } else {
        Ok(figures)
    }
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;

    #[test]
    fn a_stall_lasts_from_the_last_open_before_the_fault_to_the_next() {
        let open = |at: u64| op("s", Kind::Open, at, ok("w/1", 1));
        let mut history = history(vec![
            open(10),
            op("", Kind::Open, 150, failed(14)),
            open(2_000_000),
            open(16_000_000),
        ]);
        // The last open is outside the counted period.
        assert_eq!(stalls(&history), [13_000_090]);
        history.ops.push(open(14_999_000));
        assert_eq!(stalls(&history), [12_999_000]);
        history.ops.push(open(8_000_000));
        assert_eq!(stalls(&history), [6_999_000]);
        assert!(stall(stalls(&history), None).is_ok());
        assert!(stall(stalls(&history), Some(6_999)).is_ok());
        assert!(stall(stalls(&history), Some(6_998)).is_err());
        assert!(stall(vec![1_000, 1_000, 2_000], Some(1)).is_ok());
        assert!(stall(vec![1_000, 1_000, 3_000], Some(1)).is_err());
    }
}
