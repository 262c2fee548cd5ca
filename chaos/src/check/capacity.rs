//! Checks that sidecars reclaim the credits of an unresponsive node, so that workers can use all their slots again (K-CRD-1).

use super::{Verdict, reject};
use crate::history::History;
use std::collections::BTreeMap;

/// Checks that each worker is full at some point in each outage, after the deadline for reclaiming credits, and again after
/// the last outage. The other nodes must have enough clients to fill all workers.
pub fn capacity(history: &History, slots: u32) -> Verdict {
    let outages = history.outages.iter();
    let during = outages
        .clone()
        .map(|outage| (outage.reclaimed_by(), outage.until));
    let after = outages.map(|outage| (outage.until, u64::MAX)).max();
    let spans: Vec<_> = during
        .filter(|(from, until)| from < until)
        .chain(after)
        .collect();
    let mut wrong = Vec::new();
    for (from, until) in &spans {
        let mut peaks = BTreeMap::new();
        for op in &history.ops {
            let Some(served) = &op.served else { continue };
            let peak = peaks.entry(served.name()).or_insert(0);
            if (*from..*until).contains(&op.end.saturating_sub(served.took)) {
                *peak = served.concurrent.max(*peak);
            }
        }
        let at = from / 1_000;
        let reduced = peaks.iter().filter(|(_, peak)| **peak < slots);
        wrong.extend(
            reduced
                .map(|(name, peak)| format!("{name} used {peak} of {slots} slots after {at} ms")),
        );
    }
    reject(&wrong)?;
    Ok(format!(
        "all workers were full in each of {} periods during and after outages",
        spans.len()
    ))
}

#[cfg(test)]
mod tests {
    use super::super::example::{history, served};
    use super::*;
    use crate::history::Outage;

    #[test]
    fn a_slot_that_stays_unused_during_or_after_an_outage_is_rejected() {
        const S: u64 = 1_000_000;
        let check = |peaks: [u32; 3]| {
            let calls = [0, 12 * S, 20 * S].into_iter().zip(peaks);
            let calls = calls.map(|(at, peak)| served("a", "w/1", (at, at, at + 1), peak));
            let mut history = history(calls.collect());
            history.outages.push(Outage {
                node: "b-1".to_owned(),
                from: S,
                until: 15 * S,
            });
            capacity(&history, 2)
        };
        assert!(check([1, 2, 2]).is_ok());
        assert!(check([2, 1, 2]).is_err());
        assert!(check([2, 2, 1]).is_err());
    }
}
