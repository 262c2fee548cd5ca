//! The problems of disks, and of the replicas that have failed (O-WRN-11).

use super::{ClusterView, Finding, Impact, Kind};
use pontoon_proto::admin as pb;

const REPAIR_DISK: &str = "free space on that disk or repair it, and keep the data directory";

impl ClusterView {
    /// The finding of a node that has lost its disk. It stands for the node's replicas, and for the quorums that they cost.
    pub(super) fn of_disk(&self, node: &pb::Node) -> Finding {
        let name = &node.name;
        let is_full = pontoon_proto::sentences::has_full_disk(node);
        let state = if is_full { "is full" } else { "has failed" };
        let cure = if self.has_copies(name) && !is_full {
            "repair that disk; if you replace it, restart the node with an empty data directory"
        } else {
            REPAIR_DISK
        };
        let is_outage = self.groups.iter().any(|group| {
            let has_failed_here = !group.failed.is_empty() && *name == self.cluster.answered_by;
            let is_lost =
                self.is_lost_to_disks(group) || has_failed_here && group.connected_at.is_empty();
            is_lost && group.name != "catalog"
        });
        let impact = if is_outage {
            Impact::DiskOutage
        } else {
            Impact::Disk
        };
        let what = format!("the disk of node {name} {state}");
        Finding {
            why: without_debug_output(&node.trouble),
            affects_calls: is_outage,
            impact: Some((impact, name.clone())),
            ..Finding::problem(Kind::Storage, name, what, cure)
        }
    }

    /// The finding of a replica that has failed, unless its node's disk has. `place` describes the node.
    pub(super) fn of_failed_replica(
        &self,
        group: &pb::Group,
        node: &str,
        place: &str,
        error: &str,
    ) -> Option<Finding> {
        let cure = if self.has_copies(node) {
            "see that node's log, and restart it; with an empty data directory if its disk has failed"
        } else {
            REPAIR_DISK
        };
        let what = format!("group {} has failed on {place}", group.name);
        let is_explained = self
            .nodes
            .iter()
            .any(|one| one.name == node && one.standing == "member" && has_lost_disk(one));
        (!is_explained).then(|| Finding {
            why: without_debug_output(error),
            ..Finding::problem(Kind::Storage, node, what, cure)
        })
    }

    /// Whether a group has no quorum, but would have one if the disks of its voters worked.
    pub(super) fn is_lost_to_disks(&self, group: &pb::Group) -> bool {
        let voters = || {
            self.nodes
                .iter()
                .filter(|node| node.reachable && group.voters.contains(&node.name))
        };
        let is_majority = |count: usize| 2 * count > group.voters.len();
        !group.connected
            && group.connected_at.is_empty()
            && is_majority(voters().count())
            && !is_majority(voters().filter(|node| !has_lost_disk(node)).count())
    }

    /// Whether every group has a quorum at another node.
    fn has_copies(&self, node: &str) -> bool {
        self.groups.iter().all(|group| {
            group.connected_at.iter().any(|other| other != node)
                || group.connected && node != self.cluster.answered_by
        })
    }
}

pub(super) fn has_lost_disk(node: &pb::Node) -> bool {
    node.reachable && node.has_lost_disk
}

/// Removes the parts of a chain of errors that are a library's type names, values or source lines. The node's log has them.
fn without_debug_output(error: &str) -> String {
    let mut depth = 0_usize;
    // A value in brackets may contain the separator.
    let is_plain = |part: &&str| {
        let was_inside = depth > 0;
        depth += part.matches(['{', '[']).count();
        depth = depth.saturating_sub(part.matches(['}', ']']).count());
        let has_value = part
            .match_indices('(')
            .any(|(at, _)| !part[..at].ends_with(' '));
        let is_debug =
            part.contains(['{', '[', '"']) || part.contains("::") || part.contains(".rs:");
        !(was_inside || has_value || is_debug || part.starts_with("when "))
    };
    let first_line = error.lines().next().unwrap_or_default();
    Vec::from_iter(first_line.split(": ").filter(is_plain)).join(": ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn o_wrn_11b_findings_have_no_debug_output() {
        for (error, shown) in [
            (
                "when Write Log(LogId { term: 3, index: 7 }): std::io::error::Error: No space left on device (os error 28)",
                "No space left on device (os error 28)",
            ),
            (
                "when Write Logs: the storage thread has stopped",
                "the storage thread has stopped",
            ),
            (
                r#"storage failed: Os { code: 5, kind: Other, message: "I/O" }"#,
                "storage failed",
            ),
        ] {
            assert_eq!(without_debug_output(error), shown);
        }
    }
}
