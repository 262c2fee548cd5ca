//! Tests of the consistency checks themselves (lost writes, stale reads, diverging replicas): each must pass on the real
//! implementation, and catch a planted bug.

#![expect(
    clippy::unwrap_used,
    reason = "a test that cannot set its scene up has failed"
)]

use crate::world::ledger::{Ledger, write};
use crate::world::{LONG, World, eventually};
use pontoon_raft::group::Group;
use std::time::Duration;

const EVERY: u64 = 100_000;

/// The acknowledged notes that a state lacks: none may be lost.
fn lost(acknowledged: &[u64], state: &Ledger) -> Vec<u64> {
    let lacks = |id: &&u64| !state.notes.contains_key(id);
    acknowledged.iter().filter(lacks).copied().collect()
}

/// The correct behavior: a write is acknowledged when the group has replied.
async fn when_answered(group: &Group<Ledger>, id: u64) -> bool {
    let within = Duration::from_millis(500);
    group.propose(write(id), within).await.is_ok()
}

/// The planted bug: acknowledged when the leader has it in its own log.
async fn when_appended(group: &Group<Ledger>, id: u64) -> bool {
    let before = group.status().last_log;
    let _unknown = group.propose(write(id), Duration::from_millis(500)).await;
    group.status().last_log > before
}

/// Writes through a leader that was just partitioned, heals the partition, and returns the lost writes. Uses simulated time: on
/// a busy machine the leader could step down before it has accepted anything.
async fn lost_through_an_isolated_leader(eager: bool) -> Vec<u64> {
    World::play(move |world| isolated_leader(eager, world)).await
}

async fn isolated_leader(eager: bool, world: World) -> Vec<u64> {
    let leader = world.leader().await;
    let group = world.group(leader);
    let mut acknowledged = Vec::new();
    for id in 0..3 {
        group.propose(write(id), LONG).await.unwrap();
        acknowledged.push(id);
    }
    world.isolate(leader, true);
    for id in 3..6 {
        let answered = if eager {
            when_appended(&group, id).await
        } else {
            when_answered(&group, id).await
        };
        if answered {
            acknowledged.push(id);
        }
    }
    let other = (1..=3).find(|node| *node != leader).unwrap();
    // The majority commits a write, so that the old leader's uncommitted entries can't win.
    assert!(world.group(other).propose(write(100), LONG).await.is_ok());
    world.isolate(leader, false);
    let state = world.group(leader).read(LONG).await.unwrap();
    lost(&acknowledged, &state)
}

#[tokio::test(start_paused = true)]
async fn leader_isolation_loses_no_acknowledged_write() {
    assert_eq!(lost_through_an_isolated_leader(false).await, []);
}

#[tokio::test(start_paused = true)]
async fn a_leader_that_acknowledges_before_commit_is_caught() {
    assert!(!lost_through_an_isolated_leader(true).await.is_empty());
}

/// Reads an acknowledged note from a lagging replica, and returns whether it was wrongly reported missing. Uses simulated time:
/// on a busy machine another node could become the leader, and reach the replica.
async fn wrong_absence(stale: bool) -> bool {
    World::play(move |world| lagging_replica(stale, world)).await
}

async fn lagging_replica(stale: bool, world: World) -> bool {
    let leader = world.leader().await;
    let laggard = (1..=3).find(|node| *node != leader).unwrap();
    // The laggard receives nothing from the leader, but can still send to it.
    world.net.cut(
        pontoon_proto::id::NodeId(leader),
        pontoon_proto::id::NodeId(laggard),
        true,
    );
    assert!(when_answered(&world.group(leader), 7).await);
    let replica = world.group(laggard);
    if stale {
        return !replica.state().notes.contains_key(&7);
    }
    match replica.read(Duration::from_secs(1)).await {
        Ok(state) => !state.notes.contains_key(&7),
        Err(_unavailable) => false,
    }
}

#[tokio::test(start_paused = true)]
async fn h_7_a_replica_that_lags_never_answers_not_found() {
    assert!(!wrong_absence(false).await);
}

#[tokio::test(start_paused = true)]
async fn a_not_found_from_a_stale_replica_is_caught() {
    assert!(wrong_absence(true).await);
}

/// Replicas with different states have different hashes, so operators and tests would see a divergence.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replicas_that_differ_by_one_note_are_caught() {
    use pontoon_raft::machine::Machine;
    let world = World::start(3, EVERY).await;
    let group = world.group(world.leader().await);
    assert!(when_answered(&group, 1).await);
    let digests = || async {
        let states: Vec<_> = world.groups().map(|(_, group)| group.state()).collect();
        let first = states[0].digest();
        states
            .iter()
            .all(|state| state.digest() == first)
            .then_some(first)
    };
    let equal = eventually("equal replicas", digests).await;
    let mut planted = Ledger::clone(&group.state());
    std::sync::Arc::make_mut(&mut planted.notes)
        .get_mut(&1)
        .unwrap()
        .text
        .push('!');
    assert_ne!(planted.digest(), equal);
}
