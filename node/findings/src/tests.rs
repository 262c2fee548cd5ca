//! Tests of the findings and their headline.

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
    let problem = of_node(node);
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
        of_node(node)
    });
    assert_eq!(problems[0].why, "refused");
    assert!(problems.iter().all(|one| one.cure == problems[0].cure));
}

fn whats(seen: &ClusterView, without: Option<&str>) -> Vec<String> {
    let problems = seen
        .findings(without)
        .into_iter()
        .filter(|one| one.severity == Severity::Problem);
    problems.map(|problem| problem.what).collect()
}

#[test]
fn fault_tolerance_is_required_of_three_voters_but_not_of_one() {
    let mut seen = ClusterView {
        nodes: vec![node("a", true, "member"), node("b", true, "removed")],
        groups: vec![group(3, 1), group(1, 0)],
        ..ClusterView::default()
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
fn o_wrn_3i_fault_tolerance_is_required_if_three_voters_are_desired() {
    // Nodes of earlier releases report 0 desired voters.
    for (voters, desired_voter_count, problems) in
        [(1, 3, 1), (2, 3, 1), (3, 1, 1), (2, 1, 0), (2, 0, 0)]
    {
        let seen = ClusterView {
            groups: vec![pb::Group {
                desired_voter_count,
                ..group(voters, 0)
            }],
            ..ClusterView::default()
        };
        let expected = vec!["group us-east has no fault tolerance left"; problems];
        assert_eq!(whats(&seen, None), expected, "{:?}", seen.groups);
    }
}

#[test]
fn o_wrn_2_a_node_without_contact_is_not_a_group_without_quorum() {
    let mut seen = ClusterView {
        nodes: vec![
            node("a", true, "member"),
            node("b", true, "member"),
            node("c", true, "member"),
        ],
        groups: vec![group(3, -1)],
        ..ClusterView::default()
    };
    seen.groups[0]
        .disconnected_at
        .insert("b".to_owned(), String::new());
    assert_eq!(whats(&seen, None), ["group us-east has no quorum"]);

    seen.groups[0].connected_at.push("c".to_owned());
    seen.nodes[1].cannot_reach.push("c".to_owned());
    let expected = [
        "node b can't reach c",
        "the queried node can't reach the leader of group us-east, which has a quorum",
        "node b can't reach the leader of group us-east, which has a quorum",
    ];
    assert_eq!(whats(&seen, None), expected);
    assert!(
        seen.findings(None)
            .iter()
            .all(|problem| !problem.cure.contains("recover"))
    );
    assert_eq!(whats(&seen, Some("b"))[..1], expected[1..2]);
}

#[test]
fn health_advises_starting_voters_only_if_one_is_down() {
    for (voters, reachable, expected) in [
        (1, false, "start its nodes (a); "),
        (1, true, "check that all nodes run"),
        (0, true, "check that all nodes run"),
    ] {
        let seen = ClusterView {
            nodes: vec![node("a", reachable, "member"), node("b", true, "member")],
            groups: vec![group(voters, -1)],
            ..ClusterView::default()
        };
        let findings = seen.findings(None);
        let finding = findings.iter().find(|one| one.kind == Kind::Quorum);
        let cure = &finding.expect("the group has no quorum").cure;
        assert!(cure.starts_with(expected), "{cure}");
        assert!(cure.contains("pontoon region recover us-east"), "{cure}");
    }
}

#[test]
fn a_failed_node_can_be_stopped_if_the_others_are_healthy() {
    let mut seen = ClusterView {
        nodes: vec![node("a", true, "member"), node("b", false, "member")],
        groups: vec![group(3, 0)],
        ..ClusterView::default()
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
    let mut seen = ClusterView {
        nodes: vec![serves("a", "serving"), serves("b", "drained")],
        ..ClusterView::default()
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
    let mut seen = ClusterView {
        nodes: vec![node("a", true, "member")],
        workers: vec![worker],
        ..ClusterView::default()
    };
    assert_eq!(whats(&seen, None), [""; 0]);
    seen.nodes.push(node("b", true, "member"));
    assert_eq!(whats(&seen, None), ["worker w is attached to 1 of 2 nodes"]);
}

fn of_node(node: pb::Node) -> Finding {
    let seen = ClusterView {
        nodes: vec![node],
        ..ClusterView::default()
    };
    seen.findings(None).remove(0)
}

fn members(names: &[&str]) -> ClusterView {
    let mut seen = ClusterView {
        nodes: names
            .iter()
            .map(|name| node(name, true, "member"))
            .collect(),
        ..ClusterView::default()
    };
    seen.cluster.autopilot = true;
    seen.cluster.answered_by = "a".to_owned();
    seen
}

fn warning(kind: Kind, subject: &str) -> pb::Warning {
    pb::Warning {
        what: format!("{} {subject}", kind.name()),
        affects_calls: subject == "f",
        kind: kind.into(),
        subject: subject.to_owned(),
        ..pb::Warning::default()
    }
}

/// Proves O-WRN-5c.
#[test]
fn last_reachable_name_server_or_client_port_cannot_be_stopped() {
    for (kind, port) in [
        (Kind::NameServer, "DNS server"),
        (Kind::Link, "client port"),
    ] {
        let mut seen = members(&["a", "b", "c"]);
        for node in &mut seen.nodes {
            node.ready = true;
            node.serves_dns = true;
        }
        seen.cluster.warnings = vec![warning(kind.clone(), "b")];
        assert_eq!(whats(&seen, Some("a")), [""; 0]);
        seen.cluster.warnings.push(warning(kind, "c"));
        assert_eq!(
            whats(&seen, Some("a")),
            [format!("no reachable {port} would remain without a")]
        );
        assert_eq!(whats(&seen, Some("b")), [""; 0]);
        assert_eq!(whats(&seen, None), [""; 0]);
    }
}

/// Proves O-WRN-3d.
#[test]
fn o_wrn_3_last_intermediate_cannot_be_stopped() {
    let detour = |from, to| warning(Kind::Detour, &format!("{from}/{to}"));
    let mut seen = members(&["a", "b", "c"]);
    seen.cluster.warnings = vec![detour("a", "b")];
    assert_eq!(
        whats(&seen, Some("c")),
        ["node a would not reach b without c"]
    );
    assert_eq!(whats(&seen, Some("a")), [""; 0]);
    seen.nodes.push(node("d", true, "member"));
    assert_eq!(whats(&seen, Some("c")), [""; 0]);
    seen.cluster.warnings.push(detour("b", "d"));
    assert_eq!(whats(&seen, Some("c")).len(), 2);
}

/// Proves O-WRN-3e and O-WRN-11.
#[test]
fn o_wrn_3_full_disk_comes_first_and_its_only_copy_is_kept() {
    let mut seen = members(&["a"]);
    seen.cluster.answered_by = "a".to_owned();
    seen.nodes[0].trouble =
        "it can no longer write to its data directory: No space left".to_owned();
    seen.nodes[0].has_lost_disk = true;
    seen.nodes[0].has_full_disk = Some(true);
    seen.groups = vec![pb::Group {
        failed: "cannot write".to_owned(),
        ..group(1, -1)
    }];
    seen.cluster.warnings = vec![warning(Kind::FailedCalls, "f")];
    let findings = seen.findings(None);
    let kinds = Vec::from_iter(findings.iter().map(|one| (one.kind.name(), &*one.subject)));
    assert_eq!(kinds, [("storage", "a"), ("failed_calls", "f")]);
    assert_eq!(findings[0].what, "the disk of node a is full");
    let headline = Headline::of(&findings, true);
    assert_eq!(
        (headline.level, &*headline.text),
        (
            "bad",
            "The disk of a is full or has failed: new sessions fail"
        )
    );
    seen.nodes[0].trouble = "a write to its data directory has hung".to_owned();
    seen.nodes[0].has_full_disk = Some(false);
    let advises_emptying = |seen: &ClusterView| {
        seen.findings(None)
            .iter()
            .any(|one| one.cure.contains("empty"))
    };
    assert!(!advises_emptying(&seen));
    seen.groups[0].connected_at.push("b".to_owned());
    assert!(advises_emptying(&seen));
    seen.groups.push(group(1, 0));
    assert!(
        !advises_emptying(&seen),
        "the other group has no second copy"
    );
}

#[test]
fn o_wrn_11_disk_hides_only_the_lost_quorum_that_it_causes() {
    // The nodes with a lost disk, those that are down, and the kinds.
    for (disks, down, kinds, level) in [
        ("a", "", "storage", "warn"),
        ("ab", "", "storage storage", "bad"),
        ("a", "b", "storage node", "bad"),
        ("a", "bc", "storage node node quorum", "bad"),
    ] {
        let mut seen = members(&["a", "b", "c"]);
        for node in &mut seen.nodes {
            node.has_lost_disk = disks.contains(&node.name);
            node.reachable = !down.contains(&node.name);
        }
        seen.groups = vec![pb::Group {
            voters: ["a", "b", "c"].map(String::from).into(),
            ..group(3, if disks.len() + down.len() > 1 { -1 } else { 1 })
        }];
        let findings = seen.findings(None);
        let headline = Headline::of(&findings, true);
        let names = Vec::from_iter(findings.iter().map(|one| one.kind.name()));
        assert_eq!((&*names.join(" "), headline.level), (kinds, level));
        assert!(headline.text.starts_with("The disk of a"), "{headline:?}");
    }
}

/// Proves O-WRN-3b.
#[test]
fn o_wrn_3_headline_is_bad_only_while_calls_fail() {
    type Change = fn(&mut ClusterView);
    fn warn(seen: &mut ClusterView, kind: Kind) {
        seen.cluster.warnings.push(warning(kind, "f"));
    }
    let cases: [(Change, &str, &str); 12] = [
        (
            |seen| warn(seen, Kind::Hung),
            "warn",
            "All workers of f are slow or hung",
        ),
        (
            |seen| {
                for node in &mut seen.nodes {
                    node.stage = "serving".to_owned();
                }
            },
            "bad",
            "No node is ready",
        ),
        (
            |seen| {
                seen.groups.push(pb::Group {
                    failed: "full".to_owned(),
                    ..group(1, -1)
                })
            },
            "bad",
            "No quorum in us-east",
        ),
        (
            |seen| {
                seen.cluster.warnings.push(pb::Warning {
                    is_problem: true,
                    ..warning(Kind::Expiry, "certificate")
                })
            },
            "bad",
            "Clients reject",
        ),
        (|_| {}, "good", "No worker is ready, and no call waits"),
        (|seen| seen.nodes.truncate(2), "good", "No worker"),
        (
            |seen| seen.nodes[1].reachable = false,
            "warn",
            "The cluster needs",
        ),
        (
            |seen| warn(seen, Kind::EarlierFailures),
            "warn",
            "The cluster needs",
        ),
        (
            |seen| warn(seen, Kind::FailedCalls),
            "bad",
            "Calls to f are failing",
        ),
        (
            |seen| warn(seen, Kind::NoWorker),
            "bad",
            "Calls to f are not being served",
        ),
        (
            |seen| seen.groups.push(group(3, -1)),
            "bad",
            "No quorum in us-east",
        ),
        (
            |seen| {
                seen.groups.push(pb::Group {
                    name: "catalog".to_owned(),
                    ..group(3, -1)
                })
            },
            "warn",
            "The cluster needs",
        ),
    ];
    for (change, level, text) in cases {
        let mut seen = members(&["a", "b", "c"]);
        change(&mut seen);
        let verdict = Headline::of(&seen.findings(None), false);
        assert!(
            verdict.level == level && verdict.text.starts_with(text),
            "{verdict:?}"
        );
    }
}

#[test]
fn o_wrn_3_kind_of_a_newer_node_keeps_its_name_and_comes_last() {
    let mut seen = members(&["a"]);
    seen.cluster.warnings = Vec::from(["new_kind", "expiry"].map(|kind| pb::Warning {
        kind: kind.to_owned(),
        ..pb::Warning::default()
    }));
    let findings = serde_json::json!(seen.findings(None));
    assert_eq!(
        [&findings[0]["kind"], &findings[1]["kind"]],
        ["expiry", "new_kind"]
    );
}

/// Proves O-WRN-3h.
#[test]
fn o_wrn_3_headline_says_that_calls_are_served_only_without_a_problem() {
    let mut seen = members(&["a", "b", "c"]);
    let text = |seen: &ClusterView| Headline::of(&seen.findings(None), true).text;
    assert_eq!(text(&seen), "Calls are being served");
    seen.nodes[1].reachable = false;
    assert_eq!(text(&seen), "The cluster needs attention");
}
