//! Tests of catalog recovery. They compare the history that was lost with the one that continues from a surviving replica.

use super::members::{admission, founded};
use super::rules::World;
use crate::catalog::command::*;
use crate::catalog::recovery::{FOUNDED, GenerationRelation, begun_from, kinship, next_generation};
use crate::format::SETTINGS_FORMAT;
use crate::machine::Machine as _;
use pontoon_proto::id::{NodeId, RegionId};
use std::collections::BTreeSet;

fn recover(world: &mut World, from: u32, held: HighestNumbers) -> Reply {
    let from = NodeId(from);
    world.say(Command::Recover(Recovery {
        generation: next_generation(world.state.generations(), from),
        held,
        actor: "ada".to_owned(),
    }))
}

/// Admits a node in a new region, readmits a known node, and recovers a region. Returns all numbers that were assigned.
fn give(world: &mut World, data_dir_id: u8) -> BTreeSet<(&'static str, u64)> {
    let mut admit = |name: &str, region: &str, data_dir_id| {
        let admission = admission(name, region, data_dir_id, None);
        match world.say(Command::AdmitNode(Admission {
            node: Node {
                format: SETTINGS_FORMAT,
                ..admission.node.clone()
            },
            ..admission
        })) {
            Reply::Admitted { node, data_epoch } => (node, data_epoch),
            other => panic!("{other:?}"),
        }
    };
    let (new, _) = admit("new", "new", data_dir_id);
    let (known, data_epoch) = admit("n2", "r2", data_dir_id + 1);
    assert_eq!(known, NodeId(2));
    let region = world.state.region(RegionId(1)).unwrap().clone();
    let generation = world.state.next_generation(&region);
    let recovered = world.say(Command::RecoverRegion {
        region: region.number,
        generation,
        seed: NodeId(1),
        actor: "ada".to_owned(),
    });
    assert_eq!(recovered, Reply::Done);
    let born = world.state.region_by_name("new").unwrap().number;
    [
        ("node", new.0.into()),
        ("life", data_epoch.into()),
        ("region", born.0.into()),
        ("generation", generation),
    ]
    .into()
}

#[test]
fn no_number_twice_after_recovery() {
    let mut lost = founded();
    let mut survivor = founded();
    let forgotten = give(&mut lost, 40);
    assert_eq!(
        recover(&mut survivor, 1, HighestNumbers::default()),
        Reply::Done
    );
    let given = give(&mut survivor, 50);
    assert!(forgotten.is_disjoint(&given), "{forgotten:?} {given:?}");

    // Reachable nodes hold higher numbers than the replica knows.
    let mut survivor = founded();
    let held = HighestNumbers {
        node: 5_000,
        data_epoch: 30,
        region: 200,
    };
    assert_eq!(recover(&mut survivor, 1, held), Reply::Done);
    for (what, number) in give(&mut survivor, 60) {
        let held = match what {
            "node" => 5_000,
            "life" => 30,
            "region" => 200,
            _ => FOUNDED,
        };
        assert!(number > held, "{what} {number}");
    }
    survivor.state.check().unwrap();
}

#[test]
fn a_data_epoch_lost_in_a_recovery_is_accepted_again() {
    let mut lost = founded();
    let mut survivor = founded();
    give(&mut lost, 40);
    let forgotten = lost.state.node(NodeId(2)).unwrap();
    let mut forgotten = Node::clone(forgotten);
    forgotten.at.boot += 1;
    let put = Command::PutNode(forgotten.clone());
    assert_eq!(survivor.say(put.clone()), Reply::Stale);
    assert_eq!(
        recover(&mut survivor, 1, HighestNumbers::default()),
        Reply::Done
    );
    assert_eq!(survivor.say(put), Reply::Done);
    assert_eq!(**survivor.state.node(NodeId(2)).unwrap(), forgotten);
    give(&mut survivor, 50);
    forgotten.at.boot += 1;
    assert_eq!(survivor.say(Command::PutNode(forgotten)), Reply::Stale);
}

#[test]
fn a_node_lost_in_a_recovery_rejoins_unless_its_region_was_lost_too() {
    let mut lost = founded();
    let mut survivor = founded();
    give(&mut lost, 40);
    recover(&mut survivor, 1, HighestNumbers::default());
    let mut node = Node::clone(lost.state.node_by_name("new").unwrap());
    let put = survivor.say(Command::PutNode(node.clone()));
    assert!(matches!(put, Reply::Refused(text) if text.contains("empty data directory")));
    node.region = RegionId(1);
    assert_eq!(survivor.say(Command::PutNode(node)), Reply::Done);
}

#[test]
fn kinship_distinguishes_ancestors_descendants_and_forks() {
    let mut one = founded();
    let mut two = founded();
    assert_eq!(one.state.generations(), [FOUNDED]);
    recover(&mut one, 1, HighestNumbers::default());
    recover(&mut two, 2, HighestNumbers::default());
    let [first, other] = [&one, &two].map(|world| world.state.generations());
    recover(&mut one, 3, HighestNumbers::default());
    let later = one.state.generations();
    let of = |mine: &[u64], theirs: &[u64]| kinship(*mine.last().unwrap(), mine, theirs);
    assert_eq!(of(&[FOUNDED], &first), GenerationRelation::Later);
    assert_eq!(of(&first, &[FOUNDED]), GenerationRelation::Earlier);
    assert_eq!(of(&first, &later), GenerationRelation::Later);
    assert_eq!(of(&later, &first), GenerationRelation::Earlier);
    for catalog in [&first, &later] {
        assert_eq!(of(&other, catalog), GenerationRelation::Foreign);
        assert_eq!(of(catalog, &other), GenerationRelation::Foreign);
    }
    // A build that reports no generations, and a replica that has not caught up.
    assert_eq!(of(&first, &[]), GenerationRelation::Same);
    assert_eq!(kinship(first[1], &[], &later), GenerationRelation::Later);
    assert_eq!(kinship(first[1], &[], &other), GenerationRelation::Same);
    let begun = later.iter().map(|generation| begun_from(*generation));
    assert!(begun.eq([None, Some(NodeId(1)), Some(NodeId(3))]));
}
