//! Tests of fast failover when the leader's machine refuses connections, in simulated time.

use crate::world::ledger::write;
use crate::world::{LONG, World};
use pontoon_host::clock;
use pontoon_proto::id::NodeId;
use pontoon_raft::group::Timing;
use std::time::Duration;

#[tokio::test(start_paused = true)]
async fn failover_skips_the_lease_if_the_leader_refuses_connections() {
    let took = World::play(async |mut world| {
        let leader = world.leader().await;
        let next = leader % 3 + 1;
        world.group(leader).propose(write(1), LONG).await.unwrap();
        let ended = clock::now();
        world.down(leader).await;
        world.group(next).propose(write(2), LONG).await.unwrap();
        assert!(world.group(next).leads());
        ended.elapsed()
    });
    let took = took.await;
    assert!(took < Duration::from_millis(25), "{took:?}");
}

#[tokio::test(start_paused = true)]
async fn first_successor_is_elected_if_the_other_voter_notices_late() {
    for late in [5, 20, 30].map(Duration::from_millis) {
        World::play(async |world| {
            let leader = world.leader().await;
            let next = leader % 3 + 1;
            let other = (leader + 1) % 3 + 1;
            world.group(leader).propose(write(1), LONG).await.unwrap();
            tokio::time::sleep(Timing::LAN.heartbeat).await;
            let term = world.group(leader).status().term;

            let exited = clock::now();
            world.isolate(leader, true);
            world.net.refuse(NodeId(next), NodeId(leader));
            tokio::time::sleep(late).await;
            world.net.refuse(NodeId(other), NodeId(leader));
            world.group(next).propose(write(2), LONG).await.unwrap();

            let took = exited.elapsed();
            let second_turn = Timing::LAN.election_min / 2;
            assert!(took < second_turn, "{late:?}: {took:?}");
            assert!(world.group(next).leads());
            assert_eq!(world.group(next).status().term, term + 1);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn leader_stays_if_only_one_voter_cannot_reach_it() {
    World::play(async |world| {
        let leader = world.leader().await;
        let term = world.group(leader).status().term;
        world.net.refuse(NodeId(leader % 3 + 1), NodeId(leader));
        tokio::time::sleep(20 * Timing::LAN.election_max).await;
        world.group(leader).propose(write(1), LONG).await.unwrap();
        assert_eq!(world.group(leader).status().term, term);
    })
    .await;
}
