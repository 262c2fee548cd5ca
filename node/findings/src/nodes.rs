//! The problems of nodes, of the links between them, and of their groups.

use super::disks::has_lost_disk;
use super::{ClusterView, Finding, Impact, Kind, is_drained, is_ready};
use pontoon_proto::admin as pb;

/// The number of nodes that a worker's sidecar should be attached to, if that many are reachable.
const ATTACHED: usize = 2;

/// The smallest number of voters that can tolerate a failure.
const TOLERANT_VOTERS_MIN: usize = 3;

const CHECK_NETWORK: &str = "check the network and the firewalls between the nodes";

impl ClusterView {
    /// `reported` has the detours and the distant pairs.
    pub(super) fn problems(&self, without: Option<&str>, reported: &[Finding]) -> Vec<Finding> {
        // Stopping a node that is already down costs no fault tolerance, so only quorums are checked then.
        let broken = |node: &pb::Node| !node.reachable || node.standing == "dead";
        let goes = |node: &pb::Node| Some(node.name.as_str()) == without;
        let leaving = self.nodes.iter().find(|node| goes(node));
        let is_broken = leaving.is_some_and(|node| broken(node) || has_lost_disk(node));
        let others = || self.nodes.iter().filter(|node| !goes(node));
        let mut reachable = self.nodes.iter().filter(|node| node.reachable);
        let is_none_ready = reachable.all(|node| node.stage == "serving" && !node.ready);
        let mut problems = Vec::from_iter(others().filter_map(|node| {
            if node.standing == "member" && has_lost_disk(node) {
                return Some(self.of_disk(node));
            }
            let impact =
                (is_none_ready && node.reachable).then(|| (Impact::NoReadyNode, node.name.clone()));
            Some(Finding {
                impact,
                ..of_node(node)?
            })
        }));
        // A node without any quorum can't know whether the nodes that it doesn't reach have one.
        let is_isolated = self.groups.iter().all(|group| !group.connected)
            && self
                .nodes
                .iter()
                .any(|node| node.standing == "member" && !node.reachable);
        let no_quorum = if is_isolated {
            Impact::Isolated
        } else {
            Impact::NoQuorum
        };
        problems.extend(
            self.groups
                .iter()
                // The disk of a node that is about to stop has no finding that could stand for the quorum.
                .filter(|group| is_broken || !self.is_lost_to_disks(group))
                .filter_map(|group| of_group(group, &self.nodes, is_broken, no_quorum)),
        );
        problems.extend(
            self.groups
                .iter()
                .flat_map(|group| self.of_replicas(group, without)),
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
                Finding::problem(
                    Kind::Link,
                    &format!("{}/{}", node.name, other.name),
                    format!("node {} can't reach {}", node.name, other.name),
                    CHECK_NETWORK,
                )
            }));
        }
        if let Some(leaving) = leaving.filter(|node| !broken(node)) {
            let rest = Vec::from_iter(others().filter(|node| !broken(node)));
            problems.extend(of_last_path(&leaving.name, &rest, reported));
            problems.extend(of_closed_ports(&leaving.name, &rest, reported));
            let groups = self.groups.iter();
            problems.extend(
                groups.filter_map(|group| of_distant_quorum(group, &leaving.name, &rest, reported)),
            );
        }
        // A cluster's only node is exempt, or it could never be stopped.
        let is_member = |node: &pb::Node| node.standing == "member" && node.reachable;
        if let Some(leaving) = leaving
            && !broken(leaving)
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
                Finding::problem(
                    Kind::Attachment,
                    &worker.id,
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

    /// The problems of a group's replicas, except at another node that is about to stop.
    fn of_replicas(&self, group: &pb::Group, without: Option<&str>) -> Vec<Finding> {
        let failed = |node: &str, place: &str, error: &str| {
            let has_quorum = group.connected || !group.connected_at.is_empty();
            Some(Finding {
                impact: on_sessions(Impact::NoQuorum, group).filter(|_| !has_quorum),
                ..self.of_failed_replica(group, node, place, error)?
            })
        };
        let own = Some(&group.failed).filter(|error| !error.is_empty());
        let mut problems = Vec::from_iter(
            own.and_then(|error| failed(&self.cluster.answered_by, "this node", error)),
        );
        for (node, error) in group
            .disconnected_at
            .iter()
            .filter(|(node, _)| Some(node.as_str()) != without)
        {
            let place = format!("node {node}");
            if !error.is_empty() {
                problems.extend(failed(node, &place, error));
            } else if group.connected || !group.connected_at.is_empty() {
                let has_clients = !self
                    .nodes
                    .iter()
                    .any(|one| one.name == *node && is_drained(one));
                problems.push(cut_off(&place, group, has_clients));
            }
        }
        problems
    }

    /// Reports that a group needs removed nodes for its quorum, because their votes have not moved yet.
    fn of_removed_voters(&self, group: &pb::Group) -> Option<Finding> {
        let is_removed = |name: &&str| {
            let mut nodes = self.nodes.iter();
            nodes.any(|node| node.name == **name && node.standing == "removed")
        };
        let removed = Vec::from_iter(group.voters.iter().map(String::as_str).filter(is_removed));
        (group.connected && !removed.is_empty() && 2 * removed.len() >= group.voters.len()).then(
            || {
                Finding::problem(
                    Kind::Tolerance,
                    &group.name,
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

fn of_node(node: &pb::Node) -> Option<Finding> {
    let name = &node.name;
    match node.standing.as_str() {
        "dead" => Some(Finding::problem(
            Kind::Node,
            name,
            format!("node {name} is dead"),
            format!("start it, or remove it with `pontoon node remove {name}`"),
        )),
        "member" if !node.reachable => Some(Finding {
            why: node.trouble.clone(),
            ..Finding::problem(
                Kind::Node,
                name,
                format!("node {name} is not reachable"),
                "start it, or check the network between the nodes",
            )
        }),
        "member" if !node.trouble.is_empty() => Some(Finding::problem(
            Kind::Node,
            name,
            format!("node {name} reports an error"),
            format!("{}; check its log", node.trouble),
        )),
        // DNS and load balancers send no clients to it.
        "member" if node.stage == "serving" && !node.ready => Some(Finding::problem(
            Kind::Node,
            name,
            format!("node {name} is not ready"),
            format!(
                "`curl {}/readyz` shows the cause; a node needs a few seconds after it starts",
                node.ops
            ),
        )),
        _ => None,
    }
}

fn of_group(
    group: &pb::Group,
    nodes: &[pb::Node],
    is_broken: bool,
    no_quorum: Impact,
) -> Option<Finding> {
    let name = &group.name;
    if !group.failed.is_empty() {
        return None;
    }
    if !group.connected && !group.connected_at.is_empty() {
        return Some(cut_off("the queried node", group, true));
    }
    if !group.connected {
        let what = format!("group {name} has no quorum");
        let cure = cure_without_quorum(group, nodes);
        return Some(Finding {
            affects_calls: true,
            impact: on_sessions(no_quorum, group),
            ..Finding::problem(Kind::Quorum, name, what, cure)
        });
    }
    if group.leader.is_empty() {
        return Some(Finding::problem(
            Kind::Tolerance,
            name,
            format!("group {name} has no leader"),
            "an election takes about a second; check again",
        ));
    }
    // A group has too few voters for a moment while it grows, or while one is replaced.
    let voters = group.voters.len();
    let needs_tolerance = voters.max(group.desired_voter_count as usize) >= TOLERANT_VOTERS_MIN;
    let is_tolerant = is_broken || !needs_tolerance || group.failure_tolerance >= 1;
    let cure = if voters < TOLERANT_VOTERS_MIN {
        "start any missing nodes, and check again; if a running node gets no vote within a minute, check its log and the leader's"
    } else {
        "start the missing nodes, or add one; a new node needs a few seconds to become a voter"
    };
    (!is_tolerant).then(|| {
        Finding::problem(
            Kind::Tolerance,
            name,
            format!("group {name} has no fault tolerance left"),
            cure,
        )
    })
}

/// A voter that has lost its log responds, but can't vote. A replica without a log knows no voters.
fn cure_without_quorum(group: &pb::Group, nodes: &[pb::Node]) -> String {
    let recover = match group.name.as_str() {
        "catalog" => "pontoon node recover-catalog".to_owned(),
        region => format!("pontoon region recover {region}"),
    };
    let responds = |name: &String| {
        nodes
            .iter()
            .any(|node| node.name == *name && node.reachable)
    };
    if group.voters.iter().all(responds) {
        format!(
            "check that all nodes run and reach each other; if most voters have lost their logs, see `{recover} --help`"
        )
    } else {
        let voters = group.voters.join(", ");
        format!("start its nodes ({voters}); if most are permanently lost, see `{recover} --help`")
    }
}

/// Reports the nodes of the `rest` that have a detour between them, and no intermediate among the rest.
fn of_last_path(goes: &str, rest: &[&pb::Node], reported: &[Finding]) -> Vec<Finding> {
    let detours = reported.iter().filter(|one| one.kind == Kind::Detour);
    let detours = Vec::from_iter(detours.filter_map(|one| one.subject.split_once('/')));
    let remains = |name: &str| rest.iter().any(|node| node.name == name);
    let is_direct = |via: &pb::Node, to: &str| {
        via.name != to
            && !via.cannot_reach.iter().any(|name| name == to)
            && !detours.contains(&(&via.name, to))
            && !detours.contains(&(to, &via.name))
    };
    let cut = detours.iter().filter(|(from, to)| {
        remains(from)
            && remains(to)
            && !rest
                .iter()
                .any(|via| is_direct(via, from) && is_direct(via, to))
    });
    cut.map(|(from, to)| {
        Finding::problem(
            Kind::Link,
            &format!("{from}/{to}"),
            format!("node {from} would not reach {to} without {goes}"),
            CHECK_NETWORK,
        )
    })
    .collect()
}

/// Reports that each leader among the `rest` would need a voter that is too far away from it.
fn of_distant_quorum(
    group: &pb::Group,
    goes: &str,
    rest: &[&pb::Node],
    reported: &[Finding],
) -> Option<Finding> {
    let pairs = reported.iter().filter(|one| one.kind == Kind::Distance);
    let pairs = Vec::from_iter(pairs.filter_map(|one| one.subject.split_once('/')));
    let names = rest.iter().map(|node| node.name.as_str());
    let voters =
        Vec::from_iter(names.filter(|name| group.voters.iter().any(|voter| voter == name)));
    let can_lead = |leader: &&str| {
        let is_near = |voter: &&&str| {
            !pairs.contains(&(*leader, **voter)) && !pairs.contains(&(**voter, *leader))
        };
        2 * voters.iter().filter(is_near).count() > group.voters.len()
    };
    let (one, other) = pairs
        .iter()
        .find(|(one, other)| voters.contains(one) && voters.contains(other))?;
    (!voters.iter().any(can_lead)).then(|| {
        Finding::problem(
            Kind::Tolerance,
            &group.name,
            format!("without {goes}, the quorum of group {} would depend on {one} and {other}, which are too far apart", group.name),
            "shorten the route between them, or add a node that is near one of them",
        )
    })
}

/// Reports a node that has no quorum in a group, although others have one.
fn cut_off(node: &str, group: &pb::Group, has_clients: bool) -> Finding {
    let what = format!(
        "{node} can't reach the leader of group {}, which has a quorum",
        group.name
    );
    Finding {
        affects_calls: has_clients,
        impact: on_sessions(Impact::CutOff, group).filter(|_| has_clients),
        ..Finding::problem(Kind::CutOff, &group.name, what, CHECK_NETWORK)
    }
}

/// The impact of a group that is out of reach. Calls need no quorum of the catalog.
fn on_sessions(impact: Impact, group: &pb::Group) -> Option<(Impact, String)> {
    (group.name != "catalog").then(|| (impact, group.name.clone()))
}

/// Reports a group that is too small to keep its quorum once this node stops.
fn of_last_vote(group: &pb::Group, goes: &str) -> Option<Finding> {
    let votes = group.connected && group.voters.iter().any(|voter| voter == goes);
    (votes && group.voters.len() < TOLERANT_VOTERS_MIN).then(|| {
        Finding::problem(Kind::Tolerance, &group.name, format!("group {} would lose its quorum without {goes}", group.name),
            format!(
                "only {} can vote in it: add a node, or make it tolerate a region failure (`pontoon region survive --help`)",
                group.voters.join(", ")
            ),
        )
    })
}

/// Reports that each remaining name server, or each remaining client port, has a warning that it is unreachable.
fn of_closed_ports(goes: &str, rest: &[&pb::Node], reported: &[Finding]) -> Vec<Finding> {
    let check = |kind: Kind, has_port: fn(&pb::Node) -> bool, port: &str| {
        let mut nodes = rest
            .iter()
            .filter(|node| node.standing == "member" && has_port(node))
            .peekable();
        let is_closed = |node: &&pb::Node| {
            reported
                .iter()
                .any(|one| one.kind == kind && one.subject == node.name)
        };
        (nodes.peek().is_some() && nodes.all(is_closed)).then(|| {
            Finding::problem(
                Kind::Tolerance,
                goes,
                format!("no reachable {port} would remain without {goes}"),
                "first fix the warnings about those ports",
            )
        })
    };
    let name_servers = check(Kind::NameServer, |node| node.serves_dns, "DNS server");
    name_servers
        .into_iter()
        .chain(check(Kind::Link, |node| node.ready, "client port"))
        .collect()
}

/// Reports that no node would accept clients, because the others are drained.
fn of_last_server<'a>(
    goes: &pb::Node,
    mut others: impl Iterator<Item = &'a pb::Node> + Clone,
) -> Option<Finding> {
    let mut drained = others.clone().filter(|node| is_drained(node));
    let drained = drained.next().filter(|_| goes.ready)?;
    (!others.any(|node| node.ready)).then(|| {
        Finding::problem(
            Kind::Tolerance,
            &goes.name,
            "no other node accepts clients".to_owned(),
            format!(
                "`pontoon node undrain {}` returns one to service",
                drained.name
            ),
        )
    })
}
