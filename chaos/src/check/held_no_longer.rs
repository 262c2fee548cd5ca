//! Checks that a session without a client is not kept too long. After its reconnect window it must end as soon as a call needs
//! its slot, and otherwise 10 minutes later (C-RSM-6).

use super::{Verdict, reject};
use crate::history::{History, Kind, Op};

/// How long after its deadline a session may end, in microseconds. The node of the last call may have died, which takes 5 s
/// to detect; expiry waits 5 s for an `Enter` in flight; and groups may have had no leader.
const LATE: u64 = 20_000_000;

/// How long a session outlasts its window if no call needs its slot, in microseconds.
const KEPT: u64 = 600_000_000;

/// An open that takes this long has waited for a slot, in microseconds.
const WAITED: u64 = 5_000_000;

/// Checks that no session responds long after its deadline, and that at least `expired` sessions ended after their window. If
/// `expired` is not 0, slots are scarce, and no call may wait for the slot of an overdue session.
pub fn held_no_longer(history: &History, expired: usize) -> Verdict {
    let has_waited = |op: &&Op| expired > 0 && op.kind == Kind::Open && op.end - op.start >= WAITED;
    let waited: Vec<&Op> = history.ops.iter().filter(has_waited).collect();
    let mut wrong = Vec::new();
    let mut ended = 0;
    for (session, ops) in history.sessions() {
        let mut left = None;
        for op in &ops {
            let due = left.unwrap_or(op.start) + history.window;
            left = left.max(Some(op.end));
            let has_expired = op.not_found() && op.start > due;
            ended += usize::from(has_expired && !history.is_worker_lost(&ops, op.end));
            if !op.ok() || op.kind == Kind::Release {
                continue;
            }
            let needs_slot =
                |open: &&&Op| due + LATE < open.start && open.start + WAITED < op.start;
            if let Some(open) = waited.iter().find(needs_slot) {
                wrong.push(format!(
                    "{session} kept its slot after its window, although a call waited from {} us on",
                    open.start
                ));
            } else if op.start > due + KEPT + LATE {
                wrong.push(format!(
                    "{session} responded {} us after its window",
                    op.start - due
                ));
            }
        }
    }
    reject(&wrong)?;
    let figures = format!("{ended} sessions ended after their window");
    if ended < expired {
        return Err(format!("{figures}, at least {expired} were expected"));
    }
    Ok(figures)
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, ok, op};
    use super::*;

    /// A time long after the window of a session that was last used at 0.
    const OVERDUE: u64 = 1_000_000 + LATE + 20;

    fn session(id: &str, resumed: u64, is_found: bool) -> Vec<Op> {
        let outcome = if is_found { ok("w/1", 2) } else { failed(5) };
        vec![
            op(id, Kind::Open, 0, ok("w/1", 1)),
            op(id, Kind::Resume, resumed, outcome),
        ]
    }

    #[test]
    fn session_may_outlast_its_window_by_ten_minutes() {
        let check = |resumed| held_no_longer(&history(session("s", resumed, true)), 0);
        assert!(check(OVERDUE + KEPT - 20).is_ok());
        assert!(check(OVERDUE + KEPT).is_err());
    }

    #[test]
    fn run_without_an_expected_expiry_is_rejected() {
        let check =
            |resumed, is_found| held_no_longer(&history(session("s", resumed, is_found)), 1);
        assert!(check(OVERDUE, false).is_ok());
        assert!(check(OVERDUE, true).is_err());
        assert!(check(500, false).is_err());
    }

    #[test]
    fn overdue_session_must_yield_to_a_waiting_call() {
        for (wait, passes) in [(10, true), (WAITED, false)] {
            let open = Op {
                end: OVERDUE + wait,
                ..op("", Kind::Open, OVERDUE, failed(4))
            };
            let ops = [
                session("s", OVERDUE + 2 * WAITED, true),
                session("t", OVERDUE, false),
                vec![open],
            ];
            assert_eq!(held_no_longer(&history(ops.concat()), 1).is_ok(), passes);
        }
    }
}
