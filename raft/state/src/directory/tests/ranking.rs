//! Tests the order in which opens take the slots of trusted, suspect and failed workers.

use super::script::{Ask, World, at, version, worker};
use crate::directory::command::{
    Command, EndReason, Leaving, OpenOptions, RankedOpen, Ranking, Reply,
};
use crate::format::SCHEDULER_FORMAT;
use crate::machine::reborn;
use pontoon_proto::id::NodeId;
use proptest::prelude::*;

const WORKERS: [u64; 3] = [1, 2, 3];

pub(super) fn ranking(failed: &[u64], suspects: &[u64]) -> Ranking {
    let ids = |numbers: &[u64]| numbers.iter().copied().map(worker).collect();
    Ranking {
        failed: ids(failed),
        suspects: ids(suspects),
    }
}

pub(super) fn open_ranked(
    world: &World,
    number: u64,
    ranking: Ranking,
    trial: Option<u64>,
) -> Command {
    let Command::Open(open) = world.opening(number, Ask::default()) else {
        unreachable!()
    };
    Command::OpenRanked(Box::new(RankedOpen {
        keeps_named: false,
        serial: None,
        max_age_ms: 0,
        opened_unix: 0,
        open,
        options: OpenOptions::default(),
        ranking,
        trial: trial.map(worker),
    }))
}

/// Opens a session, and returns its place.
fn open(world: &mut World, number: u64, ranking: &Ranking, trial: Option<u64>) -> String {
    world.apply(open_ranked(world, number, ranking.clone(), trial));
    world.place(number)
}

fn world(slots: u32) -> World {
    let mut world = World::of(SCHEDULER_FORMAT);
    for number in WORKERS {
        world.attach(number, slots, at(1, 1), 1);
    }
    world
}

fn leave(world: &mut World, number: u64) {
    world.depart(number, at(1, 1), 9, Leaving::default());
}

fn rank(world: &mut World, ranking: Ranking) {
    world.apply(Command::Rank {
        version: version(1),
        node: NodeId(1),
        ranking,
    });
}

/// A state whose queue waits beside the slot of a failed worker.
pub(super) fn blocked() -> World {
    let mut world = world(1);
    let ranking = ranking(&[1], &[2]);
    let places = [1, 2, 3].map(|number| open(&mut world, number, &ranking, None));
    assert_eq!(places, ["bound 3/0", "bound 2/0", "queued"]);
    world
}

/// Proves C-SCH-2b.
#[test]
fn c_sch_2_unused_slots_come_before_preemptible_ones_and_trusted_workers_before_suspects() {
    let mut world = world(1);
    let ranking = ranking(&[1], &[2]);
    assert_eq!(open(&mut world, 1, &ranking, None), "bound 3/0");
    leave(&mut world, 1);
    assert_eq!(open(&mut world, 2, &ranking, None), "bound 2/0");
    leave(&mut world, 2);
    let places = [3, 4, 5].map(|number| open(&mut world, number, &ranking, None));
    assert_eq!(places, ["bound 3/0", "bound 2/0", "queued"]);
}

#[test]
fn c_sch_3_failed_worker_gets_only_a_trial_until_it_is_trusted_again() {
    let mut world = blocked();
    world.state = reborn(&world.state);
    assert_eq!(world.settle(), 0, "the unusable slot schedules no tick");
    assert_eq!(
        open(&mut world, 4, &ranking(&[1], &[2]), Some(1)),
        "bound 1/0"
    );
    world.end(4, EndReason::Released);
    assert_eq!(world.place(3), "queued");
    rank(&mut world, Ranking::default());
    assert_eq!(world.place(3), "bound 1/0");
    assert_eq!(world.state.ranking(version(1), NodeId(1)), None);
}

#[test]
fn c_sch_3_open_goes_to_a_failed_worker_if_no_other_is_left() {
    let mut world = blocked();
    for number in [2, 3] {
        world.dead(number);
    }
    world.settle();
    assert_eq!(world.place(3), "bound 1/0");
}

#[derive(Clone, Debug)]
enum Action {
    Open(Ranking),
    Rank(Ranking),
    Leave(u64),
    End(u64),
    Reload,
}

fn actions() -> impl Strategy<Value = Action> {
    let rankings = || {
        let some = || proptest::sample::subsequence(&WORKERS[..], 0..=2);
        (some(), some()).prop_map(|(failed, suspects)| ranking(&failed, &suspects))
    };
    prop_oneof![
        4 => rankings().prop_map(Action::Open),
        1 => rankings().prop_map(Action::Rank),
        3 => (0..20u64).prop_map(Action::Leave),
        2 => (0..20u64).prop_map(Action::End),
        1 => Just(Action::Reload),
    ]
}

proptest! {
    #[test]
    fn c_sch_1_c_sch_2_no_open_waits_or_preempts_beside_a_usable_slot(actions in prop::collection::vec(actions(), 1..60)) {
        let mut world = world(2);
        let mut current = Ranking::default();
        let mut opened = 0;
        let count = |world: &World, place: &str| (0..60).filter(|number| world.place(*number).starts_with(place)).count();
        for action in actions {
            let preempted = count(&world, "ended Preempted");
            match action {
                Action::Open(ranking) => {
                    current = ranking;
                    let reply = world.apply(open_ranked(&world, opened, current.clone(), None));
                    prop_assert!(!matches!(reply, Reply::Bound(binding) if current.failed.contains(&binding.worker)));
                    opened += 1;
                }
                Action::Rank(ranking) => {
                    current = ranking;
                    rank(&mut world, current.clone());
                }
                Action::Leave(number) => leave(&mut world, number),
                Action::End(number) => drop(world.end(number, EndReason::Released)),
                Action::Reload => world.state = reborn(&world.state),
            }
            world.settle();
            let state = &world.state;
            let mut usable = WORKERS.map(worker).into_iter().filter(|id| !current.failed.contains(id));
            if state.queued(version(1)) > 0 {
                prop_assert!(usable.all(|id| state.free_slots_at(id) == 0));
            } else if count(&world, "ended Preempted") > preempted {
                prop_assert!(usable.all(|id| state.unused_slots_at(id) == 0));
            }
        }
    }
}
