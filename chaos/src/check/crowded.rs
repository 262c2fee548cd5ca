//! Checks that no worker gets more stateless calls than it has slots, except for aborted calls that it has not noticed yet
//! (C-ANY-1).

use super::{Verdict, reject};
use crate::history::{History, Op, Served};
use std::collections::BTreeSet;

/// Checks the peak number of concurrent calls at each worker. At least one worker must have been full.
pub fn crowded(history: &History, slots: u32) -> Verdict {
    let answered = history.ops.iter().filter(|op| op.ok());
    let answered: BTreeSet<&str> = answered.map(|op| &*op.session).collect();
    let mut wrong = Vec::new();
    let mut aborted = Vec::new();
    let mut seen = BTreeSet::new();
    let mut was_full = false;
    for Op { served, end, .. } in &history.ops {
        let Some(Served {
            worker, fullest, ..
        }) = served
        else {
            continue;
        };
        let Some((last, earlier)) = fullest.split_last().filter(|(last, _)| seen.insert(*last))
        else {
            continue;
        };
        // A call that arrives counts even if it was aborted.
        let live = earlier
            .iter()
            .filter(|id| answered.contains(&***id))
            .count() as u32
            + 1;
        let place = format!("{worker} with {last}, before {} ms", end / 1_000);
        was_full |= live == slots;
        if live > slots {
            wrong.push(format!("{live} calls on {slots} slots: {place}"));
        } else if fullest.len() as u32 > slots {
            aborted.push(place);
        }
    }
    reject(&wrong)?;
    if !was_full {
        return Err(format!("no worker has used its {slots} slots"));
    }
    Ok(format!(
        "no worker exceeded {slots} calls, except with an aborted one: {aborted:?}"
    ))
}

#[cfg(test)]
mod tests {
    use super::super::example::{failed, history, op, served};
    use super::*;
    use crate::history::Kind;

    #[test]
    fn crowded_worker_and_run_without_a_full_one_are_rejected() {
        let mut last = served("c", "w/1", (0, 5, 9), 3);
        last.served.as_mut().unwrap().fullest = ["a", "b", "c"].map(str::to_owned).into();
        let first = served("a", "w/1", (0, 1, 9), 1);
        let all = history(vec![
            first.clone(),
            served("b", "w/1", (0, 2, 9), 2),
            last.clone(),
        ]);
        assert!(crowded(&all, 2).is_err());
        assert!(crowded(&all, 3).is_ok());
        assert!(crowded(&all, 4).is_err());
        let aborted = history(vec![first, op("b", Kind::Open, 0, failed(14)), last]);
        assert!(crowded(&aborted, 2).is_ok());
        assert!(crowded(&aborted, 1).is_err());
        let mut late = aborted;
        late.ops[2].served.as_mut().unwrap().fullest.swap(1, 2);
        assert!(crowded(&late, 2).is_err());
    }
}
