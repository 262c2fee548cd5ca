//! Finds the problems of a cluster and their remedies, for `pontoon cluster health` and the console.

use pontoon_proto::admin as pb;
use serde::Serialize;

/// The number of nodes that a worker's sidecar should be attached to, if that many are reachable.
const ATTACHED: usize = 2;

/// The smallest number of voters that can tolerate a failure.
const TOLERANT_VOTERS_MIN: usize = 3;

const CHECK_NETWORK: &str = "check the network and the firewalls between the nodes";

/// One problem of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The affected component, and its problem.
    pub what: String,
    /// The remedy, with commands in backticks. Problems with the same remedy can be grouped.
    pub cure: String,
    /// The cause that is specific to this component. Empty if unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub why: String,
    /// Whether calls wait or fail because of it.
    #[serde(skip)]
    pub affects_calls: bool,
}

impl Problem {
    fn new(what: String, cure: impl Into<String>) -> Self {
        Self {
            what,
            cure: cure.into(),
            why: String::new(),
            affects_calls: false,
        }
    }

    /// The problems and the warnings that the nodes report.
    pub fn of_cluster(cluster: &pb::Cluster) -> [Vec<Self>; 2] {
        [true, false].map(|is_problem| {
            let warnings = cluster
                .warnings
                .iter()
                .filter(|one| one.is_problem == is_problem);
            let convert = |one: &pb::Warning| {
                Self::new(one.what.clone(), &one.cure)
                    .affecting_calls(one.affects_calls || is_problem)
            };
            warnings.map(convert).collect()
        })
    }

    fn affecting_calls(self, affects_calls: bool) -> Self {
        Self {
            affects_calls,
            ..self
        }
    }
}

/// One node's view of the cluster.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// All nodes.
    pub nodes: Vec<pb::Node>,
    /// All groups.
    pub groups: Vec<pb::Group>,
    /// All workers.
    pub workers: Vec<pb::Worker>,
}

impl Seen {
    /// Lists the current problems. With `without`, lists those that would exist if that node stopped.
    pub fn problems(&self, without: Option<&str>) -> Vec<Problem> {
        // Stopping a node that is already down costs no fault tolerance, so only quorums are checked then.
        let broken = |node: &pb::Node| !node.reachable || node.standing == "dead";
        let goes = |node: &pb::Node| Some(node.name.as_str()) == without;
        let leaving = self.nodes.iter().find(|node| goes(node));
        let is_broken = leaving.is_some_and(broken);
        let others = || self.nodes.iter().filter(|node| !goes(node));
        let mut problems: Vec<Problem> = others().filter_map(of_node).collect();
        let groups = self.groups.iter();
        problems.extend(groups.filter_map(|group| of_group(group, is_broken)));
        problems.extend(
            self.groups
                .iter()
                .flat_map(|group| of_replicas(group, without)),
        );
        problems.extend(
            self.groups
                .iter()
                .filter_map(|group| self.of_removed_voters(group)),
        );
        for node in others().filter(|node| !broken(node)) {
            // A node that the queried one can't reach either has a problem of its own.
            let responding = others().filter(|other| !broken(other));
            let unreachable = responding.filter(|other| node.cannot_reach.contains(&other.name));
            problems.extend(unreachable.map(|other| {
                Problem::new(
                    format!("node {} can't reach {}", node.name, other.name),
                    CHECK_NETWORK,
                )
            }));
        }
        // A cluster's only node is exempt, or it could never be stopped.
        let is_member = |node: &pb::Node| node.standing == "member" && node.reachable;
        if let Some(leaving) = leaving
            && !is_broken
            && others().any(is_member)
        {
            let groups = self.groups.iter();
            problems.extend(groups.filter_map(|group| of_last_vote(group, &leaving.name)));
            problems.extend(of_last_server(leaving, others()));
        }
        let reachable = self.nodes.iter().filter(|node| node.reachable).count();
        let wanted = reachable.min(ATTACHED);
        problems.extend(self.workers.iter().filter_map(|worker| {
            let attached = worker.attached_at.len();
            let short = is_ready(worker) && attached < wanted;
            short.then(|| {
                Problem::new(
                    format!(
                        "worker {} is attached to {attached} of {wanted} nodes",
                        worker.id
                    ),
                    "its sidecar is trying to attach to another node; check the sidecar's log",
                )
            })
        }));
        problems
    }

    /// Reports that a group needs removed nodes for its quorum, because their votes have not moved yet.
    fn of_removed_voters(&self, group: &pb::Group) -> Option<Problem> {
        let is_removed = |name: &&str| {
            let mut named = self
                .nodes
                .iter()
                .filter(|node| node.name == **name)
                .peekable();
            named.peek().is_some() && named.all(|node| node.standing == "removed")
        };
        let removed = Vec::from_iter(group.voters.iter().map(String::as_str).filter(is_removed));
        (group.connected && !removed.is_empty() && 2 * removed.len() >= group.voters.len()).then(
            || {
                Problem::new(
                    format!(
                        "group {} still needs the removed {} for its quorum",
                        group.name,
                        removed.join(" and ")
                    ),
                    "don't stop a removed node: it exits by itself once its votes have moved",
                )
            },
        )
    }
}

fn of_node(node: &pb::Node) -> Option<Problem> {
    let name = &node.name;
    match node.standing.as_str() {
        "dead" => Some(Problem::new(
            format!("node {name} is dead"),
            format!("start it, or remove it with `pontoon node remove {name}`"),
        )),
        "member" if !node.reachable => Some(Problem {
            why: node.trouble.clone(),
            ..Problem::new(
                format!("node {name} is not reachable"),
                "start it, or check the network between the nodes",
            )
        }),
        "member" if !node.trouble.is_empty() => Some(Problem::new(
            format!("node {name} reports an error"),
            format!("{}; check its log", node.trouble),
        )),
        // DNS and load balancers send no clients to it.
        "member" if node.stage == "serving" && !node.ready => Some(Problem::new(
            format!("node {name} is not ready"),
            format!(
                "`curl {}/readyz` shows the cause; a node needs a few seconds after it starts",
                node.ops
            ),
        )),
        _ => None,
    }
}

fn of_group(group: &pb::Group, is_broken: bool) -> Option<Problem> {
    let name = &group.name;
    if !group.failed.is_empty() {
        return Some(Problem::new(
            format!("group {name} has failed on this node: {}", group.failed),
            "restart the queried node, with an empty data directory if its disk has failed",
        ));
    }
    if !group.connected && !group.connected_at.is_empty() {
        return Some(cut_off("the queried node", group));
    }
    if !group.connected {
        let recover = match name.as_str() {
            "catalog" => "pontoon node recover-catalog".to_owned(),
            region => format!("pontoon region recover {region}"),
        };
        return Some(
            Problem::new(
                format!("group {name} has no quorum"),
                format!(
                    "start its nodes ({}); if most are permanently lost, see `{recover} --help`",
                    group.voters.join(", ")
                ),
            )
            .affecting_calls(true),
        );
    }
    if group.leader.is_empty() {
        return Some(Problem::new(
            format!("group {name} has no leader"),
            "an election takes about a second; check again",
        ));
    }
    let is_tolerant =
        is_broken || group.voters.len() < TOLERANT_VOTERS_MIN || group.failure_tolerance >= 1;
    (!is_tolerant).then(|| {
        Problem::new(
            format!("group {name} has no fault tolerance left"),
            "start the missing nodes, or add one; a new node needs a few seconds to become a voter",
        )
    })
}

/// The problems of a group at the other nodes, except for one that is about to stop.
fn of_replicas<'a>(
    group: &'a pb::Group,
    without: Option<&'a str>,
) -> impl Iterator<Item = Problem> + 'a {
    let has_quorum = group.connected || !group.connected_at.is_empty();
    let replicas = group
        .disconnected_at
        .iter()
        .filter(move |(node, _)| Some(node.as_str()) != without);
    replicas.filter_map(move |(node, error)| {
        if error.is_empty() {
            return has_quorum.then(|| cut_off(&format!("node {node}"), group));
        }
        Some(Problem::new(
            format!("group {} has failed on node {node}: {error}", group.name),
            "restart that node, with an empty data directory if its disk has failed",
        ))
    })
}

/// Reports a node that has no quorum in a group, although others have one.
fn cut_off(node: &str, group: &pb::Group) -> Problem {
    let what = format!(
        "{node} can't reach the leader of group {}, which has a quorum",
        group.name
    );
    Problem::new(what, CHECK_NETWORK).affecting_calls(true)
}

/// Reports a group that is too small to keep its quorum once this node stops.
fn of_last_vote(group: &pb::Group, goes: &str) -> Option<Problem> {
    let votes = group.connected && group.voters.iter().any(|voter| voter == goes);
    (votes && group.voters.len() < TOLERANT_VOTERS_MIN).then(|| {
        Problem::new(
            format!("group {} would lose its quorum without {goes}", group.name),
            format!(
                "only {} can vote in it: add a node, or make it tolerate a region failure (`pontoon region survive --help`)",
                group.voters.join(", ")
            ),
        )
    })
}

/// Reports that no node would accept clients, because the others are drained.
fn of_last_server<'a>(
    goes: &pb::Node,
    mut others: impl Iterator<Item = &'a pb::Node> + Clone,
) -> Option<Problem> {
    let mut drained = others.clone().filter(|node| is_drained(node));
    let drained = drained.next().filter(|_| goes.ready)?;
    (!others.any(|node| node.ready)).then(|| {
        Problem::new(
            "no other node accepts clients".to_owned(),
            format!(
                "`pontoon node undrain {}` returns one to service",
                drained.name
            ),
        )
    })
}

/// Whether a worker takes new calls.
pub fn is_ready(worker: &pb::Worker) -> bool {
    matches!(&*worker.state, "ready" | "spare")
}

/// Whether a node is draining or drained.
pub(super) fn is_drained(node: &pb::Node) -> bool {
    node.standing == "member" && node.stage.starts_with("drain")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(name: &str, reachable: bool, standing: &str) -> pb::Node {
        pb::Node {
            name: name.to_owned(),
            reachable,
            standing: standing.to_owned(),
            ..pb::Node::default()
        }
    }

    fn group(voters: usize, failure_tolerance: i32) -> pb::Group {
        pb::Group {
            name: "us-east".to_owned(),
            leader: "a".to_owned(),
            connected: failure_tolerance >= 0,
            voters: vec!["a".to_owned(); voters],
            failure_tolerance,
            ..pb::Group::default()
        }
    }

    #[test]
    fn a_node_error_is_reported_with_its_cause() {
        let mut node = node("a", true, "member");
        node.trouble = "its certificate expired on 2026-12-20".to_owned();
        let problem = of_node(&node).unwrap();
        assert_eq!(problem.what, "node a reports an error");
        assert!(
            problem
                .cure
                .starts_with("its certificate expired on 2026-12-20")
        );
    }

    #[test]
    fn unreachable_nodes_share_one_remedy() {
        let problems = ["refused", "timed out", ""].map(|why| {
            let mut node = node("a", false, "member");
            node.trouble = why.to_owned();
            of_node(&node).unwrap()
        });
        assert_eq!(problems[0].why, "refused");
        assert!(problems.iter().all(|one| one.cure == problems[0].cure));
    }

    fn whats(seen: &Seen, without: Option<&str>) -> Vec<String> {
        let problems = seen.problems(without).into_iter();
        problems.map(|problem| problem.what).collect()
    }

    #[test]
    fn fault_tolerance_is_required_only_from_three_voters() {
        let mut seen = Seen {
            nodes: vec![node("a", true, "member"), node("b", true, "removed")],
            groups: vec![group(3, 1), group(1, 0)],
            ..Seen::default()
        };
        assert_eq!(whats(&seen, None), [""; 0]);
        seen.groups.push(group(3, 0));
        assert_eq!(
            whats(&seen, None),
            ["group us-east has no fault tolerance left"]
        );
        seen.groups = vec![group(3, -1)];
        assert_eq!(whats(&seen, None), ["group us-east has no quorum"]);
    }

    #[test]
    fn o_wrn_2_a_node_without_contact_is_not_a_group_without_quorum() {
        let mut seen = Seen {
            nodes: vec![
                node("a", true, "member"),
                node("b", true, "member"),
                node("c", true, "member"),
            ],
            groups: vec![group(3, -1)],
            ..Seen::default()
        };
        seen.groups[0]
            .disconnected_at
            .insert("b".to_owned(), String::new());
        assert_eq!(whats(&seen, None), ["group us-east has no quorum"]);

        seen.groups[0].connected_at.push("c".to_owned());
        seen.nodes[1].cannot_reach.push("c".to_owned());
        let expected = [
            "the queried node can't reach the leader of group us-east, which has a quorum",
            "node b can't reach the leader of group us-east, which has a quorum",
            "node b can't reach c",
        ];
        assert_eq!(whats(&seen, None), expected);
        assert!(
            seen.problems(None)
                .iter()
                .all(|problem| !problem.cure.contains("recover"))
        );
        assert_eq!(whats(&seen, Some("b"))[..1], expected[..1]);
    }

    #[test]
    fn a_failed_node_can_be_stopped_if_the_others_are_healthy() {
        let mut seen = Seen {
            nodes: vec![node("a", true, "member"), node("b", false, "member")],
            groups: vec![group(3, 0)],
            ..Seen::default()
        };
        assert_eq!(whats(&seen, Some("b")), [""; 0]);
        let both = [
            "node b is not reachable",
            "group us-east has no fault tolerance left",
        ];
        assert_eq!(whats(&seen, Some("a")), both);
        seen.nodes[1].standing = "dead".to_owned();
        assert_eq!(whats(&seen, None)[0], "node b is dead");
        seen.nodes[0].stage = "serving".to_owned();
        assert_eq!(whats(&seen, None)[0], "node a is not ready");
        seen.nodes[0].ready = true;
        assert_eq!(whats(&seen, None)[0], "node b is dead");
    }

    #[test]
    fn the_last_serving_or_voting_node_cannot_be_stopped() {
        let serves = |name: &str, stage: &str| pb::Node {
            stage: stage.to_owned(),
            ready: stage == "serving",
            ..node(name, true, "member")
        };
        let mut seen = Seen {
            nodes: vec![serves("a", "serving"), serves("b", "drained")],
            ..Seen::default()
        };
        assert_eq!(whats(&seen, None), [""; 0]);
        assert_eq!(whats(&seen, Some("b")), [""; 0]);
        assert_eq!(whats(&seen, Some("a")), ["no other node accepts clients"]);
        seen.nodes[1] = serves("b", "serving");
        assert_eq!(whats(&seen, Some("a")), [""; 0]);
        seen.groups = vec![group(1, 0)];
        assert_eq!(whats(&seen, Some("b")), [""; 0]);
        assert_eq!(
            whats(&seen, Some("a")),
            ["group us-east would lose its quorum without a"]
        );
        // A single node is exempt.
        seen.nodes.truncate(1);
        assert_eq!(whats(&seen, Some("a")), [""; 0]);
    }

    #[test]
    fn a_ready_worker_needs_two_nodes_if_two_are_reachable() {
        let worker = pb::Worker {
            id: "w".to_owned(),
            state: "ready".to_owned(),
            attached_at: vec!["a".to_owned()],
            ..pb::Worker::default()
        };
        let mut seen = Seen {
            nodes: vec![node("a", true, "member")],
            workers: vec![worker],
            ..Seen::default()
        };
        assert_eq!(whats(&seen, None), [""; 0]);
        seen.nodes.push(node("b", true, "member"));
        assert_eq!(whats(&seen, None), ["worker w is attached to 1 of 2 nodes"]);
    }
}
