//! Checks that NOT_FOUND is returned only for a session that has ended: released, expired, or lost with its worker.

use super::{Verdict, reject};
use crate::history::{History, Kind};

/// Checks every NOT_FOUND.
pub fn not_found(history: &History) -> Verdict {
    let mut wrong = Vec::new();
    let mut right = 0;
    for (session, ops) in history.sessions() {
        for op in ops.iter().filter(|op| op.not_found()) {
            let released = ops
                .iter()
                .any(|other| other.kind == Kind::Release && other.start <= op.end);
            let expired = history.may_be_expired(&ops, op);
            if released || expired || history.is_worker_lost(&ops, op.end) {
                right += 1;
            } else {
                wrong.push(format!(
                    "{session}: {:?} at {} got NOT_FOUND at {} us",
                    op.kind, op.node, op.end
                ));
            }
        }
    }
    reject(&wrong)?;
    Ok(format!("{right} were right, none was wrong"))
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;
    use crate::history::{LostWorker, Op};

    #[test]
    fn return_after_the_window_renews_it_only_once_it_is_registered() {
        for (calls, is_right) in [
            (&[1_500_000, 1_600_000][..], true),
            (&[500_000, 600_000], false),
            (
                &[1_500_000, 2_400_000, 3_300_000, 4_200_000, 5_100_000],
                true,
            ),
            (
                &[
                    1_500_000, 2_400_000, 3_300_000, 4_200_000, 5_100_000, 6_000_000,
                ],
                false,
            ),
        ] {
            let mut ops = vec![op("s", Kind::Open, 0, ok("w/1", 1))];
            ops.extend(
                calls
                    .iter()
                    .map(|at| op("s", Kind::Resume, *at, ok("w/1", 1))),
            );
            ops.push(op(
                "s",
                Kind::Resume,
                calls[calls.len() - 1] + 100_000,
                failed(5),
            ));
            assert_eq!(not_found(&history(ops)).is_ok(), is_right, "{calls:?}");
        }
    }

    #[test]
    fn not_found_for_a_live_session_is_rejected_unless_its_worker_was_lost() {
        let open = op("s", Kind::Open, 0, ok("w/1", 1));
        let gone = op("s", Kind::Resume, 500, failed(5));
        let mut bad = history(vec![open.clone(), gone.clone()]);
        assert!(not_found(&bad).is_err());
        bad.lost = vec![LostWorker {
            worker: "w/1".to_owned(),
            from: 900,
            until: u64::MAX,
        }];
        assert!(not_found(&bad).is_err(), "the worker was lost later");
        bad.lost[0].from = 400;
        assert!(not_found(&bad).is_ok());
        let later = |op: &Op| Op {
            start: op.start + 1_000,
            end: op.end + 1_000,
            ..op.clone()
        };
        let mut late = history(vec![later(&open), later(&gone)]);
        late.lost.clone_from(&bad.lost);
        late.lost[0].until = 900;
        assert!(
            not_found(&late).is_err(),
            "it began when the worker was back"
        );
        let release = op("s", Kind::Release, 100, ok("", 0));
        assert!(not_found(&history(vec![open, release, gone])).is_ok());
    }
}
