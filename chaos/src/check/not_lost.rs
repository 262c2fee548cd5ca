//! Checks that no acknowledged session is lost: its client can resume it until it releases it.

use super::{Verdict, reject};
use crate::history::{History, Kind};

/// Checks the last response in each acknowledged session.
pub fn not_lost(history: &History) -> Verdict {
    let mut wrong = Vec::new();
    let mut kept = 0;
    let mut excused = 0;
    let mut expired = 0;
    for (session, ops) in history.sessions() {
        let acknowledged = ops.iter().any(|op| op.kind == Kind::Open && op.ok());
        let Some(last) = ops.iter().rfind(|op| op.kind != Kind::Release) else {
            continue;
        };
        if !acknowledged {
            continue;
        }
        if last.ok() {
            kept += 1;
        } else if last.not_found() && history.may_be_expired(&ops, last) {
            expired += 1;
        } else if history.is_worker_lost(&ops, last.end) {
            excused += 1;
        } else {
            wrong.push(format!(
                "{session}: the last outcome is {:?} at {} us",
                last.outcome, last.end
            ));
        }
    }
    reject(&wrong)?;
    Ok(format!(
        "{kept} acknowledged sessions answered to the last, {excused} ended with their workers, {expired} with their \
         windows"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;

    #[test]
    fn session_that_never_responds_again_is_rejected() {
        let open = op("s", Kind::Open, 0, ok("w/1", 1));
        let lost = op("s", Kind::Resume, 20, failed(14));
        assert!(not_lost(&history(vec![open.clone(), lost.clone()])).is_err());
        let back = op("s", Kind::Resume, 40, ok("w/1", 2));
        assert!(not_lost(&history(vec![open.clone(), lost, back])).is_ok());
        for (away, kept) in [(900_000, false), (1_100_000, true)] {
            let gone = op("s", Kind::Resume, away, failed(5));
            let verdict = not_lost(&history(vec![open.clone(), gone]));
            assert_eq!(verdict.is_ok(), kept, "{verdict:?}");
        }
    }
}
