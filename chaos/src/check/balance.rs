//! Checks that after a run the slots in use match the sessions, all replicas agree on that, and all workers are ready.

use super::Verdict;
use crate::cluster::balance::Balance;

/// Checks the counts of all nodes after every client has released its sessions. At most `left` sessions may remain: those
/// whose clients never learned their ids.
pub fn balance(seen: &[Balance], workers: usize, left: usize) -> Verdict {
    let Some(first) = seen.first() else {
        return Err("no node was asked".to_owned());
    };
    if seen.iter().any(|other| other != first) {
        return Err(format!("the nodes disagree: {seen:?}"));
    }
    let Balance {
        ready,
        slots,
        bound,
        held,
        queued,
        ref examples,
    } = *first;
    // A cleanly closed session doesn't count as using its slot, because a waiting call may take that (C-RSM-6).
    let sessions = bound + held;
    if !(bound..=sessions).contains(&(slots as usize)) || queued != 0 {
        return Err(format!(
            "{slots} slots are in use for {bound} sessions with a client and {held} without, and {queued} more sessions wait"
        ));
    }
    if sessions > left {
        return Err(format!(
            "{sessions} sessions are left, {left} are allowed: {}",
            examples.join("; "),
        ));
    }
    if ready != workers {
        return Err(format!("{ready} of {workers} workers are ready"));
    }
    Ok(format!(
        "{slots} slots, {sessions} sessions, {ready} workers ready, on {} nodes",
        seen.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaked_slot_leaked_session_and_missing_worker_are_rejected() {
        let good = Balance {
            ready: 3,
            ..Balance::default()
        };
        assert!(balance(&[good.clone(), good.clone()], 3, 0).is_ok());
        assert!(balance(&[], 3, 0).is_err());
        assert!(balance(std::slice::from_ref(&good), 4, 0).is_err());
        let slot = Balance {
            slots: 1,
            ..good.clone()
        };
        assert!(balance(std::slice::from_ref(&slot), 3, 1).is_err());
        assert!(balance(&[good.clone(), slot.clone()], 3, 1).is_err());
        let session = Balance { bound: 1, ..slot };
        assert!(balance(std::slice::from_ref(&session), 3, 0).is_err());
        assert!(balance(&[session], 3, 1).is_ok());
        for (slots, bound, passes) in [(0, 0, true), (3, 0, true), (4, 0, false), (0, 1, false)] {
            let left = Balance {
                slots,
                bound,
                held: 3,
                ..good.clone()
            };
            assert_eq!(balance(&[left], 3, 4).is_ok(), passes);
        }
        let queued = Balance { queued: 1, ..good };
        assert!(balance(&[queued], 3, 0).is_err());
    }
}
