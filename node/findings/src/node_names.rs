//! Resolves the names of nodes. A removed node stays in the list, and a new one may have taken its name.

use pontoon_proto::admin as pb;
use std::collections::BTreeMap;

/// One node for each name, in the same order: the member, or else the last one that was removed.
pub fn current(mut nodes: Vec<pb::Node>) -> Vec<pb::Node> {
    let rank = |node: &pb::Node| (node.standing != "removed", node.id);
    let mut best = BTreeMap::new();
    for node in &nodes {
        let known = best.entry(node.name.clone()).or_default();
        *known = rank(node).max(*known);
    }
    nodes.retain(|node| best[&node.name] == rank(node));
    nodes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_means_its_member_or_else_its_last_removed_node() {
        let all = [
            ("a", "removed"),
            ("b", "removed"),
            ("a", "dead"),
            ("b", "removed"),
            ("c", "member"),
        ];
        let nodes = all.iter().zip(1..).map(|((name, standing), id)| pb::Node {
            name: (*name).to_owned(),
            standing: (*standing).to_owned(),
            id,
            ..Default::default()
        });
        let ids = Vec::from_iter(current(nodes.collect()).iter().map(|node| node.id));
        assert_eq!(ids, [3, 4, 5]);
    }
}
