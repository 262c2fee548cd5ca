//! Tests that a lagging follower recovers from broken or incomplete append streams, in simulated time.

use crate::world::ledger::write;
use crate::world::{AppendFault, LONG, World, eventually, simulated};
use pontoon_proto::id::NodeId;
use std::time::Duration;

const SNAPSHOT_EVERY: u64 = 16;

/// The leader's next request has up to 64 entries. It has purged some of them after 40 writes, and all after 200.
#[tokio::test(start_paused = true)]
async fn follower_catches_up_after_its_stream_ended_without_a_response() {
    for writes in [40, 200] {
        simulated(async {
            let world = World::start(3, SNAPSHOT_EVERY).await;
            let node = world.leader().await;
            let lagging = node % 3 + 1;
            let leader = world.group(node);
            let follower = world.group(lagging);
            let pause = || tokio::time::sleep(Duration::from_secs(5));
            leader.propose(write(0), LONG).await.unwrap();
            pause().await;

            world.isolate(lagging, true);
            for id in 1..=writes {
                leader.propose(write(id), LONG).await.unwrap();
            }
            pause().await;
            assert!(leader.status().purged > follower.status().last_log);

            // The notice of this commit gets no response, while the snapshot is still undelivered.
            world
                .net
                .fail_appends(NodeId(lagging), Some(AppendFault::NoResponse));
            leader.propose(write(writes + 1), LONG).await.unwrap();
            pause().await;

            world.net.fail_appends(NodeId(lagging), None);
            world.isolate(lagging, false);
            pause().await;
            leader.propose(write(writes + 2), LONG).await.unwrap();
            eventually("the follower catches up", || async {
                (follower.status().applied == leader.status().applied).then_some(())
            })
            .await;
            assert_eq!(follower.status().failed, None);
        })
        .await;
    }
}

#[tokio::test(start_paused = true)]
async fn follower_rejects_entries_after_a_gap_and_keeps_running() {
    World::play(async |world| {
        let node = world.leader().await;
        let lagging = node % 3 + 1;
        let leader = world.group(node);
        let follower = world.group(lagging);
        leader.propose(write(0), LONG).await.unwrap();
        world.isolate(lagging, true);
        for id in 1..=3 {
            leader.propose(write(id), LONG).await.unwrap();
        }
        let before = follower.status().last_log;

        world
            .net
            .fail_appends(NodeId(lagging), Some(AppendFault::Gap));
        world.isolate(lagging, false);
        tokio::time::sleep(Duration::from_secs(5)).await;
        assert_eq!(follower.status().failed, None);
        assert_eq!(follower.status().last_log, before);

        world.net.fail_appends(NodeId(lagging), None);
        eventually("the follower catches up", || async {
            (follower.status().applied == leader.status().applied).then_some(())
        })
        .await;
    })
    .await;
}
