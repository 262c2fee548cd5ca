//! Chooses the advice in the admin API's error messages while the catalog has no leader: retry, or recover the catalog.

use super::{Context, view};
use pontoon_raft::catalog::command::Node;
use std::sync::Arc;
use std::time::Duration;

/// After this long without a quorum, the catalog's voters may be lost rather than restarting.
const LOST_AFTER: Duration = Duration::from_secs(60);

impl Context {
    /// The advice that ends a "no leader" error message.
    pub(super) fn advice(&self) -> String {
        let group = self.cluster.catalog();
        let catalog = self.catalog();
        let has_quorum = |node: &&Arc<Node>| {
            self.peers
                .state(node.at.node)
                .is_some_and(|state| state.connected_groups.contains(&0))
        };
        if let Some(node) = catalog
            .members()
            .find(has_quorum)
            .filter(|_| group.silence() >= LOST_AFTER)
        {
            return format!(
                "this node can't reach its leader, but {} can: use that node, and see `pontoon cluster health`",
                node.name
            );
        }
        let own = self.peers.at().node;
        let voters = group.status().voters;
        let silent = voters.iter().copied();
        let silent = silent.filter(|node| *node != own && self.peers.rtt(*node).is_none());
        let silent: Vec<String> = silent.map(|node| view::node_name(&catalog, node)).collect();
        advice(group.silence(), voters.len(), &silent)
    }
}

/// `silence` is the time since the last contact with a quorum. `silent` names the unresponsive voters.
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
    fn recovery_is_advised_after_a_minute_without_a_quorum() {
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
