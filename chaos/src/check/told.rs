//! Checks that clients are notified promptly when their sessions end with a lost worker.

use super::Verdict;
use crate::history::History;

/// Checks that at least `wanted` sessions ended with their worker, and that their clients got NOT_FOUND within `within_ms`.
pub fn told(history: &History, wanted: usize, within_ms: Option<u64>) -> Verdict {
    let sessions = history.sessions();
    let mut took = Vec::new();
    let mut untold = 0;
    for ops in sessions.values() {
        let Some(lost) = history.worker_lost_at(ops) else {
            continue;
        };
        let after = ops.iter().filter(|op| op.end >= lost);
        let told = after.clone().filter(|op| op.not_found());
        match told.map(|op| op.end - lost).min() {
            Some(told) => took.push(told),
            None => untold = after.map(|op| op.end - lost).max().unwrap_or(0).max(untold),
        }
    }
    let last = took.iter().max().copied().unwrap_or(0).max(untold) / 1_000;
    let figures = format!(
        "{} sessions ended with their worker, {wanted} or more were expected; the last client was told after {last} ms",
        took.len()
    );
    if took.len() >= wanted && within_ms.is_none_or(|most| last <= most) {
        Ok(figures)
    } else {
        Err(figures)
    }
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;
    use crate::history::{Kind, LostWorker};

    #[test]
    fn missing_or_late_notification_of_a_lost_worker_is_rejected() {
        let mut history = history(vec![op("s", Kind::Open, 0, ok("w/1", 1))]);
        history.lost.push(LostWorker {
            worker: "w/1".to_owned(),
            from: 10,
            until: u64::MAX,
        });
        assert!(told(&history, 1, None).is_err());
        history.ops.push(op("s", Kind::Resume, 4_000, failed(5)));
        assert!(told(&history, 1, Some(4)).is_ok());
        assert!(told(&history, 1, Some(3)).is_err());
        history.ops.push(op("t", Kind::Open, 0, ok("w/1", 1)));
        history.ops.push(op("t", Kind::Resume, 9_000, failed(14)));
        assert!(told(&history, 1, Some(4)).is_err(), "t still waits");
    }
}
