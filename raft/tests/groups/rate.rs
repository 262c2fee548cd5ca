//! Measures a group's throughput of proposals, each synced to disk before its reply.
//!
//! `cargo test --release -p pontoon-raft --test groups rate -- --ignored --nocapture`

use crate::world::ledger::write;
use crate::world::nodes::{Nodes, at};
use crate::world::{LONG, World};
use pontoon_proto::id::{FunctionId, RegionId, RequestId, TenantId, VersionId, WorkerId};
use pontoon_raft::directory::command::{Command, Open, Reply};
use pontoon_raft::machine::{Clock, SLOTS_MAX};
use std::time::{Duration, Instant};

const SPAN: Duration = Duration::from_secs(4);

/// Keeps `width` proposals in flight, and returns the completions per second. `propose` takes the lane and the proposal's
/// number within it.
#[expect(
    clippy::disallowed_methods,
    reason = "this measures the machine's time"
)]
async fn rate(width: u64, propose: impl AsyncFn(u64, u64)) -> f64 {
    let from = Instant::now();
    let propose = &propose;
    let lane = |lane: u64| async move {
        let mut count = 0;
        while from.elapsed() < SPAN {
            propose(lane, count).await;
            count += 1;
        }
        count
    };
    let counts: Vec<u64> = futures::future::join_all((0..width).map(lane)).await;
    counts.iter().sum::<u64>() as f64 / from.elapsed().as_secs_f64()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn proposals_per_second() {
    for nodes in [1, 3] {
        let world = World::start(nodes, 100_000).await;
        let group = world.group(world.leader().await);
        for width in [1, 16, 64, 256] {
            let before = group.status().last_log;
            // Few ids, so that the state stays small and only the path is measured.
            let propose = async |lane, _| {
                group.propose(write(lane), LONG).await.unwrap();
            };
            let rate = rate(width, propose).await;
            let entries = (group.status().last_log - before) as f64 / SPAN.as_secs_f64();
            println!(
                "{nodes} nodes, {width:>3} at once: {rate:>8.0} proposals/s in {entries:>6.0} entries/s"
            );
        }
    }
}

/// Opens sessions at one node of each region, with 256 in flight in total.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "a measurement"]
async fn opens_per_second_by_regions() {
    const ALL: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    for (nodes, regions) in [(3, 1), (3, 3), (5, 5), (10, 10)] {
        let homes: Vec<&str> = ALL
            .iter()
            .copied()
            .take(regions)
            .cycle()
            .take(nodes)
            .collect();
        let cluster = Nodes::start(&homes).await;
        let groups: Vec<_> = (1..=regions as u16)
            .map(|region| cluster.group(u32::from(region), region))
            .collect();
        let function = FunctionId::from_random([1; 16]);
        let version = VersionId::from_random([1; 16]);
        for (group, number) in groups.iter().zip(0..) {
            // Enough slots for all sessions.
            for worker in 0..8 {
                let attach = Command::AttachWorker {
                    worker: WorkerId::from_random([16 * number + worker; 16]),
                    name: format!("worker-{worker}"),
                    function,
                    version,
                    slots: SLOTS_MAX,
                    at: at(4_000_000, 1),
                    stream: u64::from(worker) + 1,
                };
                let attached = group.propose(attach, LONG).await.unwrap();
                assert_eq!(attached.reply, Reply::Attached);
            }
        }
        let open = async |lane: u64, number: u64| {
            let region = lane as usize % regions;
            let mut random = [0; 16];
            random[..8].copy_from_slice(&lane.to_le_bytes());
            random[8..].copy_from_slice(&number.to_le_bytes());
            let open = Command::Open(Open {
                id: RequestId::mint(RegionId(region as u16 + 1), random),
                tenant: TenantId::from_random([1; 16]),
                function,
                version,
                at: at(4_000_000, 1),
                seq: 1,
                asked: Clock(u64::MAX),
                wait_ms: 0,
                window_ms: 30_000,
                absorbed: false,
                window_asked: false,
            });
            let opened = groups[region].propose(open, LONG).await.unwrap();
            assert!(matches!(opened.reply, Reply::Bound(_)), "{opened:?}");
        };
        let rate = rate(256, open).await;
        println!("{regions:>2} regions, {nodes:>2} nodes: {rate:>8.0} opens/s");
    }
}
