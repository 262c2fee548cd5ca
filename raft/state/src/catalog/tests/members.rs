//! Tests of adding, changing, recovering and removing nodes and regions.

use super::rules::{World, node, region};
use crate::catalog::command::*;
use crate::format::{LIVES_FORMAT, RECORDS_FORMAT};
use crate::member::{Survive, TimingProfile, boot_before};
use crate::tolerance;
use pontoon_proto::id::{GroupId, NodeBoot, NodeId, RegionId};

/// The join request of a node with an empty data directory. The three initial members have the numbers 1 to 3.
pub(super) fn admission(
    name: &str,
    region: &str,
    data_dir_id: u8,
    founder: Option<u32>,
) -> Admission {
    let text = || "127.0.0.1:1".to_owned();
    Admission {
        data_dir_id: [data_dir_id; 16],
        initial_member: founder.map(NodeId),
        initial_member_count: 3,
        region: region.to_owned(),
        survive: Survive::Region,
        node: Node {
            at: NodeBoot {
                node: NodeId(0),
                boot: 0,
            },
            name: name.to_owned(),
            region: RegionId(0),
            client: text(),
            worker: text(),
            peer: text(),
            admin: text(),
            ops: text(),
            data_dir_id: [0; 16],
            data_epoch: 0,
            format: LIVES_FORMAT,
            status: NodeStatus::Member,
        },
    }
}

fn admitted(node: u32, data_epoch: u32) -> Reply {
    Reply::Admitted {
        node: NodeId(node),
        data_epoch,
    }
}

fn refused(reply: Reply) -> String {
    match reply {
        Reply::Refused(text) | Reply::Conflict(text) => text,
        other => panic!("{other:?}"),
    }
}

/// Three regions with a node each, numbers 1 to 3, as after a first boot.
pub(super) fn founded() -> World {
    let mut world = World::new();
    for number in 1..=3u16 {
        let name = format!("r{number}");
        assert_eq!(world.say(region(number, &name, &[1, 2, 3])), Reply::Done);
        let Command::PutNode(mut put) = node(number.into(), 5, &format!("n{number}"), 1) else {
            panic!("a node announces itself");
        };
        put.region = RegionId(number);
        assert_eq!(world.say(Command::PutNode(put)), Reply::Done);
    }
    world
}

fn say(
    world: &mut World,
    name: &str,
    region: &str,
    data_dir_id: u8,
    founder: Option<u32>,
) -> Reply {
    world.say(Command::AdmitNode(admission(
        name,
        region,
        data_dir_id,
        founder,
    )))
}

#[test]
fn admission_assigns_the_next_number_and_is_idempotent() {
    let mut world = founded();
    assert_eq!(say(&mut world, "late", "r2", 40, None), admitted(4, 1));
    assert_eq!(say(&mut world, "late", "r2", 40, None), admitted(4, 1));
    assert_eq!(say(&mut world, "later", "r2", 50, None), admitted(5, 1));
    let known = world.state.node_by_name("late").unwrap();
    assert_eq!(known.region, RegionId(2));
}

#[test]
fn a_dead_node_lowers_the_fault_tolerance_of_every_group() {
    let mut world = founded();
    let losses = |world: &World, node| -> Vec<(usize, usize)> {
        let all = tolerance::without(NodeId(node), &world.state);
        all.iter().map(|one| (one.before, one.after)).collect()
    };
    assert_eq!(losses(&world, 3), [(1, 0); 4]);
    let node = NodeId(3);
    let dead = world.say(Command::MarkNode { node, dead: true });
    assert_eq!(dead, Reply::Done);
    assert_eq!(losses(&world, 3), [(0, 0); 4]);
}

#[test]
fn a_dead_node_does_not_lower_the_desired_voter_count() {
    let mut world = founded();
    let count = |world: &World, group| tolerance::desired_voter_count(group, &world.state);
    let groups = [GroupId::Catalog, GroupId::Region(RegionId(3))];
    assert_eq!(groups.map(|group| count(&world, group)), [3, 3]);
    let node = NodeId(3);
    let dead = world.say(Command::MarkNode { node, dead: true });
    assert_eq!(dead, Reply::Done);
    assert_eq!(groups.map(|group| count(&world, group)), [3, 3]);
    assert_eq!(count(&world, GroupId::Region(RegionId(9))), 0);
}

#[test]
fn numbers_of_initial_members_are_reserved_before_they_join() {
    let mut world = World::new();
    assert_eq!(say(&mut world, "early", "r1", 40, None), admitted(4, 1));
}

#[test]
fn s_8_a_new_data_directory_starts_a_new_data_epoch_with_higher_boot_epochs() {
    let mut world = founded();
    assert_eq!(say(&mut world, "n3", "r3", 33, Some(3)), admitted(3, 2));
    assert_eq!(say(&mut world, "n3", "r3", 34, Some(3)), admitted(3, 3));
    let known = world.state.node(NodeId(3)).unwrap();
    assert_eq!(known.at.boot, boot_before(3));
    assert!(boot_before(3) > boot_before(2) && boot_before(1) == 0);
    // A node with an earlier data directory can no longer register.
    let Command::PutNode(mut put) = node(3, 900, "n3", 1) else {
        panic!("a node announces itself");
    };
    put.region = RegionId(3);
    assert_eq!(world.say(Command::PutNode(put)), Reply::Stale);
}

#[test]
fn s_8_an_unrecorded_initial_member_rejoins_in_its_second_data_epoch() {
    let mut world = World::new();
    assert_eq!(world.say(region(1, "r1", &[1, 2, 3])), Reply::Done);
    assert_eq!(say(&mut world, "n3", "r1", 33, Some(3)), admitted(3, 2));
}

#[test]
fn a_node_can_not_move_to_another_region_under_its_name() {
    let mut world = founded();
    let text = refused(say(&mut world, "n3", "r1", 33, Some(3)));
    assert!(text.contains("belongs to region r3, not to r1"), "{text}");
}

#[test]
fn h_3_a_new_region_starts_with_its_first_node_as_its_only_voter() {
    let mut world = founded();
    assert_eq!(say(&mut world, "x-1", "x", 40, None), admitted(4, 1));
    assert_eq!(say(&mut world, "x-2", "x", 50, None), admitted(5, 1));
    let born = world.state.region_by_name("x").unwrap();
    let first = FirstVoter {
        node: NodeId(4),
        data_epoch: 1,
    };
    assert_eq!((born.number, &born.voters[..]), (RegionId(4), &[first][..]));
}

#[test]
fn old_builds_are_not_admitted_and_the_format_rises_only_if_all_support_it() {
    let mut world = founded();
    let text = refused(world.say(Command::RaiseFormat { format: 2 }));
    assert!(
        text.contains("n1 only supports entry formats up to 1"),
        "{text}"
    );
    for number in 1..=3u16 {
        let Command::PutNode(mut put) = node(number.into(), 6, &format!("n{number}"), 1) else {
            panic!("a node announces itself");
        };
        put.region = RegionId(number);
        put.format = 2;
        assert_eq!(world.say(Command::PutNode(put)), Reply::Done);
    }
    assert_eq!(world.say(Command::RaiseFormat { format: 2 }), Reply::Done);
    assert_eq!(world.say(Command::RaiseFormat { format: 1 }), Reply::Done);
    assert_eq!(world.state.format(), 2);
    let mut old = admission("old", "r1", 40, None);
    old.node.format = 1;
    let text = refused(world.say(Command::AdmitNode(old)));
    assert!(text.contains("upgrade this node"), "{text}");
}

#[test]
fn h_30_only_one_region_at_a_time_has_dead_nodes() {
    let mut world = founded();
    let mark = |node, dead| Command::MarkNode {
        node: NodeId(node),
        dead,
    };
    assert_eq!(world.say(mark(3, true)), Reply::Done);
    assert_eq!(world.state.dead(), [NodeId(3)].into());
    let text = refused(world.say(mark(2, true)));
    assert!(text.contains("n3 of region 3 is already dead"), "{text}");
    assert_eq!(world.say(mark(3, false)), Reply::Done);
    assert_eq!(world.say(mark(2, true)), Reply::Done);
}

#[test]
fn h_24_removal_is_permanent_but_names_can_be_reused() {
    let mut world = founded();
    let remove = |node| Command::RemoveNode {
        node: NodeId(node),
        actor: "ada".to_owned(),
    };
    let remove_region = Command::RemoveRegion {
        region: RegionId(3),
        actor: "ada".to_owned(),
    };
    let text = refused(world.say(remove_region.clone()));
    assert!(text.contains("still has node n3"), "{text}");
    assert_eq!(world.say(remove(3)), Reply::Done);
    assert_eq!(world.say(remove(3)), Reply::Done);
    let Command::PutNode(mut put) = node(3, 9, "n3", 1) else {
        panic!("a node announces itself");
    };
    put.region = RegionId(3);
    let text = refused(world.say(Command::PutNode(put)));
    assert!(text.contains("was removed"), "{text}");
    assert_eq!(world.say(remove_region), Reply::Done);
    assert_eq!(say(&mut world, "n3", "r3", 60, None), admitted(4, 1));
    let again = world.state.region_by_name("r3").unwrap();
    assert_eq!(again.number, RegionId(4));
    assert_eq!(world.state.regions().count(), 3);
    assert!(world.state.region(RegionId(3)).unwrap().is_removed);
}

#[test]
fn s_8_a_removed_initial_member_rejoins_with_an_unused_data_epoch() {
    // In an earlier data epoch it may have voted. Older formats keep their behavior.
    for (format, data_epochs) in [(LIVES_FORMAT, [3, 4]), (LIVES_FORMAT - 1, [2, 2])] {
        let mut world = World::new();
        for number in 1..=3u8 {
            let name = format!("n{number}");
            let home = format!("r{number}");
            let reply = say(&mut world, &name, &home, number, Some(number.into()));
            assert_eq!(reply, admitted(number.into(), 2));
        }
        assert_eq!(world.say(Command::RaiseFormat { format }), Reply::Done);
        for (data_dir_id, data_epoch) in (60..).zip(data_epochs) {
            let remove = Command::RemoveNode {
                node: NodeId(2),
                actor: "ada".to_owned(),
            };
            assert_eq!(world.say(remove), Reply::Done);
            let reply = say(&mut world, "n2", "r2", data_dir_id, Some(2));
            assert_eq!(reply, admitted(2, data_epoch), "format {format}");
        }
    }
}

#[test]
fn the_last_node_and_region_cannot_be_removed() {
    let mut world = founded();
    let remove = |node| Command::RemoveNode {
        node: NodeId(node),
        actor: "ada".to_owned(),
    };
    assert_eq!(world.say(remove(1)), Reply::Done);
    assert_eq!(world.say(remove(2)), Reply::Done);
    let text = refused(world.say(remove(3)));
    assert!(text.contains("the last live node"), "{text}");
}

#[test]
fn h_23_a_region_is_recovered_once_from_each_generation() {
    let mut world = founded();
    let recover = |generation, seed| Command::RecoverRegion {
        region: RegionId(1),
        generation,
        seed: NodeId(seed),
        actor: "ada".to_owned(),
    };
    assert_eq!(world.say(recover(2, 2)), Reply::Done);
    assert_eq!(world.say(recover(2, 2)), Reply::Done);
    let text = refused(world.say(recover(2, 3)));
    assert!(text.contains("at generation 2"), "{text}");
    let known = world.state.region(RegionId(1)).unwrap();
    assert_eq!((known.generation, known.seeded), (2, true));
    // Repeating the original `AddRegion` changes nothing.
    assert_eq!(world.say(region(1, "r1", &[1, 2, 3])), Reply::Done);
    assert_eq!(world.state.region(RegionId(1)).unwrap().generation, 2);
}

#[test]
fn settings_are_audited_when_they_change_and_only_then() {
    let mut world = founded();
    let before = world.state.audit().count();
    let commands = [
        Command::SetSurvive {
            region: RegionId(1),
            survive: Survive::Zone,
            actor: "ada".to_owned(),
        },
        Command::SetPace {
            group: GroupId::Catalog,
            profile: TimingProfile::Lan,
        },
        Command::SetPace {
            group: GroupId::Region(RegionId(2)),
            profile: TimingProfile::Lan,
        },
        Command::SetNearest {
            region: RegionId(1),
            nearest: vec![RegionId(3), RegionId(2)],
        },
        Command::SetAutopilot {
            on: false,
            actor: "ada".to_owned(),
        },
    ];
    for command in commands.iter().chain(&commands) {
        assert_eq!(world.say(command.clone()), Reply::Done);
    }
    assert_eq!(world.state.audit().count(), before + commands.len());
    let wrong = Command::SetNearest {
        region: RegionId(1),
        nearest: vec![RegionId(1)],
    };
    assert!(matches!(world.say(wrong), Reply::Invalid(_)));
}

#[test]
fn node_operations_are_audited_once_the_format_supports_it() {
    let mut world = World::with_two_tenants();
    let record = |what: &str| Command::Record {
        what: what.to_owned(),
        actor: "ada".to_owned(),
    };
    let reply = world.say(record("drain node n1"));
    assert!(
        matches!(&reply, Reply::Refused(text) if text.contains("format 3")),
        "{reply:?}"
    );
    let format = RECORDS_FORMAT;
    assert_eq!(world.say(Command::RaiseFormat { format }), Reply::Done);
    for wrong in [String::new(), "x".repeat(RECORD_MAX + 1)] {
        let reply = world.say(record(&wrong));
        assert!(matches!(reply, Reply::Invalid(_)), "{reply:?}");
    }
    assert_eq!(world.say(record("drain node n1")), Reply::Done);
    let last = world.state.audit().last().expect("a line");
    assert_eq!((&last.actor[..], &last.what[..]), ("ada", "drain node n1"));
}
