//! What operators are told to do while the catalog has no leader.

use super::{Context, view};
use std::time::Duration;

/// How long the catalog may be without a quorum before its voters may be lost, and not just being started again.
const LOST_AFTER: Duration = Duration::from_secs(60);

impl Context {
    /// The end of a sentence that says that there is no leader.
    pub(super) fn advice(&self) -> String {
        let group = self.cluster.catalog();
        let (catalog, own) = (self.catalog(), self.peers.at().node);
        let voters = group.status().voters;
        let silent = voters.iter().copied();
        let silent = silent.filter(|node| *node != own && self.peers.rtt(*node).is_none());
        let silent: Vec<String> = silent.map(|node| view::node_name(&catalog, node)).collect();
        advice(group.silence(), voters.len(), &silent)
    }
}

/// `silence` is since the last word of a quorum, `silent` are those of the voters that don't answer.
fn advice(silence: Duration, voters: usize, silent: &[String]) -> String {
    if silence < LOST_AFTER || 2 * silent.len() < voters {
        return "retry, or see `pontoon group show catalog`".to_owned();
    }
    format!(
        "it has had no quorum for a minute, because these of its {voters} voters are not \
         responding: {}. Start them. If they are permanently lost, stop one of the remaining \
         nodes, and recover the catalog from it: see `pontoon node recover-catalog --help`",
        silent.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_recovery_is_named_once_most_voters_have_been_silent_for_a_minute() {
        let silent = ["b-1", "c-1"].map(str::to_owned);
        let names_it = |silence, silent| {
            let advice = advice(Duration::from_secs(silence), 3, silent);
            advice.contains("b-1, c-1") && advice.contains("recover-catalog")
        };
        assert!(names_it(60, &silent[..]));
        assert!(!names_it(59, &silent[..]));
        assert!(!names_it(600, &silent[..1]));
    }
}
